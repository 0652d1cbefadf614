//! Records which shovels and federation links hold each source queue.
//!
//! ```text
//! key := queue link     of a `Catalogued` fact in the section "link-hold", in decimal
//! ```
//! A link is identified by a hash of the name that its consumer sends.
//!
//! A *hold* keeps the queue that a link reads from expiring or being auto-deleted while the link is
//! disconnected.

use std::collections::BTreeMap;

use menzil_model::{Fact, Name, QueueId};

use super::{HoldStorage, key_of_queue, queue_of_key};

const SECTION: &str = "link-hold";

/// The maximum number of links that have their own hold on one queue.
const LINKS_MAX: usize = 1024;
/// The identifier of the hold that all links beyond [`LINKS_MAX`] share. Deleting a link does not
/// end this hold, because other links may depend on it.
pub(super) const OVERFLOW_HOLDER_ID: u64 = 0;

/// The holds that links have on their source queues.
#[derive(Debug, Default)]
pub(super) struct LinkHolds {
    /// For each queue and link, where the hold is recorded.
    by_queue: BTreeMap<QueueId, BTreeMap<u64, HoldStorage>>,
}

impl LinkHolds {
    pub(super) fn is_held(&self, id: QueueId) -> bool {
        self.by_queue.contains_key(&id)
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.by_queue.keys().copied()
    }

    pub(super) fn links_holding(&self, id: QueueId) -> Vec<u64> {
        self.by_queue
            .get(&id)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .copied()
            .collect()
    }

    /// Returns where the link's hold is recorded, or `None` if the link does not hold the queue.
    pub(super) fn storage_of(&self, id: QueueId, link: u64) -> Option<HoldStorage> {
        self.by_queue.get(&id)?.get(&link).copied()
    }

    /// Returns the identifier under which a link's hold is recorded. This is the link's own
    /// identifier, or [`OVERFLOW_HOLDER_ID`] if the queue already has too many holds.
    pub(super) fn holder_id(&self, id: QueueId, link: u64) -> u64 {
        match self.by_queue.get(&id) {
            Some(links) if links.len() >= LINKS_MAX && !links.contains_key(&link) => {
                OVERFLOW_HOLDER_ID
            }
            _ => link,
        }
    }

    pub(super) fn insert(&mut self, id: QueueId, link: u64, storage: HoldStorage) {
        self.by_queue.entry(id).or_default().insert(link, storage);
    }

    pub(super) fn remove_queue(&mut self, id: QueueId) {
        self.by_queue.remove(&id);
    }

    /// Applies a metadata fact, if it concerns the hold of a link.
    pub(super) fn apply(&mut self, section: &Name, key: &[Name], value: Option<&[u8]>) {
        if section.as_bytes() != SECTION.as_bytes() {
            return;
        }
        let link = key
            .get(1)
            .and_then(|link| link.to_string().parse::<u64>().ok());
        let (Some(id), Some(link)) = (queue_of_key(key), link) else {
            return;
        };
        if value.is_some() {
            self.insert(id, link, HoldStorage::Journal);
        } else if let Some(links) = self.by_queue.get_mut(&id) {
            links.remove(&link);
            if links.is_empty() {
                self.remove_queue(id);
            }
        }
    }

    /// Returns the facts for the holds that are recorded in `storage`.
    pub(super) fn facts(&self, storage: HoldStorage) -> Vec<Fact> {
        let mut facts = Vec::new();
        for (id, links) in &self.by_queue {
            let selected = links
                .iter()
                .filter(|(_, recorded_in)| **recorded_in == storage);
            facts.extend(selected.map(|(link, _)| link_hold_started_fact(*id, *link)));
        }
        facts
    }
}

pub(super) fn link_hold_started_fact(id: QueueId, link: u64) -> Fact {
    link_hold_fact(id, link, Some("true".into()))
}

pub(super) fn link_hold_ended_fact(id: QueueId, link: u64) -> Fact {
    link_hold_fact(id, link, None)
}

fn link_hold_fact(id: QueueId, link: u64, value: Option<bytes::Bytes>) -> Fact {
    let mut key = key_of_queue(id);
    key.push(Name::truncated_from(link.to_string().as_bytes()));
    Fact::Catalogued {
        section: Name::from(SECTION),
        key,
        value,
    }
}
