//! HTTP over the Unix socket in a data directory.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Path, PathBuf};

use ureq::Error;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};

/// A connector that uses the socket at this path, whichever host a request names.
#[derive(Debug)]
pub(super) struct UnixConnector(pub(super) PathBuf);

#[derive(Debug)]
pub(super) struct UnixTransport {
    stream: UnixStream,
    buffers: LazyBuffers,
}

impl Connector for UnixConnector {
    type Out = UnixTransport;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<UnixTransport>, Error> {
        let config = details.config;
        Ok(Some(UnixTransport {
            stream: connect(&self.0)?,
            buffers: LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size()),
        }))
    }
}

impl Transport for UnixTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        let timeout = timeout.for_write();
        self.stream
            .set_write_timeout(timeout.not_zero().map(|after| *after))?;
        let output = self.buffers.output().get(..amount).unwrap_or_default();
        match self.stream.write_all(output) {
            // The server may have responded without reading the body. The next read shows that.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written.map_err(|error| to_ureq_error(error, timeout)),
        }
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let timeout = timeout.for_read();
        self.stream
            .set_read_timeout(timeout.not_zero().map(|after| *after))?;
        let amount = loop {
            match self.stream.read(self.buffers.input_append_buf()) {
                // A read with a timeout is not restarted after a signal.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read.map_err(|error| to_ureq_error(error, timeout))?,
            }
        };
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    /// Returns false, so that ureq does not reuse the connection. A new one is cheap.
    fn is_open(&mut self) -> bool {
        false
    }
}

/// Connects to a Unix socket. A socket address holds about 100 bytes, so on Linux a longer path is
/// shortened by opening its parent directory and naming that directory by its file descriptor.
pub(super) fn connect(path: &Path) -> io::Result<UnixStream> {
    if cfg!(target_os = "linux")
        && SocketAddr::from_pathname(path).is_err()
        && let Some(directory) = path.parent()
        && let Some(name) = path.file_name()
    {
        let directory = File::open(directory)?;
        let short = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        return UnixStream::connect(short.join(name));
    }
    UnixStream::connect(path)
}

/// Converts an I/O error for ureq. A socket reports an expired timeout as `WouldBlock`.
fn to_ureq_error(error: io::Error, timeout: NextTimeout) -> Error {
    if error.kind() == io::ErrorKind::WouldBlock {
        Error::Timeout(timeout.reason)
    } else {
        error.into()
    }
}
