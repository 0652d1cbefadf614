//! A client's byte stream, plain or TLS, and the PROXY header that may precede it.
//!
//! Invariant: bytes that a write did not accept must be offered again unchanged.

pub mod proxy;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::server::TlsStream;

use crate::config::LoginField;
use crate::tls::Records;

/// HTTP headers that show that a request came through a reverse proxy.
pub const PROXY_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "x-real-ip"];

/// A socket whose next byte is its protocol's first.
pub enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>, LoginField),
}

/// The half of a stream that anybody may write to.
pub struct Writer {
    pub socket: OwnedWriteHalf,
    /// All that a plain connection has of TLS is this word.
    pub records: Option<Box<Records>>,
}

impl Stream {
    /// What is read from the one half is to go through the other's `records`.
    pub fn into_split(self) -> (OwnedReadHalf, Writer) {
        let (socket, records) = match self {
            Self::Plain(socket) => (socket, None),
            Self::Tls(stream, login_field) => {
                let (socket, connection) = stream.into_inner();
                let records = Records::new(connection.into(), login_field);
                (socket, Some(Box::new(records)))
            }
        };
        let (reader, socket) = socket.into_split();
        (reader, Writer { socket, records })
    }

    fn writing(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        Pin::new(match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream, _) => stream,
        })
    }
}

/// As [`Stream::into_split`], for a TLS connection that this node has opened.
pub fn split_outgoing(
    stream: tokio_rustls::client::TlsStream<TcpStream>,
) -> (OwnedReadHalf, Writer) {
    let (socket, connection) = stream.into_inner();
    let records = Records::new(connection.into(), LoginField::default());
    let (records, (reader, socket)) = (Some(Box::new(records)), socket.into_split());
    (reader, Writer { socket, records })
}

impl Writer {
    /// Writes what the socket takes now. What it did not take is to be offered again, unchanged.
    #[inline]
    pub fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match (&self.records, slices) {
            // `send` is spared the way through the file system that `writev` takes.
            (None, [only]) => self.socket.try_write(only),
            (None, _) => self.socket.try_write_vectored(slices),
            (Some(records), _) => records.try_write(self.socket.as_ref(), slices),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_read(cx, buffer),
            Self::Tls(stream, _) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writing().poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writing().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writing().poll_shutdown(cx)
    }
}
