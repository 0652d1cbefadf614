//! Describes the block that a message meets, and says who may still pass it (ADR 0022).

use menzil_model::fact::Destination;
use menzil_model::{ConnectionId, QueueId};

use super::backlog::{
    BacklogId, BacklogName, ENTRY_BYTES, Measurement, QUEUE_MEMORY_BYTES, has_own_limit,
};
use super::blocks::{BlockReason, block_reason, dead_letter_route};
use super::excess::Exemption;
use super::growth::IGNORED_GROWTH_BYTES;
use super::pressure::{Resource, Stage};
use super::stall::{StallCredit, StallLimit, Target};
use super::tracked::{Block, TrackedBacklog};
use crate::api::Log;
use crate::queue::{DeadLetterSettings, QueueRole};
use crate::shard::Shard;
use crate::shard::dead_letter::is_temporary;

/// The number of small wills that may be accepted at once for blocks that nothing else passes.
const SMALL_WILLS_MAX: u64 = 10_000;
/// A device's state varies in length, so its retained message may grow by this much in a block.
const REPLACEMENT_GROWTH_BYTES_MAX: u64 = 1024;
const SHORT_TARGET_BYTES_MAX: u64 = 256 << 10;
/// A replay may take the space before the alarm divided by this, and twice that share of the free disk space.
const REPLAY_WEIGHT_FACTOR: u64 = 8;
/// About twice what a message gains on its first round through a retry loop.
const ROUND_WEIGHT_BYTES: u64 = 1024;
const SEARCHED_DESTINATIONS_MAX: usize = 200;
/// A full queue takes messages below this fraction of its average size, so they add at most that fraction to it.
const DISPLACING_SIZE_DIVISOR: u64 = 16;

/// Why a publish must wait.
#[derive(Clone, Debug)]
pub struct PublishBlock {
    /// The text for the publisher. It names no MQTT client, because few users may list those.
    pub reason: BlockReason,
    /// The text for a user with the `monitoring` tag.
    pub full_reason: BlockReason,
    /// Whether only the quota of the virtual host stops the publish.
    pub is_quota: bool,
    /// Whether only a bridge whose other broker is behind stops the publish, and no space is short.
    pub is_slow_bridge: bool,
    /// Whether the block keeps an MQTT session from dropping messages.
    pub protects_session: bool,
    pub(crate) exemption: Exemption,
    /// Whether the message says that a running task has sent it.
    pub(crate) is_subtask: bool,
    /// Whether the message is routed to more than one queue.
    pub has_several_targets: bool,
    pub(crate) target: Target,
    /// How many times its size the message adds to what is blocked. A quota counts each copy.
    pub(crate) copy_count: u64,
    /// Whether a link that stores more than it removes must wait, although it moves messages within
    /// the virtual host.
    pub stops_copies: bool,
    /// The backlog that uses the space, if there is a single one.
    pub(super) cause: Option<BacklogId>,
    /// The blocked backlog for which the dead letters of this one or of its cause wait. Its workers may have to publish
    /// here before either can shrink.
    pub(super) awaited: Option<BacklogId>,
    pub(super) stall_limit: StallLimit,
    /// What its own consumers may publish once the excess has reached its limit.
    pub(super) reserve_bytes: u64,
}

impl PublishBlock {
    /// Returns a block that has no single cause, and gives no turns.
    pub(super) fn new(reason: BlockReason, full_reason: BlockReason, exemption: Exemption) -> Self {
        Self {
            reason,
            full_reason,
            is_quota: false,
            is_slow_bridge: false,
            protects_session: false,
            is_subtask: false,
            has_several_targets: false,
            target: None,
            copy_count: 1,
            stops_copies: false,
            exemption,
            cause: None,
            awaited: None,
            stall_limit: StallLimit::default(),
            reserve_bytes: 0,
        }
    }

    /// Whether the backlog may still grow for connections that must acknowledge.
    pub fn has_exemptions(&self) -> bool {
        self.exemption < Exemption::Nobody
    }

    /// Large wills have only the first exemption, because a will takes several times its size: it is
    /// stored with its session and when it is published, and copied when those segments are freed.
    pub(crate) fn exempts_will(&self, is_small: bool) -> bool {
        self.exemption == Exemption::Consuming || (is_small && self.has_exemptions())
    }

