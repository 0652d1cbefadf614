//! The destinations of a message: queues, streams, collections and bridges.

use menzil_core::Shard;
use menzil_core::explain::{Explanation, Miss, Reach};
use menzil_model::Name;

use super::onward::Forwarding;

pub(super) struct Route {
    pub(super) explanation: Explanation,
    /// The collections that store the message, by name.
    pub(super) collections: Vec<String>,
    /// The number of further collections, which the caller may not read.
    pub(super) hidden_collections: usize,
    /// The reached queues that are streams, sorted by name.
    pub(super) streams: Vec<Name>,
    /// The shovels, federation links and bridges that would forward the message.
    pub(super) forwarding_links: Vec<Forwarding>,
}

impl Route {
    /// Creates a route. If the message is refused, no collection stores it.
    pub(super) fn new(explanation: Explanation, mut collections: Vec<String>) -> Self {
        if explanation.refusal.is_some() {
            collections.clear();
        }
        Self {
            explanation,
            collections,
            hidden_collections: 0,
            streams: Vec::new(),
            forwarding_links: Vec::new(),
        }
    }

    pub(super) fn hide_collections(&mut self, may_read: &dyn Fn(&str) -> bool) {
        let count = self.collections.len();
        self.collections.retain(|name| may_read(name));
        self.hidden_collections = count - self.collections.len();
    }

    /// Returns whether no queue, collection or link would receive the message.
    pub(super) fn is_unroutable(&self) -> bool {
        self.explanation.is_unroutable()
            && self.collections.len() + self.hidden_collections == 0
            && self.forwarding_links.is_empty()
    }
}

pub(super) fn reached_streams(shard: &Shard, queues: &[Reach]) -> Vec<Name> {
    let names = queues.iter().map(|reach| &reach.queue);
    names
        .filter(|name| shard.stream_id(name.as_bytes()).is_some())
        .cloned()
        .collect()
}

/// Returns the routing key that would match a binding, if `misses` is a difference of one word.
pub(crate) fn corrected_key(key: &[u8], misses: &[Miss]) -> Option<Name> {
    let (place, removed_count, inserted_word) = match misses {
        [Miss::Word { place, wanted, .. }] => (place, 1, Some(wanted)),
        [Miss::WordMore { place, .. }] => (place, 1, None),
        [Miss::WordLess { place, wanted }] => (place, 0, Some(wanted)),
        _ => return None,
    };
    let mut original = Vec::new();
    if !key.is_empty() {
        original.extend(key.split(|byte| *byte == b'.'));
    }
    // `place` counts from 1.
    let index = place.checked_sub(1)?;
    let before = original.iter().copied().take(index);
    let after = original.iter().copied().skip(index + removed_count);
    let words: Vec<_> = before
        .chain(inserted_word.map(Name::as_bytes))
        .chain(after)
        .collect();
    Name::new(&words.join(&b'.'))
}
