//! Ends the *orphans*: the open alerts of the ledger that are not firing, and for which no end
//! waits. A deletion, a restore, a repair, a restart or a failover can leave them.
//!
//! Invariant: an alert whose state is unknown is not an orphan.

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
use super::ledger::Record;

const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a search is this many times as long as the search, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The time that a collection has to report an end itself, or to find an excursion again.
const READING_DELAY_MS: u64 = 3000;
/// The most ends that one search queues.
const ENDS_MAX: usize = 5000;

pub(super) async fn search_loop(alerts: &Arc<Alerts>, node: &Arc<Node>, ingest: &Arc<Ingest>) {
    // Each group has its own task, because the database of a virtual host can be slow.
    let mut searches = BTreeMap::new();
    while node.sleep(INTERVAL).await {
        let groups = alerts.ledger.groups(node);
        searches.retain(|group, _| groups.contains(group));
        for group in groups {
            let search = searches.entry(group.clone()).or_insert_with(|| {
                Arc::new(Mutex::new(Search {
                    alerts: Arc::clone(alerts),
                    node: Arc::clone(node),
                    ingest: Arc::clone(ingest),
                    group,
                    found_at_ms: BTreeMap::new(),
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
    /// Since when each alert has been an orphan in every search.
    found_at_ms: BTreeMap<Key, u64>,
    due_at: Instant,
}

impl Search {
    fn run(&mut self) {
        let began = Instant::now();
        let before = std::mem::take(&mut self.found_at_ms);
        let has_findings = self.group.as_bytes().is_empty();
        if !has_findings && !self.may_end_readings() {
            return;
        }
        let (records, version) = self.alerts.ledger.records(&self.node, &self.group);
        let mut ends = if has_findings {
            self.end_findings(records)
        } else {
            self.end_readings(records)
        };
        ends.truncate(ENDS_MAX);
        let now_ms = self.node.clock.now_ms();
        ends.retain(|end| {
            let found_at_ms = before.get(&end.key).copied().unwrap_or(now_ms);
            self.found_at_ms.insert(end.key.clone(), found_at_ms);
            let delay_ms = if has_findings {
                rediscovery_ms(&self.node, end)
            } else {
                READING_DELAY_MS
            };
            found_at_ms + delay_ms <= now_ms
        });
        if !ends.is_empty() {
            self.alerts.ledger.queue_ends(ends, version);
            self.alerts.sender_wakeup.notify_one();
        }
        self.due_at = Instant::now() + (began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
    }

    fn may_end_readings(&self) -> bool {
        let vhost = Key::new(&["vhost", &text_of(self.group.as_bytes())]);
        is_responsible(&self.node, &vhost) && has_current_catalog(&self.node)
    }

    fn end_findings(&self, records: Vec<Record>) -> Vec<Alert> {
        if !*self.alerts.has_report.borrow() {
            return Vec::new();
        }
        records
            .into_iter()
            .filter(|record| is_responsible(&self.node, record.key()))
            .filter(|record| !self.alerts.tracker.lock().will_end(record.key()))
            .filter_map(|record| self.end_of(record))
            .collect()
    }

    fn end_readings(&self, records: Vec<Record>) -> Vec<Alert> {
        let mut collections = BTreeMap::<String, BTreeMap<Key, Alert>>::new();
        for end in records.into_iter().filter_map(|record| self.end_of(record)) {
            collections
                .entry(end.object.clone())
                .or_default()
                .insert(end.key.clone(), end);
        }
        let feeds = self.alerts.feeds.lock().clone();
        for feed in feeds.iter().filter(|feed| feed.shard.name == self.group) {
            if let Some(ends) = collections.get_mut(feed.collection.as_str()) {
                feed.state.lock().remove_waiting(ends);
            }
        }
        let node = &self.node;
        if let Some(shard) = node.shards.get(self.group.as_bytes()) {
            let opened = self.ingest.alert_positions(&shard);
            let rules = ingest_rules::applicable(&node.settings, &node.catalog.read(), &shard.name);
            collections.retain(|collection, ends| {
                match opened.iter().find(|(name, _)| name.as_str() == collection) {
                    Some((name, _)) => matches!(
                        self.compare(&shard, name, ends),
                        Ok(()) | Err(Error::NotFound(_))
                    ),
                    // If a rule has alerts, the collection has yet to be opened.
                    None => !rules.iter().any(|rule| {
                        rule.collection == *collection
                            && rule.alerts.iter().flatten().next().is_some()
                    }),
                }
            });
        } else if node.has_vhost(self.group.as_bytes()) {
            return Vec::new();
        }
        collections
            .into_values()
            .flat_map(BTreeMap::into_values)
            .collect()
    }

    /// Removes the ends of firing alerts, and replaces those whose true end is in the history.
    fn compare(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
        ends: &mut BTreeMap<Key, Alert>,
    ) -> Result<(), Error> {
        let to_end =
            |excursion| Alert::from_excursion(&shard.name, name, excursion, Status::Resolved);
        if !ends.is_empty() {
            for firing in self
                .ingest
                .excursions(shard, name, &Selection::active(usize::MAX))?
            {
                ends.remove(&to_end(firing).key);
            }
        }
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
            let stored = to_end(excursion);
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
            Record::Reading { key, since, field } => Alert::from_lost_excursion(key, since, field)?,
        };
        Some(Alert {
            status: Status::Resolved,
            ended: Some(calendar_ms(&self.node).max(alert.since)),
            ..alert
        })
    }
}
