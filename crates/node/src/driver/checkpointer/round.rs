//! Finds the shards that need another checkpoint before a *round*, which checkpoints all shards of
//! a single node, has ended.
//!
//! A round of thousands of virtual hosts can take seconds. The few that are busy meanwhile must not
//! wait that long to free their consumed messages.

use std::sync::Arc;

use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;

pub(super) struct Round {
    /// Each shard with its last index when the round began.
    shards: Vec<(Arc<ShardDriver>, u64)>,
    /// The journal's total of written bytes when the round began, or when shards were last due.
    journal_bytes: u64,
}

impl Round {
    pub(super) fn begin(node: &Node) -> Self {
        let with_index = |shard: Arc<ShardDriver>| {
            let index = node.journal.appended(shard.id);
            (shard, index)
        };
        Self {
            shards: node.shards.all().map(with_index).collect(),
            journal_bytes: node.journal.counters().bytes,
        }
    }

    /// Returns the shards that have changed during the round, if they are few and the journal has
    /// grown enough for another checkpoint of them.
    pub(super) fn take_due_shards(&mut self, node: &Node) -> Vec<Arc<ShardDriver>> {
        let changed: Vec<_> = self
            .shards
            .iter()
            .filter(|(shard, index)| node.journal.appended(shard.id) > *index)
            .map(|(shard, _)| Arc::clone(shard))
            .collect();
        if changed.len() > BUSY_SHARDS_MAX {
            return Vec::new();
        }
        let state_bytes: u64 = changed.iter().map(|shard| shard.checkpoint_bytes()).sum();
        let journal_bytes = node.journal.counters().bytes;
        if journal_bytes - self.journal_bytes < node.settings.checkpoint_bytes.0 + 2 * state_bytes {
            return Vec::new();
        }
        self.journal_bytes = journal_bytes;
        changed
    }
}

const BUSY_SHARDS_MAX: usize = 64;
