//! Repeats in a restore what the ingest rules of a collection did on the server.
//!
//! The journal has a record for each change of the rules that the collection's writer applied. The
//! backup also has the rules that it *observed* in each round. These are less exact, and are used
//! only where no record applies, such as in a backup of release 0.3.0.

use std::collections::BTreeSet;

use menzil_base::config::IngestRule;
use menzil_documents::Error;
use menzil_documents::document::Row;
use menzil_documents::series::Series;
use menzil_documents::series::alerts::RecordedSilence;
use menzil_documents::series::correction::{Correction, CorrectionId, Run};
use menzil_journal::{Disk, OsDisk};

use super::backlogs::Backlog;
use super::saved::Saved;
use crate::applied_rules::AppliedRules;
use crate::rules::Rules;
use crate::rules::alerts::{AlertScopes, scopes_of};
use crate::series::budget::updates_within;

/// Counting may take the free disk space divided by this. The other collections and the restored
/// server's `disk_free_limit` need the rest.
const FREE_SPACE_DIVISOR: u64 = 16;

/// What the backup's journal says about the writer of one collection.
#[derive(Default)]
pub(super) struct WriterRecords {
    records: Vec<Record>,
    /// The changes of silences before the restore point, with the index of their record.
    pub(super) silences: Vec<(u64, Vec<RecordedSilence>)>,
    /// The documents that were stored with the field `_scattered_time`.
    pub(super) marked_ids: BTreeSet<u64>,
    /// The last entry that is known to have been stored at the restore point.
    stored_sequence: u64,
    /// The same at the end of the backup.
    final_stored_sequence: u64,
    /// The index of the shard's last record in the backup.
    pub(super) end_index: u64,
}

struct Record {
    index: u64,
    applied: AppliedRules,
    precedes_restore_point: bool,
    /// Whether the server's database had lost documents. The restore does not repeat that loss.
    follows_loss: bool,
}

/// Rules that the backup has observed.
struct Observed {
    since_ms: u64,
    /// Whether the server recorded its rules in the journal at that time.
    has_records: bool,
    rules: Rules,
}

/// The rules of one collection over time.
pub(super) struct History<'a> {
    writer: &'a WriterRecords,
    /// The rules before the first record, if they are known exactly.
    initial: Option<Rules>,
    observed: Vec<Observed>,
    /// The rules of each record.
    recorded: Vec<Rules>,
    /// The rules for the entries that the server had not stored when the backup ended, if they are
    /// newer than the last record.
    pending: Option<Rules>,
    no_rules: Rules,
    /// The last correction that the snapshot includes.
    correction: Option<&'a Run>,
    /// The index of the shard's last record when the snapshot began.
    snapshot_index: u64,
    /// The id and the arrival time of the last document that was stored at the restore point.
    stored_id: u64,
    stored_at_ms: u64,
    /// The number and the size of the restored documents that follow it.
    waiting_documents: u64,
    waiting_bytes: u64,
}

impl WriterRecords {
    pub(super) fn add_rules(
        &mut self,
        index: u64,
        mut applied: AppliedRules,
        precedes_restore_point: bool,
    ) {
        let follows_loss = applied.sequence < self.final_stored_sequence;
        applied.sequence = applied.sequence.max(self.final_stored_sequence);
        self.mark_stored(applied.sequence, precedes_restore_point);
        self.records.push(Record {
            index,
            applied,
            precedes_restore_point,
            follows_loss,
        });
    }

    pub(super) fn mark_stored(&mut self, sequence: u64, precedes_restore_point: bool) {
        self.final_stored_sequence = self.final_stored_sequence.max(sequence);
        if precedes_restore_point {
            self.stored_sequence = self.final_stored_sequence;
        }
    }
}

impl<'a> History<'a> {
    pub(super) fn new(backlog: &'a Backlog, saved: &'a Saved) -> Self {
        let writer = &backlog.writer;
        let snapshot = backlog.snapshot(saved);
        let parse = |rules: &[IngestRule]| Rules::new(rules, &backlog.key.collection);
        let observed = || saved.rule_changes(&backlog.key);

        let first_rules = writer
            .records
            .first()
            .and_then(|record| record.applied.previous.as_ref())
            .or_else(|| snapshot?.rules.as_ref());

        let known_index = writer
            .records
            .last()
            .map(|record| record.index)
            .or_else(|| Some(snapshot?.began));
        let deletion_index = backlog.after_restore_point.deletion_index;
        let end_index = deletion_index.map_or(writer.end_index, |index| index - 1);
        let later_indexes = known_index.unwrap_or(0)..=end_index;
        let pending = observed()
            .filter(|change| {
                change
                    .seen
                    .is_some_and(|seen| later_indexes.contains(&seen))
            })
            .max_by_key(|change| change.seen);
        Self {
            writer,
            initial: first_rules.map(|rules| parse(rules)),
            observed: observed()
                .map(|change| Observed {
                    since_ms: change.since_ms,
                    has_records: change.seen.is_some(),
                    rules: parse(&change.rules),
                })
                .collect(),
            recorded: writer
                .records
                .iter()
                .map(|record| parse(&record.applied.rules))
                .collect(),
            pending: pending.map(|change| parse(&change.rules)),
            no_rules: parse(&[]),
            correction: snapshot.and_then(|snapshot| snapshot.correction.as_deref()),
            snapshot_index: snapshot.map_or(0, |snapshot| snapshot.began),
            stored_id: snapshot.map_or(0, |snapshot| snapshot.last_id),
            stored_at_ms: 0,
            waiting_documents: 0,
            waiting_bytes: 0,
        }
    }

