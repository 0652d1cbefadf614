//! The entries of a queue that arrived first.
//!
//! The entries of one priority are in order of arrival, so only the first of each is a candidate.

use std::collections::VecDeque;

use menzil_model::Sequence;

use super::QueueIndex;
use crate::queue::item::LoadedItem;
use crate::queue::order::DeliveryOrder;
use crate::queue::packed_page::EncodedIndexPage;
use crate::queue::page::IndexPageContent;

/// The ready entry that arrived first, possibly still to be found in some index pages.
#[derive(Clone, Debug)]
pub(crate) struct OldestReady {
    order: DeliveryOrder,
    counter: Option<u64>,
    /// The encoded pages in which a priority begins. They may be on disk.
    pages: Vec<EncodedIndexPage>,
}

impl OldestReady {
    /// Returns the entry's arrival counter. It may read index pages from disk.
    pub(crate) fn counter(&self) -> Option<u64> {
        let mut oldest = self.counter?;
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
    pub(crate) fn oldest_ready(&self, order: DeliveryOrder) -> OldestReady {
        let mut pages = Vec::new();
        let listed = lowest_counter(order, |from| self.first_ready_from(from, &mut pages));
        let requeued = lowest_counter(order, |from| Some(*self.requeued.range(from..).next()?.0));
        OldestReady {
            order,
            counter: listed.into_iter().chain(requeued).min(),
            pages,
        }
    }

    /// Returns the lowest arrival counter of the unacknowledged and the delayed entries.
    pub(crate) fn oldest_unsettled(&self, order: DeliveryOrder) -> Option<u64> {
        lowest_counter(order, |from| {
            let (mut slots, mut late) = self.unsettled.iter_from(from);
            let delayed = self
                .delayed
                .as_deref()
                .and_then(|all| all.iter_from(from).next());
            let firsts = [slots.next(), late.next(), delayed.map(|(_, loaded)| loaded)];
            firsts.into_iter().flatten().map(LoadedItem::sequence).min()
        })
    }

    /// Returns the first ready entry at or after a sequence, ignoring requeued ones. If that is
    /// inside an encoded page, adds the page to `encoded` and returns its last entry instead.
    fn first_ready_from(
        &self,
        from: Sequence,
        encoded: &mut Vec<EncodedIndexPage>,
    ) -> Option<Sequence> {
        self.last_ready_sequence().filter(|last| *last >= from)?;
        let is_before = |loaded: &LoadedItem| loaded.sequence() < from;
        let in_list = |list: &VecDeque<LoadedItem>| {
            list.get(list.partition_point(is_before))
                .map(LoadedItem::sequence)
        };
        let in_pages = || {
            let page = self
                .pages
                .get(self.pages.partition_point(|page| page.last < from))?;
            match &page.form {
                _ if page.first >= from => Some(page.first),
                IndexPageContent::Plain(entries) => entries
                    .get(entries.partition_point(is_before))
                    .map(LoadedItem::sequence),
                IndexPageContent::Packed(packed) => {
                    encoded.push(packed.clone());
                    Some(page.last)
                }
            }
        };
        let in_packed_tail = || {
            let mut all = self.packed_tail.entries().map(|entry| entry.sequence);
            all.find(|sequence| *sequence >= from)
        };
        in_list(&self.head)
            .or_else(in_pages)
            .or_else(in_packed_tail)
            .or_else(|| in_list(&self.tail))
    }
}

/// Returns the lowest arrival counter of some entries. `first_from` finds the first of them at or
/// after a sequence.
fn lowest_counter(
    order: DeliveryOrder,
    mut first_from: impl FnMut(Sequence) -> Option<Sequence>,
) -> Option<u64> {
    let first = first_from(Sequence(0));
    let firsts = std::iter::successors(first, |sequence| {
        first_from(order.start_of_next_priority(*sequence)?)
    });
    firsts.map(|first| order.arrival_counter_of(first)).min()
}
