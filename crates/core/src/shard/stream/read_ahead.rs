//! Loads the entries of a stream for its readers. Each reader has a *cursor*, with a *window* of
//! the entries that it will deliver next. An entry reaches the window when it is appended, from the
//! cache that all readers share, or from disk. An entry's sequence is the offset after its last
//! message.

use std::sync::Arc;

use menzil_model::{Message, QueueId, Sequence};

use super::Shard;
use crate::api::Context;
use crate::queue::QueueItem;
use crate::shard::ShardSettings;
use crate::shard::queues::Queues;
use crate::stream::{Cursor, LoadedEntry, SharedEntries, Streams};

impl Shard {
    /// Passes messages that were read from disk to a stream's readers, and drops the entries whose
    /// records are damaged.
    pub(crate) fn handle_stream_read_result(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        messages: &[(Sequence, Option<Arc<Message>>)],
    ) {
        self.streams.store_read_result(id, messages);
        for (sequence, _) in messages.iter().filter(|(_, message)| message.is_none()) {
            if self
                .queues
                .by_id
                .get(&id)
                .is_some_and(|queue| queue.index.has_ready_entry(*sequence))
            {
                self.drop_damaged_entry(cx, id, *sequence);
            }
        }
        self.queues.schedule_queue(id);
    }
}

impl Streams {
    /// Extends a cursor's window, and requests the entries that no other reader has loaded or is
    /// loading. Returns the number of entries that needed no request.
    pub(super) fn read_ahead(
        &mut self,
        queues: &mut Queues,
        settings: &ShardSettings,
        cx: &mut Context<'_>,
        id: QueueId,
        has_other_readers: bool,
        cursor: &mut Cursor,
    ) -> u64 {
        let Some(queue) = queues.by_id.get(&id) else {
            return 0;
        };
        let read_bytes_max = self.disk_read_bytes_max(settings);
        let cache_bytes_max = queues.content_memory.shared_stream_bytes_max();
        let mut requests = Vec::new();
        let mut shared_count = 0;
        cursor.read_ahead(
            &queue.index,
            queue.stream_end_offset(),
            read_bytes_max,
            |item| {
                if let Some(entry) = self.shared_entries.get(id, item) {
                    shared_count += 1;
                    return entry.loaded.clone();
                }
                requests.push(item.disk_read_request());
                if has_other_readers {
                    // An entry without a message tells the other readers that the read is already
                    // requested.
                    self.shared_entries.insert(id, item, None, cache_bytes_max);
                }
                None
            },
        );
        if let Some(last) = requests.last() {
            // Defragmentation must not release journal records that are being read.
            self.defragmentation_buffers
                .discard_if_read_overlaps(id, last.sequence.0);
        }
        queues.request_disk_read(cx, id, requests);
        shared_count
    }

    /// Gives the messages of a disk read to the cursors that wait for them, and keeps those that a
    /// slower reader will need.
    fn store_read_result(&mut self, id: QueueId, messages: &[(Sequence, Option<Arc<Message>>)]) {
        let Some(readers) = self.readers.get_mut(&id) else {
            return;
        };
        let entries: Vec<_> = messages
            .iter()
            .map(|(sequence, message)| (*sequence, message.as_ref().map(LoadedEntry::new)))
            .collect();
        let mut slowest_position = u64::MAX;
        for reader in readers.values_mut() {
            reader.cursor.store_fetched_messages(&entries);
            if reader.is_active() {
                slowest_position = slowest_position.min(reader.cursor.read_ahead_end());
            }
        }
        self.shared_entries.release_through(id, slowest_position);
        for (sequence, entry) in entries
            .iter()
            .filter(|(sequence, _)| sequence.0 > slowest_position)
        {
            self.shared_entries
                .complete_read((id, sequence.0), entry.as_ref());
        }
    }

    /// Gives a new entry, whose first offset is `start`, to the readers that have caught up, and
    /// keeps it for those that are not far behind.
    pub(super) fn offer_appended_entry(
        &mut self,
        queues: &Queues,
        settings: &ShardSettings,
        id: QueueId,
        start: u64,
        item: &QueueItem,
        message: &Arc<Message>,
    ) {
        let read_bytes_max = self.disk_read_bytes_max(settings);
        let Some(readers) = self.readers.get_mut(&id) else {
            return;
        };
        let entry = LoadedEntry::new(message);
        let end = item.sequence.0;

        // Find the positions of the slowest reader, and of the nearest one that lacks the entry.
        let mut slowest_position = u64::MAX;
        let mut nearest_position = None;
        for reader in readers.values_mut().filter(|reader| reader.is_active()) {
            reader
                .cursor
                .buffer_appended_entry(start, item, &entry, read_bytes_max);
            let position = reader.cursor.read_ahead_end();
            slowest_position = slowest_position.min(position);
            if position < end {
                nearest_position = nearest_position.max(Some(position));
            }
        }

        self.shared_entries.release_through(id, slowest_position);
        // Estimate how many entries the nearest reader is behind, assuming that each entry has as
        // many messages as this one.
        let entries_behind =
            nearest_position.map(|position| (end - position).div_ceil(end - start));
        let cache_bytes_max = queues.content_memory.shared_stream_bytes_max();
        if entries_behind
            .is_some_and(|count| SharedEntries::could_hold(count, item, cache_bytes_max))
        {
            self.shared_entries
                .insert(id, item, Some(entry), cache_bytes_max);
        }
    }

    /// Returns the size of one disk read. Stream readers may use half of the shard's memory for
    /// message content.
    fn disk_read_bytes_max(&self, settings: &ShardSettings) -> u64 {
        self.disk_read_bytes(settings.content_bytes_max / 2)
    }
}
