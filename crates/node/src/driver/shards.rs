//! The shards of the node's virtual hosts.
//!
//! When a virtual host is deleted, its shard becomes *vacant*: it is empty, but keeps its ID in the
//! journal.
//!
//! Invariant: vacant shards are reused, so their number is bounded by the peak number of virtual
//! hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_cluster::GroupId;
use menzil_core::Log as _;
use menzil_core::resume::ClientId;
use menzil_core::{Shard, ShardSettings};
use menzil_journal::Freeze;
use menzil_model::{ConnectionId, Name, ShardId};
use parking_lot::{Mutex, RecursiveRwLock, RwLock};
use tokio::sync::Notify;

use super::Node;
use super::shard_driver::{ShardDriver, ShardExport};
use crate::metadata::catalog::VirtualHost;
use crate::monitoring::meters::Totals;

/// The shards, sorted by name. Readers take a snapshot of the list and never block a writer.
/// Writers hold the lock for catalog changes.
pub struct Shards {
    by_name: RwLock<Arc<Vec<Arc<ShardDriver>>>>,
    /// Shards of deleted virtual hosts. They still need checkpoints to free their segments, and new
    /// virtual hosts reuse them.
    vacant: Mutex<BTreeSet<ShardId>>,
    /// Counters of deleted virtual hosts.
    deleted_totals: Mutex<Totals>,
    /// Locked before any shard: exclusively while totals are read, and shared while a virtual host
    /// is emptied, so that each is counted exactly once. The shared lock is recursive, so that it
    /// does not queue behind a thread that waits for another virtual host's export.
    totals_lock: RecursiveRwLock<()>,
    /// The same shards by their ID in the journal.
    by_id: RwLock<BTreeMap<ShardId, Arc<ShardDriver>>>,
    /// In a cluster, the same shards by the ID of their Raft group.
    by_group: RwLock<BTreeMap<GroupId, Arc<ShardDriver>>>,
    pub(crate) settings: ShardSettings,
    /// Notified when a shard is added or removed.
    pub(crate) changed: Notify,
}

impl Shards {
    pub(crate) fn new(
        mut drivers: Vec<Arc<ShardDriver>>,
        vacant: BTreeSet<ShardId>,
        settings: ShardSettings,
    ) -> Self {
        drivers.sort_by(|a, b| a.name.cmp(&b.name));
        let by_id = drivers
            .iter()
            .map(|driver| (driver.id, Arc::clone(driver)))
            .collect();
        Self {
            by_id: RwLock::new(by_id),
            by_name: RwLock::new(Arc::new(drivers)),
            vacant: Mutex::new(vacant),
            deleted_totals: Mutex::default(),
            totals_lock: RecursiveRwLock::default(),
            by_group: RwLock::default(),
            settings,
            changed: Notify::new(),
        }
    }

    /// The virtual host of that name.
    pub fn get(&self, name: &[u8]) -> Option<Arc<ShardDriver>> {
        let drivers = self.by_name.read();
        let index = drivers.binary_search_by(|shard| shard.name.as_bytes().cmp(name));
        drivers.get(index.ok()?).cloned()
    }

    pub(super) fn get_by_id(&self, id: ShardId) -> Option<Arc<ShardDriver>> {
        self.by_id.read().get(&id).cloned()
    }

    /// A snapshot of all shards, sorted by name.
    pub fn all(&self) -> impl Iterator<Item = Arc<ShardDriver>> + use<> {
        let drivers = Arc::clone(&self.by_name.read());
        (0..drivers.len()).filter_map(move |index| drivers.get(index).cloned())
    }

    /// The counters of all virtual hosts, including deleted ones. Blocks; do not call from a task.
    pub fn totals(&self) -> Totals {
        let _totals_guard = self.totals_lock.write();
        let mut sum = *self.deleted_totals.lock();
        for driver in self.all().filter(|driver| !driver.is_deleted()) {
            sum += driver.totals();
            // Traffic is read in numbered parts, so that each lock of the shard is short.
            for traffic in (0..).map_while(|part| driver.traffic(part)) {
                sum.traffic += traffic;
            }
        }
        sum
    }

