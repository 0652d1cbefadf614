//! Keeps the alerts that the receiver has refused apart from the others.
//!
//! A response does not say which alert was refused. The alerts of such a request are therefore
//! retried in ever smaller requests, and one that is refused by itself moves behind the others.
//!
//! Invariant: only keys are kept here, so no start or end is dropped, or reordered within its key.

use std::collections::BTreeSet;

use super::alert::Alert;
use super::key::Key;

const KEYS_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct Refusals {
    /// The keys, in the order in which they are retried.
    keys: Vec<Key>,
    /// The most starts and ends in the next retry.
    count_max: usize,
}

/// The alerts that a request may take.
pub(super) struct Filter<'a> {
    keys: BTreeSet<&'a Key>,
    is_retry: bool,
    pub(super) count_max: usize,
}

impl Refusals {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Selects the next refused alerts for a retry, or else those that have not been refused.
    pub(super) fn filter(&self, is_retry: bool) -> Filter<'_> {
        let count_max = if is_retry { self.count_max } else { usize::MAX };
        Filter {
            keys: self.keys.iter().take(count_max).collect(),
            is_retry,
            count_max,
        }
    }

    pub(super) fn record_refusal(&mut self, alerts: &[Alert], is_retry: bool) {
        if is_retry || self.is_empty() {
            self.count_max = alerts.len().div_ceil(2);
        }
        let keys = keys_of(alerts);
        if !is_retry || keys.len() == 1 {
            self.keys.retain(|key| !keys.contains(key));
            self.keys.extend(keys.into_iter().cloned());
            self.keys.truncate(KEYS_MAX);
        }
    }

    pub(super) fn record_accepted_retry(&mut self, alerts: &[Alert]) {
        let keys = keys_of(alerts);
        self.keys.retain(|key| !keys.contains(key));
        self.count_max = (self.count_max * 2).min(KEYS_MAX);
    }

    /// Forgets the keys of a retry that found nothing to send, for example because of a silence.
    pub(super) fn record_empty_retry(&mut self) {
        self.keys.drain(..self.count_max.min(self.keys.len()));
        self.count_max = (self.count_max * 2).min(KEYS_MAX);
    }
}

impl Filter<'_> {
    pub(super) fn accepts(&self, alert: &Alert) -> bool {
        self.keys.contains(&alert.key) == self.is_retry
    }
}

fn keys_of(alerts: &[Alert]) -> BTreeSet<&Key> {
    alerts.iter().map(|alert| &alert.key).collect()
}
