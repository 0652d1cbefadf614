//! Counts the disk space that each queue keeps in use beyond its paged messages.
//!
//! A block stays in use while any of its records does. Messages that leave out of order, as with
//! priorities, groups or delays, can therefore leave a whole block for each small message that waits.

use menzil_model::{Map, QueueId};

use super::file::{Address, PagingFile};

/// The use of the extents of each queue, by the number of its shard and its ID.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    by_queue: Map<(u64, QueueId), Holding>,
}

#[derive(Debug, Default)]
struct Holding {
    block_bytes: u64,
    /// A record counts once for each reference.
    record_bytes: u64,
}

impl Holdings {
    /// Counts a new reference to a record, which has put `block_bytes` more in use.
    pub(super) fn add(&mut self, file: &PagingFile, address: Address, block_bytes: u64) {
        if let Some(queue) = file.layout.queue_at(address.offset) {
            let holding = self.by_queue.entry((file.owner, queue)).or_default();
            holding.block_bytes += block_bytes;
            holding.record_bytes += u64::from(address.bytes);
        }
    }

    /// Counts the release of a reference to a record, which has freed `block_bytes`.
    pub(super) fn remove(&mut self, file: &PagingFile, address: Address, block_bytes: u64) {
        let Some(queue) = file.layout.queue_at(address.offset) else {
            return;
        };
        let key = (file.owner, queue);
        if let Some(holding) = self.by_queue.get_mut(&key) {
            holding.block_bytes -= block_bytes;
            holding.record_bytes -= u64::from(address.bytes);
            if holding.block_bytes == 0 {
                self.by_queue.remove(&key);
            }
        }
    }

    pub(super) fn remove_shard(&mut self, owner: u64) {
        self.by_queue.retain(|(other, _), _| *other != owner);
    }

    pub(super) fn unused_bytes(&self, owner: u64, queue: QueueId) -> u64 {
        self.by_queue.get(&(owner, queue)).map_or(0, |holding| {
            holding.block_bytes.saturating_sub(holding.record_bytes)
        })
    }
}
