//! Compares the ledger with what is firing, and queues a *correction* for each difference: an end
//! for an open alert that is not firing, and a start for a firing alert that is not announced.
//!
//! Invariant: an alert gets no correction while its state is unknown, or a change of it waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use menzil_documents::Error;
use menzil_ingest::Ingest;
use menzil_ingest::alerts::Selection;
use menzil_model::{CollectionName, Name, text_of};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::ingest_rules;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::Alerts;
use super::alert::{Alert, Status, calendar_ms};
use super::feeds::FIRING_MAX;
use super::findings::{has_current_catalog, is_responsible, rediscovery_ms};
use super::key::Key;
use super::ledger::{Record, Snapshot};
use super::silences::Silences;

const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a search is this many times as long as the search, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The time that a collection has to report an end itself, or to find an excursion again.
const READING_DELAY_MS: u64 = 3000;
/// The time that a collection has to report a start itself.
const START_DELAY_MS: u64 = 1000;
/// The most corrections that one search queues.
const CORRECTIONS_MAX: usize = 5000;

pub(super) async fn search_loop(alerts: &Arc<Alerts>, node: &Arc<Node>, ingest: &Arc<Ingest>) {
    // Each group has its own task, because the database of a virtual host can be slow.
    let mut searches = BTreeMap::new();
    while node.sleep(INTERVAL).await {
        alerts.ledger.review(node);
        let mut groups = alerts.ledger.groups(node);
        groups.insert(Name::empty());
        groups.extend(
            alerts
                .feeds
                .lock()
                .iter()
                .map(|feed| feed.shard.name.clone()),
        );
        searches.retain(|group, _| groups.contains(group));
        for group in groups {
            let search = searches.entry(group.clone()).or_insert_with(|| {
                Arc::new(Mutex::new(Search {
                    alerts: Arc::clone(alerts),
                    node: Arc::clone(node),
                    ingest: Arc::clone(ingest),
                    group,
                    found_at_ms: BTreeMap::new(),
                    positions: BTreeMap::new(),
                    due_at: Instant::now(),
                }))
            });
            if search
                .try_lock()
                .is_some_and(|idle| idle.due_at <= Instant::now())
            {
                let search = Arc::clone(search);
                spawn_blocking(move || search.lock().run());
            }
        }
    }
}

/// The repeated search in one group of the ledger. Its methods block the thread.
struct Search {
    alerts: Arc<Alerts>,
    node: Arc<Node>,
    ingest: Arc<Ingest>,
    group: Name,
    /// Since when every search has found each correction, by its key and whether it is a start.
    found_at_ms: BTreeMap<(Key, bool), u64>,
    /// The position of each collection's last change after the previous search.
    positions: BTreeMap<CollectionName, u64>,
    due_at: Instant,
}

