//! A reader's position in a stream, and the entries ahead of it that are in memory or being read.
//!
//! An *entry* holds one message or a batch of messages. Its `sequence` is the offset after its last
//! message, and its `expires_at` field holds the time at which it was appended.
//!
//! Invariant: the read-ahead window holds every retained entry from the position up to
//! `window_end`. Its size is less than two disk reads (`disk_read_bytes` each) plus one entry.

use std::collections::VecDeque;

use menzil_model::Sequence;

use super::{BatchMetadata, LoadedEntry};
use crate::queue::{QueueIndex, QueueItem};

/// The number of entries for which an empty window keeps its allocation.
const EMPTY_WINDOW_CAPACITY: usize = 4;

/// A reader's position and read-ahead window.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    /// The next offset to deliver.
    pub(crate) next_offset: u64,
    /// The offset up to which entries have been added to `window`.
    window_end: u64,
    window: VecDeque<ReadAheadEntry>,
    window_bytes: u64,
    /// The number of entries in `window` whose message is being read from disk.
    pending_reads: usize,
    /// The number of messages that retention removed before they were delivered, and that are not
    /// reported yet.
    pub(crate) missed_count: u64,
}

#[derive(Debug)]
struct ReadAheadEntry {
    /// The offset after the entry's last message.
    end_offset: u64,
    appended_at: u64,
    /// The journal index of the entry's record.
    index: u64,
    bytes: u64,
    /// Whether a disk read for the entry is in progress.
    is_being_read: bool,
    /// `None` while the message is being read from disk, or if the read failed.
    message: Option<LoadedEntry>,
}

/// The stream entry at a reader's position, with its message in memory.
pub(crate) struct EntryAtCursor<'a> {
    pub(crate) loaded: &'a LoadedEntry,
    pub(crate) start_offset: u64,
    /// The offset after the entry's last message.
    pub(crate) end_offset: u64,
    /// When the entry was appended, in milliseconds since 1970.
    pub(crate) appended_at: u64,
    /// The journal index of the entry's record.
    pub(crate) index: u64,
}

impl Cursor {
    /// Creates a cursor at the offset `next`. `end` is the stream's end offset; a cursor beyond it
    /// waits until the stream gets there.
    pub(crate) fn new(next: u64, end: u64) -> Self {
        Self {
            next_offset: next,
            window_end: next.min(end),
            ..Self::default()
        }
    }

    /// Adds a newly appended entry, whose first offset is `start`, to the read-ahead window, so
    /// that a reader that has caught up needs no disk read.
    pub(crate) fn buffer_appended_entry(
        &mut self,
        start: u64,
        item: &QueueItem,
        entry: &LoadedEntry,
        disk_read_bytes: u64,
    ) {
        if self.window_end == start && self.window_bytes < disk_read_bytes {
            self.push_read_ahead_entry(item, Some(entry.clone()));
        }
    }

    /// Adds the next entries to the read-ahead window, unless a read is in progress or
    /// `disk_read_bytes` are already in memory. `load` returns an entry that is in memory. For any
    /// other, it must ensure that a disk read follows.
    pub(crate) fn read_ahead(
        &mut self,
        index: &QueueIndex,
        end: u64,
        disk_read_bytes: u64,
        mut load: impl FnMut(&QueueItem) -> Option<LoadedEntry>,
    ) {
        let has_enough_entries = self.window_end >= end || self.window_bytes >= disk_read_bytes;
        if self.pending_reads > 0 || has_enough_entries {
            return;
        }
        let bytes_max = self.window_bytes + disk_read_bytes;
        for item in index.ready_items_after(Sequence(self.window_end)) {
            let entry = load(&item);
            if entry.is_none() {
                self.pending_reads += 1;
            }
            self.push_read_ahead_entry(&item, entry);
            if self.window_bytes >= bytes_max {
                break;
            }
        }
    }

    /// The offset up to which the reader has its entries, or has requested them.
    pub(crate) fn read_ahead_end(&self) -> u64 {
        self.window_end
    }

    fn push_read_ahead_entry(&mut self, item: &QueueItem, message: Option<LoadedEntry>) {
        self.window_end = item.sequence.0;
        self.window_bytes += item.message_memory_bytes();
        self.window.push_back(ReadAheadEntry {
            end_offset: item.sequence.0,
            appended_at: item.expires_at.unwrap_or_default(),
            index: item.origin.index,
            bytes: item.message_memory_bytes(),
            is_being_read: message.is_none(),
            message,
        });
    }

    /// Stores the messages that this cursor waits for from the result of any reader's disk read,
    /// which is sorted by sequence.
    pub(crate) fn store_fetched_messages(&mut self, messages: &[(Sequence, Option<LoadedEntry>)]) {
        if self.pending_reads == 0 {
            return;
        }
        let Some((first, _)) = messages.first() else {
            return;
        };
        let from = self
            .window
            .partition_point(|entry| entry.end_offset < first.0);
        let mut messages = messages.iter().peekable();
        for entry in self.window.range_mut(from..) {
            // Both lists are sorted, so skip the results that precede this entry.
            while messages
                .next_if(|(sequence, _)| sequence.0 < entry.end_offset)
                .is_some()
            {}
            let Some((sequence, message)) = messages.peek() else {
                return;
            };
            if entry.is_being_read && sequence.0 == entry.end_offset {
                entry.is_being_read = false;
                entry.message = message.clone();
                self.pending_reads -= 1;
            }
        }
    }

    /// Returns the entry that holds the next message, if it is in memory. First frees the entries
    /// that are consumed or unreadable, and moves the position past messages that no longer exist.
    /// `first` is the stream's first retained offset.
    pub(crate) fn peek(&mut self, first: u64) -> Option<EntryAtCursor<'_>> {
        let can_free = |entry: &mut ReadAheadEntry| {
            let is_consumed = entry.end_offset <= self.next_offset;
            let is_unreadable = entry.message.is_none();
            !entry.is_being_read && (is_consumed || is_unreadable)
        };
        while let Some(entry) = self.window.pop_front_if(can_free) {
            self.window_bytes -= entry.bytes;
        }
        let Some(entry) = self.window.front() else {
            self.missed_count += first.saturating_sub(self.next_offset);
            self.next_offset = self.next_offset.max(first);
            self.window_end = self.window_end.max(first);
            return None;
        };
        let loaded = entry.message.as_ref()?;
        let messages =
            BatchMetadata::from_message(&loaded.message).map_or(1, |batch| batch.messages);
        let start = entry.end_offset.saturating_sub(messages);
        self.missed_count += start.saturating_sub(self.next_offset);
        self.next_offset = self.next_offset.max(start);
        Some(EntryAtCursor {
            loaded,
            start_offset: start,
            end_offset: entry.end_offset,
            appended_at: entry.appended_at,
            index: entry.index,
        })
    }

    /// The size of the entries that are in memory or being read.
    pub(crate) fn read_ahead_bytes(&self) -> u64 {
        self.window_bytes
    }

    /// Frees the window's memory if it is empty.
    pub(crate) fn shrink(&mut self) {
        if self.window.is_empty() {
            self.window.shrink_to(EMPTY_WINDOW_CAPACITY);
        }
    }
}
