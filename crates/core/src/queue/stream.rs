//! The durable state that a stream has in addition to its entries.
//!
//! A shovel or federation link stores its offset as a named consumer does. The *owner* of that
//! offset is the user who last read the stream under the link's name.

use std::collections::BTreeMap;

use menzil_model::Name;
use menzil_model::fact::{LastPublish, StreamChange};

use crate::api::forwarding::{hash_with_seed, is_link_name};

/// The maximum number of named publishers, named consumers, or shovel and federation links that one
/// stream remembers.
pub(crate) const NAMES_MAX: usize = 10_000;

/// The stored offset of a consumer that resumes at offset 0. It is not shown to clients.
pub(crate) const OFFSET_BEFORE_FIRST: u64 = u64::MAX;

/// The name prefix under which the owner of a shovel's or federation link's offset is stored.
///
/// The owner's hash is stored as the offset of a pseudo-consumer, whose name is this prefix
/// followed by the link's name. A cluster member of version 0.2.0, which does not know about
/// owners, therefore preserves the hash too.
const OWNER_PREFIX: &[u8] = b"\xff\xff";

/// An upper bound on what a checkpoint stores for a publisher, consumer or owner besides its name.
const NAME_OVERHEAD_BYTES: u64 = 48;

/// A stream's offsets, named publishers and named consumers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    /// The first retained offset. After a truncation it may point into the middle of the oldest
    /// entry, which can hold several messages.
    pub(crate) first_offset: u64,
    /// The offset of the first message in the newest entry, which can hold several messages.
    pub(crate) last_entry_offset: u64,
    pub(crate) publishers: BTreeMap<Name, LastPublish>,
    /// The last offset that each named consumer has processed.
    pub(crate) consumer_offsets: BTreeMap<Name, u64>,
    /// For each shovel or federation link with a stored offset, the [hash](offset_owner_hash) of
    /// the user who last read under the link's name.
    pub(crate) offset_owners: BTreeMap<Name, u64>,
    /// The journal index of the last change to this state. Replies about the stream wait until it
    /// is committed.
    pub(crate) last_change_index: u64,
    /// The index of the last journal record that appended already stored messages to the stream, as
    /// a replay does. Deliveries wait until it is committed.
    pub(crate) last_copy_index: u64,
    /// No message at or above this offset has been delivered to a shovel or federation link.
    /// Recovery sets it to the end of the stream.
    pub(crate) forwarded_below: u64,
}

impl Stream {
    /// Applies the change that the journal record at `index` describes.
    pub(crate) fn apply_change(&mut self, index: u64, change: StreamChange) {
        self.last_change_index = self.last_change_index.max(index);
        match change {
            StreamChange::Offsets { first, last_entry } => {
                self.first_offset = first;
                self.last_entry_offset = last_entry;
            }
            StreamChange::Publisher { name, last } => {
                insert_or_remove(&mut self.publishers, name, last);
            }
            StreamChange::Consumer { name, offset } => match parse_offset_owner_key(&name) {
                Some(link) => insert_or_remove(&mut self.offset_owners, link, offset),
                None => insert_or_remove(&mut self.consumer_offsets, name, offset),
            },
            // Regrouping rewrites the stream's entries, and changes none of this state.
            StreamChange::Regrouped { .. } => {}
        }
    }

    /// Returns the changes that restore this state from a checkpoint. They are applied after the
    /// stream's entries.
    pub(crate) fn into_checkpoint_changes(self) -> impl Iterator<Item = StreamChange> {
        let offsets = StreamChange::Offsets {
            first: self.first_offset,
            last_entry: self.last_entry_offset,
        };
        let publishers = self
            .publishers
            .into_iter()
            .map(|(name, last)| StreamChange::Publisher {
                name,
                last: Some(last),
            });
        let consumers =
            self.consumer_offsets
                .into_iter()
                .map(|(name, offset)| StreamChange::Consumer {
                    name,
                    offset: Some(offset),
                });
        let owners = self
            .offset_owners
            .into_iter()
            .map(|(link, owner)| set_offset_owner_change(&link, Some(owner)));
        std::iter::once(offsets)
            .chain(publishers)
            .chain(consumers)
            .chain(owners)
    }

    /// Returns an upper bound on the size of this state in a checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.publishers
            .keys()
            .chain(self.consumer_offsets.keys())
            .chain(self.offset_owners.keys())
            .map(|name| name.as_bytes().len() as u64 + NAME_OVERHEAD_BYTES)
            .sum()
    }
}

/// Returns the hash that identifies a user as the owner of a stored stream offset.
pub(crate) fn offset_owner_hash(user: &Name) -> u64 {
    hash_with_seed(0, user.as_bytes())
}

/// Returns the change that sets or removes the user who owns the stored offset of a shovel or
/// federation link.
pub(crate) fn set_offset_owner_change(link: &Name, owner: Option<u64>) -> StreamChange {
    StreamChange::Consumer {
        name: Name::truncated_from(&[OWNER_PREFIX, link.as_bytes()].concat()),
        offset: owner,
    }
}

/// Returns the shovel or federation link's name, if this is the pseudo-consumer name under which
/// the owner of its stream offset is stored.
pub(crate) fn parse_offset_owner_key(name: &Name) -> Option<Name> {
    let link = name.as_bytes().strip_prefix(OWNER_PREFIX)?;
    is_link_name(link).then(|| Name::truncated_from(link))
}

fn insert_or_remove<T>(map: &mut BTreeMap<Name, T>, name: Name, value: Option<T>) {
    match value {
        Some(value) => map.insert(name, value),
        None => map.remove(&name),
    };
}
