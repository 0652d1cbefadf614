//! A histogram with fixed buckets. The counts are plain integers, protected by their owner's lock.

/// The buckets and the unit of a histogram.
pub struct Scale {
    /// The inclusive upper bound of each bucket.
    pub bounds: &'static [u64],
    /// The divisor that converts values to the reported unit, such as microseconds to seconds.
    pub unit_divisor: u64,
}

/// RabbitMQ's buckets for message sizes.
pub const BYTES: Scale = Scale {
    bounds: &[
        100,
        1000,
        10_000,
        100_000,
        1_000_000,
        10_000_000,
        50_000_000,
        100_000_000,
    ],
    unit_divisor: 1,
};

pub const MICROSECONDS: Scale = Scale {
    bounds: &[
        100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 100_000, 250_000, 1_000_000,
    ],
    unit_divisor: 1_000_000,
};

/// Counts of observed values by bucket.
#[derive(Clone, Copy, Debug, Default)]
pub struct Histogram {
    /// One count for each bound of the longest scale, and one for larger values.
    pub counts: [u64; 12],
    pub sum: u64,
}

impl Histogram {
    #[inline]
    pub(crate) fn observe(&mut self, scale: &Scale, value: u64, times: u64) {
        let bucket = scale
            .bounds
            .iter()
            .take_while(|bound| **bound < value)
            .count();
        if let Some(count) = self.counts.get_mut(bucket) {
            *count += times;
        }
        self.sum = self.sum.wrapping_add(value.wrapping_mul(times));
    }
}

impl std::ops::AddAssign for Histogram {
    fn add_assign(&mut self, other: Self) {
        for (count, other_count) in self.counts.iter_mut().zip(other.counts) {
            *count += other_count;
        }
        self.sum = self.sum.wrapping_add(other.sum);
    }
}
