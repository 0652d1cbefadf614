//! Limits the *excess* of a blocked backlog or virtual host: its growth since the block began.
//!
//! Some publishes pass a block, because holding them could keep a backlog from shrinking. The larger
//! the excess, the fewer of them pass. Invariant: above [`EXCESS_BYTES_MAX`], only limited *reserves*
//! do. They are for the backlog's workers, because dead letters and due messages can use up the rest.

use super::pressure::Stage;
use super::stall::StallLimit;

pub(super) const EXCESS_BYTES_MAX: u64 = 48 << 20;
const ALLOWANCE_BYTES_MAX: u64 = EXCESS_BYTES_MAX / 3;
const RESERVE_BYTES_MAX: u64 = 2 << 20;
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
    allowance_bytes: u64,
    /// The excess at which nothing passes any longer.
    bytes_max: u64,
    /// What stalled workers may add, whatever the excess is.
    stall_bytes: u64,
}

impl Excess {
    pub(super) fn of_quota(bytes: u64) -> Self {
        Self {
            bytes,
            allowance_bytes: ALLOWANCE_BYTES_MAX,
            bytes_max: EXCESS_BYTES_MAX,
            stall_bytes: ALLOWANCE_BYTES_MAX,
        }
    }

    /// The blocked backlogs share an allowance of an eighth of the headroom, and a total excess of
    /// two thirds of it. Stalled workers may add half of it.
    pub(super) fn of_backlog(bytes: u64, stage: Stage, blocked_count: u64) -> Self {
        let headroom_bytes = match stage {
            Stage::Blocking { headroom_bytes } => headroom_bytes,
            Stage::Throttling | Stage::Normal => u64::MAX,
        };
        let count = blocked_count.max(1);
        let allowance_bytes =
            (headroom_bytes / 8).clamp(ALLOWANCE_BYTES_MIN, ALLOWANCE_BYTES_MAX) / count;
        Self {
            bytes,
            allowance_bytes,
            bytes_max: (headroom_bytes / 3 * 2 / count)
                .clamp(3 * allowance_bytes, EXCESS_BYTES_MAX),
            stall_bytes: (headroom_bytes / 2 / count).min(EXCESS_BYTES_MAX),
        }
    }

    pub(super) fn exemption(self) -> Exemption {
        if self.bytes < self.allowance_bytes {
            Exemption::Consuming
        } else if self.remaining_bytes() > 0 {
            Exemption::Acknowledging
        } else if self.bytes < self.bytes_max {
            Exemption::Draining
        } else {
            Exemption::Nobody
        }
    }

    pub(super) fn reserve_bytes(self) -> u64 {
        (self.allowance_bytes / 4).min(RESERVE_BYTES_MAX)
    }

    /// Returns what dead letters may still add.
    pub(super) fn remaining_bytes(self) -> u64 {
        (2 * self.allowance_bytes).saturating_sub(self.bytes)
    }

    pub(super) fn stall_limit(self) -> StallLimit {
        StallLimit {
            remaining_bytes: self.remaining_bytes(),
            guaranteed_bytes: self.stall_bytes,
        }
    }
}
