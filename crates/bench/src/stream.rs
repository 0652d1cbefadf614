//! A TCP connection, with or without TLS.
//!
//! A read returns all plaintext that it decrypts, so polling the socket is enough to find input.
//! A write may leave ciphertext behind: see [`Stream::has_output`].

use crate::BenchError;
use crate::cli::usage_error;
use menzil_tls::{Authorities, ServerVerifier, Trust};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection};
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The maximum amount of plaintext in one TLS record.
const RECORD_BYTES: usize = 16 * 1024;
const REPLY_TIMEOUT: Duration = Duration::from_mins(1);

/// A socket with an optional TLS session. With TLS, a read needs a buffer of at least 64 KiB.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) socket: TcpStream,
    session: Option<Box<ClientConnection>>,
}

/// The trusted certificates, and the name that the broker's certificate must have.
#[derive(Debug, Clone)]
pub(crate) struct Tls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl Tls {
    /// Trusts the certificates in `ca_file`, or the system's if there is none.
    pub(crate) fn new(host: &str, ca_file: Option<&Path>) -> Result<Self, BenchError> {
        let Ok(name) = ServerName::try_from(host.to_owned()) else {
            return usage_error(format!("{host} is not a valid host name for TLS"));
        };
        let config = ServerVerifier::new(Trust::Authorities(roots(ca_file)?), "--ca-file")
            .into_config()
            .map_err(io::Error::other)?;
        Ok(Self {
            config: Arc::new(config),
            name,
        })
    }

    fn handshake(&self, socket: &mut TcpStream) -> io::Result<Box<ClientConnection>> {
        let mut session = ClientConnection::new(self.config.clone(), self.name.clone())
            .map_err(io::Error::other)?;
        while session.is_handshaking() {
            session.complete_io(socket)?;
        }
        Ok(Box::new(session))
    }
}

fn roots(ca_file: Option<&Path>) -> Result<Authorities, BenchError> {
    let Some(path) = ca_file else {
        return Ok(Authorities::system());
    };
    let file = path.display();
    let pem =
        std::fs::read(path).or_else(|error| usage_error(format!("--ca-file {file}: {error}")))?;
    let roots = Authorities::from_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
    if roots.is_empty() {
        return usage_error(format!("--ca-file {file} contains no PEM certificate"));
    }
    Ok(roots)
}

impl Stream {
    /// Sets the timeouts of a new connection to `address` and completes the TLS handshake, if any.
    pub(crate) fn new(
        connected: io::Result<TcpStream>,
        address: String,
        tls: Option<&Tls>,
    ) -> Result<Self, BenchError> {
        let mut socket = match connected {
            Ok(socket) => socket,
            Err(error) => return Err(BenchError::Connect { address, error }),
        };
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_write_timeout(Some(REPLY_TIMEOUT))?;
        let session = tls
            .map(|tls| tls.handshake(&mut socket))
            .transpose()
            .map_err(|error| BenchError::Tls { address, error })?;
        Ok(Self { socket, session })
    }

    pub(crate) fn plain(socket: TcpStream) -> Self {
        Self {
            socket,
            session: None,
        }
    }

