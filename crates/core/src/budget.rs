//! The CPU budget: how much work a shard may spend on decompression, filters, patterns, broadcasts
//! and stream readers each time its lock is held (ADR 0034).
//!
//! [`crate::Shard::finish`] resets the budget at the end of each batch of commands. Its unit is the
//! step: one or two nanoseconds of CPU time, such as decompressing one byte or matching one byte
//! against a pattern.

/// Work that can wait is postponed after this many steps, which take a millisecond or two.
const BUDGET_STEPS: u64 = 1 << 20;

/// Once work that cannot be postponed has used this many steps, the batch of commands ends.
const END_BATCH_STEPS: u64 = 2 * BUDGET_STEPS;

/// The hard limit on the steps in one batch of commands. No single command may exceed it.
const STEPS_MAX: u64 = 8 * BUDGET_STEPS;

/// A message with at most this many recipients costs no steps, so that its batch is not cut short.
const FREE_RECIPIENTS_MAX: usize = 1000;
const RECIPIENT_STEPS: u64 = 64;
/// The cost of measuring a recipient's backlog near a limit.
const MEASUREMENT_STEPS: u64 = 512;

/// The CPU time spent in the current batch of commands, in steps of one or two nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct CpuBudget {
    spent: u64,
}

impl CpuBudget {
    pub(crate) fn spend(&mut self, steps: u64) {
        self.spent = self.spent.saturating_add(steps);
    }

    /// Counts a broadcast. That can end the batch, but leaves a command its own limit.
    #[inline]
    pub(crate) fn spend_on_recipients(&mut self, count: usize) {
        if count > FREE_RECIPIENTS_MAX {
            let steps_max = END_BATCH_STEPS.saturating_sub(self.spent);
            self.spend(steps_max.min(count as u64 * RECIPIENT_STEPS));
        }
    }

    /// Counts the measurements of a publish near a limit. The reviews that block a flood need the lock
    /// between its batches.
    pub(crate) fn spend_on_measurements(&mut self, count: usize) {
        let steps_max = END_BATCH_STEPS.saturating_sub(self.spent);
        self.spend(steps_max.min(count as u64 * MEASUREMENT_STEPS));
    }

    /// Whether the CPU budget is used up, so that work that can wait must be postponed.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.spent >= BUDGET_STEPS
    }

    pub(crate) fn is_half_spent(&self) -> bool {
        self.spent >= BUDGET_STEPS / 2
    }

    /// Whether the budget is so far exceeded that the caller should end the batch before the next
    /// command.
    #[inline]
    pub(crate) fn should_end_command_batch(&self) -> bool {
        self.spent >= END_BATCH_STEPS
    }

    /// Returns the CPU time, in steps of 1 to 2 ns, left for work that cannot wait.
    pub(crate) fn remaining_steps(&self) -> u64 {
        STEPS_MAX.saturating_sub(self.spent)
    }
}
