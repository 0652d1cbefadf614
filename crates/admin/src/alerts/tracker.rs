//! Turns consecutive sets of findings into starts and ends, and remembers which were delivered.
//!
//! Invariant: an alert ends only when its absence is known. The tracker has no I/O and no clock.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::alert::{Alert, Status};
use super::key::Key;
use super::silences::Silences;

/// How long a finding must be absent before its alert ends. This spans two examinations.
pub(super) const ABSENCE_MS: u64 = 8000;
/// The most alerts that have ended before their start was delivered.
const UNDELIVERED_MAX: usize = 1000;

#[derive(Default)]
pub(super) struct Tracker {
    pub(super) entries: BTreeMap<Key, Entry>,
    /// The unsent alerts that the catalog lacks, and for which this node is not responsible.
    pub(super) transferred: BTreeMap<Key, Entry>,
    /// The objects of each summary in the last report, the newest first.
    summarized: BTreeMap<Key, Vec<String>>,
}

/// An alert and its delivery, as the catalog stores it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) alert: Alert,
    /// The last status that the receiver has accepted.
    delivered: Option<Status>,
    /// The alert does not end before this time.
    #[serde(skip)]
    pub(super) held_until_ms: u64,
    /// False for an inherited alert, until the doctor finds its problem again.
    #[serde(skip)]
    pub(super) is_observed: bool,
    /// Whether the end of an earlier occurrence was still waiting when this one began.
    #[serde(skip)]
    has_unsent_end: bool,
}

impl Tracker {
    pub(super) fn firing(&self) -> impl Iterator<Item = &Alert> {
        self.entries
            .values()
            .map(|entry| &entry.alert)
            .filter(|alert| alert.is_firing())
    }

    /// Returns the alerts whose problem is known to exist, and whose start does not wait.
    pub(super) fn delivered_starts(&self) -> impl Iterator<Item = &Alert> {
        self.entries
            .values()
            .filter(|entry| entry.is_observed && entry.delivered == Some(Status::Firing))
            .map(|entry| &entry.alert)
            .filter(|alert| alert.is_firing())
    }

    pub(super) fn is_firing(&self, key: &Key) -> bool {
        self.entries
            .get(key)
            .is_some_and(|entry| entry.alert.is_firing())
    }

    /// Whether an alert is firing, or its end waits to be sent.
    pub(super) fn will_end(&self, key: &Key) -> bool {
        self.entries
            .get(key)
            .is_some_and(|entry| !entry.is_finished())
    }

    /// Records a finding that exists now. Returns the alert if it starts or becomes serious.
    pub(super) fn observe(&mut self, mut alert: Alert, now_ms: u64) -> Option<Alert> {
        let mut delivered = None;
        let mut is_news = true;
        if let Some(old) = self.entries.get(&alert.key)
            && old.alert.is_firing()
        {
            alert.since = old.alert.since;
            // `Serious` sorts first. It is kept, so that a changing severity is reported once.
            alert.severity = alert.severity.min(old.alert.severity);
            if alert.severity == old.alert.severity {
                is_news = false;
                delivered = old.delivered;
            }
        }
        let news = is_news.then(|| alert.clone());
        let has_unsent_end = self.entries.get(&alert.key).is_some_and(|old| {
            old.has_unsent_end || (!old.alert.is_firing() && !old.is_finished())
        });
        let entry = Entry {
            alert,
            delivered,
            held_until_ms: now_ms + ABSENCE_MS,
            is_observed: true,
            has_unsent_end,
        };
        self.entries.insert(entry.alert.key.clone(), entry);
        news
    }

    /// Records the objects that have no alert of their own, each set with an alert of its kind.
    /// Returns the summaries that start, become serious or have a new object.
    pub(super) fn summarize(
        &mut self,
        groups: impl Iterator<Item = (Alert, BTreeSet<String>)>,
        now_ms: u64,
    ) -> Vec<Alert> {
        let mut previous = std::mem::take(&mut self.summarized);
        let mut changes = Vec::new();
        for (example, mut objects) in groups.filter(|(_, objects)| !objects.is_empty()) {
            let key = example.summary_of_others(&[]).key;
            let mut known = previous.remove(&key).unwrap_or_default();
            known.retain(|object| objects.remove(object));
            let has_new_object = !objects.is_empty();
            let objects: Vec<_> = objects.into_iter().chain(known).collect();
            let mut change = self.observe(example.summary_of_others(&objects), now_ms);
            if has_new_object && let Some(entry) = self.entries.get_mut(&key) {
                entry.delivered = None;
                change = Some(entry.alert.clone());
            }
            changes.extend(change);
            self.summarized.insert(key, objects);
        }
        changes
    }

    /// Ends and returns the alerts that have not been observed for long enough.
    pub(super) fn resolve(
        &mut self,
        now_ms: u64,
        is_unknown: impl Fn(&Alert) -> bool,
    ) -> Vec<Alert> {
        let mut resolved = Vec::new();
        for entry in self.entries.values_mut() {
            let alert = &mut entry.alert;
            if alert.is_firing() && entry.held_until_ms <= now_ms && !is_unknown(alert) {
                alert.status = Status::Resolved;
                alert.ended = Some(now_ms);
                resolved.push(alert.clone());
            }
        }
        resolved
    }

