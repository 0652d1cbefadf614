//! Describes the block that a message meets, and says who may still pass it (ADR 0022).

use menzil_model::{ConnectionId, QueueId};

use super::backlog::{BacklogId, BacklogName, ENTRY_BYTES, Measurement};
use super::blocks::{BlockReason, block_reason, dead_letter_route};
use super::excess::Exemption;
use super::stall::StallCredit;
use crate::queue::DeadLetterSettings;
use crate::shard::Shard;

/// The number of small wills that may be accepted at once for blocks that nothing else passes.
const SMALL_WILLS_MAX: u64 = 10_000;
const KEPT_QUEUES_MAX: usize = 1000;

/// Why a publish must wait.
#[derive(Clone, Debug)]
pub struct PublishBlock {
    /// The text for the publisher. It names no MQTT client, because few users may list those.
    pub reason: BlockReason,
    /// The text for a user with the `monitoring` tag.
    pub full_reason: BlockReason,
    /// Whether only the quota of the virtual host stops the publish.
    pub is_quota: bool,
    pub(crate) exemption: Exemption,
    /// Whether the message says that a running task has sent it.
    pub(crate) is_subtask: bool,
    /// The backlog that uses the space, if there is a single one.
    cause: Option<BacklogId>,
    /// What the publishes of stalled workers may still add.
    remaining_bytes: u64,
    /// What its own consumers may publish once the excess has reached its limit.
    reserve_bytes: u64,
}

impl PublishBlock {
    /// Whether the backlog may still grow for connections that must acknowledge.
    pub fn has_exemptions(&self) -> bool {
        self.exemption < Exemption::Nobody
    }

    /// Whether consuming from this queue helps to end the block.
    pub(crate) fn is_caused_by(&self, queue: QueueId) -> bool {
        self.is_quota || self.cause == Some(BacklogId::Queue(queue))
    }

    /// Returns the block that lets fewer publishes pass. A backlog takes precedence over the quota.
    pub(crate) fn stricter(first: Option<Self>, second: Option<Self>) -> Option<Self> {
        first.into_iter().chain(second).min_by_key(|block| {
            let exemption = std::cmp::Reverse(block.exemption);
            (block.is_quota, exemption, block.remaining_bytes > 0)
        })
    }
}

impl Shard {
    /// Returns the block that a message of `bytes` meets in a queue of any role.
    pub(crate) fn block_of_queue(&self, id: QueueId, bytes: u64) -> Option<PublishBlock> {
        self.block_of_backlog(BacklogId::Queue(id))
            .or_else(|| self.block_of_dead_letters(id))
            .or_else(|| self.block_of_first_message(id, bytes))
    }

    /// Ever new queues could each pass one dead letter to a blocked backlog. They are recognized by
    /// the route that an earlier one took.
    fn block_of_dead_letters(&self, id: QueueId) -> Option<PublishBlock> {
        let routes = &self.monitoring.blocks.exhausted_routes;
        if routes.is_empty() || Measurement::of(&self.queues.by_id, id).has_consumer {
            return None;
        }
        let route = self.routable_dead_letters(id)?;
        // Without a fixed key the route is uncertain, so it counts only if every message will take it.
        if route.routing_key.is_none() && self.queues.by_id.get(&id)?.settings.message_ttl.is_none()
        {
            return None;
        }
        routes
            .iter()
            .filter(|(other, _)| other == route)
            .filter_map(|(_, target)| self.block_of_backlog(*target))
            .find(|block| !block.has_exemptions())
    }

    /// Returns a queue's dead-letter settings, if their exchange exists.
    pub(super) fn routable_dead_letters(&self, id: QueueId) -> Option<&DeadLetterSettings> {
        let route = dead_letter_route(&self.queues.by_id, id)?;
        self.topology.exchange(route.exchange.as_bytes())?;
        Some(route)
    }

    /// Returns whether an unused queue is kept, because a publish may be waiting for it. One whose
    /// messages would stay expires all the same, since that may be what ends the block.
    pub(crate) fn keeps_for_waiting_publish(&mut self, id: QueueId) -> bool {
        let has_blocks = self.has_blocks();
        let blocks = &mut self.monitoring.blocks;
        let is_awaited = blocks.awaited_queues.remove(&id);
        let Some(queue) = self.queues.by_id.get(&id) else {
            return false;
        };
        let forwards = queue.has_dead_letter_exchange();
        if queue.index.len() > 0 && !(forwards && queue.next_expiry().is_some()) {
            return false;
        }
        if !has_blocks {
            blocks.kept_queues.clear();
        } else if forwards && blocks.kept_queues.len() < KEPT_QUEUES_MAX {
            // The publishes behind a waiting one are not known, and may be for a delay queue like this.
            blocks.kept_queues.insert(id);
        }
        is_awaited || blocks.kept_queues.contains(&id)
    }

