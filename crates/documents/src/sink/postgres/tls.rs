//! TLS for tokio-postgres on rustls, with libpq's levels of verification.

use std::fmt::Display;
use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use menzil_tls::{Authorities, ServerVerifier, Trust};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio_postgres::Socket;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_rustls::TlsConnector;

use crate::Error;

/// The checks that the server's certificate must pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verification {
    None,
    Issuer,
    IssuerAndName,
}

#[derive(Clone)]
pub(super) struct Tls {
    connector: TlsConnector,
    /// The server's name. It is empty until `make_tls_connect` sets it for a connection.
    host: String,
}

/// Wraps a stream so that it can implement tokio-postgres's `TlsStream`.
pub(super) struct Stream<S = tokio_rustls::client::TlsStream<Socket>>(S);

/// A connector that does not encrypt. `Session` uses it to capture a cancel request in memory.
pub(super) struct Unencrypted;

impl Tls {
    /// Creates a connector. `roots` is the value of `sslrootcert`: a PEM file, or `system`, which
    /// is the default.
    pub(super) fn new(verification: Verification, roots: Option<&str>) -> Result<Self, Error> {
        let file = roots.unwrap_or("system");
        let trust = if verification == Verification::None {
            Trust::Any
        } else {
            Trust::Authorities(load_authorities(file)?)
        };
        let verifier = ServerVerifier {
            checks_name: verification == Verification::IssuerAndName,
            ..ServerVerifier::new(trust, format!("sslrootcert {file}"))
        };
        let mut config = verifier
            .into_config()
            .map_err(|error| Error::Invalid(format!("cannot set up TLS: {error}")))?;
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(Self {
            connector: Arc::new(config).into(),
            host: String::new(),
        })
    }
}

fn load_authorities(file: &str) -> Result<Authorities, Error> {
    let unreadable =
        |reason: &dyn Display| Error::Invalid(format!("cannot read sslrootcert {file}: {reason}"));
    let authorities = if file == "system" {
        Authorities::system()
    } else {
        let certificates: Vec<_> = CertificateDer::pem_file_iter(file)
            .and_then(Iterator::collect)
            .map_err(|error| unreadable(&error))?;
        Authorities::from_certificates(certificates)
    };
    if authorities.is_empty() {
        return Err(unreadable(&"it contains no certificate"));
    }
    Ok(authorities)
}

impl MakeTlsConnect<Socket> for Tls {
    type Stream = Stream;
    type TlsConnect = Self;
    type Error = io::Error;

    fn make_tls_connect(&mut self, host: &str) -> io::Result<Self> {
        Ok(Self {
            connector: self.connector.clone(),
            host: host.to_owned(),
        })
    }
}

impl TlsConnect<Socket> for Tls {
    type Stream = Stream;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Stream>>>>;

    fn connect(self, socket: Socket) -> Self::Future {
        Box::pin(async move {
            let name = ServerName::try_from(self.host).map_err(io::Error::other)?;
            self.connector.connect(name, socket).await.map(Stream)
        })
    }
}

impl TlsConnect<DuplexStream> for Unencrypted {
    type Stream = Stream<DuplexStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Stream>>;

    fn connect(self, stream: DuplexStream) -> Self::Future {
        ready(Ok(Stream(stream)))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for Stream<S> {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Stream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
