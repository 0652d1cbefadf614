//! The sending half of a connection, which encodes replies, confirms and chunks.
//!
//! A *chunk* is the group of messages in one delivery. The *shard* is the state machine of the
//! virtual host, and its outputs are called *effects*.
//!
//! Output is sent in the order in which it was produced. Each item has a journal index, `after`,
//! and waits until the journal has committed that index. Only heartbeats skip this queue.
//!
//! The shard limits the bytes that it delivers to a connection. Each chunk uses some of this
//! *credit*, which the shard gets back when the chunk has been sent.

use std::collections::VecDeque;

use menzil_core::{Chunk, Effect, Outbox, SendBuffer, StreamOutput};

use crate::code::Code;
use crate::command::Tag;
use crate::encode::{self, Outgoing};
use crate::in_use::StreamsInUse;

/// Enough space for the fields of a confirm that precede its IDs.
const CONFIRM_HEADER_BYTES: usize = 16;
/// The `after` index of output that does not depend on the journal. Real indexes start at 1.
const NO_COMMIT_NEEDED: u64 = 0;

/// The sending half of one connection.
#[derive(Debug, Default)]
pub struct Outbound {
    /// The host and port that metadata responses advertise as the leader of every stream.
    pub endpoint: (String, u16),
    /// The largest frame that the client accepts.
    pub frame_max: u32,
    /// The negotiated heartbeat timeout; 0 disables heartbeats.
    pub heartbeat_ms: u64,
    /// Whether the client supports version 2 of `Deliver`, which includes the committed offset.
    pub delivers_committed: bool,
    /// The encoded output that is ready for the socket.
    outbox: Outbox,
    /// The highest journal index that is known to be committed.
    committed: u64,
    /// Pending output, each item with the journal index that it depends on.
    waiting: VecDeque<(u64, Waiting)>,
    /// The size of the frames in `waiting`. Chunks are not counted, because the connection's credit
    /// limits them.
    waiting_bytes: usize,
    sent_at_ms: u64,
}

#[derive(Debug)]
enum Waiting {
    Frames(Vec<u8>),
    /// A chunk is encoded only when it can be sent, while the shard is not locked.
    Chunk(Chunk),
}

impl Outbound {
    /// Sends a frame after all earlier output.
    pub fn send(&mut self, outgoing: Outgoing<'_>) {
        let mut bytes = Vec::new();
        outgoing.write(&mut bytes);
        self.push(NO_COMMIT_NEEDED, bytes);
    }

    /// Sends [`StreamsInUse::encode_metadata_updates`] after all earlier output.
    #[doc(hidden)]
    pub fn send_metadata_updates(&mut self, streams: &StreamsInUse) {
        let frames = streams.encode_metadata_updates();
        if !frames.is_empty() {
            self.push(NO_COMMIT_NEEDED, frames);
        }
    }

    /// Handles an effect addressed to this connection.
    pub fn handle(&mut self, effect: Effect) {
        let Effect::Stream { after, output, .. } = effect else {
            return;
        };
        let mut out = Vec::new();
        match output {
            StreamOutput::Chunk(chunk) => {
                self.waiting.push_back((after, Waiting::Chunk(chunk)));
                return;
            }
            StreamOutput::Reply { tag, result } => {
                let (host, port) = &self.endpoint;
                encode::reply(&mut out, Tag(tag), &result, host, *port);
            }
            StreamOutput::Confirm {
                publisher,
                ids,
                error,
            } => {
                out.reserve(CONFIRM_HEADER_BYTES + size_of::<u64>() * ids.len());
                encode::confirm(
                    &mut out,
                    publisher,
                    &ids,
                    error.as_ref().map(Code::from),
                    self.frame_max,
                );
            }
            StreamOutput::Update {
                subscription,
                correlation,
                is_active,
            } => {
                encode::consumer_update(&mut out, correlation, subscription, is_active);
            }
            StreamOutput::Unavailable(stream) => {
                encode::metadata_update(&mut out, stream.as_bytes());
            }
        }
        self.push(after, out);
    }

    fn push(&mut self, after: u64, frames: Vec<u8>) {
        self.waiting_bytes += frames.len();
        self.waiting.push_back((after, Waiting::Frames(frames)));
    }

    /// Records that the journal has committed up to `index`.
    pub fn committed(&mut self, index: u64) {
        self.committed = self.committed.max(index);
    }

    /// Drops the output that waits for a commit. Call this when nothing more will be committed.
    pub fn discard_waiting(&mut self) {
        self.flush();
        self.waiting.clear();
        self.waiting_bytes = 0;
    }

    /// Encodes the output that is ready. Call this before [`Outbound::hand_over`].
    pub fn flush(&mut self) {
        while let Some((_, output)) = self
            .waiting
            .pop_front_if(|(after, _)| *after <= self.committed)
        {
            match output {
                Waiting::Frames(bytes) => {
                    self.waiting_bytes -= bytes.len();
                    self.outbox.share(bytes.into());
                }
                Waiting::Chunk(chunk) => self.write_chunk(&chunk),
            }
        }
    }

    fn write_chunk(&mut self, chunk: &Chunk) {
        // The frame tells the client how far the stream is committed. If the newest messages are
        // not committed yet, pass 0. `encode::deliver` then reports this chunk's first offset.
        let (newest_offset, newest_journal_index) = chunk.last_entry;
        let committed_offset = if !self.delivers_committed {
            None
        } else if newest_journal_index <= self.committed {
            Some(newest_offset)
        } else {
            Some(0)
        };
        let start = self.outbox.end();
        encode::deliver(&mut self.outbox, chunk, committed_offset);
        // The chunk's flow-control credit returns to the shard when these bytes have been sent.
        self.outbox.mark(start, chunk.credit_bytes);
    }

    /// The journal index that the oldest waiting output needs.
    pub fn waits_for(&self) -> Option<u64> {
        self.waiting.front().map(|(after, _)| *after)
    }

    /// Returns the credit of dropped deliveries, which is 0 because this protocol drops none.
    pub fn take_credit(&mut self) -> u64 {
        0
    }

    /// Moves the encoded output to the socket's buffer `sending`, if that buffer is empty.
    pub fn hand_over(&mut self, sending: &mut SendBuffer) {
        sending.take_over(&mut self.outbox);
    }

    /// Bytes that are encoded and not handed over.
    pub fn pending_bytes(&self) -> usize {
        self.outbox.pending_bytes() + self.waiting_bytes
    }

    /// Records a write to the socket.
    pub fn has_sent(&mut self, now_ms: u64) {
        self.sent_at_ms = now_ms;
    }

    /// Returns when the next heartbeat is due, which is half of the timeout after the last write.
    pub fn heartbeat_due(&self) -> Option<u64> {
        (self.heartbeat_ms > 0).then_some(self.sent_at_ms + self.heartbeat_ms / 2)
    }

    /// Sends a heartbeat if one is due, and frees the buffers of an idle connection.
    pub fn rest(&mut self, now_ms: u64) {
        self.outbox.shrink();
        self.waiting.shrink_to_fit();
        if self.heartbeat_due().is_some_and(|at_ms| at_ms <= now_ms) {
            self.sent_at_ms = now_ms;
            if self.outbox.pending_bytes() == 0 {
                self.outbox.write(encode::heartbeat);
            }
        }
    }
}
