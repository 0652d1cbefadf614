//! The acknowledgement timeout of one consumer: when its oldest unacknowledged delivery expires.
//!
//! Deliveries sent within 1/32 of the timeout share one time bucket, which counts from the latest
//! of them. The timeout therefore fires at most that much late, never early, and about 32 buckets
//! cover any number of deliveries. Invariant: the first bucket has an unacknowledged delivery.

use std::collections::VecDeque;

use menzil_model::DeliveryTag;

/// Tracks when the oldest unacknowledged delivery times out.
#[derive(Clone, Debug)]
pub(crate) struct AckTimeout {
    /// The timeout in milliseconds.
    limit: u64,
    buckets: VecDeque<DeliveryTimeBucket>,
    /// The timeout is registered in the shard's timers, or is about to be.
    pub(crate) is_armed: bool,
    /// The deadline under which this timeout is registered in the shard's timers.
    pub(crate) timer: Option<u64>,
}

/// Deliveries that were sent at about the same time.
#[derive(Clone, Copy, Debug)]
struct DeliveryTimeBucket {
    first: DeliveryTag,
    since: u64,
    until: u64,
    unacked: u64,
}

impl AckTimeout {
    pub(crate) fn new(limit: u64) -> Self {
        Self {
            limit,
            buckets: VecDeque::new(),
            is_armed: false,
            timer: None,
        }
    }

    /// The inverse of [`AckTimeout::buckets`]. The timeout is not armed.
    pub(crate) fn with_buckets(limit: u64, buckets: Vec<[u64; 4]>) -> Self {
        let bucket = |[first, since, until, unacked]: [u64; 4]| DeliveryTimeBucket {
            first: DeliveryTag(first),
            since,
            until,
            unacked,
        };
        Self {
            buckets: buckets.into_iter().map(bucket).collect(),
            ..Self::new(limit)
        }
    }

    /// Returns the time buckets as numbers, for the next leader.
    pub(crate) fn buckets(&self) -> Vec<[u64; 4]> {
        self.buckets
            .iter()
            .map(|bucket| [bucket.first.0, bucket.since, bucket.until, bucket.unacked])
            .collect()
    }

    pub(crate) fn timeout_ms(&self) -> u64 {
        self.limit
    }

    /// Records `count` deliveries from the tag `first` on. Tags must ascend.
    #[inline]
    pub(crate) fn record_deliveries(&mut self, first: DeliveryTag, count: u64, now: u64) {
        match self.buckets.back_mut() {
            Some(last) if now.saturating_sub(last.since) <= self.limit / BUCKETS => {
                last.until = now;
                last.unacked += count;
            }
            _ => self.buckets.push_back(DeliveryTimeBucket {
                first,
                since: now,
                until: now,
                unacked: count,
            }),
        }
    }

    pub(crate) fn record_settlement(&mut self, tag: DeliveryTag) {
        let after = self.buckets.partition_point(|bucket| bucket.first <= tag);
        let bucket = after.checked_sub(1).and_then(|at| self.buckets.get_mut(at));
        if let Some(bucket) = bucket {
            bucket.unacked = bucket.unacked.saturating_sub(1);
        }
        while self
            .buckets
            .front()
            .is_some_and(|bucket| bucket.unacked == 0)
        {
            self.buckets.pop_front();
        }
    }

    /// Like [`AckTimeout::record_settlement`], for ascending tags.
    pub(crate) fn record_settlements(&mut self, tags: &[DeliveryTag]) {
        let (Some((last, others)), Some(first)) = (tags.split_last(), tags.first()) else {
            return;
        };
        if self
            .buckets
            .get(1)
            .is_none_or(|second| *last < second.first)
            && let Some(oldest) = self
                .buckets
                .front_mut()
                .filter(|bucket| bucket.first <= *first)
        {
            oldest.unacked = oldest.unacked.saturating_sub(others.len() as u64);
        } else {
            for tag in others {
                self.record_settlement(*tag);
            }
        }
        self.record_settlement(*last);
    }

    /// Returns when the timeout expires if nothing is settled before then.
    pub(crate) fn deadline(&self) -> Option<u64> {
        let oldest = self.buckets.front()?;
        Some(oldest.until.saturating_add(self.limit))
    }
}

/// The number of time buckets into which deliveries within one timeout period are grouped.
const BUCKETS: u64 = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn deadline_is_approximate_but_never_early(
            limit in 1..500_u64,
            steps in prop::collection::vec((any::<bool>(), 0..20_u64, 0..9_usize), 0..300)
        ) {
            let mut timeout = AckTimeout::new(limit);
            let mut unacked = BTreeMap::new();
            let (mut now, mut tag) = (0, 0);
            for (is_delivery, wait, at) in steps {
                now += wait;
                // Remove the deliveries that have timed out.
                while let Some(oldest) = unacked.first_entry().filter(|first| now - first.get() >= limit) {
                    timeout.record_settlement(DeliveryTag(*oldest.key()));
                    oldest.remove();
                }
                if is_delivery {
                    tag += 1;
                    timeout.record_deliveries(DeliveryTag(tag), 1, now);
                    unacked.insert(tag, now);
                } else {
                    let settled = unacked.keys().skip(at).take(1 + at % 3);
                    let settled: Vec<_> = settled.copied().map(DeliveryTag).collect();
                    timeout.record_settlements(&settled);
                    unacked.retain(|tag, _| !settled.contains(&DeliveryTag(*tag)));
                }
                let exact = unacked.values().min().map(|oldest| oldest + limit);
                prop_assert_eq!(timeout.deadline().is_some(), exact.is_some());
                let late = timeout.deadline().unwrap_or(0) - exact.unwrap_or(0);
                prop_assert!(late <= limit / BUCKETS, "late by {late}");
                prop_assert!(timeout.buckets.len() as u64 <= BUCKETS + 2);
            }
        }
    }
}
