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
const TARGETS_MAX: usize = 8192;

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
    targets: BTreeMap<(u64, QueueId), Progress>,
    /// A logical clock that advances with each change.
    clock: u64,
}

/// What one action has stored in one stream.
#[derive(Debug, Default)]
struct Progress {
    stream_bytes: u64,
    /// The value of the logical clock at the last change.
    changed_at: u64,
}

impl ActionStreamBytes {
    /// Returns the bytes that the action has stored in a stream. If the shard has no count, it uses
    /// the caller's upper bound, limited to the size of the stream.
    pub(super) fn stream_bytes(&self, step: ActionStep, stream: &Queue) -> u64 {
        let progress = self.targets.get(&(step.action_id, stream.definition.id));
        match progress {
            Some(progress) => progress.stream_bytes,
            None => step.earlier_bytes.min(stream.index.ready_total_bytes()),
        }
    }

    pub(super) fn add_stream_bytes(&mut self, step: ActionStep, stream: &Queue, bytes: u64) {
        let total = self.stream_bytes(step, stream) + bytes;
        self.progress(step, stream.definition.id).stream_bytes = total;
    }

    /// Returns the count for an action and a stream, creating it if necessary, and marks it as
    /// changed.
    fn progress(&mut self, step: ActionStep, target: QueueId) -> &mut Progress {
        let key = (step.action_id, target);
        if self.targets.len() >= TARGETS_MAX
            && !self.targets.contains_key(&key)
            && let Some((&oldest, _)) = self
                .targets
                .iter()
                .min_by_key(|(_, progress)| progress.changed_at)
        {
            self.targets.remove(&oldest);
        }

        self.clock += 1;
        let progress = self.targets.entry(key).or_default();
        progress.changed_at = self.clock;
        progress
    }
}
