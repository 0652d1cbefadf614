//! Decides which backlogs are throttled and which are blocked (ADR 0022).
//!
//! Near a limit, a backlog is *tracked* from the first message that it receives. A message can
//! begin a block, which applies from the next publish. The node's periodic review (see `review`)
//! blocks the backlogs that matter only together, and ends blocks. Nothing here is durable.
//!
//! Invariant: `blocked_count` is the number of tracked backlogs that have a block.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use menzil_model::QueueId;

use super::backlog::{BacklogId, ENTRY_BYTES, Group, Measurement};
use super::collection::CollectionShare;
use super::excess::{Excess, Exemption};
use super::growth::IGNORED_GROWTH_BYTES;
use super::new_sessions::NewSessions;
use super::offline::{Members, OfflineSessions, TRACKED_SESSIONS_MAX};
use super::pressure::{Pressure, Weights};
use super::quota::Quota;
use super::reroute::RouteWatch;
use super::sharing::Recipients;
use super::tracked::{Block, TrackedBacklog};
use super::unlimited::GracePeriod;
use super::waiting_session::{SlowBridge, WaitingSession};
use crate::queue::{DeadLetterSettings, Queue, QueueTable};
use crate::shard::dead_letter::is_temporary;

/// Why a publish must wait, in at most 255 bytes. It names the backlog.
pub type BlockReason = Arc<str>;

const REASON_BYTES_MAX: usize = 255;
/// A connection that also consumes passes a block. Its rate is halved each time that the blocked
/// backlog or virtual host has grown by this much, at most `RATE_HALVINGS_MAX` times.
const BYTES_PER_RATE_HALVING: u64 = 2 << 20;
const RATE_HALVINGS_MAX: u64 = 8;
const EXHAUSTED_ROUTES_MAX: usize = 64;
const NEW_QUEUES_MIN: u64 = 100;

#[derive(Debug, PartialEq)]
pub(super) struct ExhaustedRoute {
    pub(super) settings: DeadLetterSettings,
    pub(super) target: BacklogId,
    /// Whether the dead letter came from a temporary queue, which its consumer may replace at any time.
    pub(super) is_from_temporary: bool,
}

#[derive(Debug, Default)]
pub(super) struct Blocks {
    pub(super) pressure: Pressure,
    /// The number of the first queue that was declared since a limit came near.
    pub(super) first_new_queue: u64,
    /// How many of those had messages and no consumer at the last review.
    pub(super) new_queue_count: u64,
    /// What the last review knew of the node's blocked backlogs.
    pub(super) known: Weights,
    pub(super) tracked: BTreeMap<BacklogId, TrackedBacklog>,
    pub(super) offline: OfflineSessions,
    pub(super) new_sessions: NewSessions,
    pub(super) blocked_count: usize,
    pub(super) quota: Option<(Quota, BlockReason)>,
    /// The size of the local database file that stores the shard's collections.
    pub(super) database_bytes: u64,
    /// If the shard has started near the disk limit, the size from which a collection is a likely cause.
    pub(super) large_collection_bytes: Option<u64>,
    /// The number of times that a block has ended, or has given credit to waiting publishers.
    pub(super) ended_count: u64,
    /// The latest routes by which dead letters have entered a backlog that nothing else may enter.
    pub(super) exhausted_routes: VecDeque<ExhaustedRoute>,
    pub(super) route_watch: RouteWatch,
    /// The MQTT sessions whose client or bridge has met a block with a publish.
    pub(super) waiting_sessions: BTreeMap<QueueId, WaitingSession>,
    /// The sessions of the connected bridges that forward messages of QoS 1 or 2.
    pub(super) connected_bridges: BTreeSet<QueueId>,
    /// The sessions of the bridges whose other broker does not keep up.
    pub(super) slow_bridges: BTreeMap<QueueId, SlowBridge>,
    /// The sessions whose limits are suspended for a time.
    pub(super) grace_periods: BTreeMap<QueueId, GracePeriod>,
    /// The small wills that were accepted for a block that nothing else passes, less one for each review.
    pub(super) small_will_count: u64,
    /// Whether a commit has waited for disk space since the last review, which lets it try again.
    pub(super) has_waiting_commit: bool,
}

impl Blocks {
    pub(super) fn must_observe(&self) -> bool {
        self.pressure.is_near_limit()
            || self.blocked_count > 0
            || !self.slow_bridges.is_empty()
            || self
                .quota
                .as_ref()
                .is_some_and(|(quota, _)| quota.is_near())
    }

    pub(super) fn block_of(&self, id: BacklogId) -> Option<&Block> {
        self.tracked.get(&id)?.block.as_deref()
    }

