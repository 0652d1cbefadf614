//! The part of a collection's writer that applies the definitions of alerts and detects silences.
//!
//! Invariant: a silence starts only if the broker has accepted readings for its whole length, apart
//! from short interruptions, and every reading that arrived in that time has been seen.

use std::time::{Duration, Instant};

use menzil_core::{EntryState, QueueSlice};
use menzil_documents::Error;
use menzil_documents::series::State;
use menzil_documents::series::alerts::{
    AlertState, Coverage, Definition, INTERRUPTION_DIVISOR, RecentArrivals,
};
use menzil_documents::sink::Cursor;
use menzil_model::Sequence;

use super::downtime::INTERRUPTION_MS_MIN;
use super::{AlertStatus, FeedPosition};
use crate::restore_records::record_silences;
use crate::writer::Target;

/// The time between two reviews while documents arrive or a silence is due, and otherwise.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_REVIEW_INTERVAL: Duration = Duration::from_secs(5);

/// A review stores how long the broker has run, so a short silence needs this many in its length.
const REVIEWS_PER_SILENCE: u64 = 50;

/// How long one turn reads the arrivals in uncounted documents.
const READ_TIME_MAX: Duration = Duration::from_millis(500);

/// Those documents are read as far back as the longest silence, and this much further.
const READ_MARGIN_MS: i64 = 3_600_000;

/// The pause after a review is at least this many times as long as the review.
const PAUSE_FACTOR: u32 = 10;

/// An alert should select a series once a document has this age, or this many have been stored.
const FIRST_READING_MS: i64 = 60_000;
const FIRST_READING_MESSAGES: u64 = 100;
/// Without any document, it should do so after this time. The rule's topic may be misspelled.
const FIRST_MESSAGE_MS: i64 = 120_000;

#[derive(Default)]
pub(crate) struct AlertWriter {
    /// The stored state, or `None` until the definitions have been applied.
    state: Option<AlertState>,
    availability: Availability,
    /// The arrivals that the series lack, while they are behind.
    recent: Option<RecentArrivals>,
    /// No silence can start before this time.
    silence_due: i64,
    next_review: Option<Instant>,
    /// The last document at the last review.
    reviewed_id: u64,
    next_match: Option<Instant>,
    /// When the definitions were applied, in milliseconds since 1970.
    applied_at: i64,
    /// Whether every definition has been found to select a series.
    are_all_matched: bool,
}

/// Tracks since when a collection has accepted messages.
#[derive(Clone, Copy, Default)]
struct Availability {
    coverage: Option<Coverage>,
    /// The node's total downtime at the end of the coverage.
    downtime_ms: i64,
    /// The number of refused and dropped messages, and whether it has grown since that end.
    lost_messages: u64,
    has_refused: bool,
}

impl AlertWriter {
    /// Returns the writer for a collection that is opened again.
    pub(crate) fn reopened(&self) -> Self {
        Self {
            availability: self.availability,
            ..Self::default()
        }
    }

    /// Applies the definitions if they have changed, and stores the feed's acknowledged position.
    pub(crate) fn configure(
        &mut self,
        target: &Target<'_>,
        series: &State,
        definitions: &[Definition],
        cursor: Cursor,
    ) -> Result<(), Error> {
        let is_applied = match &self.state {
            Some(state) => state.definitions().eq(definitions),
            None => definitions.is_empty() && series.alerts().is_none(),
        };
        if !is_applied {
            let now = target.now_ms().cast_signed();
            if let Some(state) = target
                .series()?
                .define_alerts(definitions, cursor.last_id, now)?
            {
                self.record_with_silences(target, &state)?;
            }
            self.silence_due = 0;
            self.recent = None;
            self.next_match = None;
            self.applied_at = now;
            self.are_all_matched = false;
            with_status(target, |status| {
                status.unmatched.retain(|old| definitions.contains(old));
            });
        }

        if let Some(state) = &self.state {
            let position = with_status(target, |status| status.position.acknowledged);
            if position > state.acknowledged {
                self.record(target, &target.series()?.acknowledge_alerts(position)?);
            }
        }
        Ok(())
    }

