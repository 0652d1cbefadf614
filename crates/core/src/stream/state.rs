//! The durable state that a stream has in addition to its entries.

use std::collections::BTreeMap;

use menzil_model::Name;
use menzil_model::fact::{LastPublish, StreamChange};

/// Named publishers, and named consumers, that one stream remembers.
pub(crate) const NAMES_MAX: usize = 10_000;

/// The stored offset of a consumer that resumes at offset 0. It is not shown to clients.
pub(crate) const BEFORE_FIRST: u64 = u64::MAX;

/// See the module.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    /// The first retained offset. It is inside the oldest entry if a truncation ended there.
    pub(crate) first: u64,
    /// The first offset of the newest entry.
    pub(crate) last_entry: u64,
    pub(crate) publishers: BTreeMap<Name, LastPublish>,
    /// The last offset that each named consumer has processed.
    pub(crate) consumers: BTreeMap<Name, u64>,
    /// The journal index of the last change, for which replies about the stream wait.
    pub(crate) index: u64,
    /// That of the last entries that name earlier records, for which deliveries wait.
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
            StreamChange::Consumer { name, offset } => set(&mut self.consumers, name, offset),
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
        [StreamChange::Offsets { first, last_entry }]
            .into_iter()
            .chain(publishers)
            .chain(consumers)
    }

    /// An upper bound of its size in a checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let names = self.publishers.keys().chain(self.consumers.keys());
        names.map(|name| name.as_bytes().len() as u64 + 48).sum()
    }
}

fn set<T>(map: &mut BTreeMap<Name, T>, name: Name, value: Option<T>) {
    match value {
        Some(value) => map.insert(name, value),
        None => map.remove(&name),
    };
}
