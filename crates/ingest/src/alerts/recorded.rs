//! Records in the journal the starts and ends of silences, which a restore cannot find in the
//! documents (ADR 0050).
//!
//! ```text
//! key := collection     value := JSON     of a `Catalogued` fact in the section "silences"
//! ```
//!
//! Only a restore reads these records, and checkpoints omit them.

use menzil_documents::Error;
use menzil_documents::series::alerts::{AlertState, RecordedSilence};
use menzil_model::{Fact, Name};
use serde::{Deserialize, Serialize};

use crate::writer::Target;

const SECTION: &str = "silences";
const SILENCES_PER_RECORD: usize = 256;

#[derive(Serialize, Deserialize)]
pub(crate) struct SilenceRecord {
    /// The number of the collection's backlog.
    pub(crate) backlog: u64,
    pub(crate) silences: Vec<RecordedSilence>,
}

impl SilenceRecord {
    /// Decodes a record. Returns `None` for any other fact.
    pub(crate) fn from_fact(fact: &Fact) -> Option<Self> {
        if let Fact::Catalogued { section, value, .. } = fact
            && section.as_bytes() == SECTION.as_bytes()
        {
            return serde_json::from_slice(value.as_ref()?).ok();
        }
        None
    }
}

/// Records the silences that have changed since the state `earlier`. Alerts must work on a full disk,
/// so a record for which the journal has no room is left out.
pub(super) fn record_silences(target: &Target<'_>, earlier: &AlertState) -> Result<(), Error> {
    let Target { ingest, shard, .. } = target;
    if !ingest.records_applied_rules() {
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
        let value = serde_json::to_vec(&record).unwrap_or_default();
        let required_bytes = (value.len() + Name::BYTES_MAX) as u64;
        let collection = target.backlog.collection.as_str();
        let fact = Fact::Catalogued {
            section: Name::from(SECTION),
            key: vec![Name::truncated_from(collection.as_bytes())],
            value: Some(value.into()),
        };
        ingest.with_journal(|| {
            shard.append_applied_rules(&ingest.node, &fact, Some(required_bytes))
        })?;
    }
    Ok(())
}
