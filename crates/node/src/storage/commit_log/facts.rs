//! Reads a shard's facts back from the journal.
//!
//! Invariant: in a cluster only committed facts are read. Before its commit a fact may be missing
//! from the journal, or another leader's fact may have taken its place.

use menzil_journal::ReadError;
use menzil_model::{FactIndex, ShardId};

use super::{CommitLog, NotLeader, ShardCommitProgress};

/// Reads a shard's facts, up to the index given at its creation. All methods block.
#[derive(Clone, Copy)]
pub struct FactReader<'a> {
    log: &'a CommitLog,
    shard: ShardId,
    progress: &'a ShardCommitProgress,
}

impl CommitLog {
    /// A reader of the facts up to `last`. In a cluster this blocks until they are committed.
    pub fn fact_reader<'a>(
        &'a self,
        shard: ShardId,
        progress: &'a ShardCommitProgress,
        last: Option<FactIndex>,
    ) -> Result<FactReader<'a>, NotLeader> {
        if let Some(last) = last
            && progress.leadership().is_some()
        {
            self.wait_for_commit_blocking(progress, last.0)?;
        }
        Ok(FactReader {
            log: self,
            shard,
            progress,
        })
    }
}

impl FactReader<'_> {
    /// The encoded fact.
    pub fn read(self, fact: FactIndex) -> Result<Vec<u8>, ReadError> {
        self.log
            .journal
            .payload(self.shard, self.progress.record_index(fact))
    }

    /// Calls `visit` once for every fact, with its position in `facts`, which must be ascending.
    pub fn read_each(
        self,
        facts: impl IntoIterator<Item = FactIndex>,
        visit: &mut impl FnMut(usize, Result<&[u8], ReadError>),
    ) {
        let records = facts
            .into_iter()
            .map(|fact| self.progress.record_index(fact));
        self.log.journal.visit_payloads(self.shard, records, visit);
    }

    /// Asks the operating system to read ahead after a fact, for a reader of a stream.
    pub(crate) fn prefetch_for_replay(self, fact: FactIndex) {
        self.log
            .journal
            .prefetch_for_replay(self.shard, self.progress.record_index(fact));
    }

    /// Asks the operating system to read ahead after a fact.
    pub(crate) fn prefetch_after(self, fact: FactIndex) {
        self.log
            .journal
            .prefetch_after(self.shard, self.progress.record_index(fact));
    }
}
