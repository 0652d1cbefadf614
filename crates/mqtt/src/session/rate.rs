//! A rate limiter that allows a burst of one second's quota.
//!
//! Each unit costs `1 / per_second` seconds. The *debt* is the cost that elapsed time has not *paid
//! off* yet, and a unit may be taken if the debt then stays within one second.

/// A limit on the number of units, such as packets or bytes, per second.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    per_second: u32,
    /// The time at which all units taken so far are paid off at the configured rate.
    paid_off_ns: u64,
}

impl Rate {
    /// Creates a limiter; 0 means unlimited.
    pub fn new(per_second: u32) -> Self {
        Self {
            per_second,
            paid_off_ns: 0,
        }
    }

    /// Returns the earliest time at which another unit may be taken.
    pub fn ready_at_ms(&self) -> u64 {
        let paid_off_ns = self.paid_off_ns.saturating_add(self.cost_ns(1));
        paid_off_ns
            .saturating_sub(SECOND_NS)
            .div_ceil(MILLISECOND_NS)
    }

    /// Takes `count` units. Any excess over the available quota delays later units.
    pub fn take(&mut self, now_ms: u64, count: u64) {
        let from_ns = self.paid_off_ns.max(now_ms.saturating_mul(MILLISECOND_NS));
        self.paid_off_ns = from_ns.saturating_add(self.cost_ns(count));
    }

    /// Returns how long it takes to pay off the units taken so far.
    pub(super) fn debt_ns(&self, now_ms: u64) -> u64 {
        self.paid_off_ns
            .saturating_sub(now_ms.saturating_mul(MILLISECOND_NS))
    }

    /// Continues from another limiter's [`Rate::debt_ns`].
    pub(super) fn set_debt_ns(&mut self, now_ms: u64, debt_ns: u64) {
        self.paid_off_ns = now_ms
            .saturating_mul(MILLISECOND_NS)
            .saturating_add(debt_ns);
    }

    fn cost_ns(&self, count: u64) -> u64 {
        if self.per_second == 0 {
            return 0;
        }
        count.saturating_mul(SECOND_NS) / u64::from(self.per_second)
    }
}

const MILLISECOND_NS: u64 = 1_000_000;
const SECOND_NS: u64 = 1000 * MILLISECOND_NS;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_limited_to_one_second_of_quota() {
        for per_second in [1, 3, 1000, 20_000] {
            let mut rate = Rate::new(per_second);
            let mut count = 0;
            for now_ms in 60_000..=62_000 {
                while rate.ready_at_ms() <= now_ms {
                    rate.take(now_ms, 1);
                    count += 1;
                }
            }
            assert_eq!(count, 3 * per_second);
        }
    }
}
