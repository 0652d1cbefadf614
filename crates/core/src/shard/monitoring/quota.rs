//! The virtual host limit `max-bytes`.
//!
//! A periodic scan sums the backlogs. Close to the limit, each publish also corrects that sum by
//! the change in its targets, so that a flood stops between two scans.

use menzil_model::Map;

use super::backlog::{BacklogId, Measurement};
use super::excess::Excess;
use super::link_credit::LinkCredit;
use super::stall::{StallCredit, StallLimit};
use super::work::WorkQueues;

/// Publishes are observed once fewer bytes than this are left.
const NEAR_BYTES: u64 = 512 << 20;
/// The limit of `Quota::counted_bytes`. Further backlogs are left to the next scan.
const COUNTED_BACKLOGS_MAX: usize = 10_000;
/// The number of values that the stored debt of links can have.
const LINK_DEBT_STEPS: u64 = 16;
/// After this many level scans, about five seconds, the block ends without its margin.
const LEVEL_SCANS_MAX: u32 = 50;

#[derive(Debug)]
pub(super) struct Quota {
    pub(super) bytes_max: u64,
    pub(super) used_bytes: u64,
    pub(super) is_reached: bool,
    /// The smallest result of a scan since the limit was reached.
    used_bytes_min: u64,
    /// The scans in a row that have found a blocked virtual host below its limit, but no smaller than before.
    level_scans: u32,
    /// The size with which `used_bytes` includes each backlog that got a message since the scan.
    counted_bytes: Map<BacklogId, u64>,
    pub(super) credit: StallCredit,
    pub(super) link_credit: LinkCredit,
    pub(super) work: WorkQueues,
    /// The largest backlog of the last scan.
    pub(super) largest: SizedBacklog,
    largest_in_scan: SizedBacklog,
}

/// The block of a virtual host that has reached `max-bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaBlock {
    /// The limit.
    pub bytes_max: u64,
    /// The size of the virtual host from which the excess is measured.
    pub start_bytes: u64,
    /// What incoming links have added, rounded up so that it seldom changes.
    pub link_debt_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SizedBacklog {
    pub(super) bytes: u64,
    pub(super) id: BacklogId,
}

impl Quota {
    pub(super) fn new(bytes_max: u64, used_bytes: u64) -> Self {
        Self {
            bytes_max,
            used_bytes,
            is_reached: used_bytes >= bytes_max,
            used_bytes_min: u64::MAX,
            level_scans: 0,
            counted_bytes: Map::default(),
            credit: StallCredit::default(),
            link_credit: LinkCredit::default(),
            work: WorkQueues::default(),
            largest: SizedBacklog::default(),
            largest_in_scan: SizedBacklog::default(),
        }
    }

    pub(super) fn is_near(&self) -> bool {
        self.is_reached || self.bytes_max.saturating_sub(self.used_bytes) < NEAR_BYTES
    }

    /// The debt of links has its own limit, and does not use up the exemptions of workers.
    pub(super) fn excess(&self) -> Excess {
        let debt_bytes = self.link_credit.debt_bytes;
        Excess::of_quota(self.growth_bytes().saturating_sub(debt_bytes))
    }

    fn growth_bytes(&self) -> u64 {
        self.used_bytes.saturating_sub(self.used_bytes_min)
    }

    /// Scales what the publishes of stalled workers may add to a tenth of the limit.
    pub(super) fn stall_limit(&self) -> StallLimit {
        let excess = self.excess();
        let unscaled = excess.stall_limit();
        let bytes_max = self.bytes_max / 10;
        StallLimit {
            remaining_bytes: unscaled
                .remaining_bytes
                .min(bytes_max.saturating_sub(excess.bytes)),
            guaranteed_bytes: unscaled.guaranteed_bytes.min(bytes_max / 2),
        }
    }

    /// This is twice the margin for resuming, so that it ends the block of a broker with the same limit.
    pub(super) fn link_debt_bytes_max(&self) -> u64 {
        self.bytes_max.div_ceil(10)
    }

