//! Counts what each run of a move, copy, replay or import has stored in streams.
//!
//! Invariant: no two runs share an identifier, so a count never affects a later run.

use std::collections::BTreeMap;

use menzil_model::QueueId;

use crate::queue::Queue;

/// The most pairs of an action and a target. Beyond it, the least recently changed is forgotten.
const TARGETS_MAX: usize = 8192;

/// One run of a move, copy, replay or import.
#[derive(Clone, Copy, Debug)]
pub struct ActionStep {
    /// Identifies the action across its requests.
    pub action: u64,
    /// The most bytes that it stored before a restart, a reconnection or a change of leader.
    pub earlier_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Actions {
    targets: BTreeMap<(u64, QueueId), Progress>,
    clock: u64,
}

#[derive(Debug, Default)]
struct Progress {
    stream_bytes: u64,
    changed_at: u64,
}

impl Actions {
    /// The bytes that the action has stored in a stream.
    pub(super) fn stream_bytes(&self, step: ActionStep, stream: &Queue) -> u64 {
        let progress = self.targets.get(&(step.action, stream.definition.id));
        match progress {
            Some(progress) => progress.stream_bytes,
            None => step.earlier_bytes.min(stream.index.ready_total_bytes()),
        }
    }

    pub(super) fn add_stream_bytes(&mut self, step: ActionStep, stream: &Queue, bytes: u64) {
        let total = self.stream_bytes(step, stream) + bytes;
        self.progress(step, stream.definition.id).stream_bytes = total;
    }

    fn progress(&mut self, step: ActionStep, target: QueueId) -> &mut Progress {
        let key = (step.action, target);
        if self.targets.len() >= TARGETS_MAX
            && !self.targets.contains_key(&key)
            && let Some((&oldest, _)) = self.targets.iter().min_by_key(|(_, one)| one.changed_at)
        {
            self.targets.remove(&oldest);
        }
        self.clock += 1;
        let progress = self.targets.entry(key).or_default();
        progress.changed_at = self.clock;
        progress
    }
}
