//! Reads the starts and ends of the alerts on readings from their collections.
//!
//! A collection numbers these *changes*. They are read once for messages and once for `alert_url`,
//! so that a failing receiver delays no messages. If many changes of one alert wait for the
//! receiver, its further ones are *deferred*: they are skipped, and read again when there is room.
//!
//! Invariant: a position is acknowledged only after both have all changes up to it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use menzil_core::Shard;
use menzil_documents::Error;
use menzil_ingest::Ingest;
use menzil_ingest::alerts::{Change, FeedPosition, Selection};
use menzil_model::{CollectionName, Name, QueueId, text_of};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use super::alert::{Alert, Status, calendar_ms};
use super::key::Key;
use super::silences::{Silence, Silences};
use super::{Alerts, messages};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval for silences, and for a node that has no feeds.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most changes in one read. Deferred changes fill the queue up to this length.
const PAGE_CHANGES: usize = 1000;
/// No new changes are read while this many wait for the sender.
const QUEUED_MAX: usize = 2 * PAGE_CHANGES;
/// The number of waiting changes of one alert at which further ones are deferred.
const SHARE_CHANGES: usize = 100;
/// No new changes are read while this many alerts have deferred ones.
const DEFERRED_ALERTS_MAX: usize = 10_000;
/// The most firing alerts of one collection that are remembered.
const FIRING_MAX: usize = 100_000;

/// The changes of one collection under one leader.
pub(super) struct Feed {
    shard: Arc<ShardDriver>,
    collection: CollectionName,
    /// Distinguishes the collection from a later one of its name.
    backlog: Option<QueueId>,
    /// The key that covers the collection's alerts.
    key: Key,
    epoch: u64,
    pub(super) state: Mutex<FeedState>,
}

#[derive(Default)]
pub(super) struct FeedState {
    /// The position of the collection's last change.
    last: u64,
    /// The position up to which changes were published as messages.
    published: u64,
    /// The position up to which changes were added to `queue` or deferred.
    queued: u64,
    /// For each alert, the positions within which all its changes are deferred.
    deferred: BTreeMap<Key, Range<u64>>,
    /// The changes for `alert_url`, with their positions. Only the sender removes them.
    pub(super) queue: VecDeque<(u64, Alert)>,
    /// The keys and end times of the silences whose alerts were queued again.
    reminded: BTreeSet<(Key, u64)>,
    /// The `since` of each alert whose start a silence has kept from the receiver.
    withheld: BTreeMap<Key, u64>,
    /// The alerts that are firing, or `None` until they have been read.
    firing: Option<BTreeMap<Key, Alert>>,
}

pub(super) async fn read_loop(alerts: &Arc<Alerts>, node: &Arc<Node>, ingest: &Arc<Ingest>) {
    // Each virtual host has its own reader, because its database or its replicas can be slow.
    let mut readers = BTreeMap::<Name, JoinHandle<()>>::new();
    let mut ended: Arc<[Silence]> = Arc::default();
    let mut silences_read_at = Instant::now();
    loop {
        let feeds = refresh(alerts, node, ingest);
        if !node.settings.alert_url.is_empty() && silences_read_at.elapsed() >= SLOW_POLL_INTERVAL {
            ended = Silences::read(node).ended.into();
            silences_read_at = Instant::now();
        }
        readers.retain(|_, reader| !reader.is_finished());
        let mut due = BTreeMap::<Name, Vec<Arc<Feed>>>::new();
        for feed in feeds.iter().filter(|feed| feed.has_work(&ended)) {
            due.entry(feed.shard.name.clone())
                .or_default()
                .push(Arc::clone(feed));
        }
        for (vhost, feeds) in due {
            let reader = Reader {
                alerts: Arc::clone(alerts),
                node: Arc::clone(node),
                ingest: Arc::clone(ingest),
                ended: Arc::clone(&ended),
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
                        feed.inherit_ends(deleted, calendar_ms(node));
                    }
                    Arc::new(feed)
                }
            };
            let mut state = feed.state.lock();
            state.last = position.last;
            if node.settings.alert_url.is_empty() {
                state.queued = position.last;
                state.firing.get_or_insert_default();
            }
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
        let mut state = feed.state.lock();
        state.end_all(calendar_ms(node));
        if !state.queue.is_empty() {
            sent_feeds.push(Arc::clone(feed));
        }
    }
    *alerts.feeds.lock() = sent_feeds;
    feeds
}

