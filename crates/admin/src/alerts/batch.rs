//! Selects the starts and ends of one request.
//!
//! Its *sources* are the findings, the corrections of each alert name, and each outbox of each feed.
//! A batch takes from them in turn, so that a storm in one does not delay the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use menzil_node::driver::Node;

use super::Alerts;
use super::alert::Alert;
use super::feeds::Feed;
use super::findings::{has_current_catalog, is_responsible};
use super::key::{Key, Scope};
use super::silences::Silences;

/// A source that has this many changes in a request has a storm.
const STORM_CHANGES: usize = 20;

#[derive(Default)]
pub(super) struct Batch {
    pub(super) alerts: Vec<Alert>,
    pub(super) bytes: usize,
    sources: Vec<Source>,
}

struct Source {
    origin: Origin,
    /// The indexes of the changes that have not been considered.
    remaining: Range<usize>,
    /// The ascending indexes of the changes that the batch has.
    taken: Vec<usize>,
}

enum Origin {
    Findings(Vec<Alert>),
    Corrections(Vec<Alert>),
    Outbox { feed: Arc<Feed>, name: String },
}

impl Batch {
    /// Takes changes of the wanted alerts. `turn` selects the first source.
    pub(super) fn collect(
        alerts: &Alerts,
        node: &Node,
        is_wanted: &dyn Fn(&Key) -> bool,
        bytes_max: usize,
        turn: usize,
    ) -> Self {
        let silences = Silences::read(node);
        let mut sources = sources(alerts, &silences);
        let changed: BTreeSet<_> = sources.iter().flat_map(Source::keys).collect();
        let corrections = alerts.ledger.corrections(node, &silences, &changed);
        sources.extend(correction_sources(&corrections));
        sources.retain(|source| !source.remaining.is_empty());
        let first = turn.checked_rem(sources.len()).unwrap_or(0);
        sources.rotate_left(first);

        let mut batch = Self::default();
        while sources.iter().any(|source| !source.remaining.is_empty()) && batch.bytes < bytes_max {
            for source in &mut sources {
                let has_corrections = matches!(source.origin, Origin::Corrections(_));
                if batch.bytes < bytes_max
                    && let Some(alert) = source.take(|key| {
                        is_wanted(key)
                            && (has_corrections || !corrections.contains_key(key))
                            && may_send(node, key)
                    })
                {
                    batch.bytes += serde_json::to_vec(&alert).map_or(0, |json| json.len());
                    batch.alerts.push(alert);
                }
            }
        }
        sources.retain(|source| !source.taken.is_empty());
        Self { sources, ..batch }
    }

    pub(super) fn has_only_storms(&self) -> bool {
        self.sources
            .iter()
            .all(|source| source.taken.len() >= STORM_CHANGES)
    }

    /// Records that the receiver has accepted the batch.
    pub(super) fn confirm(&self, alerts: &Alerts, node: &Node) {
        alerts.ledger.confirm(node, &self.alerts);
        for Source { origin, taken, .. } in &self.sources {
            match origin {
                Origin::Findings(findings) => {
                    let mut tracker = alerts.tracker.lock();
                    for alert in taken.iter().filter_map(|index| findings.get(*index)) {
                        tracker.confirm(alert);
                    }
                    alerts.store_wakeup.notify_one();
                }
                Origin::Corrections(_) => {
                    let feeds = alerts.feeds.lock().clone();
                    for feed in feeds {
                        feed.state.lock().confirm_starts(&self.alerts);
                    }
                }
                Origin::Outbox { feed, name } => {
                    if let Some(outbox) = feed.state.lock().outboxes.get_mut(name) {
                        for index in taken.iter().rev() {
                            outbox.queue.remove(*index);
                        }
                    }
                }
            }
        }
    }
}

/// A node without a current catalog may have lost a leadership without knowing it.
fn may_send(node: &Node, key: &Key) -> bool {
    match key.scope() {
        Scope::Node(_) => is_responsible(node, key),
        // Only the last leader has the remaining changes of a deleted virtual host.
        Scope::Vhost(name) if !node.has_vhost(name.as_bytes()) => true,
        Scope::Vhost(_) | Scope::Cluster => is_responsible(node, key) && has_current_catalog(node),
    }
}

/// Returns the findings and the outboxes, without the changes that silences withhold.
fn sources(alerts: &Alerts, silences: &Silences) -> Vec<Source> {
    let findings = alerts.tracker.lock().pending(silences);
    let mut sources = vec![Source::new(findings.len(), Origin::Findings(findings))];
    let feeds = alerts.feeds.lock().clone();
    for feed in &feeds {
        let mut state = feed.state.lock();
        state.remove_silenced(silences);
        for (name, outbox) in &state.outboxes {
            let origin = Origin::Outbox {
                feed: Arc::clone(feed),
                name: name.clone(),
            };
            // A change that is queued later could be silenced, so it is not taken.
            sources.push(Source::new(outbox.queue.len(), origin));
        }
    }
    sources
}

fn correction_sources(corrections: &BTreeMap<Key, Alert>) -> Vec<Source> {
    let mut groups = BTreeMap::<_, Vec<Alert>>::new();
    for alert in corrections.values() {
        let name = alert.details.name.as_ref();
        let group = name.map(|name| (&alert.vhost, &alert.object, name));
        groups.entry(group).or_default().push(alert.clone());
    }
    groups
        .into_values()
        .map(|list| Source::new(list.len(), Origin::Corrections(list)))
        .collect()
}

impl Source {
    fn new(count: usize, origin: Origin) -> Self {
        Self {
            origin,
            remaining: 0..count,
            taken: Vec::new(),
        }
    }

    fn keys(&self) -> Vec<Key> {
        match &self.origin {
            Origin::Findings(list) | Origin::Corrections(list) => {
                list.iter().map(|alert| alert.key.clone()).collect()
            }
            Origin::Outbox { feed, name } => {
                let state = feed.state.lock();
                state
                    .outboxes
                    .get(name)
                    .into_iter()
                    .flat_map(|outbox| &outbox.queue)
                    .map(|(_, alert)| alert.key.clone())
                    .collect()
            }
        }
    }

    fn take(&mut self, is_wanted: impl Fn(&Key) -> bool) -> Option<Alert> {
        let copy = |alert: &Alert| is_wanted(&alert.key).then(|| alert.clone());
        self.remaining.find_map(|index| {
            let alert = match &self.origin {
                Origin::Findings(list) | Origin::Corrections(list) => copy(list.get(index)?),
                Origin::Outbox { feed, name } => {
                    copy(&feed.state.lock().outboxes.get(name)?.queue.get(index)?.1)
                }
            }?;
            self.taken.push(index);
            Some(alert)
        })
    }
}
