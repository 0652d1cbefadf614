//! Reads the latest values of series, and their readings by period.
//!
//! A *series* has the numbers, or *readings*, of one topic and field. A *rollup* is the stored
//! summary of one series for a quarter hour, hour or day; that length is its *resolution*.
//!
//! A query divides time into *buckets*, whose length is its *step*, and combines series into
//! *groups*. A *cell* is the result for one bucket and one group. `bounds` lists the start of each
//! bucket and the end of the last bucket.
//!
//! A query reads rollups if their periods align with its buckets. Otherwise it reads documents, and
//! uses the rollups only to find the range of their ids. Where retention has deleted the aligned
//! rollups, coarser ones make approximate buckets.

mod rollups;

use std::collections::HashMap;
use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::time::Instant;

use jiff::tz::TimeZone;
use serde_json::Value;

use self::rollups::Fallback;
use super::state::State;
use super::step::Step;
use super::summary::{Reading, Resolution, Summary};
use super::tables::{self, LATEST_SELECT_LIST};
use super::{Series, readings};
use crate::Error;
use crate::control::{MemoryReservation, QueryControl};
use crate::document::Row;

/// The most buckets along the time axis of one query.
const BUCKETS_MAX: i64 = 50_000;
/// The most cells of one query.
const CELLS_MAX: i64 = 1_000_000;

/// The most cells in memory at once, unless a single bucket has more groups.
const BUFFERED_CELLS_MAX: usize = 32_768;

/// Up to this many topics are named in the statement that reads documents.
const TOPICS_MAX: usize = 200;

/// The documents that one statement reads.
const PAGE_ROWS: u64 = 5000;

/// For a range longer than this, a step that needs documents is never chosen by default.
const DOCUMENT_SPAN_MS_MAX: i64 = 86_400_000;

/// The last time that a query can name, in the year 9000.
const TIME_MAX: i64 = 221_845_392_000_000;

/// A series with its latest reading.
#[derive(Clone, Debug, PartialEq)]
pub struct LatestReading {
    /// The topic name or routing key.
    pub topic: String,
    /// The dotted path.
    pub field: String,
    /// The time of the reading, in milliseconds since 1970.
    pub time: i64,
    /// The value.
    pub value: f64,
    /// When the series last received any reading, in milliseconds since 1970.
    pub received_at: i64,
    /// The number that identifies the series in the rollup tables.
    number: i64,
}

/// The time that a query asks for.
pub struct Range {
    /// The start of the range. The default is the time of the selected series' first reading.
    pub from: Option<i64>,
    /// The end of the range, which is not included. By default, all later readings are included.
    pub to: Option<i64>,
    /// The length of a bucket. The default is the shortest standard step that gives at most
    /// `buckets_max`.
    pub step: Option<Step>,
    /// The most buckets that a default step gives.
    pub buckets_max: i64,
    /// The time zone to which buckets are aligned.
    pub zone: TimeZone,
}

/// One cell of a result: the statistics of one group's readings in one bucket.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bucket {
    /// The start of the period.
    pub time: i64,
    /// The number of the group.
    pub group: usize,
    /// The number of readings.
    pub count: i64,
    /// The lowest value.
    pub min: f64,
    /// The highest value.
    pub max: f64,
    /// The mean.
    pub avg: f64,
    /// The value with the latest time.
    pub last: f64,
    /// Whether readings near the start or the end can be in the neighbouring bucket.
    pub is_approximate: bool,
}

/// A query that is ready to run.
pub struct Plan<'a> {
    /// The step that was given or chosen.
    pub step: Step,
    /// Whether retention has deleted readings that this step needs.
    pub is_truncated: bool,
    reader: Reader<'a>,
    /// The start of each bucket, and the end of the last.
    bounds: Vec<i64>,
    /// The rollups to read, or `None` to read the documents.
    source: Option<Resolution>,
    /// The rollups for the oldest buckets, the coarsest first.
    fallbacks: Vec<Fallback>,
}