    /// Returns the rules that make the documents of an entry. Their record can follow the restore
    /// point, if the entry was still waiting then.
    ///
    /// Returns `None` if the entry waited for rules that have no record. The restored server must
    /// store it and record its rules, so that a later restore of that server has the same documents.
    pub(super) fn rules_of(&self, sequence: u64, received_at: u64) -> Option<&Rules> {
        let rules = self.last_rules_before(sequence, received_at);
        if sequence > self.writer.final_stored_sequence
            && let Some(pending) = &self.pending
            && pending.affecting_contents().ne(rules.affecting_contents())
        {
            return None;
        }
        Some(rules)
    }

    fn last_rules_before(&self, sequence: u64, received_at: u64) -> &Rules {
        let records = &self.writer.records;
        let earlier = records.partition_point(|record| record.applied.sequence < sequence);
        self.recorded_rules(earlier, received_at)
            .unwrap_or_else(|| {
                // The rules from the start of the backup have the time 0.
                let applies = |observed: &&Observed| {
                    observed.since_ms == 0
                        || (!observed.has_records && observed.since_ms <= received_at)
                };
                self.observed
                    .iter()
                    .rfind(applies)
                    .map_or(&self.no_rules, |observed| &observed.rules)
            })
    }

    /// Returns the rules after the first `count` records. Returns `None` if they are unknown, or if
    /// a release that writes no records had taken over by `time_ms`.
    fn recorded_rules(&self, count: usize, time_ms: u64) -> Option<&Rules> {
        let records = &self.writer.records;
        let (rules, since_ms) = match count.checked_sub(1) {
            Some(last) => (self.recorded.get(last)?, records.get(last)?.applied.time_ms),
            None => (self.initial.as_ref()?, 0),
        };
        let has_same_writer = records
            .get(count)
            .is_some_and(|next| next.applied.previous.is_some());
        let is_replaced = !has_same_writer
            && self.observed.iter().any(|observed| {
                !observed.has_records && (since_ms + 1..=time_ms).contains(&observed.since_ms)
            });
        (!is_replaced).then_some(rules)
    }

    /// Whether the server stored a document with the field `_scattered_time`.
    pub(super) fn was_marked(&self, row: &Row) -> bool {
        self.writer.marked_ids.contains(&row.id)
    }

    /// Accounts for a document that was made from the entry with this sequence.
    pub(super) fn add_document(&mut self, sequence: u64, row: &Row) {
        if sequence <= self.writer.stored_sequence {
            self.stored_id = row.id;
            self.stored_at_ms = row.received_at;
        } else {
            self.waiting_documents += 1;
            self.waiting_bytes += row.doc.len() as u64;
        }
    }

