//! The acknowledgement timeout of one consumer: when its oldest unacknowledged delivery expires.
//!
//! To save memory, deliveries are counted in time buckets, each of which spans at most 1/32 of the
//! timeout. A bucket expires when its latest delivery does. The timeout therefore never fires
//! early, and fires late by at most the span of a bucket.
//!
//! Invariant: the first bucket has an unacknowledged delivery.

use std::collections::VecDeque;

use menzil_model::DeliveryTag;

/// Tracks when the oldest unacknowledged delivery times out.
#[derive(Clone, Debug)]
pub(crate) struct AckTimeout {
    /// The timeout in milliseconds.
    timeout_ms: u64,
    buckets: VecDeque<DeliveryTimeBucket>,
    /// The timeout is registered in the shard's timers, or is about to be.
    pub(crate) is_armed: bool,
    /// The deadline under which this timeout is registered in the shard's timers.
    pub(crate) registered_deadline: Option<u64>,
}

/// Deliveries that were sent at about the same time.
#[derive(Clone, Copy, Debug)]
struct DeliveryTimeBucket {
    /// The tag of the first delivery in the bucket.
    first_tag: DeliveryTag,
    first_sent_at: u64,
    last_sent_at: u64,
    unacked: u64,
}

impl AckTimeout {
    pub(crate) fn new(timeout_ms: u64) -> Self {
        Self {
            timeout_ms,
            buckets: VecDeque::new(),
            is_armed: false,
            registered_deadline: None,
        }
    }

    /// Restores a timeout from the result of [`AckTimeout::buckets`]. The caller must register it
    /// in the shard's timers.
    pub(crate) fn with_buckets(timeout_ms: u64, buckets: Vec<[u64; 4]>) -> Self {
        let bucket =
            |[first_tag, first_sent_at, last_sent_at, unacked]: [u64; 4]| DeliveryTimeBucket {
                first_tag: DeliveryTag(first_tag),
                first_sent_at,
                last_sent_at,
                unacked,
            };
        Self {
            buckets: buckets.into_iter().map(bucket).collect(),
            ..Self::new(timeout_ms)
        }
    }

    /// Returns the fields of each bucket as numbers, so that the next leader of the virtual host
    /// can restore the timeout.
    pub(crate) fn buckets(&self) -> Vec<[u64; 4]> {
        self.buckets
            .iter()
            .map(|bucket| {
                [
                    bucket.first_tag.0,
                    bucket.first_sent_at,
                    bucket.last_sent_at,
                    bucket.unacked,
                ]
            })
            .collect()
    }

    pub(crate) fn timeout_ms(&self) -> u64 {
        self.timeout_ms
    }

    /// Records `count` deliveries from the tag `first_tag` on. Tags must ascend.
    #[inline]
    pub(crate) fn record_deliveries(&mut self, first_tag: DeliveryTag, count: u64, now: u64) {
        match self.buckets.back_mut() {
            Some(last)
                if now.saturating_sub(last.first_sent_at)
                    <= self.timeout_ms / BUCKETS_PER_TIMEOUT =>
            {
                last.last_sent_at = now;
                last.unacked += count;
            }
            _ => self.buckets.push_back(DeliveryTimeBucket {
                first_tag,
                first_sent_at: now,
                last_sent_at: now,
                unacked: count,
            }),
        }
    }

    pub(crate) fn record_settlement(&mut self, tag: DeliveryTag) {
        let next_bucket_index = self
            .buckets
            .partition_point(|bucket| bucket.first_tag <= tag);
        let bucket = next_bucket_index
            .checked_sub(1)
            .and_then(|at| self.buckets.get_mut(at));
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
        let (Some((last, earlier_tags)), Some(first_tag)) = (tags.split_last(), tags.first())
        else {
            return;
        };
        // If all tags are in the oldest bucket, they need no search. The last tag is settled
        // separately in either case, because that also removes the empty buckets.
        let ends_before_second_bucket = self
            .buckets
            .get(1)
            .is_none_or(|second| *last < second.first_tag);
        if ends_before_second_bucket
            && let Some(oldest) = self.buckets.front_mut()
            && oldest.first_tag <= *first_tag
        {
            oldest.unacked = oldest.unacked.saturating_sub(earlier_tags.len() as u64);
        } else {
            for tag in earlier_tags {
                self.record_settlement(*tag);
            }
        }
        self.record_settlement(*last);
    }

    /// Returns when the timeout expires if nothing is settled before then.
    pub(crate) fn deadline(&self) -> Option<u64> {
        let oldest = self.buckets.front()?;
        Some(oldest.last_sent_at.saturating_add(self.timeout_ms))
    }
}

/// The number of time buckets into which deliveries within one timeout period are grouped.
const BUCKETS_PER_TIMEOUT: u64 = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn deadline_is_approximate_but_never_early(
            timeout_ms in 1..500_u64,
            steps in prop::collection::vec((any::<bool>(), 0..20_u64, 0..9_usize), 0..300)
        ) {
            let mut timeout = AckTimeout::new(timeout_ms);
            let mut unacked = BTreeMap::new();
            let (mut now, mut tag) = (0, 0);
            for (is_delivery, wait, at) in steps {
                now += wait;
                // Remove the deliveries that have timed out.
                while let Some(oldest) = unacked.first_entry().filter(|first| now - first.get() >= timeout_ms) {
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
                let exact = unacked.values().min().map(|oldest| oldest + timeout_ms);
                prop_assert_eq!(timeout.deadline().is_some(), exact.is_some());
                let late = timeout.deadline().unwrap_or(0) - exact.unwrap_or(0);
                prop_assert!(late <= timeout_ms / BUCKETS_PER_TIMEOUT, "late by {late}");
                prop_assert!(timeout.buckets.len() as u64 <= BUCKETS_PER_TIMEOUT + 2);
            }
        }
    }
}
