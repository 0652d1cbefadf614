//! The internal queues (stores) in which exchanges retain or delay messages: their creation and
//! retention limits.
//!
//! `delays` lists and cancels delayed messages, and `delay_routing` routes them when they are due.
//! `replay` sends retained messages to new bindings.
//!
//! The sequence number of a retained message encodes its arrival time, so an age limit translates
//! into a sequence. A store drops nothing while a replay is reading it.

pub(crate) mod delay_routing;
pub(crate) mod delays;
pub(crate) mod replay;

use std::sync::Arc;

use menzil_model::fact::{ExchangeDefinition, Range, Ranges, RemovalReason};
use menzil_model::{Fact, QueueId, Sequence, StorePurpose};

use super::declare::policy::PolicyRefresh;
use super::{Queues, Shard, ShardSettings};
use crate::api::Log;
use crate::queue::{Queue, first_sequence_at_time};
use crate::retention::Retention;
use crate::topology::Topology;

/// The most messages retained by an exchange that are dropped in one call into the shard.
const DROPPED_PER_CALL: usize = 4096;

impl Shard {
    /// Enforces the retention limits of the streams and exchanges that stored new messages. No
    /// reply waits for this, so it runs once per batch of commands.
    pub(crate) fn enforce_retention_limits(&mut self, log: &mut dyn Log) {
        let mut unfinished = Vec::new();
        for id in std::mem::take(&mut self.queues.grown_queues) {
            let has_more_to_drop = self.drop_excess_retained_messages(log, id)
                || self.enforce_stream_size_limit(log, id);
            if has_more_to_drop {
                unfinished.push(id);
            }
        }
        self.queues.grown_queues = unfinished;
    }

    /// Drops a batch of the messages that exceed an exchange's retention limits. Returns true if
    /// more remain.
    fn drop_excess_retained_messages(&mut self, log: &mut dyn Log, id: QueueId) -> bool {
        let Some(queue) = self
            .queues
            .by_id
            .get(&id)
            .filter(|queue| !queue.is_being_replayed())
        else {
            return false;
        };
        let Some(last) = last_sequence_over_limit(queue, DROPPED_PER_CALL) else {
            return false;
        };
        self.drop_entries_up_to(log, id, last, RemovalReason::Overflow);
        let queue = self.queues.by_id.get(&id);
        queue.is_some_and(|queue| last_sequence_over_limit(queue, 1).is_some())
    }

    /// Drops the messages that an exchange has retained for longer than its maximum age. Returns
    /// true if there were any.
    pub(crate) fn drop_expired_retained_messages(
        &mut self,
        log: &mut dyn Log,
        id: QueueId,
        now: u64,
    ) -> bool {
        let Some(queue) = self
            .queues
            .by_id
            .get(&id)
            .filter(|queue| !queue.is_being_replayed())
        else {
            return false;
        };
        let Some(first_unexpired) = first_sequence_within_max_age(queue, now) else {
            return false;
        };

        let has_expired = queue
            .index
            .head()
            .is_some_and(|item| item.sequence < first_unexpired);
        if has_expired {
            self.drop_entries_up_to(
                log,
                id,
                Sequence(first_unexpired.0 - 1),
                RemovalReason::Expired,
            );
        }
        has_expired
    }

    fn drop_entries_up_to(
        &mut self,
        log: &mut dyn Log,
        id: QueueId,
        last: Sequence,
        why: RemovalReason,
    ) {
        let range = Range {
            first: Sequence(0),
            last,
        };
        let fact = Fact::Settled {
            queue: id,
            ranges: Ranges::from_slice(&[range]),
            why,
        };
        let durable = self.queues.by_id.get(&id).is_some_and(Queue::is_durable);
        self.journal_without_fsync(log, fact, durable);
    }
}

impl Queues {
    /// Returns the sequence of the oldest message that is within the exchange's retention limits.
    pub(crate) fn first_retained_sequence(&self, id: QueueId, now: u64) -> Sequence {
        let Some(queue) = self.by_id.get(&id) else {
            return Sequence(0);
        };
        let first_within_size =
            last_sequence_over_limit(queue, usize::MAX).map(|last| Sequence(last.0 + 1));
        let first_within_age = first_sequence_within_max_age(queue, now);
        first_within_size
            .max(first_within_age)
            .unwrap_or(Sequence(0))
    }

