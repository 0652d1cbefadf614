//! Postpones the expiry of queues that a blocked publisher may still need (ADR 0022).
//!
//! While an alarm or a backlog blocks a connection, none of its requests is executed. It can then
//! neither renew `x-expires` nor publish to a queue that it has just declared.
//!
//! Invariant: a queue that a waiting connection has renewed does not expire. Other queues are kept
//! only if their expiry could not help to end the wait. A new leader does not know which queues a
//! connection has renewed before, so it assumes that of all.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{ConnectionId, QueueId};

use super::RECHECK_DELAY_MS;
use crate::queue::Queue;
use crate::shard::Shard;

/// The number of connections remembered for one queue. A further one replaces the earliest.
const DECLARERS_MAX: usize = 8;
const DELAY_QUEUES_MAX: usize = 1000;
/// The value of `Connection::waited_until` during a wait.
const STILL_WAITING: u64 = u64::MAX;

/// The queues with `x-expires` that waiting connections may need.
#[derive(Debug, Default)]
pub(super) struct NeededQueues {
    declarers: BTreeMap<QueueId, Vec<Declarer>>,
    /// The queues for which a publish has waited since their timer last ran.
    awaited: BTreeSet<QueueId>,
    /// The queues with a dead-letter exchange that do not expire while there are blocks.
    delay_queues: BTreeSet<QueueId>,
    /// The connections that were carried over from the previous leader.
    resumed: BTreeMap<ConnectionId, ResumedConnection>,
    /// The number of the first queue that was declared after the last of those arrived.
    first_later_queue: u64,
}

#[derive(Clone, Copy, Debug)]
struct ResumedConnection {
    resumed_at: u64,
    first_wait_at: Option<u64>,
}

impl ResumedConnection {
    /// Whether it began to wait before it had to renew a queue with this expiry period again.
    fn has_waited_within(self, period_ms: u64) -> bool {
        self.first_wait_at
            .is_some_and(|at| at <= self.resumed_at.saturating_add(period_ms))
    }
}

/// A connection that has declared a queue, or polled it with `basic.get`.
#[derive(Clone, Copy, Debug)]
struct Declarer {
    connection: ConnectionId,
    /// Whether the queue existed already, so that the request renewed it.
    has_renewed: bool,
}

impl NeededQueues {
    pub(super) fn remove_queue(&mut self, id: QueueId) {
        self.declarers.remove(&id);
        self.awaited.remove(&id);
        self.delay_queues.remove(&id);
    }
}

impl Shard {
    /// Sets whether an alarm or a backlog keeps the connection's requests from being executed.
    #[doc(hidden)]
    pub fn set_waiting(&mut self, now: u64, connection: ConnectionId, is_waiting: bool) {
        if let Some(connection) = self.clients.connections.get_mut(&connection) {
            connection.waited_until = if is_waiting { STILL_WAITING } else { now };
        }
        if is_waiting && let Some(resumed) = self.lockout.needed.resumed.get_mut(&connection) {
            resumed.first_wait_at.get_or_insert(now);
        }
    }

    /// Records that a connection continues on this leader.
    pub(crate) fn record_resumed_connection(&mut self, now: u64, connection: ConnectionId) {
        let needed = &mut self.lockout.needed;
        needed.first_later_queue = self.next_queue;
        let resumed = ResumedConnection {
            resumed_at: now,
            first_wait_at: None,
        };
        needed.resumed.insert(connection, resumed);
    }

    /// Returns the connections that may have renewed a queue on the previous leader, and were then blocked.
    fn earlier_declarers(&self, queue: &Queue) -> impl Iterator<Item = ConnectionId> {
        let needed = &self.lockout.needed;
        let is_earlier = queue.definition.id.number() < needed.first_later_queue;
        let period_ms = queue.settings.expires.unwrap_or_default();
        is_earlier
            .then_some(&needed.resumed)
            .into_iter()
            .flatten()
            .filter(move |(_, resumed)| resumed.has_waited_within(period_ms))
            .map(|(connection, _)| *connection)
    }

    /// Records that a connection has started or renewed the expiry period of a queue.
    pub(crate) fn record_declarer(
        &mut self,
        id: QueueId,
        connection: ConnectionId,
        has_renewed: bool,
    ) {
        if !self.can_expire(id) {
            return;
        }
        let connections = &self.clients.connections;
        let declarers = self.lockout.needed.declarers.entry(id).or_default();
        declarers.retain(|other| {
            other.connection != connection && connections.contains_key(&other.connection)
        });
        if declarers.len() == DECLARERS_MAX {
            declarers.remove(0);
        }
        declarers.push(Declarer {
            connection,
            has_renewed,
        });
    }

    /// Records the queues that a waiting publish would reach.
    pub(crate) fn record_awaited(&mut self, targets: &[QueueId]) {
        for &id in targets {
            if self.can_expire(id) {
                self.lockout.needed.awaited.insert(id);
            }
        }
    }

    fn can_expire(&self, id: QueueId) -> bool {
        let queues = &self.queues.by_id;
        queues.dormant(id).is_none()
            && queues
                .get(&id)
                .is_some_and(|queue| queue.settings.expires.is_some())
    }

    /// Returns the time until which a waiting connection may have needed a queue that is due, or 0.
    pub(super) fn needed_until(&mut self, now: u64, id: QueueId) -> u64 {
        let is_awaited = self.lockout.needed.awaited.remove(&id);
        let Some(queue) = self.queues.by_id.get(&id) else {
            return 0;
        };
        let forwards = queue.has_dead_letter_exchange();
        let may_end_wait = !empties_itself(queue) && self.takes_needed_space(id);
        let declarers = self.lockout.needed.declarers.get(&id).into_iter().flatten();
        let waited_until = declarers
            .filter(|declarer| declarer.has_renewed || !may_end_wait)
            .map(|declarer| declarer.connection)
            .chain(self.earlier_declarers(queue))
            .filter_map(|connection| self.clients.connections.get(&connection))
            .map(|connection| connection.waited_until)
            .max()
            .unwrap_or(0);
        let is_kept = !may_end_wait && (is_awaited || (forwards && self.keep_delay_queue(id)));
        if is_kept || waited_until == STILL_WAITING {
            // A waiting publish is tried again every second, and so is awaited again by then.
            now + 2 * RECHECK_DELAY_MS
        } else {
            waited_until
        }
    }

    /// The publishes behind a waiting one are not known, and may be for a delay queue that another
    /// connection has declared. Returns whether this one is kept for them.
    fn keep_delay_queue(&mut self, id: QueueId) -> bool {
        let has_blocks = self.has_blocks();
        let kept = &mut self.lockout.needed.delay_queues;
        if !has_blocks {
            kept.clear();
        } else if kept.len() < DELAY_QUEUES_MAX {
            kept.insert(id);
        }
        kept.contains(&id)
    }
}

/// Whether a queue's messages expire into a dead-letter exchange.
fn empties_itself(queue: &Queue) -> bool {
    queue.has_dead_letter_exchange() && queue.next_expiry().is_some()
}
