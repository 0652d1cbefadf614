//! Chooses where in a paging file each record is stored.
//!
//! Space is freed in blocks, so a slow queue that shared blocks with a fast one would keep them all
//! in use. Each queue therefore appends to its own *extent*, a range of whole blocks. The unwritten
//! part of an extent is a hole, which takes no space. The first messages of each queue go to a
//! common extent, so that a short queue does not take a whole block.

use std::ops::Range;

use menzil_model::{Map, QueueId};

/// The unit in which disk space is given back.
pub(super) const BLOCK_BYTES: u64 = 4 << 10;

/// A queue gets its own extents once it has stored this many bytes in the file.
const COMMON_BYTES_MAX: u64 = 2 * BLOCK_BYTES;

/// A new extent is as large as all earlier records of its queue, up to this size.
const EXTENT_BYTES_MAX: u64 = 1 << 20;

/// The most queues that a file remembers. Beyond that, all queues start again as new ones.
const QUEUES_MAX: usize = 16_384;

/// The extents of one file that are being filled.
#[derive(Debug, Default)]
pub(super) struct Layout {
    /// The offset at which the next extent starts.
    end: u64,
    common: Extent,
    queues: Map<QueueId, QueueLayout>,
    /// The start of each extent, in order, and its queue. A common extent has none.
    extents: Vec<(u64, Option<QueueId>)>,
}

/// Identifies a record by the queue that stored it, and its number among that queue's records.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordNumber {
    queue: QueueId,
    number: u64,
}

#[derive(Debug, Default)]
struct QueueLayout {
    extent: Extent,
    record_count: u64,
    /// The last record of another queue whose message this queue also had to store.
    last_offered: Option<RecordNumber>,
}

#[derive(Debug, Default)]
struct Extent {
    free: Range<u64>,
    /// The total size of the records so far, including those in earlier extents.
    stored_bytes: u64,
}

impl Layout {
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the queue whose own extent contains the offset.
    pub(super) fn queue_at(&self, offset: u64) -> Option<QueueId> {
        let count = self.extents.partition_point(|(start, _)| *start <= offset);
        self.extents.get(count.checked_sub(1)?)?.1
    }

    /// Returns the offset and the number of a new record. `is_in_use` tells whether the block that
    /// contains an offset has references.
    pub(super) fn allocate(
        &mut self,
        queue: QueueId,
        bytes: u64,
        is_in_use: impl Fn(u64) -> bool,
    ) -> (u64, RecordNumber) {
        let own = layout_of(&mut self.queues, queue);
        own.record_count += 1;
        own.extent.stored_bytes += bytes;
        let number = own.record_count;
        let is_common = own.extent.stored_bytes <= COMMON_BYTES_MAX;
        let extent = if is_common {
            self.common.stored_bytes += bytes;
            &mut self.common
        } else {
            &mut own.extent
        };

        let free = &mut extent.free;
        if !is_in_use(free.start) {
            // A freed block is never used again.
            free.start = free.start.next_multiple_of(BLOCK_BYTES);
        }
        if free.start + bytes > free.end {
            // The last extent of the file grows in place.
            if free.end != self.end {
                free.start = self.end;
            }
            let owner = (!is_common).then_some(queue);
            if self.extents.last().is_none_or(|(_, last)| *last != owner) {
                self.extents.push((self.end, owner));
            }
            let extent_bytes = extent.stored_bytes.min(EXTENT_BYTES_MAX).max(bytes);
            free.end = (free.start + extent_bytes).next_multiple_of(BLOCK_BYTES);
            self.end = free.end;
        }
        let offset = free.start;
        free.start += bytes;
        (offset, RecordNumber { queue, number })
    }

    /// Decides whether a queue refers to an existing small record instead of storing a copy. It does
    /// so for consecutive records only, because it would keep the skipped ones on disk too.
    pub(super) fn decide_to_share(&mut self, queue: QueueId, record: RecordNumber) -> bool {
        if record.queue == queue {
            return true;
        }
        let last = layout_of(&mut self.queues, queue)
            .last_offered
            .replace(record);
        last.is_none_or(|last| last.queue == record.queue && last.number + 1 == record.number)
    }
}

fn layout_of(queues: &mut Map<QueueId, QueueLayout>, queue: QueueId) -> &mut QueueLayout {
    if queues.len() >= QUEUES_MAX && !queues.contains_key(&queue) {
        queues.clear();
    }
    queues.entry(queue).or_default()
}
