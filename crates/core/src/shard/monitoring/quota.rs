//! The virtual host limit `max-bytes`.
//!
//! A periodic scan sums the backlogs. Close to the limit, each publish also corrects that sum by
//! the change in its targets, so that a flood stops between two scans.

use menzil_model::Map;

use super::backlog::{BacklogId, Measurement};
use super::excess::Excess;
use super::stall::{StallCredit, StallLimit};
use super::work::WorkQueues;

/// Publishes are observed once fewer bytes than this are left.
const NEAR_BYTES: u64 = 512 << 20;
/// The limit of `Quota::counted_bytes`. Further backlogs are left to the next scan.
const COUNTED_BACKLOGS_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct Quota {
    pub(super) bytes_max: u64,
    pub(super) used_bytes: u64,
    pub(super) is_reached: bool,
    /// The smallest result of a scan since the limit was reached.
    used_bytes_min: u64,
    /// The size with which `used_bytes` includes each backlog that got a message since the scan.
    counted_bytes: Map<BacklogId, u64>,
    pub(super) credit: StallCredit,
    pub(super) work: WorkQueues,
    /// The largest backlog of the last scan.
    pub(super) largest: SizedBacklog,
    largest_in_scan: SizedBacklog,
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
            counted_bytes: Map::default(),
            credit: StallCredit::default(),
            work: WorkQueues::default(),
            largest: SizedBacklog::default(),
            largest_in_scan: SizedBacklog::default(),
        }
    }

    pub(super) fn is_near(&self) -> bool {
        self.is_reached || self.bytes_max.saturating_sub(self.used_bytes) < NEAR_BYTES
    }

    pub(super) fn excess(&self) -> Excess {
        Excess::of_quota(self.used_bytes.saturating_sub(self.used_bytes_min))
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

    /// A block ends only this far below the limit.
    pub(super) fn resume_margin_bytes(&self) -> u64 {
        self.bytes_max / 20
    }

    /// Takes the result of a scan.
    pub(super) fn set_used_bytes(&mut self, used_bytes: u64) {
        let margin = if self.is_reached {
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
            self.work = WorkQueues::default();
        }
        self.counted_bytes = Map::default();
        self.largest = std::mem::take(&mut self.largest_in_scan);
    }
}