    pub(super) fn block_of_mut(&mut self, id: BacklogId) -> Option<&mut Block> {
        self.tracked.get_mut(&id)?.block.as_deref_mut()
    }

    /// Returns the blocked backlog that must shrink before the dead letters of this one can leave.
    pub(super) fn awaited_by(&self, id: BacklogId) -> Option<BacklogId> {
        let awaited = self.tracked.get(&id)?.awaited?;
        self.block_of(awaited).is_some().then_some(awaited)
    }

    /// Returns another backlog that must shrink before the cause of this one's block can.
    pub(super) fn awaited_by_block(&self, id: BacklogId) -> Option<BacklogId> {
        let cause = self.block_of(id)?.cause;
        [id, cause]
            .into_iter()
            .filter_map(|waiting| self.awaited_by(waiting))
            .find(|awaited| *awaited != cause)
    }

    /// Returns the backlog whose block applies to a message of `bytes` for a queue.
    pub(super) fn backlog_of(&self, queues: &QueueTable, id: QueueId, bytes: u64) -> BacklogId {
        let applies = |group: &Group| {
            self.block_of(BacklogId::OfflineSessions(*group)).is_some()
                && self.offline.is_heavy(*group, id, bytes)
                && !self.tracked.contains_key(&BacklogId::Queue(id))
                && Measurement::of(queues, id).is_offline_session
        };
        let group = Group::ALL.into_iter().find(applies);
        group.map_or(BacklogId::Queue(id), BacklogId::OfflineSessions)
    }

    /// Returns the excess of a blocked backlog, which includes that of its cause.
    pub(super) fn excess(&self, id: BacklogId) -> Option<Excess> {
        let mut excess = self.own_excess(id)?;
        let cause = self.block_of(id)?.cause;
        if cause != id {
            excess.bytes += self.own_excess(cause).map_or(0, |other| other.bytes);
        }
        Some(excess)
    }

    pub(super) fn own_excess(&self, id: BacklogId) -> Option<Excess> {
        let tracked = self.tracked.get(&id)?;
        let block = tracked.block.as_deref()?;
        let size_bytes = tracked.growth.bytes(block.resource);
        let sharing_count = tracked.growth.sharing_count(block.resource);
        // The last reading does not include what the backlog has taken since.
        let unread_bytes = size_bytes.saturating_sub(block.reviewed_bytes) / sharing_count;
        let count = self
            .known
            .taken_count(block.resource)
            .max(self.blocked_count as u64);
        Some(Excess::of_backlog(
            size_bytes.saturating_sub(block.bytes),
            self.pressure.get(block.resource).after_using(unread_bytes),
            count / sharing_count,
        ))
    }

    #[inline]
    pub(super) fn quota_block(&self) -> Option<&BlockReason> {
        let (quota, reason) = self.quota.as_ref()?;
        quota.is_reached.then_some(reason)
    }

    /// Observes a publish of `bytes` before it is stored. Returns the bytes for which its publisher
    /// is throttled.
    pub(super) fn observe_publish(
        &mut self,
        queues: &QueueTable,
        targets: impl Iterator<Item = QueueId> + Clone,
        bytes: u64,
    ) -> u64 {
        let is_over_quota = self.quota_block().is_some() && targets.clone().next().is_some();
        let recipients = targets
            .clone()
            .nth(1)
            .map(|_| Recipients::new(bytes, targets.clone().map(|id| Measurement::of(queues, id))));
        let mut growing_count = 0;
        let mut excess_bytes = 0;
        for id in targets {
            let measurement = Measurement::of(queues, id);
            if let Some((quota, _)) = &mut self.quota {
                quota.observe(
                    BacklogId::Queue(id),
                    &measurement,
                    if measurement.accumulates() { bytes } else { 0 },
                );
            }
            let sharing_count = recipients
                .as_ref()
                .map_or(1, |all| all.count_for(&measurement));
            let is_growing = self.track_queue(queues, id, measurement, bytes, sharing_count);
            growing_count += u64::from(is_growing);
            excess_bytes = excess_bytes.max(self.excess_bytes(self.backlog_of(queues, id, 0)));
        }
        if growing_count > 0 || is_over_quota {
            charged_bytes(bytes + growing_count * ENTRY_BYTES, excess_bytes)
        } else {
            0
        }
    }

