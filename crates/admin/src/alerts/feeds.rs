//! Reads the starts and ends of the alerts on readings from their collections.
//!
//! A collection numbers these *changes*. They are read once for messages and once for `alert_url`,
//! so that a failing receiver delays no messages. Those for `alert_url` wait in one [`Outbox`] for
//! each alert name. A full outbox is skipped, and reads its changes again when it has room.
//!
//! Invariant: a position is acknowledged only after both have all changes up to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use menzil_core::Shard;
use menzil_documents::Error;
use menzil_ingest::Ingest;
use menzil_ingest::alerts::{Change, FeedPosition};
use menzil_model::{CollectionName, Name, QueueId};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};

use super::alert::{Alert, Status, calendar_ms};
use super::key::Key;
use super::outbox::{Outbox, PAGE_CHANGES};
use super::silences::Silences;
use super::{Alerts, messages};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval for a node that has no feeds.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most pages of new changes that one round reads from a collection.
const ROUND_PAGES_MAX: usize = 20;
/// The most firing alerts of one collection that are remembered.
pub(super) const FIRING_MAX: usize = 100_000;
/// The most detection times of one collection that are remembered.
const DETECTIONS_MAX: usize = 10_000;

/// The changes of one collection under one leader.
pub(super) struct Feed {
    pub(super) shard: Arc<ShardDriver>,
    pub(super) collection: CollectionName,
    /// Distinguishes the collection from a later one of its name.
    backlog: Option<QueueId>,
    epoch: u64,
    pub(super) state: Mutex<FeedState>,
}

#[derive(Default)]
pub(super) struct FeedState {
    /// The position of the collection's last change.
    last: u64,
    /// The position up to which changes were published as messages.
    published: u64,
    /// The position up to which changes were offered to the outboxes.
    pub(super) offered: u64,
    /// The outboxes that have changes to send or to read, by alert name.
    pub(super) outboxes: BTreeMap<String, Outbox>,
    /// When this node detected each run of waiting changes, by its first position.
    detected_ms: BTreeMap<u64, u64>,
    withheld: BTreeMap<Key, WithheldStart>,
}

/// A start that a silence has kept from the receiver.
struct WithheldStart {
    since: u64,
    detected_ms: u64,
}

