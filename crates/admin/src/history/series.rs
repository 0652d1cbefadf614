//! The samples of one object, with fewer kept as they get older.

/// An object's values at the times when they changed, the oldest first.
pub(super) struct Series {
    samples: Vec<Sample>,
    /// Whether all values were 0 before the first sample. Otherwise they are unknown.
    began_at_zero: bool,
    /// The last second at which the object was sampled.
    pub(super) sampled_at: u64,
    /// The time of the last stored sample, which is when the values last changed.
    pub(super) changed_at: u64,
    /// For a queue, the index of its page in its shard.
    pub(super) page: usize,
    /// The memory that one sample uses.
    sample_bytes: usize,
}

struct Sample {
    second: u64,
    values: Box<[u64]>,
}

impl Series {
    pub(super) fn new(began_at_zero: bool) -> Self {
        Self {
            samples: Vec::new(),
            began_at_zero,
            sampled_at: 0,
            changed_at: 0,
            page: 0,
            sample_bytes: 0,
        }
    }

    pub(super) fn record(&mut self, second: u64, values: Box<[u64]>) {
        if self.samples.last().is_none_or(|last| last.values != values) {
            self.changed_at = second;
            self.sample_bytes = size_of::<Sample>() + size_of_val(&*values);
            // There is a series for every active object, so spare capacity would add up.
            self.samples.reserve_exact(1);
            self.samples.push(Sample { second, values });
        }
        self.keep_until(second);
    }

    /// Records that the last values still apply.
    pub(super) fn keep_until(&mut self, second: u64) {
        let is_new_minute = self.sampled_at / MINUTE != second / MINUTE;
        if is_new_minute && self.len() > 1 {
            self.downsample(second);
        }
        self.sampled_at = second;
    }

    /// Returns the value with the index `figure` at the time `second`, if it is known.
    pub(super) fn value_at(&self, second: u64, figure: usize) -> Option<u64> {
        match self.index_at(second) {
            Some(index) => self.samples.get(index)?.values.get(figure).copied(),
            None => self.began_at_zero.then_some(0),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.samples.len()
    }

    pub(super) fn bytes(&self) -> u64 {
        (size_of::<Self>() + self.len() * self.sample_bytes) as u64
    }

    pub(super) fn keep_last(&mut self, count: usize) {
        let excess = self.len().saturating_sub(count);
        if excess > 0 {
            self.began_at_zero = false;
        }
        self.samples.drain(..excess);
        self.samples.shrink_to_fit();
    }

    /// Returns the index of the last sample that was taken at or before `second`.
    fn index_at(&self, second: u64) -> Option<usize> {
        self.samples
            .partition_point(|sample| sample.second <= second)
            .checked_sub(1)
    }

    /// Reduces the resolution of old samples: to one per minute after a minute, and to one per five
    /// minutes after an hour. Samples that are older than a day are dropped.
    fn downsample(&mut self, now: u64) {
        self.samples.dedup_by(|later, earlier| {
            let step = match now.saturating_sub(later.second) {
                ..MINUTE => 1,
                MINUTE..HOUR => MINUTE,
                HOUR.. => 5 * MINUTE,
            };
            let is_same_step = later.second.div_ceil(step) == earlier.second.div_ceil(step);
            if is_same_step {
                // `dedup_by` removes `later`, but its values are the ones to keep.
                std::mem::swap(later, earlier);
            }
            is_same_step
        });
        let oldest_needed_index = self.index_at(now.saturating_sub(24 * HOUR + 5 * MINUTE));
        self.keep_last(self.len() - oldest_needed_index.unwrap_or(0));
    }
}

const MINUTE: u64 = 60;
const HOUR: u64 = 3600;