impl Feed {
    fn new(shard: &Arc<ShardDriver>, collection: &CollectionName, position: FeedPosition) -> Self {
        let vhost = text_of(shard.name.as_bytes());
        Self {
            shard: Arc::clone(shard),
            collection: collection.clone(),
            backlog: shard
                .inspect(Shard::backlogs)
                .iter()
                .find(|backlog| backlog.collection == *collection)
                .map(|backlog| backlog.id),
            key: Key::new(&["vhost", &vhost, "collection", collection.as_str()]),
            epoch: position.epoch,
            state: Mutex::new(FeedState {
                published: position.acknowledged,
                queued: position.acknowledged,
                ..FeedState::default()
            }),
        }
    }

    /// Queues what the receiver must still learn about a deleted collection of the same name.
    fn inherit_ends(&self, deleted: &Self, now_ms: u64) {
        let mut old = deleted.state.lock();
        old.end_all(now_ms);
        self.state.lock().queue = old
            .queue
            .iter()
            .map(|(_, alert)| (0, alert.clone()))
            .collect();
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

    fn has_work(&self, ended: &[Silence]) -> bool {
        let needs_reminder = !self.unhandled(ended).is_empty();
        let state = self.state.lock();
        state.published < state.last
            || state.firing.is_none()
            || (state.room_for_deferred() > 0 && !state.deferred.is_empty())
            || (state.has_room() && (state.queued < state.last || needs_reminder))
    }

    /// Returns the keys of the ended silences whose alerts have not been queued again.
    fn unhandled<'a>(&self, ended: &'a [Silence]) -> BTreeSet<&'a str> {
        let state = self.state.lock();
        self.relevant(ended)
            .filter(|silence| {
                !state
                    .reminded
                    .contains(&(silence.key.clone(), silence.until))
            })
            .map(|silence| silence.key.as_str())
            .collect()
    }

    fn relevant<'a>(&self, silences: &'a [Silence]) -> impl Iterator<Item = &'a Silence> {
        silences
            .iter()
            .filter(|silence| silence.key.covers(&self.key) || self.key.covers(&silence.key))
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
    /// Removes the changes that silences withhold. An end is withheld only if its start was: its
    /// `since` comes from the device's clock, so it does not prove that the silence came first.
    pub(super) fn remove_silenced(&mut self, silences: &Silences) {
        let withheld = &mut self.withheld;
        self.queue.retain(|(_, alert)| {
            let is_muted = silences.mutes(alert);
            let has_withheld_start = withheld.remove(&alert.key) == Some(alert.since);
            if !alert.is_firing() {
                return !(is_muted && has_withheld_start);
            }
            if is_muted && withheld.len() < FIRING_MAX {
                withheld.insert(alert.key.clone(), alert.since);
            }
            !is_muted
        });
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
    fn add_new(&mut self, changes: Vec<(u64, Alert)>, end: u64) {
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
                self.push(position, alert);
            }
        }
        self.queued = end;
    }

    /// Queues the deferred ones of the changes from [`Self::first_deferred`] to the position `end`.
    fn add_deferred(&mut self, changes: Vec<(u64, Alert)>, end: u64) {
        for (position, alert) in changes {
            if self
                .deferred
                .get(&alert.key)
                .is_some_and(|range| range.contains(&position))
            {
                self.push(position, alert);
            }
        }
        self.deferred.retain(|_, range| {
            range.start = range.start.max(end + 1);
            range.start < range.end
        });
    }

    fn push(&mut self, position: u64, alert: Alert) {
        if let Some(firing) = &mut self.firing {
            if !alert.is_firing() {
                firing.remove(&alert.key);
            } else if firing.len() < FIRING_MAX {
                firing.insert(alert.key.clone(), alert.clone());
            }
        }
        self.queue.push_back((position, alert));
    }

    /// Queues an end for each firing alert of a deleted collection.
    fn end_all(&mut self, now_ms: u64) {
        for mut alert in self.firing.take().unwrap_or_default().into_values() {
            alert.status = Status::Resolved;
            alert.ended = Some(now_ms);
            alert.text += " The alert is withdrawn, because its collection was deleted.";
            self.queue.push_back((self.queued, alert));
        }
    }

    fn delivered(&self) -> u64 {
        let sent = self
            .queue
            .iter()
            .map(|(position, _)| *position)
            .chain(self.first_deferred())
            .min()
            .map_or(self.queued, |position| position.saturating_sub(1));
        sent.min(self.published)
    }
}

