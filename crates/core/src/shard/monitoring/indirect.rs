//! Blocks for disk space that a backlog's messages do not show: the documents of a collection, and
//! the transactions that a queue keeps (ADR 0022).
//!
//! A survey cannot find such a backlog, and overlooks a large one that has a consumer or much larger
//! neighbours, so the node stores both kinds. Otherwise each restart and each change of leader would give them another
//! share of the remaining space.

use menzil_model::QueueId;

use super::backlog::{BacklogId, Measurement};
use super::blocks::TrackedBacklog;
use super::collection::CollectionShare;
use super::growth::IGNORED_GROWTH_BYTES;
use super::pinned::Pinned;
use super::pressure::Resource;
use crate::queue::QueueTable;
use crate::shard::Shard;

/// A backlog that is blocked for disk space, and that a survey may not find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndirectCause {
    /// The backlog.
    pub queue: QueueId,
    /// The number of its messages.
    pub message_count: u64,
    /// The size of its documents, or of the other messages in its transactions. It is 0 for
    /// any other backlog.
    pub bytes: u64,
    /// Whether retention had begun to delete its documents.
    pub was_trimmed: bool,
    /// Whether it was blocked for its part in a sum, and not for its weight alone.
    pub is_joint: bool,
}

impl IndirectCause {
    pub(super) fn of(queues: &QueueTable, id: BacklogId, tracked: &TrackedBacklog) -> Option<Self> {
        let (BacklogId::Queue(queue), Some(block)) = (id, &tracked.block) else {
            return None;
        };
        if block.resource != Resource::Disk {
            return None;
        }
        let measurement = Measurement::of(queues, queue);
        let is_large = measurement.disk_bytes > IGNORED_GROWTH_BYTES;
        let bytes = match (&tracked.collection, &tracked.pinned) {
            (Some(share), _) => share.document_bytes(),
            (None, Some(pinned)) => pinned.bytes(),
            (None, None) if is_large && !queue.is_backlog() => 0,
            (None, None) => return None,
        };
        Some(Self {
            queue,
            message_count: measurement.message_count,
            bytes,
            is_joint: tracked.was_blocked_jointly,
            was_trimmed: tracked
                .collection
                .as_ref()
                .is_some_and(|share| share.was_trimmed()),
        })
    }
}

impl Shard {
    /// Blocks a backlog as before a restart, unless it has lost enough messages to resume.
    #[doc(hidden)]
    pub fn restore_block(&mut self, cause: IndirectCause) {
        let queues = &self.queues.by_id;
        let blocks = &mut self.monitoring.blocks;
        let measurement = Measurement::of(queues, cause.queue);
        let is_collection = cause.queue.is_backlog();
        if !is_collection && measurement.message_count <= cause.message_count / 8 * 7 {
            return;
        }
        let id = BacklogId::Queue(cause.queue);
        let mut tracked = TrackedBacklog::new(&measurement);
        if is_collection {
            let share =
                CollectionShare::restored(blocks.database_bytes, cause.bytes, cause.was_trimmed);
            tracked.collection = Some(Box::new(share));
        } else if cause.bytes > 0 {
            tracked.pinned = Some(Box::new(Pinned::new(cause.bytes, &measurement)));
        }
        tracked.update(measurement, blocks.database_bytes);
        // That space was in use before, so it does not reduce the share of the next cause.
        tracked.growth.reset_taken_bytes(Resource::Disk);
        if blocks.block_of(id).is_none()
            && tracked.block_for(queues, id, Resource::Disk, cause.is_joint)
        {
            blocks.tracked.insert(id, tracked);
            blocks.blocked_count += 1;
        }
        self.monitoring.update_flags();
    }
}
