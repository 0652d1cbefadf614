//! Updates the runs of a collection with new readings, in any order of device time.
//!
//! A stored run is represented by the readings of its span. They are sorted together with the
//! new readings, and the runs are found again. Only two kinds of late reading need other stored
//! readings, their *neighbours*: one that begins a run needs its successor, and one that splits a
//! run needs the readings of that run.

mod arrival;
mod streak;
mod uploads;

use std::collections::{BTreeSet, HashMap, HashSet};

use super::clock::Clock;
use super::definition::Definition;
use super::missing::MissingDocuments;
use super::neighbours::{self, Lookup, NO_SERIES};
use super::run::Run;
use super::span::Span;
use super::state::AlertState;
use super::stated::StatedTimes;
use crate::Error;
use crate::document::Row;
use crate::series::state::State;
use crate::series::summary::Reading;
use crate::series::tables::Tables;

/// The number of series whose runs one statement reads.
const SERIES_PER_SELECT: usize = 256;
/// Series that are less late than this share a statement.
const LATENESS_MS_MIN: i64 = 60_000;

/// Collects the readings of the fields that have limits, and evaluates them.
#[derive(Default)]
pub(in crate::series) struct Evaluator {
    /// The definitions with a limit, each with its number.
    limits: Vec<(u64, Definition)>,
    checked_id: i64,
    /// Each reading has the caller's position of its series.
    readings: Vec<(usize, Reading)>,
    /// The positions of the series that have a reading beyond a limit, each with its number.
    out_of_range: BTreeSet<(usize, u64)>,
    stated_times: StatedTimes,
    /// The times that devices have stated and that were not usable, by document.
    doubtful_times: HashMap<i64, i64>,
}

/// The topic and field of some new readings.
pub(in crate::series) struct Source<'a> {
    pub(in crate::series) topic: &'a str,
    pub(in crate::series) field: &'a str,
    /// When the last of them arrived.
    pub(in crate::series) arrival: i64,
    /// This is false if a limit is known to exclude them from the series.
    pub(in crate::series) has_series: bool,
}

/// A series whose runs may change.
struct Candidate<'a> {
    topic: &'a str,
    field: &'a str,
    number: i64,
    /// When the last of the new readings arrived.
    arrival: i64,
    /// The numbers of the limits that the new readings exceed.
    exceeded: Vec<u64>,
    /// The new readings, sorted.
    readings: Vec<Reading>,
}

/// The evaluation of one definition for one series.
struct Check<'a> {
    series: &'a Candidate<'a>,
    number: u64,
    definition: &'a Definition,
    /// The stored runs that do not end before the new readings, sorted.
    runs: Vec<Run>,
    clock: Clock,
    /// How far the clock has fallen behind since the late readings began, if there were any.
    added_lag_ms: Option<i64>,
}

impl Evaluator {
    pub(in crate::series) fn new(state: &State) -> Self {
        let Some(alerts) = state.alerts() else {
            return Self::default();
        };
        let mut limits = alerts.definitions.clone();
        limits.retain(|(_, definition)| definition.condition.silence_ms().is_none());
        Self {
            limits,
            checked_id: alerts.checked_id.cast_signed(),
            stated_times: StatedTimes::new(state),
            ..Self::default()
        }
    }

    /// Adds a reading of the series at `position`. Call it in the order of the documents.
    pub(in crate::series) fn add(
        &mut self,
        position: usize,
        row: &Row,
        field: &str,
        reading: Reading,
    ) {
        if reading.id <= self.checked_id {
            return;
        }
        let mut has_limit = false;
        for (number, limit) in &self.limits {
            if limit.selects_field(field) {
                has_limit = true;
                if limit.condition.is_out_of_range(reading.value) && limit.selects_document(row) {
                    self.out_of_range.insert((position, *number));
                }
            }
        }
        if has_limit {
            self.readings.push((position, reading));
            if let Some(time) = self.stated_times.find_doubtful(row, reading.time) {
                self.doubtful_times.insert(reading.id, time);
            }
        }
    }