    /// Creates the shard of a virtual host that is already durable in the catalog. If the shard's
    /// first facts are lost, startup creates it again.
    pub(crate) fn add(&self, node: &Node, name: &Name, entry: &VirtualHost) {
        let id = self
            .vacant
            .lock()
            .pop_first()
            .unwrap_or_else(|| self.next_shard_id());
        let mut shard = Shard::new(self.settings.clone());
        shard.set_session_limits(node.vhost_settings.borrow().session_limits);
        let progress = node.log.commit_progress(id);
        shard.start(
            node.clock.now_ms(),
            name,
            &mut node.log.shard_log(id, &progress),
        );
        let driver = ShardDriver::new(id, name.clone(), shard, progress);
        driver.apply_catalog_entry(entry);
        self.insert(Arc::new(driver));
    }

    fn next_shard_id(&self) -> ShardId {
        let highest = self.by_id.read().last_key_value().map(|(id, _)| id.0);
        ShardId(highest.unwrap_or(0) + 1)
    }

    pub(crate) fn insert(&self, driver: Arc<ShardDriver>) {
        if let Some(leadership) = driver.commit_progress.leadership() {
            self.by_group
                .write()
                .insert(leadership.group, Arc::clone(&driver));
        }
        self.by_id.write().insert(driver.id, Arc::clone(&driver));
        let mut drivers = self.by_name.write();
        let index = drivers.partition_point(|shard| shard.name < driver.name);
        Arc::make_mut(&mut drivers).insert(index, driver);
        self.changed.notify_one();
    }

    /// The shard of a group that this node leads.
    pub fn get_by_group(&self, group: GroupId) -> Option<Arc<ShardDriver>> {
        self.by_group.read().get(&group).cloned()
    }

    /// Deletes a virtual host of a single node. Blocks the thread until the deletion is on disk.
    pub(crate) fn delete(&self, node: &Node, driver: &ShardDriver) {
        let old_shard = self.vacate(node, driver);
        node.log.sync_journal(driver.id);
        self.unlist(node, driver);
        // Release every reference of the old state, so that the journal can free its records.
        old_shard.for_each_reference(&mut |first, count, reference_count| {
            for _ in 0..reference_count {
                node.log
                    .shard_log(driver.id, &driver.commit_progress)
                    .release_run(first, count);
            }
        });
        // A new virtual host may now reuse the ID.
        self.vacant.lock().insert(driver.id);
    }

    /// Drops a shard whose leadership is over, and closes its clients.
    pub(crate) fn demote(&self, node: &Node, driver: &ShardDriver) {
        let old_shard = self.vacate(node, driver);
        if let Some(leadership) = driver.commit_progress.leadership() {
            self.by_group.write().remove(&leadership.group);
        }
        self.unlist(node, driver);
        old_shard.discard();
    }

    /// Empties a shard, adds its counters to those of deleted virtual hosts, and returns its old
    /// state.
    fn vacate(&self, node: &Node, driver: &ShardDriver) -> Shard {
        let _totals_guard = self.totals_lock.read();
        let (old_shard, totals) = driver.take_state(node);
        add_totals(&mut self.deleted_totals.lock(), &old_shard, &totals);
        old_shard
    }

    /// Empties a shard for a planned change of leader; see [`ShardDriver::export`]. The shard stays
    /// listed until [`Shards::demote`] is called.
    pub(crate) fn export(
        &self,
        node: &Node,
        driver: &ShardDriver,
        clients: &[(ConnectionId, ClientId)],
        copy: Option<menzil_core::HandoffCopy>,
    ) -> Option<ShardExport> {
        let _totals_guard = self.totals_lock.read();
        let (export, totals) = driver.export(node, clients, copy)?;
        add_totals(&mut self.deleted_totals.lock(), &export.shard, &totals);
        Some(export)
    }

    fn unlist(&self, node: &Node, driver: &ShardDriver) {
        Arc::make_mut(&mut self.by_name.write()).retain(|shard| shard.id != driver.id);
        self.by_id.write().remove(&driver.id);
        self.changed.notify_one();
        for connection in node.connections.lock().values() {
            if connection.shard().is_some_and(|shard| shard.is_deleted()) {
                // The check makes the connection notice that its shard is gone.
                connection.request_permission_check();
            }
        }
        driver.commit_waiters.lock().clear();
    }

    /// Returns the journal position for a checkpoint of each vacant shard.
    pub(super) fn freeze_vacant(&self, node: &Node) -> Vec<Freeze> {
        self.vacant
            .lock()
            .iter()
            .map(|id| node.journal.freeze(*id))
            .collect()
    }
}

/// Adds the counters of a shard that was emptied to the sum.
fn add_totals(sum: &mut Totals, old_shard: &Shard, totals: &Totals) {
    *sum += *totals;
    for traffic in (0..).map_while(|part| old_shard.traffic(part)) {
        sum.traffic += traffic;
    }
}