impl Search {
    fn run(&mut self) {
        let began = Instant::now();
        let before = std::mem::take(&mut self.found_at_ms);
        let has_findings = self.group.as_bytes().is_empty();
        if !has_findings && !self.may_correct_readings() {
            return;
        }
        let Snapshot {
            records,
            announced,
            version,
        } = self.alerts.ledger.snapshot(&self.node, &self.group);
        let mut corrections = if has_findings {
            self.correct_findings(records, &announced)
        } else {
            self.correct_readings(records, &announced)
        };
        let silences = Silences::read(&self.node);
        corrections.retain(|alert| !silences.mutes_start(alert));
        corrections.truncate(CORRECTIONS_MAX);
        let now_ms = self.node.clock.now_ms();
        corrections.retain(|alert| {
            let id = (alert.key.clone(), alert.is_firing());
            let found_at_ms = before.get(&id).copied().unwrap_or(now_ms);
            self.found_at_ms.insert(id, found_at_ms);
            let delay_ms = if alert.is_firing() {
                START_DELAY_MS
            } else if has_findings {
                rediscovery_ms(&self.node, alert)
            } else {
                READING_DELAY_MS
            };
            found_at_ms + delay_ms <= now_ms
        });
        if !corrections.is_empty() {
            self.alerts.ledger.queue_corrections(corrections, version);
            self.alerts.sender_wakeup.notify_one();
        }
        self.due_at = Instant::now() + (began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
    }

    fn may_correct_readings(&mut self) -> bool {
        let vhost = Key::new(&["vhost", &text_of(self.group.as_bytes())]);
        is_responsible(&self.node, &vhost) && has_current_catalog(&self.node)
    }

    fn correct_findings(&self, records: Vec<Record>, announced: &BTreeSet<Key>) -> Vec<Alert> {
        if !*self.alerts.has_report.borrow() {
            return Vec::new();
        }
        let starts: Vec<_> = self
            .alerts
            .tracker
            .lock()
            .delivered_starts()
            .filter(|alert| !announced.contains(&alert.key))
            .cloned()
            .collect();
        records
            .into_iter()
            .filter(|record| is_responsible(&self.node, record.key()))
            .filter(|record| !self.alerts.tracker.lock().will_end(record.key()))
            .filter_map(|record| self.end_of(record))
            .chain(starts)
            .collect()
    }

    fn correct_readings(&mut self, records: Vec<Record>, announced: &BTreeSet<Key>) -> Vec<Alert> {
        let mut collections = BTreeMap::<String, BTreeMap<Key, Alert>>::new();
        for end in records.into_iter().filter_map(|record| self.end_of(record)) {
            collections
                .entry(end.object.clone())
                .or_default()
                .insert(end.key.clone(), end);
        }
        let earlier_positions = std::mem::take(&mut self.positions);
        let node = &self.node;
        if let Some(shard) = node.shards.get(self.group.as_bytes()) {
            let opened = self.ingest.alert_positions(&shard);
            let rules = ingest_rules::applicable(&node.settings, &node.catalog.read(), &shard.name);
            for (name, _) in &opened {
                collections.entry(name.as_str().to_owned()).or_default();
            }
            collections.retain(|collection, corrections| {
                match opened.iter().find(|(name, _)| name.as_str() == collection) {
                    Some((name, _)) => matches!(
                        self.compare(&shard, name, announced, corrections),
                        Ok(()) | Err(Error::NotFound(_))
                    ),
                    // If a rule has alerts, the collection has yet to be opened.
                    None => !rules.iter().any(|rule| {
                        rule.collection == *collection
                            && rule.alerts.iter().flatten().next().is_some()
                    }),
                }
            });
            self.positions = self
                .ingest
                .alert_positions(&shard)
                .into_iter()
                .map(|(name, position)| (name, position.last))
                .collect();
        } else if node.has_vhost(self.group.as_bytes()) {
            return Vec::new();
        }
        let feeds = self.alerts.feeds.lock().clone();
        for feed in feeds.iter().filter(|feed| feed.shard.name == self.group) {
            if let Some(corrections) = collections.get_mut(feed.collection.as_str()) {
                let state = feed.state.lock();
                state.remove_waiting(corrections);
                // A start must not overtake a feed that waits for a majority to store it.
                if earlier_positions
                    .get(&feed.collection)
                    .is_some_and(|last| state.offered < *last)
                {
                    corrections.retain(|_, alert| !alert.is_firing());
                }
            }
        }
        collections
            .into_values()
            .flat_map(BTreeMap::into_values)
            .collect()
    }

    /// Given the ends of all open alerts, removes those that are firing, and adds missing starts.
    fn compare(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
        announced: &BTreeSet<Key>,
        corrections: &mut BTreeMap<Key, Alert>,
    ) -> Result<(), Error> {
        let mut starts = BTreeMap::new();
        for excursion in self
            .ingest
            .excursions(shard, name, &Selection::active(usize::MAX))?
        {
            let start = Alert::from_excursion(&shard.name, name, excursion, Status::Firing);
            corrections.remove(&start.key);
            if !announced.contains(&start.key) {
                starts.insert(start.key.clone(), start);
            }
        }
        self.use_stored_ends(shard, name, corrections)?;
        corrections.append(&mut starts);
        Ok(())
    }

    /// Replaces the ends whose true end is in the history.
    fn use_stored_ends(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
        ends: &mut BTreeMap<Key, Alert>,
    ) -> Result<(), Error> {
        let Some(since) = ends.values().map(|end| end.since).min() else {
            return Ok(());
        };
        let topics: BTreeSet<_> = ends
            .values()
            .filter_map(|end| end.details.topic.clone())
            .collect();
        let selection = Selection {
            field: None,
            has_topic: &|topic| topics.contains(topic),
            from: Some(since.cast_signed()),
            to: None,
            limit: FIRING_MAX,
        };
        for excursion in self
            .ingest
            .excursions(shard, name, &selection)?
            .into_iter()
            .rev()
        {
            let stored = Alert::from_excursion(&shard.name, name, excursion, Status::Resolved);
            if let Some(end) = ends.get_mut(&stored.key)
                && stored.ended.is_some_and(|ended| ended > end.since)
            {
                *end = stored;
            }
        }
        Ok(())
    }

    fn end_of(&self, record: Record) -> Option<Alert> {
        let alert = match record {
            Record::Finding(alert) => *alert,
            Record::Reading {
                key,
                since,
                field,
                long_topic,
                ..
            } => Alert::from_lost_excursion(key, since, field, long_topic)?,
        };
        Some(Alert {
            status: Status::Resolved,
            // The record can be that of an end.
            ended: alert
                .ended
                .or_else(|| Some(calendar_ms(&self.node).max(alert.since))),
            ..alert
        })
    }
}
