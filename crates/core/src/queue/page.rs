//! A page of entries in the middle of a queue, which are not needed soon. Pages are shared with
//! checkpoint snapshots and are copied before a change if they are shared.
//!
//! Invariants: a page has at least one entry, its sequences ascend, and its totals match its
//! entries.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::Sequence;
use menzil_model::fact::{Packed, PackedSummary};

use super::history::DeliveryHistory;
use super::item::{LoadedItem, QueueItem};
use super::packed_page::EncodedIndexPage;
use crate::memory::IndexMemoryBudget;

/// A block of consecutive entries of a queue, with their count and sizes.
#[derive(Clone, Debug)]
pub(crate) struct IndexPage {
    pub(crate) first: Sequence,
    pub(crate) last: Sequence,
    pub(crate) count: u64,
    pub(crate) body_bytes: u64,
    pub(crate) total_bytes: u64,
    /// The earliest expiry time of the entries.
    pub(crate) earliest_expiry: Option<u64>,
    /// Memory used by loaded messages that can be read again from disk.
    pub(crate) evictable_bytes: u64,
    /// Memory used by messages that exist only in memory.
    pub(crate) transient_bytes: u64,
    pub(crate) content: IndexPageContent,
}

/// How an index page stores its queue entries.
#[derive(Clone, Debug)]
pub(crate) enum IndexPageContent {
    /// A compact encoding, used when all messages are on disk and none is in memory.
    Encoded(EncodedIndexPage),
    /// A plain list, in which entries may have their message in memory.
    Decoded(Arc<Vec<LoadedItem>>),
}

impl IndexPageContent {
    /// Returns the durable entries that have a delivery count, in order. Encoded entries are
    /// decoded as those of a durable queue.
    pub(crate) fn items_with_delivery_count(&self) -> Vec<QueueItem> {
        let mut items = Vec::new();
        let mut add = |item: QueueItem| {
            if item.has_delivery_counts() {
                items.push(item);
            }
        };
        match self {
            Self::Encoded(page) if !page.has_delivery_counts() => {}
            Self::Encoded(page) => page.for_each_item(true, add),
            Self::Decoded(entries) => entries.iter().for_each(|loaded| add(loaded.item)),
        }
        items
    }
}

impl IndexPage {
    /// Builds an index page from queue entries, encoded if possible; `None` if there are none.
    pub(crate) fn from_entries(
        entries: Vec<LoadedItem>,
        page_budget: &Arc<IndexMemoryBudget>,
    ) -> Option<Self> {
        if entries.iter().all(Self::can_be_stored_compactly) {
            let packed = Packed::pack(entries.iter().map(|loaded| loaded.item.to_stored_entry()))?;
            let summary = packed.summary();
            let history = DeliveryHistory::from_items(entries.iter().map(|loaded| &loaded.item));
            return Some(Self::from_encoded_page(
                EncodedIndexPage::new(packed, history, page_budget),
                summary,
            ));
        }
        Self::new_decoded(entries)
    }

    /// Builds an index page that holds its entries in a plain list; `None` if there are none.
    pub(crate) fn new_decoded(entries: Vec<LoadedItem>) -> Option<Self> {
        Some(Self {
            first: entries.first()?.sequence(),
            last: entries.last()?.sequence(),
            count: entries.len() as u64,
            body_bytes: entries
                .iter()
                .map(|loaded| loaded.item.extent.body_bytes)
                .sum(),
            total_bytes: entries
                .iter()
                .map(|loaded| loaded.item.extent.total_bytes)
                .sum(),
            earliest_expiry: entries
                .iter()
                .filter_map(|loaded| loaded.item.expires_at)
                .min(),
            evictable_bytes: entries.iter().map(LoadedItem::evictable_bytes).sum(),
            transient_bytes: entries
                .iter()
                .map(|loaded| loaded.item.memory_only_bytes())
                .sum(),
            content: IndexPageContent::Decoded(Arc::new(entries)),
        })
    }

    /// Whether the message is only on disk, and its entry may be compactly encoded.
    pub(crate) fn can_be_stored_compactly(loaded: &LoadedItem) -> bool {
        loaded.content.is_none() && loaded.item.can_be_stored_compactly()
    }

    /// Builds an index page from queue entries that are already encoded, as in a checkpoint.
    pub(crate) fn from_encoded_entries(
        packed: Packed,
        summary: PackedSummary,
        page_budget: &Arc<IndexMemoryBudget>,
    ) -> Self {
        Self::from_encoded_page(EncodedIndexPage::new(packed, None, page_budget), summary)
    }

    fn from_encoded_page(page: EncodedIndexPage, summary: PackedSummary) -> Self {
        Self {
            first: summary.first,
            last: summary.last,
            count: summary.count,
            body_bytes: summary.body_bytes,
            total_bytes: summary.total_bytes,
            earliest_expiry: summary.expires_first,
            evictable_bytes: 0,
            transient_bytes: 0,
            content: IndexPageContent::Encoded(page),
        }
    }

    /// Decodes the page's queue entries.
    pub(crate) fn into_entries(mut self, is_queue_durable: bool) -> Vec<LoadedItem> {
        self.take_entries(is_queue_durable)
    }

    /// Takes the queue entries out of the index page. The caller must rebuild or discard the page.
    pub(crate) fn take_entries(&mut self, is_queue_durable: bool) -> Vec<LoadedItem> {
        let count = usize::try_from(self.count).unwrap_or_default();
        match &mut self.content {
            IndexPageContent::Encoded(page) => {
                let mut entries = Vec::with_capacity(count);
                page.for_each_item(is_queue_durable, |item| {
                    entries.push(LoadedItem::new(item, None));
                });
                entries
            }
            IndexPageContent::Decoded(entries) => Arc::unwrap_or_clone(std::mem::take(entries)),
        }
    }

    pub(crate) fn append_entries_to(self, list: &mut VecDeque<LoadedItem>, is_queue_durable: bool) {
        list.reserve(usize::try_from(self.count).unwrap_or_default());
        match self.content {
            IndexPageContent::Encoded(page) => page.append_entries_to(list, is_queue_durable),
            IndexPageContent::Decoded(entries) => list.extend(Arc::unwrap_or_clone(entries)),
        }
    }

    /// Iterates over copies of the entries.
    pub(crate) fn items(&self, is_queue_durable: bool) -> Box<dyn Iterator<Item = QueueItem> + '_> {
        match &self.content {
            IndexPageContent::Encoded(page) => {
                let mut items = Vec::new();
                page.for_each_item(is_queue_durable, |item| items.push(item));
                Box::new(items.into_iter())
            }
            IndexPageContent::Decoded(entries) => {
                Box::new(entries.iter().map(|loaded| loaded.item))
            }
        }
    }

    /// Starts reading the page's entries from disk, because they will be needed soon.
    pub(crate) fn prefetch_from_disk(&self) {
        if let IndexPageContent::Encoded(page) = &self.content {
            page.prefetch_from_disk();
        }
    }
}
