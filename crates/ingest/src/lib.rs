//! Moves the messages that match ingest rules from the journal to their collections (ADR 0027).
//!
//! A *collection* is a table of documents in the *sink*, the database of a virtual host. Messages
//! wait as entries in the collection's *backlog*, an internal queue. The *feeder* thread stores
//! them together with a *cursor*, which identifies the last stored entry. It then *settles* the
//! entries, which removes them from the backlog.
//!
//! ```text
//! publish → backlog entry, in the publish's record → commit → rows and cursor, in one
//! transaction of the sink → the entry is settled
//! ```
//!
//! Invariants:
//! - An entry leaves the backlog only after the sink has durably stored it with its cursor. It is
//!   never stored if the sink's cursor is past it.
//! - While time series are enabled, retention deletes a document only after the series include it.
//!   In a cluster, that must be true on a majority of the nodes.

mod applied_rules;
pub mod backup;
mod batch;
mod cluster;
mod corrections;
mod feeder;
mod identity;
mod lag;
mod large_reads;
mod monitor;
mod restore_records;
mod series;
mod writer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use menzil_base::config::Settings;
use menzil_core::Shard;
use menzil_documents::Error;
use menzil_documents::sink::{Sink, Store};
use menzil_model::{CollectionName, Name, text_of};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

#[doc(hidden)]
pub use cluster::WithheldSeries;
pub use corrections::CorrectionStatus;
pub use lag::Lag;

use cluster::Leader;
use feeder::Feeder;

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub mod alerts;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod flaws;
#[doc(hidden)]
pub mod preview;
#[doc(hidden)]
pub mod rules;
#[doc(hidden)]
pub mod series_size;

/// How long a stop waits for the feeders.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The collections of a node, and the threads that write to them.
pub struct Ingest {
    node: Arc<Node>,
    store: Store,
    /// The feeder of each virtual host. A feeder removes itself when it has nothing left to do.
    feeders: Mutex<BTreeMap<Name, Arc<Feeder>>>,
    large_reads: Arc<large_reads::LargeReads>,
    /// The size of the batches that are being stored.
    claimed_disk_bytes: AtomicU64,
    /// The size of the SQLite files at the monitor's last run.
    file_sizes: Mutex<writer::SizeTotal>,
    /// Notified when a feeder has written, opened or deleted something.
    progress: Notify,
    /// Whether feeders may use the journal. A feeder holds the read lock while it does.
    is_journal_open: RwLock<bool>,
    downtime: Mutex<alerts::downtime::Downtime>,
}

/// A collection's backlog. Counters start at zero with the process.
pub struct Backlog {
    /// The collection.
    pub collection: CollectionName,
    /// Messages that are not in the sink yet.
    pub messages: u64,
    /// The limit on waiting messages, or `None` if no rule names the collection.
    pub messages_max: Option<u64>,
    /// Messages that were stored.
    pub stored: u64,
    /// Publishes that were refused.
    pub refused: u64,
    /// Messages that were dropped.
    pub dropped: u64,
    /// Why the last write failed, if it did.
    pub error: Option<String>,
}

/// Where a data directory has its SQLite files.
pub fn sqlite_directory(data_dir: &Path) -> PathBuf {
    data_dir.join("collections")
}

/// Returns the size of a virtual host's SQLite file, or 0 if it has none.
fn sqlite_file_bytes(data_dir: &Path, vhost: &Name) -> u64 {
    let name = Store::sqlite_file_name(&text_of(vhost.as_bytes()));
    std::fs::metadata(sqlite_directory(data_dir).join(name)).map_or(0, |metadata| metadata.len())
}

/// Returns the store, SQLite or PostgreSQL, that the settings select. The call neither connects nor
/// creates anything.
pub fn store_of(settings: &Settings) -> Result<Store, String> {
    if settings.ingest_url.is_empty() {
        return Ok(Store::sqlite(&sqlite_directory(&settings.data_dir)));
    }
    Store::postgres(&settings.ingest_url).map_err(|error| format!("ingest_url: {error}"))
}

impl Ingest {
    /// Creates the node's ingestion. No thread starts before [`Ingest::run`].
    pub fn new(node: &Arc<Node>, store: Store) -> Arc<Self> {
        let ingest = Arc::new(Self {
            node: Arc::clone(node),
            store,
            feeders: Mutex::default(),
            large_reads: Arc::default(),
            claimed_disk_bytes: AtomicU64::new(0),
            file_sizes: Mutex::default(),
            progress: Notify::new(),
            is_journal_open: RwLock::new(true),
            downtime: Mutex::default(),
        });
        if let Some(cluster) = &node.cluster {
            cluster::service::serve(&ingest, cluster);
            node.alarms
                .measure_collections
                .get_or_init(|| sqlite_file_bytes);
        }
        ingest
    }