    /// Whether consuming from this queue helps to end the block.
    pub fn is_caused_by(&self, queue: QueueId) -> bool {
        self.is_quota || [self.cause, self.awaited].contains(&Some(BacklogId::Queue(queue)))
    }

    /// Returns the block that lets fewer publishes pass. Of two that can be passed, that of a backlog
    /// takes precedence over the quota.
    pub(crate) fn stricter(first: Option<Self>, second: Option<Self>) -> Option<Self> {
        first.into_iter().chain(second).min_by_key(|block| {
            let exemption = std::cmp::Reverse(block.exemption);
            let can_be_passed = block.has_exemptions() || block.reserve_bytes > 0;
            (
                can_be_passed,
                block.is_quota,
                exemption,
                block.stall_limit.remaining_bytes > 0,
                block.stall_limit.guaranteed_bytes > 0,
            )
        })
    }
}

impl Shard {
    /// Returns the block that a message of `bytes` meets in a queue of any role.
    pub(crate) fn block_of_queue(&self, id: QueueId, bytes: u64) -> Option<PublishBlock> {
        let blocks = &self.monitoring.blocks;
        let block = self
            .block_of_backlog(blocks.backlog_of(&self.queues.by_id, id, bytes))
            .filter(|_| !self.displaces_larger_messages(id, bytes))
            .or_else(|| self.block_of_dead_letters(id))
            .or_else(|| self.block_of_first_message(id, bytes));
        PublishBlock::stricter(self.block_of_waiting_session(id, bytes), block)
    }

    /// Whether a queue at its length limit would shrink through messages of this size, where 0 means
    /// an unknown size. After a burst of large messages, nothing else may end its block.
    fn displaces_larger_messages(&self, id: QueueId, bytes: u64) -> bool {
        let queues = &self.queues.by_id;
        if queues.dormant(id).is_some() {
            return false;
        }
        queues.get(&id).is_some_and(|queue| {
            let count = queue.index.ready_count();
            let average_bytes = queue.index.ready_total_bytes() / count.max(1);
            matches!(queue.role, QueueRole::Classic)
                && !queue.has_dead_letter_exchange()
                && queue.settings.length_max.is_some_and(|max| count >= max)
                && bytes > 0
                && bytes < average_bytes / DISPLACING_SIZE_DIVISOR
        })
    }

    /// Whether copies in these targets would add to the cause of the block or, at its highest excess, to
    /// another backlog. Short targets take them in any case, because their consumers may end the block.
    pub(crate) fn stops_copies(&self, block: &PublishBlock, targets: &[QueueId]) -> bool {
        let keeps_copies = |id| {
            let measurement = Measurement::of(&self.queues.by_id, id);
            let is_backlog =
                measurement.message_bytes > SHORT_TARGET_BYTES_MAX && !measurement.is_at_limit;
            let passes_them_on =
                !measurement.has_consumer && self.routable_dead_letters(id).is_some();
            is_backlog || passes_them_on
        };
        targets.iter().any(|&id| {
            block.cause == Some(BacklogId::Queue(id))
                || (!block.has_exemptions() && keeps_copies(id))
        })
    }

    /// Whether a message would stay in this queue, and not only pass through it.
    pub(crate) fn keeps_message(&self, id: QueueId) -> bool {
        let measurement = Measurement::of(&self.queues.by_id, id);
        measurement.accumulates()
            || (measurement.message_bytes > SHORT_TARGET_BYTES_MAX && !measurement.is_at_limit)
    }

    /// Ever new queues could each pass one dead letter to a blocked backlog. They are recognized by
    /// the route that an earlier one took.
    fn block_of_dead_letters(&self, id: QueueId) -> Option<PublishBlock> {
        let blocks = &self.monitoring.blocks;
        if blocks.exhausted_routes.is_empty() {
            return None;
        }
        let settings = self.routable_dead_letters(id)?;
        let queue = self.queues.by_id.get(&id)?;
        // Without a fixed key the route is uncertain, so it counts only if every message will take it.
        let is_likely = !queue.has_consumer_or_mqtt_client()
            && (settings.routing_key.is_some() || queue.settings.message_ttl.is_some());
        // A subscriber that rejects its messages can come back with a new queue each time.
        let may_be_successor = is_temporary(queue) && id.0 >= blocks.first_new_queue;
        blocks
            .exhausted_routes
            .iter()
            .filter(|route| route.settings == *settings)
            .filter(|route| is_likely || (may_be_successor && route.is_from_temporary))
            .filter_map(|route| self.block_of_backlog(route.target))
            .find(|block| !block.has_exemptions())
    }

