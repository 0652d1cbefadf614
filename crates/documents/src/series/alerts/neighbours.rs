//! Reads the stored readings around late ones. The rollups say which documents contain them.
//! Documents that are not counted yet, or were left out of the rollups or deleted from them, are found
//! by their arrival.
//!
//! The work of one transaction is limited. Where documents have been deleted or are beyond that
//! limit, the last readings of the rollups are used instead.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use super::missing::MissingDocuments;
use super::span::Span;
use super::table::sql_list;
use crate::Error;
use crate::document::Row;
use crate::series::correction::Selection;
use crate::series::state::State;
use crate::series::summary::{CLOCK_AHEAD_MS_MAX, Reading, Resolution, Summary};
use crate::series::tables::{
    self, LATEST_COLUMNS, LATEST_SELECT_LIST, SUMMARY_COLUMNS, SUMMARY_SELECT_LIST, Tables,
};
use crate::series::{readings, repeats};

/// Stands for the number of a series that does not exist.
pub(super) const NO_SERIES: i64 = 0;

/// A longer time is looked up in coarser rollups.
const PERIODS_MAX: i64 = 3000;

/// The number of rollups and documents that may be searched.
const SEARCHED_ROWS_MAX: i64 = 1_000_000;
/// A search counts as at least this many rows.
const SEARCH_ROWS_MIN: i64 = 200;
/// A document that is parsed counts as one more row for this many of its bytes.
const PARSED_BYTES_PER_ROW: usize = 32;

const PAGE_ROWS: u64 = 8192;

/// The stored readings that the evaluation of one series needs.
pub(super) struct Lookup<'a> {
    topic: &'a str,
    field: &'a str,
    series: i64,
    /// Ranges of time in which the first reading after the start is needed.
    successors: Vec<(i64, i64)>,
    /// Ranges of time in which all readings are needed.
    ranges: BTreeSet<(i64, i64)>,
    /// The earliest document that the wanted spans are known to have.
    first_span_id: Option<i64>,
    /// The rollups whose documents are needed, with their resolution.
    rollups: Vec<Summary>,
    resolution: Resolution,
    pub(super) neighbours: Vec<Reading>,
    /// The ids of the neighbours that end a rollup or the series, but whose documents were not found.
    pub(super) missing_ids: Vec<i64>,
    /// Whether some of the needed readings could not be read.
    pub(super) is_incomplete: bool,
}

/// The readings in documents, by the topic and field of their series.
type Found<'a> = BTreeMap<String, BTreeMap<&'a str, Vec<Reading>>>;

struct Search<'a, 'b> {
    tables: &'a mut Tables<'b>,
    state: &'a State,
    rows_left: i64,
}

/// Consecutive documents, of which those of some series' topics are needed.
struct IdRange<'a> {
    first: i64,
    last: i64,
    topics: BTreeSet<&'a str>,
}

/// Fills in the neighbours of each lookup.
pub(super) fn read(
    tables: &mut Tables<'_>,
    state: &State,
    lookups: &mut [Lookup<'_>],
) -> Result<(), Error> {
    let mut lookups: Vec<_> = lookups
        .iter_mut()
        .filter(|lookup| !lookup.successors.is_empty() || !lookup.ranges.is_empty())
        .collect();
    if lookups.is_empty() {
        return Ok(());
    }
    let mut search = Search {
        tables,
        state,
        rows_left: SEARCHED_ROWS_MAX,
    };
    search.read_uncounted(&mut lookups)?;
    search.read_marked(&mut lookups)?;
    search.read_deleted(&mut lookups)?;
    search.rows_left = SEARCHED_ROWS_MAX;
    search.read_rollups(&mut lookups)?;

    let mut found = nothing_found(&lookups);
    // Recent documents are the most likely to matter, so they are read first.
    for range in id_ranges(&lookups).iter().rev() {
        search.read_documents(range, &mut found)?;
    }
    for readings in found.values_mut().flat_map(BTreeMap::values_mut) {
        readings.sort_by_key(|reading| reading.time);
    }
    for lookup in &mut lookups {
        if let Some(readings) = found
            .get(lookup.topic)
            .and_then(|fields| fields.get(lookup.field))
        {
            lookup.add_documents(readings);
        }
    }
    remove_deleted(tables, &mut lookups)
}

/// Removes the deleted readings that still end a rollup or a series, because that rollup could not be
/// computed again.
fn remove_deleted(tables: &mut Tables<'_>, lookups: &mut [&mut Lookup<'_>]) -> Result<(), Error> {
    let ids = lookups.iter().flat_map(|own| &own.missing_ids).copied();
    let missing = MissingDocuments::among(tables, ids.collect())?;
    for lookup in lookups {
        lookup.missing_ids.retain(|id| missing.contains(*id));
        lookup.neighbours.retain(|own| !missing.is_deleted(own.id));
    }
    Ok(())
}

