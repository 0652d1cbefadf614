//! The node's periodic review of the tracked backlogs and of the quota, in slices (ADR 0022).

use std::cmp::Reverse;

use menzil_model::QueueId;

use super::backlog::{
    BacklogId, BacklogKind, BacklogName, Measurement, QUEUE_MEMORY_BYTES, message_bytes,
};
use super::collection::CollectionSize;
use super::excess::EXCESS_BYTES_MAX;
use super::indirect::IndirectCause;
use super::new_sessions::{AbandonedSessions, NewSessions, delayed_will_bytes};
use super::pressure::{Pressure, Resource, Stage, Weights};
use super::quota::{Quota, QuotaBlock, SizedBacklog};
use crate::queue::{Overflow, Queue, QueueRole};
use crate::shard::{QUEUES_PER_SCAN, Shard};

const BACKLOGS_PER_SLICE: usize = 250;
/// The number of blocked backlogs that a review names.
const NAMED_MAX: usize = 10;
/// The number of indirect causes that a review lists.
const INDIRECT_CAUSES_MAX: usize = 1000;
/// From this number of blocks on, a review blocks no new queue that is nearly empty.
const TINY_BLOCKS_MAX: usize = 1000;
/// A reached quota can spare queues below this size.
const SPARED_QUEUE_BYTES_MAX: u64 = 256 << 10;
/// A backlog counts as being drained from this long before its first message expires or is due.
const SOON_MS: u64 = 120_000;

/// A backlog into which publishing is blocked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedBacklog {
    /// The blocked backlog.
    pub backlog: BacklogName,
    /// The backlog that uses the resource: the same one, or one to which it forwards messages.
    pub cause: BacklogName,
    /// The resource that is short.
    pub resource: Resource,
    /// How much of the resource `cause` uses.
    pub bytes: u64,
    /// Whether dead letters and due delayed messages wait for the backlog too.
    pub holds_back_forwarded: bool,
}

/// The progress and the result of one review of a shard's tracked backlogs.
#[derive(Debug, Default)]
pub struct BacklogReview {
    /// The next member of the groups of offline sessions. They come before the tracked backlogs.
    next_member: u64,
    next: BacklogId,
    new_queue_count: u64,
    /// The number of blocked backlogs.
    pub blocked_count: u64,
    /// The ten largest of them, in descending order. Groups of offline sessions come first.
    pub largest: Vec<BlockedBacklog>,
    /// Those that a survey would not find after a restart.
    pub indirect_causes: Vec<IndirectCause>,
    /// The MQTT sessions for which new ones are refused.
    pub abandoned_sessions: Option<AbandonedSessions>,
}

/// The state of the virtual host limit `max-bytes`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The size of the stored messages.
    pub used_bytes: u64,
    /// The limit.
    pub bytes_max: u64,
    /// Whether the limit blocks publishers.
    pub is_reached: bool,
    /// That block, in the form that can be restored after a restart.
    pub block: Option<QuotaBlock>,
    /// The largest backlog, and the size of its messages.
    pub largest: Option<(BacklogName, u64)>,
}

impl Shard {
    /// Sets whether publishers to growing queues are throttled, without blocking any.
    pub fn set_near_watermark(&mut self, is_near: bool) {
        let stage = if is_near {
            Stage::Throttling
        } else {
            Stage::Normal
        };
        self.set_pressure(Pressure {
            disk: stage,
            memory: stage,
        });
    }

    /// Sets how close memory and disk space are to their alarms. Blocks end at the next review.
    #[doc(hidden)]
    pub fn set_pressure(&mut self, pressure: Pressure) {
        let blocks = &mut self.monitoring.blocks;
        if !blocks.pressure.is_near_limit() {
            blocks.first_new_queue = self.next_queue;
        }
        if pressure.disk == Stage::Normal {
            blocks.large_collection_bytes = None;
        }
        blocks.pressure = pressure;
        self.monitoring.update_flags();
    }

    /// Sets the size of the local file that stores the shard's collections.
    #[doc(hidden)]
    pub fn set_database_bytes(&mut self, bytes: u64) {
        self.monitoring.blocks.database_bytes = bytes;
    }

