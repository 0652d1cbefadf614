//! Records from when each silence is measured, across restarts and changes of leader.

use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::silence::Coverage;

/// An interruption of up to this fraction of a silence counts as part of it. After any interruption,
/// devices have that much time to connect again, and at least `RECONNECT_MS_MIN`.
pub const INTERRUPTION_DIVISOR: i64 = 10;
const RECONNECT_MS_MIN: i64 = 5000;

/// Other interruptions of up to this length suspend the measurement. Longer ones restart it.
const SUSPENSION_MS_MAX: i64 = 60_000;
const SUSPENSIONS_MAX: usize = 64;

/// The end of the coverage is stored at intervals of this fraction of the shortest silence.
const STORE_DIVISOR: i64 = 50;
const STORE_INTERVAL_MS_MIN: i64 = 1000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Uptime {
    /// The latest coverage. It can have lasted longer, which makes an interruption seem longer.
    pub(super) coverage: Coverage,
    /// The numbers of the definitions whose measurement began before it, each with that time.
    starts: Vec<(u64, i64)>,
    /// The start and the end of the latest interruptions that can suspend a measurement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    suspensions: Vec<(i64, i64)>,
}

impl Uptime {
    pub(super) fn record(&mut self, coverage: Coverage, definitions: &[(u64, Definition)]) {
        let silences = definitions
            .iter()
            .filter_map(|(number, own)| Some((*number, own.condition.silence_ms()?)));
        let Some(shortest) = silences.clone().map(|(_, length)| length).min() else {
            return;
        };
        if coverage.from != self.coverage.from {
            let interruption = coverage.from - self.coverage.to;
            let can_suspend = (0..=SUSPENSION_MS_MAX).contains(&interruption);
            // Those in the future were recorded with another clock.
            self.suspensions.retain(|(_, end)| *end <= coverage.from);
            if can_suspend {
                self.suspensions.push((self.coverage.to, coverage.from));
                self.suspensions
                    .drain(..self.suspensions.len().saturating_sub(SUSPENSIONS_MAX));
            }
            self.starts = silences
                .filter(|(_, length)| {
                    can_suspend || interruption.abs() <= length / INTERRUPTION_DIVISOR
                })
                .map(|(number, _)| (number, self.start(number)))
                .collect();
            self.coverage = Coverage {
                to: coverage.from,
                ..coverage
            };
        }
        if coverage.to - self.coverage.to >= STORE_INTERVAL_MS_MIN.max(shortest / STORE_DIVISOR) {
            self.coverage = coverage;
        }
    }

    /// Returns when a silence of this definition and length fires, after a device's last arrival.
    pub(super) fn due(&self, number: u64, length: i64, arrival: i64) -> i64 {
        let tolerance = length / INTERRUPTION_DIVISOR;
        let start = self.start(number).max(arrival);
        let mut due = start + length;
        for &(from, to) in &self.suspensions {
            if to - from > tolerance && from < due && to > start {
                due += to - from.max(start);
            }
        }
        due.max(self.coverage.from + tolerance.max(RECONNECT_MS_MIN).min(length))
    }

    fn start(&self, number: u64) -> i64 {
        self.starts
            .iter()
            .find(|(own, _)| *own == number)
            .map_or(self.coverage.from, |(_, start)| *start)
    }
}
