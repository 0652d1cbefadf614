//! Estimates the size of a queue's index in a checkpoint, for which disk space is reserved.
//!
//! Similar entries take almost no space, so a long list of entries is measured by a sample from each end.

use menzil_model::fact::Packed;
use menzil_model::{Fact, QueueId, Sequence};

use super::{QueueIndex, TAIL_OVERHEAD_BYTES};
use crate::queue::item::{LoadedItem, QueueItem};
use crate::queue::packed_page::ENTRY_PACKED_BYTES;
use crate::queue::page::{IndexPage, IndexPageContent};

/// A shorter list is not sampled.
const SAMPLED_COUNT_MIN: u64 = 64;
/// In such a list, this many entries count in full.
const FULL_COUNT_MAX: u64 = 4;
/// The size of each further entry, which is stored as its difference from the previous one.
const FURTHER_BYTES: u64 = 8;
/// A sample has this fraction of the entries, within the following bounds.
const SAMPLE_DIVISOR: u64 = 32;
const SAMPLE_COUNT_MIN: u64 = 16;
const SAMPLE_COUNT_MAX: u64 = 256;

/// An entry, with the time at which its retry delay ends.
type Entry<'a> = (&'a QueueItem, Option<u64>);

impl QueueIndex {
    /// Returns the approximate size of the index in a checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let page_bytes: u64 = self.pages.iter().map(estimate_page).sum();
        let tail_bytes = if self.packed_tail.is_empty() {
            0
        } else {
            self.packed_tail.bytes() + TAIL_OVERHEAD_BYTES
        };
        let requeued_count = self.requeued.len() as u64;
        let delayed_bytes = self.delayed.as_deref().map_or(0, |delayed| {
            estimate_list(self.delayed_count(), || {
                delayed
                    .iter_from(Sequence(0))
                    .map(|(ready_at, loaded)| (&loaded.item, Some(*ready_at)))
            })
        });
        page_bytes
            + tail_bytes
            + delayed_bytes
            + estimate_list(self.head.len() as u64, || self.head.iter().map(to_entry))
            + estimate_list(self.tail.len() as u64, || self.tail.iter().map(to_entry))
            + estimate_list(requeued_count, || self.requeued.values().map(to_entry))
            + estimate_list(self.unacked.len(), || self.unacked.iter().map(to_entry))
    }
}

fn to_entry(loaded: &LoadedItem) -> Entry<'_> {
    (&loaded.item, None)
}

fn estimate_page(page: &IndexPage) -> u64 {
    match &page.content {
        IndexPageContent::Encoded(encoded) => {
            let gap_count = (page.last.0 - page.first.0 + 1).saturating_sub(page.count);
            encoded.size_bytes() + encoded.delivery_count_bytes(gap_count)
        }
        IndexPageContent::Decoded(entries) => entries.len() as u64 * ENTRY_PACKED_BYTES,
    }
}

/// Scales the larger sample to all `count` entries. It adds half, and a byte for each entry, because the
/// others may be less regular.
fn estimate_list<'a, I>(count: u64, entries: impl Fn() -> I) -> u64
where
    I: DoubleEndedIterator<Item = Entry<'a>>,
{
    if count == 0 {
        return 0;
    }
    if count < SAMPLED_COUNT_MIN {
        let full_count = count.min(FULL_COUNT_MAX);
        let entry_bytes = full_count * ENTRY_PACKED_BYTES + (count - full_count) * FURTHER_BYTES;
        // A requeued entry counts twice, because the checkpoint also has its delivery counts.
        let has_counts = entries().any(|(item, _)| item.acquired_count > 0);
        return entry_bytes * (1 + u64::from(has_counts));
    }
    let sample_count = (count / SAMPLE_DIVISOR).clamp(SAMPLE_COUNT_MIN, SAMPLE_COUNT_MAX);
    let length = usize::try_from(sample_count).unwrap_or(usize::MAX);
    let oldest_bytes = measure(entries().take(length).collect());
    let newest_bytes = measure(entries().rev().take(length).collect());
    count + count * oldest_bytes.max(newest_bytes) * 3 / 2 / sample_count
}

/// Returns the size of the entries in a checkpoint, with their delivery counts.
fn measure(mut sample: Vec<Entry<'_>>) -> u64 {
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
