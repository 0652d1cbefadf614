//! Finds the records that each virtual host still needs, by replaying a data directory. A *shard*
//! is the state of one virtual host, and a *fact* is the content of a record.
//!
//! Invariant: facts are applied as a starting server applies them, so this module and the server
//! find the same records missing. Message content is not decoded; the journal verifies its
//! checksums.

use std::collections::{BTreeMap, BTreeSet};

use menzil_cluster::{OfflineReplicas, Offsets, Recovery, is_replica_record};
use menzil_core::{BacklogView, Shard, ShardSettings};
use menzil_journal::{Damage, OpenError, Quarantined, Replay, Report};
use menzil_model::fact::Content;
use menzil_model::wire::Reader;
use menzil_model::{Class, Fact, Name, Position, ShardId};
use menzil_server::Census;

use super::lost::ObjectNames;

/// The virtual host of each shard whose creation can still be read.
pub(crate) type VirtualHosts = BTreeMap<ShardId, Name>;

/// The state that a server would recover from the directory.
#[derive(Default)]
pub(crate) struct RecoveredState {
    shards: BTreeMap<ShardId, Shard>,
    names: ObjectNames,
    /// Tracks which shards should exist, to detect those that are missing entirely.
    census: Census,
    /// Whether the directory has replication records.
    pub(crate) is_cluster_member: bool,
    /// Replays the Raft logs of a cluster member. It is set only during the second pass of `read`.
    recovery: Option<Recovery>,
    /// For a cluster member, each shard's mapping from fact indexes to record indexes. The two
    /// differ because the journal also stores Raft's own records.
    offsets: BTreeMap<ShardId, Offsets>,
    /// The virtual hosts of the cluster that have no replica on this member.
    pub(crate) remote_vhosts: Vec<Name>,
}

impl RecoveredState {
    /// Calls `replay` to read a directory. The first pass assumes a single node. If it finds
    /// replication records, a second pass reads the directory as a cluster member's directory.
    pub(crate) fn read<T>(
        replay: impl Fn(&mut Self) -> Result<T, OpenError>,
    ) -> Result<(T, Self), OpenError> {
        let mut state = Self::default();
        let first_result = replay(&mut state)?;
        if !state.is_cluster_member {
            return Ok((first_result, state));
        }
        // The first result may hold the directory's lock.
        drop(first_result);
        state = Self {
            is_cluster_member: true,
            recovery: Some(Recovery::new(ShardSettings::default())),
            ..Self::default()
        };
        let second_result = replay(&mut state)?;
        state.take_replicas().map_err(|message| OpenError::Replay {
            position: None,
            message,
        })?;
        Ok((second_result, state))
    }

    /// Finishes the recovery of a cluster member, and takes over its shards.
    fn take_replicas(&mut self) -> Result<(), String> {
        let Some(recovery) = self.recovery.take() else {
            return Ok(());
        };
        let replicas =
            OfflineReplicas::new(recovery.finish()).map_err(|error| error.to_string())?;
        let catalog = replicas.catalog();
        for (id, shard, offsets) in replicas.into_shards() {
            self.shards.insert(id, shard);
            self.offsets.insert(id, offsets);
        }
        let local_vhosts: BTreeSet<Name> = self.virtual_hosts().into_values().collect();
        // The catalog's section `group` lists every virtual host of the cluster.
        for fact in catalog {
            if let Fact::Catalogued { section, key, .. } = fact
                && section.as_bytes() == b"group"
            {
                self.remote_vhosts
                    .extend(key.into_iter().filter(|name| !local_vhosts.contains(name)));
            }
        }
        Ok(())
    }

    pub(crate) fn virtual_hosts(&self) -> VirtualHosts {
        self.shards
            .iter()
            .filter(|(_, shard)| !shard.name().as_bytes().is_empty())
            .map(|(id, shard)| (*id, shard.name().clone()))
            .collect()
    }

    /// Returns each virtual host's backlogs: the queues that feed its document collections.
    pub(crate) fn backlogs(&self) -> impl Iterator<Item = (Name, Vec<BacklogView>)> {
        self.shards
            .values()
            .map(|shard| (shard.name().clone(), shard.backlogs()))
    }

    /// The names of objects, from the intact records.
    pub(crate) fn names(&self) -> &ObjectNames {
        &self.names
    }

