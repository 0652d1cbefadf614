//! Counts flaws, which are problems in messages that do not prevent storing those messages in a
//! collection (a table of documents). `menzil doctor` and the metrics report the counts.

pub mod clocks;
pub mod skips;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use menzil_base::config::IngestRule;
use menzil_documents::document::Row;
use menzil_documents::document::description::PayloadWarning;
use menzil_documents::series::SkippedReadings;

use self::clocks::Clocks;
use self::skips::Skips;
use crate::rules::Rules;
use crate::series_size::SeriesSize;

/// A counter's recent count is reset after this long without a new flaw. It is also reset when the
/// collection's ingest rules change.
pub const RECENT_PERIOD: Duration = Duration::from_hours(1);

/// The limits on the number and the length of a counter's example topics.
const EXAMPLES_MAX: usize = 3;
const EXAMPLE_CHARS_MAX: usize = 200;

/// The limits on the number and the length of the topics whose documents are compared over time.
const TOPICS_MAX: usize = 1000;
pub(crate) const TOPIC_BYTES_MAX: usize = 1024;

/// The flaws of one collection since the process started or, in a cluster, since this node became
/// the leader.
#[derive(Clone, Default)]
pub struct Flaws {
    /// Payloads that are not JSON.
    pub not_json: FlawCounter,
    /// Whether the collection seems to be meant for JSON.
    pub expects_json: bool,
    /// Documents whose time field is missing or invalid, so that their arrival time is used.
    pub invalid_times: FlawCounter,
    /// Arrays that were too long to be split.
    pub unsplit_arrays: FlawCounter,
    /// Numeric values that a limit has excluded from the collection's time series.
    pub skipped_readings: FlawCounter,
    /// Whether the series wait for disk space.
    pub are_series_paused: bool,
    /// Some of the devices whose scattered readings the series have not counted.
    pub scattered_devices: Vec<String>,
    /// When PostgreSQL was found to lack documents that it had stored.
    pub lost_documents_at: Option<Instant>,
    /// Since when alerts on readings have waited for a correction.
    pub alerts_wait_since: Option<Instant>,
    /// The size of the series, or `None` if the collection has none.
    pub series_size: Option<SeriesSize>,
    /// Values that the rules do not turn into readings.
    pub skips: Skips,
    /// Devices whose clock may be off.
    pub clocks: Clocks,
    /// The rules under which the recent flaws occurred.
    pub rules: Vec<IngestRule>,
}

/// The occurrences of one kind of flaw.
#[derive(Clone, Default)]
pub struct FlawCounter {
    /// The number of all occurrences.
    pub total: u64,
    /// Some recent topics.
    pub topics: BTreeSet<String>,
    /// The number of recent occurrences, and the time of the last one.
    recent: Option<(u64, Instant)>,
}

impl Flaws {
    /// Resets the recent counts if the rules have changed.
    pub(crate) fn set_rules(&mut self, rules: &Rules) {
        if !rules.iter().eq(&self.rules) {
            self.rules = rules.iter().cloned().collect();
            self.expects_json = self.rules.iter().any(IngestRule::has_sensor_options);
            self.skips = Skips::default();
            self.clocks = Clocks::default();
            for counter in [
                &mut self.not_json,
                &mut self.invalid_times,
                &mut self.unsplit_arrays,
                &mut self.skipped_readings,
            ] {
                counter.recent = None;
            }
        }
    }

    /// Adds the flaws that were found in a batch of `count` documents. Each flaw has its message's
    /// topic.
    pub(crate) fn add<'a>(
        &mut self,
        count: usize,
        flaws: impl Iterator<Item = (PayloadWarning, &'a str)>,
    ) {
        let mut non_json_payloads = 0;
        for (flaw, topic) in flaws {
            if flaw == PayloadWarning::NotJson {
                non_json_payloads += 1;
            }
            let counter = match flaw {
                PayloadWarning::NotJson | PayloadWarning::InvalidJson => &mut self.not_json,
                PayloadWarning::NoUsableTime => &mut self.invalid_times,
                PayloadWarning::ArrayTooLong => &mut self.unsplit_arrays,
            };
            counter.add(1, [topic]);
        }
        // A single payload that is or resembles JSON suggests that JSON is intended.
        self.expects_json |= non_json_payloads < count;
    }

    /// Looks for skipped values and wrong clocks in documents that have just been made.
    pub(crate) fn examine(&mut self, rules: &Rules, rows: &[Row]) {
        if rules.has_series() {
            let alert_fields = rules.alert_fields();
            let rules = rules.reading_rules();
            self.skips.observe(&rules, &alert_fields, rows);
            if rules.has_time_fields() {
                self.clocks.observe(&rules, rows);
            }
        }
    }

    pub(crate) fn add_skipped(&mut self, skipped: &SkippedReadings) {
        if skipped.readings > 0 {
            self.skipped_readings
                .add(skipped.readings, skipped.topics.iter().map(String::as_str));
        }
    }
}

impl FlawCounter {
    /// Returns the number of recent occurrences, or 0 if there was none in the last hour.
    pub fn recent(&self) -> u64 {
        self.recent
            .filter(|(_, updated_at)| updated_at.elapsed() < RECENT_PERIOD)
            .map_or(0, |(count, _)| count)
    }

    fn add<'a>(&mut self, count: u64, topics: impl IntoIterator<Item = &'a str>) {
        let recent = self.recent();
        if recent == 0 {
            self.topics.clear();
        }
        self.total += count;
        self.recent = Some((recent + count, Instant::now()));
        let topics = topics.into_iter().take(EXAMPLES_MAX - self.topics.len());
        self.topics
            .extend(topics.map(|topic| topic.chars().take(EXAMPLE_CHARS_MAX).collect()));
    }
}