struct Reader<'a> {
    series: Series<'a>,
    state: &'a State,
    deadline: Instant,
    /// The series of one field, each with the number of its group.
    members: &'a [(&'a LatestReading, usize)],
    /// The number of groups.
    groups: usize,
}

impl<'a> Series<'a> {
    /// Returns the latest reading of each series, sorted by topic and field. `field` restricts the
    /// result to one field.
    pub fn latest(
        self,
        field: Option<&str>,
        deadline: Instant,
    ) -> Result<Vec<LatestReading>, Error> {
        let mut series = Vec::new();
        let mut memory = MemoryReservation::new();
        self.read(deadline, |tables| {
            // `select` completes this condition by comparing the column with `keys`.
            let condition = if field.is_some() { "WHERE field" } else { "" };
            let arrival = tables.arrival_time_sql()?;
            let select = format!(
                "SELECT {LATEST_SELECT_LIST}, series, topic, field, {arrival} FROM {} AS own {condition}",
                tables.series
            );
            // PostgreSQL refuses a NUL, which no stored name has.
            let field = field.map(|field| field.replace('\0', "\u{fffd}"));
            let keys = field.as_deref().map(|field| [field]);
            tables.db.select(
                &select,
                keys.as_ref().map(<[&str; 1]>::as_slice),
                &mut |row| {
                    let Reading { value, time, .. } = tables::reading_from_row(row, 0)?;
                    let topic = row.text(4)?;
                    let field = row.text(5)?;
                    series.push(LatestReading {
                        topic: topic.to_owned(),
                        field: field.to_owned(),
                        time,
                        value,
                        received_at: row.integer(6)?,
number: row.integer(3)?,
                    });
                    memory.grow(size_of::<LatestReading>() + topic.len() + field.len())
                },
            )
        })?;
        series.sort_unstable_by(|a, b| (&a.topic, &a.field).cmp(&(&b.topic, &b.field)));
        Ok(series)
    }

    /// Returns the times of the first and the last reading of some series. The first can be the
    /// start of its rollup.
    pub fn time_range(
        self,
        state: &State,
        selected: &[LatestReading],
        deadline: Instant,
    ) -> Result<Option<(i64, i64)>, Error> {
        let members: Vec<_> = selected.iter().map(|series| (series, 0)).collect();
        let reader = Reader {
            series: self,
            state,
            deadline,
            members: &members,
            groups: 1,
        };
        Ok(reader.first_time()?.zip(reader.last_time()?))
    }

    /// Prepares a query of some series of one field, each with the number of its group.
    pub fn plan(
        self,
        state: &'a State,
        members: &'a [(&'a LatestReading, usize)],
        range: &Range,
        deadline: Instant,
    ) -> Result<Plan<'a>, Error> {
        let groups = members
            .iter()
            .map(|(_, group)| group + 1)
            .max()
            .unwrap_or(1);
        let reader = Reader {
            series: self,
            state,
            deadline,
            members,
            groups,
        };

        reader.into_plan(range)
    }
}

impl<'a> Reader<'a> {
    /// Chooses the step and the resolution with which to read `range`.
    fn into_plan(self, range: &Range) -> Result<Plan<'a>, Error> {
        let (from, to) = range.resolve(&self)?;
        let span = (to - from).max(1);
        let buckets_max = BUCKETS_MAX
            .min(CELLS_MAX / i64::try_from(self.groups).unwrap_or(i64::MAX))
            .max(1);
        let candidates: Vec<_> = match range.step {
            Some(step) if bucket_count(span, step) <= buckets_max => vec![step],
            Some(_) => Vec::new(),
            None => fitting_steps(span, range.buckets_max.clamp(1, buckets_max)).collect(),
        };

