//! The limit on the size of a retry loop whose messages would outgrow the disk.
//!
//! A message gains `x-death` entries on its first round. While space is short, messages begin that round only
//! as far as the loop has shrunk. One also passes after each pause, so that a worker that has recovered
//! finds something to acknowledge.

const PAUSE_MS: u64 = 5000;

#[derive(Debug, Default)]
pub(crate) struct LoopLimit {
    bytes_max: u64,
    /// When the next message passes in any case, or `None` before the limit applies.
    pause_ends_at: Option<u64>,
}

impl LoopLimit {
    pub(crate) fn has_applied(&self) -> bool {
        self.pause_ends_at.is_some()
    }

    /// Returns whether a message may grow, given the present size of the loop's queues.
    pub(crate) fn try_pass(&mut self, loop_bytes: u64, now: u64) -> bool {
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
