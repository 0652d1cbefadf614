//! Selects the documents or series that a correction deletes, and counts them beforehand.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{Action, Bounds, STEP_ROWS_MAX};
use crate::Error;
use crate::control::QueryControl;
use crate::document::Row;
use crate::query::matcher::{DocumentMatcher, TopicMatcher};
use crate::series::tables::Tables;
use crate::series::{Resolution, Series, State, readings};
use crate::sink::pool::READ_TIMEOUT;

/// The limit on the texts of a selection together, which the journal records also on a full disk.
const TEXT_BYTES_MAX: usize = 16 << 10;
/// Beyond this number, the oldest recorded deletions are merged into one that selects every series.
const RECORDED_DELETIONS_MAX: usize = 64;

/// A preview fails if its filter takes this long for one document.
const DOCUMENT_TIME_MAX: Duration = Duration::from_secs(5);

/// The conditions of a deletion, all of which must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// An MQTT topic filter.
    pub topic: Option<String>,
    /// Whether the dots of a topic also count as slashes.
    pub has_routing_keys: bool,
    /// The field of a series.
    pub field: Option<String>,
    /// A MongoDB filter on documents, as JSON.
    pub filter: Option<String>,
    /// The earliest device time.
    pub from: Option<i64>,
    /// The device time at which the selection ends, which is not included.
    pub to: Option<i64>,
    /// The lowest id of a selected document.
    pub first_id: u64,
    /// The highest id of a selected document.
    pub last_id: u64,
}

/// What a correction would affect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    /// The documents that would be deleted or counted again.
    pub documents: u64,
    /// The series whose rollups would be deleted.
    pub series: u64,
}

/// A selection with its parsed filters.
pub(in crate::series) struct Selector<'a> {
    pub(in crate::series) selection: &'a Selection,
    topic: Option<TopicMatcher>,
    routing_key: Option<TopicMatcher>,
    filter: Option<DocumentMatcher>,
}

impl Selection {
    pub(in crate::series) fn parse(&self) -> Result<Selector<'_>, Error> {
        let mut selector = Selector {
            selection: self,
            topic: None,
            routing_key: None,
            filter: self
                .filter
                .as_deref()
                .map(DocumentMatcher::parse)
                .transpose()?,
        };
        if let Some(topic) = &self.topic {
            selector.topic = Some(TopicMatcher::parse(topic).ok_or_else(|| {
                Error::Invalid(format!(
                    "topic: {topic:?} is not an MQTT topic filter, such as \"site/+/temp\""
                ))
            })?);
            if self.has_routing_keys {
                selector.routing_key =
                    TopicMatcher::parse(&topic.replace('.', "/").replace('*', "+"));
            }
        }
        Ok(selector)
    }

    pub(super) fn times(&self) -> Bounds {
        Bounds {
            first: self.from.unwrap_or(0).max(0),
            last: self.to.unwrap_or(i64::MAX).saturating_sub(1),
        }
    }

    /// Calls `each` with the number of every series that has the selected topic and field.
    pub(super) fn for_each_series(
        &self,
        tables: &mut Tables<'_>,
        each: &mut dyn FnMut(i64),
    ) -> Result<(), Error> {
        let selector = self.parse()?;
        let select = format!("SELECT series, topic, field FROM {}", tables.series);
        tables.db.select(&select, None, &mut |row| {
            if selector.has_series(row.text(1)?, row.text(2)?) {
                each(row.integer(0)?);
            }
            Ok(())
        })
    }

    /// Adds this deletion of series to the recorded ones. `first_id` is the oldest stored document.
    pub(super) fn record_in(&self, deletions: &mut Vec<Self>, first_id: u64) {
        deletions.push(Self {
            first_id,
            ..self.clone()
        });
        // Each transaction reads the recorded deletions, so their text has a limit too.
        while (deletions.len() > RECORDED_DELETIONS_MAX
            || deletions.iter().map(Self::text_bytes).sum::<usize>() > TEXT_BYTES_MAX)
            && let [oldest, next, ..] = deletions.as_mut_slice()
        {
            *next = Self {
                from: oldest.from.min(next.from),
                to: oldest.to.zip(next.to).map(|(one, other)| one.max(other)),
                first_id: oldest.first_id,
                last_id: next.last_id,
                ..Self::default()
            };
            deletions.remove(0);
        }
    }

    fn text_bytes(&self) -> usize {
        let texts = [&self.topic, &self.field, &self.filter];
        texts.into_iter().flatten().map(String::len).sum()
    }

    fn validate(&self) -> Result<(), Error> {
        if self.text_bytes() > TEXT_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "the selection has more than {TEXT_BYTES_MAX} bytes: divide it into several requests"
            )));
        }
        if self.times().is_empty() {
            return Err(Error::Invalid("to must be later than from".to_owned()));
        }
        // The marks are not in the journal, so a restore would delete other documents.
        let filter = self.filter.as_deref().unwrap_or_default();
        if filter.contains(r#""_scattered_time""#) {
            return Err(Error::Invalid(
                "filter: a deletion cannot select by _scattered_time, because a backup does not \
                 have all of these marks: select by topic, time or another field"
                    .to_owned(),
            ));
        }
        Ok(())
    }
}

