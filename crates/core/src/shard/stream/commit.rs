//! Replies that promise a stored offset: a commit, a receipt and a settled disposition.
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
    /// Stores the offsets that a transaction has advanced. Returns the index that its reply waits for.
    pub(crate) fn commit_offsets(
        &mut self,
        log: &mut dyn Log,
        settlements: &[UncommittedSettlement],
    ) -> u64 {
        self.readers_of(settlements)
            .into_iter()
            .filter_map(|(stream, consumer)| self.commit_offset(log, stream, consumer))
            .max()
            .unwrap_or(0)
    }

    /// Stores a consumer's offset now. Returns an index that covers it, if the consumer has a name.
    pub(crate) fn commit_offset(
        &mut self,
        log: &mut dyn Log,
        stream: QueueId,
        consumer: ConsumerId,
    ) -> Option<u64> {
        self.offset_tracker(stream, consumer)?;
        let mut reader = self.streams.readers.get_mut(&stream)?.remove(&consumer)?;
        self.store_acknowledged_offset(log, stream, &mut reader);
        self.streams
            .readers
            .get_mut(&stream)?
            .insert(consumer, reader);
        Some(self.queues.stream(stream)?.1.index)
    }

    /// Stores a first offset for each named consumer that the channel's commit or settlement
    /// concerns, because only that offset needs room. Returns an index that covers them.
    pub(crate) fn store_first_offsets(
        &mut self,
        log: &mut dyn Log,
        key: ChannelKey,
    ) -> Result<u64, Refusal> {
        let channel = self.clients.channels.get(&key);
        let Some(channel) = channel.filter(|channel| channel.reads_streams) else {
            return Ok(0);
        };
        let readers = if let ChannelMode::Transaction(transaction) = &channel.mode {
            self.readers_of(&transaction.settles)
        } else {
            channel
                .consumers
                .values()
                .filter_map(|id| Some((self.clients.consumers.get(id)?.queue, *id)))
                .collect()
        };
        let mut index = 0;
        for (id, consumer) in readers {
            if let Some(tracker) = self.offset_tracker(id, consumer)
                && let Some((_, stream)) = self.queues.stream(id)
                && !stream.consumers.contains_key(&tracker.name)
            {
                let offset = tracker.resumes_at.wrapping_sub(1);
                if !self.store_offset(id, tracker.name.clone(), Some(offset), log) {
                    return Err(Refusal::NoRoom);
                }
                index = self.queues.stream(id).map_or(index, |(_, one)| one.index);
            }
        }
        Ok(index)
    }

    /// The stream consumers, also cancelled ones, whose deliveries these settle.
    fn readers_of(&self, settlements: &[UncommittedSettlement]) -> BTreeSet<(QueueId, ConsumerId)> {
        settlements
            .iter()
            .filter_map(|one| Some((one.delivery.queue, one.delivery.consumer?.consumer)))
            .filter(|(queue, _)| self.streams.readers.contains_key(queue))
            .collect()
    }

    /// `None` unless the consumer reads a stream under a name.
    fn offset_tracker(
        &self,
        stream: QueueId,
        consumer: ConsumerId,
    ) -> Option<&ConsumerOffsetTracker> {
        let reader = self.streams.readers.get(&stream)?.get(&consumer)?;
        let ReaderProtocol::Consumer { progress, .. } = &reader.role else {
            return None;
        };
        progress.as_ref()
    }
}