        // Take the first step for which retention has deleted nothing. Beyond a day, longer steps
        // read the same daily rollups, so they do not help.
        let mut best = None;
        for step in candidates {
            let bounds = if from < to {
                step.bucket_bounds(&range.zone, from, to)
                    .unwrap_or_default()
            } else {
                Vec::new()
            };
            let source = self.choose_resolution(&bounds);
            let is_too_slow_as_default = source.is_none() && span > DOCUMENT_SPAN_MS_MAX;
            if range.step.is_none() && is_too_slow_as_default {
                continue;
            }
            let fallbacks = source.map_or_else(Vec::new, |source| {
                self.choose_fallbacks(source, step, &bounds)
            });
            let oldest = fallbacks.first().map(|fallback| fallback.resolution);
            let is_truncated = self.is_truncated(oldest.or(source), &bounds)?;
            best = Some((step, bounds, source, fallbacks, is_truncated));
            if !is_truncated || step.milliseconds() >= Resolution::Day.milliseconds() {
                break;
            }
        }
        let Some((step, bounds, source, fallbacks, is_truncated)) = best else {
            let suggestion = fitting_steps(span, buckets_max).next();
            return Err(too_many_buckets(buckets_max, self.groups, suggestion));
        };
        Ok(Plan {
            step,
            is_truncated,
            reader: self,
            bounds,
            source,
            fallbacks,
        })
    }
}

fn bucket_count(span_ms: i64, step: Step) -> i64 {
    (span_ms - 1) / step.milliseconds() + 1
}

/// The standard steps that divide a span into at most `buckets_max` buckets, shortest first.
fn fitting_steps(span_ms: i64, buckets_max: i64) -> impl Iterator<Item = Step> {
    Step::standard_steps().filter(move |step| bucket_count(span_ms, *step) <= buckets_max)
}

fn too_many_buckets(buckets_max: i64, groups: usize, suggestion: Option<Step>) -> Error {
    let scope = if groups > 1 {
        format!(" for each of {groups} groups")
    } else {
        String::new()
    };
    let fix = match suggestion {
        Some(step) => format!("use step={step} or a longer one, or "),
        None => String::new(),
    };
    Error::Invalid(format!(
        "the query asks for more than {buckets_max} buckets{scope}: {fix}narrow from and to"
    ))
}

impl LatestReading {
    /// Formats the latest reading as the HTTP API returns it.
    pub fn to_json(&self) -> String {
        let topic = Value::from(&*self.topic);
        let time = self.time;
        let value = Value::from(self.value);
        let received_at = self.received_at;
        format!(r#"{{"topic":{topic},"time":{time},"value":{value},"received_at":{received_at}}}"#)
    }
}

impl Bucket {
    /// Appends the bucket as a JSON object. `label` is a complete `"name":value` pair that
    /// identifies its group.
    pub fn write_json(&self, label: Option<&str>, json: &mut String) {
        let [min, max, avg, last] = [self.min, self.max, self.avg, self.last].map(Value::from);
        let time = self.time;
        let count = self.count;
        let _ = write!(
            json,
            r#"{{"time":{time},"count":{count},"min":{min},"max":{max},"avg":{avg},"last":{last}"#
        );
        if self.is_approximate {
            json.push_str(r#","approximate":true"#);
        }
        if let Some(label) = label {
            json.push(',');
            json.push_str(label);
        }
        json.push('}');
    }
}

impl Range {
    /// Returns the start and the end of the range, with the defaults filled in.
    fn resolve(&self, reader: &Reader<'_>) -> Result<(i64, i64), Error> {
        if let (Some(from), Some(to)) = (self.from, self.to)
            && from > to
        {
            return Err(Error::Invalid(
                "from is later than to: swap them".to_owned(),
            ));
        }
        let from = match self.from {
            Some(from) => Some(from),
            None => reader.first_time()?,
        };
        let to = match self.to {
            Some(to) => Some(to),
            None => reader.last_time()?.map(|last| last + 1),
        };
        let from = from.or(to).unwrap_or(0);
        let to = to.unwrap_or(from);
        Ok((from.min(to).clamp(0, TIME_MAX), to.clamp(0, TIME_MAX)))
    }
}

impl Plan<'_> {
    /// Passes on the buckets that have readings, by time and then by group. `each` may block,
    /// because no database connection is held while it runs.
    pub fn run(&self, each: &mut dyn FnMut(Bucket) -> ControlFlow<()>) -> Result<(), Error> {
        let Reader { groups, .. } = self.reader;
        let mut rest = self.bounds.as_slice();
        let batch_size = (BUFFERED_CELLS_MAX / groups).max(1);
        let mut memory = MemoryReservation::new();
        memory.grow(batch_size * groups * size_of::<Option<Summary>>())?;
        while rest.len() > 1 {
            let bounds = rest.get(..=batch_size).unwrap_or(rest);
            let cells = self.read_cells(bounds)?;
            for (time, cells) in bounds.iter().zip(cells.chunks(groups)) {
                let is_approximate = self.fallbacks.iter().any(|fallback| *time < fallback.end);
                for (group, cell) in cells.iter().enumerate() {
                    let Some(summary) = cell else { continue };
                    if each(summary_to_bucket(*time, group, summary, is_approximate)).is_break() {
                        return Ok(());
                    }
                }
            }
            rest = rest.get(bounds.len() - 1..).unwrap_or_default();
        }
        Ok(())
    }