    /// Observes a queue to which a commit is about to add `bytes`. The transaction may have begun
    /// before the space was short.
    pub(super) fn observe_commit(&mut self, queues: &QueueTable, id: QueueId, bytes: u64) {
        let measurement = Measurement::of(queues, id);
        if let Some((quota, _)) = &mut self.quota {
            let added_bytes = if measurement.is_at_limit { 0 } else { bytes };
            quota.observe(BacklogId::Queue(id), &measurement, added_bytes);
        }
        if !self.pressure.is_near_limit() || self.is_grouped(id, &measurement) {
            return;
        }
        let id = BacklogId::Queue(id);
        let keeps_up = measurement.has_consumer && measurement.is_empty();
        if !keeps_up {
            self.tracked
                .entry(id)
                .or_insert_with(|| TrackedBacklog::new(&measurement));
        }
        if let Some(tracked) = self.tracked.get_mut(&id) {
            tracked.update(measurement, self.database_bytes);
            let is_blocked = tracked.block_if_blamed(queues, id, self.pressure, &self.known);
            self.blocked_count += usize::from(is_blocked);
        }
    }

    /// Like [`Self::observe_publish`], for the retained messages.
    pub(super) fn observe_retained(
        &mut self,
        queues: &QueueTable,
        measurement: Measurement,
        bytes: u64,
    ) -> u64 {
        if let Some((quota, _)) = &mut self.quota {
            // The message may replace another, so it is counted only once it is stored.
            quota.observe(BacklogId::Retained, &measurement, 0);
        }
        let is_growing = self.track(queues, BacklogId::Retained, measurement, bytes, 1);
        if is_growing || self.quota_block().is_some() {
            charged_bytes(bytes + ENTRY_BYTES, self.excess_bytes(BacklogId::Retained))
        } else {
            0
        }
    }

    /// Returns how much the backlog, or the virtual host, has grown since it was blocked.
    fn excess_bytes(&self, id: BacklogId) -> u64 {
        let of_backlog = self
            .block_of(id)
            .zip(self.excess(id))
            .filter(|(block, _)| !self.serves_worker(id, block))
            .map(|(block, excess)| block.credit.throttling_excess(excess.bytes));
        let of_quota = self
            .quota
            .as_ref()
            .map(|(quota, _)| quota.credit.throttling_excess(quota.excess().bytes));
        of_backlog.max(of_quota).unwrap_or_default()
    }

    /// Whether a worker keeps a turn in order to publish to this backlog.
    fn serves_worker(&self, id: BacklogId, block: &Block) -> bool {
        [Some(block.cause), self.awaited_by_block(id)]
            .into_iter()
            .filter_map(|other| self.block_of(other?))
            .any(|other| other.credit.has_successful_turn())
    }

    /// Observes a dead letter or a due message on its way from `source` to `target`. A queue that
    /// keeps feeding a blocked backlog is blocked too. A delayed message is checked at its publish.
    pub(super) fn observe_forwarded(
        &mut self,
        queues: &QueueTable,
        source: QueueId,
        target: QueueId,
        bytes: u64,
    ) {
        let measurement = Measurement::of(queues, target);
        self.track_queue(queues, target, measurement, bytes, 1);
        let target = self.backlog_of(queues, target, 0);
        let Some(block) = self.block_of(target) else {
            return;
        };
        if queues
            .get(&source)
            .is_some_and(Queue::holds_delayed_messages)
        {
            return;
        }
        // The dead letters that can wait do so by now, and many sources could each add a few others.
        let is_exhausted = block.is_losing_space(self.pressure)
            && self
                .own_excess(target)
                .is_some_and(|excess| excess.exemption() == Exemption::Nobody);
        let block = block.for_source_of(target);
        if is_exhausted {
            self.record_exhausted_route(queues, source, target);
        }
        let tracked = self
            .tracked
            .entry(BacklogId::Queue(source))
            .or_insert_with(|| TrackedBacklog::new(&Measurement::of(queues, source)));
        tracked.forwarded_bytes += bytes + ENTRY_BYTES;
        if is_exhausted || tracked.forwarded_bytes > IGNORED_GROWTH_BYTES {
            self.blocked_count += usize::from(tracked.block_as_source(block));
        }
    }

    pub(super) fn record_exhausted_route(
        &mut self,
        queues: &QueueTable,
        source: QueueId,
        target: BacklogId,
    ) {
        let Some(settings) = dead_letter_route(queues, source) else {
            return;
        };
        let route = ExhaustedRoute {
            settings: settings.clone(),
            target,
            is_from_temporary: queues.get(&source).is_some_and(is_temporary),
        };
        let routes = &mut self.exhausted_routes;
        routes.retain(|other| *other != route);
        routes.truncate(EXHAUSTED_ROUTES_MAX - 1);
        routes.push_front(route);
    }

    /// Ends the blocks of the sources of dead letters, whose route may have changed. If it has not,
    /// their next dead letter blocks them again.
    pub(super) fn release_sources(&mut self) {
        let sources: Vec<_> = self
            .tracked
            .iter()
            .filter_map(|(id, tracked)| Some((*id, tracked.block.as_deref()?)))
            .filter(|(id, block)| block.cause != *id)
            .map(|(id, _)| id)
            .collect();
        for id in sources {
            self.end_block(id);
        }
        self.exhausted_routes.clear();
        self.ended_count += 1;
    }

