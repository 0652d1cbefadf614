//! Postpones the expiry of queues that a blocked publisher may still need (ADR 0022).
//!
//! While an alarm or a backlog blocks a connection, none of its requests is executed. It can then
//! neither renew `x-expires` nor publish to a queue that it has just declared.
//!
//! Invariant: a queue that a waiting connection has renewed does not expire. Other queues are kept
//! only if their expiry could not help to end the wait. A new leader learns the renewals from each
//! client's record, but not which queues it has created, and so assumes that of all.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{ConnectionId, QueueId};

use super::RECHECK_DELAY_MS;
use crate::api::Log;
use crate::queue::Queue;
use crate::shard::{Clients, Shard};

/// The number of connections remembered for one queue. A further one replaces the earliest that
/// is not waiting.
const DECLARERS_MAX: usize = 8;
/// The number of renewed queues in a client's record.
const RENEWED_QUEUES_MAX: usize = 1000;
/// Stands for the renewed queues that did not fit in the record. No queue has this ID.
const OTHER_QUEUES: QueueId = QueueId(0);
const DELAY_QUEUES_MAX: usize = 1000;
/// The value of `Connection::waited_until` during a wait.
const STILL_WAITING: u64 = u64::MAX;

/// The queues with `x-expires` that waiting connections may need.
#[derive(Debug, Default)]
pub(super) struct NeededQueues {
    declarers: BTreeMap<QueueId, Vec<Declarer>>,
    /// In a cluster, the queues that each connection has renewed. Some may be deleted.
    renewals: BTreeMap<ConnectionId, Vec<QueueId>>,
    /// The queues for which a publish has waited since their timer last ran.
    awaited: BTreeSet<QueueId>,
    /// The queues with a dead-letter exchange that do not expire while there are blocks.
    delay_queues: BTreeSet<QueueId>,
    /// The connections that were carried over from the previous leader, each with whether it may have renewed
    /// queues that its record lacks.
    resumed: BTreeMap<ConnectionId, bool>,
    /// The number of the first queue that was declared after the last of those arrived.
    first_later_queue: u64,
    /// The waits of the resumed connections that may only have created such queues.
    creator_waits: Waits,
    /// The waits of the other resumed connections.
    renewer_waits: Waits,
}

/// The waits of many connections together.
#[derive(Debug, Default)]
struct Waits {
    /// Some of these may have been closed.
    waiting: BTreeSet<ConnectionId>,
    ended_at: u64,
}

impl Waits {
    /// Returns when the last wait ended, or [`STILL_WAITING`].
    fn waited_until(&mut self, clients: &Clients) -> u64 {
        while let Some(connection) = self.waiting.first() {
            if clients.connections.contains_key(connection) {
                return STILL_WAITING;
            }
            self.waiting.pop_first();
        }
        self.ended_at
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

    fn set_resumed_waiting(&mut self, now: u64, connection: ConnectionId, is_waiting: bool) {
        let Some(&may_have_renewed) = self.resumed.get(&connection) else {
            return;
        };
        let waits = if may_have_renewed {
            &mut self.renewer_waits
        } else {
            &mut self.creator_waits
        };
        if is_waiting {
            waits.waiting.insert(connection);
        } else if waits.waiting.remove(&connection) {
            waits.ended_at = now;
        }
    }
}

impl Shard {
    /// Sets whether an alarm or a backlog keeps the connection's requests from being executed.
    #[doc(hidden)]
    pub fn set_waiting(&mut self, now: u64, connection: ConnectionId, is_waiting: bool) {
        if let Some(connection) = self.clients.connections.get_mut(&connection) {
            connection.waited_until = if is_waiting { STILL_WAITING } else { now };
        }
        self.lockout
            .needed
            .set_resumed_waiting(now, connection, is_waiting);
    }

    /// Records that a connection continues on this leader.
    pub(crate) fn record_resumed_connection(&mut self, connection: ConnectionId) {
        let needed = &mut self.lockout.needed;
        needed.first_later_queue = self.next_queue;
        needed.resumed.insert(connection, false);
    }

