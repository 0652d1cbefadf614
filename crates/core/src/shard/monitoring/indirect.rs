//! Blocks for disk space that a backlog's messages do not show: the documents of a collection, and
//! the transactions that a queue keeps (ADR 0022).
//!
//! A survey cannot find such a backlog, and overlooks a large one that has a consumer or much larger
//! neighbours, so the node stores both kinds. Otherwise each restart and each change of leader would give them another
//! share of the remaining space.

use menzil_model::QueueId;

use super::backlog::{BacklogId, Measurement};
use super::collection::CollectionShare;
use super::growth::IGNORED_GROWTH_BYTES;
use super::pinned::Pinned;
use super::pressure::Resource;
use super::tracked::TrackedBacklog;
use crate::queue::QueueTable;
use crate::shard::Shard;

/// A backlog that is blocked for disk space, and that a survey may not find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndirectCause {
    /// The backlog.
    pub queue: QueueId,
    /// The blocked queue that gets its dead letters, if that is the reason for its block.
    pub target: Option<QueueId>,
    /// The number of its messages. If `bytes` is 0, it is the number at which the block began.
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
        let target = match block.cause {
            BacklogId::Queue(cause) => (cause != queue).then_some(cause),
            BacklogId::Retained | BacklogId::OfflineSessions(_) => return None,
        };
        let measurement = Measurement::of(queues, queue);
        let is_large = measurement.disk_bytes > IGNORED_GROWTH_BYTES;
        let bytes = match (&tracked.collection, &tracked.pinned) {
            _ if target.is_some() => 0,
            (Some(share), _) => share.document_bytes(),
            (None, Some(pinned)) => pinned.bytes(),
            (None, None) if is_large && !queue.is_backlog() => 0,
            (None, None) => return None,
        };
        let mut message_count = measurement.message_count;
        if bytes == 0 {
            let present_bytes = tracked.growth.bytes(Resource::Disk);
            message_count = scale_down(message_count, block.bytes, present_bytes);
        }
        Some(Self {
            queue,
            target,
            message_count,
            bytes,
            is_joint: tracked.was_blocked_jointly,
            was_trimmed: tracked
                .collection
                .as_ref()
                .is_some_and(|share| share.was_trimmed()),
        })
    }
}

/// Returns `value` times `part / whole`, but at most `value`.
fn scale_down(value: u64, part: u64, whole: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(scaled).unwrap_or(value).min(value)
}

impl Shard {
    /// Blocks a backlog as before a restart, unless it has lost enough messages to resume. A source of dead
    /// letters must follow its target.
    #[doc(hidden)]
    pub fn restore_block(&mut self, cause: IndirectCause) {
        let queues = &self.queues.by_id;
        let blocks = &mut self.monitoring.blocks;
        let measurement = Measurement::of(queues, cause.queue);
        if let Some(target) = cause.target.map(BacklogId::Queue) {
            if let Some(block) = blocks.block_of(target).map(|own| own.for_source_of(target)) {
                let tracked = blocks
                    .tracked
                    .entry(BacklogId::Queue(cause.queue))
                    .or_insert_with(|| TrackedBacklog::new(&measurement));
                blocks.blocked_count += usize::from(tracked.block_as_source(block));
            }
            return;
        }
        let is_collection = cause.queue.is_backlog();
        if !is_collection && measurement.message_count <= scale_down(cause.message_count, 7, 8) {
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
            if cause.bytes == 0
                && let Some(block) = &mut tracked.block
            {
                // The excess continues, or each start would allow it again.
                block.bytes =
                    scale_down(block.bytes, cause.message_count, measurement.message_count);
            }
            blocks.tracked.insert(id, tracked);
            blocks.blocked_count += 1;
        }
        self.monitoring.update_flags();
    }
}
