//! Holds encoded frames back until the journal has committed what they depend on.
//!
//! Frames leave in order, except that the outcomes of publishes wait in a queue of their own, so
//! that other frames need not wait for them. Invariant: an outcome leaves after the
//! `attach` of its link, and before the `detach`, `end` or `close` that follows it.
//!
//! An `after` value is the journal index that must be committed before the output is sent. *Credit*
//! is the size charged for a delivery, which is returned to the shard (the virtual host's state
//! machine) to allow further deliveries.

use std::collections::VecDeque;

use bytes::Bytes;
use menzil_amqp1_codec::{Value, code};
use menzil_core::Outbox;
use menzil_model::ChannelId;
use menzil_model::wire::Writer as _;

use crate::frame::write_performative;

/// The `after` value of output that depends on no journal record.
pub(crate) const NO_COMMIT: u64 = 0;
/// The credit of a frame that completes no delivery from a queue.
pub(crate) const NO_CREDIT: u64 = 0;

/// The encoded outcomes `accepted` and `released`. Each is a descriptor and an empty list.
const ACCEPTED: [u8; 4] = [0x00, 0x53, 0x24, 0x45];
pub(crate) const RELEASED: [u8; 4] = [0x00, 0x53, 0x26, 0x45];

/// The estimated size of a waiting outcome, for [`OutputQueue::pending_bytes`].
const OUTCOME_BYTES: usize = 64;

/// The output of a connection.
#[derive(Debug, Default)]
pub(crate) struct OutputQueue {
    /// The bytes that are ready for the socket.
    pub(crate) outbox: Outbox,
    /// The highest journal index that is known to be committed.
    pub(crate) committed: u64,
    /// The credit to return at once, for deliveries that were dropped or wait for a session window.
    pub(crate) credit: u64,
    /// All further output waits for this index.
    required_index: u64,
    /// The encoded frames that wait for a commit.
    waiting_frames: Vec<u8>,
    /// The consecutive ranges of `waiting_frames`, in ascending order of the journal index that
    /// they wait for.
    waiting_ranges: VecDeque<WaitingRange>,
    /// The size of the shared parts in `waiting_ranges`.
    waiting_shared_bytes: usize,
    outcomes: VecDeque<OutcomeRange>,
    /// Whether the last outcome was queued since the last flush. An older outcome is not extended,
    /// because that would delay it until a later commit.
    can_extend_outcome: bool,
}

/// A range of `OutputQueue::waiting_frames` whose frames wait for the same journal index.
#[derive(Debug)]
struct WaitingRange {
    after: u64,
    bytes: usize,
    /// A part of a message that follows these bytes.
    shared: Bytes,
    credit: u64,
}

/// The outcome of consecutive deliveries from a client.
#[derive(Debug)]
pub(crate) struct OutcomeRange {
    pub(crate) after: u64,
    pub(crate) channel: u16,
    pub(crate) link: ChannelId,
    pub(crate) first: u32,
    pub(crate) last: u32,
    /// The encoded delivery state; `None` means `accepted`.
    pub(crate) state: Option<Box<[u8]>>,
}

impl OutcomeRange {
    #[inline]
    fn is_continued_by(&self, next: &Self) -> bool {
        self.channel == next.channel
            && self.last.checked_add(1) == Some(next.first)
            && self.state == next.state
    }

    fn write(&self, out: &mut Vec<u8>) {
        let last = if self.last == self.first {
            Value::Null
        } else {
            Value::U32(self.last)
        };
        let state = Value::encoded(self.state.as_deref().unwrap_or(&ACCEPTED));
        let fields = [
            Value::Bool(true), // role: receiver
            Value::U32(self.first),
            last,
            Value::Bool(true), // settled
            state,
        ];
        write_performative(out, self.channel, code::DISPOSITION, &fields);
    }
}

impl OutputQueue {
    /// Makes all further output wait until journal index `index` is committed.
    pub(crate) fn hold_until_committed(&mut self, index: u64) {
        self.required_index = self.required_index.max(index);
    }

    /// Sends the frames that `encode` appends once `after` is committed. When they have left, the
    /// shard gets `credit` back.
    #[inline]
    pub(crate) fn write(&mut self, after: u64, credit: u64, encode: impl FnOnce(&mut Vec<u8>)) {
        let after = after.max(self.required_index);
        if after <= self.committed && self.waiting_ranges.is_empty() {
            return write_to_outbox(&mut self.outbox, credit, encode);
        }
        let start = self.waiting_frames.len();
        encode(&mut self.waiting_frames);
        let bytes = self.waiting_frames.len() - start;
        match self.waiting_ranges.back_mut() {
            Some(last) if last.after >= after && last.shared.is_empty() => {
                last.bytes += bytes;
                last.credit += credit;
            }
            _ => self.waiting_ranges.push_back(WaitingRange {
                after: after.max(self.last_waiting_index()),
                bytes,
                shared: Bytes::new(),
                credit,
            }),
        }
    }

