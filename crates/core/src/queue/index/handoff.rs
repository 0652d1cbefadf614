//! A *handoff* is a planned change of leader. The previous leader transfers the entries that the
//! journal does not describe fully: transient entries, and durable ones that have been delivered.
//!
//! The ready entries of a queue are, in delivery order, in its *head*, its *index pages* and its
//! *tail*. Pages and the tail may be compactly encoded. Requeued entries are in a separate map.

use std::sync::Arc;

use menzil_model::fact::{Chunks, Entry, Extent, Origin};
use menzil_model::{Message, QueueId, Sequence};

use super::QueueIndex;
use crate::queue::item::{LoadedItem, QueueItem};
use crate::queue::page::IndexPageContent;
use crate::queue::settle_batch::sequences_to_ranges;

/// The state of an entry on the previous leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HandoffEntry {
    pub(crate) sequence: Sequence,
    pub(crate) placement: Placement,
    pub(crate) redelivered: bool,
    /// The number of failed deliveries.
    pub(crate) failed_count: u16,
    /// The number of deliveries that ended in a requeue, whether or not they failed.
    pub(crate) acquired_count: u16,
    /// The message group that an unacknowledged or delayed entry blocks.
    pub(crate) group: Option<u64>,
    /// For a transient entry, the position of its message among those that are transferred.
    pub(crate) message_position: Option<usize>,
    /// When a transient entry expires.
    pub(crate) expires_at: Option<u64>,
}

/// The part of the index that an entry is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    Ready,
    Unacked,
    /// The entry waits for a retry until this time.
    Delayed(u64),
}

/// Describes which entries may have been delivered before the last crash.
#[derive(Debug)]
pub(crate) struct RecoveredWatermarks {
    /// For each priority, the sequence below which entries may have been delivered.
    pub(crate) below: Vec<u64>,
    /// The flags in a sequence that mark its entry as sent on arrival.
    pub(crate) sent_bits: u64,
    /// `sent_bits` applies only to the sequences below this one.
    pub(crate) end: u64,
}

impl QueueIndex {
    /// Iterates over the entries to transfer, in no particular order.
    pub(crate) fn handoff_entries(&self) -> impl Iterator<Item = (LoadedItem, Placement)> {
        let ready = self
            .ready_entries_to_transfer()
            .map(|loaded| (loaded, Placement::Ready));
        let unacked = self
            .unacked
            .iter()
            .map(|loaded| (loaded.clone(), Placement::Unacked));
        let delayed = self
            .delayed
            .iter()
            .flat_map(|delayed| delayed.iter_from(Sequence(0)))
            .map(|(retry_at, loaded)| (loaded.clone(), Placement::Delayed(*retry_at)));
        ready.chain(unacked).chain(delayed)
    }

    pub(crate) fn has_entries_in_any_state(&self) -> bool {
        self.ready_count > 0 || self.entries_held_in_memory().next().is_some()
    }

    /// Returns at most `count` entries in any state from sequence `first` onward, in order. It may
    /// skip durable entries, but no transient one.
    pub(crate) fn possibly_transient_entries_from(
        &self,
        first: Sequence,
        count: usize,
    ) -> Vec<LoadedItem> {
        let may_be_transient = self.may_encode_transient_entries();
        let head_position = self
            .head
            .partition_point(|loaded| loaded.sequence() < first);
        let in_pages = self
            .pages
            .range(self.pages.partition_point(|page| page.last < first)..)
            .filter(|page| may_be_transient || matches!(page.content, IndexPageContent::Decoded(_)))
            .flat_map(|page| page.clone().into_entries(self.durable));
        let mut entries: Vec<_> = self
            .head
            .range(head_position..)
            .cloned()
            .chain(in_pages)
            .chain(
                self.decoded_tail_items()
                    .map(|item| LoadedItem::new(item, None)),
            )
            .chain(self.tail.iter().cloned())
            .filter(|loaded| loaded.sequence() >= first)
            .take(count)
            .collect();

        let (in_order, out_of_order) = self.unacked.iter_from(first);
        entries.extend(in_order.take(count).cloned());
        entries.extend(out_of_order.take(count).cloned());
        let requeued = self.requeued.range(first..).take(count);
        entries.extend(requeued.map(|(_, loaded)| loaded.clone()));
        if let Some(delayed) = &self.delayed {
            let delayed = delayed.iter_from(first).take(count);
            entries.extend(delayed.map(|(_, loaded)| loaded.clone()));
        }
        entries.sort_by_key(LoadedItem::sequence);
        entries.truncate(count);
        entries
    }

    pub(super) fn may_encode_transient_entries(&self) -> bool {
        !self.durable || self.page_budget.has_paged_out_messages()
    }

    /// Iterates over the ready entries to transfer. Encoded entries are decoded only if they may
    /// include such an entry.
    fn ready_entries_to_transfer(&self) -> impl Iterator<Item = LoadedItem> {
        let decoded = self
            .head
            .iter()
            .chain(&self.tail)
            .chain(self.requeued.values())
            .filter(|loaded| must_be_transferred(loaded))
            .cloned();

        let may_be_transient = self.may_encode_transient_entries();
        let in_pages = self
            .pages
            .iter()
            .filter(move |page| match &page.content {
                IndexPageContent::Encoded(page) => may_be_transient || page.has_delivery_history(),
                IndexPageContent::Decoded(_) => true,
            })
            .flat_map(|page| page.clone().into_entries(self.durable));

        // The encoded tail has no redelivered entries, so it is skipped unless it may have
        // transient ones.
        let tail_count = if may_be_transient {
            self.packed_tail.len()
        } else {
            0
        };
        let in_tail = self
            .decoded_tail_items()
            .take(tail_count)
            .map(|item| LoadedItem::new(item, None));

        decoded.chain(in_pages.chain(in_tail).filter(must_be_transferred))
    }

