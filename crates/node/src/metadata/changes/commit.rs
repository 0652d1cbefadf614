//! Writes a catalog change to the journal and applies it.
//!
//! Invariant: changes run one at a time, and each returns only once it is committed and in effect.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::grant::Grant;
use crate::cluster::state::Cluster;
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
    by: Actor,
    /// In a cluster, the cluster-wide lock, or the reason why this node did not get it.
    grant: Option<RefCell<Result<Grant, ChangeError>>>,
    _held: MutexGuard<'a, ()>,
}

impl<'a> CatalogLock<'a> {
    /// Waits until no other change is in progress. Blocks the thread.
    pub fn take(node: &'a Node, by: impl Into<Actor>) -> Self {
        let held = node.catalog.turn.lock();
        let grant = node.cluster.as_ref().map(|cluster| {
            let node = node.this.upgrade();
            let take = async move {
                Some(Grant::take(node.as_ref()?, node.as_ref()?.cluster.as_ref()?).await)
            };
            RefCell::new(
                cluster
                    .block_on(take)
                    .flatten()
                    .unwrap_or(Err(ChangeError::Stopping)),
            )
        });
        Self {
            node,
            by: by.into(),
            grant,
            _held: held,
        }
    }

    /// Fails if the cluster cannot be changed through this node now. Its catalog may then be stale.
    pub fn check_granted(&self) -> Result<(), ChangeError> {
        let grant = self.grant.as_ref();
        grant.map_or(Ok(()), |grant| {
            grant.borrow().as_ref().map(drop).map_err(Clone::clone)
        })
    }

    /// Commits the record in a cluster, whose nodes then apply it.
    fn replicate(&self, cluster: &Cluster, record: Vec<u8>) -> Result<(), ChangeError> {
        let place = self.grant.as_ref().ok_or(ChangeError::Stopping)?;
        let mut grant = place.replace(Err(ChangeError::Stopping))?;
        let node = self.node.this.upgrade();
        let commit = async move {
            let node = node?;
            let committed = grant.commit(&node, node.cluster.as_ref()?, &record).await;
            Some(committed.map(|()| grant))
        };
        *place.borrow_mut() = cluster
            .block_on(commit)
            .flatten()
            .unwrap_or(Err(ChangeError::Stopping));
        self.check_granted()
    }

    pub fn draft(&self) -> CatalogDraft<'a> {
        let node = self.node;
        CatalogDraft {
            catalog: Catalog::clone(&node.catalog.read()),
            settings: &node.settings,
            table: node.users.table(),
            vhosts: node.vhost_names().into_iter().collect(),
        }
    }

    /// Checks for disk space. A small change may use the reserve, so that on a full disk an
    /// operator can still lock out a publisher or delete a virtual host.
    pub(crate) fn check_room(&self, bytes: u64) -> Result<(), ChangeError> {
        let journal = &self.node.journal;
        if *self.node.stopping.borrow() {
            return Err(ChangeError::Stopping);
        }
        if bytes > RECORD_BYTES_MAX {
            return Err("the change is too large: import it in parts"
                .to_owned()
                .into());
        }
        let has_room = journal.make_room(bytes)
            || bytes <= SMALL_BYTES && journal.has_reserve(4 * SMALL_BYTES);
        has_room.then_some(()).ok_or(ChangeError::NoRoom)
    }

    /// Adds an audit record to a change. On a full disk, a change that is empty stays empty.
    pub fn record(&self, draft: &mut CatalogDraft<'_>, record: Record) {
        let node = self.node;
        if node.is_auditing() && (draft.change_count() > 0 || node.journal.make_room(SMALL_BYTES)) {
            draft.catalog.audit.append(record);
            draft.catalog.audit.trim(node.settings.audit_records_max, 1);
        }
    }

    /// Commits a change. Returns once it is on disk and in effect.
    pub fn commit(&self, mut draft: CatalogDraft<'_>) -> Result<(), ChangeError> {
        let node = self.node;
        let store = &self.node.catalog;
        self.check_granted()?;
        if let Some(cluster) = &node.cluster {
            draft.place_groups(&cluster.view());
            draft.number_deleted_users(node.clock.now_ms());
        }
        let (before, mut catalog) = (store.read(), draft.catalog.clone());
        let mut facts = catalog.take_changes();
        if facts.is_empty() {
            return Ok(());
        }
        let change = (&*before, &draft.catalog);
        let trail = (&mut catalog, &mut facts);
        let exempt = super::trail::record_changes(node, &self.by, change, trail);
        let mut record = Vec::new();
        Fact::Group(facts).encode(&mut record);
        let added = draft.vhosts.len().saturating_sub(node.vhost_names().len());
        self.check_room((record.len().saturating_sub(exempt) + added * NEW_VHOST_BYTES) as u64)?;
        if let Some(cluster) = &node.cluster {
            self.replicate(cluster, record)?;
            super::audit::log_changes(node, &self.by.user, &before, &draft.catalog);
            return Ok(());
        }
        if !node
            .journal
            .make_room_for_record(ShardId::CATALOG, record.len() as u64)
        {
            return Err(ChangeError::NoRoom);
        }
        // End the sessions first, so that a crash cannot leave them to a new user of the same name.
        end_sessions_of_deleted(node, &draft.catalog);
        let catalog = Arc::new(catalog);
        let mut appended = store.appended.lock();
        node.log.append_to_catalog(&record);
        *appended = Arc::clone(&catalog);
        drop(appended);
        store
            .bytes
            .fetch_add(record.len() as u64, Ordering::Relaxed);
        node.log.sync_journal(ShardId::CATALOG);
        crate::auth::sessions::review::before_change(node, &draft.catalog);
        *store.in_force.lock() = catalog;
        let changed = draft.catalog;
        take_effect(node, &changed);
        super::audit::log_changes(node, &self.by.user, &before, &changed);
        Ok(())
    }
}

