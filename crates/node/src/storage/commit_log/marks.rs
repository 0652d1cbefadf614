//! How far a shard's log is appended and committed.

use std::fmt;
use std::sync::Arc;

use menzil_cluster::{Barrier, Leadership};
use menzil_journal::ShardIndexes;
use menzil_model::{FactIndex, RecordIndex};

/// The indexes of the last appended and the last committed fact of a shard. On a single node, a
/// fact's index equals the index of its record in the journal.
#[derive(Clone)]
pub enum ShardCommitProgress {
    /// Committed means on this node's disk.
    Journal(Arc<ShardIndexes>),
    /// Committed means on the disks of a majority.
    Leader(Arc<Leadership>),
}

/// This node stopped leading the virtual host before the commit, so the outcome is unknown.
#[derive(Clone, Copy, Debug)]
pub struct NotLeader;

impl NotLeader {
    pub const TEXT: &str =
        "the virtual host's leader has changed, so the request may or may not have taken effect";
}

impl fmt::Display for NotLeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::TEXT)
    }
}

impl ShardCommitProgress {
    pub fn appended(&self) -> u64 {
        match self {
            Self::Journal(indexes) => indexes.appended(),
            Self::Leader(leadership) => leadership.appended(),
        }
    }

    #[inline]
    pub fn committed(&self) -> u64 {
        match self {
            Self::Journal(indexes) => indexes.committed(),
            Self::Leader(leadership) => leadership.committed(),
        }
    }

    /// The period of leadership that the indexes belong to, or `None` on a single node.
    #[inline]
    pub fn leadership(&self) -> Option<&Arc<Leadership>> {
        match self {
            Self::Journal(_) => None,
            Self::Leader(leadership) => Some(leadership),
        }
    }

    /// Whether nothing more will be committed.
    pub fn has_ended(&self) -> bool {
        self.leadership()
            .is_some_and(|leadership| leadership.is_log_closed())
    }

    /// Returns the result of waiting for the commit of `index`, or `None` if it is still pending.
    pub(crate) fn commit_result(&self, index: u64) -> Option<Result<(), NotLeader>> {
        // Read this first, so that a commit just before the end is not reported as a failure.
        let has_ended = self.has_ended();
        if self.committed() >= index {
            return Some(Ok(()));
        }
        has_ended.then_some(Err(NotLeader))
    }

    /// An index whose commit covers everything so far, and proves that this node still leads.
    pub(crate) fn sync_index(&self) -> u64 {
        match self {
            Self::Journal(indexes) => indexes.appended(),
            Self::Leader(leadership) => leadership.request_entry(),
        }
    }

    /// Returns the barrier that delays replies until this node has proved that it still leads. A
    /// single node needs none.
    #[inline]
    pub(crate) fn leadership_barrier(&self) -> Barrier {
        self.leadership()
            .map_or(Barrier::NONE, |leadership| leadership.barrier())
    }

    /// The index of a fact's record in this node's journal. In a cluster the fact must be
    /// committed. On a single node this blocks until the record can be read.
    #[inline]
    pub(super) fn record_index(&self, fact: FactIndex) -> RecordIndex {
        match self {
            Self::Journal(indexes) => {
                if fact.0 > indexes.committed() {
                    // The record may still be in a shard's batch, so wait until the journal has it.
                    indexes.wait_for_hand_over();
                }
                RecordIndex(fact.0)
            }
            Self::Leader(leadership) => leadership.locate(fact),
        }
    }
}
