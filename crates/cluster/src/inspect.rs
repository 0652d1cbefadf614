//! Reads the replicated logs of a directory that no engine runs on, for `menzil journal` and
//! restores.
//!
//! A replica's journal also contains votes and superseded entries. A record's *journal index* can
//! therefore differ from its *fact index*, which is the same on all replicas.

use std::collections::BTreeMap;

use menzil_journal::{Disk, Dumped, OpenError, dump_unlocked};
use menzil_model::wire::Reader;
use menzil_model::{Position, ShardId};

use crate::group::Members;
use crate::offsets::Offsets;
use crate::record::{Record, ReplicaStart, Vote};

/// Maps the journal records of each shard to the facts of its log. In a single node's directory,
/// every record is a fact.
#[derive(Debug, Default)]
pub struct Logs(BTreeMap<ShardId, ShardLog>);

/// The part of one shard's log that has been read so far.
#[derive(Debug, Default)]
struct ShardLog {
    offsets: Offsets,
    last_fact: u64,
    is_vacant: bool,
}

impl Logs {
    /// Reads the whole directory, without taking its lock.
    pub fn read<D: Disk>(disk: &D) -> Result<Self, OpenError> {
        let mut logs = Self::default();
        let mut last_indexes = BTreeMap::new();
        dump_unlocked(disk, &mut |dumped| {
            if let Some((Position { shard, index }, payload)) = first_item(dumped) {
                // Records that a checkpoint covers, and records that the journal has copied to
                // other files, come out of order.
                let is_in_order = last_indexes.get(&shard).is_none_or(|end| index > *end);
                if is_in_order {
                    last_indexes.insert(shard, index);
                    if let Ok(Some(record)) = Record::decode(payload) {
                        logs.0.entry(shard).or_default().apply_record(index, record);
                    }
                }
            }
        })?;
        Ok(logs)
    }

    /// Whether the directory belongs to a cluster member, or is a backup of a member.
    pub fn is_replicated(&self) -> bool {
        !self.0.is_empty()
    }

    /// Whether the shard's replica was retired, or never completely received.
    pub fn is_vacant(&self, shard: ShardId) -> bool {
        self.0.get(&shard).is_some_and(|log| log.is_vacant)
    }

    /// The fact index of a record. `None` if its entry is incomplete or was superseded.
    pub fn fact_index(&self, Position { shard, index }: Position) -> Option<u64> {
        let Some(log) = self.0.get(&shard) else {
            return Some(index);
        };
        log.offsets
            .fact_index(index)
            .filter(|fact| *fact <= log.last_fact)
    }

    /// The journal index of a fact.
    pub fn record_index(&self, shard: ShardId, fact: u64) -> u64 {
        self.0
            .get(&shard)
            .map_or(fact, |log| log.offsets.record_index(fact))
    }
}

impl ShardLog {
    /// Applies the replication record at the journal index `index`.
    fn apply_record(&mut self, index: u64, record: Record) {
        match record {
            Record::Start(start) => {
                self.offsets = start.offsets;
                self.last_fact = start.point.fact;
                self.is_vacant = false;
            }
            Record::Trailer { metadata, .. } => {
                self.offsets.insert(
                    metadata.first_fact,
                    index.saturating_sub(metadata.fact_count),
                );
                self.last_fact = metadata.last_fact();
            }
            Record::Staged(_) | Record::Retired(_) => self.is_vacant = true,
            Record::Vote(_) => {}
        }
    }
}

/// Returns the position and payload of a record, or of the first item of a checkpoint.
fn first_item<'a>(dumped: &Dumped<'a>) -> Option<(Position, &'a [u8])> {
    if let Dumped::Checkpoint {
        shard,
        index,
        payload,
    } = *dumped
    {
        let item = Reader::new(payload).long_string().unwrap_or_default();
        return Some((Position { shard, index }, item));
    }
    if let Dumped::Record {
        position, payload, ..
    } = *dumped
    {
        return Some((position, payload));
    }
    None
}

/// Describes a replication record in one line of text. Returns `None` if the payload is a fact.
pub fn describe_record(payload: &[u8]) -> Option<String> {
    Some(match Record::decode(payload).transpose()? {
        Ok(Record::Trailer {
            index,
            term,
            commit,
            metadata,
        }) => format!(
            "Trailer entry={index} term={term} commit={commit} first-fact={} facts={}{}",
            metadata.first_fact,
            metadata.fact_count,
            metadata.members.as_deref().map_or_default(describe_members)
        ),
        Ok(Record::Vote(Vote { term, node })) => format!("Vote term={term} node={node}"),
        Ok(Record::Start(ReplicaStart { group, point, .. })) => format!(
            "Start group={} entry={} term={} fact={}{}",
            group.0,
            point.index,
            point.term,
            point.fact,
            describe_members(&point.members)
        ),
        Ok(Record::Staged(group)) => format!("Staged group={}", group.0),
        Ok(Record::Retired(Some(tombstone))) => format!("Retired group={}", tombstone.group.0),
        Ok(Record::Retired(None)) => "Retired".to_owned(),
        Err(error) => format!("cannot be decoded: {error}"),
    })
}

fn describe_members(Members { voters, learners }: &Members) -> String {
    format!(" voters={voters:?} learners={learners:?}")
}