    /// Sets the size of a collection's documents.
    #[doc(hidden)]
    pub fn set_collection_size(&mut self, backlog: QueueId, size: CollectionSize) {
        let blocks = &mut self.monitoring.blocks;
        let id = BacklogId::Queue(backlog);
        let Some(tracked) = blocks.tracked.get_mut(&id) else {
            return;
        };
        let Some(share) = &mut tracked.collection else {
            return;
        };
        share.set_size(size);
        if std::mem::take(&mut share.has_stored_size) {
            // The collection may have grown after its block was stored.
            tracked.update(
                Measurement::of(&self.queues.by_id, backlog),
                blocks.database_bytes,
            );
            tracked.growth.reset_taken_bytes(Resource::Disk);
            if let Some(block) = &mut tracked.block {
                block.bytes = block.bytes.max(tracked.growth.bytes(block.resource));
            }
            return;
        }
        if let Some(bytes_min) = blocks.large_collection_bytes
            && let Stage::Blocking { headroom_bytes } = blocks.pressure.disk
            && tracked.block.is_none()
            && size.joint_bytes >= bytes_min.max(headroom_bytes)
            && share.try_count_all_documents()
        {
            let queues = &self.queues.by_id;
            tracked.update(Measurement::of(queues, backlog), blocks.database_bytes);
            // The documents were there before, so they do not reduce the share of the next cause.
            tracked.growth.reset_taken_bytes(Resource::Disk);
            blocks.blocked_count +=
                usize::from(tracked.block_for(queues, id, Resource::Disk, false));
            self.monitoring.update_flags();
        }
    }

