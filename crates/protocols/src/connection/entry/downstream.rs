//! The client's side of a resumable tunnel: its socket, and WebSocket if it uses that.
//!
//! Invariant: output that the link still holds is written before any of the tunnel's.

use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use menzil_base::websocket::{BINARY, Came, Saying, WebSocket};
use menzil_node::driver::link::ConnectionHandle;

use super::queue::Queue;
use crate::connection::ConnectionState;
use crate::connection::pipe::close_write;
use crate::connection::state::with_buffer;

/// A client that leaves this many bytes of the entry node's own replies unread is not read.
const REPLY_BYTES_MAX: usize = 64 << 10;
/// How often the link is checked while another thread writes its output.
const LINK_CHECK_INTERVAL_MS: u64 = 50;

pub(super) struct Downstream {
    websocket: Option<Box<WebSocket>>,
    output: Queue,
    has_link_output: bool,
    /// The bytes of replies that were queued since `output` was last empty.
    reply_bytes: usize,
    /// Output is dropped, so that the client's input can still reach the leader.
    is_broken: bool,
    /// Why no more input comes.
    why_left: Option<String>,
    /// The answer to the client's last WebSocket frame.
    last_frame: Option<Saying>,
}

impl Downstream {
    pub(super) fn new(websocket: Option<Box<WebSocket>>) -> Self {
        Self {
            websocket,
            output: Queue::default(),
            has_link_output: true,
            reply_bytes: 0,
            is_broken: false,
            why_left: None,
            last_frame: None,
        }
    }

    pub(super) fn why_left(&self) -> Option<&str> {
        self.why_left.as_deref()
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.output.len()
    }

    /// False while the client must read the replies to its pings first.
    pub(super) fn may_reply(&self) -> bool {
        self.reply_bytes <= REPLY_BYTES_MAX
    }

    pub(super) fn due_ms(&self, now_ms: u64) -> Option<u64> {
        self.has_link_output
            .then_some(now_ms + LINK_CHECK_INTERVAL_MS)
    }

    /// Reads once, and gives `take` the protocol's bytes. Returns the number of bytes read.
    pub(super) fn poll_read<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &mut ConnectionState<R>,
        take: impl FnMut(&[u8]),
    ) -> Poll<usize> {
        with_buffer(|buffer| match ready!(state.poll_read(cx, buffer)) {
            Ok(bytes) => {
                let count = bytes.len();
                self.decode(bytes, take);
                Poll::Ready(count)
            }
            Err(why) => {
                self.why_left = Some(why);
                Poll::Ready(0)
            }
        })
    }

    /// Decodes input that the connection has already answered, from its first byte.
    pub(super) fn replay(&mut self, recorded: &mut [u8], take: impl FnMut(&[u8])) {
        self.decode(recorded, take);
        self.output = Queue::default();
        self.reply_bytes = 0;
    }

    fn decode(&mut self, mut bytes: &mut [u8], mut take: impl FnMut(&[u8])) {
        let Some(websocket) = &mut self.websocket else {
            return take(bytes);
        };
        let mut answers = Vec::new();
        while let Some(came) = websocket.next(&mut bytes) {
            match came {
                Came::Bytes(bytes) => take(bytes),
                Came::Answer(saying) => answers.extend(saying.encode()),
                Came::End(why, saying) => {
                    self.why_left = Some(why);
                    self.last_frame = Some(saying);
                    break;
                }
            }
        }
        self.reply_bytes += answers.len();
        self.output.push(answers);
    }

    /// Queues bytes of the protocol.
    pub(super) fn push(&mut self, bytes: Vec<u8>) {
        let is_framed = self.websocket.is_some() && !bytes.is_empty();
        self.output
            .push(if is_framed { frame(&bytes) } else { bytes });
    }

    /// As [`Downstream::push`], for what the relay answers by itself.
    pub(super) fn push_reply(&mut self, bytes: Vec<u8>) {
        self.reply_bytes += bytes.len();
        self.push(bytes);
    }

    /// Queues the WebSocket close frame.
    pub(super) fn close(&mut self, status: u16) {
        if self.websocket.is_some() {
            let last = self.last_frame.take().unwrap_or(Saying::Close(status));
            self.output.push(last.encode());
        }
    }

    /// Neither reads nor writes any more.
    pub(super) fn abandon(&mut self, link: &ConnectionHandle, why: &str) {
        self.why_left.get_or_insert_with(|| why.to_owned());
        if !std::mem::replace(&mut self.is_broken, true) {
            link.broken.store(true, Ordering::Release);
            close_write(link.writer());
        }
    }

    /// Ready once all output is written or dropped.
    pub(super) fn poll_flush<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &ConnectionState<R>,
    ) -> Poll<()> {
        if self.has_link_output {
            ready!(poll_flush_link(cx, state));
            self.has_link_output = false;
            self.is_broken |= state.link.broken.load(Ordering::Acquire);
        }
        let link = &state.link;
        let writer = state.link.writer();
        if !self.is_broken && !self.output.is_empty() {
            let flushed = self.output.poll_flush(
                cx,
                |slices| {
                    let count = writer.try_write(slices)?;
                    link.bytes_out.fetch_add(count as u64, Ordering::Relaxed);
                    Ok(count)
                },
                |cx| writer.poll_write_ready(cx),
            );
            self.is_broken = ready!(flushed).is_err();
        }
        self.output = Queue::default();
        self.reply_bytes = 0;
        Poll::Ready(())
    }
}

/// Ready once the link has written what it holds: replies of the handshake, or the last output of
/// this node as the leader. Its buffers are then freed.
fn poll_flush_link<R>(cx: &mut Context<'_>, state: &ConnectionState<R>) -> Poll<()> {
    let link = &state.link;
    while !link.broken.load(Ordering::Acquire) {
        if link.blocked.load(Ordering::Acquire) {
            let _ = ready!(link.writer().poll_write_ready(cx));
            link.blocked.store(false, Ordering::Release);
        }
        link.flush(&state.node);
        if !link.has_unsent() {
            break;
        }
        if !link.blocked.load(Ordering::Acquire) {
            return Poll::Pending;
        }
    }
    // At time 0 no heartbeat is due.
    link.on_idle(0);
    Poll::Ready(())
}

/// Wraps bytes in binary frames (RFC 6455 §5.2) of under 64 KiB, because clients limit their size.
fn frame(bytes: &[u8]) -> Vec<u8> {
    let mut frames = Vec::with_capacity(bytes.len() + 4 * (1 + (bytes.len() >> 15)));
    for chunk in bytes.chunks(u16::MAX.into()) {
        frames.push(0x80 | BINARY);
        match u16::try_from(chunk.len()).unwrap_or(u16::MAX).to_be_bytes() {
            [0, short @ ..126] => frames.push(short),
            [high, low] => frames.extend([126, high, low]),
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
        assert_eq!(frame(&[7; 125])[..3], [0x82, 125, 7]);
        assert_eq!(frame(&[7; 126])[..5], [0x82, 126, 0, 126, 7]);
        let frames = frame(&vec![7; 65_537]);
        assert_eq!(frames[..5], [0x82, 126, 255, 255, 7]);
        assert_eq!(frames[4 + 65_535..], [0x82, 2, 7, 7]);
    }
}