    /// Returns what a shard that starts must know in order to continue the block.
    pub(super) fn block(&self) -> Option<QuotaBlock> {
        let step_bytes = self.link_debt_bytes_max().div_ceil(LINK_DEBT_STEPS).max(1);
        self.is_reached.then(|| QuotaBlock {
            bytes_max: self.bytes_max,
            start_bytes: self.used_bytes_min.min(self.used_bytes),
            link_debt_bytes: self.link_credit.debt_bytes.next_multiple_of(step_bytes),
        })
    }

    /// Measures the excess as before a restart, unless the limit has changed or the block has ended.
    pub(super) fn restore(&mut self, block: QuotaBlock) {
        if !self.is_reached || block.bytes_max != self.bytes_max {
            return;
        }
        self.used_bytes_min = self.used_bytes_min.min(block.start_bytes);
        self.link_credit.debt_bytes = block.link_debt_bytes.min(self.growth_bytes());
    }

    /// Counts a backlog's current size, and `added_bytes` that it is about to receive.
    pub(super) fn observe(&mut self, id: BacklogId, measurement: &Measurement, added_bytes: u64) {
        if self.counted_bytes.len() >= COUNTED_BACKLOGS_MAX && !self.counted_bytes.contains_key(&id)
        {
            return;
        }
        let bytes = measurement.message_bytes + added_bytes;
        let counted_bytes = self
            .counted_bytes
            .insert(id, bytes)
            .unwrap_or(measurement.message_bytes);
        self.used_bytes = (self.used_bytes + bytes).saturating_sub(counted_bytes);
        self.is_reached |= self.used_bytes >= self.bytes_max;
    }

    pub(super) fn observe_largest(&mut self, backlog: SizedBacklog) {
        self.largest_in_scan = self.largest_in_scan.max(backlog);
    }

    /// A block ends at once only this far below the limit.
    pub(super) fn resume_margin_bytes(&self) -> u64 {
        self.bytes_max / 20
    }

    /// Takes the result of a scan.
    pub(super) fn set_used_bytes(&mut self, used_bytes: u64) {
        let is_level = used_bytes >= self.used_bytes_min && used_bytes < self.bytes_max;
        self.level_scans = if is_level { self.level_scans + 1 } else { 0 };
        // The rest may never leave, such as a stream at its own limit.
        let margin = if self.is_reached && self.level_scans < LEVEL_SCANS_MAX {
            self.resume_margin_bytes()
        } else {
            0
        };
        self.is_reached = used_bytes >= self.bytes_max - margin;
        self.used_bytes = used_bytes;
        self.used_bytes_min = if self.is_reached {
            self.used_bytes_min.min(used_bytes)
        } else {
            u64::MAX
        };
        if !self.is_reached {
            self.credit = StallCredit::default();
            self.link_credit = LinkCredit::default();
            self.work = WorkQueues::default();
        }
        self.counted_bytes = Map::default();
        self.largest = std::mem::take(&mut self.largest_in_scan);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_ends_if_the_use_stays_just_below_the_limit() {
        let mut quota = Quota::new(1000, 1000);
        let mut count_blocked_scans = |used_bytes| {
            let is_blocked = |_: &u32| {
                quota.set_used_bytes(used_bytes);
                quota.is_reached
            };
            (0..100).filter(is_blocked).count()
        };
        assert_eq!(count_blocked_scans(1000), 100);
        assert_eq!(count_blocked_scans(960), 50);
        assert_eq!(count_blocked_scans(1000), 100);
        assert_eq!(count_blocked_scans(949), 0);
    }

    #[test]
    fn a_restart_keeps_a_partial_debt_of_links() {
        let mut quota = Quota::new(16_000, 16_000);
        quota.set_used_bytes(16_000);
        quota.set_used_bytes(16_450);
        quota.link_credit.debt_bytes = 450;

        let mut restarted = Quota::new(16_000, 16_450);
        restarted.restore(quota.block().unwrap());
        assert_eq!(restarted.link_credit.debt_bytes, 450);
    }
}