    /// Starts a feeder for each virtual host that needs one, until the server stops.
    pub async fn run(self: Arc<Self>) {
        tokio::spawn(alerts::downtime::run(Arc::clone(&self)));
        tokio::spawn(cluster::sweep::run(Arc::clone(&self)));
        if self.store.is_sqlite() {
            tokio::spawn(monitor::run(Arc::clone(&self)));
            tokio::spawn(monitor::run_integrity_checks(Arc::clone(&self)));
        }
        loop {
            let ingest = Arc::clone(&self);
            // The result is ignored, because a task that panics has already stopped the node.
            let _ = tokio::task::spawn_blocking(move || ingest.start_feeders()).await;
            let changed = self.node.ingest_changed.notified();
            if self.node.until_stopped(changed).await.is_none() {
                return;
            }
        }
    }

    fn start_feeders(self: &Arc<Self>) {
        // A running feeder records a change of rules at once, so that a backup soon has it.
        self.feeders
            .lock()
            .values()
            .for_each(|feeder| feeder.wake());
        if self.node.cluster.is_some() {
            for shard in self.node.shards.all() {
                self.start_leader_feeder(shard);
            }
            return;
        }
        let catalog = self.node.catalog.read();
        let deleted = catalog
            .deleted_collections
            .iter()
            .map(|([name], ())| name.clone());
        let current = self.node.shards.all().map(|shard| shard.name.clone());
        for vhost in deleted.chain(current) {
            let mut feeders = self.feeders.lock();
            if !feeders.contains_key(&vhost) && self.needs_feeder(&vhost) {
                feeders.insert(vhost.clone(), Feeder::start(self, vhost, None));
            }
        }
    }

    /// Starts a feeder for a shard that this node leads, replacing any feeder from an earlier
    /// period of leadership.
    fn start_leader_feeder(self: &Arc<Self>, shard: Arc<ShardDriver>) {
        cluster::approve_voters_if_empty(&self.node, &shard);
        let has_leadership_ended =
            shard.commit_progress.has_ended() || *self.node.stopping.borrow();
        if !has_leadership_ended && self.feeder(&shard).is_none() && self.has_collections(&shard) {
            let vhost = shard.name.clone();
            let leader = Leader::new(self, shard);
            let mut feeders = self.feeders.lock();
            feeders.insert(vhost.clone(), Feeder::start(self, vhost, leader));
        }
    }

    /// Whether a virtual host has backlogs or a file. In a cluster, the file may have collections
    /// that were deleted while this node was away.
    fn has_collections(&self, shard: &ShardDriver) -> bool {
        !shard.inspect(Shard::backlogs).is_empty()
            || self.store.has_file(&text_of(shard.name.as_bytes()))
    }

    /// Returns the leader's state, or `None` on a single node or if there are no collections. Fails
    /// while the sink must not be read.
    fn leader(&self, shard: &ShardDriver) -> Result<Option<Arc<Leader>>, Error> {
        match self.feeder(shard).and_then(|feeder| feeder.leader.clone()) {
            Some(leader) => leader.check_prepared().map(|()| Some(leader)),
            None if shard.commit_progress.has_ended() => Err(cluster::not_leader()),
            None if self.node.cluster.is_some() && self.has_collections(shard) => {
                Err(cluster::not_prepared())
            }
            None => Ok(None),
        }
    }

    fn needs_feeder(&self, vhost: &Name) -> bool {
        let shard = self.node.shards.get(vhost.as_bytes());
        shard.is_some_and(|shard| !shard.inspect(Shard::backlogs).is_empty())
            || self.is_being_deleted(vhost)
    }

    /// Whether the store may still have the collections of a deleted virtual host of that name.
    fn is_being_deleted(&self, vhost: &Name) -> bool {
        let catalog = self.node.catalog.read();
        catalog.deleted_collections.get([vhost]).is_some()
    }

    fn feeder(&self, shard: &ShardDriver) -> Option<Arc<Feeder>> {
        let feeders = self.feeders.lock();
        feeders
            .get(&shard.name)
            .filter(|feeder| feeder.belongs_to(shard))
            .cloned()
    }

    /// Runs `work`, which appends to the journal or waits for it, unless the journal is closing.
    fn with_journal<T>(&self, work: impl FnOnce() -> T) -> Result<T, Error> {
        let is_open = self.is_journal_open.read();
        if !*is_open {
            return Err(Error::Unavailable("the server is shutting down".to_owned()));
        }
        Ok(work())
    }

    /// Lets the feeders store what is left for a bounded time. Call it when no client is served any
    /// more, before the journal closes.
    pub fn stop(&self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        self.feeders
            .lock()
            .values()
            .for_each(|feeder| feeder.finish());
        while !self.feeders.lock().is_empty() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
        *self.is_journal_open.write() = false;
    }

