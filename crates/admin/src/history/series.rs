//! The samples of one object, with fewer kept as they get older.

/// Its values at the seconds when they had changed, the oldest first.
pub(super) struct Series {
    samples: Vec<Sample>,
    /// Before the first sample all was 0; else that is not known.
    began_at_zero: bool,
    /// The last second at which the object was there.
    pub(super) recorded: u64,
    /// The second of the last sample, and its size: most looks need no more than these.
    pub(super) changed: u64,
    sample_bytes: usize,
}

type Sample = (u64, Box<[u64]>);

impl Series {
    pub(super) fn new(began_at_zero: bool) -> Self {
        Self {
            samples: Vec::new(),
            began_at_zero,
            recorded: 0,
            changed: 0,
            sample_bytes: 0,
        }
    }

    pub(super) fn record(&mut self, second: u64, values: Box<[u64]>) {
        if self.samples.last().is_none_or(|(_, last)| *last != values) {
            self.changed = second;
            self.sample_bytes = size_of::<Sample>() + size_of_val(&*values);
            self.samples.reserve_exact(1);
            self.samples.push((second, values));
        }
        if self.recorded / MINUTE != second / MINUTE && self.len() > 1 {
            self.thin_out(second);
        }
        self.recorded = second;
    }

    /// One of the values as it was then, if that is known.
    pub(super) fn at(&self, second: u64, figure: usize) -> Option<u64> {
        match self.last_until(second) {
            Some(place) => self.samples.get(place)?.1.get(figure).copied(),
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
        let over = self.len().saturating_sub(count);
        self.began_at_zero &= over == 0;
        self.samples.drain(..over);
        self.samples.shrink_to_fit();
    }

    fn last_until(&self, second: u64) -> Option<usize> {
        self.samples
            .partition_point(|(at, _)| *at <= second)
            .checked_sub(1)
    }

    /// Of the samples within one step, only the last says what held at its end.
    fn thin_out(&mut self, now: u64) {
        self.samples.dedup_by(|later, earlier| {
            let step = match now.saturating_sub(later.0) {
                ..MINUTE => 1,
                MINUTE..HOUR => MINUTE,
                HOUR.. => 5 * MINUTE,
            };
            let is_same_step = later.0.div_ceil(step) == earlier.0.div_ceil(step);
            if is_same_step {
                std::mem::swap(later, earlier);
            }
            is_same_step
        });
        let too_old = self.last_until(now.saturating_sub(24 * HOUR + 5 * MINUTE));
        self.keep_last(self.len() - too_old.unwrap_or(0));
    }
}

const MINUTE: u64 = 60;
const HOUR: u64 = 3600;
