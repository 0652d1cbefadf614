//! Rebuilds the state of a former leader from its checkpoint and its committed log.
//!
//! A leader applies facts before they are committed, and cannot undo them. Its state may therefore
//! contain facts that the next leader lacks, and must be discarded.

use menzil_core::ShardSettings;
use menzil_journal::{Disk, Journal};
use menzil_model::ShardId;

use crate::error::ReplicaError;
use crate::group::GroupId;
use crate::log::{LogEntry, read_entries};
use crate::offsets::Offsets;
use crate::state::State;

/// Bytes of entries that are read at once.
const READ_BYTES: u64 = 4 << 20;

pub struct Reload {
    pub(crate) group: GroupId,
    pub(crate) shard: ShardId,
    pub(crate) settings: ShardSettings,
    /// The fact index of the checkpoint.
    pub(crate) checkpoint_fact: u64,
    /// The applied entries after the checkpoint.
    pub(crate) log_entries: Vec<LogEntry>,
    pub(crate) offsets: Offsets,
}

/// The result of a [`Reload`], for [`crate::Engine::finish_reload`].
pub struct ReloadResult {
    pub(crate) group: GroupId,
    pub(crate) shard: ShardId,
    pub(crate) state: State,
}

impl Reload {
    /// Reads the state and recounts its references. An error means that the replica is damaged.
    pub fn run<D: Disk>(self, journal: &Journal<D>) -> Result<ReloadResult, ReplicaError> {
        let group = self.group;
        let shard = self.shard;
        let mut state = State::new(group, &self.settings);
        let stored = journal
            .read_checkpoint(shard)
            .map_err(ReplicaError::ReadCheckpoint)?;
        let (last_checkpointed_record, payload) = stored.unwrap_or_default();
        let (_, facts) = crate::checkpoint::split_payload(&payload)?;
        state.load(self.checkpoint_fact, facts)?;
        drop(payload);

        let mut remaining = self
            .log_entries
            .iter()
            .filter(|entry| entry.trailer_record > last_checkpointed_record)
            .peekable();
        while remaining.peek().is_some() {
            let mut bytes = 0;
            let mut batch = Vec::new();
            while bytes < READ_BYTES
                && let Some(entry) = remaining.next()
            {
                bytes += entry.bytes;
                batch.push(entry);
            }
            let batch_data =
                read_entries(journal, shard, &batch).map_err(ReplicaError::ReadRecord)?;
            for (entry, data) in batch.iter().zip(batch_data) {
                state.apply_entry(&entry.metadata, &data)?;
            }
        }

        journal.recount(shard, || {
            state.start_following(journal, shard, &self.offsets)
        });
        Ok(ReloadResult {
            group,
            shard,
            state,
        })
    }
}