    /// The sink of a virtual host.
    pub fn sink(&self, shard: &ShardDriver) -> Result<Arc<dyn Sink>, Error> {
        if self.is_being_deleted(&shard.name) {
            return Err(Error::Unavailable(
                "the collections of a deleted virtual host of this name are still being removed"
                    .to_owned(),
            ));
        }
        let vhost = text_of(shard.name.as_bytes());
        Ok(match (self.leader(shard)?, &self.node.cluster) {
            (Some(leader), _) => Arc::clone(&leader.sink),
            (None, Some(cluster)) => {
                let fence = cluster::fence(&self.node, cluster, &shard.commit_progress);
                self.store.fenced_sink(&vhost, fence)
            }
            (None, None) => self.store.sink(&vhost),
        })
    }

    /// Replicates a change of a collection's indexes. In a cluster, it blocks the thread until a
    /// majority has the change.
    pub fn replicate_indexes(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
    ) -> Result<(), Error> {
        self.leader(shard)?
            .map_or(Ok(()), |leader| leader.replicate_indexes(name))
    }

    /// The backlogs of a virtual host's collections.
    pub fn backlogs(&self, shard: &ShardDriver) -> Vec<Backlog> {
        let feeder = self.feeder(shard);
        let damage = self.file(&shard.name).and_then(|file| file.damage());
        let views = shard.inspect(Shard::backlogs).into_iter();
        let backlogs = views.map(|view| Backlog {
            error: feeder
                .as_ref()
                .and_then(|feeder| feeder.status(view.id)?.err())
                .or_else(|| damage.clone()),
            collection: view.collection,
            messages: view.messages,
            messages_max: view.messages_max,
            stored: view.stored,
            refused: view.refused,
            dropped: view.dropped,
        });
        backlogs.collect()
    }

    /// What was wrong with the messages of each collection of a virtual host.
    #[doc(hidden)]
    pub fn flaws(&self, shard: &ShardDriver) -> BTreeMap<CollectionName, flaws::Flaws> {
        let Some(feeder) = self.feeder(shard) else {
            return BTreeMap::new();
        };
        let views = shard.inspect(Shard::backlogs).into_iter();
        let flaws = feeder.flaws.lock();
        views
            .filter_map(|view| Some((view.collection, flaws.get(&view.id)?.clone())))
            .collect()
    }

    /// Deletes a collection with its documents and its backlog. Blocks the thread.
    pub fn drop_collection(&self, shard: &ShardDriver, name: &CollectionName) -> Result<(), Error> {
        let feeder = self.feeder(shard);
        // Holding this lock keeps the feeder from writing during the deletion.
        let mut writers = feeder.as_ref().map(|feeder| feeder.writers.lock());
        let backlog = shard
            .inspect(Shard::backlogs)
            .into_iter()
            .find(|backlog| backlog.collection == *name);
        // A backlog has a limit only while a rule names its collection.
        let has_rule = backlog
            .as_ref()
            .is_some_and(|backlog| backlog.messages_max.is_some());
        if has_rule {
            return Err(Error::Invalid(format!(
                "an ingest rule writes to collection {name}: delete the rule first"
            )));
        }

        // Delete the table before the backlog, so that a crash leaves no table without a backlog in
        // the journal. With SQLite in a cluster the order is reversed, because every new leader
        // deletes the copies that have no backlog.
        let sink = self.sink(shard)?;
        let sqlite_leader = self.leader(shard)?.filter(|leader| leader.has_copies());
        let is_feeder_locked_out = writers.is_some();
        if is_feeder_locked_out && self.can_delete_whole_file(shard, sink.as_ref(), name) {
            self.store.drop_vhost(&text_of(shard.name.as_bytes()))?;
        } else if sqlite_leader.is_none() {
            sink.drop_collection(name)?;
        }
        if let (Some(writers), Some(backlog)) = (&mut writers, backlog) {
            writers.remove(&backlog.id);
            if let Some(feeder) = &feeder {
                feeder.flaws.lock().remove(&backlog.id);
                feeder.alerts.lock().remove(&backlog.id);
                feeder.rules_in_use.lock().remove(&backlog.id);
            }
        }

        self.with_journal(|| {
            shard.delete_backlog(&self.node, name);
            self.node.log.sync_blocking(&shard.commit_progress)
        })?
        .map_err(|error| Error::Unavailable(error.to_string()))?;
        if let Some(leader) = sqlite_leader {
            leader.notify_deleted(name);
            sink.drop_collection(name)?;
        }
        Ok(())
    }

    /// Whether a single node can delete a collection by deleting its file, which needs no free
    /// space and works if the file is damaged.
    fn can_delete_whole_file(
        &self,
        shard: &ShardDriver,
        sink: &dyn Sink,
        name: &CollectionName,
    ) -> bool {
        let Some(file) = self.file(&shard.name) else {
            return false;
        };
        if self.node.cluster.is_some() {
            return false;
        }
        let backlogs = shard.inspect(Shard::backlogs);
        if backlogs.iter().any(|backlog| backlog.collection != *name) {
            return false;
        }
        match sink.collections() {
            Ok(tables) => tables.iter().all(|table| table.name == *name),
            Err(_) => file.damage().is_some(),
        }
    }
}