pub(super) async fn read_loop(alerts: &Arc<Alerts>, node: &Arc<Node>, ingest: &Arc<Ingest>) {
    // Each virtual host has its own reader, because its database or its replicas can be slow.
    let mut readers = BTreeMap::<Name, JoinHandle<()>>::new();
    loop {
        let feeds = refresh(alerts, node, ingest);
        readers.retain(|_, reader| !reader.is_finished());
        let mut due = BTreeMap::<Name, Vec<Arc<Feed>>>::new();
        for feed in feeds.iter().filter(|feed| feed.has_work()) {
            due.entry(feed.shard.name.clone())
                .or_default()
                .push(Arc::clone(feed));
        }
        for (vhost, feeds) in due {
            let reader = Reader {
                alerts: Arc::clone(alerts),
                node: Arc::clone(node),
                ingest: Arc::clone(ingest),
            };
            readers
                .entry(vhost)
                .or_insert_with(|| spawn_blocking(move || reader.read(&feeds)));
        }
        let interval = if feeds.is_empty() {
            SLOW_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
        if !node.sleep(interval).await {
            // This acknowledges the last deliveries, so that the next start does not repeat them.
            refresh(alerts, node, ingest);
            return;
        }
    }
}

/// Updates and returns the list of feeds, and acknowledges what they have delivered.
fn refresh(alerts: &Alerts, node: &Node, ingest: &Ingest) -> Vec<Arc<Feed>> {
    let old_feeds = alerts.feeds.lock().clone();
    let mut old_feeds: BTreeMap<_, _> = old_feeds
        .iter()
        .map(|feed| ((feed.shard.name.clone(), feed.collection.clone()), feed))
        .collect();
    let mut feeds = Vec::new();
    for shard in node.shards.all() {
        for (collection, position) in ingest.alert_positions(&shard) {
            let feed = match old_feeds.remove(&(shard.name.clone(), collection.clone())) {
                Some(old) if old.continues_at(&shard, position) => Arc::clone(old),
                old => {
                    let feed = Feed::new(&shard, &collection, position);
                    if let Some(deleted) = old.filter(|old| old.is_deleted(node)) {
                        feed.inherit_changes(deleted);
                    }
                    Arc::new(feed)
                }
            };
            let may_have_receiver = alerts.route.may_have_receiver(node);
            let mut state = feed.state.lock();
            state.advance(position.last, calendar_ms(node));
            if !may_have_receiver {
                state.outboxes.clear();
                state.offered = position.last;
            }
            let offered = state.offered;
            state
                .outboxes
                .retain(|_, outbox| !outbox.is_finished(offered));
            let delivered = state.delivered();
            drop(state);
            if delivered > position.acknowledged {
                ingest.acknowledge_alerts(&shard, &collection, feed.epoch, delivered);
            }
            feeds.push(feed);
        }
    }
    let mut sent_feeds = feeds.clone();
    for feed in old_feeds.into_values().filter(|feed| feed.is_deleted(node)) {
        if alerts.route.may_have_receiver(node) && feed.state.lock().waiting().next().is_some() {
            sent_feeds.push(Arc::clone(feed));
        }
    }
    *alerts.feeds.lock() = sent_feeds;
    feeds
}

impl Feed {
    fn new(shard: &Arc<ShardDriver>, collection: &CollectionName, position: FeedPosition) -> Self {
        Self {
            shard: Arc::clone(shard),
            collection: collection.clone(),
            backlog: shard
                .inspect(Shard::backlogs)
                .iter()
                .find(|backlog| backlog.collection == *collection)
                .map(|backlog| backlog.id),
            epoch: position.epoch,
            state: Mutex::new(FeedState {
                last: position.last,
                published: position.acknowledged,
                offered: position.acknowledged,
                ..FeedState::default()
            }),
        }
    }

    /// Queues what the receiver must still learn about a deleted collection of the same name.
    fn inherit_changes(&self, deleted: &Self) {
        let mut state = self.state.lock();
        for alert in deleted.state.lock().waiting() {
            state.outbox_of(alert).queue.push_back((0, alert.clone()));
        }
    }

    /// Whether this feed's positions are still valid. A restored database can have fewer changes.
    fn continues_at(&self, shard: &Arc<ShardDriver>, position: FeedPosition) -> bool {
        Arc::ptr_eq(&self.shard, shard)
            && self.epoch == position.epoch
            && self.state.lock().last <= position.last
    }

    /// Whether the collection or its virtual host was deleted, as opposed to moved to another node.
    fn is_deleted(&self, node: &Node) -> bool {
        let shard = &self.shard;
        let backlogs = shard.inspect(Shard::backlogs);
        if shard.is_deleted() || shard.commit_progress.has_ended() {
            return node.cluster.is_none() || !node.has_vhost(shard.name.as_bytes());
        }
        backlogs
            .iter()
            .all(|backlog| Some(backlog.id) != self.backlog)
    }

    fn has_work(&self) -> bool {
        let state = self.state.lock();
        state.published < state.last
            || state.offered < state.last
            || state.outboxes.values().any(|outbox| {
                outbox.next_deferred().is_some() || outbox.next_unread(state.offered).is_some()
            })
    }

    fn alert(&self, change: Change) -> Alert {
        let status = if change.is_firing {
            Status::Firing
        } else {
            Status::Resolved
        };
        Alert::from_excursion(&self.shard.name, &self.collection, change.excursion, status)
    }
}

impl FeedState {
    fn advance(&mut self, last: u64, now_ms: u64) {
        if self.delivered() >= self.last {
            self.detected_ms.clear();
        }
        if last > self.last {
            self.detected_ms.insert(self.last + 1, now_ms);
        }
        if self.detected_ms.len() > DETECTIONS_MAX {
            self.detected_ms.pop_first();
        }
        self.last = last;
    }

    /// Removes the changes that silences withhold. An end is withheld only if its start was.
    ///
    /// An alert's own times can come from a device's clock, so they are compared with a silence
    /// only if the time of detection is unknown.
    pub(super) fn remove_silenced(&mut self, silences: &Silences) {
        self.restore_starts(silences);
        let detections = &self.detected_ms;
        let time_of = |position: u64, own_ms: u64| {
            detections
                .range(..=position)
                .next_back()
                .map_or(own_ms, |(_, time_ms)| *time_ms)
        };
        let finished: BTreeSet<_> = self
            .outboxes
            .values()
            .flat_map(|outbox| &outbox.queue)
            .filter(|(_, alert)| !alert.is_firing() && silences.until(&alert.key).is_some())
            .filter(|(position, end)| {
                !silences.began_before(&end.key, time_of(*position, end.ended.unwrap_or(u64::MAX)))
            })
            .map(|(_, end)| (end.key.clone(), end.since))
            .collect();
        let withheld = &mut self.withheld;
        let mut is_sent = |position: u64, alert: &Alert| {
            let since = alert.since;
            let start = withheld.remove(&alert.key);
            if !alert.is_firing() {
                return !start.is_some_and(|start| {
                    start.since == since && silences.began_before(&alert.key, start.detected_ms)
                });
            }
            let is_muted = silences.mutes(alert) && !finished.contains(&(alert.key.clone(), since));
            if is_muted && withheld.len() < FIRING_MAX {
                let detected_ms = time_of(position, since);
                withheld.insert(alert.key.clone(), WithheldStart { since, detected_ms });
            }
            !is_muted
        };
        for outbox in self.outboxes.values_mut() {
            outbox
                .queue
                .retain(|(position, alert)| is_sent(*position, alert));
        }
    }

    /// Puts a withheld start before its end, if the silence is over or began after that end.
    fn restore_starts(&mut self, silences: &Silences) {
        if self.withheld.is_empty() {
            return;
        }
        for outbox in self.outboxes.values_mut() {
            for (position, alert) in std::mem::take(&mut outbox.queue) {
                let detected_ms = self
                    .detected_ms
                    .range(..=position)
                    .next_back()
                    .map_or(u64::MAX, |(_, time_ms)| *time_ms);
                if !silences.began_before(&alert.key, detected_ms)
                    && self.withheld.remove(&alert.key).is_some()
                    && !alert.is_firing()
                {
                    let start = Alert {
                        status: Status::Firing,
                        ..alert.clone()
                    };
                    outbox.queue.push_back((position, start));
                }
                outbox.queue.push_back((position, alert));
            }
        }
    }

    /// Forgets the withheld starts that the receiver has now accepted.
    pub(super) fn confirm_starts(&mut self, alerts: &[Alert]) {
        for start in alerts.iter().filter(|alert| alert.is_firing()) {
            self.withheld.remove(&start.key);
        }
    }

    /// Removes the alerts for which this feed may still have a change to send.
    pub(super) fn remove_waiting(&self, alerts: &mut BTreeMap<Key, Alert>) {
        for alert in self.waiting() {
            alerts.remove(&alert.key);
        }
        alerts.retain(|key, alert| {
            self.outboxes
                .get(name_of(alert))
                .is_none_or(|outbox| !outbox.may_have_unread(key, self.offered))
        });
    }

    fn waiting(&self) -> impl Iterator<Item = &Alert> {
        self.outboxes
            .values()
            .flat_map(|outbox| &outbox.queue)
            .map(|(_, alert)| alert)
    }

    fn outbox_of(&mut self, alert: &Alert) -> &mut Outbox {
        self.outboxes
            .entry(name_of(alert).to_owned())
            .or_insert_with(|| Outbox::new(self.offered))
    }

    /// Offers the changes after `offered` and up to the position `end` to their outboxes.
    fn offer(&mut self, mut changes: Vec<(u64, Alert)>, end: u64) {
        for (_, alert) in &changes {
            self.outbox_of(alert);
        }
        for (name, outbox) in &mut self.outboxes {
            if outbox.next_unread(end) == Some(self.offered) {
                let own = changes.extract_if(.., |(_, alert)| name_of(alert) == name);
                outbox.add_new(own.collect(), end);
            }
        }
        self.offered = end;
    }

    fn delivered(&self) -> u64 {
        self.outboxes
            .values()
            .map(Outbox::delivered)
            .fold(self.offered.min(self.published), u64::min)
    }
}

fn name_of(alert: &Alert) -> &str {
    alert.details.name.as_deref().unwrap_or_default()
}

/// One round of reads from the database of a virtual host. It blocks its thread.
struct Reader {
    alerts: Arc<Alerts>,
    node: Arc<Node>,
    ingest: Arc<Ingest>,
}

impl Reader {
    fn read(&self, feeds: &[Arc<Feed>]) {
        for feed in feeds {
            // A failed read is repeated in the next round. The doctor reports a database that fails.
            let _ = self.offer_new(feed);
            let names: Vec<_> = feed.state.lock().outboxes.keys().cloned().collect();
            let _ = names.iter().try_for_each(|name| self.refill(feed, name));
            let _ = self.publish(feed);
        }
    }

    /// Returns the changes after a position, and the position at which they end.
    fn read_page(
        &self,
        feed: &Feed,
        after: u64,
        limit: usize,
    ) -> Result<(Vec<(u64, Alert)>, u64), Error> {
        let page = self
            .ingest
            .alert_changes(&feed.shard, &feed.collection, after, limit)?;
        let changes = page
            .changes
            .into_iter()
            .map(|change| (change.position, feed.alert(change)));
        Ok((changes.collect(), page.position))
    }

    fn offer_new(&self, feed: &Feed) -> Result<(), Error> {
        for _ in 0..ROUND_PAGES_MAX {
            let FeedState { offered, last, .. } = *feed.state.lock();
            if offered >= last {
                break;
            }
            let (changes, end) = self.read_page(feed, offered, PAGE_CHANGES)?;
            feed.state.lock().offer(changes, end);
            self.alerts.sender_wakeup.notify_one();
        }
        Ok(())
    }

    /// Reads the changes that an outbox has deferred or skipped, if it now has room for them.
    fn refill(&self, feed: &Feed, name: &str) -> Result<(), Error> {
        let state = feed.state.lock();
        let offered = state.offered;
        let outbox = state.outboxes.get(name);
        let deferred = outbox.and_then(Outbox::next_deferred);
        let skipped = outbox.and_then(|outbox| outbox.next_unread(offered));
        drop(state);
        if let Some((after, room)) = deferred {
            let (changes, end) = self.read_page(feed, after, room)?;
            if let Some(outbox) = feed.state.lock().outboxes.get_mut(name) {
                outbox.add_deferred(changes, end);
            }
            self.alerts.sender_wakeup.notify_one();
        }
        if let Some(after) = skipped {
            let (mut changes, end) = self.read_page(feed, after, PAGE_CHANGES)?;
            changes.retain(|(position, alert)| *position <= offered && name_of(alert) == name);
            if let Some(outbox) = feed.state.lock().outboxes.get_mut(name) {
                outbox.add_new(changes, end.min(offered));
            }
            self.alerts.sender_wakeup.notify_one();
        }
        Ok(())
    }

    fn publish(&self, feed: &Feed) -> Result<(), Error> {
        let FeedState {
            published, last, ..
        } = *feed.state.lock();
        if published >= last {
            return Ok(());
        }
        let page =
            self.ingest
                .alert_changes(&feed.shard, &feed.collection, published, PAGE_CHANGES)?;
        for change in page.changes {
            if *self.node.stopping.borrow() {
                return Ok(());
            }
            messages::publish(&self.alerts, &self.node, feed.alert(change));
        }
        feed.state.lock().published = page.position;
        Ok(())
    }
}
