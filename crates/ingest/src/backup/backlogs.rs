//! Determines which messages each collection of documents had received at the restore point, the
//! time to which a backup is restored.
//!
//! A backlog is the internal queue in which messages wait until the sink (the database) has stored
//! them in a collection. A snapshot is the backup's copy of a collection's rows. The restored
//! journal ends at the restore point, but the backup's journal and the snapshot can go further. The
//! restore uses the counts from this module to leave out those later rows.
//!
//! A shard is the state of one virtual host, and a fact is the content of a journal record. An
//! entry is one message in a backlog, and its sequence is its number there.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use menzil_cluster::Logs;
use menzil_core::{Shard, ShardSettings};
use menzil_journal::{Dumped, OsDisk, dump_unlocked};
use menzil_model::fact::{Content, Entry, RemovalReason};
use menzil_model::wire::Reader;
use menzil_model::{Class, Fact, Name, Position, QueueId, ShardId};

use super::frame::{Key, Snapshot};
use super::history::WriterRecords;
use super::saved::Saved;
use crate::applied_rules::AppliedRules;
use crate::restore_records::{MarkRecord, SilenceRecord};

/// Identifies a backlog in a journal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BacklogId {
    pub(super) shard: ShardId,
    pub(super) queue: QueueId,
}

/// The backlogs at the restore point.
#[derive(Default)]
pub(super) struct Backlogs {
    pub(super) by_id: BTreeMap<BacklogId, Backlog>,
    vhosts: BTreeMap<ShardId, Name>,
    /// The index of the last record that was read of each shard.
    last_indexes: BTreeMap<ShardId, u64>,
    /// Identifies the records that are valid parts of each shard's log in the restored journal.
    pub(super) logs: Logs,
}

/// The backlog of one collection at the restore point.
pub(super) struct Backlog {
    pub(super) key: Key,
    /// The index of the record that declares the backlog, or of the checkpoint that contains it.
    first_index: u64,
    /// The sequences of the entries that the backlog held at that checkpoint, if there were any.
    checkpoint_sequences: Option<RangeInclusive<u64>>,
    /// Whether the backlog had entries before that checkpoint. The journal may no longer have their
    /// messages.
    pub(super) predates_journal: bool,
    /// The sequence of the last entry that was added to the backlog.
    pub(super) last_sequence: u64,
    pub(super) after_restore_point: LaterRecords,
    pub(super) writer: WriterRecords,
}

/// What the backup's journal has after the restore point.
#[derive(Default)]
pub(super) struct LaterRecords {
    /// The index of the record that deletes the backlog.
    pub(super) deletion_index: Option<u64>,
    /// The number of later entries that the sink had stored when the snapshot began. It is
    /// `u64::MAX` if damage makes the number unknown.
    pub(super) in_snapshot: u64,
    /// The number of later entries that the sink had not stored by then.
    pub(super) not_in_snapshot: u64,
    /// The last document id that the later entries would get in an empty collection.
    pub(super) last_id: u64,
    /// Whether a later entry arrived before the snapshot ended.
    pub(super) overlaps_snapshot: bool,
}

/// An undamaged record of the journal.
pub(super) struct Record<'a> {
    pub(super) position: Position,
    class: Class,
    pub(super) payload: &'a [u8],
}

impl BacklogId {
    pub(super) fn new(shard: ShardId, queue: QueueId) -> Self {
        Self { shard, queue }
    }

    /// Whether a fact of `shard` deletes this backlog.
    fn is_deleted_by(self, shard: ShardId, fact: &Fact) -> bool {
        let deletes_queue = matches!(fact, Fact::QueueDeleted { id } if *id == self.queue);
        shard == self.shard && (deletes_queue || matches!(fact, Fact::VirtualHostDeleted))
    }
}

impl Backlog {
    /// Whether an entry of the record at `index` belongs to this backlog. Obsolete records that are
    /// still on disk can name an earlier backlog with the same id.
    pub(super) fn owns(&self, index: u64, entry: &Entry) -> bool {
        let contains_entry = |checkpoint_sequences: &RangeInclusive<u64>| {
            checkpoint_sequences.contains(&entry.sequence.0)
        };
        index > self.first_index
            || self
                .checkpoint_sequences
                .as_ref()
                .is_some_and(contains_entry)
    }

    /// Returns the collection's snapshot, if this backlog existed for the whole time that the
    /// snapshot took.
    pub(super) fn snapshot<'a>(&self, saved: &'a Saved) -> Option<&'a Snapshot> {
        let deletion_index = self.after_restore_point.deletion_index.unwrap_or(u64::MAX);
        let snapshot = saved.snapshot(&self.key)?;
        (self.first_index <= snapshot.began && snapshot.ended < deletion_index).then_some(snapshot)
    }
}