/// Returns for each lookup whether its two readings are still stored, and none of its series has
/// arrived between them. This needs no rollups.
pub(super) fn are_consecutive(
    tables: &mut Tables<'_>,
    state: &State,
    pairs: Vec<(Lookup<'_>, [Reading; 2])>,
) -> Result<Vec<bool>, Error> {
    let mut search = Search {
        tables,
        state,
        rows_left: SEARCHED_ROWS_MAX,
    };
    let mut results = Vec::new();
    for (mut lookup, [one, other]) in pairs {
        let range = IdRange {
            first: one.id.min(other.id),
            last: one.id.max(other.id),
            topics: BTreeSet::from([lookup.topic]),
        };
        let mut found = nothing_found(&[&mut lookup]);
        search.read_documents(&range, &mut found)?;
        let readings = found.values().flat_map(BTreeMap::values).flatten();
        results.push(readings.map(|own| own.id).eq([range.first, range.last]));
    }
    Ok(results)
}

fn nothing_found<'a>(lookups: &[&mut Lookup<'a>]) -> Found<'a> {
    let mut found = Found::new();
    for lookup in lookups {
        let fields = found.entry(lookup.topic.to_owned()).or_default();
        fields.insert(lookup.field, Vec::new());
    }
    found
}

impl<'a> Lookup<'a> {
    pub(super) fn new(topic: &'a str, field: &'a str, series: i64) -> Self {
        Self {
            topic,
            field,
            series,
            successors: Vec::new(),
            ranges: BTreeSet::new(),
            first_span_id: None,
            rollups: Vec::new(),
            resolution: Resolution::Day,
            neighbours: Vec::new(),
            missing_ids: Vec::new(),
            is_incomplete: false,
        }
    }

    /// Asks for the first reading after `time`, unless it is later than `until`.
    pub(super) fn want_successor(&mut self, time: i64, until: i64) {
        self.successors.push((time, until));
    }

    pub(super) fn want_all(&mut self, from: i64, to: i64) {
        self.ranges.insert((from, to));
    }

    /// Asks for all readings of a stored run.
    pub(super) fn want_span(&mut self, span: &Span, deleted_ids: &[i64]) {
        self.want_all(span.first.time, span.last.time);
        let ids = span
            .readings_out_of_range()
            .map(|reading| reading.id)
            .filter(|id| !deleted_ids.contains(id));
        self.first_span_id = ids.chain(self.first_span_id).min();
    }

    /// Whether the neighbours include a reading, or the one that it repeats. Repeats are in no rollup.
    pub(super) fn has_found(&self, reading: Reading) -> bool {
        self.neighbours.iter().any(|found| {
            Reading {
                id: reading.id,
                ..*found
            } == reading
        })
    }

    fn earliest(&self) -> i64 {
        let wanted = self.successors.iter().chain(&self.ranges);
        wanted.map(|(from, _)| *from).min().unwrap_or(0)
    }

    fn latest(&self) -> i64 {
        let wanted = self.successors.iter().chain(&self.ranges);
        wanted.map(|(_, to)| *to).max().unwrap_or(0)
    }

    /// Returns the lowest id that a needed reading can have, because readings that arrived earlier
    /// are sorted before the needed time.
    fn first_id(&self) -> i64 {
        (self.earliest() - CLOCK_AHEAD_MS_MAX).saturating_mul(1000)
    }