    /// Records that a binding to this destination is about to be removed. If it can lead to a blocked
    /// queue, fewer dead letters may reach that queue from now on.
    pub(crate) fn record_lost_route(&mut self, destination: Destination) {
        if self.monitoring.blocks.blocked_count > 0 && self.may_lead_to_block(destination) {
            self.monitoring.blocks.release_sources();
        }
    }

    /// Follows bindings and alternate exchanges. A search that reaches its limit returns true.
    fn may_lead_to_block(&self, start: Destination) -> bool {
        let mut found = vec![start];
        for next in 0..SEARCHED_DESTINATIONS_MAX {
            let exchange = match found.get(next) {
                None => return false,
                Some(&Destination::Exchange(id)) => id,
                Some(&Destination::Queue(id)) => {
                    if self
                        .monitoring
                        .blocks
                        .block_of(BacklogId::Queue(id))
                        .is_some()
                    {
                        return true;
                    }
                    continue;
                }
            };
            let alternate = self
                .topology
                .alternate_of(exchange)
                .and_then(|name| self.topology.exchange(name.as_bytes()))
                .map(|alternate| Destination::Exchange(alternate.id));
            let bindings = self.topology.ranked_bindings_from(exchange);
            let destinations = bindings.map(|(_, binding)| binding.destination);
            for destination in destinations
                .chain(alternate)
                .take(SEARCHED_DESTINATIONS_MAX)
            {
                if found.len() < SEARCHED_DESTINATIONS_MAX && !found.contains(&destination) {
                    found.push(destination);
                }
            }
        }
        true
    }

    /// Returns a queue's dead-letter settings, if their exchange exists.
    pub(super) fn routable_dead_letters(&self, id: QueueId) -> Option<&DeadLetterSettings> {
        let route = dead_letter_route(&self.queues.by_id, id)?;
        self.topology.exchange(route.exchange.as_bytes())?;
        Some(route)
    }

    /// Whether a queue is large enough that its deletion could end a block or an alarm.
    pub(crate) fn takes_needed_space(&self, id: QueueId) -> bool {
        let blocks = &self.monitoring.blocks;
        let mut bytes_min = IGNORED_GROWTH_BYTES;
        if let Some((quota, _)) = &blocks.quota {
            bytes_min = bytes_min.min(quota.resume_margin_bytes());
        }
        let measurement = Measurement::of(&self.queues.by_id, id);
        measurement.message_bytes > bytes_min
            || (!measurement.is_empty() && blocks.block_of(BacklogId::Queue(id)).is_some())
    }

    pub(crate) fn block_of_retained(&self) -> Option<PublishBlock> {
        self.block_of_backlog(BacklogId::Retained)
    }

    /// Returns the block that a retained message meets if it replaces one of `old_bytes`.
    pub(crate) fn block_of_replacement(&self, old_bytes: u64, bytes: u64) -> Option<PublishBlock> {
        let growth = bytes.saturating_sub(old_bytes);
        self.block_of_retained().filter(|block| {
            growth
                > block
                    .stall_limit
                    .remaining_bytes
                    .min(REPLACEMENT_GROWTH_BYTES_MAX)
        })
    }

    pub(crate) fn block_of_quota(&self) -> Option<PublishBlock> {
        let (quota, reason) = self.monitoring.blocks.quota.as_ref()?;
        quota.is_reached.then(|| PublishBlock {
            is_quota: true,
            stall_limit: quota.stall_limit(),
            reserve_bytes: quota.excess().reserve_bytes(),
            ..PublishBlock::new(reason.clone(), reason.clone(), quota.excess().exemption())
        })
    }

    pub(super) fn block_of_backlog(&self, id: BacklogId) -> Option<PublishBlock> {
        let blocks = &self.monitoring.blocks;
        let block = blocks.block_of(id)?;
        let excess = blocks.excess(id)?;
        Some(PublishBlock {
            cause: Some(block.cause),
            awaited: blocks.awaited_by_block(id),
            stall_limit: excess.stall_limit(),
            reserve_bytes: excess.reserve_bytes(),
            ..PublishBlock::new(
                block.reason.clone(),
                block.full_reason.clone(),
                excess.exemption(),
            )
        })
    }