    /// Reads the summary of each bucket and group, ordered by bucket and then by group.
    fn read_cells(&self, bounds: &[i64]) -> Result<Vec<Option<Summary>>, Error> {
        let groups = self.reader.groups;
        let mut cells: Vec<Option<Summary>> = vec![None; (bounds.len() - 1) * groups];
        let mut add = |time: i64, group: usize, summary: &Summary| {
            let next_bucket = bounds.partition_point(|start| *start <= time);
            let Some(bucket) = next_bucket.checked_sub(1) else {
                return;
            };
            match cells.get_mut(bucket * groups + group) {
                Some(Some(cell)) => cell.merge(summary),
                Some(cell) => *cell = Some(*summary),
                None => {}
            }
        };
        let mut from = bounds.first().copied().unwrap_or(0);
        let to = bounds.last().copied().unwrap_or(0);
        let reader = &self.reader;
        for &Fallback { resolution, end } in &self.fallbacks {
            reader.read_rollups(resolution, &[from, to.min(end)], &mut |group, summary| {
                add(
                    reader.representative_time(resolution, summary),
                    group,
                    summary,
                );
            })?;
            from = from.max(end);
        }
        let mut add_exact = |group: usize, summary: &Summary| add(summary.time(), group, summary);
        match self.source {
            Some(resolution) => reader.read_rollups(resolution, &[from, to], &mut add_exact)?,
            None => reader.read_documents(bounds, &mut add_exact)?,
        }
        Ok(cells)
    }
}

impl Reader<'_> {
    /// Chooses the rollups to read. Among the resolutions whose periods align with the buckets, it
    /// takes the one that reaches back furthest, and the coarsest in a tie. Returns `None` if none
    /// aligns.
    fn choose_resolution(&self, bounds: &[i64]) -> Option<Resolution> {
        let fits = |resolution: &Resolution| {
            bounds
                .iter()
                .all(|time| resolution.period_start(*time) == *time)
        };
        Resolution::ALL
            .into_iter()
            .filter(fits)
            .max_by_key(|resolution| -self.complete_since(*resolution, bounds))
    }

    /// The time from which a resolution has all readings of the buckets.
    fn complete_since(&self, resolution: Resolution, bounds: &[i64]) -> i64 {
        let first = self.state.details.times.map_or(0, |(first, _)| first);
        let wanted = first.max(bounds.first().copied().unwrap_or(0));
        wanted.max(resolution.select(self.state.details.deleted_before))
    }

    /// Whether retention has deleted rollups or documents that the buckets need.
    fn is_truncated(&self, source: Option<Resolution>, bounds: &[i64]) -> Result<bool, Error> {
        let resolution = source.unwrap_or_else(|| self.resolution_for_ids(bounds));
        let first = self
            .state
            .details
            .times
            .map_or(i64::MAX, |(first, _)| first);
        let start = resolution.select(self.state.details.deleted_before);
        if bounds.first().is_some_and(|from| first.max(*from) < start) {
            return Ok(true);
        }
        if source.is_some() {
            return Ok(false);
        }
        // The query reads documents. Some are missing if a rollup includes a document that is older
        // than the oldest stored one.
        let Some((min_id, _)) = self.document_id_range(bounds)? else {
            return Ok(false);
        };
        Ok(min_id < self.series.read(self.deadline, tables::first_id)?)
    }