    /// Chooses the resolution, and returns the starts of the first and last period to search.
    fn plan(&mut self, latest: Reading, state: &State) -> (i64, i64) {
        let from = self.earliest();
        let to = self.latest().min(latest.time).max(from);
        let usable = Resolution::ALL.into_iter().find(|resolution| {
            resolution.select(state.details.deleted_before) <= from
                && (to - from) / resolution.milliseconds() < PERIODS_MAX
        });
        self.is_incomplete |= usable.is_none();
        self.resolution = usable.unwrap_or(Resolution::Day);
        self.neighbours.push(latest);
        // The last step of the search removes it if its document exists.
        self.missing_ids.push(latest.id);
        (
            self.resolution.period_start(from),
            self.resolution.period_start(to),
        )
    }

    /// Selects the needed rollups from those of the series, which are sorted by time.
    fn add_rollups(&mut self, rollups: &[Summary]) {
        let ending_by = |time: i64| rollups.partition_point(|rollup| rollup.time() <= time);
        let starting_by = |time: i64| {
            rollups.partition_point(|rollup| self.resolution.period_start(rollup.time()) <= time)
        };
        let mut indexes = BTreeSet::new();
        for &(time, until) in &self.successors {
            indexes.extend((ending_by(time)..starting_by(until)).next());
        }
        for &(from, to) in &self.ranges {
            indexes.extend(ending_by(from - 1)..starting_by(to));
        }
        for rollup in indexes.into_iter().filter_map(|index| rollups.get(index)) {
            self.neighbours.push(rollup.last);
            if rollup.count > 1 {
                self.rollups.push(*rollup);
            }
        }
    }

    /// Takes the readings of the needed rollups from those of the series, which are sorted by time.
    fn add_documents(&mut self, readings: &[Reading]) {
        for rollup in &self.rollups {
            let start = self.resolution.period_start(rollup.time());
            let from = readings.partition_point(|reading| reading.time < start);
            let to = readings.partition_point(|reading| reading.time <= rollup.time());
            let own = readings.get(from..to).unwrap_or_default();
            self.is_incomplete |= (own.len() as u64) < rollup.count.cast_unsigned();
            if own.iter().all(|reading| reading.id != rollup.last.id) {
                self.missing_ids.push(rollup.last.id);
            }
            self.neighbours.extend(own);
        }
    }
}

/// Returns the latest readings of one or more series, by their numbers.
pub(super) fn read_latest(
    tables: &mut Tables<'_>,
    numbers: impl Iterator<Item = i64>,
) -> Result<HashMap<i64, Reading>, Error> {
    let select = format!(
        "SELECT {LATEST_SELECT_LIST}, series FROM {} WHERE series IN ({})",
        tables.series,
        sql_list(numbers)
    );
    let mut latest = HashMap::new();
    tables.db.select(&select, None, &mut |row| {
        latest.insert(
            row.integer(LATEST_COLUMNS)?,
            tables::reading_from_row(row, 0)?,
        );
        Ok(())
    })?;
    Ok(latest)
}