    /// Makes a stored state known to the readers of the feed and to the other members.
    pub(crate) fn record(&mut self, target: &Target<'_>, state: &AlertState) {
        if self.state.as_ref() == Some(state) {
            return;
        }
        with_status(target, |status| {
            let old = status.position;
            if state.last_change < old.last {
                status.rewinds += 1;
            }
            status.position = FeedPosition {
                last: state.last_change,
                acknowledged: state.acknowledged,
                epoch: state.epoch.wrapping_add(status.rewinds),
            };
            if old.epoch == status.position.epoch {
                status.position.acknowledged = old.acknowledged.max(state.acknowledged);
            }
        });
        self.state = Some(state.clone());
        target.start_replication();
    }

    /// Like [`Self::record`], after a change that can have started or ended silences.
    fn record_with_silences(
        &mut self,
        target: &Target<'_>,
        state: &AlertState,
    ) -> Result<(), Error> {
        if let Some(earlier) = &self.state
            && earlier.last_change != state.last_change
        {
            record_silences(target, earlier)?;
        }
        self.record(target, state);
        Ok(())
    }

    /// Whether limits are still to be evaluated for uncounted documents up to the cursor.
    pub(crate) fn needs_check(&self, cursor: Cursor) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| state.needs_check(cursor.last_id))
    }

    /// Reads the arrivals in uncounted documents for a while, so that reviews need not wait for the
    /// series.
    pub(crate) fn read_arrivals(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
    ) -> Result<(), Error> {
        let Some(longest) = self.silences().max() else {
            return Ok(());
        };
        // An id is the arrival time in microseconds.
        let after_id = cursor
            .last_id
            .saturating_sub((longest + READ_MARGIN_MS).cast_unsigned() * 1000);
        let recent = self
            .recent
            .get_or_insert_with(|| RecentArrivals::new(after_id));
        let began = Instant::now();
        while recent.last_id() < cursor.last_id && began.elapsed() < READ_TIME_MAX {
            recent.read_page(target.series()?, cursor.last_id)?;
        }
        Ok(())
    }

    /// Starts and ends silences. Call it in each turn. `is_counted` says whether the series include
    /// all documents up to the cursor.
    pub(crate) fn review(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
        is_counted: bool,
    ) -> Result<(), Error> {
        let shortest_silence = self.silences().min();
        let mut coverage = self
            .availability
            .update(target, shortest_silence.unwrap_or(0));
        if let Some(length) = shortest_silence {
            // This bound applies after the clock has moved back.
            self.silence_due = self.silence_due.min(coverage.to + length);
        }
        if is_counted && self.recent.take().is_some_and(|recent| recent.had_gap()) {
            // The series can have devices that the recent documents lacked.
            self.silence_due = 0;
        }
        let recent = self.recent.as_ref();
        let knows_arrivals =
            is_counted || recent.is_some_and(|recent| recent.last_id() >= cursor.last_id);
        if !knows_arrivals || self.definitions().next().is_none() {
            return Ok(());
        }
        let began = Instant::now();
        let is_idle = cursor.last_id == self.reviewed_id && coverage.to < self.silence_due;
        let delay = if is_idle {
            let length = shortest_silence.map_or(u64::MAX, i64::cast_unsigned);
            IDLE_REVIEW_INTERVAL.min(Duration::from_millis(length / REVIEWS_PER_SILENCE))
        } else {
            Duration::ZERO
        };
        if self.next_review.is_none_or(|next| began >= next + delay) {
            coverage.to = coverage.to.min(oldest_waiting_arrival(target));
            // Messages from before an interruption show by their arrivals that the broker was running.
            // Whether it ran in a longer pause before the last one is unknown, so that counts too.
            let pause = coverage.to - (cursor.last_id / 1000).cast_signed();
            if coverage.to < coverage.from
                && shortest_silence.is_some_and(|length| {
                    pause.abs() < length / 2 || precedes_last_interruption(target, coverage.to)
                })
                && let Some(from) = self.state.as_ref().and_then(AlertState::covered_from)
            {
                coverage.from = from;
            }
            let now = target.now_ms().cast_signed();
            let (state, due) =
                target
                    .series()?
                    .review_alerts(coverage, recent, self.silence_due, now)?;
            self.record_with_silences(target, &state)?;
            self.silence_due = due;
            self.reviewed_id = cursor.last_id;
            self.next_review = Some(
                began
                    + REVIEW_INTERVAL
                        .max(began.elapsed() * PAUSE_FACTOR)
                        .min(IDLE_REVIEW_INTERVAL),
            );
        }
        if is_counted {
            self.find_unmatched(target)?;
        }
        Ok(())
    }

    /// Ends the pause before the next review if a silence can be due by a time, or if an interruption
    /// has followed it. Returns whether it did.
    pub(crate) fn schedule_if_due(&mut self, time: i64) -> bool {
        let is_due = self.silence_due <= time
            || self
                .availability
                .coverage
                .is_some_and(|coverage| time < coverage.from);
        if is_due {
            self.next_review = None;
        }
        is_due
    }

    /// Returns the length of each silence in milliseconds.
    fn silences(&self) -> impl Iterator<Item = i64> {
        self.definitions()
            .filter_map(|alert| alert.condition.silence_ms())
    }

    fn definitions(&self) -> impl Iterator<Item = &Definition> {
        self.state.iter().flat_map(AlertState::definitions)
    }

    fn find_unmatched(&mut self, target: &Target<'_>) -> Result<(), Error> {
        let began = Instant::now();
        if self.are_all_matched || self.next_match.is_some_and(|next| began < next) {
            return Ok(());
        }
        let now = target.now_ms().cast_signed();
        let arrived_before = if now - self.applied_at >= FIRST_MESSAGE_MS {
            None
        } else if target.backlog.stored < FIRST_READING_MESSAGES {
            Some(now - FIRST_READING_MS)
        } else {
            Some(now)
        };
        let (unmatched, oldest_arrival) = target.series()?.unmatched_alerts()?;
        if arrived_before.is_none_or(|time| oldest_arrival < time) {
            self.are_all_matched = unmatched.is_empty();
            with_status(target, |status| status.unmatched = unmatched);
        } else {
            // It is too early to report another alert, but one that has found its field is cleared.
            with_status(target, |status| {
                status.unmatched.retain(|old| unmatched.contains(old));
            });
        }
        self.next_match = Some(began + IDLE_REVIEW_INTERVAL + began.elapsed() * PAUSE_FACTOR);
        Ok(())
    }
}

