//! The state of message identifiers on consumers and channels; see [`crate::forwarding`].

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::{Message, Name};

use crate::api::forwarding::{MessageId, RESENT, hash};
use crate::queue::Item;

/// How much of a body goes into its identifier.
const HASHED_BYTES: usize = 256;

/// The inputs from which the identifiers of a consumer's deliveries are derived.
#[derive(Clone, Debug)]
pub(crate) struct IdSource {
    /// See [`MessageId::source`].
    pub(crate) source: u64,
    /// Changes with each start, after which the sequences of transient entries may be used again.
    pub(crate) transient_seed: u64,
    /// The shard's epochs, oldest first.
    pub(crate) epochs: Arc<[Epoch]>,
}

/// The records from one start of a shard to the next. A journal that was restored, repaired or cut
/// short uses indexes, sequences and offsets again, but in another epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Epoch {
    /// The last journal index before the epoch.
    pub(crate) after: u64,
    pub(crate) seed: u64,
}

impl IdSource {
    /// The consumer tag for a delivery from a queue.
    pub(crate) fn tag_of(&self, item: &Item, message: &Message) -> Name {
        let (stored, seed) = if item.is_journaled() {
            (item.origin.index, self.seed_at(item.origin.index))
        } else {
            (self.transient_seed, 0)
        };
        (self.id((item.sequence.0, stored), seed, message)).to_tag(item.durable)
    }

    /// The consumer tag for a delivery from a stream. Regrouping changes the index of an entry, but
    /// not its epoch.
    pub(crate) fn tag_at(&self, offset: u64, index: u64, message: &Message) -> Name {
        (self.id((offset, 0), self.seed_at(index), message)).to_tag(true)
    }

    /// Records before the first epoch keep the identifiers that version 0.2.0 gave them.
    fn seed_at(&self, index: u64) -> u64 {
        let started = self.epochs.partition_point(|epoch| epoch.after < index);
        let epoch = started.checked_sub(1).and_then(|at| self.epochs.get(at));
        epoch.map_or(0, |epoch| epoch.seed)
    }

    fn id(&self, (sequence, stored): (u64, u64), seed: u64, message: &Message) -> MessageId {
        let mut input = [0; 16 + HASHED_BYTES];
        let (mut free, mut length) = (input.as_mut_slice(), 0);
        let position = (u128::from(sequence) << 64 | u128::from(stored)).to_be_bytes();
        let chunks = message.chunks().iter().map(|chunk| &chunk[..]);
        for part in [&position[..], message.inline_body()]
            .into_iter()
            .chain(chunks)
        {
            let count = part.len().min(free.len());
            if let (Some(to), Some(from)) = (free.split_off_mut(..count), part.get(..count)) {
                to.copy_from_slice(from);
                length += count;
            }
        }
        MessageId {
            source: self.source,
            number: hash(seed, input.get(..length).unwrap_or_default()) & !RESENT,
        }
    }
}

/// The identifiers of a channel's next publishes.
#[derive(Debug)]
pub(crate) struct PendingPublishIds {
    pub(crate) link: u64,
    pub(crate) keep: u32,
    pub(crate) ids: VecDeque<u64>,
}

/// The identifier of one publish.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PublishId {
    pub(crate) link: u64,
    pub(crate) keep: u32,
    pub(crate) number: u64,
    pub(crate) is_resent: bool,
}

impl PendingPublishIds {
    pub(crate) fn next(&mut self) -> Option<PublishId> {
        self.ids.pop_front().map(|id| PublishId {
            link: self.link,
            keep: self.keep,
            number: id & !RESENT,
            is_resent: id & RESENT != 0,
        })
    }
}
