//! Counts the bytes that each action has stored in streams. An *action* is one execution of an
//! operator's move, copy, replay or import. The counts let an action stop before a stream's size
//! limit would discard the action's own messages.
//!
//! Invariant: no two actions share an identifier, so a count never affects a later action.

use std::collections::BTreeMap;

use menzil_model::QueueId;

use crate::queue::Queue;

/// The maximum number of counts, one for each action and stream. Beyond it, the least recently
/// changed count is forgotten.
const COUNTS_MAX: usize = 8192;

/// Identifies the action that a message belongs to, and says how much that action stored earlier.
#[derive(Clone, Copy, Debug)]
pub struct ActionStep {
    /// Identifies the action across its requests.
    pub action_id: u64,
    /// An upper bound for the bytes that the action stored before a restart, a reconnection or a
    /// change of leader.
    pub earlier_bytes: u64,
}

/// The bytes that recent actions have stored in streams.
#[derive(Debug, Default)]
pub(crate) struct ActionStreamBytes {
    /// The counts, by action and stream.
    counts: BTreeMap<(u64, QueueId), ByteCount>,
    /// A logical clock that advances with each change.
    clock: u64,
}

/// What one action has stored in one stream.
#[derive(Debug)]
struct ByteCount {
    stream_bytes: u64,
    /// The value of the logical clock at the last change.
    changed_at: u64,
}

impl ActionStreamBytes {
    /// Returns the bytes that the action has stored in a stream. If the shard has no count, it uses
    /// the caller's upper bound, limited to the size of the stream.
    pub(super) fn stream_bytes(&self, step: ActionStep, stream: &Queue) -> u64 {
        let count = self.counts.get(&(step.action_id, stream.definition.id));
        match count {
            Some(count) => count.stream_bytes,
            None => step.earlier_bytes.min(stream.index.ready_total_bytes()),
        }
    }

    pub(super) fn add_stream_bytes(&mut self, step: ActionStep, stream: &Queue, bytes: u64) {
        let stream_bytes = self.stream_bytes(step, stream) + bytes;
        let key = (step.action_id, stream.definition.id);
        if self.counts.len() >= COUNTS_MAX && !self.counts.contains_key(&key) {
            self.remove_least_recently_changed();
        }

        self.clock += 1;
        let count = ByteCount {
            stream_bytes,
            changed_at: self.clock,
        };
        self.counts.insert(key, count);
    }

    fn remove_least_recently_changed(&mut self) {
        let oldest = self.counts.iter().min_by_key(|(_, count)| count.changed_at);
        if let Some((&key, _)) = oldest {
            self.counts.remove(&key);
        }
    }
}
