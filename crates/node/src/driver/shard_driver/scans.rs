//! Sums over all queues of a shard. Each is kept for a *page* of [`VIEW_PAGE_SLOTS`] slots, and computed
//! again only if a queue of that page has changed, so idle queues are not visited.

use std::sync::Arc;

use menzil_core::{QUEUES_PER_SCAN, Shard, Traffic, VIEW_PAGE_SLOTS};
use menzil_model::Name;
use parking_lot::Mutex;

use super::ShardDriver;
use crate::monitoring::queue_totals::QueueTotals;

const _: () = assert!(QUEUES_PER_SCAN == VIEW_PAGE_SLOTS);

/// These locks are taken after the shard's, or without it.
#[derive(Default)]
pub(super) struct Scans {
    checkpoint_bytes: Pages<u64>,
    checkpoint_copy_bytes: Pages<u64>,
    traffic: Pages<Traffic>,
    totals: Pages<QueueTotals>,
    names: Mutex<Revised<Arc<[Name]>>>,
}

#[derive(Clone, Copy, Default)]
struct Revised<T> {
    /// No page that exists has the revision 0.
    revision: u64,
    value: T,
}

#[derive(Default)]
struct Pages<T>(Mutex<Vec<Revised<T>>>);

impl<T: Copy + Default> Pages<T> {
    fn get(&self, from: usize, revision: u64) -> Option<T> {
        let page = *self.0.lock().get(from / VIEW_PAGE_SLOTS)?;
        (page.revision == revision).then_some(page.value)
    }

    fn insert(&self, from: usize, revision: u64, value: T) {
        let mut pages = self.0.lock();
        let count = pages.len().max(from / VIEW_PAGE_SLOTS + 1);
        pages.resize(count, Revised::default());
        if let Some(page) = pages.get_mut(from / VIEW_PAGE_SLOTS) {
            *page = Revised { revision, value };
        }
    }

    /// Returns `None` past the last page.
    fn get_or_scan(
        &self,
        shard: &Shard,
        from: usize,
        scan: fn(&Shard, usize) -> Option<T>,
    ) -> Option<T> {
        let revision = shard.queue_revision(from)?;
        if let Some(value) = self.get(from, revision) {
            return Some(value);
        }
        let value = scan(shard, from)?;
        self.insert(from, revision, value);
        Some(value)
    }
}

impl ShardDriver {
    /// Estimates the size of the shard's checkpoint in bytes.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.inspect(Shard::checkpoint_bytes_of_topology)
            + self.sum_pages(
                &self.scans.checkpoint_bytes,
                Shard::checkpoint_bytes_of_queues,
            )
    }

    /// Estimates the memory of the copies from which the shard's checkpoint is written.
    pub(crate) fn checkpoint_copy_bytes(&self) -> u64 {
        self.sum_pages(
            &self.scans.checkpoint_copy_bytes,
            Shard::checkpoint_copy_bytes,
        )
    }

    fn sum_pages(&self, pages: &Pages<u64>, scan: fn(&Shard, usize) -> Option<u64>) -> u64 {
        (0..)
            .step_by(VIEW_PAGE_SLOTS)
            .map_while(|from| self.inspect(|shard| pages.get_or_scan(shard, from, scan)))
            .sum()
    }

    /// See [`Shard::traffic`].
    pub(crate) fn traffic(&self, slice: usize) -> Option<Traffic> {
        let pages = &self.scans.traffic;
        self.inspect(|shard| {
            let queues = pages.get_or_scan(shard, slice * VIEW_PAGE_SLOTS, Shard::queue_traffic);
            shard.traffic_with(slice, queues)
        })
    }

    /// Blocks the thread.
    pub fn queue_totals(&self) -> QueueTotals {
        let mut sum = QueueTotals::default();
        let starts = (0..).step_by(VIEW_PAGE_SLOTS);
        for page in starts.map_while(|from| self.totals_of_page(from)) {
            sum += page;
        }
        sum
    }

    fn totals_of_page(&self, from: usize) -> Option<QueueTotals> {
        // A change between the two locks leaves totals under a revision that is no longer asked for.
        let revision = self.inspect(|shard| shard.queue_revision(from))?;
        if let Some(totals) = self.scans.totals.get(from, revision) {
            return Some(totals);
        }
        let queues = self.inspect(|shard| shard.view_queues(from))?;
        let totals = QueueTotals::from_queues(&queues);
        // The revision does not cover the readers of a stream.
        if queues.iter().all(|queue| queue.stream.is_none()) {
            self.scans.totals.insert(from, revision, totals);
        }
        Some(totals)
    }

    /// Returns the names of all queues in ascending order. Blocks the thread.
    pub fn sorted_queue_names(&self) -> Arc<[Name]> {
        let revision = self.inspect(Shard::queue_names_revision);
        let kept = self.scans.names.lock().clone();
        if kept.revision == revision {
            return kept.value;
        }
        let mut names: Vec<_> = (0..)
            .step_by(VIEW_PAGE_SLOTS)
            .map_while(|from| self.inspect(|shard| shard.view_queues(from)))
            .flatten()
            .map(|queue| queue.definition.name)
            .collect();
        names.sort_unstable_by(|a, b| a.as_bytes().cmp(b.as_bytes()));
        // A queue can be deleted and declared again during the scan.
        names.dedup();
        let value = Arc::from(names);
        *self.scans.names.lock() = Revised {
            revision,
            value: Arc::clone(&value),
        };
        value
    }
}
