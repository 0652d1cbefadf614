//! A histogram of latencies, whose buckets are at most 1/64 as wide as their values.
//!
//! Each value below 64 ns has its own bucket. Above that, the range between two consecutive powers
//! of two is divided into 64 equal steps, with one bucket for each step. The 3,776 buckets cover
//! the whole range of `u64`, so recording never allocates and never fails.

use crate::numbers::{to_u64, to_usize};

const STEP_BITS: u32 = 6;
const STEPS: u64 = 1 << STEP_BITS;
const BUCKETS: usize = 64 * (64 - STEP_BITS as usize + 1);

/// The count of each bucket, and the exact maximum.
#[derive(Debug, Clone)]
pub(crate) struct Histogram {
    buckets: Vec<u64>,
    total: u64,
    max: u64,
}

impl Histogram {
    pub(crate) fn new() -> Self {
        Self {
            buckets: vec![0; BUCKETS],
            total: 0,
            max: 0,
        }
    }

    /// Records `times` occurrences of a value.
    pub(crate) fn record(&mut self, value: u64, times: u64) {
        if let Some(bucket) = self.buckets.get_mut(bucket_index(value)) {
            *bucket += times;
        }
        self.total += times;
        self.max = self.max.max(value);
    }

    pub(crate) fn clear(&mut self) {
        self.buckets.fill(0);
        self.total = 0;
        self.max = 0;
    }

    /// Returns the quantile `per_mille` / 1000, or `None` if nothing was recorded.
    pub(crate) fn quantile(&self, per_mille: u64) -> Option<u64> {
        let rank = (self.total * per_mille).div_ceil(1000).max(1);
        let mut seen = 0;
        for (index, bucket) in self.buckets.iter().enumerate() {
            seen += bucket;
            if seen >= rank {
                return Some(upper_bound(to_u64(index)).min(self.max));
            }
        }
        None
    }

    pub(crate) fn max(&self) -> Option<u64> {
        (self.total > 0).then_some(self.max)
    }
}

/// Returns the index of a value's bucket, from its power of two and its next [`STEP_BITS`] bits.
fn bucket_index(value: u64) -> usize {
    if value < STEPS {
        return to_usize(value);
    }
    let shift = value.ilog2() - STEP_BITS;
    to_usize(u64::from(shift) * STEPS + (value >> shift))
}

/// Returns the largest value that falls into `bucket`.
fn upper_bound(bucket: u64) -> u64 {
    if bucket < STEPS {
        return bucket;
    }
    // This reverses `bucket_index`. There, `value >> shift` lies in `STEPS..2 * STEPS`, so it adds
    // 1 to the quotient below.
    let shift = bucket / STEPS - 1;
    let leading_bits = bucket % STEPS + STEPS;
    let next_bucket_start = u128::from(leading_bits + 1) << shift;
    u64::try_from(next_bucket_start - 1).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_lies_within_a_64th_below_its_buckets_upper_bound() {
        let mut value = 1u64;
        loop {
            for near in [value - 1, value, value + value / 3] {
                let above = upper_bound(to_u64(bucket_index(near)));
                assert!(bucket_index(near) < BUCKETS);
                assert!(above >= near && above - near <= near / 64, "{near} {above}");
            }
            let Some(next) = value.checked_mul(2) else {
                break;
            };
            value = next;
        }
        assert!(bucket_index(u64::MAX) < BUCKETS);
        assert_eq!(upper_bound(to_u64(bucket_index(u64::MAX))), u64::MAX);
    }

    #[test]
    fn quantiles_are_those_of_the_recorded_values() {
        let mut histogram = Histogram::new();
        assert_eq!(histogram.quantile(500), None);
        (1..=1000u64).for_each(|value| histogram.record(value * 1000, 1));
        let near = |per_mille, expected: u64| {
            let value = histogram.quantile(per_mille).unwrap();
            assert!(
                value >= expected && value - expected <= expected / 64,
                "{value}"
            );
        };
        near(500, 500_000);
        near(990, 990_000);
        assert_eq!(histogram.quantile(1000), Some(1_000_000));
        assert_eq!(histogram.max(), Some(1_000_000));
        histogram.clear();
        assert_eq!(histogram.max(), None);
    }
}
