//! Compacts idle sessions to save memory; see [`crate::queue::QueueTable`].

use crate::memory::SlotIndex;
use crate::shard::Shard;

impl Shard {
    /// Compacts the idle sessions in some slots of the queue table, starting at `from`.
    /// Returns where to continue, or `None` at the end. This changes nothing but the memory in use.
    #[doc(hidden)]
    pub fn compact_idle_sessions(&mut self, from: usize) -> Option<usize> {
        // A broadcast leaves this buffer with room for every session.
        self.sessions.fast_path_actions = Vec::new();
        let table = &mut self.queues.by_id;
        let end = table.slot_count().min(from.saturating_add(SLOTS_PER_CALL));
        for position in from..end {
            table.make_dormant_if_idle(SlotIndex::from_position(position));
        }
        (end < table.slot_count()).then_some(end)
    }

    /// Returns the number of sessions that are stored compactly.
    #[doc(hidden)]
    pub fn dormant_session_count(&self) -> usize {
        self.queues.by_id.dormant_in_slots(0, usize::MAX).count()
    }

    /// Returns the number of queues and sessions that take the memory of a whole queue.
    #[doc(hidden)]
    pub fn expanded_queue_count(&self) -> usize {
        self.queues.by_id.expanded_count()
    }

    /// Records `current` as the session whose client last connected, subscribed or disconnected,
    /// and compacts the session that was recorded before. When many clients connect at once, each
    /// new session then reuses the memory that the previous one has freed.
    pub(super) fn compact_previous_session(&mut self, current: SlotIndex) {
        let previous = self.sessions.last_changed.replace(current);
        if let Some(previous) = previous.filter(|previous| *previous != current) {
            self.queues.by_id.make_dormant_if_idle(previous);
        }
    }
}

/// The most slots that one call examines. Compacting a session takes about a microsecond.
const SLOTS_PER_CALL: usize = 250;
