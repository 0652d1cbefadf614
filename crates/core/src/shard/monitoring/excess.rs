//! Limits the *excess* of a blocked backlog or virtual host: its growth since the block began.
//!
//! Some publishes pass a block, because holding them could keep a backlog from shrinking. The larger
//! the excess, the fewer of them pass. Invariant: above [`EXCESS_BYTES_MAX`], none does.

use super::pressure::Stage;

pub(super) const EXCESS_BYTES_MAX: u64 = 48 << 20;
pub(super) const ALLOWANCE_BYTES_MAX: u64 = 16 << 20;
const ALLOWANCE_BYTES_MIN: u64 = 2 << 20;

/// The connections whose publishes pass a block. A larger value is stricter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exemption {
    /// Those that have a consumer or a subscription, and the following ones.
    Consuming,
    /// Those that have a delivery to acknowledge, and the following ones.
    Acknowledging,
    /// Those that consume from the backlog that causes the block.
    Draining,
    Nobody,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Excess {
    pub(super) bytes: u64,
    /// The excess that each of the first two exemptions may add.
    pub(super) allowance_bytes: u64,
}

impl Excess {
    /// The blocked backlogs share an allowance of an eighth of the headroom.
    pub(super) fn of_backlog(bytes: u64, stage: Stage, blocked_count: u64) -> Self {
        let shared_bytes = match stage {
            Stage::Blocking { headroom_bytes } => {
                (headroom_bytes / 8).clamp(ALLOWANCE_BYTES_MIN, ALLOWANCE_BYTES_MAX)
            }
            Stage::Throttling | Stage::Normal => ALLOWANCE_BYTES_MAX,
        };
        Self {
            bytes,
            allowance_bytes: shared_bytes / blocked_count.max(1),
        }
    }

    pub(super) fn exemption(self) -> Exemption {
        if self.bytes < self.allowance_bytes {
            Exemption::Consuming
        } else if self.remaining_bytes() > 0 {
            Exemption::Acknowledging
        } else if self.bytes < EXCESS_BYTES_MAX {
            Exemption::Draining
        } else {
            Exemption::Nobody
        }
    }

    /// Returns what dead letters and the publishes of stalled workers may still add.
    pub(super) fn remaining_bytes(self) -> u64 {
        (2 * self.allowance_bytes).saturating_sub(self.bytes)
    }
}
