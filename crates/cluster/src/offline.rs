//! The replicas of a node that has left its cluster: after the loss of a majority, or in a backup.
//!
//! Every complete entry is applied, even if it is not known to be committed, because a follower
//! learns of a commit only later. That is safe: an uncommitted entry holds only requests that got
//! no answer, and such requests may take effect.

use menzil_core::{Shard, ShardSettings};
use menzil_journal::{Disk, Journal, StorageError};
use menzil_model::{Class, Fact, Name, ShardId};

use crate::checkpoint::{start_payload, write_checkpoint_fact};
use crate::entry::EntryMetadata;
use crate::error::{ReplicaError, SnapshotError};
use crate::group::{GroupId, Members, NodeId};
use crate::offsets::Offsets;
use crate::record::{Record, ReplicaStart, Vote};
use crate::recovery::RecoveredShards;
use crate::replica::StoredReplica;
use crate::snapshot::{RecordCopy, SnapshotReceiver, SnapshotSender};
use crate::state::State;

/// One replica of each group, with its whole log applied.
pub struct OfflineReplicas {
    replicas: Vec<StoredReplica>,
    /// Shards whose replica a snapshot has replaced.
    replaced: Vec<ShardId>,
    /// The highest shard ID in use.
    last_shard: u32,
}

impl OfflineReplicas {
    pub fn new(recovered: RecoveredShards) -> Result<Self, ReplicaError> {
        let last_shard = recovered.last_shard();
        let mut candidates: Vec<StoredReplica> = recovered
            .replicas
            .into_iter()
            .map(|replica| replica.stored)
            .collect();

        // Of several replicas of one group, the one that has applied the most is kept.
        candidates.sort_by_key(|replica| {
            (
                replica.group,
                std::cmp::Reverse(replica.applied.point.index),
            )
        });
        let mut replicas = Vec::<StoredReplica>::new();
        let mut replaced = Vec::new();
        for mut stored in candidates {
            if replicas
                .last()
                .is_some_and(|replica| replica.group == stored.group)
            {
                replaced.push(stored.shard);
            } else {
                stored.apply_through(stored.log_entries.last_index())?;
                replicas.push(stored);
            }
        }
        Ok(Self {
            replicas,
            replaced,
            last_shard: last_shard.map_or(0, |shard| shard.0),
        })
    }

    /// Writes another node's replica of a group into `journal`, and retires this node's replica of
    /// that group. Returns the name of the group's virtual host. Finish the journal afterwards, and
    /// open it again to use the replica. The name is `None` for the catalog, or if the other node
    /// has no such replica.
    pub fn import<D: Disk>(
        &mut self,
        journal: &Journal<D>,
        other: &Self,
        other_journal: &Journal<D>,
        group: GroupId,
    ) -> Result<Option<Name>, SnapshotError> {
        let Some(stored) = other.replicas.iter().find(|replica| replica.group == group) else {
            return Ok(None);
        };

        let mut start = ReplicaStart {
            group,
            vote: Vote::default().with_min_term(stored.vote.term.max(stored.applied.point.term)),
            point: stored.applied.point.clone(),
            offsets: stored.log_entries.offsets.clone(),
        };
        let payload = encode_checkpoint(&start, &stored.state);
        let name = match &stored.state {
            State::Shard(shard) => Some(shard.name().clone()),
            State::Catalog(_) => None,
        };

        // The replica is copied as a snapshot, without a network in between. The sender's term is
        // unused and therefore 0, and there is no other replica to ask for a damaged record.
        let settings = ShardSettings::default();
        let mut sender = SnapshotSender::from_checkpoint(&payload, stored.shard, 0, &settings)?;
        self.last_shard += 1;
        let mut receiver = SnapshotReceiver::new(ShardId(self.last_shard), settings);
        while let Some(piece) = sender.next_piece(other_journal, &mut |_| RecordCopy::Unknown)? {
            receiver.add_piece(journal, &piece)?;
        }
        // A snapshot stores each record at its fact index, so the copy has no offsets.
        start.offsets = Offsets::default();
        append_record(journal, receiver.shard, &Record::Start(start));

        self.retire_replaced(journal, group);
        Ok(name)
    }

