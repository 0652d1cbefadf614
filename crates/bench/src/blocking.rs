//! A blocking, buffered socket for protocols whose frames begin with their size or end with NUL.

use menzil_parse::amqp_url::split_address;

use std::ffi::CStr;
use std::io::{BufWriter, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::BenchError;
use crate::cli::usage_error;
use crate::numbers::to_usize;

const STALL_SECONDS: u64 = 30;
const WRITE_BYTES: usize = 128 << 10;

/// The largest frame that is read. RabbitMQ's stream chunks may exceed the negotiated frame size.
const READ_BYTES: usize = 64 << 20;

pub(crate) struct Socket {
    socket: BufWriter<TcpStream>,
    input: Vec<u8>,
    /// The part of `input` that has been received but not yet returned to the caller.
    unread: std::ops::Range<usize>,
}

impl Socket {
    pub(crate) fn connect(address: &str, default_port: u16) -> Result<Self, BenchError> {
        let Ok(host_and_port) = split_address(address, default_port) else {
            return usage_error("--connect expects HOST:PORT");
        };
        let socket = TcpStream::connect(host_and_port).map_err(|error| BenchError::Connect {
            address: address.to_owned(),
            error,
        })?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(STALL_SECONDS)))?;
        socket.set_write_timeout(Some(Duration::from_secs(STALL_SECONDS)))?;
        Ok(Self {
            socket: BufWriter::with_capacity(WRITE_BYTES, socket),
            input: vec![0; READ_BYTES],
            unread: 0..0,
        })
    }

    /// Buffers bytes, which are sent at the latest before a read has to wait.
    #[inline]
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), BenchError> {
        Ok(self.socket.write_all(bytes)?)
    }

    pub(crate) fn flush(&mut self) -> Result<(), BenchError> {
        Ok(self.socket.flush()?)
    }

    /// Reads the four-byte size that begins a frame.
    #[inline]
    pub(crate) fn read_size(&mut self, awaited: &str) -> Result<usize, BenchError> {
        let size = self
            .read(4, awaited)?
            .first_chunk()
            .map_or(0, |size| u32::from_be_bytes(*size));
        Ok(to_usize(size.into()))
    }

    /// Reads exactly `size` bytes. `awaited` describes them in the error after a timeout.
    #[inline]
    pub(crate) fn read(&mut self, size: usize, awaited: &str) -> Result<&[u8], BenchError> {
        self.fill(size, awaited)?;
        self.unread.start += size;
        let taken = self.unread.start - size..self.unread.start;
        Ok(self.input.get(taken).unwrap_or_default())
    }

    /// Returns the bytes up to the next NUL, and skips the NUL.
    #[inline]
    pub(crate) fn read_until_nul(&mut self, awaited: &str) -> Result<&[u8], BenchError> {
        loop {
            let unread = self.input.get(self.unread.clone()).unwrap_or_default();
            if let Ok(size) = CStr::from_bytes_until_nul(unread).map(CStr::count_bytes) {
                return Ok(self
                    .read(size + 1, awaited)?
                    .get(..size)
                    .unwrap_or_default());
            }
            self.fill(self.unread.len() + 1, awaited)?;
        }
    }

    /// Reads from the socket until `size` bytes are buffered.
    fn fill(&mut self, size: usize, awaited: &str) -> Result<(), BenchError> {
        if size > READ_BYTES {
            return Err(BenchError::Malformed("something other than the protocol"));
        }
        while self.unread.len() < size {
            self.socket.flush()?;
            if self.unread.start > 0 {
                self.input.copy_within(self.unread.clone(), 0);
                self.unread = 0..self.unread.len();
            }
            let free_space = self.input.get_mut(self.unread.end..).unwrap_or_default();
            self.unread.end += match self.socket.get_ref().read(free_space) {
                Ok(0) => return Err(BenchError::HungUp),
                // A blocking socket reports a read timeout as `WouldBlock`.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Err(BenchError::Stalled {
                        seconds: STALL_SECONDS,
                        missing: awaited.to_owned(),
                    });
                }
                other => other?,
            };
        }
        Ok(())
    }
}
