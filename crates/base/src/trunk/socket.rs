//! Runs a trunk, which carries many substreams between two nodes, over a TLS connection.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;

use super::{BATCH_BYTES, Substream, Trunk, Wire};
use crate::config::LoginField;
use crate::tls::{READ_BYTES, RecordLayer};

struct Socket {
    writer: OwnedWriteHalf,
    records: RecordLayer,
}

impl Trunk {
    /// Creates one end of a trunk, and the task that drives it. The task returns the error with
    /// which the trunk failed. Dropping the task fails the trunk and closes the socket. `accept`
    /// receives each substream that the other end opens, and must not block.
    pub fn over_tls<A: Fn(Substream) + Send + Sync + 'static>(
        stream: TlsStream<TcpStream>,
        accept: A,
    ) -> (Self, impl Future<Output = io::Error> + Send + use<A>) {
        let (is_client, socket, connection) = match stream {
            TlsStream::Client(stream) => {
                let (socket, connection) = stream.into_inner();
                (true, socket, connection.into())
            }
            TlsStream::Server(stream) => {
                let (socket, connection) = stream.into_inner();
                (false, socket, connection.into())
            }
        };
        let (reader, writer) = socket.into_split();
        let records = RecordLayer::new(connection, LoginField::default());
        let socket = Arc::new(Socket { writer, records });
        // The two ends need distinct substream identifiers, so the TLS client uses the odd ones.
        let trunk = Self::new(is_client, Box::new(accept));
        let task = trunk.attach(socket.clone());
        let run = async move {
            tokio::select! {
                error = task.write_deferred() => error,
                Err(error) = read(&task.trunk, reader, &socket.records) => error,
            }
        };
        (trunk, run)
    }
}

/// Passes the socket's input to the trunk until an error occurs. It never waits for a substream's
/// reader.
async fn read(trunk: &Trunk, mut reader: OwnedReadHalf, records: &RecordLayer) -> io::Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let count =
            poll_fn(|cx| records.poll_read(cx, &mut reader, READ_BYTES, &mut buffer)).await?;
        let bytes = buffer.get(..count).unwrap_or_default();
        if bytes.is_empty() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        trunk.receive(bytes)?;
        if count >= BATCH_BYTES {
            // The input may have woken a substream's reader. Tokio runs the most recently woken
            // task only on this thread, so yield to keep continuous input from delaying it.
            tokio::task::yield_now().await;
        }
    }
}

impl Wire for Socket {
    fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        self.records
            .try_write(self.writer.as_ref(), &[IoSlice::new(bytes)])
    }

    fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.as_ref().poll_write_ready(cx)
    }
}
