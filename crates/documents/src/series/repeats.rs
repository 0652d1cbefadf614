//! Finds repeats, which are documents with the device, time and readings of a recent document.
//!
//! A repeat gets the field `_repeat` before it is stored, and is then not counted. Cluster members,
//! backups and queries therefore agree on it, also after the first document has been deleted.
//! Alerts still see it, because a device whose clock has stopped may send nothing but repeats.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::num::NonZeroU64;

use serde::Deserialize;

use super::correction::Correction;
use super::tables::Tables;
use super::{Series, Settings, State, readings};
use crate::Error;
use crate::document::Row;

/// The number of recent documents with which a new one is compared.
const DOCUMENTS_MAX: usize = 200_000;

/// The limit on the size of the stored documents that are read at the start.
const LOADED_BYTES_MAX: i64 = 64 << 20;

const KEY: &str = r#""_repeat":"#;

/// The hashes of the readings in a collection's recent documents.
pub struct Repeats {
    /// Holds the settings with which documents are read.
    state: State,
    hasher: RandomState,
    hashes: HashSet<NonZeroU64>,
    /// What each recent document has added to `hashes`, the oldest first.
    recent: VecDeque<Option<NonZeroU64>>,
    /// A buffer for the path of a reading.
    path: String,
}

impl Repeats {
    /// Reads the collection's recent documents, without those that the `pending` corrections of a
    /// restore will delete. Those of deleted series are left out too, or else a device that sends
    /// only repeats would never get its series back.
    pub fn load(
        series: Series<'_>,
        settings: &Settings,
        pending: &[&Correction],
    ) -> Result<Self, Error> {
        let mut state = State::default();
        state.configure(settings);
        // Unlike a read, this transaction does not compete with queries for a connection.
        series.write_even_if_full(|tables, rows_max| {
            let mut repeats = Self {
                state: state.clone(),
                hasher: RandomState::new(),
                hashes: HashSet::new(),
                recent: VecDeque::new(),
                path: String::new(),
            };
            let stored = tables.state()?;
            let (mut after, last) = recent_ids(tables)?;
            while after < last {
                let (mut rows, reached_id) = tables.read_documents(after, last, rows_max, None)?;
                for correction in pending {
                    correction.remove_deleted(&mut rows)?;
                }
                if let Some(stored) = &stored {
                    remove_without_series(tables, &mut rows, &state, stored)?;
                }
                for row in &rows {
                    repeats.add(row);
                }
                after = reached_id;
            }
            Ok(repeats)
        })
    }

    /// Returns new rows with their repeats marked. If they are then not stored, discard `self`.
    pub fn mark<'a>(&mut self, rows: &'a [Row]) -> Cow<'a, [Row]> {
        let mut marked = Cow::Borrowed(rows);
        for (position, row) in rows.iter().enumerate() {
            if self.add(row)
                && let Some(members) = row.doc.strip_prefix('{')
                && let Some(repeat) = marked.to_mut().get_mut(position)
            {
                repeat.doc = format!("{{{KEY}true,{members}");
            }
        }
        marked
    }

    /// Remembers a document, and returns whether it is a repeat.
    fn add(&mut self, row: &Row) -> bool {
        // A sum does not depend on the order of the fields, which PostgreSQL changes.
        let mut sum = None;
        let time = readings::visit(row, &self.state, &mut self.path, &mut |field, value| {
            // Adding zero turns -0 into 0, as PostgreSQL does.
            let hash = self.hasher.hash_one((field, (value + 0.0).to_bits()));
            sum = Some(hash.wrapping_add(sum.unwrap_or(0)));
        });
        let topic = readings::topic(row, &self.state);
        let hash = sum.and_then(|sum| NonZeroU64::new(self.hasher.hash_one((topic, time, sum))));
        let is_known = hash.is_some_and(|hash| !self.hashes.insert(hash));

        self.recent.push_back(if is_known { None } else { hash });
        if self.recent.len() > DOCUMENTS_MAX
            && let Some(Some(oldest)) = self.recent.pop_front()
        {
            self.hashes.remove(&oldest);
        }
        // Without a device time, equal readings that arrive together are separate measurements.
        is_known && time != row.received_at.cast_signed()
    }
}

/// Whether a document was stored as a repeat.
pub(super) fn is_marked(row: &Row, state: &State) -> bool {
    #[derive(Deserialize)]
    struct Marked {
        #[serde(rename = "_repeat")]
        is_repeat: bool,
    }

    state.details.skips_repeats
        && row.doc.contains(KEY)
        && serde_json::from_str::<Marked>(&row.doc).is_ok_and(|marked| marked.is_repeat)
}

/// Removes the counted documents that lack a series for an alert.
fn remove_without_series(
    tables: &mut Tables<'_>,
    rows: &mut Vec<Row>,
    state: &State,
    stored: &State,
) -> Result<(), Error> {
    let Some(alerts) = stored.alerts() else {
        return Ok(());
    };
    let topics: BTreeSet<_> = rows.iter().map(|row| readings::topic(row, state)).collect();
    let keys: Vec<&str> = topics.iter().map(|topic| &**topic).collect();
    let select = format!("SELECT topic, field FROM {} WHERE topic", tables.series);
    let mut series: HashMap<String, HashSet<String>> = HashMap::new();
    tables.db.select(&select, Some(&keys), &mut |row| {
        series
            .entry(row.text(0)?.to_owned())
            .or_default()
            .insert(row.text(1)?.to_owned());
        Ok(())
    })?;
    drop(topics);
    let named: HashSet<_> = alerts
        .definitions()
        .filter_map(|own| own.field.as_deref())
        .collect();
    rows.retain(|row| {
        let fields = series.get(&*readings::topic(row, state));
        let mut has_series = true;
        readings::visit(row, state, &mut String::new(), &mut |field, _| {
            has_series &= fields.is_some_and(|own| own.contains(field) || !named.contains(field));
        });
        has_series || row.id > stored.counted_id
    });
    Ok(())
}

/// Returns the id after which the recent documents begin, and the id of the last one.
fn recent_ids(tables: &mut Tables<'_>) -> Result<(u64, u64), Error> {
    let table = tables.db.table(tables.name.as_str());
    let (_, size) = tables.document_sql();
    let select = format!("SELECT id, {size} FROM {table} ORDER BY id DESC LIMIT {DOCUMENTS_MAX}");
    let mut after = 0;
    let mut last = 0;
    let mut bytes = 0;
    tables.db.select(&select, None, &mut |row| {
        if bytes < LOADED_BYTES_MAX {
            let id = row.integer(0)?.cast_unsigned();
            after = id.saturating_sub(1);
            last = id.max(last);
            bytes += row.integer(1)?;
        }
        Ok(())
    })?;
    Ok((after, last))
}