    /// Returns which entries may have been delivered before the last crash.
    pub(crate) fn recovered_watermarks(&self) -> RecoveredWatermarks {
        let recovered = &self.delivered_before_crash;
        let by_priority = recovered.priority_bounds.as_deref();
        RecoveredWatermarks {
            below: by_priority.map_or_else(|| vec![recovered.below], <[u64]>::to_vec),
            sent_bits: recovered.sent_bits,
            end: recovered.end,
        }
    }

    /// Tells for each of the ascending sequences whether the index has that entry, in any state.
    pub(crate) fn contains_each(
        &self,
        ascending: impl Iterator<Item = Sequence>,
    ) -> impl Iterator<Item = bool> {
        let seek = move |sequence: Sequence| {
            let before = Sequence(sequence.0.saturating_sub(1));
            self.ready_items_after(before).peekable()
        };
        let mut ready = None;
        ascending.map(move |sequence| {
            let is_requeued = self.requeued.contains_key(&sequence);
            if is_requeued || self.is_unacked(sequence) || self.is_delayed(sequence) {
                return true;
            }

            let items = ready.get_or_insert_with(|| seek(sequence));
            // Step to a nearby entry. Seek to a distant one, which skips whole pages.
            let mut steps = 0;
            while items.next_if(|item| item.sequence < sequence).is_some() {
                steps += 1;
                if steps > self.page_entries {
                    *items = seek(sequence);
                }
            }
            items.peek().is_some_and(|item| item.sequence == sequence)
        })
    }

    /// Restores the entries that the previous leader transferred, which are in ascending order.
    /// Transient entries are added to the index. Durable entries are already in it, and get their
    /// delivery state back.
    ///
    /// Any other unacknowledged entry is requeued. `memory_limit` is as in [`QueueIndex::insert`].
    pub(crate) fn restore_entries(
        &mut self,
        entries: &[HandoffEntry],
        messages: &[Arc<Message>],
        memory_limit: u64,
    ) {
        let durable = entries.iter().filter(|entry| entry.is_durable());
        let ranges = sequences_to_ranges(durable.map(|entry| entry.sequence).collect());
        if !ranges.is_empty() {
            // This only moves the entries to `unacked`; nothing is dead-lettered.
            self.take_for_dead_letter(&ranges);
        }

        let mut unrestored = std::mem::take(&mut self.unacked);
        for entry in entries {
            let loaded = match entry.message_position {
                None => unrestored.remove(entry.sequence),
                Some(position) => messages
                    .get(position)
                    .map(|message| entry.build_transient_entry(message)),
            };
            if let Some(loaded) = loaded {
                self.restore_entry(entry, loaded, memory_limit);
            }
        }
        for loaded in unrestored.iter() {
            self.make_entry_ready(loaded.clone());
        }
    }

    fn restore_entry(&mut self, entry: &HandoffEntry, mut loaded: LoadedItem, memory_limit: u64) {
        loaded.item.failed_count = entry.failed_count;
        loaded.item.acquired_count = entry.acquired_count;
        loaded.item.redelivered = entry.redelivered;

        let item = loaded.item;
        let is_undelivered = entry.placement == Placement::Ready && !item.redelivered;
        if is_undelivered && !item.durable {
            self.insert(item, loaded.content, memory_limit);
            return;
        }
        self.memory_only_bytes += item.memory_only_bytes();
        match entry.placement {
            Placement::Ready => self.make_entry_ready(loaded),
            Placement::Unacked => self.unacked.insert(loaded),
            Placement::Delayed(retry_at) => {
                // `apply_requeue` delays only an entry that is already in the index.
                self.unacked.insert(loaded);
                self.apply_requeue(&item.to_requeue_record(Some(retry_at)));
            }
        }
    }
}

/// Whether a ready entry has state that the journal lacks.
fn must_be_transferred(loaded: &LoadedItem) -> bool {
    !loaded.item.durable || loaded.item.redelivered
}

impl HandoffEntry {
    fn is_durable(&self) -> bool {
        self.message_position.is_none()
    }

    /// Builds the transient entry, whose message is only in memory.
    fn build_transient_entry(&self, message: &Arc<Message>) -> LoadedItem {
        let entry = Entry {
            // `QueueItem` does not keep the queue ID, so a placeholder is enough.
            queue: QueueId(0),
            sequence: self.sequence,
            expires_at: self.expires_at,
            durable: false,
        };
        let extent = Extent {
            body_bytes: message.body_bytes(),
            total_bytes: message.total_bytes(),
            chunks: Chunks::default(),
        };
        let item = QueueItem::from_entry(&entry, Origin::default(), extent);
        LoadedItem::new(item, Some(Arc::clone(message)))
    }
}
