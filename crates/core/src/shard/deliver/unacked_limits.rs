//! Derives limits on unacknowledged deliveries from those that the clients of a node hold.
//!
//! The limits stop the clients that hold most of the deliveries. They leave room for the others,
//! because a client that acknowledges in batches never continues if it is stopped within one.

use std::collections::{BTreeMap, BTreeSet};

/// The deliveries that any client may hold.
pub(super) const ALLOWANCE_MIN: u64 = 100;

/// The unacknowledged deliveries of the clients that a limit could stop.
#[derive(Debug, Default)]
pub struct UnackedUsage {
    /// The deliveries of each *holder*: the consumers of one queue together, an MQTT session, or a
    /// channel without its consumers.
    pub(super) by_holder: Vec<u64>,
    /// For each prefetch limit, the further deliveries that its consumers can take together.
    pub(super) remaining_by_prefetch: BTreeMap<u64, u64>,
}

/// The limits that apply while unacknowledged deliveries use up the memory.
#[derive(Debug)]
pub struct UnackedLimits {
    /// The deliveries that one holder may have.
    pub(super) holder_max: u64,
    /// The highest prefetch limit that a consumer may reach.
    prefetch_max: u64,
    /// The prefetch limits that have too many consumers for all of them to reach it.
    excessive_prefetches: BTreeSet<u64>,
}

impl UnackedUsage {
    /// Returns the number of deliveries.
    pub fn total(&self) -> u64 {
        self.by_holder.iter().sum()
    }

    /// Returns the limits for a node that has memory for `spare` further deliveries. They allow only
    /// a part of those, so that some remain for later clients.
    pub fn into_limits(mut self, spare: u64) -> UnackedLimits {
        UnackedLimits {
            holder_max: self.weighted_median().min(spare / 4).max(ALLOWANCE_MIN),
            prefetch_max: spare,
            excessive_prefetches: self.excessive_prefetches(spare / 2),
        }
    }

    /// Returns the size from which holders have half of all deliveries.
    fn weighted_median(&mut self) -> u64 {
        self.by_holder.sort_unstable();
        let half = self.total() / 2;
        let mut sum = 0;
        for count in &self.by_holder {
            sum += count;
            if sum > half {
                return *count;
            }
        }
        0
    }

    /// Consumers with the same prefetch limit are judged together, because the workers of an
    /// application usually have the same fault.
    fn excessive_prefetches(&self, mut available: u64) -> BTreeSet<u64> {
        let mut excessive = BTreeSet::new();
        for (prefetch, remaining) in &self.remaining_by_prefetch {
            if *remaining <= available {
                available -= remaining;
            } else {
                excessive.insert(*prefetch);
            }
        }
        excessive
    }
}

impl UnackedLimits {
    /// Returns the deliveries that one of a queue's `consumer_count` consumers may hold.
    pub(super) fn consumer_allowance(&self, prefetch: Option<u64>, consumer_count: u64) -> u64 {
        if prefetch.is_some_and(|prefetch| self.allows_prefetch(prefetch)) {
            return u64::MAX;
        }
        (self.holder_max / consumer_count.max(1)).max(ALLOWANCE_MIN)
    }

    fn allows_prefetch(&self, prefetch: u64) -> bool {
        prefetch <= self.prefetch_max && !self.excessive_prefetches.contains(&prefetch)
    }
}
