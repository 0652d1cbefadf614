//! Replies that promise a stored offset: a commit, a receipt and a settled disposition.
//!
//! Invariant: such a reply waits for the journal record of the offset, and is refused if a full
//! disk keeps the offset from being stored.

use std::collections::BTreeSet;

use menzil_model::QueueId;

use super::Shard;
use crate::api::{ChannelKey, Log, Refusal};
use crate::delivery::{ConsumerId, UncommittedSettlement};
use crate::stream::ReaderProtocol;

impl Shard {
    /// Stores the offsets that a transaction has advanced. Returns the index that its reply waits for.
    pub(in crate::shard) fn commit_offsets(
        &mut self,
        log: &mut dyn Log,
        settlements: &[UncommittedSettlement],
    ) -> u64 {
        let readers: BTreeSet<_> = settlements
            .iter()
            .filter_map(|one| Some((one.delivery.queue, one.delivery.consumer?.consumer)))
            .filter(|(queue, _)| self.streams.readers.contains_key(queue))
            .collect();
        readers
            .into_iter()
            .filter_map(|(stream, consumer)| self.commit_offset(log, stream, consumer))
            .max()
            .unwrap_or(0)
    }

    /// Stores a consumer's offset now. Returns an index that covers it, if the consumer has a name.
    pub(in crate::shard) fn commit_offset(
        &mut self,
        log: &mut dyn Log,
        stream: QueueId,
        consumer: ConsumerId,
    ) -> Option<u64> {
        self.has_stored_offset(stream, consumer)?;
        let mut reader = self.streams.readers.get_mut(&stream)?.remove(&consumer)?;
        self.store_acknowledged_offset(log, stream, &mut reader);
        self.streams
            .readers
            .get_mut(&stream)?
            .insert(consumer, reader);
        Some(self.queues.stream(stream)?.1.index)
    }

    /// Fails if the disk has no room for the first offset of one of the channel's named consumers.
    pub(in crate::shard) fn check_room_for_offsets(
        &self,
        log: &dyn Log,
        key: ChannelKey,
    ) -> Result<(), Refusal> {
        let channel = self.clients.channels.get(&key);
        let Some(channel) = channel.filter(|channel| channel.reads_streams) else {
            return Ok(());
        };
        let lacks_offset = channel.consumers.values().any(|id| {
            let consumer = self.clients.consumers.get(id);
            consumer.and_then(|one| self.has_stored_offset(one.queue, *id)) == Some(false)
        });
        if lacks_offset && !log.may_grow(0) {
            return Err(Refusal::NoRoom);
        }
        Ok(())
    }

    /// `None` unless the consumer reads a stream under a name.
    fn has_stored_offset(&self, stream: QueueId, consumer: ConsumerId) -> Option<bool> {
        let reader = self.streams.readers.get(&stream)?.get(&consumer)?;
        let ReaderProtocol::Consumer { progress, .. } = &reader.role else {
            return None;
        };
        let (_, stream) = self.queues.stream(stream)?;
        Some(stream.consumers.contains_key(&progress.as_ref()?.name))
    }
}