    /// Continues the last frame with a part of a message, which is not copied unless it is small.
    pub(crate) fn share(&mut self, part: Bytes, credit: u64) {
        if self.waiting_ranges.is_empty() {
            return share_in_outbox(&mut self.outbox, &[], part, credit);
        }
        self.waiting_shared_bytes += part.len();
        self.waiting_ranges.push_back(WaitingRange {
            after: self.last_waiting_index(),
            bytes: 0,
            shared: part,
            credit,
        });
    }

    /// Sends a frame that no later outcome may overtake.
    pub(crate) fn send_performative(&mut self, channel: u16, code: u16, fields: &[Value<'_>]) {
        self.write(NO_COMMIT, NO_CREDIT, |out| {
            write_performative(out, channel, code, fields);
        });
        // Later outcomes now wait for the same commit as this frame, so they cannot overtake it.
        self.hold_until_committed(self.last_waiting_index());
    }

    /// Sends an encoded frame behind all outcomes so far, and before all later ones.
    pub(crate) fn write_in_order(&mut self, frame: &[u8]) {
        self.flush();
        for outcome in std::mem::take(&mut self.outcomes) {
            self.write(outcome.after, NO_CREDIT, |out| outcome.write(out));
        }
        self.write(NO_COMMIT, NO_CREDIT, |out| out.put(frame));
        self.hold_until_committed(self.last_waiting_index());
    }

    fn last_waiting_index(&self) -> u64 {
        self.waiting_ranges
            .back()
            .map_or(NO_COMMIT, |last| last.after)
    }

    /// Queues an outcome, merged with the previous one if it continues that range.
    #[inline]
    pub(crate) fn queue_outcome(&mut self, mut outcome: OutcomeRange) {
        outcome.after = outcome.after.max(self.required_index);
        match self.outcomes.back_mut() {
            Some(previous)
                if self.can_extend_outcome
                    && previous.link == outcome.link
                    && previous.is_continued_by(&outcome) =>
            {
                previous.last = outcome.last;
                previous.after = previous.after.max(outcome.after);
            }
            _ => self.outcomes.push_back(outcome),
        }
        self.can_extend_outcome = true;
    }

    /// Moves the frames and outcomes whose index is committed to the outbox.
    pub(crate) fn flush(&mut self) {
        let committed = self.committed;
        let mut start = 0;
        while let Some(range) = self
            .waiting_ranges
            .pop_front_if(|range| range.after <= committed)
        {
            let frames = self.waiting_frames.get(start..start + range.bytes);
            start += range.bytes;
            self.waiting_shared_bytes -= range.shared.len();
            let frames = frames.unwrap_or_default();
            share_in_outbox(&mut self.outbox, frames, range.shared, range.credit);
        }
        self.waiting_frames.drain(..start);

        self.can_extend_outcome = false;
        while let Some(mut outcome) = self.outcomes.pop_front_if(|next| next.after <= committed) {
            while let Some(next) = self
                .outcomes
                .pop_front_if(|next| next.after <= committed && outcome.is_continued_by(next))
            {
                outcome.last = next.last;
            }
            self.outbox.write(|out| outcome.write(out));
        }
    }

    /// Returns the lowest journal index whose commit would release waiting output.
    pub(crate) fn waits_for(&self) -> Option<u64> {
        let frames = self.waiting_ranges.front().map(|range| range.after);
        let outcomes = self.outcomes.front().map(|outcome| outcome.after);
        frames.into_iter().chain(outcomes).min()
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.outbox.pending_bytes()
            + self.waiting_frames.len()
            + self.waiting_shared_bytes
            + OUTCOME_BYTES * self.outcomes.len()
    }

    /// Returns the number of the link's deliveries whose outcomes have not been sent.
    pub(crate) fn unconfirmed_count(&self, link: ChannelId) -> u64 {
        self.outcomes
            .iter()
            .filter(|outcome| outcome.link == link)
            .map(|outcome| u64::from(outcome.last - outcome.first) + 1)
            .sum()
    }

    /// Drops all output that is waiting for a commit, because nothing more will be committed.
    pub(crate) fn discard_uncommitted(&mut self) {
        self.flush();
        *self = Self {
            outbox: std::mem::take(&mut self.outbox),
            ..Self::default()
        };
    }

    pub(crate) fn shrink(&mut self) {
        self.outbox.shrink();
        self.waiting_frames.shrink_to_fit();
        self.waiting_ranges.shrink_to_fit();
        self.outcomes.shrink_to_fit();
    }
}

/// Appends frames to the outbox, and attaches the credit to return when they have been sent.
#[inline]
fn write_to_outbox(outbox: &mut Outbox, credit: u64, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = outbox.end();
    outbox.write(encode);
    if credit > 0 {
        outbox.mark(start, credit);
    }
}

/// As [`write_to_outbox`], for frames that a shared part follows.
fn share_in_outbox(outbox: &mut Outbox, frames: &[u8], part: Bytes, credit: u64) {
    let start = outbox.end();
    outbox.write(|out| out.put(frames));
    outbox.share(part);
    if credit > 0 {
        outbox.mark(start, credit);
    }
}
