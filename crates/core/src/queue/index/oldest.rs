//! The entries of a queue that arrived first.
//!
//! The entries of one priority are in order of arrival, so only the first entry of each priority is
//! a candidate.
//!
//! An entry's *arrival counter* is its sequence without the bits for priority and flags. The oldest
//! entry has the lowest counter.
//!
//! The ready entries of a queue are, in delivery order, in its *head*, its *index pages* and its
//! *tail*. Pages and the tail may be compactly encoded. Requeued entries are in a separate map.

use std::collections::VecDeque;

use menzil_model::Sequence;

use super::QueueIndex;
use crate::queue::item::LoadedItem;
use crate::queue::order::DeliveryOrder;
use crate::queue::packed_page::EncodedIndexPage;
use crate::queue::page::IndexPageContent;

/// The unfinished search for the ready entry that arrived first.
/// [`OldestReadySearch::arrival_counter`] finishes it by decoding the pages that may hold an older
/// entry.
#[derive(Clone, Debug)]
pub(crate) struct OldestReadySearch {
    order: DeliveryOrder,
    /// The lowest arrival counter that was found without decoding a page.
    arrival_counter: Option<u64>,
    /// The encoded pages in which a priority begins. They may be on disk.
    pages: Vec<EncodedIndexPage>,
}

impl OldestReadySearch {
    /// Returns the entry's arrival counter. It may read index pages from disk.
    pub(crate) fn arrival_counter(&self) -> Option<u64> {
        let mut oldest = self.arrival_counter?;
        for page in &self.pages {
            page.for_each_entry(|entry| {
                oldest = oldest.min(self.order.arrival_counter_of(entry.sequence));
            });
        }
        Some(oldest)
    }
}

impl QueueIndex {
    /// Looks for the ready entry that arrived first. It reads nothing from disk.
    pub(crate) fn search_oldest_ready(&self, order: DeliveryOrder) -> OldestReadySearch {
        let mut pages = Vec::new();
        let in_index = lowest_counter(order, |from| self.first_ready_from(from, &mut pages));
        let requeued = lowest_counter(order, |from| {
            let (sequence, _) = self.requeued.range(from..).next()?;
            Some(*sequence)
        });
        OldestReadySearch {
            order,
            arrival_counter: in_index.into_iter().chain(requeued).min(),
            pages,
        }
    }

    /// Returns the lowest arrival counter of the unacknowledged and the delayed entries.
    pub(crate) fn oldest_unsettled_counter(&self, order: DeliveryOrder) -> Option<u64> {
        lowest_counter(order, |from| {
            let (mut in_order, mut out_of_order) = self.unacked.iter_from(from);
            let delayed = self
                .delayed
                .as_deref()
                .and_then(|retries| retries.iter_from(from).next());
            let candidates = [
                in_order.next(),
                out_of_order.next(),
                delayed.map(|(_, loaded)| loaded),
            ];
            candidates
                .into_iter()
                .flatten()
                .map(LoadedItem::sequence)
                .min()
        })
    }

    /// Returns the first ready entry at or after a sequence, ignoring requeued ones. If that is
    /// inside an encoded page, adds the page to `pages_to_decode` and returns its last entry
    /// instead.
    fn first_ready_from(
        &self,
        from: Sequence,
        pages_to_decode: &mut Vec<EncodedIndexPage>,
    ) -> Option<Sequence> {
        if self.last_ready_sequence()? < from {
            return None;
        }
        first_in_list(&self.head, from)
            .or_else(|| self.first_in_pages(from, pages_to_decode))
            .or_else(|| self.first_in_encoded_tail(from))
            .or_else(|| first_in_list(&self.tail, from))
    }

    fn first_in_pages(
        &self,
        from: Sequence,
        pages_to_decode: &mut Vec<EncodedIndexPage>,
    ) -> Option<Sequence> {
        let page_index = self.pages.partition_point(|page| page.last < from);
        let page = self.pages.get(page_index)?;
        if page.first >= from {
            return Some(page.first);
        }
        match &page.content {
            IndexPageContent::Decoded(entries) => {
                let position = entries.partition_point(|loaded| loaded.sequence() < from);
                entries.get(position).map(LoadedItem::sequence)
            }
            IndexPageContent::Encoded(encoded) => {
                pages_to_decode.push(encoded.clone());
                Some(page.last)
            }
        }
    }

    fn first_in_encoded_tail(&self, from: Sequence) -> Option<Sequence> {
        self.packed_tail
            .entries()
            .map(|entry| entry.sequence)
            .find(|sequence| *sequence >= from)
    }
}

/// Returns the lowest arrival counter of some entries. `first_from` finds the first of them at or
/// after a sequence.
fn lowest_counter(
    order: DeliveryOrder,
    mut first_from: impl FnMut(Sequence) -> Option<Sequence>,
) -> Option<u64> {
    let first = first_from(Sequence(0));
    let candidates = std::iter::successors(first, |sequence| {
        first_from(order.start_of_next_priority(*sequence)?)
    });
    candidates
        .map(|first| order.arrival_counter_of(first))
        .min()
}

fn first_in_list(list: &VecDeque<LoadedItem>, from: Sequence) -> Option<Sequence> {
    let position = list.partition_point(|loaded| loaded.sequence() < from);
    list.get(position).map(LoadedItem::sequence)
}
