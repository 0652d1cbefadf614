//! Finds and blocks backlogs before they receive another message (ADR 0022).
//!
//! A backlog is normally blamed only once it has grown. With many backlogs, one more message for
//! each of them can use up the remaining disk space.

use menzil_model::QueueId;

use super::backlog::{BacklogId, BacklogName, Measurement};
use super::growth::IGNORED_GROWTH_BYTES;
use super::pressure::Resource;
use super::tracked::TrackedBacklog;
use crate::shard::{QUEUES_PER_SCAN, Shard};

/// Smaller backlogs cost more to track than they take.
const SMALL_BYTES_MIN: u64 = 4 << 10;

/// A smaller store of retained messages is probably steady, and not what has used up the space.
const RETAINED_HEADROOMS: u64 = 4;

/// The backlogs that a survey looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survey {
    /// Large ones that are being drained.
    Drained,
    /// Other large ones.
    Abandoned,
    /// The same without streams, whose readers have yet to return after a start.
    AbandonedQueues,
    /// Small ones that are not being drained.
    Small,
    /// All large ones, including those that cannot grow.
    Large,
}

impl Shard {
    /// Returns such backlogs with their disk space, among the [`QUEUES_PER_SCAN`] slots from `start`.
    /// Returns `None` past the last slot.
    #[doc(hidden)]
    pub fn survey_backlogs(&self, start: usize, survey: Survey) -> Option<Vec<(QueueId, u64)>> {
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
            let is_large = measurement.disk_bytes > IGNORED_GROWTH_BYTES;
            let can_be_blocked = !id.is_backlog() && !measurement.is_at_limit;
            let is_stream = || {
                queues.dormant(id).is_none()
                    && queues.get(&id).is_some_and(|queue| queue.role.is_stream())
            };
            let is_selected = match survey {
                Survey::Drained => is_large && can_be_blocked && is_drained,
                Survey::Abandoned => is_large && can_be_blocked && !is_drained,
                Survey::AbandonedQueues => {
                    is_large && can_be_blocked && !is_drained && !is_stream()
                }
                Survey::Small => !is_large && can_be_blocked && !is_drained,
                Survey::Large => is_large,
            };
            if is_selected && measurement.disk_bytes > SMALL_BYTES_MIN {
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

    /// Estimates the memory of the offline sessions that are dormant, among the [`QUEUES_PER_SCAN`]
    /// slots from `start`. Returns `None` past the last slot.
    #[doc(hidden)]
    pub fn offline_session_memory_bytes(&self, start: usize) -> Option<u64> {
        let queues = &self.queues.by_id;
        let sessions = queues.dormant_in_slots(start, QUEUES_PER_SCAN);
        let sizes = sessions
            .filter(|session| !session.is_connected())
            .map(|session| {
                // The size in a checkpoint includes the subscriptions and a delayed will.
                let entry_bytes = Measurement::of(queues, session.id).memory_bytes;
                size_of_val(session) as u64 + entry_bytes.max(session.checkpoint_bytes())
            });
        (start <= queues.slot_count()).then(|| sizes.sum())
    }

    /// Blocks a backlog that a survey has found. The block ends like any other. Offline sessions that
    /// are too many to be tracked must grow first, unless the survey has limited their number.
    #[doc(hidden)]
    pub fn block_backlog(&mut self, queue: QueueId, survey: Survey) {
        let queues = &self.queues.by_id;
        let id = BacklogId::Queue(queue);
        let blocks = &mut self.monitoring.blocks;
        let measurement = Measurement::of(queues, queue);
        if survey != Survey::Small && blocks.is_grouped(queue, &measurement) {
            return;
        }
        let tracked = blocks
            .tracked
            .entry(id)
            .or_insert_with(|| TrackedBacklog::new(&measurement));
        tracked.was_found |= survey == Survey::Small;
        if tracked.block_for(queues, id, Resource::Disk, true) {
            blocks.blocked_count += 1;
        }
        self.monitoring.update_flags();
    }

    /// From now on, the larger collections are blocked as soon as they grow, if all together exceed
    /// `bytes_min` and the remaining disk space. Their sizes are known only once their writers report them.
    #[doc(hidden)]
    pub fn watch_large_collections(&mut self, bytes_min: u64) {
        self.monitoring.blocks.large_collection_bytes = Some(bytes_min);
    }

    /// Blocks the retained messages if they take several times what is left of a resource.
    #[doc(hidden)]
    pub fn block_large_retained(&mut self) {
        let measurement = Measurement::of_retained(&self.sessions);
        let blocks = &mut self.monitoring.blocks;
        let resource = if blocks
            .pressure
            .disk
            .blocks_weight(measurement.disk_bytes / RETAINED_HEADROOMS)
        {
            Resource::Disk
        } else if blocks
            .pressure
            .memory
            .blocks_weight(measurement.memory_bytes / RETAINED_HEADROOMS)
        {
            Resource::Memory
        } else {
            return;
        };
        let tracked = blocks
            .tracked
            .entry(BacklogId::Retained)
            .or_insert_with(|| TrackedBacklog::new(&measurement));
        if tracked.block_for(&self.queues.by_id, BacklogId::Retained, resource, false) {
            blocks.blocked_count += 1;
        }
        self.monitoring.update_flags();
    }
}
