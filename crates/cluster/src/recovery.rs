//! Rebuilds a node's replicas from its journal.
//!
//! Entries are applied as far as a trailer says that they were committed; Raft decides on the rest.
//! Invariant: no record of a log is skipped. A replica that lacks one refuses the start.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use menzil_core::ShardSettings;
use menzil_journal::{Damage, Replay};
use menzil_model::{Class, Fact, Position, ShardId};

use crate::checkpoint::split;
use crate::entry::{Summary, facts, push_fact};
use crate::group::GroupId;
use crate::log::{Slot, Slots};
use crate::record::{Record, Start, Tombstone};
use crate::replica::{Applied, Stored};
use crate::state::State;

const REJOIN: &str = "remove this node from the cluster, and join again with an empty directory";

/// What [`menzil_journal::Journal::open`] replays into.
pub struct Recovery {
    settings: ShardSettings,
    shards: BTreeMap<ShardId, Found>,
    quarantined: Vec<(Position, Damage)>,
    /// When the current record was written.
    written_ms: u64,
}

enum Found {
    /// A shard of a single node, which a first member adopts.
    Single(State),
    Staged(State),
    Replica(Box<Replaying>),
    Vacant(Option<Tombstone>),
}

struct Replaying {
    stored: Stored,
    /// Facts without a trailer so far, by journal index.
    loose: VecDeque<(u64, Vec<u8>)>,
    /// Its state cannot be rebuilt from its checkpoint and its entries.
    needs_checkpoint: bool,
}

/// The shards of a data directory, for [`crate::Engine::new`].
pub struct Recovered {
    pub(crate) replicas: Vec<(Stored, bool)>,
    pub(crate) singles: Vec<(ShardId, State)>,
    pub(crate) vacant: BTreeMap<ShardId, Option<Tombstone>>,
    /// Damaged records that no log needs. Bodies among them are read from other replicas.
    pub quarantined: Vec<(Position, Damage)>,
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

    pub fn finish(self) -> Recovered {
        let mut recovered = Recovered {
            replicas: Vec::new(),
            singles: Vec::new(),
            vacant: BTreeMap::new(),
            quarantined: self.quarantined,
        };
        for (shard, found) in self.shards {
            match found {
                Found::Replica(one) => recovered.replicas.push((one.stored, one.needs_checkpoint)),
                Found::Single(State::Shard(state)) if state.name().is_empty() => {
                    recovered.vacant.insert(shard, None);
                }
                Found::Single(state) => recovered.singles.push((shard, state)),
                Found::Staged(_) => drop(recovered.vacant.insert(shard, None)),
                Found::Vacant(tombstone) => drop(recovered.vacant.insert(shard, tombstone)),
            }
        }
        recovered
    }

    fn single(&self, shard: ShardId) -> Found {
        Found::Single(State::new(GroupId(shard.0.into()), &self.settings))
    }

    /// The shard becomes a replica, with the state that it has.
    fn start(&mut self, Position { shard, index }: Position, start: Start) -> Result<(), String> {
        let (state, needs_checkpoint) = match self.shards.remove(&shard) {
            None | Some(Found::Vacant(_)) => (State::new(start.group, &self.settings), false),
            Some(Found::Staged(state)) => (state, false),
            Some(Found::Single(state)) => (state, true),
            Some(Found::Replica(mut replica)) => {
                replica.stored.apply_through(start.point.index)?;
                (replica.stored.state, true)
            }
        };
        let replica = Replaying {
            stored: Stored::new(shard, index, start, state),
            loose: VecDeque::new(),
            needs_checkpoint,
        };
        self.shards.insert(shard, Found::Replica(Box::new(replica)));
        Ok(())
    }
}

impl Replay for Recovery {
    fn checkpoint(&mut self, shard: ShardId, index: u64, payload: &[u8]) -> Result<(), String> {
        let (record, facts) = split(payload)?;
        let load = |group: GroupId, fact: u64| {
            let mut state = State::new(group, &self.settings);
            state.load(fact, facts).map(|()| state)
        };
        let found = match record {
            None => Found::Single(load(GroupId(shard.0.into()), index)?),
            Some(Record::Staged(group)) => Found::Staged(load(group, index)?),
            Some(Record::Retired(tombstone)) => Found::Vacant(tombstone),
            Some(Record::Start(start)) => {
                let state = load(start.group, start.point.fact)?;
                self.shards.insert(shard, Found::Staged(state));
                return self.start(Position { shard, index }, start);
            }
            Some(Record::Trailer { .. } | Record::Vote(_)) => {
                return Err("the checkpoint begins with a record of the log".to_owned());
            }
        };
        self.shards.insert(shard, found);
        Ok(())
    }

