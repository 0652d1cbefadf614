//! Writes a catalog change to the journal and applies it.
//!
//! Invariant: changes run one at a time, and each returns only once it is committed and in effect.
//!
//! In a cluster, a change also needs the cluster-wide lock, which the catalog's leader grants.
//! The *reserve* is journal space that is kept free for use when the disk is full.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::grant::ClusterLock;
use crate::auth::sessions::review;
use crate::cluster::state::Cluster;
use crate::feature_level;
use menzil_model::{Fact, ShardId};
use parking_lot::MutexGuard;
use std::cell::RefCell;

use super::{CatalogDraft, ChangeError};
use crate::driver::Node;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::audit::{Actor, Record};

/// The exclusive lock for changing the catalog, and for adding and deleting virtual hosts.
pub struct CatalogLock<'a> {
    node: &'a Node,
    actor: Actor,
    /// In a cluster, the cluster-wide lock, or the reason why this node did not get it.
    cluster_lock: Option<RefCell<Result<ClusterLock, ChangeError>>>,
    _local_guard: MutexGuard<'a, ()>,
}

impl<'a> CatalogLock<'a> {
    /// Waits until no other change is in progress. Blocks the thread.
    pub fn acquire(node: &'a Node, actor: impl Into<Actor>) -> Self {
        let local_guard = node.catalog.change_lock.lock();
        let cluster_lock = node
            .cluster
            .as_ref()
            .map(|cluster| RefCell::new(acquire_cluster_lock(node, cluster)));
        Self {
            node,
            actor: actor.into(),
            cluster_lock,
            _local_guard: local_guard,
        }
    }

    /// Fails if this node did not get the cluster-wide lock. Its catalog may then be stale.
    pub fn check_cluster_lock(&self) -> Result<(), ChangeError> {
        if let Some(cluster_lock) = &self.cluster_lock
            && let Err(error) = &*cluster_lock.borrow()
        {
            return Err(error.clone());
        }
        Ok(())
    }

    /// Commits the record in a cluster, whose nodes then apply it.
    fn replicate(&self, cluster: &Cluster, record: Vec<u8>) -> Result<(), ChangeError> {
        let slot = self.cluster_lock.as_ref().ok_or(ChangeError::Stopping)?;
        // The future owns the cluster-wide lock, and gives it back only if the commit succeeds. The
        // error is a placeholder until then.
        let mut cluster_lock = slot.replace(Err(ChangeError::Stopping))?;
        // The future must own the node, so it gets an `Arc` from the node's weak self-reference.
        let node = self.node.weak_self.upgrade();
        let commit = async move {
            let node = node.ok_or(ChangeError::Stopping)?;
            let cluster = node.cluster.as_ref().ok_or(ChangeError::Stopping)?;
            cluster_lock.commit(&node, cluster, &record).await?;
            Ok(cluster_lock)
        };
        *slot.borrow_mut() = cluster
            .block_on(commit)
            .unwrap_or(Err(ChangeError::Stopping));
        self.check_cluster_lock()
    }

    pub fn draft(&self) -> CatalogDraft<'a> {
        let node = self.node;
        CatalogDraft {
            catalog: Catalog::clone(&node.catalog.read()),
            settings: &node.settings,
            configured_users: node.users.table(),
            vhosts: node.vhost_names().into_iter().collect(),
        }
    }

    /// Checks for disk space. A small change may use the reserve, so that on a full disk an
    /// operator can still lock out a publisher or delete a virtual host.
    pub(crate) fn check_disk_space(&self, bytes: u64) -> Result<(), ChangeError> {
        let journal = &self.node.journal;
        if *self.node.stopping.borrow() {
            return Err(ChangeError::Stopping);
        }
        if bytes > RECORD_BYTES_MAX {
            return Err("the change is too large: import it in parts"
                .to_owned()
                .into());
        }
        let has_space = journal.make_room(bytes)
            || (bytes <= SMALL_CHANGE_BYTES_MAX && journal.has_reserve(RESERVE_BYTES_MIN));
        if !has_space {
            return Err(ChangeError::DiskFull);
        }
        Ok(())
    }

    /// Adds an audit record to a change. On a full disk, the record is left out if the draft has no
    /// other changes.
    pub fn add_audit_record(&self, draft: &mut CatalogDraft<'_>, record: Record) {
        let node = self.node;
        if node.is_auditing()
            && (draft.change_count() > 0 || node.journal.make_room(SMALL_CHANGE_BYTES_MAX))
        {
            draft.catalog.audit.append(record);
            // One record was added, so at most one is evicted.
            draft.catalog.audit.trim(node.settings.audit_records_max, 1);
        }
    }

    /// Commits a change. Returns once it is on disk and in effect.
    pub fn commit(&self, mut draft: CatalogDraft<'_>) -> Result<(), ChangeError> {
        let node = self.node;

        self.check_cluster_lock()?;
        if let Some(cluster) = &node.cluster {
            draft.place_groups(&cluster.view());
            draft.assign_deletion_number(node.clock.now_ms());
        }

        let before = node.catalog.read();
        // The draft keeps its list of changes, which the later steps need.
        let mut catalog = draft.catalog.clone();
        let mut facts = catalog.take_changes();
        if facts.is_empty() {
            return Ok(());
        }

        // On a full disk, the audit records do not count towards the size of the change, so that
        // they cannot make it too large for the reserve.
        let uncounted_audit_bytes = super::trail::record_changes(
            node,
            &self.actor,
            &before,
            &draft.catalog,
            &mut catalog,
            &mut facts,
        );
        let mut record = Vec::new();
        Fact::Group(facts).encode(&mut record);
        let new_vhosts = draft.vhosts.len().saturating_sub(node.vhost_names().len());
        let needed_bytes =
            record.len().saturating_sub(uncounted_audit_bytes) + new_vhosts * NEW_VHOST_BYTES;
        self.check_disk_space(needed_bytes as u64)?;

        match &node.cluster {
            Some(cluster) => self.replicate(cluster, record)?,
            None => self.commit_locally(&record, catalog, &draft.catalog)?,
        }
        super::audit::log_changes(node, &self.actor.user, &before, &draft.catalog);
        Ok(())
    }

    /// Commits the record on a single node, and makes `catalog` current. `changed` is the same
    /// catalog with its list of changes, which are then applied to shards and connections.
    fn commit_locally(
        &self,
        record: &[u8],
        catalog: Catalog,
        changed: &Catalog,
    ) -> Result<(), ChangeError> {
        let node = self.node;
        let store = &node.catalog;
        if !node
            .journal
            .make_room_for_record(ShardId::CATALOG, record.len() as u64)
        {
            return Err(ChangeError::DiskFull);
        }

        // End the sessions first, so that a crash cannot leave them to a new user of the same name.
        end_sessions_of_deleted(node, changed);
        let catalog = Arc::new(catalog);
        // The lock keeps a checkpoint from seeing the record without the new catalog.
        let mut appended = store.appended.lock();
        let had_import = appended.pending_import.iter().len() > 0;
        node.log.append_to_catalog(record);
        *appended = Arc::clone(&catalog);
        drop(appended);
        store
            .stored_bytes
            .fetch_add(record.len() as u64, Ordering::Relaxed);
        node.log.sync_journal(ShardId::CATALOG);
        review::before_change(node, changed);
        *store.committed.lock() = catalog;
        if had_import {
            // The definitions of a finished import would otherwise count until the next checkpoint.
            store.recompute_size();
        }
        apply_committed_change(node, changed);
        Ok(())
    }
}

