//! The current catalog and its checkpoints. Invariant: nothing is written until something changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_cluster::write_checkpoint_fact;
use menzil_journal::{Freeze, Journal, OsDisk};
use menzil_model::Fact;
use menzil_model::ShardId;
use parking_lot::Mutex;

use super::Catalog;

/// The catalog of a node. Nothing is written until something is changed.
#[derive(Default)]
pub struct CatalogStore {
    /// The committed catalog, which readers see.
    pub(crate) committed: Mutex<Arc<Catalog>>,
    /// The catalog as of the last appended record, which may not be on disk yet.
    pub(crate) appended: Mutex<Arc<Catalog>>,
    /// The lock that is held during a change.
    pub(crate) change_lock: Mutex<()>,
    /// The size of the last checkpoint and the records since, in bytes.
    pub(crate) stored_bytes: AtomicU64,
    /// What a running import will add to the checkpoints.
    pub import_bytes: AtomicU64,
}

impl CatalogStore {
    pub fn read(&self) -> Arc<Catalog> {
        Arc::clone(&self.committed.lock())
    }

    /// Installs the recovered catalog at startup.
    pub(crate) fn install_recovered(&self, catalog: Catalog) {
        // The checkpoint is encoded only to record its size.
        self.encode_and_measure(&catalog);
        let catalog = Arc::new(catalog);
        *self.appended.lock() = Arc::clone(&catalog);
        *self.committed.lock() = catalog;
    }

    /// In a cluster, installs the catalog that results from these committed facts.
    pub(crate) fn replace(&self, changed: &Catalog, facts: &[Fact]) {
        // The facts are encoded only to measure them.
        let mut record = Vec::new();
        for fact in facts {
            fact.encode(&mut record);
        }
        self.stored_bytes
            .fetch_add(record.len() as u64, Ordering::Relaxed);
        let mut catalog = changed.clone();
        catalog.clear_changes();
        *self.committed.lock() = Arc::new(catalog);
    }

    /// Recomputes the size of the catalog's checkpoint.
    pub(crate) fn recompute_size(&self) {
        self.encode_and_measure(&self.read());
    }

    /// Estimates the size of the catalog's checkpoint, including the objects of a running import.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed) + self.import_bytes.load(Ordering::Relaxed)
    }

    /// The journal position and payload for a checkpoint; `None` if nothing was ever written.
    pub(crate) fn freeze(&self, journal: &Journal<OsDisk>) -> Option<(Freeze, Vec<u8>)> {
        // The lock keeps the catalog and the journal position consistent with each other.
        let appended = self.appended.lock();
        let catalog = Arc::clone(&appended);
        let freeze = journal.freeze(ShardId::CATALOG);
        drop(appended);
        (freeze.index() > 0).then(|| (freeze, self.encode_and_measure(&catalog)))
    }

    /// Encodes a catalog as a checkpoint, and records its size in `stored_bytes`.
    fn encode_and_measure(&self, catalog: &Catalog) -> Vec<u8> {
        let mut payload = Vec::new();
        for fact in catalog.clone().into_facts() {
            write_checkpoint_fact(&fact, &mut payload);
        }
        self.stored_bytes
            .store(payload.len() as u64, Ordering::Relaxed);
        payload
    }
}