    /// Whether a queue belongs to a group of offline sessions, as long as it is small.
    pub(super) fn is_grouped(&self, id: QueueId, measurement: &Measurement) -> bool {
        measurement.is_offline_session
            && (self.tracked.len() >= TRACKED_SESSIONS_MAX || self.offline.contains(id))
            && !self.tracked.contains_key(&BacklogId::Queue(id))
    }

    /// Whether a queue is empty and was declared near the limit. An offline session is much smaller.
    pub(super) fn is_new(&self, id: QueueId, measurement: &Measurement) -> bool {
        id.number() >= self.first_new_queue
            && !id.is_store()
            && measurement.is_empty()
            && !measurement.is_offline_session
    }

    /// Whether the number of queues is what grows in this virtual host.
    pub(super) fn has_many_new_queues(&self) -> bool {
        self.new_queue_count >= NEW_QUEUES_MIN
    }

    /// Like [`Self::track`], for a queue that may be a member of a group of offline sessions.
    fn track_queue(
        &mut self,
        queues: &QueueTable,
        id: QueueId,
        measurement: Measurement,
        bytes: u64,
        sharing_count: u64,
    ) -> bool {
        if self.pressure.is_near_limit() && self.is_grouped(id, &measurement) {
            let group = Group::of_message(sharing_count);
            let members = self.offline.get_mut(group);
            let size = members.measure();
            if members.try_add(id, &measurement, bytes, sharing_count) {
                self.track(queues, BacklogId::OfflineSessions(group), size, bytes, 1);
                return self.backlog_of(queues, id, 0) != BacklogId::Queue(id);
            }
        }
        self.offline.release(id);
        let id = BacklogId::Queue(id);
        self.track(queues, id, measurement, bytes, sharing_count)
    }

    /// Updates a backlog that is about to receive `bytes`. Returns whether it is growing or blocked.
    fn track(
        &mut self,
        queues: &QueueTable,
        id: BacklogId,
        measurement: Measurement,
        bytes: u64,
        sharing_count: u64,
    ) -> bool {
        let keeps_up = measurement.has_consumer && measurement.is_empty();
        if !self.pressure.is_near_limit() || (keeps_up && !self.tracked.contains_key(&id)) {
            return false;
        }
        let is_new = matches!(id, BacklogId::Queue(queue) if self.is_new(queue, &measurement));
        let is_one_of_many = is_new && self.has_many_new_queues();
        let tracked = self.tracked.entry(id).or_insert_with(|| TrackedBacklog {
            is_new,
            is_one_of_many,
            ..TrackedBacklog::new(&measurement)
        });
        if matches!(id, BacklogId::Queue(queue) if queue.is_backlog()) {
            let share = CollectionShare::new(self.database_bytes);
            tracked
                .collection
                .get_or_insert_with(|| Box::new(share))
                .received_bytes += bytes + ENTRY_BYTES;
        }
        tracked.update(measurement, self.database_bytes);
        tracked
            .growth
            .sharing
            .add(&measurement, bytes, sharing_count);
        if tracked.block_if_blamed(queues, id, self.pressure, &self.known) {
            self.blocked_count += 1;
        }
        tracked.block.is_some() || tracked.growth.is_growing()
    }

    pub(super) fn end_block(&mut self, id: BacklogId) {
        if let Some(tracked) = self.tracked.get_mut(&id)
            && tracked.block.take().is_some()
        {
            self.blocked_count -= 1;
            self.ended_count += 1;
        }
    }

    pub(super) fn end_bridge_backpressure(&mut self, session: QueueId) {
        self.ended_count += u64::from(self.slow_bridges.remove(&session).is_some());
    }

    pub(super) fn forget(&mut self, id: BacklogId) {
        self.end_block(id);
        self.tracked.remove(&id);
        if let BacklogId::OfflineSessions(group) = id {
            *self.offline.get_mut(group) = Members::default();
        }
    }
}

pub(super) fn dead_letter_route(queues: &QueueTable, id: QueueId) -> Option<&DeadLetterSettings> {
    if queues.dormant(id).is_some() {
        return None;
    }
    queues.get(&id)?.settings.dead_letters.as_deref()
}

pub(super) fn block_reason(mut text: String) -> BlockReason {
    text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
    text.into()
}

/// Returns the bytes for which the publisher of `bytes` is throttled.
fn charged_bytes(bytes: u64, excess_bytes: u64) -> u64 {
    bytes << (excess_bytes / BYTES_PER_RATE_HALVING).min(RATE_HALVINGS_MAX)
}
