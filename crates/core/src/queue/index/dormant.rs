//! Saves and restores the index of an offline MQTT session that becomes dormant.
//!
//! ```text
//! index := number{6} count row* count row*     the requeued entries, and then the head
//! row   := mask number*                        bit N of the mask says that number N is not 0
//! ```
//!
//! All numbers are varints, and the encoding exists only in memory. The pages and the packed tail
//! of a long queue are already compact, so they are kept without being decoded.

use std::collections::VecDeque;

use menzil_model::Sequence;
use menzil_model::fact::{Chunks, Extent, Origin, Packing};
use menzil_model::wire::{Reader, Writer as _};

use super::QueueIndex;
use crate::queue::item::{LoadedItem, QueueItem};
use crate::queue::page::{IndexPage, IndexPageContent};

/// The most entries of the head that are saved as rows.
const HEAD_ROWS_MAX: usize = 16;

/// The numbers of a row. The first seven, whose mask takes one byte, are the usual ones.
type Row = [u64; 11];

/// The entries of a saved index that follow its head.
#[derive(Debug)]
pub(crate) struct SavedPages {
    pages: Box<[IndexPage]>,
    packed_tail: Packing,
    /// The totals of the whole index.
    ready_count: u64,
    ready_bytes: u64,
    ready_total_bytes: u64,
    pub(crate) checkpoint_bytes: u64,
}

impl QueueIndex {
    /// Whether all entries are ready and durable, as [`QueueIndex::save`] requires.
    pub(crate) fn can_be_saved(&self) -> bool {
        let is_durable = |item: QueueItem| item.durable && item.is_journaled();
        let is_decoded = |page: &IndexPage| matches!(page.content, IndexPageContent::Decoded(_));
        if self.len() != self.ready_count
            || self.decoded_pages.is_some()
            || self.delivered_before_crash.priority_bounds.is_some()
        {
            return false;
        }
        if self.may_encode_transient_entries() || self.pages.iter().any(is_decoded) {
            return self.ready_items().all(is_durable);
        }
        self.entries_held_in_memory()
            .all(|loaded| is_durable(loaded.item))
    }

    /// Moves the entries, without their messages, to `out` and the result. The caller must drop the
    /// index afterwards.
    pub(crate) fn save(&mut self, out: &mut Vec<u8>) -> Option<SavedPages> {
        self.evict_all_messages();
        self.arrange_for_saving();
        self.visit_saved_fields(&mut |number| out.put_varint(*number));
        out.put_varint(self.requeued.len() as u64);
        for loaded in std::mem::take(&mut self.requeued).into_values() {
            loaded.item.put_row(out);
        }
        out.put_varint(self.head.len() as u64);
        for loaded in self.head.drain(..) {
            loaded.item.put_row(out);
        }

        if self.pages.is_empty() && self.packed_tail.is_empty() {
            return None;
        }
        Some(SavedPages {
            checkpoint_bytes: self.checkpoint_bytes(),
            pages: self.pages.drain(..).collect(),
            // A clone has no spare capacity.
            packed_tail: self.packed_tail.clone(),
            ready_count: self.ready_count,
            ready_bytes: self.ready_bytes,
            ready_total_bytes: self.ready_total_bytes,
        })
    }

    /// Moves all entries of a short queue to the head. In a long queue, leaves only a short head
    /// decoded.
    fn arrange_for_saving(&mut self) {
        let rows_max = HEAD_ROWS_MAX.min(self.entries_per_index_page());
        if self.ready_count <= rows_max as u64 {
            for page in self.pages.drain(..) {
                page.append_entries_to(&mut self.head, self.durable);
            }
            self.decode_tail_into_head();
            self.head.append(&mut self.tail);
            return;
        }
        if self.head.len() > rows_max {
            let rest = self.head.split_off(rows_max);
            self.insert_as_index_pages(0, rest.into());
        }
        if !self.tail.is_empty() {
            self.move_tail_to_index_pages();
        }
    }

    /// Fills an empty index with the output of [`QueueIndex::save`].
    pub(crate) fn restore(&mut self, saved: &mut Reader<'_>, pages: Option<&SavedPages>) {
        self.visit_saved_fields(&mut |number| *number = saved.varint().unwrap_or(0));
        for loaded in self.restore_rows(saved) {
            self.requeued.insert(loaded.sequence(), loaded);
        }
        self.head = self.restore_rows(saved);
        if let Some(saved) = pages {
            self.pages = saved.pages.iter().cloned().collect();
            self.packed_tail.clone_from(&saved.packed_tail);
            self.ready_count = saved.ready_count;
            self.ready_bytes = saved.ready_bytes;
            self.ready_total_bytes = saved.ready_total_bytes;
        }
    }

    /// Reads a list of rows, and adds its entries to the totals.
    fn restore_rows(&mut self, saved: &mut Reader<'_>) -> VecDeque<LoadedItem> {
        let count = saved.varint().unwrap_or(0);
        let entries: VecDeque<_> = (0..count)
            .map(|_| LoadedItem::new(QueueItem::read_row(saved), None))
            .collect();
        for loaded in &entries {
            self.add_to_totals(loaded);
        }
        entries
    }

    fn visit_saved_fields(&mut self, visit: &mut impl FnMut(&mut u64)) {
        self.expiry.visit_saved_fields(visit);
        visit(&mut self.delivered_before_crash.below);
        visit(&mut self.delivered_before_crash.sent_bits);
        visit(&mut self.delivered_before_crash.end);
    }
}

impl QueueItem {
    /// Encodes a durable entry as a row.
    pub(crate) fn put_row(&self, out: &mut Vec<u8>) {
        // Every field is named, so that adding a field forces a decision about it here.
        let Self {
            sequence,
            origin,
            extent,
            expires_at,
            redelivered,
            failed_count,
            acquired_count,
            durable: _,
            must_stay_decoded: _,
        } = *self;
        let row: Row = [
            sequence.0,
            origin.index,
            origin.part.into(),
            extent.body_bytes,
            extent.total_bytes,
            expires_at.map_or(0, |at| at.saturating_add(1)),
            redelivered.into(),
            failed_count.into(),
            acquired_count.into(),
            extent.chunks.first,
            extent.chunks.count.into(),
        ];
        let mask = row
            .iter()
            .rfold(0_u64, |mask, number| mask << 1 | u64::from(*number != 0));
        out.put_varint(mask);
        for number in row.into_iter().filter(|number| *number != 0) {
            out.put_varint(number);
        }
    }

    /// Decodes the output of [`QueueItem::put_row`].
    pub(crate) fn read_row(rows: &mut Reader<'_>) -> Self {
        let mut mask = rows.varint().unwrap_or(0);
        let mut next = || {
            let is_present = mask & 1 != 0;
            mask >>= 1;
            if is_present {
                rows.varint().unwrap_or(0)
            } else {
                0
            }
        };
        let sequence = Sequence(next());
        let origin = Origin {
            index: next(),
            part: next().try_into().unwrap_or(0),
        };
        let body_bytes = next();
        let total_bytes = next();
        Self {
            sequence,
            origin,
            expires_at: next().checked_sub(1),
            redelivered: next() != 0,
            failed_count: next().try_into().unwrap_or(0),
            acquired_count: next().try_into().unwrap_or(0),
            extent: Extent {
                body_bytes,
                total_bytes,
                chunks: Chunks {
                    first: next(),
                    count: next().try_into().unwrap_or(0),
                },
            },
            durable: true,
            must_stay_decoded: false,
        }
    }
}
