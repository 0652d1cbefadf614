//! The limit on the size of a retry loop whose messages would outgrow the disk.
//!
//! A message gains `x-death` entries on its first round. While space is short, messages begin that round only
//! as far as the loop has shrunk. One also passes after each pause, so that a worker that has recovered
//! finds something to acknowledge.

use menzil_model::Message;

/// Less than any new `x-death` entry. On later rounds, only the names in `x-last-death-*` change the size.
const FIRST_ROUND_BYTES_MIN: u64 = 64;

const PAUSE_MS: u64 = 5000;

/// Each acknowledgement lets the loop grow by this much, up to the maximum. Without it, a recovered worker would
/// get only one message for each that it has acknowledged.
const ALLOWANCE_BYTES_PER_ACK: u64 = 4 << 10;
const ALLOWANCE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct LoopLimit {
    bytes_max: u64,
    /// The queue's count of acknowledgements when the limit began to apply.
    acknowledged_at_start: u64,
    /// When the next message passes in any case, or `None` before the limit applies.
    pause_ends_at: Option<u64>,
}

impl LoopLimit {
    pub(crate) fn has_applied(&self) -> bool {
        self.pause_ends_at.is_some()
    }

    /// Returns whether a message may grow, given the present size of the loop's queues and the queue's count of
    /// acknowledgements.
    pub(crate) fn try_pass(&mut self, loop_bytes: u64, acknowledged: u64, now: u64) -> bool {
        if !self.has_applied() {
            self.acknowledged_at_start = acknowledged;
        }
        let allowance_bytes = acknowledged
            .saturating_sub(self.acknowledged_at_start)
            .saturating_mul(ALLOWANCE_BYTES_PER_ACK)
            .min(ALLOWANCE_BYTES_MAX);
        let loop_bytes = loop_bytes.saturating_sub(allowance_bytes);
        let passes = match self.pause_ends_at {
            None => false,
            Some(at) if loop_bytes < self.bytes_max || now >= at => true,
            Some(_) => return false,
        };
        self.bytes_max = self.bytes_max.max(loop_bytes);
        self.pause_ends_at = Some(now + PAUSE_MS);
        passes
    }
}

/// Whether dead-lettering has given the message a new `x-death` entry.
pub(crate) fn is_first_round(message: &Message, dead_letter: &Message) -> bool {
    dead_letter.total_bytes() > message.total_bytes() + FIRST_ROUND_BYTES_MIN
}