/// Waits for the cluster-wide lock. Blocks the thread.
fn acquire_cluster_lock(node: &Node, cluster: &Cluster) -> Result<ClusterLock, ChangeError> {
    let node = node.weak_self.upgrade();
    let acquire = async move {
        let node = node.ok_or(ChangeError::Stopping)?;
        let cluster = node.cluster.as_ref().ok_or(ChangeError::Stopping)?;
        ClusterLock::acquire(&node, cluster).await
    };
    cluster
        .block_on(acquire)
        .unwrap_or(Err(ChangeError::Stopping))
}

/// Applies a committed change to this node's shards and connections.
pub(crate) fn apply_committed_change(node: &Node, changed: &Catalog) {
    end_sessions_of_deleted(node, changed);
    enable_features(node, changed);
    apply_vhost_entries(node, changed);
    request_permission_checks(node, changed);
    crate::auth::owners::after_change(node, changed);
    review::after_change(node, changed);
    node.catalog_changed.notify_one();
}

/// Ends the MQTT sessions of the users that the change deletes, and waits for the commit.
fn end_sessions_of_deleted(node: &Node, changed: &Catalog) {
    let users = changed.users_being_deleted();
    // A cluster numbers its deletions of users, so that each shard applies them once.
    let has_numbered_deletions = changed.deleted_users.changes().next().is_some();
    if users.is_empty() && !has_numbered_deletions {
        return;
    }
    for shard in node.shards.all() {
        let has_ended_sessions = if node.cluster.is_some() {
            review::end_sessions_of_deleted(node, &shard, changed)
        } else {
            shard.revoke_sessions(node, |session| review::is_owned_by(node, session, &users))
        };
        if has_ended_sessions {
            // If the commit fails, the next leader ends the sessions.
            let _ = node.log.sync_blocking(&shard.commit_progress);
        }
    }
}

/// Enables features in the shards if the cluster's feature level may have risen.
fn enable_features(node: &Node, changed: &Catalog) {
    let has_cluster_entry_changed = changed.cluster.changes().next().is_some();
    if !has_cluster_entry_changed {
        return;
    }

    let level = changed.cluster_entry().feature_level;
    if level >= feature_level::RELEASE_0_3 {
        for shard in node.shards.all() {
            shard.set_feature_level(level);
        }
    }
    if level >= feature_level::RELEASE_0_4 {
        for shard in node.shards.all() {
            shard.enable_durable_holds(node);
        }
    }
}

/// Passes the changed entries of virtual hosts to their shards. A single node also creates the
/// shards of new virtual hosts here.
fn apply_vhost_entries(node: &Node, changed: &Catalog) {
    for ([name], vhost) in changed.vhosts.changes() {
        match (node.shards.get(name.as_bytes()), vhost) {
            (Some(shard), Some(vhost)) => shard.apply_catalog_entry(vhost),
            (None, Some(vhost)) if node.cluster.is_none() => node.shards.add(node, name, vhost),
            _ => {}
        }
    }
}

/// Makes the connections of the affected users check their permissions again.
fn request_permission_checks(node: &Node, changed: &Catalog) {
    let users = changed.users_with_changed_rights();
    if users.is_empty() {
        return;
    }

    for connection in node.connections.lock().values() {
        if connection
            .identity()
            .is_some_and(|identity| users.contains(&identity.name))
        {
            connection.request_permission_check();
        }
    }
}

/// A change of at most this size may use the reserve, as long as [`RESERVE_BYTES_MIN`] bytes of the
/// reserve are free.
const SMALL_CHANGE_BYTES_MAX: u64 = 4096;
const RESERVE_BYTES_MIN: u64 = 4 * SMALL_CHANGE_BYTES_MAX;

const RECORD_BYTES_MAX: u64 = 400 << 20;

/// The journal space for a new virtual host's predeclared exchanges.
const NEW_VHOST_BYTES: usize = 1024;
