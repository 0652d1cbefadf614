//! Prints the progress of a run on standard error, so that standard output has only the results.
//!
//! On a terminal, one line is rewritten. Otherwise, a new line is printed every few seconds.

use crate::engine::{Counts, StopCondition};
use crate::numbers::{ratio, to_f64, to_nanos};
use crate::report::format_rate;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

const TERMINAL_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The rates that apply to a phase. The others would always be 0, and are not printed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ShownRates {
    pub(crate) published: bool,
    pub(crate) delivered: bool,
    pub(crate) confirmed: bool,
}

impl ShownRates {
    fn rates(self, increase: Counts, seconds: f64) -> String {
        let parts = [
            (self.published, increase.published, "published"),
            (self.delivered, increase.delivered, "delivered"),
            (self.confirmed, increase.confirmed, "confirmed"),
        ];
        let texts: Vec<String> = parts
            .into_iter()
            .filter(|(shown, ..)| *shown)
            .map(|(_, count, word)| {
                format!("{}/s {word}", format_rate(ratio(to_f64(count), seconds)))
            })
            .collect();
        texts.join(", ")
    }
}

/// The progress line of a run.
#[derive(Debug)]
pub(crate) struct Progress {
    label: String,
    quiet: bool,
    is_terminal: bool,
    interval: Duration,
    shown: ShownRates,
    /// The condition that ends the current phase.
    until: Option<StopCondition>,
    phase_started_at: Instant,
    printed_at: Instant,
    /// The counters at the last update, from which the rates are computed.
    counts: Counts,
    /// Whether the terminal shows a line that has to be cleared.
    has_visible_line: bool,
}

impl Progress {
    pub(crate) fn new(label: &str, quiet: bool) -> Self {
        let is_terminal = std::io::stderr().is_terminal();
        Self {
            label: label.to_owned(),
            quiet,
            is_terminal,
            interval: if is_terminal {
                TERMINAL_INTERVAL
            } else {
                LOG_INTERVAL
            },
            shown: ShownRates::default(),
            until: None,
            phase_started_at: Instant::now(),
            printed_at: Instant::now(),
            counts: Counts::default(),
            has_visible_line: false,
        }
    }

    /// Starts a phase that sends or receives messages.
    pub(crate) fn begin(&mut self, shown: ShownRates, counts: Counts, until: StopCondition) {
        self.shown = shown;
        self.counts = counts;
        self.until = Some(until);
        self.phase_started_at = Instant::now();
        self.printed_at = Instant::now();
    }

    /// Prints the current rates, if an update is due.
    pub(crate) fn show_rates(&mut self, counts: Counts) {
        let since = self.printed_at.elapsed();
        if self.quiet || since < self.interval {
            return;
        }
        let rates = self
            .shown
            .rates(counts.since(self.counts), to_f64(to_nanos(since)) / 1e9);
        self.counts = counts;
        let elapsed = self.phase_started_at.elapsed().as_secs();
        let position = match self.until {
            Some(StopCondition::Elapsed(time)) if time.as_secs() > 0 => {
                format!("{elapsed} of {} s", time.as_secs())
            }
            Some(StopCondition::CountsReached(target)) => {
                let (done, total) = target.progress(counts);
                format!("{:.0} %", 100.0 * ratio(to_f64(done), to_f64(total)))
            }
            Some(StopCondition::Elapsed(_)) | None => format!("{elapsed} s"),
        };
        self.print(&format!("{position}, {rates}"));
    }

    /// Prints the number of completed operations, if an update is due.
    pub(crate) fn show_count(&mut self, done: u64, total: Option<u64>, unit: &str) {
        if self.quiet || self.printed_at.elapsed() < self.interval {
            return;
        }
        let of_total = total.map_or_else(String::new, |total| format!(" of {total}"));
        self.print(&format!("{done}{of_total} {unit}"));
    }

    /// Clears the progress line on a terminal.
    pub(crate) fn end(&mut self) {
        if self.has_visible_line {
            self.has_visible_line = false;
            // Return to the start of the line and erase it.
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }

    fn print(&mut self, text: &str) {
        self.printed_at = Instant::now();
        let label = &self.label;
        // A closed standard error does not stop the run.
        let _ = if self.is_terminal {
            self.has_visible_line = true;
            write!(std::io::stderr(), "\r{label}: {text}\x1b[K")
        } else {
            writeln!(std::io::stderr(), "{label}: {text}")
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_phase_tells_the_rates_of_what_it_does() {
        let increase = Counts {
            published: 2000,
            delivered: 1000,
            ..Counts::default()
        };
        let shown = |confirmed| ShownRates {
            published: true,
            delivered: true,
            confirmed,
        };
        assert_eq!(
            shown(false).rates(increase, 1.0),
            "2.00 k/s published, 1.00 k/s delivered"
        );
        // A phase with confirms shows their rate even if it is 0.
        assert!(shown(true).rates(increase, 1.0).ends_with("0/s confirmed"));
    }
}
