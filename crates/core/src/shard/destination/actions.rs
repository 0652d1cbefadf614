//! Remembers what each move, copy, replay or import has stored in streams, and which of its targets
//! were full. This state is only in memory.

use std::collections::BTreeMap;

use menzil_model::QueueId;

use crate::api::TransferError;
use crate::queue::Queue;

/// The most pairs of an action and a target. Beyond it, the least recently changed is forgotten.
const TARGETS_MAX: usize = 8192;

/// The place of a message in a move, copy, replay or import.
#[derive(Clone, Copy, Debug)]
pub struct ActionStep {
    /// Identifies the action across its requests.
    pub action: u64,
    /// Ascends with the messages. `None` if the caller itself stops or waits at a full target.
    pub number: Option<u64>,
    /// Whether the action may have stored messages before a restart or a change of leader.
    pub is_resumed: bool,
}

#[derive(Debug, Default)]
pub(in crate::shard) struct Actions {
    targets: BTreeMap<(u64, QueueId), Progress>,
    clock: u64,
}

#[derive(Debug, Default)]
struct Progress {
    stream_bytes: Option<u64>,
    /// The number of the first message that found no room, and the reason.
    refused: Option<(u64, TransferError)>,
    changed_at: u64,
}

impl Actions {
    /// The bytes that the action has stored in a stream. If that is unknown, all of its bytes.
    pub(super) fn stream_bytes(&self, step: ActionStep, stream: &Queue) -> u64 {
        let progress = self.targets.get(&(step.action, stream.definition.id));
        match progress.and_then(|progress| progress.stream_bytes) {
            Some(bytes) => bytes,
            None if step.is_resumed => stream.index.ready_total_bytes(),
            None => 0,
        }
    }

    pub(super) fn add_stream_bytes(&mut self, step: ActionStep, stream: &Queue, bytes: u64) {
        let total = self.stream_bytes(step, stream) + bytes;
        self.progress(step, stream.definition.id).stream_bytes = Some(total);
    }

    /// Why the target refused an earlier message, which this one must not overtake. Another attempt
    /// at that earlier message clears its refusal.
    pub(super) fn check_order(
        &mut self,
        step: ActionStep,
        target: QueueId,
    ) -> Option<TransferError> {
        let progress = self.targets.get_mut(&(step.action, target))?;
        let (first, error) = progress.refused?;
        let number = step.number?;
        if number == first {
            progress.refused = None;
        }
        (number > first).then_some(error)
    }

    pub(super) fn refuse(&mut self, step: ActionStep, target: QueueId, error: TransferError) {
        let Some(number) = step.number else { return };
        let refused = &mut self.progress(step, target).refused;
        if refused.is_none_or(|(first, _)| number < first) {
            *refused = Some((number, error));
        }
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