    /// Creates the internal queues for delayed and retained messages that an exchange's declaration
    /// requires.
    pub(crate) fn create_internal_queues(
        &mut self,
        settings: &ShardSettings,
        exchange: &ExchangeDefinition,
    ) {
        self.create_delay_queue(settings, exchange);
        if let Some(retention) = Retention::for_exchange(exchange) {
            self.create_retention_queue(settings, exchange, retention);
        }
    }

    fn create_retention_queue(
        &mut self,
        settings: &ShardSettings,
        exchange: &ExchangeDefinition,
        retention: Retention,
    ) {
        let id = QueueId::store_of(exchange.id, StorePurpose::Retention);
        if self.by_id.contains_key(&id) {
            return;
        }
        let page_entries = settings.index_page_entries;
        let page_budget = Arc::clone(&self.page_budget);
        let queue = Queue::for_retained_messages(exchange, retention, page_entries, page_budget);
        self.add_queue(queue);
    }

    /// Creates the internal queue for an exchange's retained messages, if the journal refers to it
    /// and it is missing. This happens if a policy created the queue. The policy may have changed
    /// since, so the queue retains everything until policies are applied again after recovery.
    pub(crate) fn ensure_retention_queue(
        &mut self,
        settings: &ShardSettings,
        topology: &Topology,
        policy_refresh: &mut PolicyRefresh,
        id: QueueId,
    ) {
        let Some((exchange, StorePurpose::Retention)) = id.store() else {
            return;
        };
        if self.by_id.contains_key(&id) {
            return;
        }
        if let Some(exchange) = topology.exchange_by_id(exchange).cloned() {
            self.create_retention_queue(settings, &exchange, Retention::ALL);
            policy_refresh.start();
        }
    }

    /// Sets an exchange's retention limits; excess messages are then dropped. With `None`, its
    /// queue of retained messages is emptied but not deleted.
    pub(crate) fn set_retention_limits(
        &mut self,
        settings: &ShardSettings,
        topology: &mut Topology,
        exchange: &ExchangeDefinition,
        retention: Option<Retention>,
    ) {
        let id = QueueId::store_of(exchange.id, StorePurpose::Retention);
        match (self.by_id.get_mut(&id), retention) {
            (None, None) => {}
            (None, Some(retention)) => self.create_retention_queue(settings, exchange, retention),
            (Some(queue), retention) => {
                let retention = retention.unwrap_or(Retention::NOTHING);
                if let Some(store) = queue.role.retention_state_mut()
                    && store.retention != retention
                {
                    store.retention = retention;
                    self.schedule_queue(id);
                }
            }
        }
        topology.set_retention(exchange.id, retention.is_some());
    }
}

/// Returns the sequence up to which retained messages must be dropped to meet the exchange's length
/// and size limits, examining at most `entries_max`.
///
/// Returns `None` if the queue is within its limits or does not hold retained messages.
fn last_sequence_over_limit(queue: &Queue, entries_max: usize) -> Option<Sequence> {
    let retention = queue.role.retention_state()?.retention;
    let mut count = queue.index.ready_count();
    let mut bytes = queue.index.ready_bytes();
    let exceeds_limits = |count: u64, bytes: u64| {
        retention.length_max.is_some_and(|max| count > max)
            || retention.bytes_max.is_some_and(|max| bytes > max)
    };
    if !exceeds_limits(count, bytes) {
        return None;
    }

    let mut last_to_drop = None;
    for item in queue.index.ready_items().take(entries_max) {
        if !exceeds_limits(count, bytes) {
            break;
        }
        count -= 1;
        bytes -= item.extent.body_bytes;
        last_to_drop = Some(item.sequence);
    }
    last_to_drop
}

/// Returns the first sequence within the exchange's maximum retention age. An entry of exactly that
/// age has expired.
fn first_sequence_within_max_age(queue: &Queue, now: u64) -> Option<Sequence> {
    let age_max = queue.role.retention_state()?.retention.age_max?;
    Some(first_sequence_at_time(now.saturating_sub(age_max) + 1))
}
