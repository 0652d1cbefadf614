//! The message identifiers by which shovels and federation links detect duplicates. The consumer at
//! the source generates an identifier for each delivery, and sends it in place of the consumer tag.
//! The link announces the identifiers to its channel at the destination before it publishes the
//! messages. See [`crate::forwarding`].

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::{Message, Name};

use crate::api::forwarding::{MessageId, RESENT, hash_with_seed};
use crate::queue::QueueItem;

/// The number of leading body bytes that are hashed into a shovel's message identifier.
const HASHED_BODY_BYTES: usize = 256;

/// The inputs for the message identifiers by which a shovel or federation link detects duplicates.
#[derive(Clone, Debug)]
pub(crate) struct MessageIdGenerator {
    /// Identifies the queue across brokers; see [`MessageId::source`].
    pub(crate) source: u64,
    /// A hash seed that changes at every restart, because the sequences of transient entries may
    /// then be reused.
    pub(crate) transient_seed: u64,
    /// One epoch for each time that the shard was started, oldest first.
    pub(crate) epochs: Arc<[RestartEpoch]>,
}

/// The journal records written between one start of a shard and the next. A journal that was
/// restored, repaired or truncated reuses indexes, sequences and offsets, but in another epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RestartEpoch {
    /// The last journal index before the epoch.
    pub(crate) starts_after_index: u64,
    pub(crate) seed: u64,
}

impl MessageIdGenerator {
    /// Returns the message identifier of a delivery from a queue, encoded as a consumer tag.
    pub(crate) fn message_id_for_queue_entry(&self, item: &QueueItem, message: &Message) -> Name {
        // A transient entry can share a journal record with a durable one, but loses that record's
        // index in a planned change of leader.
        let (discriminator, seed) = if item.durable && item.is_journaled() {
            (
                item.origin.index,
                self.hash_seed_at_journal_index(item.origin.index),
            )
        } else {
            (self.transient_seed, 0)
        };
        self.compute_message_id(item.sequence.0, discriminator, seed, message)
            .to_consumer_tag(item.durable)
    }

    /// Returns the message identifier of a delivery from a stream, encoded as a consumer tag.
    ///
    /// The journal index is not hashed, because it changes when small stream entries are rewritten
    /// as one record. It only selects the epoch, which stays the same.
    pub(crate) fn message_id_for_stream_offset(
        &self,
        offset: u64,
        index: u64,
        message: &Message,
    ) -> Name {
        let seed = self.hash_seed_at_journal_index(index);
        let discriminator = 0;
        let is_durable = true;
        self.compute_message_id(offset, discriminator, seed, message)
            .to_consumer_tag(is_durable)
    }

    /// Returns the hash seed of the epoch that wrote this journal index. It is 0 before the first
    /// epoch, so that those records keep the identifiers that version 0.2.0 gave them.
    fn hash_seed_at_journal_index(&self, index: u64) -> u64 {
        let started_epochs = self
            .epochs
            .partition_point(|epoch| epoch.starts_after_index < index);
        let epoch = started_epochs
            .checked_sub(1)
            .and_then(|at| self.epochs.get(at));
        epoch.map_or(0, |epoch| epoch.seed)
    }

    /// Hashes a message's position and the start of its body into an identifier. `discriminator`
    /// distinguishes messages with the same sequence: it is the journal index, the transient seed,
    /// or 0 for a stream. The bit `RESENT` stays clear, because it marks a repeated publish.
    fn compute_message_id(
        &self,
        sequence: u64,
        discriminator: u64,
        seed: u64,
        message: &Message,
    ) -> MessageId {
        let mut input = [0; size_of::<u128>() + HASHED_BODY_BYTES];
        let mut unfilled = input.as_mut_slice();
        let mut length = 0;
        let position = (u128::from(sequence) << 64 | u128::from(discriminator)).to_be_bytes();
        let chunks = message.chunks().iter().map(|chunk| &chunk[..]);
        for part in [&position[..], message.inline_body()]
            .into_iter()
            .chain(chunks)
        {
            let count = part.len().min(unfilled.len());
            if let (Some(destination), Some(from)) =
                (unfilled.split_off_mut(..count), part.get(..count))
            {
                destination.copy_from_slice(from);
                length += count;
            }
        }
        MessageId {
            source: self.source,
            number: hash_with_seed(seed, input.get(..length).unwrap_or_default()) & !RESENT,
        }
    }
}

/// The message identifiers that a shovel or federation link announced for the channel's next
/// publishes.
#[derive(Debug)]
pub(crate) struct AnnouncedMessageIds {
    /// Identifies the shovel or federation link.
    pub(crate) link: u64,
    /// How many of the link's latest identifiers are remembered.
    pub(crate) window_size: u32,
    pub(crate) ids: VecDeque<u64>,
}

/// The message identifier of one publish from a shovel or federation link, for duplicate detection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedMessageId {
    pub(crate) link: u64,
    /// How many of the link's latest identifiers are remembered.
    pub(crate) window_size: u32,
    pub(crate) number: u64,
    pub(crate) is_resent: bool,
}

impl AnnouncedMessageIds {
    pub(crate) fn take_next_id(&mut self) -> Option<ForwardedMessageId> {
        self.ids.pop_front().map(|id| ForwardedMessageId {
            link: self.link,
            window_size: self.window_size,
            number: id & !RESENT,
            is_resent: id & RESENT != 0,
        })
    }
}