    /// Marks as unused the shard of the group's previous replica, and all other replaced shards.
    fn retire_replaced<D: Disk>(&mut self, journal: &Journal<D>, group: GroupId) {
        let previous = self
            .replicas
            .extract_if(.., |replica| replica.group == group);
        for shard in previous
            .map(|replica| replica.shard)
            .chain(self.replaced.drain(..))
        {
            append_record(journal, shard, &Record::Retired(None));
        }
    }

    /// Returns the groups in ascending order.
    pub fn groups(&self) -> Vec<GroupId> {
        self.replicas.iter().map(|replica| replica.group).collect()
    }

    /// Returns the term and index of the last entry of a group's replica.
    pub fn log_end(&self, group: GroupId) -> Option<(u64, u64)> {
        let replica = self
            .replicas
            .iter()
            .find(|replica| replica.group == group)?;
        Some((replica.applied.point.term, replica.applied.point.index))
    }

    /// The catalog's entries.
    pub fn catalog(&self) -> Vec<Fact> {
        match self.replicas.first().map(|replica| &replica.state) {
            Some(State::Catalog(table)) => table.facts(),
            Some(State::Shard(_)) | None => Vec::new(),
        }
    }

    /// The virtual hosts. Their states name records by fact index.
    pub fn into_shards(self) -> Vec<(ShardId, Shard, Offsets)> {
        self.replicas
            .into_iter()
            .filter_map(|replica| match replica.state {
                State::Shard(shard) => Some((replica.shard, *shard, replica.log_entries.offsets)),
                State::Catalog(_) => None,
            })
            .collect()
    }

    /// Makes `node` the only voter of every group, commits `change` to the catalog, and closes the
    /// journal. If a crash interrupts this call, it must be repeated before an engine starts.
    pub fn force_single_voter<D: Disk>(
        self,
        journal: &Journal<D>,
        node: NodeId,
        change: &Fact,
    ) -> Result<(), StorageError> {
        for shard in self.replaced {
            append_record(journal, shard, &Record::Retired(None));
        }
        for stored in self.replicas {
            let mut start = ReplicaStart {
                group: stored.group,
                vote: Vote::default()
                    .with_min_term(stored.vote.term.max(stored.applied.point.term) + 1),
                point: stored.applied.point,
                offsets: stored.log_entries.offsets,
            };
            if start.group == GroupId::CATALOG {
                append_entry(journal, stored.shard, &mut start, change);
            }
            start.point.members = Members::from_voters(vec![node]);
            append_record(journal, stored.shard, &Record::Start(start));
        }
        journal.finish()
    }
}

fn encode_checkpoint(start: &ReplicaStart, state: &State) -> Vec<u8> {
    let mut payload = start_payload(&Record::Start(start.clone()));
    let mut push = |fact: &Fact| write_checkpoint_fact(fact, &mut payload);
    match state {
        State::Shard(shard) => shard.freeze().write(&mut push),
        State::Catalog(table) => table.facts().iter().for_each(push),
    }
    payload
}

/// Appends an entry with one fact, and advances `start` to the end of that entry.
fn append_entry<D: Disk>(
    journal: &Journal<D>,
    shard: ShardId,
    start: &mut ReplicaStart,
    fact: &Fact,
) {
    let record = journal.append(shard, Class::Message, 0, |out| fact.encode(out));
    let metadata = EntryMetadata {
        first_fact: start.point.fact + 1,
        fact_count: 1,
        time_ms: start.point.time_ms,
        ends_batch: true,
        members: None,
    };
    let commit = start.point.index;
    start.offsets.insert(metadata.first_fact, record.index);
    start.point.advance(start.vote.term, &metadata);
    let trailer = Record::Trailer {
        index: start.point.index,
        term: start.point.term,
        commit,
        metadata,
    };
    append_record(journal, shard, &trailer);
}

/// Appends a replication record without references.
fn append_record<D: Disk>(journal: &Journal<D>, shard: ShardId, record: &Record) {
    journal.append(shard, Class::Topology, 0, |out| record.encode(out));
}
