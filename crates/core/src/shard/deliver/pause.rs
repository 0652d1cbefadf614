//! Pausing and resuming the deliveries of a queue.
//!
//! Invariant: a paused queue neither expires nor is deleted with its last consumer.

use menzil_model::QueueId;

use crate::api::{Context, Effects, Log};
use crate::queue::QueueFlag;
use crate::shard::Shard;

/// Why a queue was not paused or resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseError {
    /// No queue has that name.
    NotFound,
    /// The queue is a stream.
    Stream,
    /// The queue belongs to one connection.
    Exclusive,
    /// The disk has no room for a pause.
    DiskFull,
}

impl Shard {
    /// Pauses or resumes a queue. The caller checks the feature level, and waits for the commit.
    #[doc(hidden)]
    pub fn set_queue_paused(
        &mut self,
        now: u64,
        name: &[u8],
        is_paused: bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), PauseError> {
        let id = self.queue_id(name).ok_or(PauseError::NotFound)?;
        let queue = self.queues.by_id.get_mut(&id).ok_or(PauseError::NotFound)?;
        if queue.role.is_stream() {
            return Err(PauseError::Stream);
        }
        if queue.definition.exclusive {
            return Err(PauseError::Exclusive);
        }
        if queue.is_paused() == is_paused {
            return Ok(());
        }
        // Resuming needs no room, because consumers must be able to drain a full disk.
        let durable = queue.is_durable();
        if is_paused && durable && !log.may_grow(0) {
            return Err(PauseError::DiskFull);
        }

        queue.unused_since = now;
        let mut cx = Context { now, log, effects };
        self.journal_and_apply(&mut cx, QueueFlag::Paused.to_fact(id, is_paused), durable);
        self.queues.schedule_queue(id);
        self.process_pending_work(&mut cx);
        Ok(())
    }

    pub(crate) fn apply_pause_change(&mut self, id: QueueId, is_paused: bool) {
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            queue.set_paused(is_paused);
            // A cached route records whether its queues allow the fast path.
            self.topology.invalidate_routes();
        }
    }
}
