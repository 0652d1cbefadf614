//! A shard's blocked backlogs: their review, and what can be read without the lock (ADR 0022).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use menzil_core::{
    AbandonedSessions, BacklogName, BacklogReview, BlockedBacklog, CollectionSize, IndirectCause,
    Pressure, QUEUES_PER_SCAN, QuotaBlock, QuotaUsage, Shard, Survey, Weights,
};
use menzil_model::QueueId;
use parking_lot::Mutex;

use super::ShardDriver;

/// The atomics are copies of the shard's values, and are written only while it is locked.
#[derive(Default)]
pub(super) struct BlockState {
    has_blocks: AtomicBool,
    unblock_count: AtomicU64,
    needs_review: AtomicBool,
    report: Mutex<BlockReport>,
    /// Whether the stored blocks have been restored, or no longer apply. This is not a copy.
    has_restored: AtomicBool,
}

/// The result of the last review of a virtual host's backlogs.
#[derive(Clone, Debug, Default)]
pub struct BlockReport {
    pub blocked_count: u64,
    /// The largest blocked backlogs, in descending order.
    pub largest: Vec<BlockedBacklog>,
    pub quota: Option<QuotaUsage>,
    pub abandoned_sessions: Option<AbandonedSessions>,
    pub(crate) indirect_causes: Vec<IndirectCause>,
}

impl BlockState {
    /// The first review finds out whether the shard has started with anything to review.
    pub(super) fn new() -> Self {
        let state = Self::default();
        state.request_review();
        state
    }

    /// Makes the monitor set the shard's pressure, even if no limit is near by then.
    pub(super) fn request_review(&self) {
        self.needs_review.store(true, Ordering::Release);
    }

    /// Records a block that has begun in a batch.
    #[inline]
    pub(super) fn record_new_blocks(&self, shard: &Shard) {
        if shard.has_blocks() {
            self.has_blocks.store(true, Ordering::Release);
        }
    }
}

impl ShardDriver {
    /// Whether publishing into any backlog of the virtual host is blocked.
    pub fn has_blocks(&self) -> bool {
        self.blocks.has_blocks.load(Ordering::Acquire)
    }

    /// A number that changes whenever a block ends. A waiting publish should then be tried again.
    pub(crate) fn unblock_count(&self) -> u64 {
        self.blocks.unblock_count.load(Ordering::Acquire)
    }

    pub fn block_report(&self) -> BlockReport {
        self.blocks.report.lock().clone()
    }

    /// Sets the size of the local file that stores the virtual host's collections.
    pub fn set_database_bytes(&self, bytes: u64) {
        self.state.lock().shard.set_database_bytes(bytes);
    }

    /// See [`Shard::set_collection_size`].
    pub fn set_collection_size(&self, backlog: QueueId, size: CollectionSize) {
        self.change_blocks(|shard| shard.set_collection_size(backlog, size));
    }

    /// See [`Shard::suspend_bridge_limits`].
    pub fn suspend_bridge_limits(&self, client_id: &[u8]) -> Option<QueueId> {
        self.change_blocks(|shard| shard.suspend_bridge_limits(client_id))
    }

    /// See [`Shard::restore_bridge_limits`].
    pub fn restore_bridge_limits(&self, session: QueueId) {
        self.change_blocks(|shard| shard.restore_bridge_limits(session));
    }

    /// See [`Shard::begin_bridge_backpressure`].
    pub fn begin_bridge_backpressure(&self, client_id: &[u8], name: &str) {
        self.change_blocks(|shard| shard.begin_bridge_backpressure(client_id, name));
    }

    /// See [`Shard::end_bridge_backpressure`].
    pub fn end_bridge_backpressure(&self, client_id: &[u8]) {
        self.change_blocks(|shard| shard.end_bridge_backpressure(client_id));
    }

    /// Whether the virtual host has a quota, or is near a limit of memory or disk space.
    pub fn needs_backlog_review(&self) -> bool {
        self.blocks.needs_review.load(Ordering::Acquire)
    }

    pub(crate) fn set_pressure(&self, pressure: Pressure) {
        self.change_blocks(|shard| shard.set_pressure(pressure));
    }