impl Backlogs {
    /// Finds the backlogs by replaying the checkpoints and records of the restored journal.
    pub(super) fn read(journal: &OsDisk) -> io::Result<Self> {
        let mut backlogs = Self::default();
        let logs = Logs::read(journal).map_err(io::Error::other)?;
        let read = dump_unlocked(journal, &mut |dumped| {
            if let Dumped::Checkpoint {
                shard,
                index,
                payload,
            } = *dumped
            {
                backlogs.apply_checkpoint(Position { shard, index }, payload);
            } else if let Some((position, fact)) = backlogs.next_fact(dumped, &logs) {
                for part in fact.parts() {
                    backlogs.apply(position, part);
                    backlogs.apply_writer_fact(position, part, true);
                }
            }
        });
        read.map_err(io::Error::other)?;
        // A shard is vacant if this node's replica of it was retired or never completely received.
        backlogs.by_id.retain(|id, _| !logs.is_vacant(id.shard));
        Ok(Self { logs, ..backlogs })
    }

    /// Fills in [`Backlog::after_restore_point`] from the rest of the backup's journal.
    pub(super) fn read_after_restore_point(
        &mut self,
        backup: &OsDisk,
        saved: &Saved,
    ) -> io::Result<()> {
        let mut is_damaged = false;
        let logs = Logs::read(backup).map_err(io::Error::other)?;
        let read = dump_unlocked(backup, &mut |dumped| {
            is_damaged |= matches!(dumped, Dumped::Damaged { .. });
            if let Some((position, fact)) = self.next_fact(dumped, &logs) {
                for part in fact.parts() {
                    self.apply_after_restore_point(position, part, saved);
                    self.apply_writer_fact(position, part, false);
                }
            }
        });
        for (id, backlog) in &mut self.by_id {
            backlog.writer.end_index = self.last_indexes.get(&id.shard).copied().unwrap_or(0);
        }
        if is_damaged {
            // The count is unknown, so the documents' ids alone must decide which rows are later.
            for backlog in self.by_id.values_mut() {
                backlog.after_restore_point.in_snapshot = u64::MAX;
            }
        }
        read.map_err(io::Error::other)
    }

    /// Decodes the fact of a record. Returns `None` if the record is irrelevant, or if a checkpoint
    /// or an earlier file has covered it.
    fn next_fact(&mut self, dumped: &Dumped<'_>, logs: &Logs) -> Option<(Position, Fact)> {
        let Record {
            position,
            class,
            payload,
        } = intact_record(dumped)?;
        // Skip the records of Raft entries that are incomplete or were superseded.
        logs.fact_index(position)?;
        let last_index = self.last_indexes.entry(position.shard).or_default();
        if position.index <= *last_index {
            return None;
        }
        *last_index = position.index;

        // Until a backlog exists, only topology matters. A cluster member gives every record the
        // class of a message, so its records cannot be skipped by class.
        let is_irrelevant =
            self.by_id.is_empty() && class != Class::Topology && !logs.is_replicated();
        if is_irrelevant {
            return None;
        }
        Some((position, Fact::decode(payload, Content::Skip).ok()?))
    }

    /// Rebuilds a shard from the facts of its checkpoint, and adds the shard's backlogs.
    fn apply_checkpoint(&mut self, Position { shard, index }: Position, payload: &[u8]) {
        let mut state = Shard::new(ShardSettings::default());
        let mut reader = Reader::new(payload);
        while let Ok(bytes) = reader.long_string() {
            if let Ok(fact) = Fact::decode(bytes, Content::Skip) {
                state.apply(index, fact);
            }
        }

        for view in state.backlogs() {
            let mut backlog = Backlog {
                key: Key::new(shard, state.name(), &view.collection),
                first_index: index,
                checkpoint_sequences: view.head.map(|head| head.0..=view.last.0),
                predates_journal: view.last.0 > 0,
                last_sequence: view.last.0,
                after_restore_point: LaterRecords::default(),
                writer: WriterRecords::default(),
            };
            if view.head.is_none() {
                backlog.writer.mark_stored(view.last.0, true);
            }
            self.by_id.insert(BacklogId::new(shard, view.id), backlog);
        }
        self.vhosts.insert(shard, state.name().clone());
        self.last_indexes.insert(shard, index);
    }

