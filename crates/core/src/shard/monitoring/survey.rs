//! Finds and blocks large backlogs before they receive another message (ADR 0022).
//!
//! A backlog is normally blamed only once it has grown. With many backlogs, one more message for
//! each of them can use up the remaining disk space.

use menzil_model::QueueId;

use super::backlog::{BacklogId, BacklogName, Measurement};
use super::blocks::TrackedBacklog;
use super::growth::IGNORED_GROWTH_BYTES;
use super::pressure::Resource;
use crate::shard::{QUEUES_PER_SCAN, Shard};

impl Shard {
    /// Returns the large backlogs that are being drained or are not, with their disk space, among the
    /// [`QUEUES_PER_SCAN`] slots from `start`. Returns `None` past the last slot.
    #[doc(hidden)]
    pub fn large_backlogs(&self, start: usize, are_drained: bool) -> Option<Vec<(QueueId, u64)>> {
        let queues = &self.queues.by_id;
        let resident = queues
            .values_in_slots(start, QUEUES_PER_SCAN)?
            .map(|queue| queue.definition.id);
        let dormant = queues
            .dormant_in_slots(start, QUEUES_PER_SCAN)
            .map(|session| session.id);
        let mut backlogs = Vec::new();
        for id in resident.chain(dormant) {
            let measurement = Measurement::of(queues, id);
            let tracked = self.monitoring.blocks.tracked.get(&BacklogId::Queue(id));
            let is_drained =
                measurement.is_consumed() || tracked.is_some_and(|own| own.growth.is_drained);
            if is_drained == are_drained
                && !id.is_backlog()
                && !measurement.is_at_limit
                && measurement.disk_bytes > IGNORED_GROWTH_BYTES
            {
                backlogs.push((id, measurement.disk_bytes));
            }
        }
        Some(backlogs)
    }

    /// Returns the name and the size of the largest backlog of any kind, among the [`QUEUES_PER_SCAN`]
    /// slots from `start`. Returns `None` past the last slot.
    #[doc(hidden)]
    pub fn largest_backlog(&self, start: usize) -> Option<(BacklogName, u64)> {
        if start > self.queues.by_id.slot_count() {
            return None;
        }
        let (_, largest) = self.measure_slice(start);
        Some((
            BacklogName::of(&self.queues.by_id, largest.id)?,
            largest.bytes,
        ))
    }

    /// Returns the memory of the waiting messages of dormant sessions, among the [`QUEUES_PER_SCAN`]
    /// slots from `start`. Returns `None` past the last slot.
    #[doc(hidden)]
    pub fn offline_session_memory_bytes(&self, start: usize) -> Option<u64> {
        let queues = &self.queues.by_id;
        let sessions = queues.dormant_in_slots(start, QUEUES_PER_SCAN);
        let measurements = sessions.map(|session| Measurement::of(queues, session.id));
        let offline = measurements.filter(|session| session.is_offline_session);
        (start <= queues.slot_count()).then(|| offline.map(|session| session.memory_bytes).sum())
    }

    /// Blocks a backlog for its disk space. The block ends like any other. Offline sessions that are too
    /// many to be tracked must grow first.
    #[doc(hidden)]
    pub fn block_backlog(&mut self, queue: QueueId) {
        let queues = &self.queues.by_id;
        let id = BacklogId::Queue(queue);
        let blocks = &mut self.monitoring.blocks;
        let measurement = Measurement::of(queues, queue);
        if blocks.is_grouped(queue, &measurement) {
            return;
        }
        let tracked = blocks
            .tracked
            .entry(id)
            .or_insert_with(|| TrackedBacklog::new(&measurement));
        if tracked.block_for(queues, id, Resource::Disk, true) {
            blocks.blocked_count += 1;
        }
        self.monitoring.update_flags();
    }
}