    /// Keeps queues from expiring while a publish waits for them, because it would then be dropped.
    pub(crate) fn record_awaited(&mut self, targets: &[QueueId]) {
        let queues = &self.queues.by_id;
        let can_expire = |id: &&QueueId| {
            queues.dormant(**id).is_none()
                && queues
                    .get(id)
                    .is_some_and(|queue| queue.settings.expires.is_some())
        };
        let awaited = &mut self.monitoring.blocks.awaited_queues;
        awaited.extend(targets.iter().filter(can_expire));
    }

    pub(crate) fn block_of_retained(&self) -> Option<PublishBlock> {
        self.block_of_backlog(BacklogId::Retained)
    }

    pub(crate) fn block_of_quota(&self) -> Option<PublishBlock> {
        let (quota, reason) = self.monitoring.blocks.quota.as_ref()?;
        quota.is_reached.then(|| PublishBlock {
            reason: BlockReason::clone(reason),
            full_reason: BlockReason::clone(reason),
            is_quota: true,
            is_subtask: false,
            exemption: quota.excess().exemption(),
            cause: None,
            remaining_bytes: quota.remaining_bytes(),
            reserve_bytes: quota.excess().reserve_bytes(),
        })
    }

    fn block_of_backlog(&self, id: BacklogId) -> Option<PublishBlock> {
        let blocks = &self.monitoring.blocks;
        let block = blocks.block_of(id)?;
        let excess = blocks.excess(id)?;
        Some(PublishBlock {
            reason: BlockReason::clone(&block.reason),
            full_reason: BlockReason::clone(&block.full_reason),
            is_quota: false,
            is_subtask: false,
            exemption: excess.exemption(),
            cause: Some(block.cause),
            remaining_bytes: excess.remaining_bytes(),
            reserve_bytes: excess.reserve_bytes(),
        })
    }

    /// An empty backlog has no weight, so ever new ones could fill the disk with one message each.
    /// So could those at their length limit that hold much less than the message.
    fn block_of_first_message(&self, id: QueueId, bytes: u64) -> Option<PublishBlock> {
        let blocks = &self.monitoring.blocks;
        if blocks.blocked_count == 0 || id.is_backlog() {
            return None;
        }
        let exemption = blocks
            .known
            .first_message_exemption(blocks.pressure.disk, bytes + ENTRY_BYTES)?;
        let measurement = Measurement::of(&self.queues.by_id, id);
        let is_new = measurement.is_empty() && measurement.removed_count == 0;
        let would_swell = measurement.is_at_limit && measurement.message_bytes < bytes / 2;
        if measurement.has_consumer || !(is_new || would_swell) {
            return None;
        }
        let name = BacklogName::of(&self.queues.by_id, BacklogId::Queue(id))?;
        let reason = |name: &str| {
            block_reason(format!(
                "low on disk: many backlogs are using up the space, and {name} has no consumer"
            ))
        };
        Some(PublishBlock {
            reason: reason(&name.describe_for_any_user()),
            full_reason: reason(&name.to_string()),
            is_quota: false,
            is_subtask: false,
            exemption,
            cause: None,
            remaining_bytes: 0,
            reserve_bytes: 0,
        })
    }

    /// Whether dead letters and due delayed messages must wait before they enter this queue. Those for
    /// a queue whose own dead letters wait do not, because the two queues may wait for each other.
    #[inline]
    pub(crate) fn holds_back_forwarded(&self, id: QueueId) -> bool {
        let blocks = &self.monitoring.blocks;
        blocks.blocked_count > 0
            && blocks
                .block_of(BacklogId::Queue(id))
                .is_some_and(|block| block.is_losing_space(blocks.pressure))
            && blocks
                .own_excess(BacklogId::Queue(id))
                .is_some_and(|excess| excess.remaining_bytes() == 0)
            && self
                .queues
                .by_id
                .get(&id)
                .is_some_and(|queue| queue.pending_dead_letters.is_none())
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

    /// Returns whether a publish may pass because the cause of its block has stalled. `bytes` is
    /// `None` for the rest of a message.
    pub(crate) fn try_use_stall_credit(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        bytes: Option<u64>,
    ) -> bool {
        let charged_bytes = bytes.unwrap_or_default();
        if charged_bytes >= block.remaining_bytes {
            return false;
        }
        self.credit_of(block).is_some_and(|credit| {
            (bytes.is_none() && credit.is_held_by(connection))
                || credit.try_use(connection, charged_bytes)
        })
    }

    /// Returns whether the block's reserve has room for a message of `bytes`, and deducts it if so.
    pub(crate) fn try_use_reserve(&mut self, block: &PublishBlock, bytes: u64) -> bool {
        let Some(credit) = self.credit_of(block) else {
            return false;
        };
        let used_bytes = credit.used_reserve_bytes + bytes + ENTRY_BYTES;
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