    /// Returns the corrections that the journal records before the restore point, in their order.
    pub(super) fn corrections(&self) -> Vec<&'a Correction> {
        let records = self.writer.records.iter();
        let mut corrections: Vec<_> = records
            .filter(|record| record.precedes_restore_point && !record.follows_loss)
            .filter_map(|record| record.applied.correction.as_ref())
            .collect();
        corrections.dedup_by_key(|correction| correction.id);
        corrections
    }

    /// Whether the snapshot includes a correction that ended after the restore point.
    pub(super) fn has_later_correction(&self) -> bool {
        self.writer.records.iter().any(|record| {
            let applied = &record.applied;
            !record.precedes_restore_point
                && applied.previous.is_some()
                && applied.correction.is_some()
                && self
                    .correction
                    .is_some_and(|run| applied.correction_id <= run.correction.id)
        })
    }

    /// Counts and deletes documents as the server did up to the restore point. Call it when the
    /// collection has all its documents and the snapshot's series.
    pub(super) fn repeat(
        &self,
        series: Series<'_>,
        precedes_snapshot: bool,
        disk: &OsDisk,
    ) -> Result<(), Error> {
        let mut correction_id = CorrectionId::default();
        if let Some(run) = self.correction {
            series.store_correction(run)?;
            correction_id = run.correction.id;
        }
        let mut count = 0;
        let mut time_ms = self.stored_at_ms;
        let records = self.writer.records.iter().zip(&self.recorded);
        for (record, rules) in records.take_while(|(record, _)| record.precedes_restore_point) {
            if record.follows_loss {
                correction_id = record.applied.correction_id;
            } else if record.applied.correction_id >= correction_id {
                if let Some(correction) = &record.applied.correction
                    && correction.id > correction_id
                {
                    series.repeat_correction(correction)?;
                    correction_id = correction.id;
                }
                series.repeat_counting(&record.applied.progress)?;
                // Without retention, a missing document was lost to damage, and is restored.
                let ended = self.recorded_rules(count, record.applied.time_ms);
                if ended.is_none_or(Rules::deletes_documents) || rules.deletes_documents() {
                    series.repeat_deletions(&record.applied.progress)?;
                }
                if record.index > self.snapshot_index {
                    let last_id = record.applied.progress.last_id();
                    let now = record.applied.time_ms.cast_signed();
                    series.repeat_alerts(
                        &rules.alerts(&record.applied.alert_scopes),
                        last_id,
                        now,
                    )?;
                }
            }
            count += 1;
            let is_after_last_document = record.applied.sequence >= self.writer.stored_sequence;
            time_ms = if is_after_last_document {
                record.applied.time_ms
            } else {
                self.stored_at_ms
            };
        }
        match self.recorded_rules(count, u64::MAX) {
            Some(rules) if !precedes_snapshot => {
                self.apply_last_rules(series, rules, time_ms, disk)?;
            }
            Some(_) | None => {}
        }
        let records = self.writer.silences.iter();
        let silences: Vec<_> = records
            .filter(|(index, _)| precedes_snapshot || *index > self.snapshot_index)
            .flat_map(|(_, silences)| silences)
            .collect();
        series.repeat_silences(&silences)
    }

    /// Applies the rules whose outcome has no record, as of `time_ms`. The restored server cannot
    /// be left to do that, because its catalog or its settings may already have other rules.
    fn apply_last_rules(
        &self,
        series: Series<'_>,
        rules: &Rules,
        time_ms: u64,
        disk: &OsDisk,
    ) -> Result<(), Error> {
        let cutoffs = rules.rollup_cutoffs(time_ms);
        let mut deletable_id_max = self.stored_id;
        if let Some(settings) = rules.series_settings() {
            let state = series.configure(&settings)?;
            let last = self
                .writer
                .records
                .iter()
                .rfind(|record| record.precedes_restore_point);
            let definitions = match (last, state.alerts()) {
                (Some(record), _) => rules.alerts(&record.applied.alert_scopes),
                (None, Some(stored)) => rules.alerts(&scopes_of(stored.definitions())),
                (None, None) => rules.alerts(&AlertScopes::new()),
            };
            series.define_alerts(&definitions, 0, time_ms.cast_signed())?;
            series.repeat_ends_of_silences(self.stored_id)?;
            deletable_id_max = self.count_what_fits(series, cutoffs, disk)?;
        } else if series.state()?.is_some() {
            while series.trim_rollups(cutoffs)? > 0 {}
        }

        let mut retention = rules.retention(time_ms);
        retention.documents_max = retention
            .documents_max
            .map(|max| max + self.waiting_documents);
        retention.bytes_max = retention.bytes_max.map(|max| max + self.waiting_bytes);
        while series.trim_documents(retention, deletable_id_max)? > 0 {}
        Ok(())
    }

    /// Counts the remaining documents, and returns the id up to which they are counted. The server may
    /// have paused its series, so those that would fill the disk are left to the restored server.
    fn count_what_fits(
        &self,
        series: Series<'_>,
        cutoffs: [i64; 3],
        disk: &OsDisk,
    ) -> Result<u64, Error> {
        let free_bytes = || disk.free_bytes().unwrap_or(u64::MAX);
        let kept_bytes = free_bytes() / FREE_SPACE_DIVISOR * (FREE_SPACE_DIVISOR - 1);
        let mut previous_id = None;
        loop {
            // Expired series are deleted first, so that they do not count towards `series_max`.
            while series.trim_rollups(cutoffs)? > 0 {}
            let spare_bytes = free_bytes().saturating_sub(kept_bytes);
            if spare_bytes == 0
                && let Some(counted_id) = previous_id
            {
                return Ok(counted_id);
            }
            let (state, _) = series
                .with_updates_max(updates_within(spare_bytes))
                .backfill(self.stored_id)?;
            if previous_id.replace(state.counted_id) == Some(state.counted_id) {
                return Ok(self.stored_id);
            }
        }
    }
}
