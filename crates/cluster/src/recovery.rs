//! Rebuilds a node's replicas from its journal.
//!
//! The journal stores a Raft entry as one record for each fact, followed by a *trailer* with the
//! entry's index and term and the commit index at that time.
//!
//! Entries are applied as far as a trailer says that they were committed; Raft decides on the rest.
//! Invariant: no record of a log is skipped. If a record is missing, the node does not start.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use menzil_core::ShardSettings;
use menzil_journal::{Damage, Replay};
use menzil_model::{Class, Fact, Position, ShardId};

use crate::checkpoint::split_payload;
use crate::entry::{EntryMetadata, push_fact};
use crate::error::ReplicaError;
use crate::group::GroupId;
use crate::log::{LogEntries, LogEntry};
use crate::record::{Record, ReplicaStart, Tombstone};
use crate::replica::{AppliedPosition, StoredReplica};
use crate::state::State;

/// The receiver of the records that [`menzil_journal::Journal::open`] replays.
pub struct Recovery {
    settings: ShardSettings,
    shards: BTreeMap<ShardId, ShardRole>,
    quarantined: Vec<(Position, Damage)>,
    /// When the current record was written.
    written_ms: u64,
}

/// The role of a shard, according to the records that were replayed so far.
enum ShardRole {
    /// A shard that was written outside a cluster. It becomes a replica when this node founds a
    /// cluster.
    Unreplicated(State),
    /// A snapshot that has not become a replica yet.
    Staged(State),
    Replica(Box<ReplayingReplica>),
    /// An unused shard, with the last vote of its former replica if that must be remembered.
    Vacant(Option<Tombstone>),
}

/// A replica whose records are being replayed.
struct ReplayingReplica {
    stored: StoredReplica,
    /// Facts without a trailer so far, by journal index.
    pending_facts: VecDeque<(u64, Vec<u8>)>,
    /// Whether the state cannot be rebuilt from the replica's checkpoint and entries.
    needs_checkpoint: bool,
}

/// The shards of a data directory, for [`crate::Engine::new`].
pub struct RecoveredShards {
    pub(crate) replicas: Vec<RecoveredReplica>,
    pub(crate) unreplicated: Vec<(ShardId, State)>,
    pub(crate) vacant: BTreeMap<ShardId, Option<Tombstone>>,
    /// Damaged records that no log needs. If such a record contains a message body, the body is
    /// read from another replica.
    pub quarantined: Vec<(Position, Damage)>,
}

pub(crate) struct RecoveredReplica {
    pub(crate) stored: StoredReplica,
    pub(crate) needs_checkpoint: bool,
}

impl Recovery {
    pub fn new(settings: ShardSettings) -> Self {
        Self {
            settings,
            shards: BTreeMap::new(),
            quarantined: Vec::new(),
            written_ms: 0,
        }
    }

    pub fn finish(self) -> RecoveredShards {
        let mut recovered = RecoveredShards {
            replicas: Vec::new(),
            unreplicated: Vec::new(),
            vacant: BTreeMap::new(),
            quarantined: self.quarantined,
        };
        for (shard, role) in self.shards {
            match role {
                ShardRole::Replica(replica) => recovered.replicas.push(RecoveredReplica {
                    stored: replica.stored,
                    needs_checkpoint: replica.needs_checkpoint,
                }),
                // A shard without a name holds no virtual host.
                ShardRole::Unreplicated(State::Shard(state)) if state.name().is_empty() => {
                    recovered.vacant.insert(shard, None);
                }
                ShardRole::Unreplicated(state) => recovered.unreplicated.push((shard, state)),
                ShardRole::Staged(_) => {
                    recovered.vacant.insert(shard, None);
                }
                ShardRole::Vacant(tombstone) => {
                    recovered.vacant.insert(shard, tombstone);
                }
            }
        }
        recovered
    }

    /// Returns an empty, unreplicated shard, whose group has the same number as the shard.
    fn new_unreplicated_shard(&self, shard: ShardId) -> ShardRole {
        ShardRole::Unreplicated(State::new(GroupId(shard.0.into()), &self.settings))
    }

    /// Turns a shard into a replica, which keeps the shard's state.
    fn replay_start(
        &mut self,
        Position { shard, index }: Position,
        start: ReplicaStart,
    ) -> Result<(), ReplicaError> {
        let (state, needs_checkpoint) = match self.shards.remove(&shard) {
            None | Some(ShardRole::Vacant(_)) => (State::new(start.group, &self.settings), false),
            Some(ShardRole::Staged(state)) => (state, false),
            Some(ShardRole::Unreplicated(state)) => (state, true),
            Some(ShardRole::Replica(mut replica)) => {
                replica.stored.apply_through(start.point.index)?;
                (replica.stored.state, true)
            }
        };
        let replica = ReplayingReplica {
            stored: StoredReplica::new(shard, index, start, state),
            pending_facts: VecDeque::new(),
            needs_checkpoint,
        };
        self.shards
            .insert(shard, ShardRole::Replica(Box::new(replica)));
        Ok(())
    }

    fn replay_checkpoint(
        &mut self,
        shard: ShardId,
        index: u64,
        payload: &[u8],
    ) -> Result<(), ReplicaError> {
        let (record, facts) = split_payload(payload)?;
        let load = |group: GroupId, fact: u64| {
            let mut state = State::new(group, &self.settings);
            state.load(fact, facts).map(|()| state)
        };
        let role = match record {
            None => ShardRole::Unreplicated(load(GroupId(shard.0.into()), index)?),
            Some(Record::Staged(group)) => ShardRole::Staged(load(group, index)?),
            Some(Record::Retired(tombstone)) => ShardRole::Vacant(tombstone),
            Some(Record::Start(start)) => {
                let state = load(start.group, start.point.fact)?;
                // `replay_start` takes the state from the map, and a staged state needs no new
                // checkpoint.
                self.shards.insert(shard, ShardRole::Staged(state));
                return self.replay_start(Position { shard, index }, start);
            }
            Some(Record::Trailer { .. } | Record::Vote(_)) => {
                return Err(ReplicaError::LogRecordInCheckpoint);
            }
        };
        self.shards.insert(shard, role);
        Ok(())
    }

