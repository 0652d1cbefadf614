//! The engine's part of checkpoints, reloads, reads of the log and outgoing snapshots.
//!
//! The *host*, which is the server or simulator that drives the engine, does the disk I/O outside
//! the engine, so a replica may have been replaced when a result comes back. The methods detect
//! that by comparing journal shards. To *freeze* a state is to copy it for a checkpoint.
//!
//! A *reload* reads a former leader's state from disk again. A *vacant* shard of the journal has no
//! replica.

use menzil_core::{Frozen, Shard};
use menzil_journal::{CheckpointError, Disk, Journal};
use menzil_model::{Position, ShardId};

use super::Engine;
use crate::checkpoint::{Checkpoint, Content, start_payload};
use crate::error::{ReplicaError, SnapshotError};
use crate::group::{GroupId, NodeId};
use crate::log_read::LogData;
use crate::record::{Record, Tombstone};
use crate::reload::{Reload, ReloadResult};
use crate::snapshot::{SnapshotSender, SnapshotSource};
use crate::state::State;

/// A shard without a replica, whose files are to be set free.
pub struct VacantShard {
    shard: ShardId,
    /// This node's last vote in the former group. The shard is kept while it has a tombstone.
    tombstone: Option<Tombstone>,
    /// Whether the shard's references to journal records have already been dropped.
    is_released: bool,
}

impl<D: Disk> Engine<D> {
    /// The groups that have a replica here.
    pub fn groups(&self) -> Vec<GroupId> {
        self.replicas.keys().copied().collect()
    }

    /// Whether a checkpoint would cover new entries or set files free.
    pub fn needs_checkpoint(&mut self, group: GroupId) -> bool {
        let Some(replica) = self.replicas.get_mut(&group) else {
            return false;
        };
        if replica.is_reloading() {
            return false;
        }
        let has_new_entries = replica.applied.point.index > replica.checkpoint_index;
        has_new_entries
            || replica
                .prepare_checkpoint(&self.context)
                .freeze
                .frees_files()
    }

    /// Freezes the state of a follower, or of the catalog. Returns `None` if the host has the
    /// state, or if the last applied entry is not synced or does not end a batch.
    pub fn freeze(&mut self, group: GroupId) -> Option<Checkpoint> {
        self.freeze_with(group, |shard| shard.freeze())
    }

    /// The state of a virtual host that this node follows, so that a checkpoint can be prepared in
    /// slices. The state may be replaced between two calls.
    pub fn follower(&mut self, group: GroupId) -> Option<&mut Shard> {
        match self.replicas.get_mut(&group)?.state.as_mut()? {
            State::Shard(shard) => Some(shard),
            State::Catalog(_) => None,
        }
    }

    /// As [`Engine::freeze`], but calls `freeze` to copy the state of a virtual host.
    pub fn freeze_with(
        &mut self,
        group: GroupId,
        freeze: impl FnOnce(&mut Shard) -> Frozen,
    ) -> Option<Checkpoint> {
        let replica = self.replicas.get_mut(&group)?;
        let is_synced =
            self.context.journal.committed(replica.shard()) >= replica.applied.trailer_record;
        if !is_synced || !replica.applied.ends_batch() {
            return None;
        }
        let content = match replica.state.as_mut()? {
            State::Shard(shard) => Content::Shard(Box::new(freeze(shard))),
            State::Catalog(table) => Content::Catalog(table.facts()),
        };
        Some(Checkpoint {
            position: replica.prepare_checkpoint(&self.context),
            content: Some(content),
        })
    }

    /// Records that a checkpoint was installed, and forgets the entries that are no longer needed.
    pub fn record_checkpoint(&mut self, checkpoint: &Checkpoint) {
        let position = &checkpoint.position;
        let replica = self.replicas.get_mut(&position.start.group);
        if let Some(replica) = replica.filter(|replica| replica.shard() == position.shard) {
            replica.checkpoint_index = position.start.point.index;
            replica
                .raw_node
                .mut_store()
                .log_entries
                .trim(position.last_discarded);
        }
    }

    /// About how many bytes the checkpoint of a follower takes.
    pub fn checkpoint_bytes(&self, group: GroupId) -> u64 {
        match self
            .replicas
            .get(&group)
            .and_then(|replica| replica.state.as_ref())
        {
            Some(State::Shard(shard)) => shard.checkpoint_bytes(),
            Some(State::Catalog(_)) | None => 0,
        }
    }

    /// Whether a dropped replica or an abandoned snapshot still has its references.
    pub fn has_unreleased_shards(&self) -> bool {
        self.vacant_shards
            .values()
            .any(|vacant| !vacant.is_released)
    }

    pub fn vacant_shards(&self) -> Vec<VacantShard> {
        self.vacant_shards
            .iter()
            .map(|(shard, vacant)| VacantShard {
                shard: *shard,
                tombstone: vacant
                    .tombstone
                    .filter(|tombstone| self.needs_tombstone(tombstone.group)),
                is_released: vacant.is_released,
            })
            .collect()
    }

