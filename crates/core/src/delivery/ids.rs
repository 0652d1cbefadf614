//! What consumers and channels hold of message identifiers; see [`crate::forwarding`].

use std::collections::VecDeque;

use menzil_model::Message;

use crate::api::forwarding::{MessageId, RESENT, hash};
use crate::queue::Item;

/// How much of a body goes into its identifier.
const HASHED_BYTES: usize = 256;

/// What the identifiers of a consumer's deliveries are made from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdSource {
    /// See [`MessageId::source`].
    pub(crate) source: u64,
    /// Changes with each start, after which the sequences of transient entries may be used again.
    pub(crate) epoch: u64,
}

impl IdSource {
    pub(crate) fn id_of(self, item: &Item, message: &Message) -> MessageId {
        let stored = if item.is_journaled() {
            item.origin.index
        } else {
            self.epoch
        };
        self.id_at((item.sequence.0, stored), message)
    }

    /// The body is included because a restored backup uses sequences and indexes again.
    pub(crate) fn id_at(self, (sequence, stored): (u64, u64), message: &Message) -> MessageId {
        let mut input = [0; 16 + HASHED_BYTES];
        let (mut free, mut length) = (input.as_mut_slice(), 0);
        let place = (u128::from(sequence) << 64 | u128::from(stored)).to_be_bytes();
        let chunks = message.chunks().iter().map(|chunk| &chunk[..]);
        for part in [&place[..], message.inline_body()]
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
            number: hash(0, input.get(..length).unwrap_or_default()) & !RESENT,
        }
    }
}

/// The identifiers of a channel's next publishes.
#[derive(Debug)]
pub(crate) struct Announced {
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

impl Announced {
    pub(crate) fn next(&mut self) -> Option<PublishId> {
        self.ids.pop_front().map(|id| PublishId {
            link: self.link,
            keep: self.keep,
            number: id & !RESENT,
            is_resent: id & RESENT != 0,
        })
    }
}
