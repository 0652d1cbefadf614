//! A queue's `delivery-rate`, and the schedule that spaces its deliveries evenly.
//!
//! Invariant: no period has more deliveries than the rate allows for that period and
//! [`CATCH_UP_NS`], plus one.

use std::fmt;

use menzil_model::Value;

use crate::arguments::as_string;

const NS_PER_MS: u64 = 1_000_000;
const NS_PER_HOUR: u64 = 3_600_000 * NS_PER_MS;
const COUNT_MAX: u64 = 1_000_000;

/// A delivery that is at most this late keeps its place in the schedule, so that coarse timers do
/// not lower the rate. After a longer gap, the schedule starts again and nothing is made up.
const CATCH_UP_NS: u64 = 25 * NS_PER_MS;
/// While commits have stalled, a delivery that is due is considered again after this time.
const POSTPONEMENT_MS: u64 = 50;

/// A number of deliveries per second, minute or hour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryRate {
    count: u64,
    unit: TimeUnit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TimeUnit {
    symbol: char,
    per_hour: u16,
}

const UNITS: [TimeUnit; 3] = [
    TimeUnit {
        symbol: 's',
        per_hour: 3600,
    },
    TimeUnit {
        symbol: 'm',
        per_hour: 60,
    },
    TimeUnit {
        symbol: 'h',
        per_hour: 1,
    },
];

impl DeliveryRate {
    /// A description of the valid values, for error messages.
    pub(crate) const EXPECTED: &str =
        "a count from 1 to 1000000 per s, m or h, such as \"50/s\" or \"100/m\"";

    pub(crate) fn parse(value: Value<'_>) -> Option<Self> {
        let (count, symbol) = std::str::from_utf8(as_string(value)?)
            .ok()?
            .split_once('/')?;
        let unit = UNITS
            .into_iter()
            .find(|unit| symbol.chars().eq([unit.symbol]))?;
        let count = count.parse().ok()?;
        (1..=COUNT_MAX)
            .contains(&count)
            .then_some(Self { count, unit })
    }

    pub(crate) fn per_hour(self) -> u64 {
        self.count * u64::from(self.unit.per_hour)
    }

    fn interval_ns(self) -> u64 {
        NS_PER_HOUR.div_ceil(self.per_hour())
    }
}

impl fmt::Display for DeliveryRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.count, self.unit.symbol)
    }
}

/// The times at which a queue with a rate may deliver.
#[derive(Debug)]
pub(super) struct DeliverySchedule {
    interval_ns: u64,
    /// When the last delivery was due.
    last_due_ns: u64,
    /// When the next delivery is due, in milliseconds. It is `None` if one is allowed now.
    pub(super) waits_until: Option<u64>,
    /// Whether the last delivery was made when it was due, which shows that consumers keep up.
    pub(super) was_on_time: bool,
}

impl DeliverySchedule {
    pub(super) fn new(rate: DeliveryRate) -> Self {
        Self {
            interval_ns: rate.interval_ns(),
            last_due_ns: 0,
            waits_until: None,
            was_on_time: false,
        }
    }

    /// Makes the next delivery due one new interval after the last, but not in the past.
    pub(super) fn set_rate(&mut self, rate: DeliveryRate, now: u64) {
        if self.interval_ns == rate.interval_ns() {
            return;
        }
        self.interval_ns = rate.interval_ns();
        let earliest_ns = to_ns(now).saturating_sub(self.interval_ns);
        self.last_due_ns = self.last_due_ns.max(earliest_ns);
        self.advance_to(now);
    }

    /// Starts the schedule again, as if a message had been delivered at `now`.
    pub(super) fn restart(&mut self, now: u64) {
        self.last_due_ns = to_ns(now);
        self.advance_to(now);
    }

    #[inline(never)]
    pub(super) fn record_delivery(&mut self, now: u64) {
        let due_ns = self.next_due_ns();
        self.was_on_time = to_ns(now).saturating_sub(due_ns) <= CATCH_UP_NS;
        self.last_due_ns = if self.was_on_time { due_ns } else { to_ns(now) };
        self.advance_to(now);
    }

    pub(super) fn advance_to(&mut self, now: u64) {
        let due = self.next_due_ns().div_ceil(NS_PER_MS);
        self.waits_until = (due > now).then_some(due);
    }

    pub(super) fn postpone(&mut self, now: u64) {
        if self.waits_until.is_some_and(|due| due <= now) {
            self.waits_until = Some(now + POSTPONEMENT_MS);
        }
    }

    fn next_due_ns(&self) -> u64 {
        self.last_due_ns.saturating_add(self.interval_ns)
    }
}

fn to_ns(milliseconds: u64) -> u64 {
    milliseconds.saturating_mul(NS_PER_MS)
}