/// Applies a committed change to this node's shards and connections.
pub(crate) fn take_effect(node: &Node, changed: &Catalog) {
    end_sessions_of_deleted(node, changed);
    publish(node, changed);
    crate::auth::owners::after_change(node, changed);
    crate::auth::sessions::review::after_change(node, changed);
    node.catalog_changed.notify_one();
}

fn end_sessions_of_deleted(node: &Node, changed: &Catalog) {
    let users = changed.users_being_deleted();
    let is_numbered = changed.deleted_users.changes().next().is_some();
    if users.is_empty() && !is_numbered {
        return;
    }
    for shard in node.shards.all() {
        let has_any = if node.cluster.is_some() {
            crate::auth::sessions::review::end_sessions_of_deleted(node, &shard, changed)
        } else {
            shard.revoke_sessions(node, |stored| {
                crate::auth::sessions::review::is_owned_by(node, stored, &users)
            })
        };
        if has_any {
            // If this fails, the next leader ends them.
            let _ = node.log.sync_blocking(&shard.marks);
        }
    }
}

/// Notifies the shards and connections that the change affects.
fn publish(node: &Node, changed: &Catalog) {
    if changed.cluster.changes().next().is_some() && changed.cluster_entry().feature_level >= 2 {
        node.shards
            .all()
            .for_each(|shard| shard.enable_quorum_priorities());
        if changed.cluster_entry().feature_level >= 3 {
            node.shards
                .all()
                .for_each(|shard| shard.enable_durable_holds(node));
        }
    }
    for ([name], vhost) in changed.vhosts.changes() {
        match (node.shards.get(name.as_bytes()), vhost) {
            (Some(shard), Some(vhost)) => shard.apply_catalog_entry(vhost),
            (None, Some(vhost)) if node.cluster.is_none() => node.shards.add(node, name, vhost),
            _ => {}
        }
    }
    let users = changed.users_with_changed_rights();
    if users.is_empty() {
        return;
    }
    for link in node.connections.lock().values() {
        if link.identity().is_some_and(|who| users.contains(&who.name)) {
            link.request_permission_check();
        }
    }
}

const SMALL_BYTES: u64 = 4096;

const RECORD_BYTES_MAX: u64 = 400 << 20;

/// The journal space for a new virtual host's predeclared exchanges.
const NEW_VHOST_BYTES: usize = 1024;
