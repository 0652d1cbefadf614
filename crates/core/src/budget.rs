//! The work that a shard may spend on decompression, filters, patterns and the readers of streams,
//! while it is locked once (ADR 0034).
//!
//! [`crate::Shard::finish`] renews it at the end of each batch of commands. Work is counted in steps
//! of one or two nanoseconds, such as one decompressed byte, or one byte that a pattern looks at.

/// Work that can wait is postponed after this many steps, which take a millisecond or two.
const STEPS: u64 = 1 << 20;

/// Work that a command cannot postpone ends the batch after this many steps.
const OVERDRAWN_STEPS: u64 = 2 * STEPS;

/// A single command cannot take the batch beyond this many steps.
const STEPS_MAX: u64 = 8 * STEPS;

/// The steps spent in the current batch of commands.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    spent: u64,
}

impl Budget {
    pub(crate) fn spend(&mut self, steps: u64) {
        self.spent = self.spent.saturating_add(steps);
    }

    /// Whether work that can wait must be postponed.
    pub(crate) fn is_spent(&self) -> bool {
        self.spent >= STEPS
    }

    pub(crate) fn is_half_spent(&self) -> bool {
        self.spent >= STEPS / 2
    }

    /// Whether the driver should end the batch before the next command.
    #[inline]
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.spent >= OVERDRAWN_STEPS
    }

    /// Returns the steps left for work that cannot wait.
    pub(crate) fn remaining(&self) -> u64 {
        STEPS_MAX.saturating_sub(self.spent)
    }
}