    /// Records the result of [`VacantShard::release`].
    pub fn record_release(&mut self, vacant: &VacantShard, is_removed: bool) {
        if is_removed {
            self.vacant_shards.remove(&vacant.shard);
        } else if let Some(vacant) = self.vacant_shards.get_mut(&vacant.shard) {
            vacant.is_released = true;
        }
    }

    /// Prepares the reload of a former leader's state. Returns `None` if no reload is needed.
    pub fn begin_reload(&self, group: GroupId) -> Option<Reload> {
        let replica = self.replicas.get(&group)?;
        if !replica.is_reloading() {
            return None;
        }
        let first = replica.checkpoint_index + 1;
        let log_entries: Vec<_> = (first..=replica.applied.point.index)
            .zip(replica.log_entries().iter_from(first))
            .map(|(_, entry)| entry.clone())
            .collect();
        let next_fact = log_entries.first().map(|entry| entry.metadata.first_fact);
        Some(Reload {
            group,
            shard: replica.shard(),
            settings: self.context.options.shard.clone(),
            checkpoint_fact: next_fact.map_or(replica.applied.point.fact, |next| next - 1),
            log_entries,
            offsets: replica.log_entries().offsets.clone(),
        })
    }

    pub fn finish_reload(&mut self, reloaded: ReloadResult) {
        let replica = self.replicas.get_mut(&reloaded.group);
        if let Some(replica) = replica.filter(|replica| replica.shard() == reloaded.shard) {
            replica.state = Some(reloaded.state);
            self.schedule_turn(reloaded.group);
        }
    }

    /// Accepts the result of a [`crate::Event::Read`]. An error stops the node.
    pub fn finish_read(&mut self, data: LogData) -> Result<(), ReplicaError> {
        let group = data.group;
        let replica = self.replicas.get_mut(&data.group);
        if let Some(replica) = replica.filter(|replica| replica.shard() == data.shard) {
            replica
                .finish_read(data, &mut self.context)
                .map_err(|error| error.in_group(group))?;
            self.schedule_turn(group);
        }
        Ok(())
    }

    /// Returns the shard and term for [`crate::SnapshotSender::open`], or `None` if this node does
    /// not lead the group. Until [`Engine::end_snapshot`], the group's checkpoints free no records,
    /// unless disk space is low.
    pub fn snapshot_source(&mut self, group: GroupId) -> Option<SnapshotSource> {
        let replica = self.replicas.get_mut(&group)?;
        // While a snapshot is being sent, this tells the journal to keep the log.
        replica.trim_log(&self.context);
        replica.is_raft_leader().then(|| SnapshotSource {
            shard: replica.shard(),
            term: replica.raw_node.raft.term,
        })
    }

    /// Fails if the snapshot's replica was removed or replaced, because its records may then have
    /// been freed. Call it before reading each piece of the snapshot.
    pub fn check_snapshot_source(
        &self,
        group: GroupId,
        sender: &SnapshotSender,
    ) -> Result<(), SnapshotError> {
        match self.replicas.get(&group) {
            Some(replica) if replica.shard() == sender.shard => Ok(()),
            _ => Err(SnapshotError::ReplicaGone),
        }
    }

    /// Answers [`crate::Event::SnapshotRequested`], whether or not the snapshot was sent.
    pub fn end_snapshot(&mut self, group: GroupId, to: NodeId, is_sent: bool) {
        if is_sent {
            self.context.counters.snapshots_sent += 1;
        }
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.end_snapshot(to);
            self.schedule_turn(group);
        }
    }

    /// Returns the position of a committed fact in this node's journal, or `None` if the fact is
    /// not applied yet.
    pub fn locate_fact(&self, group: GroupId, fact: u64) -> Option<Position> {
        let replica = self.replicas.get(&group)?;
        (fact <= replica.applied.point.fact).then(|| Position {
            shard: replica.shard(),
            index: replica.log_entries().offsets.record_index(fact),
        })
    }
}

impl VacantShard {
    /// Frees as many of the shard's files as possible. Returns whether the journal has removed the
    /// shard.
    pub fn release<D: Disk>(&self, journal: &Journal<D>) -> Result<bool, CheckpointError> {
        let shard = self.shard;
        if !self.is_released {
            // Keep none of the log, and reset the reference counts by recounting nothing.
            journal.keep_log(shard, u64::MAX);
            journal.recount(shard, || ());
        }
        let freeze = journal.freeze(shard);
        let index = freeze.index();
        let is_stale = freeze.frees_files() || journal.checkpoint_index(shard) != Some(index);
        if is_stale && journal.committed(shard) >= index {
            journal
                .install_checkpoint(freeze, &[&start_payload(&Record::Retired(self.tombstone))])?;
        }
        if self.tombstone.is_some() {
            return Ok(false);
        }
        journal
            .remove_shard(shard)
            .map_err(CheckpointError::Storage)
    }
}
