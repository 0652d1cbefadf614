//! The client's side of a resumable tunnel: its socket, and WebSocket if it uses that.
//!
//! Invariant: output that the connection's handle still holds is written before the tunnel's.
//!
//! A tunnel forwards a client's traffic to the leader of its virtual host, and a resumable one can
//! continue on the next leader. *Replies* are the output that this node produces itself, such as
//! the answers to pings. *Earlier output* is what the connection queued before it became a tunnel.

use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use menzil_base::websocket::{BINARY, WebSocket, WebSocketEvent, WebSocketReply};
use menzil_node::driver::connection::ConnectionHandle;

use super::queue::WriteQueue;
use crate::connection::ConnectionState;
use crate::connection::pipe::close_write;
use crate::connection::state::with_read_buffer;

/// The client's socket is not read while more than this many bytes of replies are unsent.
const REPLY_BYTES_MAX: usize = 64 << 10;
/// How often the handle's output is checked while another thread writes it.
const EARLIER_OUTPUT_CHECK_INTERVAL_MS: u64 = 50;

/// The bit of a WebSocket frame's first byte that marks the last frame of a message.
const FINAL_FRAME: u8 = 0x80;
/// This value of a frame's second byte announces a 16-bit length.
const LENGTH_16: u8 = 126;
const FRAME_HEADER_BYTES_MAX: usize = 4;

pub(super) struct Downstream {
    websocket: Option<Box<WebSocket>>,
    output: WriteQueue,
    /// Whether the connection's handle may still hold output from before the tunnel.
    has_earlier_output: bool,
    /// The bytes of replies that were queued since `output` was last empty.
    reply_bytes: usize,
    /// Whether writing has failed or was given up. Output is then dropped, so that the client's
    /// input can still reach the leader.
    discards_output: bool,
    /// Why the client's input has ended, if it has.
    disconnect_reason: Option<String>,
    /// The reply to the client's frame that ended the WebSocket connection.
    close_reply: Option<WebSocketReply>,
}

impl Downstream {
    pub(super) fn new(websocket: Option<Box<WebSocket>>) -> Self {
        Self {
            websocket,
            output: WriteQueue::default(),
            has_earlier_output: true,
            reply_bytes: 0,
            discards_output: false,
            disconnect_reason: None,
            close_reply: None,
        }
    }

    pub(super) fn disconnect_reason(&self) -> Option<&str> {
        self.disconnect_reason.as_deref()
    }

    pub(super) fn is_disconnected(&self) -> bool {
        self.disconnect_reason.is_some()
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.output.len()
    }

    /// Whether more replies can be queued. If not, the socket is not read until they are written.
    pub(super) fn has_reply_capacity(&self) -> bool {
        self.reply_bytes <= REPLY_BYTES_MAX
    }

    /// Returns when to check the earlier output again, if there is any.
    pub(super) fn deadline_ms(&self, now_ms: u64) -> Option<u64> {
        self.has_earlier_output
            .then_some(now_ms + EARLIER_OUTPUT_CHECK_INTERVAL_MS)
    }