impl Availability {
    /// Returns the time in which the collection has accepted messages without a long interruption.
    fn update(&mut self, target: &Target<'_>, shortest_silence_ms: i64) -> Coverage {
        let now = target.now_ms().cast_signed();
        let coverage = self.coverage.get_or_insert(Coverage { from: now, to: now });
        let lost_messages = target.backlog.refused + target.backlog.dropped;
        if lost_messages != self.lost_messages {
            self.lost_messages = lost_messages;
            self.has_refused = true;
            return *coverage;
        }
        let Some(downtime_ms) = target.ingest.downtime.lock().measure(&target.ingest.node) else {
            return *coverage;
        };

        let mut interruption = downtime_ms - std::mem::replace(&mut self.downtime_ms, downtime_ms);
        if std::mem::take(&mut self.has_refused) {
            interruption = interruption.max(now - coverage.to);
        }
        if interruption > INTERRUPTION_MS_MIN.max(shortest_silence_ms / INTERRUPTION_DIVISOR) {
            // The process may have been paused after `now`.
            coverage.from = target.now_ms().cast_signed();
        }
        coverage.to = now;
        *coverage
    }
}

fn with_status<T>(target: &Target<'_>, change: impl FnOnce(&mut AlertStatus) -> T) -> T {
    change(target.alerts.lock().entry(target.backlog.id).or_default())
}

/// Whether a time is before this node began to run the virtual host, or before its last downtime.
fn precedes_last_interruption(target: &Target<'_>, time: i64) -> bool {
    let age_ms = target.now_ms().saturating_sub(time.cast_unsigned());
    Duration::from_millis(age_ms) > target.shard.started_at.elapsed()
        || time < target.ingest.downtime.lock().interrupted_at
}

/// Returns the arrival time of the oldest message that is not yet stored, or `i64::MAX`.
fn oldest_waiting_arrival(target: &Target<'_>) -> i64 {
    let slice = target
        .shard
        .inspect(|shard| shard.peek(target.backlog.id, EntryState::Ready, Sequence(1), 1));
    let entries = slice.map_or_default(QueueSlice::open);
    entries
        .first()
        .map_or(i64::MAX, |entry| entry.receipt().received_at.cast_signed())
}
