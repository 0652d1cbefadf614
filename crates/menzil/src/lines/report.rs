//! The progress of `publish`, and the lines that it did not deliver.
//!
//! Failures are collected into ranges by reason, and printed early enough to keep memory bounded.

use std::ops::RangeInclusive;
use std::sync::Arc;

use indicatif::{HumanCount, ProgressBar, ProgressFinish, ProgressStyle};
use menzil_client::{Failure, PublishError};

use super::input::{Input, InputStats};
use super::notices::print_notice;

/// The maximum number of groups that are collected before they are printed. A group consists of the
/// lines that failed for the same reason.
const GROUPS_MAX: usize = 32;
/// The maximum number of ranges in one printed line.
const RANGES_MAX: usize = 32;

pub(super) struct Report {
    /// The progress bar, which is drawn only if standard error is a terminal.
    pub(super) bar: ProgressBar,
    pub(super) confirmed: u64,
    pub(super) failed: u64,
    pub(super) in_outbox: u64,
    /// The number of input bytes whose lines have been confirmed or have failed.
    pub(super) bytes: u64,
    /// The number of the first unread line, or `None` once the input has ended.
    pub(super) next_line: Option<u64>,
    /// What to do next, printed before the summary.
    pub(super) advice: Vec<String>,
    pub(super) input_stats: Arc<InputStats>,
    groups: Vec<Group>,
}

/// The words before and after the numbers in a failure, as in `lines 3-5 of an earlier run`.
type Label = (&'static str, &'static str);

/// The lines that failed for the same reason.
struct Group {
    label: Label,
    reason: String,
    ranges: Vec<RangeInclusive<u64>>,
}

impl Report {
    pub(super) fn new(input: &Input) -> Self {
        let (bar, template) = match input.bytes {
            // A bar would overwrite what is being typed.
            _ if input.is_terminal => (ProgressBar::hidden(), ""),
            Some(bytes) => (
                ProgressBar::new(bytes),
                "{wide_bar} {percent}% {msg}, {eta} left",
            ),
            None => (ProgressBar::new_spinner(), "{spinner} {msg}"),
        };
        let style =
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        Self {
            bar: bar.with_style(style).with_finish(ProgressFinish::AndClear),
            confirmed: 0,
            failed: 0,
            in_outbox: 0,
            bytes: 0,
            next_line: Some(1),
            advice: Vec::new(),
            input_stats: Arc::clone(&input.stats),
            groups: Vec::new(),
        }
    }

    pub(super) fn draw_progress(&self) {
        let mut parts = vec![format!("{} confirmed", HumanCount(self.confirmed))];
        for (count, state) in [(self.failed, "failed"), (self.in_outbox, "in the outbox")] {
            if count > 0 {
                parts.push(format!("{} {state}", HumanCount(count)));
            }
        }
        self.bar.set_message(parts.join(", "));
        self.bar.set_position(self.bytes);
    }

    /// Records a line of this run that was not delivered.
    pub(super) fn record_failure(&mut self, line: u64, reason: &str) {
        self.record_labeled_failure((self.input_stats.item_noun(), ""), line, reason);
    }

    pub(super) fn record_labeled_failure(&mut self, label: Label, number: u64, reason: &str) {
        self.failed += 1;
        let is_same = |group: &&mut Group| group.label == label && group.reason == reason;
        if let Some(group) = self.groups.iter_mut().find(is_same) {
            match group.ranges.last_mut() {
                Some(last) if *last.end() + 1 == number => *last = *last.start()..=number,
                _ => {
                    if group.ranges.len() == RANGES_MAX {
                        self.bar.suspend(|| group.print());
                    }
                    group.ranges.push(number..=number);
                }
            }
            return;
        }
        if self.groups.len() == GROUPS_MAX {
            self.print_failures();
        }
        let ranges = vec![RangeInclusive::new(number, number)];
        self.groups.push(Group {
            label,
            reason: reason.to_owned(),
            ranges,
        });
    }

    /// Prints the failures that have been collected.
    pub(super) fn print_failures(&mut self) {
        for mut group in self.groups.drain(..) {
            self.bar.suspend(|| group.print());
        }
    }
}

impl Group {
    fn print(&mut self) {
        let is_single_line = matches!(&*self.ranges, [only] if only.start() == only.end());
        let ranges = self
            .ranges
            .drain(..)
            .map(|range| match range.into_inner() {
                (first, last) if first == last => first.to_string(),
                (first, last) => format!("{first}-{last}"),
            })
            .collect::<Vec<_>>()
            .join(", ");
        let plural = if is_single_line { "" } else { "s" };
        let (noun, suffix) = self.label;
        print_notice(&format!("{noun}{plural} {ranges}{suffix}: {}", self.reason));
    }
}

/// Describes why a message failed, and whether it may have been stored anyway. `confirmed` is the
/// number of lines that have been confirmed so far.
pub(super) fn failure_reason(error: &PublishError, confirmed: u64) -> String {
    // A refusal closes the channel, so other messages in flight get no answer and are sent again.
    // If such a message is then refused, its first attempt was not stored either. The exception is
    // a 403 or 404 after earlier successes: a permission or exchange may have been removed between
    // the attempts.
    let may_have_lost_access = confirmed > 0 && matches!(error.reply_code, Some(403 | 404));
    let was_always_refused = error.failure == Failure::Refused && !may_have_lost_access;
    match (error.failure, error.may_be_stored && !was_always_refused) {
        (Failure::Closed, true) => "not confirmed; may have been stored".to_owned(),
        (Failure::Closed, false) => "not delivered".to_owned(),
        (_, false) => error.to_string(),
        (_, true) => format!("{error}; may have been stored"),
    }
}
