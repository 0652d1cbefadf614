//! A snapshot of a virtual host's queues, which live streams share while it is recent.
//!
//! A live stream is a response that repeats some requests and sends their results to the console.
//!
//! Copying 50,000 queues takes tens of milliseconds, too long to repeat for every open console. A
//! shared snapshot is never older than the stream that uses it, so a client always sees its own
//! changes. Other requests take their own snapshot.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use menzil_core::{PoliciesView, QueueView, Shard};
use menzil_model::{Map, ShardId, text_of};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::queue_totals::QueueTotals;
use menzil_node::monitoring::views;
use parking_lot::Mutex;
use serde_json::Value;

use crate::http::response::reply::thread_cpu_time;

pub(crate) struct QueueSnapshot {
    pub(crate) policies: PoliciesView,
    pub(crate) lengths: QueueTotals,
    taken_at: Instant,
    queues: Vec<QueueView>,
    /// The concatenated names of all queues. One buffer makes sorting and filtering faster.
    names: String,
    /// For each queue, the range of its name in `names` and its index in `queues`, sorted by name.
    order: Vec<(Range<usize>, usize)>,
    /// For each field that a request has sorted by, the values of all queues, arranged as in
    /// `order`.
    sort_keys: Mutex<Map<String, Arc<[Value]>>>,
}

impl QueueSnapshot {
    pub(crate) fn from_shard(shard: &ShardDriver) -> Self {
        let taken_at = Instant::now();
        let queues: Vec<_> = views::queues(shard).collect();
        let mut names = String::new();
        let mut order = Vec::with_capacity(queues.len());
        for (index, queue) in queues.iter().enumerate() {
            let start = names.len();
            names.push_str(&text_of(queue.definition.name.as_bytes()));
            order.push((start..names.len(), index));
        }
        let name = |(range, _): &(Range<usize>, usize)| names.as_bytes().get(range.clone());
        order.sort_unstable_by_key(name);
        // A queue can be deleted and declared again during the copy.
        order.dedup_by(|a, b| name(a) == name(b));
        Self {
            policies: shard.inspect(Shard::view_policies),
            lengths: QueueTotals::from_queues(&queues),
            taken_at,
            queues,
            names,
            order,
            sort_keys: Mutex::default(),
        }
    }

    /// Returns the queues, ordered by name.
    pub(crate) fn queues(&self) -> impl Iterator<Item = (&str, &QueueView)> {
        self.order.iter().filter_map(|(name, index)| {
            Some((self.names.get(name.clone())?, self.queues.get(*index)?))
        })
    }

    /// Returns the values of a field in the order of [`QueueSnapshot::queues`], computed once.
    pub(crate) fn sort_keys(
        &self,
        field: &str,
        compute: impl FnOnce() -> Arc<[Value]>,
    ) -> Arc<[Value]> {
        let mut cache = self.sort_keys.lock();
        if cache.len() >= SORT_FIELDS_MAX && !cache.contains_key(field) {
            cache.clear();
        }
        Arc::clone(cache.entry(field.to_owned()).or_insert_with(compute))
    }
}

/// The shared snapshot of each virtual host.
#[derive(Default)]
pub(crate) struct SharedSnapshots(Mutex<Map<ShardId, Arc<QueueSnapshot>>>);

/// Marks a request of a live stream.
#[derive(Clone)]
pub(crate) struct LiveRequest {
    pub(crate) snapshots: Arc<SharedSnapshots>,
    pub(crate) stream_opened_at: Instant,
}

impl LiveRequest {
    /// Returns the shared snapshot if it is not older than the stream, and otherwise takes a new
    /// one. Blocks the thread.
    pub(crate) fn snapshot(&self, shard: &ShardDriver) -> Arc<QueueSnapshot> {
        let shared = self.snapshots.0.lock().get(&shard.id).cloned();
        if let Some(shared) = shared.filter(|shared| shared.taken_at >= self.stream_opened_at) {
            return shared;
        }
        let cpu_time_before = thread_cpu_time();
        let snapshot = Arc::new(QueueSnapshot::from_shard(shard));
        if snapshot.queues.len() < SHARED_QUEUES_MIN {
            return snapshot;
        }

        let lifetime = thread_cpu_time().saturating_sub(cpu_time_before) * LIFETIME_PER_COPY_TIME;
        let snapshots = Arc::clone(&self.snapshots);
        let id = shard.id;
        let taken_at = snapshot.taken_at;
        snapshots.0.lock().insert(id, Arc::clone(&snapshot));
        tokio::spawn(async move {
            tokio::time::sleep(lifetime).await;
            let mut by_shard = snapshots.0.lock();
            // Remove this snapshot, but not a newer one that has replaced it.
            by_shard.retain(|shard_id, shared| *shard_id != id || shared.taken_at != taken_at);
        });
        snapshot
    }
}

/// A snapshot with fewer queues is cheap to take, and is not shared.
const SHARED_QUEUES_MIN: usize = 500;
/// A snapshot is shared for this multiple of the time that it took, which limits copying to 1 % of
/// a core.
const LIFETIME_PER_COPY_TIME: u32 = 100;
const SORT_FIELDS_MAX: usize = 8;
