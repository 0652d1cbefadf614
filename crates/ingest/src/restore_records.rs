//! Records in the journal what a restore cannot derive from the messages: the starts and ends of
//! silences (ADR 0050), and the documents that got the field `_scattered_time`.
//!
//! ```text
//! key := collection     value := JSON     of a `Catalogued` fact in the section "silences" or "marks"
//! ```
//!
//! Only a restore reads these records, and checkpoints omit them. A collection must work on a full
//! disk, so a record for which the journal has no room is left out.

use menzil_documents::Error;
use menzil_documents::series::alerts::{AlertState, RecordedSilence};
use menzil_model::{Fact, Name};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::writer::Target;

const SILENCES_SECTION: &str = "silences";
const SILENCES_PER_RECORD: usize = 256;
const MARKS_SECTION: &str = "marks";
const MARKS_PER_RECORD: usize = 4096;

#[derive(Serialize, Deserialize)]
pub(crate) struct SilenceRecord {
    /// The number of the collection's backlog.
    pub(crate) backlog: u64,
    pub(crate) silences: Vec<RecordedSilence>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MarkRecord {
    /// The number of the collection's backlog.
    pub(crate) backlog: u64,
    /// The difference of each document's id from the previous one, starting from 0.
    steps: Vec<u64>,
}

impl SilenceRecord {
    /// Decodes a record. Returns `None` for any other fact.
    pub(crate) fn from_fact(fact: &Fact) -> Option<Self> {
        decode(fact, SILENCES_SECTION)
    }
}

impl MarkRecord {
    /// Decodes a record. Returns `None` for any other fact.
    pub(crate) fn from_fact(fact: &Fact) -> Option<Self> {
        decode(fact, MARKS_SECTION)
    }

    /// Returns the ids of the marked documents.
    pub(crate) fn ids(self) -> impl Iterator<Item = u64> {
        self.steps.into_iter().scan(0, |id: &mut u64, step| {
            *id = id.saturating_add(step);
            Some(*id)
        })
    }
}

/// Records the silences that have changed since the state `earlier`.
pub(crate) fn record_silences(target: &Target<'_>, earlier: &AlertState) -> Result<(), Error> {
    if !target.ingest.records_applied_rules() {
        return Ok(());
    }
    let mut silences = target
        .series()?
        .changed_silences(earlier)?
        .into_iter()
        .peekable();
    while silences.peek().is_some() {
        let record = SilenceRecord {
            backlog: target.backlog.id.number(),
            silences: silences.by_ref().take(SILENCES_PER_RECORD).collect(),
        };
        append(target, SILENCES_SECTION, &record)?;
    }
    Ok(())
}

/// Records that the documents of these ascending ids were stored with `_scattered_time`.
pub(crate) fn record_marks(target: &Target<'_>, ids: &[u64]) -> Result<(), Error> {
    if ids.is_empty() || !target.ingest.records_applied_rules() {
        return Ok(());
    }
    for ids in ids.chunks(MARKS_PER_RECORD) {
        let previous_ids = [&0].into_iter().chain(ids);
        let record = MarkRecord {
            backlog: target.backlog.id.number(),
            steps: ids
                .iter()
                .zip(previous_ids)
                .map(|(id, previous)| id - previous)
                .collect(),
        };
        append(target, MARKS_SECTION, &record)?;
    }
    Ok(())
}

fn append(
    target: &Target<'_>,
    section: &'static str,
    record: &impl Serialize,
) -> Result<(), Error> {
    let Target { ingest, shard, .. } = target;
    let value = serde_json::to_vec(record).unwrap_or_default();
    let required_bytes = (value.len() + Name::BYTES_MAX) as u64;
    let collection = target.backlog.collection.as_str();
    let fact = Fact::Catalogued {
        section: Name::from(section),
        key: vec![Name::truncated_from(collection.as_bytes())],
        value: Some(value.into()),
    };
    ingest
        .with_journal(|| shard.append_applied_rules(&ingest.node, &fact, Some(required_bytes)))
        .map(drop)
}

fn decode<T: DeserializeOwned>(fact: &Fact, own_section: &str) -> Option<T> {
    if let Fact::Catalogued { section, value, .. } = fact
        && section.as_bytes() == own_section.as_bytes()
    {
        return serde_json::from_slice(value.as_ref()?).ok();
    }
    None
}
