//! Records from when each silence is measured, across restarts and changes of leader.

use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::silence::Coverage;

/// A silence is measured anew after an interruption of this fraction of its length. After a shorter
/// one, devices have that much time to connect again.
pub const INTERRUPTION_DIVISOR: i64 = 10;

/// The end of the coverage is stored at intervals of this fraction of the shortest silence.
const STORE_DIVISOR: i64 = 50;
const STORE_INTERVAL_MS_MIN: i64 = 5000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Uptime {
    /// The latest coverage. It can have lasted longer, which makes an interruption seem longer.
    coverage: Coverage,
    /// The numbers of the definitions whose measurement began before it, each with that time.
    starts: Vec<(u64, i64)>,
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
            let interruption = (coverage.from - self.coverage.to).abs();
            self.starts = silences
                .filter(|(_, length)| interruption <= length / INTERRUPTION_DIVISOR)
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

    /// Returns the earliest time at which a silence of this definition and length can fire.
    pub(super) fn earliest_due(&self, number: u64, length: i64) -> i64 {
        (self.start(number) + length).max(self.coverage.from + length / INTERRUPTION_DIVISOR)
    }

    fn start(&self, number: u64) -> i64 {
        self.starts
            .iter()
            .find(|(own, _)| *own == number)
            .map_or(self.coverage.from, |(_, start)| *start)
    }
}
