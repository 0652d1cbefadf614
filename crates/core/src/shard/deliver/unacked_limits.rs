//! Derives limits on unacknowledged deliveries from those that the clients of a node hold.
//!
//! The limits stop the clients that hold most of the deliveries. They leave room for the others,
//! because a client that acknowledges in batches never continues if it is stopped within one.

use std::collections::{BTreeMap, BTreeSet};

/// The deliveries that any client may hold.
pub(super) const ALLOWANCE_MIN: u64 = 100;
/// The deliveries that the holders above that allowance may share even if no memory is free.
const SHARED_MIN: u64 = 65_535;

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

    /// Returns the limits for a node whose reserve has `spare` further deliveries, and whose free memory
    /// has `room` for them. They allow only a part of the reserve, so that some remains for later clients.
    pub fn into_limits(mut self, spare: u64, room: u64) -> UnackedLimits {
        let holder_max = self.weighted_median().min(spare / 4);
        UnackedLimits {
            holder_max: self.fit_in_room(holder_max, room).max(ALLOWANCE_MIN),
            prefetch_max: spare,
            excessive_prefetches: self.excessive_prefetches(spare / 2),
        }
    }

    /// Lowers a limit so that the holders that are on their way to it add at most `room` deliveries.
    /// The holders must be sorted.
    fn fit_in_room(&self, holder_max: u64, room: u64) -> u64 {
        let mut level = holder_max;
        let mut total = room;
        let mut holder_count = 0;
        for &count in &self.by_holder {
            if count < ALLOWANCE_MIN || count >= holder_max {
                continue;
            }
            // The room must suffice to raise the smallest holders so far to the same level.
            holder_count += 1;
            total = total.saturating_add(count);
            level = level.min(total / holder_count);
        }
        level.max(SHARED_MIN / holder_count.max(1)).min(holder_max)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_holders_share_the_free_memory_and_a_few_do_not_depend_on_it() {
        let holder_max = |small_count, room| {
            let mut by_holder = vec![120; small_count];
            by_holder.extend([900; 400]);
            by_holder.push(800);
            let usage = UnackedUsage {
                by_holder,
                ..UnackedUsage::default()
            };
            usage.into_limits(200_000, room).holder_max
        };
        assert_eq!(holder_max(2000, u64::MAX), 900);
        assert_eq!(holder_max(2000, 20_000), 130);
        assert_eq!(holder_max(2000, 0), 120);
        assert_eq!(holder_max(10, 0), 900);
    }
}