    /// Reads once, and gives `on_input` the protocol's bytes. Returns the number of bytes read.
    pub(super) fn poll_read<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &mut ConnectionState<R>,
        on_input: impl FnMut(&[u8]),
    ) -> Poll<usize> {
        with_read_buffer(|buffer| match ready!(state.poll_read(cx, buffer)) {
            Ok(bytes) => {
                let count = bytes.len();
                self.decode(bytes, on_input);
                Poll::Ready(count)
            }
            Err(reason) => {
                self.disconnect_reason = Some(reason);
                Poll::Ready(0)
            }
        })
    }

    /// Passes the recorded handshake through the decoder, to bring the decoder up to date. The
    /// replies are discarded, because the client has already received them.
    pub(super) fn replay_handshake(&mut self, recorded: &mut [u8], on_input: impl FnMut(&[u8])) {
        self.decode(recorded, on_input);
        self.output = WriteQueue::default();
        self.reply_bytes = 0;
    }

    /// Removes the WebSocket framing, if there is any, and passes the payload to `on_input`.
    fn decode(&mut self, mut bytes: &mut [u8], mut on_input: impl FnMut(&[u8])) {
        let Some(websocket) = &mut self.websocket else {
            return on_input(bytes);
        };
        let mut replies = Vec::new();
        while let Some(event) = websocket.next(&mut bytes) {
            match event {
                WebSocketEvent::Bytes(bytes) => on_input(bytes),
                WebSocketEvent::Reply(reply) => replies.extend(reply.encode()),
                WebSocketEvent::Close(reason, reply) => {
                    self.disconnect_reason = Some(reason);
                    self.close_reply = Some(reply);
                    break;
                }
            }
        }
        self.reply_bytes += replies.len();
        self.output.push(replies);
    }

    /// Queues bytes of the protocol.
    pub(super) fn push(&mut self, bytes: Vec<u8>) {
        if self.websocket.is_some() && !bytes.is_empty() {
            self.output.push(encode_binary_frames(&bytes));
        } else {
            self.output.push(bytes);
        }
    }

    /// Queues a reply, and counts it towards [`REPLY_BYTES_MAX`].
    pub(super) fn push_reply(&mut self, bytes: Vec<u8>) {
        self.reply_bytes += bytes.len();
        self.push(bytes);
    }

    /// Queues the WebSocket close frame.
    pub(super) fn close(&mut self, status: u16) {
        if self.websocket.is_some() {
            let reply = self
                .close_reply
                .take()
                .unwrap_or(WebSocketReply::Close(status));
            self.output.push(reply.encode());
        }
    }

    /// Stops reading from and writing to the client.
    pub(super) fn abandon(&mut self, connection: &ConnectionHandle, reason: &str) {
        self.disconnect_reason
            .get_or_insert_with(|| reason.to_owned());
        if !self.discards_output {
            self.discards_output = true;
            connection.has_write_failed.store(true, Ordering::Release);
            close_write(connection.writer());
        }
    }

    /// Ready once all output is written or dropped.
    pub(super) fn poll_flush<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &ConnectionState<R>,
    ) -> Poll<()> {
        if self.has_earlier_output {
            ready!(poll_flush_earlier_output(cx, state));
            self.has_earlier_output = false;
            self.discards_output |= state.connection.has_write_failed.load(Ordering::Acquire);
        }
        let connection = &state.connection;
        let writer = state.connection.writer();
        if !self.discards_output && !self.output.is_empty() {
            let flushed = self.output.poll_flush(
                cx,
                |slices| {
                    let count = writer.try_write(slices)?;
                    connection
                        .bytes_out
                        .fetch_add(count as u64, Ordering::Relaxed);
                    Ok(count)
                },
                |cx| writer.poll_write_ready(cx),
            );
            self.discards_output = ready!(flushed).is_err();
        }
        self.output = WriteQueue::default();
        self.reply_bytes = 0;
        Poll::Ready(())
    }
}

/// Writes the output that the connection's handle holds, and then frees its buffers. That output is
/// the replies of the handshake, or the last output of this node as the leader.
fn poll_flush_earlier_output<R>(cx: &mut Context<'_>, state: &ConnectionState<R>) -> Poll<()> {
    let connection = &state.connection;
    while !connection.has_write_failed.load(Ordering::Acquire) {
        if connection.is_write_blocked.load(Ordering::Acquire) {
            let _ = ready!(connection.writer().poll_write_ready(cx));
            connection.is_write_blocked.store(false, Ordering::Release);
        }
        connection.flush(&state.node);
        if !connection.has_unsent_output() {
            break;
        }
        if !connection.is_write_blocked.load(Ordering::Acquire) {
            // Another thread is writing. The timer of `deadline_ms` causes the next poll.
            return Poll::Pending;
        }
    }
    // This frees the buffers. The time 0 keeps it from also sending a heartbeat.
    connection.on_idle(0);
    Poll::Ready(())
}

/// Wraps bytes in binary frames (RFC 6455 §5.2) of under 64 KiB, because clients limit their size.
fn encode_binary_frames(bytes: &[u8]) -> Vec<u8> {
    let chunks = bytes.chunks(u16::MAX.into());
    let mut frames = Vec::with_capacity(bytes.len() + FRAME_HEADER_BYTES_MAX * chunks.len());
    for chunk in chunks {
        frames.push(FINAL_FRAME | BINARY);
        let length = u16::try_from(chunk.len()).unwrap_or(u16::MAX);
        match length.to_be_bytes() {
            [0, short @ ..LENGTH_16] => frames.push(short),
            [high, low] => frames.extend([LENGTH_16, high, low]),
        }
        frames.extend_from_slice(chunk);
    }
    frames
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_split_into_frames_with_the_shortest_length() {
        assert_eq!(encode_binary_frames(&[7; 125])[..3], [0x82, 125, 7]);
        assert_eq!(encode_binary_frames(&[7; 126])[..5], [0x82, 126, 0, 126, 7]);
        let frames = encode_binary_frames(&vec![7; 65_537]);
        assert_eq!(frames[..5], [0x82, 126, 255, 255, 7]);
        assert_eq!(frames[4 + 65_535..], [0x82, 2, 7, 7]);
    }
}
