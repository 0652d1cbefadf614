//! The volatile state of a node's audit trail.
//!
//! An audit record normally waits in the log of its virtual host, the *outbox*, until it is moved
//! to the catalog. If no outbox can take it, it is *deferred*: it waits here in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_base::log;
use menzil_model::{ConnectionId, Map};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::metadata::catalog::audit::eviction::{self, FULL_SHARES_MAX};
use crate::metadata::catalog::audit::{Actor, Category, Counts, Record, Stage};

#[derive(Default)]
pub(crate) struct AuditState {
    /// Notified when a record waits for the catalog.
    pub(crate) record_added: Notify,
    /// Held while records move to the catalog.
    pub(crate) collect_lock: Arc<tokio::sync::Mutex<()>>,
    /// The users of the in-process clients that serve HTTP requests.
    pub(crate) actors: Mutex<Map<ConnectionId, Actor>>,
    pub(crate) deferred: Mutex<DeferredRecords>,
}

/// Records that no outbox could take. Those that are still here when it is dropped are logged.
#[derive(Default)]
pub(crate) struct DeferredRecords {
    pub(crate) categories: BTreeMap<Category, DeferredCategory>,
}

#[derive(Default)]
pub(crate) struct DeferredCategory {
    pub(crate) records: Vec<Record>,
    /// Counts the records that were evicted because too many were deferred.
    pub(crate) lost: Counts,
}

impl DeferredRecords {
    /// Adds a record. `records_max` limits each share: the records of one user in one virtual host.
    pub(crate) fn push(&mut self, record: Record, records_max: u64) {
        let category = self.categories.entry(record.category()).or_default();
        category.add(record);
        // A category keeps as many records as `FULL_SHARES_MAX` full shares. Trimming visits every
        // record, so it waits until the excess amounts to another full share.
        let records_per_share = category.records.len() / (FULL_SHARES_MAX + 1);
        if records_per_share as u64 >= records_max {
            category.trim(records_max);
        }
    }

    /// Puts back records that were taken earlier and could not be stored.
    pub(crate) fn restore(&mut self, earlier: Self, records_max: u64) {
        let recent = std::mem::take(&mut self.categories);
        *self = earlier;
        for (category, later) in recent {
            let merged = self.categories.entry(category).or_default();
            merged.lost.add_evictions(later.lost);
            for record in later.records {
                merged.add(record);
            }
        }
        for category in self.categories.values_mut() {
            category.trim(records_max);
        }
    }
}

impl Drop for DeferredRecords {
    fn drop(&mut self) {
        let records = self
            .categories
            .values()
            .flat_map(|category| &category.records);
        for record in records.filter(|record| record.stage() != Stage::Withdrawn) {
            log::warn(
                "an audit record could not be committed before the stop",
                &[("record", &serde_json::json!(record))],
            );
        }
    }
}

impl DeferredCategory {
    /// Adds a record. A request can be recorded when it begins and again when it ends, and the
    /// later record replaces the earlier one. If the request was refused, its stage is `Withdrawn`,
    /// and both records are removed.
    fn add(&mut self, record: Record) {
        let ends_request = record.revision.is_some() && record.stage() != Stage::Begun;
        if ends_request
            && let Some(position) = self
                .records
                .iter()
                .rposition(|earlier| earlier.request() == record.request())
        {
            self.records.remove(position);
            if record.stage() == Stage::Withdrawn {
                return;
            }
        }
        self.records.push(record);
    }

    fn trim(&mut self, records_max: u64) {
        let evicted: BTreeSet<_> = eviction::select_evictions(self.records.iter(), records_max)
            .into_iter()
            .collect();
        for (position, record) in std::mem::take(&mut self.records).into_iter().enumerate() {
            if evicted.contains(&position) {
                self.lost.count_eviction(record.time_ms);
            } else {
                self.records.push(record);
            }
        }
    }
}
