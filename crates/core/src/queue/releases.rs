//! The references to journal records and paged-out messages that removed entries held, until they
//! are released. A late release only costs disk space for a while, so the references of a large
//! removal (a purge or a queue deletion) are released in batches between other work.
//!
//! An *index page* is an encoded block of queue entries. It is unrelated to a *paged-out* message,
//! which is in temporary disk space instead of the journal.

use std::collections::VecDeque;

use menzil_model::fact::{Origin, StoredEntry};

use super::{
    EncodedIndexPage, IndexPage, IndexPageContent, QueueItem, RemovedEntryVisitor,
    for_each_journal_record_of,
};
use crate::api::{Log, is_paged};
use crate::memory::IndexMemoryBudget;

/// The most index pages of purged entries whose references to journal records are released in one
/// batch.
const INDEX_PAGES_PER_BATCH: usize = 512;

/// A batch of releases ends once it has collected this many paged-out messages; the remaining index
/// pages wait for a later batch.
const PAGED_OUT_MESSAGES_PER_BATCH: usize = 16_384;

/// References to journal records and paged-out messages that removed entries held and that are
/// still to be released, so that the disk space can be reclaimed.
#[derive(Debug, Default)]
pub(crate) struct JournalReferencesToRelease {
    /// The shard has finished recovery and is in service. Before that, references to journal
    /// records are not released.
    is_release_enabled: bool,
    /// Ranges of journal records whose reference counts are each to be decremented by one: the
    /// first index and the count.
    record_ranges: Vec<(u64, u64)>,
    /// Removed index pages whose entries have not been examined yet.
    pages: VecDeque<EncodedIndexPage>,
    /// Paged-out messages whose reference counts are each to be decremented by one.
    paged_out: Vec<Origin>,
}

impl JournalReferencesToRelease {
    /// Starts releasing the references that removed entries hold to journal records.
    pub(crate) fn enable_reference_release(&mut self) {
        self.is_release_enabled = true;
    }

    /// Schedules the release of one reference to each of the `count` journal records starting at
    /// index `first`.
    #[inline]
    fn add_journal_record_range(&mut self, first: u64, count: u64) {
        match self.record_ranges.last_mut() {
            Some((last_start, last_count)) if *last_start + *last_count == first => {
                *last_count += count;
            }
            _ => self.record_ranges.push((first, count)),
        }
    }

    /// Schedules the decrement of the reference count that a removed entry held on its stored
    /// message.
    #[inline]
    pub(crate) fn add_removed_entry(&mut self, item: &QueueItem) {
        if !item.is_on_disk() {
            return;
        }
        // A message without body chunks is a single journal record, which is the common case.
        if item.is_paged_out() {
            self.paged_out.push(item.origin);
        } else if self.is_release_enabled && item.extent.chunks.count == 0 {
            self.add_journal_record_range(item.origin.index, 1);
        } else if self.is_release_enabled {
            for_each_journal_record_of(item, &mut |first, count| {
                self.add_journal_record_range(first, count);
            });
        }
    }

    fn add_removed_index_page(&mut self, page: IndexPage) {
        match page.content {
            IndexPageContent::Encoded(page) if self.is_release_enabled => {
                self.pages.push_back(page);
            }
            IndexPageContent::Encoded(_) => {}
            IndexPageContent::Decoded(entries) => entries
                .iter()
                .for_each(|loaded| self.add_removed_entry(&loaded.item)),
        }
    }

    /// Whether purged entries remain whose references to stored messages a later
    /// [`JournalReferencesToRelease::release_next_batch`] must release.
    pub(crate) fn has_pending_releases(&self) -> bool {
        !self.pages.is_empty()
    }

    /// Releases the next batch of references to journal records and paged-out messages.
    pub(crate) fn release_next_batch(
        &mut self,
        log: &mut dyn Log,
        page_budget: &IndexMemoryBudget,
    ) {
        let mut release = |first, count| match count {
            1 => log.release(first, 1),
            _ => log.release_run(first, count),
        };
        for (first, count) in self.record_ranges.drain(..) {
            release(first, count);
        }

        for _ in 0..INDEX_PAGES_PER_BATCH {
            let Some(page) = self.pages.pop_front() else {
                break;
            };
            let has_paged_out = page.for_each_journal_reference(&mut release);
            if has_paged_out {
                page.for_each_entry(|StoredEntry { origin, .. }| {
                    if is_paged(origin.index) {
                        self.paged_out.push(origin);
                    }
                });
                if self.paged_out.len() >= PAGED_OUT_MESSAGES_PER_BATCH {
                    break;
                }
            }
        }

        if !self.paged_out.is_empty()
            && let Some(pager) = page_budget.message_pager()
        {
            pager.release(&std::mem::take(&mut self.paged_out));
        }
        if self.pages.is_empty() && self.pages.capacity() > INDEX_PAGES_PER_BATCH {
            self.pages = VecDeque::new();
        }
    }
}

/// Counts the entries removed from one queue and schedules the release of their references to
/// stored messages.
pub(crate) struct RemovedEntryCounter<'a> {
    pub(crate) count: u64,
    pub(crate) releases: &'a mut JournalReferencesToRelease,
}

impl RemovedEntryVisitor for RemovedEntryCounter<'_> {
    fn on_entry_removed(&mut self, item: &QueueItem) {
        self.count += 1;
        self.releases.add_removed_entry(item);
    }

    fn on_index_page_removed(&mut self, page: IndexPage) {
        self.count += page.count;
        self.releases.add_removed_index_page(page);
    }
}