    /// Gives up the oldest alerts beyond [`UNDELIVERED_MAX`], and returns their number.
    pub(super) fn limit_undelivered(&mut self) -> usize {
        let mut waiting: Vec<_> = self
            .entries
            .values_mut()
            .filter(|entry| !entry.alert.is_firing() && entry.delivered.is_none())
            .collect();
        waiting.sort_by_key(|entry| entry.alert.ended);
        waiting.truncate(waiting.len().saturating_sub(UNDELIVERED_MAX));
        for entry in &mut waiting {
            entry.delivered = Some(Status::Resolved);
        }
        waiting.len()
    }

    /// Returns the starts and ends to send, the serious ones first.
    pub(super) fn pending(&mut self, silences: &Silences) -> Vec<Alert> {
        let mut pending = Vec::new();
        for entry in self.entries.values_mut().filter(|entry| entry.is_for_url()) {
            let alert = &entry.alert;
            if silences.mutes(alert) && (alert.is_firing() || !entry.has_unsent_end) {
                // An alert that outlasts its silence is sent again.
                entry.delivered = (!alert.is_firing()).then_some(Status::Resolved);
                continue;
            }
            if entry.delivered.is_none()
                && (entry.has_unsent_end
                    || !silences.began_before(&alert.key, alert.ended.unwrap_or(u64::MAX)))
            {
                pending.push(Alert {
                    status: Status::Firing,
                    ..alert.clone()
                });
            }
            if !alert.is_firing() && !entry.is_finished() {
                pending.push(alert.clone());
            }
        }
        pending.sort_by_key(|alert| alert.severity);
        pending
    }

    /// Records a delivery, unless the alert has started again during the request, or is a summary
    /// that has changed.
    pub(super) fn confirm(&mut self, sent: &Alert) {
        if let Some(entry) = self.entries.get_mut(&sent.key)
            && entry.alert.since == sent.since
            && entry.alert.severity == sent.severity
            && (!sent.is_summary() || entry.alert.text == sent.text)
        {
            entry.delivered = Some(sent.status);
            entry.has_unsent_end = false;
        }
    }
}

impl Entry {
    /// A failure of `alert_url` is not sent to it, because it would arrive only after its end.
    pub(super) fn is_for_url(&self) -> bool {
        self.alert.kind != "alert_delivery" || self.alert.object != "alert_url"
    }

    pub(super) fn has_unsent_start(&self) -> bool {
        self.is_for_url() && self.delivered.is_none()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.delivered == Some(Status::Resolved)
    }

    /// Compares two versions of an entry, except for their texts, which change all the time.
    pub(super) fn has_same_state(&self, other: &Self) -> bool {
        self.delivered == other.delivered
            && self.alert.status == other.alert.status
            && self.alert.severity == other.alert.severity
            && self.alert.since == other.alert.since
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Finding, Kind};

    fn observe(tracker: &mut Tracker, now_ms: u64, is_serious: bool) -> Option<Alert> {
        let finding = Finding::new(Kind::LowLimit, "limit", String::new(), String::new());
        tracker.observe(
            Alert::from_finding(&finding.serious_if(is_serious), now_ms),
            now_ms,
        )
    }

    fn deliver(tracker: &mut Tracker) -> Vec<Status> {
        let pending = tracker.pending(&Silences::default());
        for alert in &pending {
            tracker.confirm(alert);
        }
        pending.iter().map(|alert| alert.status).collect()
    }

    #[test]
    fn a_short_or_uncertain_absence_ends_nothing() {
        let mut tracker = Tracker::default();
        observe(&mut tracker, 0, false);
        assert!(tracker.resolve(5000, |_| false).is_empty());
        assert!(tracker.resolve(10_000, |_| true).is_empty());
        assert_eq!(tracker.resolve(10_000, |_| false).len(), 1);
        assert_eq!(deliver(&mut tracker), [Status::Firing, Status::Resolved]);
        assert!(deliver(&mut tracker).is_empty());
    }

    #[test]
    fn a_rise_in_severity_is_sent_once() {
        let mut tracker = Tracker::default();
        for (is_serious, count) in [(false, 1), (false, 0), (true, 1), (false, 0), (true, 0)] {
            observe(&mut tracker, 0, is_serious);
            assert_eq!(deliver(&mut tracker).len(), count);
        }
    }

    #[test]
    fn a_start_during_the_request_for_an_end_is_sent() {
        let mut tracker = Tracker::default();
        observe(&mut tracker, 0, false);
        let end = tracker.resolve(10_000, |_| false).pop().unwrap();
        observe(&mut tracker, 15_000, false);
        tracker.confirm(&end);
        assert_eq!(deliver(&mut tracker), [Status::Firing]);
    }
}
