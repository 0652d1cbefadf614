//! Frames in both directions between two nodes, each after its length as a big-endian `u32`.
//!
//! Invariant: reading never waits for writing, so two ends that both write cannot block each other.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use menzil_node::cluster::state::{Cluster, View};
use menzil_node::driver::Node;
use menzil_peers::PeerStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::time::timeout;

use crate::end::LinkError;

const LENGTH_BYTES: usize = 4;
const READ_BYTES: usize = 64 << 10;
/// The size at which a buffer counts as full. It can exceed that by one batch of messages.
const BUFFER_BYTES: usize = 1 << 20;
/// How often a stream checks whether a node that counts as down is lost.
const LOSS_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct FramedStream {
    /// The ID of the other node.
    peer: u64,
    node: Arc<Node>,
    /// This node's view of the cluster when the stream was opened.
    first_view: Arc<View>,
    reader: ReadHalf<PeerStream>,
    writer: WriteHalf<PeerStream>,
    input: BytesMut,
    /// The frames to send. The buffer is cleared once all of it is written and flushed.
    output: Vec<u8>,
    /// How many bytes at the start of `output` have been written.
    written_bytes: usize,
}

impl FramedStream {
    pub(super) fn new(node: &Arc<Node>, cluster: &Cluster, peer: u64, stream: PeerStream) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self {
            peer,
            node: Arc::clone(node),
            first_view: cluster.view(),
            reader,
            writer,
            input: BytesMut::new(),
            output: Vec::new(),
            written_bytes: 0,
        }
    }

    /// Queues the frame that `encode` writes.
    pub(super) fn queue_frame(
        &mut self,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), LinkError>,
    ) -> Result<(), LinkError> {
        let start = self.output.len();
        self.output.extend([0; LENGTH_BYTES]);
        let length = encode(&mut self.output).and_then(|()| {
            u32::try_from(self.output.len() - start - LENGTH_BYTES)
                .map_err(|_| "a message is too large".into())
        });
        // Fill in the length, or remove the partial frame after an error.
        match (&length, self.output.get_mut(start..start + LENGTH_BYTES)) {
            (Ok(length), Some(length_field)) => length_field.copy_from_slice(&length.to_be_bytes()),
            _ => self.output.truncate(start),
        }
        length.map(drop)
    }

    /// Whether so much output is queued that the caller should add no more.
    pub(super) fn is_output_full(&self) -> bool {
        self.output.len() >= BUFFER_BYTES
    }

    /// Whether so much input is buffered that the caller should stop reading.
    pub(super) fn is_input_full(&self) -> bool {
        self.input.len() >= BUFFER_BYTES
    }

    pub(super) fn has_frame(&self) -> bool {
        self.peek_frame().is_some()
    }

    pub(super) fn input_bytes(&self) -> u64 {
        self.input.len() as u64
    }

    /// Decodes the next frame, if it has arrived.
    pub(super) fn take_frame<T>(
        &mut self,
        decode: fn(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, LinkError> {
        let Some(frame) = self.peek_frame() else {
            return Ok(None);
        };
        let item = decode(frame);
        let length = frame.len();
        self.input.advance(LENGTH_BYTES + length);
        if length > READ_BYTES && self.input.len() < length {
            // Copy the remaining input, to free the buffer that the large frame needed.
            self.input = BytesMut::from(&*self.input);
        }
        item.map(Some)
            .ok_or_else(|| "another node has sent a malformed frame".into())
    }

    fn peek_frame(&self) -> Option<&[u8]> {
        let (length, rest) = self.input.split_first_chunk()?;
        rest.get(..u32::from_be_bytes(*length) as usize)
    }

    pub(super) async fn read_and_write(&mut self) -> Result<(), LinkError> {
        self.drive_io(true).await
    }

    /// Writes pending output and, if `should_read` is set, reads input. Completes when all output
    /// is written or when something was read. It is cancel safe.
    pub(super) async fn drive_io(&mut self, should_read: bool) -> Result<(), LinkError> {
        let has_output = !self.output.is_empty();
        let write = async {
            while let Some(rest @ [_, ..]) = self.output.get(self.written_bytes..) {
                match self.writer.write(rest).await? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    count => self.written_bytes += count,
                }
            }
            self.writer.flush().await?;
            self.output.clear();
            self.output.shrink_to(2 * READ_BYTES);
            self.written_bytes = 0;
            Ok(())
        };
        let read = async {
            self.input.reserve(READ_BYTES);
            match self.reader.read_buf(&mut self.input).await? {
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(()),
            }
        };
        let peer_lost = wait_until_lost(&self.node, self.peer, &self.first_view);
        let result: io::Result<()> = tokio::select! {
            result = write, if has_output => result,
            result = read, if should_read => result,
            () = peer_lost => Err(io::ErrorKind::HostUnreachable.into()),
        };
        result.map_err(|reason| {
            format!("the connection to the virtual host's leader failed: {reason}").into()
        })
    }
}

/// Completes when a stream to `peer` must end. Like a client's tunnel, it outlasts a short time in
/// which that node counts as down. It ends at once if another node takes over, because the link
/// would otherwise overtake the messages that this stream holds.
async fn wait_until_lost(node: &Node, peer: u64, first_view: &View) {
    let Some(cluster) = &node.cluster else { return };
    let mut views = cluster.view.subscribe();
    while views
        .wait_for(|view| !view.live_nodes.contains(&peer))
        .await
        .is_ok()
    {
        if cluster.is_node_lost(peer) || cluster.view().has_replaced(peer, first_view) {
            return;
        }
        let _ = timeout(LOSS_POLL_INTERVAL, views.changed()).await;
    }
}
