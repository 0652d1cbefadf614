//! The durable state that a stream has in addition to its entries.

use std::collections::BTreeMap;

use menzil_model::Name;
use menzil_model::fact::{LastPublish, StreamChange};

use crate::api::forwarding::{hash, is_link_name};

/// The most named publishers, named consumers or links that one stream remembers.
pub(crate) const NAMES_MAX: usize = 10_000;

/// The stored offset of a consumer that resumes at offset 0. It is not shown to clients.
pub(crate) const BEFORE_FIRST: u64 = u64::MAX;

/// The owner of a link's offset is recorded as the offset of a consumer whose name is this prefix
/// and the link's name. So a cluster member of version 0.2.0 keeps it too.
const OWNER_PREFIX: &[u8] = b"\xff\xff";

/// A stream's offsets, named publishers and named consumers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    /// The first retained offset. It is inside the oldest entry if a truncation ended there.
    pub(crate) first: u64,
    /// The first offset of the newest entry.
    pub(crate) last_entry: u64,
    pub(crate) publishers: BTreeMap<Name, LastPublish>,
    /// The last offset that each named consumer has processed.
    pub(crate) consumers: BTreeMap<Name, u64>,
    /// For the offset of each link, the [owner](owner_of) that last read under its name.
    pub(crate) owners: BTreeMap<Name, u64>,
    /// The journal index of the last change, for which replies about the stream wait.
    pub(crate) index: u64,
    /// The journal index of the last entries copied from earlier records; deliveries wait for it.
    pub(crate) copied_index: u64,
    /// No link has had a message from this offset on. Recovery sets it to the end.
    pub(crate) forwarded_below: u64,
}

impl Stream {
    pub(crate) fn apply(&mut self, index: u64, change: StreamChange) {
        self.index = self.index.max(index);
        match change {
            StreamChange::Offsets { first, last_entry } => {
                (self.first, self.last_entry) = (first, last_entry);
            }
            StreamChange::Publisher { name, last } => set(&mut self.publishers, name, last),
            StreamChange::Consumer { name, offset } => match owned_link(&name) {
                Some(link) => set(&mut self.owners, link, offset),
                None => set(&mut self.consumers, name, offset),
            },
            StreamChange::Regrouped { .. } => {}
        }
    }

    /// The changes that restore it from a checkpoint, after its entries.
    pub(crate) fn into_changes(self) -> impl Iterator<Item = StreamChange> {
        let (first, last_entry) = (self.first, self.last_entry);
        let publishers =
            (self.publishers.into_iter()).map(|(name, last)| StreamChange::Publisher {
                name,
                last: Some(last),
            });
        let consumers = (self.consumers.into_iter()).map(|(name, offset)| StreamChange::Consumer {
            name,
            offset: Some(offset),
        });
        let owners =
            (self.owners.into_iter()).map(|(link, owner)| owner_change(&link, Some(owner)));
        [StreamChange::Offsets { first, last_entry }]
            .into_iter()
            .chain(publishers)
            .chain(consumers)
            .chain(owners)
    }

    /// An upper bound of its size in a checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let names = self.publishers.keys().chain(self.consumers.keys());
        let names = names.chain(self.owners.keys());
        names.map(|name| name.as_bytes().len() as u64 + 48).sum()
    }
}

/// Returns the hash that identifies a user as the owner of an offset.
pub(crate) fn owner_of(user: &Name) -> u64 {
    hash(0, user.as_bytes())
}

/// Sets or removes the owner of a link's offset.
pub(crate) fn owner_change(link: &Name, owner: Option<u64>) -> StreamChange {
    StreamChange::Consumer {
        name: Name::cut(&[OWNER_PREFIX, link.as_bytes()].concat()),
        offset: owner,
    }
}

/// The link whose owner is recorded under this name, if any.
pub(crate) fn owned_link(name: &Name) -> Option<Name> {
    let link = name.as_bytes().strip_prefix(OWNER_PREFIX)?;
    is_link_name(link).then(|| Name::cut(link))
}

fn set<T>(map: &mut BTreeMap<Name, T>, name: Name, value: Option<T>) {
    match value {
        Some(value) => map.insert(name, value),
        None => map.remove(&name),
    };
}