    /// Returns the block of a transaction that is too large for the remaining disk space.
    pub(crate) fn block_until_next_review(&mut self) -> PublishBlock {
        self.monitoring.blocks.has_waiting_commit = true;
        let reason =
            BlockReason::from("low on disk: the transaction is too large for the remaining space");
        PublishBlock::new(reason.clone(), reason, Exemption::Nobody)
    }

    /// Returns why a replay that takes `bytes` of new space is too large. Its queue is usually new, and so
    /// is not blocked.
    pub(crate) fn find_shortage_for_replay(
        &self,
        log: &dyn Log,
        bytes: u64,
    ) -> Option<BlockReason> {
        let pressure = self.monitoring.blocks.pressure;
        let weight = bytes * REPLAY_WEIGHT_FACTOR;
        let resource = Resource::ALL.into_iter().find(|resource| {
            (bytes > 0 && pressure.get(*resource).blocks_weight(weight))
                || (*resource == Resource::Disk
                    && bytes > IGNORED_GROWTH_BYTES
                    && log.free_bytes().is_some_and(|free| weight / 2 > free))
        })?;
        let resource = resource.name();
        Some(block_reason(format!(
            "low on {resource}: the replay is too large for the remaining space"
        )))
    }

    /// A backlog has no weight before it grows, so ever new ones could fill the disk or the memory with
    /// one message each. So could those at their length limit that hold much less than the message.
    fn block_of_first_message(&self, id: QueueId, bytes: u64) -> Option<PublishBlock> {
        let blocks = &self.monitoring.blocks;
        if blocks.blocked_count == 0 || id.is_backlog() {
            return None;
        }
        let exemption_for = |resource, bytes| {
            let known = &blocks.known;
            let exemption = known.first_message_exemption(blocks.pressure, resource, bytes)?;
            Some((resource, exemption))
        };
        let on_disk = exemption_for(Resource::Disk, bytes + ENTRY_BYTES);
        let in_memory = exemption_for(Resource::Memory, bytes + QUEUE_MEMORY_BYTES);
        on_disk.or(in_memory)?;
        let measurement = Measurement::of(&self.queues.by_id, id);
        let is_small = measurement.is_empty() || measurement.message_bytes < bytes / 2;
        let is_unused = measurement.removed_count == 0 && !measurement.has_reader;
        let would_swell = is_small && (is_unused || measurement.is_at_limit);
        let is_unmeasured_session = measurement.is_offline_session
            && !measurement.is_at_limit
            && !blocks.tracked.contains_key(&BacklogId::Queue(id));
        let (resource, exemption) = if measurement.has_consumer {
            return None;
        } else if on_disk.is_some() && (would_swell || is_unmeasured_session) {
            on_disk?
        } else if is_unused && blocks.has_many_new_queues() && blocks.is_new(id, &measurement) {
            in_memory?
        } else {
            return None;
        };
        let name = BacklogName::of(&self.queues.by_id, BacklogId::Queue(id))?;
        let reason = |name: &str| {
            let resource = resource.name();
            block_reason(format!(
                "low on {resource}: many backlogs are using up the space, and {name} has no consumer"
            ))
        };
        Some(PublishBlock::new(
            reason(&name.describe_for_any_user()),
            reason(&name.to_string()),
            exemption,
        ))
    }

    /// Whether dead letters and due delayed messages must wait before they enter this queue. Those for
    /// a queue whose own dead letters wait do not, because the two queues may wait for each other.
    #[inline]
    pub(crate) fn holds_back_forwarded(&self, id: QueueId) -> bool {
        self.monitoring.blocks.blocked_count > 0
            && (self.has_used_up_excess(id) || self.passes_dead_letters_to_full_backlog(id))
    }

    /// Like [`Self::holds_back_forwarded`], for the dead letters of a length limit. They would make their
    /// source exceed that limit, so they wait only as a last resort, and once its publishers do.
    pub(crate) fn holds_back_overflow(&self, source: QueueId, target: QueueId) -> bool {
        let blocks = &self.monitoring.blocks;
        self.holds_back_forwarded(target)
            && blocks.block_of(BacklogId::Queue(source)).is_some()
            && blocks
                .own_excess(BacklogId::Queue(target))
                .is_some_and(|excess| excess.exemption() == Exemption::Nobody)
    }