    /// Evaluates the collected readings. If they are being counted, call it after storing their
    /// series, and before adding them to the rollups. `sources` has one element for each position.
    pub(in crate::series) fn flush<'a>(
        &mut self,
        tables: &mut Tables<'_>,
        state: &mut State,
        sources: impl ExactSizeIterator<Item = Source<'a>>,
    ) -> Result<(), Error> {
        let Some(&(_, last)) = self.readings.last() else {
            return Ok(());
        };
        let doubtful_times = std::mem::take(&mut self.doubtful_times);
        let mut candidates = self.take_candidates(tables, sources)?;
        let names: Vec<_> = candidates
            .iter()
            .map(|own| (own.topic, own.field))
            .collect();
        for (candidate, number) in candidates.iter_mut().zip(tables.find_series(&names)?) {
            candidate.number = number.unwrap_or(NO_SERIES);
        }
        if state.details.series_count >= state.details.series_max {
            candidates.retain(|candidate| candidate.number != NO_SERIES);
        }
        let mut checks = Vec::new();
        // A statement reads from the earliest time of its series, so those must be similarly late.
        let lateness = |series: &Candidate<'_>| {
            ((last.id / 1000 - series.earliest()) / LATENESS_MS_MIN).checked_ilog2()
        };
        let groups = candidates.chunk_by(|a, b| lateness(a) == lateness(b));
        for chunk in groups.flat_map(|group| group.chunks(SERIES_PER_SELECT)) {
            checks.extend(self.read_checks(tables, chunk)?);
        }
        let latest = read_latest(tables, &checks)?;

        let Some(alerts) = &mut state.details.alerts else {
            return Ok(());
        };
        alerts.checked_id = last.id.cast_unsigned();
        let revision = alerts.revision;
        let added_runs = alerts.added_runs;
        let mut runs = Vec::new();
        let mut streaks = Vec::new();
        let mut uploads = Vec::new();
        checks.retain_mut(|check| {
            let stored = latest.get(&check.series.number).copied();
            let upload = check.take_upload();
            let open = check.take_streaks();
            runs.extend(check.check_clock(stored, alerts));
            streaks.extend(check.streak(open));
            uploads.extend(check.uploads(upload, &doubtful_times));
            !check.clock.is_wrong
        });
        let mut lookups: Vec<_> = checks.iter().map(Check::lookup).collect();
        neighbours::read(tables, state, &mut lookups)?;

        let Some(alerts) = &mut state.details.alerts else {
            return Ok(());
        };
        for (check, lookup) in checks.into_iter().zip(&lookups) {
            runs.extend(check.apply(lookup, alerts));
        }
        streak::apply_all(streaks, &mut runs, alerts);
        uploads::apply_all(tables, uploads, &mut runs, alerts)?;
        tables.save_changes(runs, alerts, revision)?;
        tables.trim_runs(alerts, added_runs)
    }

    /// Returns the series that have a reading out of range or may have a run, by earliest reading.
    fn take_candidates<'a>(
        &mut self,
        tables: &mut Tables<'_>,
        sources: impl ExactSizeIterator<Item = Source<'a>>,
    ) -> Result<Vec<Candidate<'a>>, Error> {
        let readings = std::mem::take(&mut self.readings);
        let out_of_range = std::mem::take(&mut self.out_of_range);
        let earliest = readings
            .iter()
            .map(|(_, reading)| reading.capped_time())
            .min();
        let runs_max = readings.len().min(sources.len());
        let topics = topics_with_runs(tables, earliest.unwrap_or(0), runs_max)?;
        if out_of_range.is_empty() && topics.as_ref().is_some_and(HashSet::is_empty) {
            return Ok(Vec::new());
        }

        let mut candidates = Vec::new();
        let mut indexes = Vec::with_capacity(sources.len());
        for (position, source) in sources.enumerate() {
            let Source { topic, field, .. } = source;
            let has_limit = self
                .limits
                .iter()
                .any(|(_, limit)| limit.selects_field(field));
            let exceeded: Vec<_> = out_of_range
                .range((position, 0)..(position + 1, 0))
                .map(|(_, limit)| *limit)
                .collect();
            let may_have_runs = || topics.as_ref().is_none_or(|topics| topics.contains(topic));
            if source.has_series && has_limit && (!exceeded.is_empty() || may_have_runs()) {
                indexes.push(Some(candidates.len()));
                candidates.push(Candidate {
                    topic,
                    field,
                    number: NO_SERIES,
                    arrival: source.arrival,
                    exceeded,
                    readings: Vec::new(),
                });
            } else {
                indexes.push(None);
            }
        }
        for (position, reading) in readings {
            if let Some(&Some(index)) = indexes.get(position)
                && let Some(candidate) = candidates.get_mut(index)
            {
                candidate.readings.push(reading);
            }
        }

        candidates.retain(|candidate| !candidate.readings.is_empty());
        for candidate in &mut candidates {
            candidate.readings.sort_by_key(|reading| reading.order());
        }
        candidates.sort_by_key(Candidate::earliest);
        Ok(candidates)
    }

    fn read_checks<'a>(
        &'a self,
        tables: &mut Tables<'_>,
        candidates: &'a [Candidate<'a>],
    ) -> Result<Vec<Check<'a>>, Error> {
        let earliest = candidates.first().map_or(0, Candidate::earliest);
        let topics: BTreeSet<_> = candidates.iter().map(|series| series.topic).collect();
        let condition = format!("end_time >= {earliest} AND topic");
        let mut stored: HashMap<String, Vec<Run>> = HashMap::new();
        for run in tables.read_runs(&condition, Some(&Vec::from_iter(topics)))? {
            stored.entry(run.topic.clone()).or_default().push(run);
        }

        let mut checks = Vec::new();
        for series in candidates {
            for (number, definition) in &self.limits {
                if !definition.selects_field(series.field)
                    || !definition.selects_topic(series.topic)
                {
                    continue;
                }
                let mut runs = Vec::new();
                if let Some(stored) = stored.get_mut(series.topic) {
                    runs.extend(stored.extract_if(.., |run| run.definition == *number));
                }
                runs.sort_by_key(|run| run.span.first.order());
                let check = Check {
                    series,
                    number: *number,
                    definition,
                    runs,
                    clock: Clock::default(),
                    added_lag_ms: None,
                };
                if !check.runs.is_empty() || series.exceeded.contains(number) {
                    checks.push(check);
                }
            }
        }
        Ok(checks)
    }
}

