//! The volatile state of a node's audit trail.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_model::{ConnectionId, Map};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::catalog::audit::{Actor, Category, Counts, Record};

#[derive(Default)]
pub(crate) struct AuditState {
    /// Notified when a record waits for the catalog.
    pub(crate) added: Notify,
    /// Held while records move to the catalog.
    pub(crate) turn: Arc<tokio::sync::Mutex<()>>,
    /// The users of the in-process clients that serve HTTP requests.
    pub(crate) actors: Mutex<Map<ConnectionId, Actor>>,
    pub(crate) deferred: Mutex<DeferredRecords>,
}

/// Records that no outbox could take, and the counts of those that did not fit here either.
#[derive(Default)]
pub(crate) struct DeferredRecords(pub(crate) BTreeMap<Category, (VecDeque<Record>, Counts)>);

impl DeferredRecords {
    pub(crate) fn push(&mut self, record: Record, records_max: u64) {
        let (records, lost) = self.0.entry(record.category()).or_default();
        records.push_back(record);
        if records.len() as u64 > records_max
            && let Some(oldest) = records.pop_front()
        {
            lost.count_eviction(oldest.time_ms);
        }
    }

    /// Puts back records that were taken earlier and could not be stored.
    pub(crate) fn restore(&mut self, earlier: Self, records_max: u64) {
        for (category, (records, lost)) in std::mem::replace(self, earlier).0 {
            let (_, sum) = self.0.entry(category).or_default();
            sum.evicted += lost.evicted;
            sum.evicted_through_ms = sum.evicted_through_ms.max(lost.evicted_through_ms);
            for record in records {
                self.push(record, records_max);
            }
        }
    }
}