    /// Whether a message of `bytes` meets a block for lack of space in this queue, which nobody may pass.
    pub(crate) fn has_highest_excess(&self, id: QueueId, bytes: u64) -> bool {
        let blocks = &self.monitoring.blocks;
        let backlog = blocks.backlog_of(&self.queues.by_id, id, bytes);
        blocks
            .block_of(backlog)
            .is_some_and(|block| block.is_losing_space(blocks.pressure))
            && blocks
                .own_excess(backlog)
                .is_some_and(|excess| excess.exemption() == Exemption::Nobody)
    }

    /// Returns the size of a retry loop through these queues, if the `x-death` headers of the messages in
    /// `source` could use up the remaining disk space.
    pub(crate) fn measure_outgrowing_loop(
        &self,
        source: QueueId,
        targets: &[QueueId],
    ) -> Option<u64> {
        let stage = self.monitoring.blocks.pressure.disk;
        if stage >= Stage::Throttling {
            return None;
        }
        let queue = self.queues.by_id.get(&source)?;
        let measure = |id| Measurement::of(&self.queues.by_id, id);
        // A consumer can return them too, as a shovel does.
        let returns_them = |id: &QueueId| {
            *id == source
                || measure(*id).has_consumer
                || self.queues.by_id.get(id).is_some_and(|target| {
                    let has_ttl = target.settings.message_ttl.is_some();
                    target.holds_delayed_messages()
                        || (has_ttl && self.routable_dead_letters(*id).is_some())
                })
        };
        // Nothing returns to an ending queue.
        if queue.is_ending
            || !stage.blocks_weight(queue.index.len() * ROUND_WEIGHT_BYTES)
            || !targets.iter().any(returns_them)
        {
            return None;
        }
        let others = targets.iter().filter(|id| **id != source);
        let queues = others.chain([&source]);
        Some(queues.map(|id| measure(*id).message_bytes).sum())
    }

    /// Records that a dead letter of `source` waits for `target`.
    pub(crate) fn record_waiting_dead_letter(&mut self, source: QueueId, target: QueueId) {
        let tracked = self
            .monitoring
            .blocks
            .tracked
            .entry(BacklogId::Queue(source))
            .or_insert_with(|| TrackedBacklog::new(&Measurement::of(&self.queues.by_id, source)));
        tracked.awaited = Some(BacklogId::Queue(target));
        let queues = &self.queues.by_id;
        if queues.get(&source).is_some_and(is_temporary) {
            self.monitoring
                .blocks
                .record_exhausted_route(queues, source, BacklogId::Queue(target));
        }
    }

    fn has_used_up_excess(&self, id: QueueId) -> bool {
        let blocks = &self.monitoring.blocks;
        blocks
            .block_of(BacklogId::Queue(id))
            .is_some_and(|block| block.is_losing_space(blocks.pressure))
            && blocks
                .own_excess(BacklogId::Queue(id))
                .is_some_and(|excess| excess.remaining_bytes() == 0)
            && self.has_no_waiting_dead_letters(id)
    }

    /// Whether the dead letters of a blocked queue continue, although their backlog has no excess left
    /// for them, as in a retry loop.
    pub(super) fn cannot_stop_dead_letters(&self, block: &Block) -> bool {
        let excess = self.monitoring.blocks.own_excess(block.cause);
        let is_in_loop =
            matches!(block.cause, BacklogId::Queue(queue) if self.has_waiting_dead_letters(queue));
        excess.is_some_and(|excess| excess.remaining_bytes() == 0)
            && (is_in_loop || block.is_remote_source)
    }

    fn has_waiting_dead_letters(&self, id: QueueId) -> bool {
        let queues = &self.queues.by_id;
        queues.dormant(id).is_none()
            && queues
                .get(&id)
                .is_some_and(|queue| queue.pending_dead_letters.is_some())
    }

    /// The dead letters of a temporary queue wait only as a last resort, so a retry loop must stop in front of it.
    fn passes_dead_letters_to_full_backlog(&self, id: QueueId) -> bool {
        let block = self.monitoring.blocks.block_of(BacklogId::Queue(id));
        matches!(block.map(|own| own.cause), Some(BacklogId::Queue(cause)) if self.has_used_up_excess(cause))
            && self.queues.by_id.get(&id).is_some_and(is_temporary)
    }

