//! Applies alerts to documents that the series have yet to count, as during a rebuild or a pause.
//!
//! Invariant: this changes no series, so their contents do not depend on when alerts are evaluated.

use std::collections::HashMap;

use super::evaluation::{Evaluator, Source};
use crate::Error;
use crate::document::Row;
use crate::series::arrivals::Arrival;
use crate::series::fold::TOPIC_BYTES_MAX;
use crate::series::summary::Reading;
use crate::series::tables::Tables;
use crate::series::{Series, State, readings};

/// The last arrivals of the devices in a range of uncounted documents.
pub struct RecentArrivals {
    /// The range begins after this id.
    pub(super) after_id: u64,
    last_id: u64,
    had_gap: bool,
    /// The arrivals by topic and field. The fields that no alert names share the empty name.
    pub(super) topics: HashMap<String, Vec<(String, Arrival)>>,
    /// Whether topics were left out, because there are more than the collection can have series.
    pub(super) has_overflowed: bool,
}

impl RecentArrivals {
    /// Returns an empty range that begins after an id.
    pub fn new(after_id: u64) -> Self {
        Self {
            after_id,
            last_id: after_id,
            had_gap: false,
            topics: HashMap::new(),
            has_overflowed: false,
        }
    }

    /// Returns the id at which the range ends.
    pub fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Whether uncounted documents have preceded the range.
    pub fn had_gap(&self) -> bool {
        self.had_gap
    }

    /// Extends the range by a page of documents, up to the id `until`.
    pub fn read_page(&mut self, series: Series<'_>, until: u64) -> Result<(), Error> {
        // Unlike a read, this transaction does not compete with queries for a connection.
        self.last_id = series.write_even_if_full(|tables, rows_max| {
            let state = tables.existing_state()?;
            self.had_gap |= state.counted_id < self.after_id;
            let after = self.last_id.max(state.counted_id);
            let (rows, last_id) = tables.read_documents(after, until, rows_max, None)?;
            for row in &rows {
                self.add(row, &state);
            }
            Ok(last_id)
        })?;
        Ok(())
    }

    fn add(&mut self, row: &Row, state: &State) {
        let topic = readings::topic(row, state);
        let (values, _) = named_values(row, state);
        if values.is_empty() || topic.len() > TOPIC_BYTES_MAX {
            return;
        }
        if self.topics.len() as u64 >= state.details.series_max
            && !self.topics.contains_key(&*topic)
        {
            self.has_overflowed = true;
            return;
        }
        let fields = self.topics.entry(topic.into_owned()).or_default();
        for (field, _) in values {
            fields.retain(|(own, _)| own != field);
            fields.push((field.to_owned(), Arrival::from_row(row)));
        }
    }
}

impl Series<'_> {
    /// Evaluates the limits for a page of uncounted documents, up to the id `until`.
    pub fn check_alerts(self, until: u64) -> Result<State, Error> {
        self.write_even_if_full(|tables, rows_max| {
            let before = tables.existing_state()?;
            let until = until.min(tables.db.cursor(self.name)?.last_id);
            let Some(alerts) = before.alerts().filter(|alerts| alerts.needs_check(until)) else {
                return Ok(before);
            };
            let after = alerts.checked_id.max(before.counted_id);
            let (rows, last_id) = tables.read_documents(after, until, rows_max, None)?;
            let mut state = evaluate(tables, &before, &rows)?;
            if let Some(alerts) = &mut state.details.alerts {
                alerts.checked_id = last_id;
            }
            tables.save_if_changed(&before, state)
        })
    }
}

fn evaluate(tables: &mut Tables<'_>, before: &State, rows: &[Row]) -> Result<State, Error> {
    let topics: Vec<_> = rows
        .iter()
        .map(|row| readings::topic(row, before))
        .collect();
    let mut evaluator = Evaluator::new(before);
    let mut positions = HashMap::new();
    let mut sources = Vec::new();
    for (row, topic) in rows.iter().zip(&topics) {
        let arrival = Arrival::from_row(row);
        let (values, time) = named_values(row, before);
        for (field, value) in values {
            let source = Source {
                topic,
                field,
                arrival: arrival.time,
                has_series: topic.len() <= TOPIC_BYTES_MAX,
            };
            let position = *positions.entry((topic, field)).or_insert(sources.len());
            match sources.get_mut(position) {
                Some(earlier) => *earlier = source,
                None => sources.push(source),
            }
            let id = arrival.id;
            evaluator.add(position, row, field, Reading { value, time, id });
        }
    }
    let mut state = before.clone();
    evaluator.flush(tables, &mut state, sources.into_iter())?;
    Ok(state)
}

/// Returns a document's values of the fields that alerts name, and their time. The empty name stands
/// for all other fields.
fn named_values<'a>(row: &Row, state: &'a State) -> (Vec<(&'a str, f64)>, i64) {
    let definitions = state.alerts().map_or(&[][..], |alerts| &alerts.definitions);
    let mut values: Vec<(&str, f64)> = Vec::new();
    let time = readings::visit_all(row, state, &mut String::new(), &mut |field, value| {
        let name = definitions
            .iter()
            .filter_map(|(_, own)| own.field.as_deref())
            .find(|name| *name == field)
            .unwrap_or_default();
        if values.iter().all(|(own, _)| *own != name) {
            values.push((name, value));
        }
    });
    (values, time)
}