    pub(super) fn set_quota(&self, bytes_max: Option<u64>) {
        self.change_blocks(|shard| {
            if shard.quota_usage().map(|usage| usage.bytes_max) == bytes_max {
                return;
            }
            shard.set_quota(bytes_max);
            // The first scan keeps the lock, so that no publish sees a partial sum.
            let mut start = 0;
            let mut sum_bytes = 0;
            while shard.review_quota(start, &mut sum_bytes) {
                start += QUEUES_PER_SCAN;
            }
        });
    }

    /// Reviews the quota and all tracked backlogs; see [`Shard::review_backlogs`]. Returns the
    /// number of additional slices that this took.
    pub(crate) fn review_backlogs(&self, known: &Weights, measured: &mut Weights) -> usize {
        let mut slice_count = 0;
        let mut sum_bytes = 0;
        while self.change_blocks(|shard| {
            shard.review_quota(slice_count * QUEUES_PER_SCAN, &mut sum_bytes)
        }) {
            slice_count += 1;
        }
        let mut review = BacklogReview::default();
        while self.change_blocks(|shard| shard.review_backlogs(&mut review, known, measured)) {
            slice_count += 1;
        }
        let mut report = self.blocks.report.lock();
        report.blocked_count = review.blocked_count;
        report.largest = review.largest;
        report.abandoned_sessions = review.abandoned_sessions;
        report.indirect_causes = review.indirect_causes;
        slice_count
    }

    /// See [`Shard::survey_backlogs`].
    pub(crate) fn survey_backlogs(&self, survey: Survey) -> impl Iterator<Item = (QueueId, u64)> {
        (0..)
            .step_by(QUEUES_PER_SCAN)
            .map_while(move |start| self.inspect(|shard| shard.survey_backlogs(start, survey)))
            .flatten()
    }

    /// Returns the largest backlog of any kind, with the size of its messages and their properties.
    pub fn largest_backlog(&self) -> Option<(BacklogName, u64)> {
        (0..)
            .step_by(QUEUES_PER_SCAN)
            .map_while(|start| self.inspect(|shard| shard.largest_backlog(start)))
            .max_by_key(|(_, bytes)| *bytes)
    }

    /// Estimates the memory that offline MQTT sessions take.
    pub fn offline_session_memory_bytes(&self) -> u64 {
        (0..)
            .step_by(QUEUES_PER_SCAN)
            .map_while(|start| self.inspect(|shard| shard.offline_session_memory_bytes(start)))
            .sum()
    }

    pub(crate) fn block_backlog(&self, queue: QueueId, survey: Survey) {
        self.change_blocks(|shard| shard.block_backlog(queue, survey));
    }

    pub(crate) fn has_restored_blocks(&self) -> bool {
        self.blocks.has_restored.load(Ordering::Acquire)
    }

    /// Returns true only at the first call.
    pub(crate) fn try_begin_restoring_blocks(&self) -> bool {
        !self.blocks.has_restored.swap(true, Ordering::AcqRel)
    }

    /// See [`Shard::restore_block`].
    pub(crate) fn restore_block(&self, cause: IndirectCause) {
        self.change_blocks(|shard| shard.restore_block(cause));
    }

    /// See [`Shard::restore_quota_block`].
    pub(crate) fn restore_quota_block(&self, block: QuotaBlock) {
        self.change_blocks(|shard| shard.restore_quota_block(block));
    }

    /// See [`Shard::watch_large_collections`].
    pub(crate) fn watch_large_collections(&self, bytes_min: u64) {
        self.change_blocks(|shard| shard.watch_large_collections(bytes_min));
    }

    pub(crate) fn block_large_retained(&self) {
        self.change_blocks(Shard::block_large_retained);
    }

    fn change_blocks<T>(&self, change: impl FnOnce(&mut Shard) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state.shard);
        let shard = &state.shard;
        let blocks = &self.blocks;
        blocks
            .has_blocks
            .store(shard.has_blocks(), Ordering::Release);
        blocks
            .unblock_count
            .store(shard.unblock_count(), Ordering::Release);
        blocks
            .needs_review
            .store(shard.needs_backlog_review(), Ordering::Release);
        blocks.report.lock().quota = shard.quota_usage();
        // The end of a session's grace period leaves work for the timer.
        if shard.deadline() == Some(0) {
            self.deadline_changed.notify_one();
        }
        state.unlock_fair();
        result
    }
}
