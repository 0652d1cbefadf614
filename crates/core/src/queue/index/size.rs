//! Queue size statistics for operators. Each takes constant time.

use super::QueueIndex;
use crate::queue::item::{LoadedItem, MessageSizes};
use crate::queue::page::{IndexPage, IndexPageContent};

impl QueueIndex {
    /// Bytes of the bodies of all entries that are not ready.
    pub(crate) fn unsettled_bytes(&self) -> u64 {
        self.unsettled_sizes().body_bytes
    }

    /// Bytes of the whole messages of all entries that are not ready.
    pub(crate) fn unsettled_total_bytes(&self) -> u64 {
        self.unsettled_sizes().total_bytes
    }

    fn unsettled_sizes(&self) -> MessageSizes {
        let mut sizes = self.unacked.sizes();
        if let Some(delayed) = &self.delayed {
            sizes += delayed.sizes;
        }
        sizes
    }

    /// Bytes of the bodies of the entries that wait for a delayed retry.
    pub(crate) fn delayed_body_bytes(&self) -> u64 {
        self.delayed
            .as_deref()
            .map_or(0, |delayed| delayed.sizes.body_bytes)
    }

    /// Returns the approximate memory used by entries and their messages.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let ready_slots = self.head.capacity() + self.tail.capacity() + self.requeued.len();
        let entry_slots = ready_slots as u64 + self.unsettled_count() + self.delayed_count();
        let buffer_bytes =
            self.pages.capacity() * size_of::<IndexPage>() + self.packed_tail.capacity();
        let index_bytes = entry_slots * size_of::<LoadedItem>() as u64
            + buffer_bytes as u64
            + self.index_page_memory_bytes();
        index_bytes + self.evictable_bytes + self.memory_only_bytes
    }

    /// Estimates the memory of encoded index pages from a sample. Decoded pages count as 0 here,
    /// because their entries are included in the memory of their messages.
    fn index_page_memory_bytes(&self) -> u64 {
        let step = self.pages.len().div_ceil(PAGES_SAMPLED).max(1);
        let sample = self.pages.iter().step_by(step);
        let sample_size = sample.len().max(1) as u64;
        let bytes = sample.map(|page| match &page.content {
            IndexPageContent::Encoded(page) => page.bytes_in_memory(),
            IndexPageContent::Decoded(_) => 0,
        });
        bytes.sum::<u64>() * self.pages.len() as u64 / sample_size
    }

    /// Checks the cached byte totals against the entries; for tests.
    pub(super) fn check_byte_totals(&self) {
        let mut sizes = MessageSizes::default();
        let mut transient_bytes = 0;
        for item in self.all_items() {
            sizes += item.sizes();
            transient_bytes += item.memory_only_bytes();
        }
        assert_eq!(self.ready_bytes + self.unsettled_bytes(), sizes.body_bytes);
        assert_eq!(
            self.ready_total_bytes + self.unsettled_total_bytes(),
            sizes.total_bytes
        );
        assert_eq!(self.memory_only_bytes, transient_bytes);
    }
}

const PAGES_SAMPLED: usize = 8;