    fn replay_record(&mut self, position: Position, payload: &[u8]) -> Result<(), ReplicaError> {
        let Position { shard, index } = position;
        match (Record::decode(payload)?, self.shards.get_mut(&shard)) {
            (None, Some(ShardRole::Replica(replica))) => {
                replica.pending_facts.push_back((index, payload.to_vec()));
            }
            (None, Some(ShardRole::Unreplicated(state))) => {
                state.set_time(self.written_ms);
                state.apply(index, payload)?;
            }
            (None, None) => {
                // This is the first fact of an unknown shard. Create the shard, and then apply the
                // fact.
                self.shards
                    .insert(shard, self.new_unreplicated_shard(shard));
                return self.replay_record(position, payload);
            }
            (Some(Record::Start(start)), _) => self.replay_start(position, start)?,
            (Some(Record::Retired(tombstone)), _) => {
                self.shards.insert(shard, ShardRole::Vacant(tombstone));
            }
            (Some(Record::Vote(vote)), Some(ShardRole::Replica(replica))) => {
                replica.stored.vote = replica.stored.vote.max(vote);
            }
            (
                Some(Record::Trailer {
                    index: raft_index,
                    term,
                    commit,
                    metadata,
                }),
                Some(ShardRole::Replica(replica)),
            ) => {
                let entry = replica.take_entry(index, term, metadata)?;
                replica
                    .stored
                    .log_entries
                    .push(raft_index, entry)
                    .map_err(ReplicaError::StoredGap)?;
                replica.stored.apply_through(commit)?;
            }
            _ => return Err(ReplicaError::RecordWithoutReplica),
        }
        Ok(())
    }
}

impl Replay for Recovery {
    fn checkpoint(&mut self, shard: ShardId, index: u64, payload: &[u8]) -> Result<(), String> {
        self.replay_checkpoint(shard, index, payload)
            .map_err(|error| error.to_string())
    }

    fn set_time(&mut self, seconds: u32) {
        self.written_ms = u64::from(seconds) * 1000;
    }

    fn record(&mut self, position: Position, _: Class, payload: &[u8]) -> Result<(), String> {
        self.replay_record(position, payload)
            .map_err(|error| error.to_string())
    }

    fn quarantined(&mut self, position: Position, _: Class, damage: &Damage) {
        self.quarantined.push((position, *damage));
    }
}

impl ReplayingReplica {
    /// Builds the entry whose trailer has the journal index `record`. Earlier facts, which a crash
    /// has left without a trailer, are discarded.
    fn take_entry(
        &mut self,
        record: u64,
        term: u64,
        metadata: EntryMetadata,
    ) -> Result<LogEntry, ReplicaError> {
        let first = record.saturating_sub(metadata.fact_count);
        self.pending_facts.retain(|(index, _)| *index >= first);
        if self.pending_facts.len() as u64 != metadata.fact_count {
            return Err(ReplicaError::DamagedRecord);
        }
        let mut data = Vec::new();
        for (_, fact) in self.pending_facts.drain(..) {
            push_fact(&mut data, |out| out.extend_from_slice(&fact));
        }
        Ok(LogEntry {
            term,
            metadata,
            trailer_record: record,
            bytes: data.len() as u64,
            // The entry was written before this start, so it counts as older than all new entries.
            journal_bytes_before: 0,
            data: Some(Bytes::from(data)),
        })
    }
}

impl StoredReplica {
    /// A replica without entries, whose `Start` record or checkpoint is at that journal index.
    pub(crate) fn new(shard: ShardId, record: u64, start: ReplicaStart, state: State) -> Self {
        Self {
            group: start.group,
            shard,
            vote: start.vote,
            state,
            log_entries: LogEntries::starting_after(&start.point, start.offsets),
            applied: AppliedPosition::starting_at(start.point, record),
        }
    }

    /// Applies the entries up to the Raft index `last`, and drops their cached data.
    pub(crate) fn apply_through(&mut self, last: u64) -> Result<(), ReplicaError> {
        while self.applied.point.index < last {
            let entry = self
                .log_entries
                .get(self.applied.point.index + 1)
                .ok_or(ReplicaError::IncompleteLog)?;
            let data = entry.data.as_ref().ok_or(ReplicaError::IncompleteLog)?;
            self.state.apply_entry(&entry.metadata, data)?;
            self.applied.advance(entry);
        }
        self.log_entries.drop_data(self.applied.point.index);
        Ok(())
    }
}

impl RecoveredShards {
    /// Returns the highest shard ID in use.
    pub(crate) fn last_shard(&self) -> Option<ShardId> {
        let replicated = self.replicas.iter().map(|replica| replica.stored.shard);
        let unreplicated = self.unreplicated.iter().map(|(shard, _)| *shard);
        let vacant = self.vacant.keys().copied();
        replicated.chain(unreplicated).chain(vacant).max()
    }

    /// The catalog's entries, as far as they are known to be committed.
    pub fn catalog(&self) -> Vec<Fact> {
        let replicas = self.replicas.iter().map(|replica| &replica.stored.state);
        let mut tables = replicas
            .chain(self.unreplicated.iter().map(|(_, state)| state))
            .filter_map(|state| match state {
                State::Catalog(table) => Some(table.facts()),
                State::Shard(_) => None,
            });
        tables.next_back().unwrap_or_default()
    }
}