    /// Whether ciphertext waits for the socket. `flush` sends it.
    pub(crate) fn has_output(&self) -> bool {
        self.session.as_ref().is_some_and(|tls| tls.wants_write())
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else {
            return self.socket.read(buffer);
        };
        // Ciphertext is read into the back of the buffer and decrypted into the front. The front is
        // larger by one record, because this read may complete a record that began in an earlier
        // read.
        let (plaintext, ciphertext) = buffer.split_at_mut(buffer.len().midpoint(RECORD_BYTES));
        let mut filled = 0;
        // A partial TLS record yields no plaintext. Keep reading, because a result of 0 would mean
        // the end of the stream.
        while filled == 0 {
            let size = self.socket.read(ciphertext)?;
            if size == 0 {
                break;
            }
            let mut rest = ciphertext.get(..size).unwrap_or_default();
            while session.read_tls(&mut rest)? > 0 {
                let state = session.process_new_packets().map_err(io::Error::other)?;
                let end = filled + state.plaintext_bytes_to_read();
                let destination = plaintext
                    .get_mut(filled..end)
                    .ok_or(ErrorKind::OutOfMemory)?;
                session.reader().read_exact(destination)?;
                filled = end;
                if state.peer_has_closed() {
                    return Ok(filled);
                }
                if rest.is_empty() {
                    break;
                }
            }
        }
        Ok(filled)
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else {
            return self.socket.write(bytes);
        };
        // Accept no new plaintext until the earlier ciphertext is sent.
        send_ciphertext(session, &mut self.socket)?;
        let size = session.writer().write(bytes)?;
        // The session has accepted the bytes, so a full socket is no longer an error.
        match send_ciphertext(session, &mut self.socket) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            Ok(()) | Err(_) => Ok(size),
        }
    }

    /// Sends as much waiting ciphertext as the socket takes.
    fn flush(&mut self) -> io::Result<()> {
        match self
            .session
            .as_mut()
            .map(|tls| send_ciphertext(tls, &mut self.socket))
        {
            Some(Err(error)) if error.kind() != ErrorKind::WouldBlock => Err(error),
            Some(_) | None => Ok(()),
        }
    }
}

fn send_ciphertext(session: &mut ClientConnection, socket: &mut TcpStream) -> io::Result<()> {
    while session.wants_write() {
        match session.write_tls(socket) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ServerConfig, ServerConnection, StreamOwned};
    use std::net::TcpListener;

    /// Connects to a server for `localhost` that reads `size` bytes and then sends them back.
    fn connect_to_echo(host: &str, size: usize) -> Result<Stream, BenchError> {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(menzil_tls::provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key)
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let session = ServerConnection::new(Arc::new(config)).unwrap();
            let mut stream = StreamOwned::new(session, listener.accept()?.0);
            let mut bytes = vec![0; size];
            stream.read_exact(&mut bytes)?;
            stream.write_all(&bytes)?;
            stream.flush()
        });
        let ca_file = std::env::temp_dir().join(format!("menzil-bench-{}.pem", address.port()));
        std::fs::write(&ca_file, identity.cert.pem()).unwrap();
        let tls = Tls::new(host, Some(&ca_file)).unwrap();
        std::fs::remove_file(ca_file).unwrap();
        Stream::new(TcpStream::connect(address), address.to_string(), Some(&tls))
    }

    #[test]
    fn more_than_the_socket_buffers_hold_passes_through_a_non_blocking_stream() {
        let sent: Vec<u8> = (0..=250).cycle().take(16 << 20).collect();
        let mut stream = connect_to_echo("localhost", sent.len()).unwrap();
        stream.socket.set_nonblocking(true).unwrap();
        let mut rest = sent.as_slice();
        while !rest.is_empty() || stream.has_output() {
            match stream.write(rest) {
                Ok(size) => rest = &rest[size..],
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
            }
        }
        stream.socket.set_nonblocking(false).unwrap();
        let mut received = Vec::new();
        let mut buffer = vec![0; 4 * RECORD_BYTES];
        while let size @ 1.. = stream.read(&mut buffer).unwrap() {
            received.extend_from_slice(&buffer[..size]);
        }
        assert!(received == sent);
    }

    #[test]
    fn a_certificate_for_another_host_is_refused() {
        let text = connect_to_echo("127.0.0.1", 0).unwrap_err().to_string();
        assert!(text.contains("not valid for name"), "{text}");
    }

    #[test]
    fn unusable_tls_options_are_usage_errors() {
        for (line, reason) in [
            ("amqp --ca-file x", "needs an amqps:// URI"),
            ("amqp --uri amqps://localhost --ca-file /none", "/none: No"),
            ("mqtt --tls --ca-file /dev/null", "no PEM certificate"),
            ("mqtt --ca-file x", "--tls"),
            ("mqtt --tls --scenario storm", "does not support --tls"),
        ] {
            let error = crate::report(crate::cli::split_arguments(line)).unwrap_err();
            assert!(matches!(&error, BenchError::Usage(text) if text.contains(reason)));
        }
    }
}
