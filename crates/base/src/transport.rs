//! A client's byte stream, which is plain TCP, TLS or a tunnel.
//!
//! In a cluster, a node can forward a client's connection to another node. Such a *tunnel* uses a
//! [`Substream`], which is one of many byte streams that share a connection between the two nodes.
//!
//! Invariant: bytes that a write did not accept must be offered again unchanged, because TLS may
//! already have encrypted them.

pub mod proxy;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::server::TlsStream;

use crate::config::LoginField;
use crate::tls::RecordLayer;
use crate::trunk::{InputEnd, Substream};

/// HTTP headers that show that a request came through a reverse proxy.
pub const PROXY_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "x-real-ip"];

/// A client's connection after the PROXY header and the TLS handshake, if it has them.
pub enum Stream {
    Plain(TcpStream),
    /// A TLS connection, and the certificate fields that identify its client.
    Tls(Box<TlsStream<TcpStream>>, LoginField),
    /// A client connection that another node forwards to this one.
    Tunnel(Substream),
}

/// The reading half of a stream, which only the connection's task uses. It holds `None` for a
/// substream, which is not split and is read through the [`Writer`].
pub struct Reader(Option<OwnedReadHalf>);

/// The half of a stream that any thread may write to.
pub enum Writer {
    Socket {
        socket: OwnedWriteHalf,
        /// The TLS record layer, which the reader also uses, or `None` for plain TCP.
        records: Option<Box<RecordLayer>>,
    },
    Tunnel(Substream),
}

impl Stream {
    pub fn into_split(self) -> (Reader, Writer) {
        match self {
            Self::Plain(socket) => split(socket, None),
            Self::Tls(stream, login_field) => {
                let (socket, connection) = stream.into_inner();
                split(
                    socket,
                    Some(RecordLayer::new(connection.into(), login_field)),
                )
            }
            Self::Tunnel(substream) => (Reader(None), Writer::Tunnel(substream)),
        }
    }

    fn as_async_write(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        Pin::new(match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream, _) => stream,
            Self::Tunnel(substream) => substream,
        })
    }
}

/// As [`Stream::into_split`], for a TLS connection that this node has opened.
pub fn split_outgoing(stream: tokio_rustls::client::TlsStream<TcpStream>) -> (Reader, Writer) {
    let (socket, connection) = stream.into_inner();
    split(
        socket,
        Some(RecordLayer::new(connection.into(), LoginField::default())),
    )
}

fn split(socket: TcpStream, records: Option<RecordLayer>) -> (Reader, Writer) {
    let (reader, socket) = socket.into_split();
    let records = records.map(Box::new);
    (Reader(Some(reader)), Writer::Socket { socket, records })
}

impl Reader {
    /// Reads into `buffer`, which must hold [`crate::tls::READ_BYTES`]. Returns 0 at the end of the
    /// stream. `writer` is the other half of the stream.
    ///
    /// With TLS, the result can exceed `bytes_max` if the read completes an earlier record.
    #[inline]
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        writer: &Writer,
        bytes_max: usize,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match (&mut self.0, writer.record_layer()) {
            (Some(socket), Some(records)) => records.poll_read(cx, socket, bytes_max, buffer),
            _ => self.poll_read_raw(cx, writer, buffer.get_mut(..bytes_max).unwrap_or_default()),
        }
    }

    /// As [`Reader::poll_read`], but without decrypting.
    #[inline]
    pub fn poll_read_raw(
        &mut self,
        cx: &mut Context<'_>,
        writer: &Writer,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match (&mut self.0, writer) {
            (Some(socket), _) => {
                let mut read = ReadBuf::new(buffer);
                let result = Pin::new(socket).poll_read(cx, &mut read);
                result.map_ok(|()| read.filled().len())
            }
            (None, Writer::Tunnel(substream)) => substream.poll_read(cx, buffer),
            // Two halves of the same stream never have this combination.
            (None, Writer::Socket { .. }) => Poll::Ready(Ok(0)),
        }
    }
}

impl Writer {
    /// Writes without blocking, and returns the number of bytes accepted. The rest must be offered
    /// again unchanged, because TLS may already have encrypted it.
    #[inline]
    pub fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Socket { socket, records } => match (records, slices) {
                // One slice can use the `send` system call. It is faster than `writev`, which
                // passes through the kernel's file layer.
                (None, [only]) => socket.try_write(only),
                (None, _) => socket.try_write_vectored(slices),
                (Some(records), _) => records.try_write(socket.as_ref(), slices),
            },
            Self::Tunnel(substream) => substream.try_write(slices),
        }
    }

    /// Ready when [`Writer::try_write`] may accept bytes again, or will fail.
    pub fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Socket { socket, .. } => socket.as_ref().poll_write_ready(cx),
            Self::Tunnel(substream) => substream.poll_write_ready(cx),
        }
    }

    /// The TCP socket, or `None` for a substream.
    #[inline]
    pub fn socket(&self) -> Option<&TcpStream> {
        match self {
            Self::Socket { socket, .. } => Some(socket.as_ref()),
            Self::Tunnel(_) => None,
        }
    }

    /// The substream, or `None` for a socket.
    #[inline]
    pub fn substream(&self) -> Option<&Substream> {
        match self {
            Self::Socket { .. } => None,
            Self::Tunnel(substream) => Some(substream),
        }
    }

    /// The TLS record layer, if this is a socket that uses TLS.
    #[inline]
    pub fn record_layer(&self) -> Option<&RecordLayer> {
        match self {
            Self::Socket { records, .. } => records.as_deref(),
            Self::Tunnel(_) => None,
        }
    }

    /// Whether the peer has closed the TLS session or substream cleanly. It is always false for
    /// plain TCP.
    pub fn is_closed_by_peer(&self) -> bool {
        match self {
            Self::Socket { records, .. } => records
                .as_deref()
                .is_some_and(RecordLayer::is_closed_by_peer),
            Self::Tunnel(substream) => substream.input_end() == Some(InputEnd::Closed),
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
            Self::Tunnel(substream) => AsyncRead::poll_read(Pin::new(substream), cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().as_async_write().poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().as_async_write().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().as_async_write().poll_shutdown(cx)
    }
}