    /// Returns the bytes published to growing queues since the last call.
    pub fn take_growth_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.monitoring.growth_bytes)
    }

    /// Whether publishing into any backlog is blocked.
    #[doc(hidden)]
    #[inline]
    pub fn has_blocks(&self) -> bool {
        self.monitoring.has_blocks()
    }

    /// Whether a queue takes little further space, and workers or links may have to publish to it before they
    /// can free the quota. Examples are Celery's temporary control queues, and consumed results.
    pub(crate) fn is_spared_by_quota(&self, id: QueueId) -> bool {
        let queues = &self.queues.by_id;
        let Some((quota, _)) = &self.monitoring.blocks.quota else {
            return false;
        };
        let measurement = Measurement::of(queues, id);
        let bytes = measurement.message_bytes;
        let queue = match queues.dormant(id) {
            Some(_) => None,
            None => queues.get(&id),
        };
        let is_temporary = queue.is_some_and(|queue| {
            matches!(queue.role, QueueRole::Classic)
                && (queue.definition.exclusive || queue.definition.auto_delete)
        });
        let work_bytes = quota.work.largest_bytes();
        // What a length limit dead-letters stays in the virtual host.
        let forwards = queue.is_some_and(Queue::has_dead_letter_exchange);
        let is_capped = !forwards && queue.is_some_and(Queue::has_length_limit);
        let is_polled = queue.is_some_and(|queue| queue.delivery_counters.get_empty > 0);
        let is_drained = (measurement.has_consumer || is_polled) && !id.is_backlog();
        let may_take_results = (is_drained || is_capped) && bytes < work_bytes / 16;
        let is_short = (is_temporary || may_take_results) && bytes < SPARED_QUEUE_BYTES_MAX;
        let largest_bytes = if measurement.is_at_limit {
            Some(bytes)
        } else {
            queue.and_then(byte_limit)
        };
        let cannot_grow = !forwards && largest_bytes.is_some_and(|bytes| bytes < work_bytes / 2);
        (is_short || cannot_grow) && quota.excess().bytes < EXCESS_BYTES_MAX
    }

    /// Returns a number that increases whenever a waiting publish may be able to continue.
    #[doc(hidden)]
    pub fn unblock_count(&self) -> u64 {
        self.monitoring.blocks.ended_count
    }

    /// Whether the shard has a quota, or state from a time near a limit.
    #[doc(hidden)]
    pub fn needs_backlog_review(&self) -> bool {
        let blocks = &self.monitoring.blocks;
        blocks.pressure.is_near_limit()
            || blocks.has_waiting_commit
            || !blocks.tracked.is_empty()
            || !blocks.new_sessions.is_empty()
            || !blocks.grace_periods.is_empty()
            || !blocks.slow_bridges.is_empty()
            || blocks.quota.is_some()
    }

    /// Reviews the next slice of backlogs, and returns whether there are more. It blocks those that
    /// are blamed according to `known`, and adds the weights of the others to `measured`.
    #[doc(hidden)]
    pub fn review_backlogs(
        &mut self,
        review: &mut BacklogReview,
        known: &Weights,
        measured: &mut Weights,
    ) -> bool {
        let blocks = &mut self.monitoring.blocks;
        blocks.known = known.only_blocked();
        if review.next == BacklogId::default()
            && let Some(next) = blocks
                .offline
                .review(&self.queues.by_id, QueueId(review.next_member))
        {
            review.next_member = next.0;
            return true;
        }
        let mut remaining = self
            .monitoring
            .blocks
            .tracked
            .range(review.next..)
            .map(|(id, _)| *id);
        let slice: Vec<_> = remaining.by_ref().take(BACKLOGS_PER_SLICE).collect();
        let next = remaining.next();
        for id in slice {
            self.update_tracked_backlog(id);
            self.block_or_weigh_backlog(id, known, measured);
            self.report_if_blocked(id, review);
            let tracked = self.monitoring.blocks.tracked.get(&id);
            review.new_queue_count +=
                u64::from(tracked.is_some_and(|own| own.is_new && !own.growth.is_drained));
        }
        if next.is_none() {
            self.review_bridges_without_task();
            self.review_grace_periods();
        }
        let has_bridge_with_room = self.has_slow_bridge_with_room();
        let blocks = &mut self.monitoring.blocks;
        blocks.ended_count += u64::from(has_bridge_with_room);
        if next.is_none() {
            blocks.new_queue_count = review.new_queue_count;
            let has_blocks = blocks.blocked_count > 0;
            if blocks
                .route_watch
                .review(self.topology.generation(), has_blocks)
            {
                blocks.release_sources();
            }
        }
        if !blocks.is_short_of_space() {
            blocks.new_sessions = NewSessions::default();
        }
        review.abandoned_sessions = blocks.abandoned_sessions();
        blocks.small_will_count = blocks.small_will_count.saturating_sub(1);
        blocks.ended_count += u64::from(std::mem::take(&mut blocks.has_waiting_commit));
        if blocks.blocked_count == 0 {
            blocks.exhausted_routes.clear();
            if blocks.quota_block().is_none() {
                blocks.waiting_sessions.clear();
            }
        }
        self.monitoring.update_flags();
        review.next = next.unwrap_or_default();
        next.is_some()
    }

    /// Measures a backlog, ends its block if that is due, and stops tracking it if it is empty.
    fn update_tracked_backlog(&mut self, id: BacklogId) {
        let measurement = match id {
            BacklogId::Retained => Measurement::of_retained(&self.sessions),
            BacklogId::OfflineSessions(group) => {
                self.monitoring.blocks.offline.get(group).measure()
            }
            BacklogId::Queue(queue) => {
                self.find_expired_keys(queue);
                Measurement::of(&self.queues.by_id, queue)
            }
        };
        let feeds_blocked_backlog = self.feeds_blocked_backlog(id);
        let is_draining_soon = self.is_draining_soon(id);
        let blocks = &mut self.monitoring.blocks;
        let awaited = blocks.awaited_by(id);
        let Some(tracked) = blocks.tracked.get_mut(&id) else {
            return;
        };
        tracked.awaited = awaited;
        tracked.growth.is_draining_soon = is_draining_soon;
        if let BacklogId::Queue(queue) = id
            && let Some(pager) = self.queues.page_budget.message_pager()
        {
            tracked.set_unused_paged_bytes(pager.unused_bytes(queue));
        }
        tracked.update(measurement, blocks.database_bytes);
        tracked.growth.count_review(blocks.pressure.disk);
        if blocks.blocked_count == 0 {
            tracked.forwarded_bytes = 0;
        }
        let stays_blocked = match &mut tracked.block {
            None => false,
            Some(block) if *blocks.pressure.get(block.resource) == Stage::Normal => false,
            Some(block) if block.cause == id => {
                // The sum also falls when another virtual host moves away, which frees no space.
                let own_bytes = tracked.growth.own_bytes(block.resource);
                let has_sum_halved = tracked.was_blocked_jointly
                    && block.has_sum_halved(&blocks.known)
                    && !blocks.pressure.get(block.resource).blocks_weight(own_bytes);
                !tracked.growth.try_resume(block) && !has_sum_halved
            }
            Some(_) => feeds_blocked_backlog,
        };
        if stays_blocked {
            self.review_block(id, &measurement);
            return;
        }
        let has_state = !measurement.is_empty()
            || tracked.growth.has_had_burst()
            || tracked.forwarded_bytes > 0
            || tracked.collection.is_some();
        if has_state && blocks.pressure.is_near_limit() {
            blocks.end_block(id);
        } else {
            blocks.forget(id);
        }
    }

    /// Whether a TTL, an age limit or a delay is about to remove the first messages of the backlog.
    fn is_draining_soon(&self, id: BacklogId) -> bool {
        let BacklogId::Queue(id) = id else {
            return false;
        };
        let queues = &self.queues.by_id;
        let end = u64::from(self.queues.arrival_second) * 1000 + SOON_MS;
        queues.dormant(id).is_none()
            && queues
                .get(&id)
                .and_then(Queue::next_removal_at)
                .is_some_and(|at| at <= end)
    }

    /// Only new deduplication keys remove expired ones, so a blocked queue would not shrink otherwise.
    fn find_expired_keys(&mut self, id: QueueId) {
        let now = u64::from(self.queues.arrival_second) * 1000;
        let queues = &mut self.queues.by_id;
        if queues.dormant(id).is_none()
            && queues
                .get(&id)
                .is_some_and(|queue| queue.unexpired_key_count() > 0)
            && let Some(queue) = queues.get_mut(&id)
        {
            queue.find_expired_keys(now);
        }
    }

    fn review_block(&mut self, id: BacklogId, measurement: &Measurement) {
        let blocks = &mut self.monitoring.blocks;
        if let Some(tracked) = blocks.tracked.get_mut(&id)
            && let Some(block) = &mut tracked.block
        {
            block.reviewed_bytes = tracked.growth.bytes(block.resource);
        }
        if let Some(excess) = blocks.excess(id)
            && let Some(tracked) = blocks.tracked.get_mut(&id)
            && let Some(block) = &mut tracked.block
        {
            block
                .first_stage
                .get_or_insert_with(|| *blocks.pressure.get(block.resource));
            let work = block.meter.update(measurement);
            let should_retry =
                block
                    .credit
                    .review(work, measurement.message_bytes, excess.stall_limit());
            blocks.ended_count += u64::from(should_retry);
        }
    }

    /// Whether the backlog is blocked because of another, and that reason still holds.
    fn feeds_blocked_backlog(&self, id: BacklogId) -> bool {
        let blocks = &self.monitoring.blocks;
        let (BacklogId::Queue(queue), Some(block)) = (id, blocks.block_of(id)) else {
            return false;
        };
        // The cause must be blocked for its own size, or two queues could keep each other blocked.
        block.cause != id
            && blocks
                .block_of(block.cause)
                .is_some_and(|other| other.cause == block.cause)
            && self.routable_dead_letters(queue).is_some()
            && (self.cannot_stop_dead_letters(block)
                || !self.queues.by_id.get(&queue).is_some_and(has_caught_up))
    }

    fn block_or_weigh_backlog(&mut self, id: BacklogId, known: &Weights, measured: &mut Weights) {
        let blocks = &mut self.monitoring.blocks;
        let Some(tracked) = blocks.tracked.get_mut(&id) else {
            return;
        };
        // A block would add much to the memory of such a queue. Further ones are stopped instead.
        let is_tiny = tracked.is_one_of_many
            && blocks.blocked_count >= TINY_BLOCKS_MAX
            && blocks.pressure.disk == Stage::Normal
            && tracked.growth.bytes(Resource::Memory) < 2 * QUEUE_MEMORY_BYTES;
        if !is_tiny && tracked.block_if_blamed(&self.queues.by_id, id, blocks.pressure, known) {
            blocks.blocked_count += 1;
        }
        if let Some(block) = &tracked.block
            && block.cause == id
            && tracked.growth.is_drained
        {
            measured.add_blocked(block.resource, tracked.growth.own_bytes(block.resource));
        }
        if tracked.was_found {
            measured.add_small(Resource::Disk, tracked.growth.own_bytes(Resource::Disk));
        }
        if tracked.is_one_of_many && !tracked.growth.is_drained {
            measured.add_small(Resource::Memory, QUEUE_MEMORY_BYTES);
        }
        for resource in Resource::ALL {
            if tracked.was_blocked_jointly {
                measured.add_joint(resource, tracked.growth.bytes(resource));
            }
            if *blocks.pressure.get(resource) >= Stage::Throttling {
                continue;
            }
            if tracked.was_blocked {
                let growth = &tracked.growth;
                measured.add_cause(
                    resource,
                    growth.own_bytes(resource),
                    growth.taken_bytes(resource),
                );
            }
            if tracked.block.is_none() && !is_tiny {
                let growth = &tracked.growth;
                measured.add(resource, growth.is_drained, growth.weight(resource));
                measured.add_level(resource, growth.is_drained, growth.level_bytes(resource));
            }
        }
    }

    fn report_if_blocked(&self, id: BacklogId, review: &mut BacklogReview) {
        let Some(block) = self.monitoring.blocks.block_of(id) else {
            return;
        };
        review.blocked_count += 1;
        let tracked = self.monitoring.blocks.tracked.get(&block.cause);
        if review.indirect_causes.len() < 2 * INDIRECT_CAUSES_MAX
            && let Some(own) = self.monitoring.blocks.tracked.get(&id)
            && let Some(cause) = IndirectCause::of(&self.queues.by_id, id, own)
            // Large backlogs leave room for the other kinds, which no survey finds.
            && (cause.bytes > 0 || review.indirect_causes.len() < INDIRECT_CAUSES_MAX)
        {
            review.indirect_causes.push(cause);
        }
        let bytes = tracked.map_or(block.bytes, |cause| cause.growth.bytes(block.resource));
        let largest = &mut review.largest;
        let is_group =
            |blocked: &BlockedBacklog| blocked.backlog.kind == BacklogKind::OfflineSessions;
        // Groups are reviewed first. One stands for the sessions that are blocked only together too.
        if largest.first().is_some_and(is_group)
            && tracked.is_some_and(|cause| cause.was_blocked_jointly)
            && matches!(id, BacklogId::Queue(queue) if Measurement::of(&self.queues.by_id, queue).is_offline_session)
        {
            return;
        }
        if largest
            .get(NAMED_MAX - 1)
            .is_none_or(|least| bytes > least.bytes)
            && let Some(backlog) = BacklogName::of(&self.queues.by_id, id)
            && let Some(cause) = BacklogName::of(&self.queues.by_id, block.cause)
        {
            largest.push(BlockedBacklog {
                backlog,
                cause,
                resource: block.resource,
                bytes,
                holds_back_forwarded: matches!(id, BacklogId::Queue(queue) if self.holds_back_forwarded(queue)),
            });
            largest.sort_by_key(|blocked| Reverse((is_group(blocked), blocked.bytes)));
            largest.truncate(NAMED_MAX);
        }
    }

    /// Sets the virtual host limit `max-bytes`.
    #[doc(hidden)]
    pub fn set_quota(&mut self, bytes_max: Option<u64>) {
        let previous = self.quota_usage();
        if previous.as_ref().map(|usage| usage.bytes_max) == bytes_max {
            return;
        }
        // Until the next scan, the first slice is a lower bound. For most shards it is exact.
        let (used_bytes, _) = self.measure_slice(0);
        let blocks = &mut self.monitoring.blocks;
        blocks.quota = bytes_max.map(|max| {
            let reason = format!("the virtual host has reached its max-bytes limit of {max} bytes");
            (Quota::new(max, used_bytes), reason.into())
        });
        blocks.ended_count += u64::from(previous.is_some_and(|usage| usage.is_reached));
        self.keep_session_limits_suspended();
        self.monitoring.update_flags();
    }

    /// Returns the state of the limit `max-bytes`, if it is set.
    #[doc(hidden)]
    pub fn quota_usage(&self) -> Option<QuotaUsage> {
        let (quota, _) = self.monitoring.blocks.quota.as_ref()?;
        let largest = quota.largest;
        Some(QuotaUsage {
            largest: BacklogName::of(&self.queues.by_id, largest.id)
                .map(|name| (name, largest.bytes)),
            used_bytes: quota.used_bytes,
            bytes_max: quota.bytes_max,
            is_reached: quota.is_reached,
            block: quota.block(),
        })
    }

    /// Continues a block from before a restart, which would otherwise allow another excess.
    #[doc(hidden)]
    pub fn restore_quota_block(&mut self, block: QuotaBlock) {
        if let Some((quota, _)) = &mut self.monitoring.blocks.quota {
            quota.restore(block);
        }
    }

    /// Adds the messages in [`QUEUES_PER_SCAN`] slots from `start` to `sum_bytes`, and returns
    /// whether there are more slots. After the last, the sum is compared with the quota.
    #[doc(hidden)]
    pub fn review_quota(&mut self, start: usize, sum_bytes: &mut u64) -> bool {
        if self.monitoring.blocks.quota.is_none() {
            return false;
        }
        let (slice_bytes, largest) = self.measure_slice(start);
        let Some((quota, _)) = &mut self.monitoring.blocks.quota else {
            return false;
        };
        quota.observe_largest(largest);
        if quota.is_reached {
            let slice = self.queues.by_id.values_in_slots(start, QUEUES_PER_SCAN);
            for queue in slice.into_iter().flatten() {
                quota.work.observe(queue, &self.clients);
            }
        }
        *sum_bytes += slice_bytes;
        if start + QUEUES_PER_SCAN < self.queues.by_id.slot_count() {
            return true;
        }
        let blocks = &mut self.monitoring.blocks;
        if let Some((quota, _)) = &mut blocks.quota {
            let was_reached = quota.is_reached;
            quota.set_used_bytes(*sum_bytes);
            let should_retry = if quota.is_reached {
                let limit = quota.stall_limit();
                let work = quota.work.finish_scan();
                let has_stalled_link = quota.work.has_stalled_link();
                quota.link_credit.review(*sum_bytes, has_stalled_link);
                quota.credit.review(work, *sum_bytes, limit)
            } else {
                was_reached
            };
            blocks.ended_count += u64::from(should_retry);
        }
        self.monitoring.update_flags();
        false
    }

    /// Returns the size of the messages in one slice of slots, and the largest backlog among them.
    /// The first slice includes retained messages.
    pub(super) fn measure_slice(&self, start: usize) -> (u64, SizedBacklog) {
        let queues = &self.queues.by_id;
        let resident = queues
            .values_in_slots(start, QUEUES_PER_SCAN)
            .into_iter()
            .flatten()
            .map(|queue| {
                let bytes = message_bytes(queue) + delayed_will_bytes(queue);
                (bytes, BacklogId::Queue(queue.definition.id))
            });
        let dormant = queues
            .dormant_in_slots(start, QUEUES_PER_SCAN)
            .map(|session| {
                let bytes = session.backlog().total_bytes + session.delayed_will_bytes();
                (bytes, BacklogId::Queue(session.id))
            });
        let retained = (start == 0).then_some((self.sessions.retained_bytes, BacklogId::Retained));
        let mut sum_bytes = 0;
        let mut largest = SizedBacklog::default();
        for (bytes, id) in resident.chain(dormant).chain(retained) {
            sum_bytes += bytes;
            largest = largest.max(SizedBacklog { bytes, id });
        }
        (sum_bytes, largest)
    }
}

fn byte_limit(queue: &Queue) -> Option<u64> {
    match queue.settings.stream {
        Some(stream) => stream.bytes_max,
        None => queue.settings.bytes_max,
    }
}

/// Whether a queue's consumers keep up, and any further dead letters of it could wait.
fn has_caught_up(queue: &Queue) -> bool {
    let settings = &queue.settings;
    let is_at_least_once = settings
        .dead_letters
        .as_deref()
        .is_some_and(|letters| letters.at_least_once);
    let overflow_can_wait =
        settings.overflow != Overflow::RejectPublishDeadLetter && !is_at_least_once;
    let can_wait = queue.is_durable() && (overflow_can_wait || !queue.has_length_limit());
    let has_worker = queue.has_consumer_or_mqtt_client() || super::backlog::is_polled(queue);
    can_wait && queue.index.len() == 0 && has_worker
}