    fn set_time(&mut self, seconds: u32) {
        self.written_ms = u64::from(seconds) * 1000;
    }

    fn record(&mut self, position: Position, _: Class, payload: &[u8]) -> Result<(), String> {
        let Position { shard, index } = position;
        match (Record::decode(payload)?, self.shards.get_mut(&shard)) {
            (None, Some(Found::Replica(replica))) => {
                replica.loose.push_back((index, payload.to_vec()));
            }
            (None, Some(Found::Single(state))) => {
                state.set_time(self.written_ms);
                state.apply(index, payload)?;
            }
            (None, None) => {
                self.shards.insert(shard, self.single(shard));
                return self.record(position, Class::Message, payload);
            }
            (Some(Record::Start(start)), _) => self.start(position, start)?,
            (Some(Record::Retired(tombstone)), _) => {
                self.shards.insert(shard, Found::Vacant(tombstone));
            }
            (Some(Record::Vote(vote)), Some(Found::Replica(replica))) => {
                replica.stored.vote = replica.stored.vote.max(vote);
            }
            (
                Some(Record::Trailer {
                    index: entry,
                    term,
                    commit,
                    summary,
                }),
                Some(Found::Replica(replica)),
            ) => {
                let slot = replica.take_entry(index, term, summary)?;
                replica
                    .stored
                    .slots
                    .push(entry, slot)
                    .map_err(|why| format!("{why}: {REJOIN}"))?;
                replica.stored.apply_through(commit)?;
            }
            _ => return Err(format!("the record belongs to no replica: {REJOIN}")),
        }
        Ok(())
    }

    fn quarantined(&mut self, position: Position, _: Class, what: &Damage) {
        self.quarantined.push((position, *what));
    }
}

impl Replaying {
    /// The entry whose trailer is at that journal index. A crash may have left facts before its own.
    fn take_entry(&mut self, record: u64, term: u64, summary: Summary) -> Result<Slot, String> {
        let first = record.saturating_sub(summary.count);
        self.loose.retain(|(index, _)| *index >= first);
        if self.loose.len() as u64 != summary.count {
            return Err(format!(
                "a record of the replicated log is damaged: {REJOIN}"
            ));
        }
        let mut data = Vec::new();
        for (_, fact) in self.loose.drain(..) {
            push_fact(&mut data, |out| out.extend_from_slice(&fact));
        }
        Ok(Slot {
            term,
            summary,
            record,
            bytes: data.len() as u64,
            written: 0,
            data: Some(Bytes::from(data)),
        })
    }
}

impl Stored {
    /// A replica without entries, whose `Start` record or checkpoint is at that journal index.
    pub(crate) fn new(shard: ShardId, record: u64, start: Start, state: State) -> Self {
        Self {
            group: start.group,
            shard,
            vote: start.vote,
            state,
            slots: Slots::after(&start.point, start.offsets),
            applied: Applied::at(start.point, record),
        }
    }

    pub(crate) fn apply_through(&mut self, last: u64) -> Result<(), String> {
        while self.applied.point.index < last {
            let slot = self.slots.get(self.applied.point.index + 1);
            let (slot, data) = slot
                .and_then(|slot| Some((slot, slot.data.as_ref()?)))
                .ok_or_else(|| format!("the replicated log is incomplete: {REJOIN}"))?;
            self.state.set_time(slot.summary.time_ms);
            let mut facts = (slot.summary.first_fact..).zip(facts(data));
            facts.try_for_each(|(index, fact)| self.state.apply(index, fact))?;
            self.applied.pass(slot);
        }
        self.slots.drop_data(self.applied.point.index);
        Ok(())
    }
}

impl Recovered {
    /// The catalog's entries, as far as they are known to be committed.
    pub fn catalog(&self) -> Vec<Fact> {
        let replicas = self.replicas.iter().map(|(stored, _)| &stored.state);
        let mut tables = replicas
            .chain(self.singles.iter().map(|(_, state)| state))
            .filter_map(|state| match state {
                State::Catalog(table) => Some(table.facts()),
                State::Shard(_) => None,
            });
        tables.next_back().unwrap_or_default()
    }
}
