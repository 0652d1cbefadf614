//! Read-ahead for entries near the head whose messages are not in memory.
//!
//! A backlog is read in batches, called runs. The next run is requested when half of the last one
//! has been delivered, so that a steady consumer never waits for the disk.

use std::sync::Arc;

use menzil_model::{Message, Sequence};

use super::Index;
use crate::api::Wanted;
use crate::queue::item::{Held, Item};

/// The load state of an entry's message.
pub(crate) enum Body {
    /// In memory.
    Here,
    /// Being read from disk.
    Asked,
    /// Only on disk.
    Away,
}

/// The progress of read-ahead.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fetching {
    /// The number of reads in progress.
    underway: u32,
    /// The number of messages in the last read; 0 if nothing was read recently.
    run: u64,
    /// The number of messages that were read but not yet delivered.
    left: u64,
}

impl Fetching {
    /// Records a delivery.
    pub(super) fn used(&mut self) {
        self.left = self.left.saturating_sub(1);
    }

    /// Records that the messages read ahead were evicted.
    pub(super) fn forget(&mut self) {
        self.left = 0;
    }
}

/// The limits of one read batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunMax {
    pub(crate) messages: usize,
    pub(crate) bytes: u64,
    /// Entries at or above this sequence are not read.
    pub(crate) below: Sequence,
}

/// A read request under construction.
pub(super) struct Asking {
    pub(super) wanted: Vec<Wanted>,
    room: u64,
}

impl Asking {
    pub(super) fn of(max: RunMax) -> Self {
        Self {
            wanted: Vec::new(),
            room: max.bytes,
        }
    }

    /// Adds the entry's message to the request, unless it is in memory or already requested.
    /// Returns false if the request is full.
    pub(super) fn ask(&mut self, held: &mut Held) -> bool {
        if held.content.is_some() || held.asked {
            return true;
        }
        let bytes = held.item.extent.total_bytes;
        if bytes > self.room && !self.wanted.is_empty() {
            return false;
        }
        self.room = self.room.saturating_sub(bytes);
        held.asked = true;
        self.wanted.push(held.item.wanted());
        true
    }
}

impl Index {
    /// Returns the next entry to deliver and the load state of its message.
    #[inline]
    pub(crate) fn next(&self) -> Option<(&Item, Body)> {
        let held = self.next_held()?;
        let body = match &held.content {
            Some(_) => Body::Here,
            None if held.asked => Body::Asked,
            None => Body::Away,
        };
        Some((&held.item, body))
    }

    /// Iterates over the next entries to deliver, as long as their messages are in memory.
    pub(crate) fn here(&self) -> impl Iterator<Item = &Item> {
        let mut front = self.head.iter().peekable();
        let mut returned = self.returned.values().peekable();
        let next = std::iter::from_fn(move || match (front.peek(), returned.peek()) {
            (Some(f), Some(r)) if r.sequence() < f.sequence() => returned.next(),
            (Some(_), _) => front.next(),
            (None, _) => returned.next(),
        });
        let here = next.take_while(|held| held.content.is_some());
        here.map(|held| &held.item)
    }

    /// Whether a read is in progress.
    pub(crate) fn is_reading(&self) -> bool {
        self.fetching.underway > 0
    }

    /// Whether the next read batch should be requested.
    pub(crate) fn runs_low(&self) -> bool {
        self.fetching.run > 0 && self.fetching.underway == 0 && self.is_half_used()
    }

    /// Records a read that is separate from the head's read-ahead.
    pub(super) fn note_asked(&mut self, wanted: &[Wanted]) {
        self.fetching.underway += u32::from(!wanted.is_empty());
    }

    fn is_half_used(&self) -> bool {
        self.fetching.left <= self.fetching.run / 2
    }

    /// Returns the next messages that are not in memory, in order, and marks them as requested.
    pub(crate) fn ask(&mut self, max: RunMax) -> Vec<Wanted> {
        let ahead = usize::try_from(self.fetching.left).unwrap_or(usize::MAX);
        self.open_pages(ahead.saturating_add(max.messages));
        let mut request = Asking::of(max);
        request.wanted.reserve(self.head.len().min(max.messages));
        let mut front = self.head.iter_mut().peekable();
        let mut returned = self.returned.values_mut().peekable();
        loop {
            let is_returned = match (front.peek(), returned.peek()) {
                (Some(f), Some(r)) => r.sequence() < f.sequence(),
                (front, _) => front.is_none(),
            };
            let next = if is_returned {
                returned.next()
            } else {
                front.next()
            };
            let Some(held) = next.filter(|_| request.wanted.len() < max.messages) else {
                break;
            };
            if held.sequence() >= max.below {
                break;
            }
            if !request.ask(held) {
                break;
            }
        }
        let wanted = request.wanted;
        self.fetching.underway += u32::from(!wanted.is_empty());
        self.fetching.run = wanted.len() as u64;
        wanted
    }

    /// Unpacks pages, and a packed tail, until the head has `count` entries. The head stays within
    /// two read batches plus one page.
    fn open_pages(&mut self, count: usize) {
        let most = 2 * self.page_entries().max(super::between::HEAD_ENTRIES);
        while self.head.len() < count.min(most) {
            let Some(page) = self.pages.pop_front() else {
                self.open_tail();
                return;
            };
            page.open_behind(&mut self.head, self.durable);
            if let Some(later) = self.pages.get(super::PAGES_AHEAD) {
                later.announce();
            }
        }
    }

    /// Records that a read completed.
    pub(crate) fn answered(&mut self) {
        self.fetching.underway = self.fetching.underway.saturating_sub(1);
    }

    /// Attaches a fetched message to its entry. Returns false if no entry waits for it any more.
    pub(crate) fn provide(&mut self, sequence: Sequence, content: Option<Arc<Message>>) -> bool {
        let held = match self.returned.get_mut(&sequence) {
            Some(held) => Some(held),
            None => find(&mut self.head, sequence),
        };
        let Some(held) = held.filter(|held| held.asked) else {
            return self.provide_dying(sequence, content);
        };
        held.asked = false;
        if content.is_some() && held.content.is_none() {
            held.content = content;
            self.content_bytes += held.held_bytes();
            self.fetching.left += 1;
        }
        true
    }
}

pub(super) fn find(
    list: &mut std::collections::VecDeque<Held>,
    sequence: Sequence,
) -> Option<&mut Held> {
    let first = list.front()?.sequence();
    // If there are no gaps, the index is the difference between the sequences.
    let likely = usize::try_from(sequence.0.checked_sub(first.0)?).ok()?;
    let at = match list.get(likely) {
        Some(held) if held.sequence() == sequence => likely,
        _ => list.binary_search_by_key(&sequence, Held::sequence).ok()?,
    };
    list.get_mut(at)
}