impl Selector<'_> {
    pub(super) fn has_series(&self, topic: &str, field: &str) -> bool {
        let wanted = self.selection.field.as_deref();
        wanted.is_none_or(|wanted| wanted == field) && self.has_topic(topic)
    }

    /// Whether a series has selected rollups between two times, which are both included.
    pub(in crate::series) fn overlaps(&self, topic: &str, field: &str, from: i64, to: i64) -> bool {
        let times = self.selection.times();
        times.first <= to && from <= times.last && self.has_series(topic, field)
    }

    pub(super) fn has_document(
        &self,
        row: &Row,
        state: &State,
        deadline: Option<Instant>,
    ) -> Result<bool, Error> {
        if !self.has_topic(&row.topic) && !self.has_topic(&readings::topic(row, state)) {
            return Ok(false);
        }
        if self.selection.from.is_some() || self.selection.to.is_some() {
            let time = readings::visit(row, state, &mut String::new(), &mut |_, _| {});
            let Bounds { first, last } = self.selection.times();
            if !(first..=last).contains(&time) {
                return Ok(false);
            }
        }
        match &self.filter {
            Some(filter) => filter.matches(&row.doc, deadline),
            None => Ok(true),
        }
    }

    fn has_topic(&self, topic: &str) -> bool {
        self.topic
            .as_ref()
            .is_none_or(|filter| filter.matches(topic))
            || self
                .routing_key
                .as_ref()
                .is_some_and(|filter| filter.matches(&topic.replace('.', "/")))
    }
}

impl Series<'_> {
    /// Validates an action and counts what it selects. It narrows the selection to the ids that it
    /// has found, so that the action cannot affect later documents.
    pub fn preview(self, action: &mut Action) -> Result<Preview, Error> {
        match action {
            Action::DeleteDocuments(selection) => self.preview_documents(selection),
            Action::DeleteSeries(selection) => self.preview_series(selection),
            Action::Rebuild(_) => self.read(Instant::now() + READ_TIMEOUT, |tables| {
                let mut preview = Preview {
                    documents: 0,
                    series: tables.existing_state()?.details.series_count,
                };
                let select = format!(
                    "SELECT count FROM {} WHERE name",
                    tables.db.table("_collections")
                );
                tables
                    .db
                    .select(&select, Some(&[self.name.as_str()]), &mut |row| {
                        preview.documents = row.integer(0)?.cast_unsigned();
                        Ok(())
                    })?;
                Ok(preview)
            }),
        }
    }

    fn preview_documents(self, selection: &mut Selection) -> Result<Preview, Error> {
        selection.validate()?;
        let selector = selection.parse()?;
        let (state, cursor) = self.read(Instant::now() + READ_TIMEOUT, |tables| {
            Ok((
                tables.state()?.unwrap_or_default(),
                tables.db.cursor(self.name)?,
            ))
        })?;
        let last_id = selection.last_id.min(cursor.last_id);
        let mut preview = Preview::default();
        let mut ids = Bounds::EMPTY;
        let mut after = 0;
        while after < last_id {
            QueryControl::current().check_not_stopped()?;
            let (rows, reached_id) = self.read(Instant::now() + READ_TIMEOUT, |tables| {
                tables.read_documents(after, last_id, STEP_ROWS_MAX, None)
            })?;
            after = reached_id;
            for row in &rows {
                if selector.has_document(row, &state, Some(Instant::now() + DOCUMENT_TIME_MAX))? {
                    preview.documents += 1;
                    ids.include(row.id.cast_signed());
                }
            }
        }
        selection.first_id = ids.first.cast_unsigned();
        selection.last_id = ids.last.cast_unsigned();
        Ok(preview)
    }

    fn preview_series(self, selection: &mut Selection) -> Result<Preview, Error> {
        selection.validate()?;
        let mut times = selection.from.into_iter().chain(selection.to);
        if times.any(|time| time % Resolution::QuarterHour.milliseconds() != 0) {
            return Err(Error::Invalid(
                "series are deleted by whole quarter hours: give from and to as times such as \
                 2026-12-27T06:15:00Z"
                    .to_owned(),
            ));
        }
        self.read(Instant::now() + READ_TIMEOUT, |tables| {
            tables.existing_state()?;
            selection.last_id = selection.last_id.min(tables.db.cursor(self.name)?.last_id);
            let mut preview = Preview::default();
            selection.for_each_series(tables, &mut |_| preview.series += 1)?;
            Ok(preview)
        })
    }
}