    /// Whether a dead letter or delayed message with several recipients must wait for this one, because its
    /// copies would take the virtual host further beyond `max-bytes`. Draining the queue ends that wait. A queue with its own
    /// limit holds nothing back, because it may never be drained.
    pub(crate) fn quota_holds_back_copies(&self, id: QueueId) -> bool {
        self.block_of_quota()
            .is_some_and(|block| !block.has_exemptions())
            && Measurement::of(&self.queues.by_id, id).message_bytes > IGNORED_GROWTH_BYTES
            && self.has_no_waiting_dead_letters(id)
            && !self.queues.by_id.get(&id).is_some_and(has_own_limit)
    }

    fn has_no_waiting_dead_letters(&self, id: QueueId) -> bool {
        self.queues
            .by_id
            .get(&id)
            .is_some_and(|queue| queue.pending_dead_letters.is_none())
    }

    /// Whether more due messages than usual may wait in memory, so that those behind them can pass.
    pub(crate) fn extends_wait_lists(&self) -> bool {
        let blocks = &self.monitoring.blocks;
        blocks.blocked_count > 0 && blocks.pressure.memory == Stage::Normal
    }

    /// Returns whether a will of the size of `added_count` small ones is accepted, because its client
    /// may be a needed consumer.
    pub(crate) fn try_accept_will(&mut self, added_count: u64) -> bool {
        let count = &mut self.monitoring.blocks.small_will_count;
        let is_accepted = *count < SMALL_WILLS_MAX;
        if is_accepted {
            *count += added_count;
        }
        is_accepted
    }

    /// Whether the block exempts a message that a worker sends while it processes a delivery.
    pub(crate) fn exempts_subtask(&self, block: &PublishBlock) -> bool {
        let tracked = &self.monitoring.blocks.tracked;
        block.exemption < Exemption::Draining
            || block.is_quota
            || block
                .cause
                .and_then(|cause| tracked.get(&cause))
                .is_some_and(|cause| cause.growth.is_drained)
    }

    /// Returns whether a publish may pass because the cause of its block has stalled, or the backlog
    /// for which that one waits. `bytes` is `None` for the rest of a message.
    pub(crate) fn try_use_stall_credit(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        bytes: Option<u64>,
    ) -> bool {
        if let Some(mut awaited) = block.awaited.and_then(|id| self.block_of_backlog(id)) {
            awaited.target = block.target;
            if self.try_use_credit_of(connection, &awaited, bytes) {
                return true;
            }
        }
        self.try_use_credit_of(connection, block, bytes)
    }

    fn try_use_credit_of(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        bytes: Option<u64>,
    ) -> bool {
        let Some(credit) = self.credit_of(block) else {
            return false;
        };
        let remaining_bytes = credit.remaining_bytes(block.stall_limit);
        match bytes.map(|bytes| bytes * block.copy_count) {
            Some(bytes) => {
                bytes < remaining_bytes && credit.try_use(connection, block.target, bytes)
            }
            None if credit.is_held_by(connection) => remaining_bytes > 0,
            // A commit is not charged, so only the excess itself can limit those.
            None => {
                block.stall_limit.remaining_bytes > 0 && credit.try_use(connection, block.target, 0)
            }
        }
    }

    /// Returns whether the block's reserve has room for a message of `bytes`, and deducts it if so.
    pub(crate) fn try_use_reserve(&mut self, block: &PublishBlock, bytes: u64) -> bool {
        let Some(credit) = self.credit_of(block) else {
            return false;
        };
        let used_bytes = credit.used_reserve_bytes + (bytes + ENTRY_BYTES) * block.copy_count;
        let fits = used_bytes <= block.reserve_bytes;
        if fits {
            credit.used_reserve_bytes = used_bytes;
        }
        fits
    }

    fn credit_of(&mut self, block: &PublishBlock) -> Option<&mut StallCredit> {
        let blocks = &mut self.monitoring.blocks;
        match block.cause {
            Some(cause) => blocks.block_of_mut(cause).map(|block| &mut block.credit),
            None => blocks.quota.as_mut().map(|(quota, _)| &mut quota.credit),
        }
    }
}
