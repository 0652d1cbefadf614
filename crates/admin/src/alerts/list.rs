//! The response of `GET /api/alerts`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::alert::{Alert, READING};
use super::silences::Silence;

/// The most findings in a list, and the most alerts on readings.
pub(crate) const LISTED_MAX: usize = 1000;

/// The current alerts and silences.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AlertList {
    /// The alerts that are firing: the serious ones first, and then the newest first.
    pub(crate) alerts: Vec<Alert>,
    /// The number of alerts that are not listed.
    pub(crate) omitted: usize,
    /// Sentences that say which alerts cannot be read now.
    pub(crate) errors: Vec<String>,
    /// Whether every node that has answered has `alert_url`, or knows a node that has it.
    pub(crate) has_url: bool,
    pub(crate) silences: Vec<Silence>,
}

impl AlertList {
    /// Adds the list of another node. Every node has the same silences.
    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.alerts.extend(other.alerts);
        // Two nodes can list an alert for a moment after a leader has moved.
        let mut keys = BTreeSet::new();
        self.alerts.retain(|alert| keys.insert(alert.key.clone()));
        self.omitted += other.omitted;
        self.errors.extend(other.errors);
        self.errors.sort();
        self.errors.dedup();
        self.has_url &= other.has_url;
        self.sort_and_limit();
        self
    }

    pub(crate) fn sort_and_limit(&mut self) {
        self.alerts
            .sort_by_key(|alert| (alert.severity, Reverse(alert.since)));
        let count_before = self.alerts.len();
        let mut readings = 0;
        let mut findings = 0;
        self.alerts.retain(|alert| {
            let count = if alert.kind == READING {
                &mut readings
            } else {
                &mut findings
            };
            *count += 1;
            *count <= LISTED_MAX
        });
        self.omitted += count_before - self.alerts.len();
    }
}