    /// Returns the positions of the records that queued messages need, but that are in no segment.
    pub(crate) fn missing_records(&self, report: &Report) -> Vec<Position> {
        let missing_in_shard = |id: &ShardId| {
            let shard = *id;
            let missing = report.missing(shard, &self.needed_indexes(shard));
            missing
                .into_iter()
                .map(move |index| Position { shard, index })
        };
        self.shards.keys().flat_map(missing_in_shard).collect()
    }

    /// Corrects the class of damaged records. A record without a readable header is reported as
    /// topology, but it must be a message if a queue needs it.
    pub(crate) fn reclassify_damaged_records(&self, damaged: &mut [Quarantined]) {
        let mut needed_by_shard = BTreeMap::new();
        for record in damaged
            .iter_mut()
            .filter(|record| record.class == Class::Topology)
        {
            let Position { shard, index } = record.position;
            let indexes = needed_by_shard
                .entry(shard)
                .or_insert_with(|| self.needed_indexes(shard));
            if indexes.binary_search(&index).is_ok() {
                record.class = Class::Message;
            }
        }
    }

    /// Calls `visit` for every range of needed records, with the shard, the first record index, the
    /// number of records and their reference count.
    pub(crate) fn for_each_referenced_range(&self, visit: &mut dyn FnMut(ShardId, u64, u64, u32)) {
        for id in self.shards.keys() {
            self.for_each_range_of_shard(*id, &mut |first, count, references| {
                visit(*id, first, count, references);
            });
        }
    }

    fn for_each_range_of_shard(&self, shard: ShardId, visit: &mut dyn FnMut(u64, u64, u32)) {
        let offsets = self.offsets.get(&shard);
        let to_record_index = |fact| offsets.map_or(fact, |offsets| offsets.record_index(fact));
        if let Some(state) = self.shards.get(&shard) {
            state.for_each_reference(&mut |first, count, references| {
                visit(to_record_index(first), count, references);
            });
        }
    }

    /// Returns the indexes of the records that the shard needs, in ascending order.
    fn needed_indexes(&self, shard: ShardId) -> Vec<u64> {
        let mut indexes = Vec::new();
        self.for_each_range_of_shard(shard, &mut |first: u64, count, _| {
            indexes.extend((first..).take(usize::try_from(count).unwrap_or(usize::MAX)));
        });
        indexes.sort_unstable();
        indexes.dedup();
        indexes
    }

    fn apply(
        &mut self,
        shard: ShardId,
        index: u64,
        bytes: &[u8],
        is_checkpoint: bool,
    ) -> Result<(), String> {
        self.is_cluster_member |= is_replica_record(bytes);
        // The first pass skips a member's records, which the second pass replays.
        if self.is_cluster_member {
            return Ok(());
        }
        let fact = Fact::decode(bytes, Content::Skip).map_err(|error| error.to_string())?;
        self.names.record_fact(shard, &fact);
        self.census.learn(shard, &fact, is_checkpoint);
        self.shards
            .entry(shard)
            .or_insert_with(|| Shard::new(ShardSettings::default()))
            .apply(index, fact);
        Ok(())
    }
}

impl Replay for RecoveredState {
    fn checkpoint(&mut self, shard: ShardId, index: u64, payload: &[u8]) -> Result<(), String> {
        if let Some(recovery) = &mut self.recovery {
            return recovery.checkpoint(shard, index, payload);
        }
        let mut reader = Reader::new(payload);
        while !reader.is_empty() {
            let bytes = reader
                .long_string()
                .map_err(|_| "the checkpoint is truncated")?;
            let is_checkpoint = true;
            self.apply(shard, index, bytes, is_checkpoint)?;
        }
        Ok(())
    }

    fn record(&mut self, position: Position, class: Class, payload: &[u8]) -> Result<(), String> {
        if let Some(recovery) = &mut self.recovery {
            return recovery.record(position, class, payload);
        }
        let is_checkpoint = false;
        self.apply(position.shard, position.index, payload, is_checkpoint)
    }

    fn needed_records(&self, visit: &mut dyn FnMut(ShardId, u64, u64)) {
        self.for_each_referenced_range(&mut |shard, first, count, _| visit(shard, first, count));
    }

    fn missing_shards(&self) -> Vec<ShardId> {
        self.census.missing_shards()
    }

    fn quarantined(&mut self, _: Position, _: Class, _: &Damage) {}
}
