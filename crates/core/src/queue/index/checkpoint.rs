//! Saves a queue's index in a checkpoint and loads it again, and lists the journal records that
//! its entries still need.
//!
//! The ready entries are in the *head*, the *pages* and the *tail*, in that order. Pages and the
//! tail may be *packed*, which means compactly encoded.

use menzil_model::fact::{Packed, PackedSummary, Packing};
use menzil_model::{Fact, QueueId, Sequence};

use super::{QueueIndex, TAIL_OVERHEAD_BYTES, for_each_journal_record_of};
use crate::queue::item::QueueItem;
use crate::queue::packed_page::ENTRY_PACKED_BYTES;
use crate::queue::page::{IndexPage, IndexPageContent};

/// From this number on, the size of entries outside the pages is estimated from samples.
const SAMPLED_COUNT_MIN: u64 = 8192;
const SAMPLE_COUNT: usize = 256;

/// An entry, with the time at which its retry delay ends.
type SampledEntry<'a> = (&'a QueueItem, Option<u64>);

impl QueueIndex {
    /// Returns the approximate size of the index in a checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let pages = self.pages.iter().map(|page| match &page.content {
            IndexPageContent::Encoded(encoded) => {
                let gap_count = (page.last.0 - page.first.0 + 1).saturating_sub(page.count);
                encoded.size_bytes() + encoded.delivery_count_bytes(gap_count)
            }
            IndexPageContent::Decoded(entries) => entries.len() as u64 * ENTRY_PACKED_BYTES,
        });
        let listed = self.head.len() + self.tail.len() + self.requeued.len();
        let tail = if self.packed_tail.is_empty() {
            0
        } else {
            self.packed_tail.bytes() + TAIL_OVERHEAD_BYTES
        };
        // A requeued entry counts twice, because the checkpoint also has its delivery counts.
        let requeued = self.requeued.len() as u64;
        let listed_bytes = (listed as u64 + requeued) * ENTRY_PACKED_BYTES;
        pages.sum::<u64>() + tail + listed_bytes + self.unsettled_checkpoint_bytes()
    }

    /// Estimates the size of the unacknowledged and the delayed entries. Many are measured by samples from
    /// both ends, because similar entries take almost no space.
    fn unsettled_checkpoint_bytes(&self) -> u64 {
        let unacked_count = self.unacked.len();
        let unacked_bytes = if unacked_count < SAMPLED_COUNT_MIN {
            unacked_count * ENTRY_PACKED_BYTES
        } else {
            let entries = || self.unacked.iter().map(|loaded| (&loaded.item, None));
            estimate_from_samples(unacked_count, entries(), entries().rev())
        };
        let delayed_count = self.delayed_count();
        let delayed_bytes = match &self.delayed {
            Some(delayed) if delayed_count >= SAMPLED_COUNT_MIN => {
                let entries = || {
                    delayed
                        .iter_from(Sequence(0))
                        .map(|(at, loaded)| (&loaded.item, Some(*at)))
                };
                estimate_from_samples(delayed_count, entries(), entries().rev())
            }
            // A delayed entry counts twice, because the checkpoint also has its retry time.
            Some(_) | None => 2 * delayed_count * ENTRY_PACKED_BYTES,
        };
        unacked_bytes + delayed_bytes
    }

    /// Estimates the memory of [`Self::snapshot_for_checkpoint`], which shares the pages.
    pub(crate) fn checkpoint_copy_bytes(&self) -> u64 {
        if !self.durable {
            return 0;
        }
        self.held_count() * size_of::<QueueItem>() as u64
    }

    /// The number of entries outside the pages and the packed tail.
    fn held_count(&self) -> u64 {
        let listed = self.head.len() + self.tail.len() + self.requeued.len();
        listed as u64 + self.unacked.len() + self.delayed_count()
    }

    /// Loads a page of entries from a checkpoint.
    pub(crate) fn load_entries_from_checkpoint(&mut self, packed: Packed, summary: PackedSummary) {
        // The page can stay encoded only if it follows existing entries. Otherwise its entries are
        // inserted one by one, without their messages.
        let is_last = self
            .last_ready_sequence()
            .is_some_and(|last| last < summary.first);
        if !is_last {
            let memory_limit = 0;
            for entry in packed.entries() {
                self.insert(
                    QueueItem::from_stored_entry(entry, self.durable),
                    None,
                    memory_limit,
                );
            }
            return;
        }

        let page = IndexPage::from_encoded_entries(packed, summary, &self.page_budget);
        self.ready_count += page.count;
        self.ready_bytes += page.body_bytes;
        self.ready_total_bytes += page.total_bytes;
        if page.earliest_expiry.is_some() {
            for item in page.items(self.durable) {
                self.expiry.record_insert(item.expires_at);
            }
        }
        self.move_tail_to_index_pages();
        self.pages.push_back(page);
    }

    /// Returns the durable entries for a checkpoint: the shared index pages, the decoded entries in
    /// order, and the newest entries in encoded form.
    pub(crate) fn snapshot_for_checkpoint(
        &self,
    ) -> (Vec<IndexPageContent>, Vec<QueueItem>, Packing) {
        if !self.durable {
            return (Vec::new(), Vec::new(), Packing::default());
        }
        // A list that grows would briefly take up to three times the memory.
        let mut decoded = Vec::with_capacity(usize::try_from(self.held_count()).unwrap_or(0));
        let items = self.entries_held_in_memory().map(|loaded| loaded.item);
        decoded.extend(items.filter(|item| item.durable));
        decoded.sort_unstable_by_key(|item| item.sequence);
        let pages = self.pages.iter().map(|page| page.content.clone()).collect();
        (pages, decoded, self.packed_tail.clone())
    }

    /// Calls `visit` with the first index and the count of each run of consecutive journal records
    /// that entries reference, once for each reference.
    pub(crate) fn for_each_journal_reference(&self, visit: &mut dyn FnMut(u64, u64)) {
        for page in &self.pages {
            match &page.content {
                IndexPageContent::Encoded(page) => {
                    page.for_each_journal_reference(visit);
                }
                IndexPageContent::Decoded(entries) => {
                    entries
                        .iter()
                        .for_each(|loaded| for_each_journal_record_of(&loaded.item, visit));
                }
            }
        }
        for item in self.decoded_tail_items() {
            for_each_journal_record_of(&item, visit);
        }
        for loaded in self.entries_held_in_memory() {
            for_each_journal_record_of(&loaded.item, visit);
        }
    }
}

