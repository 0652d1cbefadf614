//! Records in the journal which ingest rules a collection's writer applies, so that a restore can
//! make the same documents and rollups from the journal's messages (ADR 0023).
//!
//! ```text
//! key := collection     value := JSON     of a `Catalogued` fact in the section "applied-rules"
//! ```
//!
//! Only a restore reads these records, and checkpoints omit them.
//!
//! Invariant: unless the journal has no room for it, a record is committed before its rules store,
//! count or delete anything.

use menzil_base::config::IngestRule;
use menzil_core::{Shard, feature_level};
use menzil_documents::Error;
use menzil_documents::series::Progress;
use menzil_documents::series::correction::{Correction, CorrectionId};
use menzil_documents::sink::Cursor;
use menzil_model::{CollectionName, Fact, Map, Name, QueueId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::Ingest;
use crate::cluster::not_leader;
use crate::rules::alerts::AlertScopes;
use crate::writer::Target;

const SECTION: &str = "applied-rules";

/// The limit on the size of a record.
const RECORD_BYTES_MAX: usize = 1 << 20;
/// A change of rules up to this size is recorded on a full disk too, in the reserved space.
const RESERVED_BYTES_MAX: usize = 4096;
/// The same for a record with a correction.
const CORRECTION_RESERVED_BYTES_MAX: usize = 64 << 10;

/// The start of a writer, a change of its rules, or the end of a correction.
#[derive(Serialize, Deserialize)]
pub(crate) struct AppliedRules {
    /// The number of the collection's backlog.
    pub(crate) backlog: u64,
    /// The rules apply to the backlog's entries after this sequence.
    pub(crate) sequence: u64,
    /// The time of the record, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    pub(crate) rules: Vec<IngestRule>,
    /// These depend on exchanges and bindings, which a restore does not know.
    #[serde(default, skip_serializing_if = "AlertScopes::is_empty")]
    pub(crate) alert_scopes: AlertScopes,
    /// The rules that applied until now, or `None` at the start of a writer.
    pub(crate) previous: Option<Vec<IngestRule>>,
    /// What the earlier rules have counted and deleted.
    pub(crate) progress: Progress,
    /// The last correction that `progress` includes.
    #[serde(default)]
    pub(crate) correction_id: CorrectionId,
    /// That correction, unless this writer has already recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) correction: Option<Correction>,
}

/// Writes the records of one collection.
#[derive(Default)]
pub(crate) struct RuleRecorder {
    recorded: Option<Vec<IngestRule>>,
    alert_scopes: AlertScopes,
    pub(crate) correction_id: CorrectionId,
}

/// The rules that the writers of a virtual host apply, by backlog. A backlog is absent while its
/// rules are being recorded, so that a backup never gets rules that its checkpoint has outdated.
pub(crate) type RulesInUse = Mutex<Map<QueueId, Vec<IngestRule>>>;

impl AppliedRules {
    /// Whether the writer must wait for the record's commit. A start that cannot change stored data
    /// need not, because reading a batch also waits.
    fn needs_commit(&self) -> bool {
        let can_change_data = !self.rules.is_empty() || self.progress.has_series();
        self.previous.is_some()
            || self.correction.is_some()
            || (self.sequence > 0 && can_change_data)
    }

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

impl RuleRecorder {
    /// Records the target's rules and last correction if they have changed, and returns whether it
    /// did. Call it before applying the rules, and after the correction.
    pub(crate) fn record(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
        correction: Option<&Correction>,
    ) -> Result<bool, Error> {
        let correction_id = correction.map_or_default(|last| last.id);
        let rules = || target.rules.affecting_contents();
        let alert_scopes = target.rules.alert_scopes(target.shard);
        let is_recorded = correction_id == self.correction_id
            && alert_scopes == self.alert_scopes
            && self
                .recorded
                .as_ref()
                .is_some_and(|recorded| rules().eq(recorded));
        if is_recorded || !target.ingest.records_applied_rules() {
            return Ok(false);
        }
        if let Some(leader) = target.leader
            && self.recorded.is_some()
        {
            // The next leader must find the progress that the record describes.
            leader.wait_until_sent(&target.backlog.collection);
        }
        let record = AppliedRules {
            backlog: target.backlog.id.number(),
            sequence: cursor.sequence,
            time_ms: target.now_ms(),
            rules: rules().cloned().collect(),
            alert_scopes,
            previous: self.recorded.clone(),
            progress: target.series()?.progress()?,
            correction_id,
            correction: correction
                .filter(|last| last.id != self.correction_id)
                .cloned(),
        };
        let value = serde_json::to_vec(&record).unwrap_or_default();
        target.rules_in_use.lock().remove(&target.backlog.id);
        if value.len() > RECORD_BYTES_MAX {
            target.warn(
                "the collection's ingest rules are too large to be recorded, so a restore may \
                 apply earlier rules: take a new backup",
            );
        } else if !append(target, &record, value)? {
            // Retention must work on a full disk, so the writer continues and tries again later.
            return Ok(false);
        }
        self.recorded = Some(record.rules.clone());
        self.alert_scopes = record.alert_scopes;
        self.correction_id = correction_id;
        target
            .rules_in_use
            .lock()
            .insert(target.backlog.id, record.rules);
        Ok(true)
    }
}

impl Ingest {
    /// Whether every node that can write a collection records its rules. Collections in PostgreSQL
    /// are not restored from the journal, and need no records.
    pub(crate) fn records_applied_rules(&self) -> bool {
        self.store.is_sqlite()
            && self.node.catalog.read().feature_level() >= feature_level::RELEASE_0_4
    }

    /// Returns the rules that a collection's writer applies, if it runs on this node and has
    /// recorded them. The catalog and the settings can have rules that no writer ever applies.
    pub(crate) fn rules_in_use(
        &self,
        vhost: &Name,
        collection: &CollectionName,
    ) -> Option<Vec<IngestRule>> {
        let shard = self.node.shards.get(vhost.as_bytes())?;
        if shard.commit_progress.has_ended() {
            return None;
        }
        let backlogs = shard.inspect(Shard::backlogs);
        let backlog = backlogs
            .iter()
            .find(|backlog| backlog.collection == *collection)?;
        self.feeder(&shard)?
            .rules_in_use
            .lock()
            .get(&backlog.id)
            .cloned()
    }
}

/// Appends a record, whose encoding is `value`. Returns false if the journal has no room.
fn append(target: &Target<'_>, record: &AppliedRules, value: Vec<u8>) -> Result<bool, Error> {
    let Target { ingest, shard, .. } = target;
    let uses_reserve = if record.correction.is_some() {
        value.len() <= CORRECTION_RESERVED_BYTES_MAX
    } else {
        record.previous.is_some() && value.len() <= RESERVED_BYTES_MAX
    };
    let required_bytes = (!uses_reserve).then_some((value.len() + Name::BYTES_MAX) as u64);
    let collection = target.backlog.collection.as_str();
    let fact = Fact::Catalogued {
        section: Name::from(SECTION),
        key: vec![Name::truncated_from(collection.as_bytes())],
        value: Some(value.into()),
    };
    ingest.with_journal(|| {
        let is_appended = shard.append_applied_rules(&ingest.node, &fact, required_bytes);
        if is_appended && record.needs_commit() {
            ingest
                .node
                .log
                .sync_blocking(&shard.commit_progress)
                .map_err(|_| not_leader())?;
        }
        Ok(is_appended)
    })?
}