    pub(crate) fn forget_declarer(&mut self, connection: ConnectionId) {
        let needed = &mut self.lockout.needed;
        needed.renewals.remove(&connection);
        needed.resumed.remove(&connection);
    }

    /// Returns the renewed queues for a client's record.
    pub(crate) fn renewed_queues(&self, connection: ConnectionId) -> Vec<QueueId> {
        match self.lockout.needed.renewals.get(&connection) {
            Some(queues) if !self.is_below_feature_level_3() => queues.clone(),
            Some(_) | None => Vec::new(),
        }
    }

    /// Returns whether the connection's list has changed.
    fn add_renewal(&mut self, connection: ConnectionId, id: QueueId) -> bool {
        let queues = self.lockout.needed.renewals.entry(connection).or_default();
        if queues.contains(&id) || queues.last() == Some(&OTHER_QUEUES) {
            return false;
        }
        queues.retain(|other| self.queues.by_id.contains_key(other));
        let has_room = queues.len() < RENEWED_QUEUES_MAX;
        queues.push(if has_room { id } else { OTHER_QUEUES });
        true
    }

    /// Takes over the queues that a resumed connection has renewed on earlier leaders.
    pub(crate) fn restore_renewals(&mut self, connection: ConnectionId, queues: &[QueueId]) {
        if queues.is_empty() {
            return;
        }
        let needed = &mut self.lockout.needed;
        needed.renewals.insert(connection, queues.to_vec());
        if let Some(may_have_renewed) = needed.resumed.get_mut(&connection) {
            *may_have_renewed = queues.last() == Some(&OTHER_QUEUES);
        }
        for id in queues {
            if self.queues.by_id.contains_key(id) {
                // The order of the renewals is unknown, so no connection replaces another.
                needed.declarers.entry(*id).or_default().push(Declarer {
                    connection,
                    has_renewed: true,
                });
            }
        }
    }

    /// Returns until when connections have waited that may have declared a queue on the previous leader.
    fn earlier_waited_until(&mut self, id: QueueId, may_end_wait: bool) -> u64 {
        let needed = &mut self.lockout.needed;
        if id.number() >= needed.first_later_queue {
            return 0;
        }
        let of_renewers = needed.renewer_waits.waited_until(&self.clients);
        if may_end_wait {
            return of_renewers;
        }
        of_renewers.max(needed.creator_waits.waited_until(&self.clients))
    }

    /// Records that a connection has started or renewed the expiry period of a queue.
    pub(crate) fn record_declarer(
        &mut self,
        log: &mut dyn Log,
        id: QueueId,
        connection: ConnectionId,
        has_renewed: bool,
    ) {
        if !self.can_expire(id) {
            return;
        }
        let declarer = Declarer {
            connection,
            has_renewed,
        };
        self.add_declarer(id, declarer);
        if has_renewed && self.queues.is_replicated && self.add_renewal(connection, id) {
            self.record_renewed_queues(log, connection);
        }
    }

    fn add_declarer(&mut self, id: QueueId, declarer: Declarer) {
        let connections = &self.clients.connections;
        let declarers = self.lockout.needed.declarers.entry(id).or_default();
        declarers.retain(|other| {
            other.connection != declarer.connection && connections.contains_key(&other.connection)
        });
        let mut excess_count = (declarers.len() + 1).saturating_sub(DECLARERS_MAX);
        declarers.retain(|other| {
            let is_replaced = excess_count > 0
                && connections
                    .get(&other.connection)
                    .is_some_and(|connection| connection.waited_until != STILL_WAITING);
            excess_count -= usize::from(is_replaced);
            !is_replaced
        });
        declarers.push(declarer);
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
        let earlier_until = self.earlier_waited_until(id, may_end_wait);
        let declarers = self.lockout.needed.declarers.get(&id).into_iter().flatten();
        let waited_until = declarers
            .filter(|declarer| declarer.has_renewed || !may_end_wait)
            .filter_map(|declarer| self.clients.connections.get(&declarer.connection))
            .map(|connection| connection.waited_until)
            .fold(earlier_until, u64::max);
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