/// Scales the larger sample to `count` entries. It adds half, and a byte for each entry, because the
/// others may be less regular.
fn estimate_from_samples<'a>(
    count: u64,
    oldest: impl Iterator<Item = SampledEntry<'a>>,
    newest: impl Iterator<Item = SampledEntry<'a>>,
) -> u64 {
    let sample_bytes = measure_sample(oldest).max(measure_sample(newest));
    count + count * sample_bytes * 3 / 2 / SAMPLE_COUNT as u64
}

/// Returns the size of the first entries in a checkpoint, with their delivery counts.
fn measure_sample<'a>(entries: impl Iterator<Item = SampledEntry<'a>>) -> u64 {
    let mut sample: Vec<_> = entries.take(SAMPLE_COUNT).collect();
    sample.sort_unstable_by_key(|(item, _)| item.sequence);
    let packed = Packed::pack(sample.iter().map(|(item, _)| item.to_stored_entry()));
    let counts = Fact::Returned {
        queue: QueueId(0),
        entries: sample
            .iter()
            .filter(|(item, _)| item.acquired_count > 0)
            .map(|(item, ready_at)| item.to_requeue_record(*ready_at))
            .collect(),
    };
    let mut encoded = Vec::new();
    counts.encode(&mut encoded);
    (encoded.len() + packed.map_or(0, |packed| packed.as_bytes().len())) as u64
}
