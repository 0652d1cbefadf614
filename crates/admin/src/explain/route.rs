//! Everything that would keep a message: queues, and the collections of ingest rules.

use menzil_core::explain::{Explanation, Miss};
use menzil_model::Name;

pub(super) struct Route {
    pub(super) explanation: Explanation,
    /// The collections that store the message, by name.
    pub(super) collections: Vec<String>,
}

impl Route {
    /// A refused message is not stored.
    pub(super) fn new(explanation: Explanation, mut collections: Vec<String>) -> Self {
        if explanation.refusal.is_some() {
            collections.clear();
        }
        Self {
            explanation,
            collections,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.explanation.is_unroutable() && self.collections.is_empty()
    }
}

/// The routing key after the one change that makes it match a binding that it nearly matches.
pub(crate) fn corrected_key(key: &[u8], misses: &[Miss]) -> Option<Name> {
    let (place, removed, added) = match misses {
        [Miss::Word { place, wanted, .. }] => (place, 1, Some(wanted)),
        [Miss::WordMore { place, .. }] => (place, 1, None),
        [Miss::WordLess { place, wanted }] => (place, 0, Some(wanted)),
        _ => return None,
    };
    let words = key.split(|byte| *byte == b'.').filter(|_| !key.is_empty());
    let before = words.clone().take(place.checked_sub(1)?);
    let after = words.skip(place - 1 + removed);
    let words: Vec<_> = before
        .chain(added.map(Name::as_bytes))
        .chain(after)
        .collect();
    Name::new(&words.join(&b'.'))
}
