//! The changes of one alert name in one collection that wait for `alert_url`.
//!
//! If many changes of one device wait, its further ones are *deferred*: they are left out, and read
//! again when there is room.
//!
//! Invariant: the changes of each key are queued in their order.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::alert::Alert;
use super::key::Key;

/// The most changes in one read. Deferred changes fill the queue up to this length.
pub(super) const PAGE_CHANGES: usize = 1000;
/// No new changes are read while this many wait for the sender.
const QUEUED_MAX: usize = 2 * PAGE_CHANGES;
/// The number of waiting changes of one alert at which further ones are deferred.
const SHARE_CHANGES: usize = 100;
/// No new changes are read while this many alerts have deferred ones.
const DEFERRED_ALERTS_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct Outbox {
    /// The position up to which changes were added to `queue` or deferred.
    queued: u64,
    /// For each alert, the positions within which all its changes are deferred.
    deferred: BTreeMap<Key, Range<u64>>,
    /// The changes for `alert_url`, with their positions. Only the sender removes them.
    pub(super) queue: VecDeque<(u64, Alert)>,
}

impl Outbox {
    pub(super) fn new(queued: u64) -> Self {
        Self {
            queued,
            ..Self::default()
        }
    }

    /// Whether all changes up to the position `end` have been sent.
    pub(super) fn is_finished(&self, end: u64) -> bool {
        self.queue.is_empty() && self.deferred.is_empty() && self.queued >= end
    }

    pub(super) fn may_have_unread(&self, key: &Key, end: u64) -> bool {
        self.queued < end || self.deferred.contains_key(key)
    }

    /// Returns the position after which to read, if it is before `end` and there is room.
    pub(super) fn next_unread(&self, end: u64) -> Option<u64> {
        (self.queued < end && self.has_room()).then_some(self.queued)
    }

    /// Returns the position after which to read deferred changes, and how many have room.
    pub(super) fn next_deferred(&self) -> Option<(u64, usize)> {
        let room = self.room_for_deferred();
        (room > 0).then_some((self.first_deferred()?.saturating_sub(1), room))
    }

    fn has_room(&self) -> bool {
        self.queue.len() < QUEUED_MAX && self.deferred.len() < DEFERRED_ALERTS_MAX
    }

    fn room_for_deferred(&self) -> usize {
        PAGE_CHANGES.saturating_sub(self.queue.len())
    }

    fn first_deferred(&self) -> Option<u64> {
        self.deferred.values().map(|range| range.start).min()
    }

    /// Queues or defers the changes after `queued` and up to the position `end`.
    pub(super) fn add_new(&mut self, changes: Vec<(u64, Alert)>, end: u64) {
        let mut waiting = BTreeMap::<Key, usize>::new();
        for (_, alert) in &self.queue {
            *waiting.entry(alert.key.clone()).or_default() += 1;
        }
        for (position, alert) in changes {
            let count = waiting.entry(alert.key.clone()).or_default();
            if *count >= SHARE_CHANGES || self.deferred.contains_key(&alert.key) {
                self.deferred
                    .entry(alert.key)
                    .or_insert(position..position)
                    .end = position + 1;
            } else {
                *count += 1;
                self.queue.push_back((position, alert));
            }
        }
        self.queued = end;
    }

    /// Queues the deferred ones of the changes from [`Self::first_deferred`] to the position `end`.
    pub(super) fn add_deferred(&mut self, changes: Vec<(u64, Alert)>, end: u64) {
        for (position, alert) in changes {
            if self
                .deferred
                .get(&alert.key)
                .is_some_and(|range| range.contains(&position))
            {
                self.queue.push_back((position, alert));
            }
        }
        self.deferred.retain(|_, range| {
            range.start = range.start.max(end + 1);
            range.start < range.end
        });
    }

    /// Returns the position up to which all changes have been sent.
    pub(super) fn delivered(&self) -> u64 {
        self.queue
            .iter()
            .map(|(position, _)| *position)
            .chain(self.first_deferred())
            .map(|position| position.saturating_sub(1))
            .fold(self.queued, u64::min)
    }
}
