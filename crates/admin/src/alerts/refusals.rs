//! Keeps the alerts of failed requests apart from the others.
//!
//! No failure shows whether the receiver or one alert is at fault. The alerts of a failed request
//! form a *group*, which is split whenever it fails by itself. After a retry succeeds, all groups
//! are tried together, so that a receiver catches up quickly after an outage.
//!
//! Invariant: only keys are kept here, so no start or end is dropped, or reordered within its key.

use std::collections::BTreeSet;

use super::alert::Alert;
use super::key::Key;

#[derive(Default)]
pub(super) struct Refusals {
    /// The groups, in the order of their last attempts.
    groups: Vec<Group>,
    /// The number of consecutive retries that have failed.
    failed_retries: usize,
}

struct Group {
    /// The keys, in ascending order.
    keys: Vec<Key>,
    failures: usize,
}

impl Refusals {
    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn keys(&self) -> BTreeSet<&Key> {
        self.groups.iter().flat_map(|group| &group.keys).collect()
    }

    pub(super) fn next_retry(&self) -> BTreeSet<&Key> {
        self.selected()
            .and_then(|index| self.groups.get(index))
            .map_or_else(|| self.keys(), |group| group.keys.iter().collect())
    }

    /// Returns the group of the next retry, or `None` for all. The group that has waited longest
    /// alternates with the one that is most likely to be accepted.
    fn selected(&self) -> Option<usize> {
        if self.failed_retries == 0 && self.groups.len() > 1 {
            return None;
        }
        let mut groups = self.groups.iter().enumerate();
        let selected = if self.failed_retries.is_multiple_of(2) {
            groups.next()
        } else {
            groups.min_by_key(|(_, group)| (group.failures, group.keys.len()))
        };
        selected.map(|(index, _)| index)
    }

    pub(super) fn record_first_failure(&mut self, alerts: &[Alert]) {
        let keys = keys_of(alerts).into_iter().cloned().collect();
        self.push(keys, 1);
    }

    pub(super) fn record_failed_retry(&mut self) {
        if let Some(index) = self.selected() {
            let Group { mut keys, failures } = self.groups.remove(index);
            let rest = keys.split_off(split_index(&keys));
            self.push(keys, failures + 1);
            self.push(rest, failures + 1);
        }
        self.failed_retries += 1;
    }

    pub(super) fn record_accepted_retry(&mut self, alerts: &[Alert]) {
        let accepted = keys_of(alerts);
        self.groups.retain_mut(|group| {
            group.keys.retain(|key| !accepted.contains(key));
            !group.keys.is_empty()
        });
        self.failed_retries = 0;
    }

    /// Forgets the keys of a retry that found nothing to send, for example because of a silence.
    pub(super) fn record_empty_retry(&mut self) {
        match self.selected() {
            Some(index) => drop(self.groups.remove(index)),
            None => self.groups.clear(),
        }
    }

    fn push(&mut self, keys: Vec<Key>, failures: usize) {
        if !keys.is_empty() {
            self.groups.push(Group { keys, failures });
        }
    }
}

/// Splits between the least related keys, because a receiver tends to refuse related alerts. Of
/// equal places, it takes the one nearest to the middle.
fn split_index(keys: &[Key]) -> usize {
    (1_usize..)
        .zip(keys.iter().zip(keys.iter().skip(1)))
        .min_by_key(|(index, (left, right))| {
            let shared = left
                .prefixes()
                .zip(right.prefixes())
                .filter(|(a, b)| a == b);
            (shared.count(), index.abs_diff(keys.len() / 2))
        })
        .map_or(0, |(index, _)| index)
}

fn keys_of(alerts: &[Alert]) -> BTreeSet<&Key> {
    alerts.iter().map(|alert| &alert.key).collect()
}