/// One round of reads from the database of a virtual host. It blocks its thread.
struct Reader {
    alerts: Arc<Alerts>,
    node: Arc<Node>,
    ingest: Arc<Ingest>,
    ended: Arc<[Silence]>,
}

impl Reader {
    fn read(&self, feeds: &[Arc<Feed>]) {
        for feed in feeds {
            // A failed read is repeated in the next round. The doctor reports a database that fails.
            let _ = self.queue_deferred(feed);
            let _ = self.fill_queue(feed);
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

    fn queue_deferred(&self, feed: &Feed) -> Result<(), Error> {
        let state = feed.state.lock();
        let room = state.room_for_deferred();
        let first = state.first_deferred();
        drop(state);
        if let Some(first) = first
            && room > 0
        {
            let (changes, end) = self.read_page(feed, first.saturating_sub(1), room)?;
            feed.state.lock().add_deferred(changes, end);
            self.alerts.sender_wakeup.notify_one();
        }
        Ok(())
    }

    fn fill_queue(&self, feed: &Feed) -> Result<(), Error> {
        let state = feed.state.lock();
        if !state.has_room() {
            return Ok(());
        }
        let FeedState { queued, last, .. } = *state;
        let is_first_read = state.firing.is_none();
        drop(state);
        if queued < last {
            let (changes, end) = self.read_page(feed, queued, PAGE_CHANGES)?;
            feed.state.lock().add_new(changes, end);
        }
        self.alerts.sender_wakeup.notify_one();
        if is_first_read {
            let firing: BTreeMap<_, _> = self
                .read_firing(feed)?
                .into_iter()
                .map(|alert| (alert.key.clone(), alert))
                .collect();
            feed.state.lock().firing = Some(firing);
        }
        self.queue_reminders(feed)
    }

    /// Queues the alerts that are still firing at the end of their silence.
    fn queue_reminders(&self, feed: &Feed) -> Result<(), Error> {
        let keys = feed.unhandled(&self.ended);
        if keys.is_empty() {
            return Ok(());
        }
        let mut reminders = self.read_firing(feed)?;
        reminders.retain(|alert| alert.key.prefixes().any(|prefix| keys.contains(prefix)));
        let mut state = feed.state.lock();
        let position = state.queued + 1;
        state
            .queue
            .extend(reminders.into_iter().map(|alert| (position, alert)));
        state.reminded = feed
            .relevant(&self.ended)
            .map(|silence| (silence.key.clone(), silence.until))
            .collect();
        self.alerts.sender_wakeup.notify_one();
        Ok(())
    }

    fn read_firing(&self, feed: &Feed) -> Result<Vec<Alert>, Error> {
        let Feed {
            shard, collection, ..
        } = feed;
        let excursions =
            self.ingest
                .excursions(shard, collection, &Selection::active(FIRING_MAX))?;
        let alert =
            |excursion| Alert::from_excursion(&shard.name, collection, excursion, Status::Firing);
        Ok(excursions.into_iter().map(alert).collect())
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