impl Search<'_, '_> {
    /// Searches the documents that alerts have evaluated, and that no rollup includes yet.
    fn read_uncounted(&mut self, lookups: &mut [&mut Lookup<'_>]) -> Result<(), Error> {
        let checked_id = self.state.alerts().map_or(0, |alerts| alerts.checked_id);
        self.read_by_arrival(lookups, self.state.counted_id + 1..=checked_id)
    }

    /// Searches the documents that were left out of the rollups for lack of disk space.
    fn read_marked(&mut self, lookups: &mut [&mut Lookup<'_>]) -> Result<(), Error> {
        let mut range = None;
        let mut affected = Vec::new();
        for lookup in lookups {
            if let Some(marked) = self.state.marked_since(lookup.topic, lookup.earliest()) {
                range = Some(marked);
                affected.push(&mut **lookup);
            }
        }
        let Some(range) = range else {
            return Ok(());
        };
        let first_kept_id = tables::first_id(self.tables)?;
        for lookup in &mut affected {
            lookup.is_incomplete |=
                first_kept_id > lookup.first_id().max(range.first_id.cast_signed());
        }
        self.read_by_arrival(&mut affected, range.first_id..=range.last_id)
    }

    /// Searches the documents whose rollups a deletion of series has removed.
    fn read_deleted(&mut self, lookups: &mut [&mut Lookup<'_>]) -> Result<(), Error> {
        let deletions = self.state.details.deletions.iter();
        let selectors = deletions
            .map(Selection::parse)
            .collect::<Result<Vec<_>, _>>()?;
        let mut last_id = 0;
        let mut affected = Vec::new();
        let mut first_ids = Vec::new();
        for lookup in lookups {
            let own: Vec<_> = selectors
                .iter()
                .filter(|own| lookup.first_id() <= own.selection.last_id.cast_signed())
                .filter(|own| {
                    own.overlaps(
                        lookup.topic,
                        lookup.field,
                        lookup.earliest(),
                        lookup.latest(),
                    )
                })
                .map(|own| own.selection)
                .collect();
            if let (Some(first), Some(last)) = (own.first(), own.last()) {
                last_id = last_id.max(last.last_id);
                // The earliest document that has no rollup and is likely to be needed.
                let arrival_id = lookup.earliest().saturating_mul(1000);
                let first_id = arrival_id
                    .max(first.first_id.cast_signed())
                    .min(lookup.first_span_id.unwrap_or(i64::MAX));
                first_ids.push((first_id <= last.last_id.cast_signed()).then_some(first_id));
                affected.push(&mut **lookup);
            }
        }
        if affected.is_empty() {
            return Ok(());
        }
        let first_kept_id = tables::first_id(self.tables)?;
        for (lookup, first_id) in affected.iter_mut().zip(first_ids) {
            lookup.is_incomplete |= first_id.is_some_and(|id| id < first_kept_id);
        }
        self.read_by_arrival(&mut affected, 0..=last_id)
    }

    /// Adds the readings in a range of documents that are not earlier than the needed ones.
    fn read_by_arrival(
        &mut self,
        lookups: &mut [&mut Lookup<'_>],
        ids: RangeInclusive<u64>,
    ) -> Result<(), Error> {
        let first_id = lookups.iter().map(|lookup| lookup.first_id()).min();
        let range = IdRange {
            first: first_id.unwrap_or(0).max(ids.start().cast_signed()),
            last: ids.end().cast_signed(),
            topics: lookups.iter().map(|lookup| lookup.topic).collect(),
        };
        if range.first > range.last {
            return Ok(());
        }
        let mut found = nothing_found(lookups);
        let skipped_id = self.read_documents(&range, &mut found)?;
        for lookup in lookups {
            lookup.is_incomplete |= skipped_id >= Some(lookup.first_id());
            let earliest = lookup.earliest();
            let readings = found
                .get(lookup.topic)
                .and_then(|fields| fields.get(lookup.field));
            lookup.neighbours.extend(
                readings
                    .into_iter()
                    .flatten()
                    .filter(|own| own.time >= earliest),
            );
        }
        Ok(())
    }

    /// Reads the rollups, with one statement for all series that need the same periods.
    fn read_rollups(&mut self, lookups: &mut [&mut Lookup<'_>]) -> Result<(), Error> {
        let latest = read_latest(self.tables, lookups.iter().map(|lookup| lookup.series))?;
        let mut groups = BTreeMap::new();
        for lookup in lookups {
            if let Some(latest) = latest.get(&lookup.series) {
                let (first, last) = lookup.plan(*latest, self.state);
                let length = lookup.resolution.milliseconds();
                let (_, group) = groups
                    .entry(((last - first) / length + 1, first, length))
                    .or_insert_with(|| (lookup.resolution, Vec::new()));
                group.push(lookup);
            }
        }

        for ((count, first, length), (resolution, group)) in groups {
            let rows: i64 = group.iter().map(|_| count).sum();
            self.rows_left -= rows.max(SEARCH_ROWS_MIN);
            let mut rollups: HashMap<i64, Vec<Summary>> = HashMap::new();
            if self.rows_left >= 0 {
                let select = format!(
                    "SELECT {SUMMARY_SELECT_LIST}, series FROM {} WHERE time IN ({}) \
                     AND series IN ({}) ORDER BY time",
                    self.tables.rollups(resolution),
                    sql_list((0..count).map(|index| first + index * length)),
                    sql_list(group.iter().map(|lookup| lookup.series))
                );
                self.tables.db.select(&select, None, &mut |row| {
                    let own = rollups.entry(row.integer(SUMMARY_COLUMNS)?).or_default();
                    own.push(tables::summary_from_row(row)?);
                    Ok(())
                })?;
            }
            for lookup in group {
                lookup.is_incomplete |= self.rows_left < 0;
                if let Some(rollups) = rollups.get(&lookup.series) {
                    lookup.add_rollups(rollups);
                }
            }
        }
        Ok(())
    }

    /// Reads a range of documents, or as much of its end as the limit allows. Returns the highest id
    /// that it may have skipped.
    fn read_documents(
        &mut self,
        range: &IdRange<'_>,
        found: &mut Found<'_>,
    ) -> Result<Option<i64>, Error> {
        if self.rows_left <= 0 {
            return Ok(Some(range.last));
        }
        let IdRange { first, last, .. } = range;
        // Half of the limit is left for parsing.
        let select = format!(
            "SELECT count(*), coalesce(min(id) - 1, {last}) FROM (SELECT id FROM {} \
             WHERE id BETWEEN {first} AND {last} ORDER BY id DESC LIMIT {}) AS recent",
            self.tables.db.table(self.tables.name.as_str()),
            self.rows_left / 2
        );
        let last = last.cast_unsigned();
        let mut after = last;
        let mut skipped_id = None;
        self.tables.db.select(&select, None, &mut |row| {
            if row.integer(0)? == self.rows_left / 2 {
                skipped_id = Some(row.integer(1)?);
            }
            self.rows_left -= row.integer(0)?.max(SEARCH_ROWS_MIN);
            after = row.integer(1)?.cast_unsigned();
            Ok(())
        })?;

        let topics = range.published_topics(self.state);
        while after < last && self.rows_left > 0 {
            let (rows, end) = self
                .tables
                .read_documents(after, last, PAGE_ROWS, Some(&topics))?;
            for row in &rows {
                self.rows_left -= ((row.doc.len() / PARSED_BYTES_PER_ROW) as u64).cast_signed();
                add_readings(row, self.state, found);
            }
            after = end;
        }
        Ok(if after < last {
            Some(range.last)
        } else {
            skipped_id
        })
    }
}

impl IdRange<'_> {
    /// Returns the topics that the documents can have. A series' topic can end with a device.
    fn published_topics(&self, state: &State) -> Vec<&str> {
        let mut topics = self.topics.clone();
        if state.has_devices() {
            for topic in &self.topics {
                topics.extend(
                    topic
                        .match_indices('/')
                        .filter_map(|(end, _)| topic.get(..end)),
                );
            }
        }
        topics.into_iter().collect()
    }
}

/// Returns the ids of the needed rollups' documents, as sorted and disjoint ranges.
fn id_ranges<'a>(lookups: &[&mut Lookup<'a>]) -> Vec<IdRange<'a>> {
    let mut rollups = Vec::new();
    for lookup in lookups {
        rollups.extend(lookup.rollups.iter().map(|rollup| (rollup, lookup.topic)));
    }
    rollups.sort_by_key(|(rollup, _)| rollup.min_id);
    let mut ranges: Vec<IdRange<'a>> = Vec::new();
    for (rollup, topic) in rollups {
        match ranges.last_mut() {
            Some(range) if rollup.min_id <= range.last => {
                range.last = range.last.max(rollup.max_id);
                range.topics.insert(topic);
            }
            Some(_) | None => ranges.push(IdRange {
                first: rollup.min_id,
                last: rollup.max_id,
                topics: BTreeSet::from([topic]),
            }),
        }
    }
    ranges
}

fn add_readings(row: &Row, state: &State, found: &mut Found<'_>) {
    if repeats::is_marked(row, state) {
        return;
    }
    let Some(fields) = found.get_mut(&*readings::topic(row, state)) else {
        return;
    };
    for (wanted, readings) in fields {
        let mut first = None;
        let time = readings::visit_all(row, state, &mut String::new(), &mut |field, value| {
            if field == *wanted {
                first.get_or_insert(value);
            }
        });
        let id = row.id.cast_signed();
        readings.extend(first.map(|value| Reading { value, time, id }));
    }
}
