//! Delivery to subscriptions of the stream protocol.
//!
//! A subscription receives *chunks*, and spends one credit on each. A chunk consists of consecutive
//! *entries* of the stream, each of which holds one message or a batch.

use menzil_model::ConnectionId;

use super::{StopReason, StreamDispatcher, StreamSnapshot, skip_filtered_out_entries};
use crate::api::{Context, DELIVERY_OVERHEAD_BYTES};
use crate::shard::ShardSettings;
use crate::shard::monitoring::DeliveryRecipient;
use crate::stream::{
    BatchMetadata, Chunk, Cursor, EntryAtCursor, Reader, ReaderProtocol, StreamFilter,
    StreamOutput, Streams, Subscription,
};

/// The protocol counts the entries of a chunk in 16 bits.
const CHUNK_ENTRIES_MAX: u64 = 65_535;

/// A chunk has one timestamp, which clients show for each of its messages. So its entries were
/// appended within this many milliseconds.
const CHUNK_SPAN_MS: u64 = 100;

/// The bytes that each entry adds to the size of a chunk, in addition to its content.
const ENTRY_OVERHEAD_BYTES: u64 = 2 * DELIVERY_OVERHEAD_BYTES;

impl StreamDispatcher<'_> {
    pub(super) fn deliver_to_subscription(
        &mut self,
        cx: &mut Context<'_>,
        snapshot: &StreamSnapshot,
        reader: &mut Reader,
    ) -> StopReason {
        let Reader {
            cursor,
            filter,
            delivered,
            protocol: ReaderProtocol::Subscription(subscription),
            ..
        } = reader
        else {
            return StopReason::NoCredit;
        };

        let connection_id = subscription.connection;
        while subscription.credit > 0 && self.has_delivery_credit(connection_id) {
            skip_filtered_out_entries(cursor, filter.as_ref(), snapshot.first_offset, self.budget);
            let Some((chunk, commit_index)) = self.streams.next_chunk(
                self.settings,
                snapshot,
                subscription,
                cursor,
                filter.as_ref(),
            ) else {
                return StopReason::NotInMemory;
            };

            let count = cursor.next_offset - chunk.requested_offset;
            if let Some(recorder) = self.monitoring.recorder_mut() {
                let offsets = chunk.requested_offset..cursor.next_offset;
                recorder.record_stream_delivery(snapshot.id, offsets, || {
                    let user = &self.clients.connections.get(&connection_id)?.user;
                    Some(DeliveryRecipient::for_subscription(connection_id, user))
                });
            }
            subscription.credit -= 1;
            *delivered += count;
            self.queues.count_auto_acked_deliveries(snapshot.id, count);
            if let Some(connection) = self.clients.connections.get_mut(&connection_id) {
                connection.spend_flow_credit(chunk.credit_bytes);
            }
            cx.send_to_stream_client(connection_id, commit_index, StreamOutput::Chunk(chunk));
        }
        StopReason::NoCredit
    }

    fn has_delivery_credit(&self, id: ConnectionId) -> bool {
        self.clients
            .connections
            .get(&id)
            .is_some_and(|connection| connection.delivery_credit() > 0)
    }
}

impl Streams {
    /// Builds a chunk of consecutive entries from the cursor. Also returns the journal index that
    /// must be committed before the chunk is sent.
    fn next_chunk(
        &self,
        settings: &ShardSettings,
        snapshot: &StreamSnapshot,
        subscription: &Subscription,
        cursor: &mut Cursor,
        filter: Option<&StreamFilter>,
    ) -> Option<(Chunk, u64)> {
        let bytes_max = self.clients.get(&subscription.connection)?.chunk_bytes;
        let EntryAtCursor {
            start_offset: start,
            appended_at: first_appended_at,
            ..
        } = cursor.peek(snapshot.first_offset)?;
        let mut chunk = Chunk {
            subscription: subscription.number,
            time_ms: settings.to_wall_clock(first_appended_at),
            last_entry: snapshot.last_entry,
            credit_bytes: 0,
            entries: Vec::new(),
            first_offset: start,
            requested_offset: cursor.next_offset,
        };

        let mut commit_index = snapshot.commit_index_min;
        let mut entries = 0;
        let mut end = start;
        while let Some(entry) = cursor
            .peek(snapshot.first_offset)
            .filter(|entry| entry.start_offset == end)
        {
            let message = &entry.loaded.message;
            let bytes = chunk.credit_bytes + message.total_bytes() + ENTRY_OVERHEAD_BYTES;
            entries += BatchMetadata::from_message(message).map_or(1, |batch| batch.entries);
            let fits = bytes <= bytes_max
                && entries <= CHUNK_ENTRIES_MAX
                && entry.appended_at.saturating_sub(first_appended_at) <= CHUNK_SPAN_MS;
            // The first entry is always included, whatever its size.
            let is_included = chunk.entries.is_empty()
                || fits && filter.is_none_or(|filter| filter.matches(message));
            if !is_included {
                break;
            }
            chunk.entries.push(entry.loaded.clone());
            chunk.credit_bytes = bytes;
            commit_index = commit_index.max(entry.index);
            end = entry.end_offset;
            cursor.next_offset = end;
        }
        Some((chunk, commit_index))
    }
}
