//! The alerts on a virtual host's readings, as the leader offers them for listing and delivery.
//!
//! An *excursion* is a time in which a device was out of range or silent. The *feed* of a collection
//! has their starts and ends. It is stored with the series, together with the position up to which
//! it has been acknowledged, so each change is offered at least once.

pub(crate) mod downtime;
pub(crate) mod writer;

use menzil_core::Shard;
use menzil_documents::Error;
use menzil_documents::series::Series;
pub use menzil_documents::series::alerts::{Change, Changes, Definition, Excursion, Selection};
use menzil_model::{CollectionName, Map, QueueId};
use menzil_node::driver::shard_driver::ShardDriver;
use parking_lot::Mutex;

use crate::Ingest;
use crate::cluster::not_leader;

/// The extent of a collection's feed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FeedPosition {
    /// The position of the last change.
    pub last: u64,
    /// The position up to which the changes have been delivered.
    pub acknowledged: u64,
    /// Positions are comparable only while this number stays the same.
    pub epoch: u64,
}

/// What the writer of a collection shares about its alerts.
#[derive(Clone, Default)]
pub(crate) struct AlertStatus {
    position: FeedPosition,
    /// How often the feed has moved back, because its database was restored or replaced.
    rewinds: u64,
    /// The definitions that select no series.
    unmatched: Vec<Definition>,
}

/// The status of each collection that has or had alerts, by its backlog.
pub(crate) type AlertStatuses = Mutex<Map<QueueId, AlertStatus>>;

impl Ingest {
    /// Returns the extent of each collection's feed, without I/O.
    pub fn alert_positions(&self, shard: &ShardDriver) -> Vec<(CollectionName, FeedPosition)> {
        self.with_alert_statuses(shard, |name, status| (name, status.position))
    }

    /// Returns the alerts of each collection that select none of its series, without I/O.
    pub fn unmatched_alerts(&self, shard: &ShardDriver) -> Vec<(CollectionName, Vec<Definition>)> {
        self.with_alert_statuses(shard, |name, status| (name, status.unmatched.clone()))
    }

    /// Reads at most `limit` changes that follow a position. Blocks the thread.
    pub fn alert_changes(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
        after: u64,
        limit: usize,
    ) -> Result<Changes, Error> {
        let sink = self.sink(shard)?;
        let changes = Series::new(sink.database()?, name).alert_changes(after, limit)?;
        if let Some(leader) = self.leader(shard)?.filter(|leader| leader.has_copies())
            && let Some(last) = changes.changes.last()
        {
            // The next leader must know of a delivered start, so that it reports the end. It finds
            // other excursions again in the documents, so only a silence waits beyond the timeout.
            let silence = changes
                .changes
                .iter()
                .rfind(|change| change.is_firing && change.excursion.silent_seconds.is_some());
            leader.notify_changed(name);
            if !leader.wait_for_alerts(name, last.position)
                && silence.is_some_and(|start| !leader.wait_for_alerts(name, start.position))
            {
                return Err(Error::Unavailable(
                    "waiting for a majority of the virtual host's nodes to store an alert"
                        .to_owned(),
                ));
            }
            if leader.has_ended() {
                return Err(not_leader());
            }
        }
        Ok(changes)
    }

    /// Records that a feed has been delivered up to a position. The writer stores that soon.
    pub fn acknowledge_alerts(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
        epoch: u64,
        position: u64,
    ) {
        self.with_alert_statuses(shard, |collection, status| {
            let feed = &mut status.position;
            if collection == *name && feed.epoch == epoch {
                feed.acknowledged = feed.acknowledged.max(position);
            }
        });
    }

    /// Reads the selected excursions of a collection, the latest start first. Blocks the thread.
    pub fn excursions(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
        selection: &Selection<'_>,
    ) -> Result<Vec<Excursion>, Error> {
        let sink = self.sink(shard)?;
        Series::new(sink.database()?, name).excursions(selection)
    }

    fn with_alert_statuses<T>(
        &self,
        shard: &ShardDriver,
        each: impl Fn(CollectionName, &mut AlertStatus) -> T,
    ) -> Vec<T> {
        let Some(feeder) = self
            .feeder(shard)
            .filter(|feeder| !feeder.alerts.lock().is_empty())
        else {
            return Vec::new();
        };
        let views = shard.inspect(Shard::backlogs).into_iter();
        let mut statuses = feeder.alerts.lock();
        views
            .filter_map(|view| Some(each(view.collection, statuses.get_mut(&view.id)?)))
            .collect()
    }
}