impl Candidate<'_> {
    fn earliest(&self) -> i64 {
        self.readings
            .first()
            .map_or(0, |reading| reading.capped_time())
    }
}

impl<'a> Check<'a> {
    fn is_out_of_range(&self, reading: Reading) -> bool {
        self.definition.condition.is_out_of_range(reading.value)
    }

    /// Returns the stored span that contains a reading's time.
    fn span_at(&self, reading: Reading) -> Option<&Span> {
        let count = self
            .runs
            .partition_point(|run| !run.span.first.supersedes(reading));
        let span = &self.runs.get(count.checked_sub(1)?)?.span;
        span.end
            .is_none_or(|end| end.supersedes(reading))
            .then_some(span)
    }

    /// Determines which neighbours the new readings need.
    fn lookup(&self) -> Lookup<'a> {
        let series = self.series;
        let mut lookup = Lookup::new(series.topic, series.field, series.number);
        let mut next_in_range = i64::MAX;
        for &reading in series.readings.iter().rev() {
            let span = self.span_at(reading);
            if !self.is_out_of_range(reading) {
                next_in_range = reading.time;
                if let Some(span) = span.filter(|span| span.last.supersedes(reading)) {
                    lookup.want_span(span, &[]);
                }
            } else if span.is_none() {
                lookup.want_successor(reading.time, next_in_range);
            }
        }
        lookup
    }

    fn find_spans(&self, neighbours: &[Reading]) -> Vec<Span> {
        let mut readings = self.series.readings.clone();
        readings.extend(self.runs.iter().flat_map(|run| run.span.readings()));
        // Other neighbours that are out of range belong to earlier runs, or precede the alert.
        readings.extend(
            neighbours
                .iter()
                .chain(&self.clock.latest)
                .filter(|reading| {
                    reading.id >= self.clock.first_id
                        && (!self.is_out_of_range(**reading) || self.span_at(**reading).is_some())
                }),
        );
        readings.sort_by_key(|reading| reading.order());
        Span::find_all(&readings, self.definition.condition, |reading| {
            self.span_at(reading)
                .is_some_and(|span| span.omits_successor_of(reading))
        })
    }

    /// Keeps a run whole if a split could hide an excursion, because some of its readings may be missing:
    /// they could not be read, or a rebuild has moved the rollups that lead to them.
    fn rejoin_doubtful_parts(
        &mut self,
        spans: &mut Vec<Span>,
        lookup: &Lookup<'_>,
        alerts: &mut AlertState,
    ) {
        let definition = self.definition;
        for run in &mut self.runs {
            let may_be_missing = |own: Reading| !lookup.has_found(own);
            let readings = &self.series.readings;
            let is_doubtful = |parts: &[Span]| {
                let seconds = definition.for_seconds;
                may_hide_excursion(parts, &run.span, readings, seconds)
                    || parts
                        .iter()
                        .any(|part| may_last_longer(part, &run.span, readings, seconds))
            };
            let positions = run.span.positions_of_parts(spans);
            // Later readings may still make a part of a short run long enough.
            if let Some(parts @ [first, rest @ ..]) = spans.get(positions.clone())
                && !rest.is_empty()
                && (!run.is_excursion || is_doubtful(parts))
                && (lookup.is_incomplete || run.span.readings_out_of_range().any(may_be_missing))
            {
                let whole = rest
                    .iter()
                    .fold(*first, |whole, part| whole.join(part, definition.condition));
                spans.splice(positions, [whole]);
                run.is_approximate = true;
                run.revision = alerts.next_revision();
            }
        }
    }

    /// Returns the runs after the new readings, whether they have changed or not.
    fn apply(mut self, lookup: &Lookup<'_>, alerts: &mut AlertState) -> Vec<Run> {
        let mut spans = self.find_spans(&lookup.neighbours);
        self.rejoin_doubtful_parts(&mut spans, lookup, alerts);
        let seconds = self.definition.for_seconds;
        let mut runs = Vec::new();
        let mut continued = HashMap::new();
        for run in self.runs {
            // A run that is split continues as the last of its parts that is long enough.
            let parts = run.span.positions_of_parts(&spans);
            let from = parts.start;
            let index = parts.max_by_key(|index| spans.get(*index).map(|span| span.lasts(seconds)));
            // An interrupted transfer can leave two rows for one run.
            if let Some(mut duplicate) = continued.insert(index.unwrap_or(from), run) {
                duplicate.cancel(alerts);
                runs.push(duplicate);
            }
        }

        let revision = alerts.revision;
        for (index, span) in spans.into_iter().enumerate() {
            let previous = continued
                .get(&index)
                .map_or(span.first, |run| run.span.last);
            let mut run = continued.remove(&index).unwrap_or_else(|| {
                Run::new(
                    self.number,
                    self.definition,
                    self.series.topic,
                    span,
                    alerts,
                )
            });
            let remains_excursion = run.is_excursion && span.includes(&run.span);
            let lasts = remains_excursion || span.lasts(seconds);
            run.record_pauses(previous, &span, &self.series.readings);
            let has_slow_clock = !lasts && run.lasts_by_arrival(&span, seconds);
            run.update(span, lasts || has_slow_clock, alerts);
            run.is_approximate |= has_slow_clock;
            run.is_approximate |= lookup.is_incomplete && run.revision > revision;
            runs.push(run);
        }
        runs
    }
}