    /// Updates the backlogs with a fact from before the restore point.
    fn apply(&mut self, Position { shard, index }: Position, fact: &Fact) {
        if let Fact::VirtualHostCreated { name } = fact {
            self.vhosts.insert(shard, name.clone());
        } else if let Fact::QueueDeclared(queue) = fact
            && queue.id.is_backlog()
            && let Some(vhost) = self.vhosts.get(&shard)
            && let Ok(collection) = queue.name.to_string().parse()
        {
            self.by_id
                .entry(BacklogId::new(shard, queue.id))
                .or_insert_with(|| Backlog {
                    key: Key::new(shard, vhost, &collection),
                    first_index: index,
                    checkpoint_sequences: None,
                    predates_journal: false,
                    last_sequence: 0,
                    after_restore_point: LaterRecords::default(),
                    writer: WriterRecords::default(),
                });
        } else if let Fact::Published(published) = fact {
            for entry in &published.entries {
                if let Some(backlog) = self.by_id.get_mut(&BacklogId::new(shard, entry.queue)) {
                    backlog.last_sequence = backlog.last_sequence.max(entry.sequence.0);
                }
            }
        } else if is_deletion(fact) {
            self.by_id.retain(|id, _| !id.is_deleted_by(shard, fact));
        }
    }

    /// Records a fact that says what the writer of a collection has done.
    fn apply_writer_fact(
        &mut self,
        Position { shard, index }: Position,
        fact: &Fact,
        precedes_restore_point: bool,
    ) {
        if let Fact::Settled {
            queue,
            ranges,
            why: RemovalReason::Acknowledged,
        } = fact
            && let Some(writer) = self.writer(shard, *queue)
            && let Some(range) = ranges.last()
        {
            writer.mark_stored(range.last.0, precedes_restore_point);
        } else if let Some(applied) = AppliedRules::from_fact(fact)
            && let Some(writer) = self.writer(shard, QueueId::backlog(applied.backlog))
        {
            writer.add_rules(index, applied, precedes_restore_point);
        } else if precedes_restore_point
            && let Some(record) = SilenceRecord::from_fact(fact)
            && let Some(writer) = self.writer(shard, QueueId::backlog(record.backlog))
        {
            writer.silences.push((index, record.silences));
        } else if let Some(record) = MarkRecord::from_fact(fact)
            && let Some(writer) = self.writer(shard, QueueId::backlog(record.backlog))
        {
            writer.marked_ids.extend(record.ids());
        }
    }

    /// Returns the records of a backlog's writer, unless the backlog has been deleted.
    fn writer(&mut self, shard: ShardId, queue: QueueId) -> Option<&mut WriterRecords> {
        let backlog = self.by_id.get_mut(&BacklogId::new(shard, queue))?;
        let exists = backlog.after_restore_point.deletion_index.is_none();
        exists.then_some(&mut backlog.writer)
    }

    /// Records a fact from after the restore point in [`Backlog::after_restore_point`].
    fn apply_after_restore_point(
        &mut self,
        Position { shard, index }: Position,
        fact: &Fact,
        saved: &Saved,
    ) {
        if let Fact::Published(published) = fact {
            for entry in &published.entries {
                if let Some(backlog) = self.by_id.get_mut(&BacklogId::new(shard, entry.queue))
                    && backlog.after_restore_point.deletion_index.is_none()
                {
                    let snapshot = backlog.snapshot(saved);
                    backlog
                        .after_restore_point
                        .add(index, entry.sequence.0, snapshot);
                }
            }
        } else if is_deletion(fact) {
            for (id, backlog) in &mut self.by_id {
                if id.is_deleted_by(shard, fact) {
                    backlog
                        .after_restore_point
                        .deletion_index
                        .get_or_insert(index);
                }
            }
        }
    }
}

impl LaterRecords {
    /// Counts a later entry, which was published in the record at `index`.
    fn add(&mut self, index: u64, sequence: u64, snapshot: Option<&Snapshot>) {
        self.overlaps_snapshot |= snapshot.is_some_and(|snapshot| index <= snapshot.ended);
        if snapshot.is_some_and(|snapshot| sequence <= snapshot.sequence) {
            self.in_snapshot += 1;
        } else {
            self.not_in_snapshot += 1;
        }
        // A document's id is its entry's sequence, unless an earlier document has reached that
        // number.
        self.last_id = sequence.max(self.last_id + 1);
    }
}

/// Returns `dumped` as a record, or `None` if it is damaged, is not a record, or is the placeholder
/// for records that a repair has dropped.
pub(super) fn intact_record<'a>(dumped: &Dumped<'a>) -> Option<Record<'a>> {
    if let Dumped::Record {
        position,
        class,
        payload,
        dropped: 0,
        ..
    } = *dumped
    {
        return Some(Record {
            position,
            class,
            payload,
        });
    }
    None
}

fn is_deletion(fact: &Fact) -> bool {
    matches!(fact, Fact::VirtualHostDeleted | Fact::QueueDeleted { .. })
}
