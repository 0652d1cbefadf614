//! The sending half of a connection: replies, confirms and chunks in, bytes out.
//!
//! Invariant: output leaves in the order in which it was decided, and not before the journal has
//! committed the index that it depends on. Only heartbeats overtake.

use std::collections::VecDeque;

use menzil_core::{Chunk, Effect, Outbox, SendBuffer, StreamOutput};

use crate::code::Code;
use crate::command::Tag;
use crate::encode::{self, Outgoing};
use crate::in_use::StreamsInUse;

/// The sending half of one connection.
#[derive(Debug, Default)]
pub struct Outbound {
    /// The host and port that metadata names for every stream.
    pub endpoint: (String, u16),
    /// The largest frame that the client accepts.
    pub frame_max: u32,
    /// The negotiated heartbeat timeout; 0 is none.
    pub heartbeat_ms: u64,
    /// Whether the client reads version 2 of `Deliver`.
    pub delivers_committed: bool,
    outbox: Outbox,
    committed: u64,
    /// Each with the journal index that it depends on.
    waiting: VecDeque<(u64, Waiting)>,
    /// Of the frames among them. Chunks are limited by the connection's credit.
    waiting_bytes: usize,
    sent_at_ms: u64,
}

#[derive(Debug)]
enum Waiting {
    Frames(Vec<u8>),
    /// It is encoded when it is due, while the shard is not locked.
    Chunk(Chunk),
}

impl Outbound {
    /// Sends a frame after all earlier output.
    pub fn send(&mut self, outgoing: Outgoing<'_>) {
        let mut bytes = Vec::new();
        outgoing.write(&mut bytes);
        self.push(0, bytes);
    }

    /// Sends [`StreamsInUse::updates`] after all earlier output.
    #[doc(hidden)]
    pub fn send_updates(&mut self, streams: &StreamsInUse) {
        let frames = streams.updates();
        if !frames.is_empty() {
            self.push(0, frames);
        }
    }

    /// Takes an effect for this connection.
    pub fn handle(&mut self, effect: Effect) {
        let Effect::Stream { after, output, .. } = effect else {
            return;
        };
        let mut out = Vec::new();
        match output {
            StreamOutput::Chunk(chunk) => {
                return self.waiting.push_back((after, Waiting::Chunk(chunk)));
            }
            StreamOutput::Reply { tag, result } => {
                encode::reply(&mut out, Tag(tag), &result, &self.endpoint);
            }
            StreamOutput::Confirm {
                publisher,
                ids,
                error,
            } => {
                out.reserve(16 + 8 * ids.len());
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

    /// The journal has committed up to that index.
    pub fn committed(&mut self, index: u64) {
        self.committed = self.committed.max(index);
    }

    /// Nothing more will be committed: drops the output that waits.
    pub fn discard_waiting(&mut self) {
        self.flush();
        self.waiting.clear();
        self.waiting_bytes = 0;
    }

    /// Encodes what is due; call it before [`Outbound::hand_over`].
    pub fn flush(&mut self) {
        while let Some((_, due)) = self
            .waiting
            .pop_front_if(|(after, _)| *after <= self.committed)
        {
            match due {
                Waiting::Frames(bytes) => {
                    self.waiting_bytes -= bytes.len();
                    self.outbox.share(bytes.into());
                }
                Waiting::Chunk(chunk) => self.write_chunk(&chunk),
            }
        }
    }

    fn write_chunk(&mut self, chunk: &Chunk) {
        let (offset, index) = chunk.last_entry;
        let committed = if index <= self.committed { offset } else { 0 };
        let start = self.outbox.end();
        let committed = self.delivers_committed.then_some(committed);
        encode::deliver(&mut self.outbox, chunk, committed);
        self.outbox.mark(start, chunk.credit_bytes);
    }

    /// The journal index that the oldest waiting output needs.
    pub fn waits_for(&self) -> Option<u64> {
        self.waiting.front().map(|(after, _)| *after)
    }

    /// No delivery is dropped here, so there is no credit for any.
    pub fn take_credit(&mut self) -> u64 {
        0
    }

    /// Moves encoded bytes to `sending`, if that is empty.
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

    /// When the next heartbeat is due.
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