/// Returns the stored latest readings of the series. A deleted one, which stays if its rollup does, is
/// left out if it could end a run of the new readings.
fn read_latest(
    tables: &mut Tables<'_>,
    checks: &[Check<'_>],
) -> Result<HashMap<i64, Reading>, Error> {
    if checks.is_empty() {
        return Ok(HashMap::new());
    }
    let mut latest =
        neighbours::read_latest(tables, checks.iter().map(|check| check.series.number))?;
    let later_ids = checks.iter().filter_map(|check| {
        let stored = latest.get(&check.series.number)?;
        stored
            .supersedes(*check.series.readings.first()?)
            .then_some(stored.id)
    });
    let missing = MissingDocuments::among(tables, later_ids.collect())?;
    latest.retain(|_, reading| !missing.is_deleted(reading.id));
    Ok(latest)
}

/// Whether a part of a stored run is too short, but has room for unknown readings that would make it long
/// enough. `readings` are the new ones, which have split the run.
fn may_last_longer(part: &Span, run: &Span, readings: &[Reading], seconds: u64) -> bool {
    let earlier_count = readings.partition_point(|own| part.first.supersedes(*own));
    let previous = readings.get(..earlier_count).and_then(<[Reading]>::last);
    let start = match previous {
        Some(previous) if previous.supersedes(run.first) => previous.time,
        Some(_) | None => part.first.time,
    };
    let end = match part.end {
        Some(end) if run.last.supersedes(end) => end.time,
        Some(_) | None => part.last.time,
    };
    !part.lasts(seconds) && (end - start) / 1000 >= seconds.cast_signed()
}

/// Whether a split of a stored run leaves a time without known readings that is long enough for an
/// excursion. `readings` are the new ones, which have split the run.
fn may_hide_excursion(parts: &[Span], run: &Span, readings: &[Reading], seconds: u64) -> bool {
    let mut known: Vec<_> = readings
        .iter()
        .filter(|own| own.supersedes(run.first) && run.last.supersedes(**own))
        .map(|own| (own.time, own.time))
        .chain(parts.iter().map(|part| (part.first.time, part.last.time)))
        .collect();
    known.sort_unstable();
    let mut known_until = run.first.time;
    known.into_iter().any(|(from, to)| {
        let gap_ms = from - known_until;
        known_until = known_until.max(to);
        gap_ms / 1000 >= seconds.cast_signed()
    })
}

/// Returns the topics of the runs that have not ended before `time`. Returns `None` if there are
/// more than `runs_max` of them, because a lookup for each series is then cheaper.
fn topics_with_runs(
    tables: &mut Tables<'_>,
    time: i64,
    runs_max: usize,
) -> Result<Option<HashSet<String>>, Error> {
    let select = format!(
        "SELECT topic FROM {} WHERE end_time >= {time} ORDER BY end_time LIMIT {}",
        tables.alerts_table(),
        runs_max + 1
    );
    let mut topics = Vec::new();
    tables.db.select(&select, None, &mut |row| {
        topics.push(row.text(0)?.to_owned());
        Ok(())
    })?;
    Ok((topics.len() <= runs_max).then(|| topics.into_iter().collect()))
}
