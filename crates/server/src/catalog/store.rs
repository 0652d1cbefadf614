//! The catalog's way to the disk, and from there into force.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_journal::Freeze;
use menzil_model::{Class, Fact, Name, ShardId};
use parking_lot::{Mutex, MutexGuard};

use super::{Catalog, ChangeError, Draft};
use crate::driver::Node;
use crate::driver::recovery::write_checkpoint_fact;

/// The catalog of a node. Nothing is written until something is changed.
#[derive(Default)]
pub(crate) struct Store {
    in_force: Mutex<Arc<Catalog>>,
    /// As of the last record, which may not be on disk yet.
    appended: Mutex<Arc<Catalog>>,
    turn: Mutex<()>,
    /// Of the last checkpoint and the records since.
    bytes: AtomicU64,
    /// What a running import will add to the checkpoints.
    pub(crate) import_bytes: AtomicU64,
}

impl Store {
    pub(crate) fn read(&self) -> Arc<Catalog> {
        Arc::clone(&self.in_force.lock())
    }

    /// At the start.
    pub(crate) fn recovered(&self, catalog: Catalog) {
        self.payload(&catalog);
        let catalog = Arc::new(catalog);
        *self.appended.lock() = Arc::clone(&catalog);
        *self.in_force.lock() = catalog;
    }

    /// Waits until nobody else changes the catalog. Not for tasks.
    pub(crate) fn turn<'a>(&'a self, node: &'a Node, by: &'a Name) -> Turn<'a> {
        Turn {
            node,
            by,
            _held: self.turn.lock(),
        }
    }

    /// About how many bytes a checkpoint of it takes, with the objects of a running import.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) + self.import_bytes.load(Ordering::Relaxed)
    }

    /// A checkpoint's moment and payload; `None` where nothing was ever written.
    pub(crate) fn freeze(&self, node: &Node) -> Option<(Freeze, Vec<u8>)> {
        let appended = self.appended.lock();
        let (catalog, freeze) = (Arc::clone(&appended), node.journal.freeze(ShardId::CATALOG));
        drop(appended);
        (freeze.index() > 0).then(|| (freeze, self.payload(&catalog)))
    }

    fn payload(&self, catalog: &Catalog) -> Vec<u8> {
        let mut payload = Vec::new();
        for fact in catalog.clone().into_facts() {
            write_checkpoint_fact(&fact, &mut payload);
        }
        self.bytes.store(payload.len() as u64, Ordering::Relaxed);
        payload
    }
}

/// The right to change the catalog, and to add and delete virtual hosts.
pub(crate) struct Turn<'a> {
    node: &'a Node,
    by: &'a Name,
    _held: MutexGuard<'a, ()>,
}

impl<'a> Turn<'a> {
    pub(crate) fn draft(&self) -> Draft<'a> {
        let node = self.node;
        Draft {
            catalog: Catalog::clone(&node.catalog.read()),
            settings: &node.settings,
            table: node.users.table(),
            vhosts: node.shards.all().map(|shard| shard.name.clone()).collect(),
        }
    }

    /// A small change may use the reserve: on a full disk one can still lock a publisher out, or
    /// delete a virtual host.
    pub(crate) fn check_room(&self, bytes: u64) -> Result<(), ChangeError> {
        let journal = &self.node.journal;
        if *self.node.stopping.borrow() {
            return Err(ChangeError::Stopping);
        }
        if bytes > RECORD_BYTES_MAX {
            return Err("it is too much at once: import it in parts"
                .to_owned()
                .into());
        }
        let has_room = journal.make_room(bytes)
            || bytes <= SMALL_BYTES && journal.has_reserve(4 * SMALL_BYTES);
        has_room.then_some(()).ok_or(ChangeError::NoRoom)
    }

    /// Returns once it is on disk and in force.
    pub(crate) fn commit(&self, draft: Draft<'_>) -> Result<(), ChangeError> {
        let (node, store) = (self.node, &self.node.catalog);
        let (before, mut catalog) = (store.read(), draft.catalog.clone());
        let facts = catalog.take_changes();
        if facts.is_empty() {
            return Ok(());
        }
        let mut record = Vec::new();
        Fact::Group(facts).encode(&mut record);
        let added = draft.vhosts.len().saturating_sub(node.shards.all().count());
        self.check_room((record.len() + added * NEW_VHOST_BYTES) as u64)?;
        if !node
            .journal
            .make_room_for_record(ShardId::CATALOG, record.len() as u64)
        {
            return Err(ChangeError::NoRoom);
        }
        // First, so that no crash leaves them to the next user of that name.
        self.end_sessions_of_deleted(&draft.catalog);
        let catalog = Arc::new(catalog);
        let mut appended = store.appended.lock();
        node.journal
            .append(ShardId::CATALOG, Class::Topology, 0, |bytes| {
                bytes.extend_from_slice(&record);
            });
        *appended = Arc::clone(&catalog);
        drop(appended);
        store
            .bytes
            .fetch_add(record.len() as u64, Ordering::Relaxed);
        node.wait_appended(ShardId::CATALOG);
        *store.in_force.lock() = catalog;
        let changed = draft.catalog;
        // Of clients that came meanwhile.
        self.end_sessions_of_deleted(&changed);
        self.publish(&changed);
        crate::mqtt::review::after_change(node, &changed);
        super::audit::tell(node, self.by, &before, &changed);
        Ok(())
    }

    fn end_sessions_of_deleted(&self, changed: &Catalog) {
        let removed = changed.users.changes().filter(|(_, now)| now.is_none());
        let retired = changed.retired.changes().filter(|(_, now)| now.is_some());
        let users: BTreeSet<&Name> = removed
            .map(|([user], _)| user)
            .chain(retired.map(|([user], _)| user))
            .collect();
        if !users.is_empty() {
            for shard in self.node.shards.all() {
                shard.revoke_sessions(self.node, &users);
            }
        }
    }

    /// Tells shards and connections of what has changed for them.
    fn publish(&self, changed: &Catalog) {
        let node = self.node;
        for ([name], vhost) in changed.vhosts.changes() {
            match (node.shards.get(name.as_bytes()), vhost) {
                (Some(shard), Some(vhost)) => shard.describe(vhost),
                (None, Some(vhost)) => node.shards.add(node, name, vhost),
                (_, None) => {}
            }
        }
        let users: BTreeSet<&Name> = (changed.users.changes().map(|([user], _)| user))
            .chain(changed.retired.changes().map(|([user], _)| user))
            .chain(changed.permissions.changes().map(|([user, _], _)| user))
            .chain(
                changed
                    .topic_permissions
                    .changes()
                    .map(|([user, ..], _)| user),
            )
            .collect();
        if users.is_empty() {
            return;
        }
        for link in node.links.lock().values() {
            if link.identity().is_some_and(|who| users.contains(&who.name)) {
                link.ask_for_review();
            }
        }
    }
}

const SMALL_BYTES: u64 = 4096;
const RECORD_BYTES_MAX: u64 = 400 << 20;
/// The records of its predeclared exchanges.
const NEW_VHOST_BYTES: usize = 1024;