    /// Chooses the rollups from which the range of document ids is read. It takes the resolution
    /// that reaches back furthest, and the finest in a tie.
    fn resolution_for_ids(&self, bounds: &[i64]) -> Resolution {
        let finest = Resolution::ALL
            .into_iter()
            .min_by_key(|resolution| self.complete_since(*resolution, bounds));
        finest.unwrap_or(Resolution::Day)
    }

    /// The lowest and highest id of the documents that can have readings in the buckets.
    fn document_id_range(&self, bounds: &[i64]) -> Result<Option<(i64, i64)>, Error> {
        let mut ids: Option<(i64, i64)> = None;
        self.read_rollups(
            self.resolution_for_ids(bounds),
            bounds,
            &mut |_, summary| {
                let (min, max) = ids.unwrap_or((i64::MAX, 0));
                ids = Some((min.min(summary.min_id), max.max(summary.max_id)));
            },
        )?;
        Ok(ids)
    }

    /// Reads the buckets' readings from the documents, and passes each to `each` with its group.
    fn read_documents(
        &self,
        bounds: &[i64],
        each: &mut dyn FnMut(usize, &Summary),
    ) -> Result<(), Error> {
        let Some((min_id, max_id)) = self.document_id_range(bounds)? else {
            return Ok(());
        };
        let Some((first, _)) = self.members.first() else {
            return Ok(());
        };
        let groups: HashMap<_, _> = self
            .members
            .iter()
            .map(|(series, group)| (&*series.topic, *group))
            .collect();
        // The topic of a device's series is not that of its documents.
        let names_topics = groups.len() <= TOPICS_MAX && !self.state.has_devices();
        let topics = names_topics.then(|| groups.keys().copied().collect::<Vec<_>>());

        let mut after = (min_id - 1).cast_unsigned();
        let last = max_id.cast_unsigned();
        let mut path = String::new();
        while after < last {
            self.check_deadline_and_cancellation()?;
            let (rows, reached_id) = self.series.read(self.deadline, |tables| {
                tables.read_documents(after, last, PAGE_ROWS, topics.as_deref())
            })?;
            after = reached_id;
            for row in &rows {
                let Some(group) = groups.get(&*readings::topic(row, self.state)) else {
                    continue;
                };
                if let Some(reading) = self.find_reading(row, &first.field, &mut path) {
                    each(*group, &Summary::from_reading(reading));
                }
            }
        }
        Ok(())
    }

    /// Returns a document's first reading of a field.
    fn find_reading(&self, row: &Row, field: &str, path_buffer: &mut String) -> Option<Reading> {
        let mut first_value = None;
        let time = readings::visit(row, self.state, path_buffer, &mut |path, value| {
            if first_value.is_none() && path == field {
                first_value = Some(value);
            }
        });
        Some(Reading {
            value: first_value?,
            time,
            id: row.id.cast_signed(),
        })
    }

    fn check_deadline_and_cancellation(&self) -> Result<(), Error> {
        if Instant::now() >= self.deadline {
            return Err(Error::Invalid(
                "the query exceeded its time limit: narrow from and to, or use a step of 15m, 1h or 1d".to_owned(),
            ));
        }
        QueryControl::current().check_not_stopped()
    }
}

fn summary_to_bucket(time: i64, group: usize, summary: &Summary, is_approximate: bool) -> Bucket {
    #[expect(clippy::cast_precision_loss, reason = "a count is far below 2^53")]
    let mean = summary.sum / summary.count as f64;
    Bucket {
        time,
        group,
        count: summary.count,
        min: summary.min,
        max: summary.max,
        // Rounding must not move the mean outside the range of the values.
        avg: mean.max(summary.min).min(summary.max),
        last: summary.last.value,
        is_approximate,
    }
}
