//! Entries that are held as unacknowledged, without a consumer, until they move to another queue.

use std::sync::Arc;

use menzil_model::fact::Range;
use menzil_model::{Message, Sequence};

use super::fetch::Asking;
use super::{Gone, Index, RunMax};
use crate::api::Wanted;
use crate::queue::item::{Held, Item};
use crate::queue::page::Page;

/// Collects removed ready entries, with their messages if those were in memory.
struct Taken {
    durable: bool,
    entries: Vec<Held>,
}

impl Gone for Taken {
    fn entry(&mut self, item: &Item) {
        self.entries.push(Held::new(*item, None));
    }

    fn held(&mut self, held: &Held) {
        self.entries.push(held.clone());
    }

    fn page(&mut self, page: Page) {
        self.entries.extend(page.open(self.durable));
    }
}

/// The load state of the message of an entry that waits to be moved.
pub(crate) enum Remains {
    /// In memory.
    Here(Arc<Message>),
    /// Being read from disk.
    Asked,
    /// Only on disk.
    Away,
    /// The entry no longer exists.
    Gone,
}

impl Index {
    /// Marks the entries in `ranges` as unacknowledged, without a consumer. They must be ready,
    /// except during recovery. Returns the sequences found, in order.
    pub(crate) fn take_to_die(&mut self, ranges: &[Range]) -> Vec<Sequence> {
        let mut taken = Taken {
            durable: self.durable,
            entries: Vec::new(),
        };
        self.remove_ranges(ranges, &mut taken);
        let mut sequences: Vec<Sequence> = taken.entries.iter().map(Held::sequence).collect();
        sequences.sort_unstable();
        for held in taken.entries {
            self.content_bytes += held.held_bytes();
            self.transient_bytes += held.item.transient_bytes();
            self.unsettled.insert(held);
        }
        sequences
    }

    /// Returns the load state of the message of an entry that waits to be moved.
    pub(crate) fn remains(&self, sequence: Sequence) -> Remains {
        match self.unsettled.get(sequence) {
            None => Remains::Gone,
            Some(held) => match &held.content {
                Some(message) => Remains::Here(Arc::clone(message)),
                None if held.asked => Remains::Asked,
                None => Remains::Away,
            },
        }
    }

    /// Like [`Index::ask`], for entries that wait to be moved.
    pub(crate) fn ask_dying(
        &mut self,
        dying: impl Iterator<Item = Sequence>,
        max: RunMax,
    ) -> Vec<Wanted> {
        let mut request = Asking::of(max);
        for sequence in dying.take(max.messages) {
            let Some(held) = self.unsettled.get_mut(sequence) else {
                continue;
            };
            if !request.ask(held) {
                break;
            }
        }
        self.note_asked(&request.wanted);
        request.wanted
    }

    /// Attaches a fetched message to an entry that waits to be moved.
    pub(super) fn provide_dying(
        &mut self,
        sequence: Sequence,
        content: Option<Arc<Message>>,
    ) -> bool {
        let held = self.unsettled.get_mut(sequence);
        let Some(held) = held.filter(|held| held.asked) else {
            return false;
        };
        held.asked = false;
        if content.is_some() && held.content.is_none() {
            held.content = content;
            self.content_bytes += held.held_bytes();
        }
        true
    }

    /// Evicts the message of an entry that waits to be moved, if it can be read again.
    pub(crate) fn strip_dying(&mut self, sequence: Sequence) {
        if let Some(held) = self.unsettled.get_mut(sequence) {
            self.content_bytes -= held.strip();
        }
    }
}
