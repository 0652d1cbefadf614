//! Stores the offsets of named stream consumers before the broker confirms their acknowledgements.
//! Such a confirmation is the reply to a transaction's commit, a STOMP receipt or a settled AMQP
//! 1.0 disposition. A *named* consumer has its offset stored by the broker, and a *reader* holds
//! a consumer's position in the stream.
//!
//! Invariant: such a reply waits for the journal record of the offset, and is refused if a full
//! disk keeps the offset from being stored.

use std::collections::BTreeSet;

use menzil_model::QueueId;

use super::Shard;
use crate::api::{ChannelKey, Log, Refusal};
use crate::delivery::{ChannelMode, ConsumerId, UncommittedSettlement};
use crate::stream::{ConsumerOffsetTracker, ReaderProtocol};

impl Shard {
    /// Stores the offsets that a transaction has advanced. Returns the journal index that its reply
    /// waits for.
    pub(crate) fn commit_offsets(
        &mut self,
        log: &mut dyn Log,
        settlements: &[UncommittedSettlement],
    ) -> u64 {
        self.settled_stream_consumers(settlements)
            .into_iter()
            .filter_map(|(stream, consumer)| self.commit_offset(log, stream, consumer))
            .max()
            .unwrap_or(0)
    }

    /// Stores a consumer's offset now. Returns the journal index to wait for, or `None` if the
    /// consumer has no name.
    pub(crate) fn commit_offset(
        &mut self,
        log: &mut dyn Log,
        stream: QueueId,
        consumer: ConsumerId,
    ) -> Option<u64> {
        // Only a named consumer has an offset tracker.
        self.offset_tracker(stream, consumer)?;
        // The reader is taken out of its map, because storing its offset borrows the whole shard.
        let mut reader = self.streams.readers.get_mut(&stream)?.remove(&consumer)?;
        self.store_acknowledged_offset(log, stream, &mut reader);
        self.streams
            .readers
            .get_mut(&stream)?
            .insert(consumer, reader);
        Some(self.queues.stream_state(stream)?.last_change_index)
    }

    /// Stores an initial offset for each named consumer of the channel, or of its transaction, that
    /// has none yet. A full disk can refuse only a consumer's first offset, so later ones are then
    /// sure to be stored. Returns the journal index to wait for.
    pub(crate) fn store_initial_offsets(
        &mut self,
        log: &mut dyn Log,
        key: ChannelKey,
    ) -> Result<u64, Refusal> {
        let Some(channel) = self.clients.channels.get(&key) else {
            return Ok(0);
        };
        if !channel.reads_streams {
            return Ok(0);
        }

        let readers = if let ChannelMode::Transaction(transaction) = &channel.mode {
            self.settled_stream_consumers(&transaction.settlements)
        } else {
            channel
                .consumers
                .values()
                .filter_map(|id| Some((self.clients.consumers.get(id)?.queue, *id)))
                .collect()
        };
        let mut commit_index = 0;
        for (id, consumer) in readers {
            if let Some(tracker) = self.offset_tracker(id, consumer)
                && let Some(stream) = self.queues.stream_state(id)
                && !stream.consumer_offsets.contains_key(&tracker.name)
            {
                // The stored offset is that of the last processed message. For a consumer that
                // starts at 0, it wraps around to the marker `OFFSET_BEFORE_FIRST`.
                let offset = tracker.resume_offset.wrapping_sub(1);
                if !self.store_offset(id, tracker.name.clone(), Some(offset), log) {
                    return Err(Refusal::NoRoom);
                }
                commit_index = self
                    .queues
                    .stream_state(id)
                    .map_or(commit_index, |stream| stream.last_change_index);
            }
        }
        Ok(commit_index)
    }

    /// Returns the stream consumers whose deliveries are settled, including cancelled consumers.
    fn settled_stream_consumers(
        &self,
        settlements: &[UncommittedSettlement],
    ) -> BTreeSet<(QueueId, ConsumerId)> {
        settlements
            .iter()
            .filter_map(|settlement| {
                Some((
                    settlement.delivery.queue,
                    settlement.delivery.consumer?.consumer,
                ))
            })
            .filter(|(queue, _)| self.streams.readers.contains_key(queue))
            .collect()
    }

    /// Returns a consumer's offset tracker, or `None` unless it reads a stream under a name.
    fn offset_tracker(
        &self,
        stream: QueueId,
        consumer: ConsumerId,
    ) -> Option<&ConsumerOffsetTracker> {
        let reader = self.streams.readers.get(&stream)?.get(&consumer)?;
        let ReaderProtocol::Consumer { progress, .. } = &reader.protocol else {
            return None;
        };
        progress.as_ref()
    }
}
