//! The checkpoint of a replica: a copy of its state at one position of the Raft log, which lets the
//! journal free the earlier entries. A *frozen* state is such a copy in memory.
//!
//! ```text
//! payload := (length:u32be item)*      the first item is a replication record, the rest are facts
//! ```
//! Invariant: a checkpoint is taken at the end of a batch of commands that is committed and on this
//! node's disk.

use menzil_core::Frozen;
use menzil_journal::{CheckpointError, Disk, Freeze, Journal};
use menzil_model::wire::Reader;
use menzil_model::{Fact, ShardId};

use crate::entry::push_fact;
use crate::error::ReplicaError;
use crate::record::{Record, ReplicaStart};

/// The position of a checkpoint in a replica's log.
#[derive(Debug)]
pub struct CheckpointPosition {
    pub(crate) shard: ShardId,
    /// The journal's state at this position, which is needed to install the checkpoint.
    pub(crate) freeze: Freeze,
    pub(crate) start: ReplicaStart,
    /// The Raft index up to which the log is no longer kept once the checkpoint is installed.
    pub(crate) last_discarded: u64,
}

/// A frozen state and its position in the log.
#[derive(Debug)]
pub struct Checkpoint {
    pub(crate) position: CheckpointPosition,
    pub(crate) content: Option<Content>,
}

/// The frozen state, which [`Checkpoint::install`] consumes.
#[derive(Debug)]
pub(crate) enum Content {
    Shard(Box<Frozen>),
    Catalog(Vec<Fact>),
}

impl Checkpoint {
    /// Creates a leader's checkpoint from its frozen shard. `position` is the position in the log
    /// that was requested with [`crate::Proposal::request_checkpoint`].
    pub fn new(position: CheckpointPosition, frozen: Frozen) -> Self {
        Self {
            position,
            content: Some(Content::Shard(Box::new(frozen))),
        }
    }

    /// Writes the checkpoint. After a successful write, pass the checkpoint to
    /// [`crate::Engine::record_checkpoint`].
    pub fn install<D: Disk>(&mut self, journal: &Journal<D>) -> Result<(), CheckpointError> {
        match self.take_encoded() {
            Some((freeze, payload)) => journal.install_checkpoint(freeze, &[&payload]),
            None => Ok(()),
        }
    }

    /// Encodes the frozen state for [`Journal::install_checkpoints`], as an alternative to
    /// [`Checkpoint::install`]. Returns `None` if the state has already been taken.
    pub fn take_encoded(&mut self) -> Option<(Freeze, Vec<u8>)> {
        let mut payload = start_payload(&Record::Start(self.position.start.clone()));
        let mut write = |fact: &Fact| write_checkpoint_fact(fact, &mut payload);
        match self.content.take()? {
            Content::Shard(frozen) => frozen.write(&mut write),
            Content::Catalog(facts) => facts.iter().for_each(write),
        }
        Some((self.position.freeze.clone(), payload))
    }
}

/// Appends one fact of a checkpoint to its payload.
pub fn write_checkpoint_fact(fact: &Fact, payload: &mut Vec<u8>) {
    push_fact(payload, |out| fact.encode(out));
}

/// Returns a new payload that has `record` as its first item.
pub(crate) fn start_payload(record: &Record) -> Vec<u8> {
    let mut payload = Vec::new();
    push_fact(&mut payload, |out| record.encode(out));
    payload
}

/// Splits a payload into its replication record and its facts. The checkpoint of a single node has
/// no replication record.
pub(crate) fn split_payload(payload: &[u8]) -> Result<(Option<Record>, &[u8]), ReplicaError> {
    let mut reader = Reader::new(payload);
    let first_item = reader.long_string().unwrap_or_default();
    match Record::decode(first_item)? {
        Some(record) => Ok((Some(record), reader.rest())),
        None => Ok((None, payload)),
    }
}
