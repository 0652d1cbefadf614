//! MQTT clients that count as connected, although no task serves them during a change of leader.
//!
//! Invariant: a *detached* client gets no delivery. Its messages are counted, so that the driver
//! can pause the publishers before any limit discards one.

use std::collections::BTreeMap;

use menzil_model::{ConnectionId, Set};

use super::qos0::ENTRY_OVERHEAD_BYTES;
use crate::queue::Queue;
use crate::shard::Shard;

/// All detached clients together may use this fraction of each limit.
const LIMIT_DIVISOR: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct DetachedClients {
    connections: Set<ConnectionId>,
    backlogs: BTreeMap<ConnectionId, Backlog>,
    /// The sum of `backlogs`.
    total: Backlog,
}

/// An upper bound on the queued messages.
#[derive(Debug, Default)]
struct Backlog {
    messages: u64,
    bytes: u64,
}

impl DetachedClients {
    /// Counts a new entry of a session, if its client is detached.
    #[inline]
    pub(super) fn count_entry(&mut self, queue: &Queue, bytes: u64) {
        if !self.connections.is_empty() {
            self.count_entries(queue, 1, bytes);
        }
    }

    #[cold]
    fn count_entries(&mut self, queue: &Queue, messages: u64, bytes: u64) {
        if let Some(client) = queue.role.session().and_then(|session| session.connection)
            && self.connections.contains(&client.connection)
        {
            let own = self.backlogs.entry(client.connection).or_default();
            for backlog in [own, &mut self.total] {
                backlog.messages += messages;
                backlog.bytes += bytes + messages * ENTRY_OVERHEAD_BYTES;
            }
        }
    }
}

impl Shard {
    /// Detaches a client that can move, and whose session has no message and no shared
    /// subscription. Returns false for any other client.
    #[doc(hidden)]
    pub fn detach_if_idle(&mut self, connection: ConnectionId) -> bool {
        let Some(session) = self.clients.session_of(connection) else {
            return false;
        };
        let queue = self.queues.by_id.get_by_ref(session);
        let is_idle = queue.is_some_and(|queue| queue.index.len() == 0)
            && self.queues.shared_filters_of_session(session.id).is_empty()
            && self.move_blocker(connection).is_none();
        if is_idle {
            self.detach_client(connection);
        }
        // The lookups have rebuilt a dormant session.
        self.queues.by_id.make_dormant_if_idle(session.slot);
        is_idle
    }

    /// Pauses a client's deliveries, and starts to count its messages.
    #[doc(hidden)]
    pub fn detach_client(&mut self, connection: ConnectionId) {
        let Some(open) = self.clients.connections.get_mut(&connection) else {
            return;
        };
        open.is_paused = true;
        let detached = &mut self.sessions.detached;
        detached.connections.insert(connection);
        if let Some(session) = open.session
            && let Some(queue) = self.queues.by_id.get_by_ref(session)
            && queue.index.ready_count() > 0
        {
            detached.count_entries(
                queue,
                queue.index.ready_count(),
                queue.ready_size_for_limit(),
            );
        }
    }

    /// Stops counting a client's messages, also if it has been closed. Its deliveries stay paused
    /// until [`Shard::pause_deliveries`] resumes them.
    #[doc(hidden)]
    pub fn end_detachment(&mut self, connection: ConnectionId) {
        let detached = &mut self.sessions.detached;
        detached.connections.remove(&connection);
        if let Some(backlog) = detached.backlogs.remove(&connection) {
            detached.total.messages -= backlog.messages;
            detached.total.bytes -= backlog.bytes;
        }
        if detached.connections.is_empty() {
            detached.connections.shrink_to_fit();
        }
    }

    /// Lists up to `count` detached clients for which messages wait.
    #[doc(hidden)]
    pub fn detached_clients_with_messages(&self, count: usize) -> Vec<ConnectionId> {
        let backlogs = &self.sessions.detached.backlogs;
        backlogs.keys().copied().take(count).collect()
    }

    /// Whether so many messages wait for detached clients that publishers must pause.
    #[doc(hidden)]
    pub fn is_detached_backlog_full(&self) -> bool {
        let limits = &self.settings.sessions;
        let qos0_bytes_max = self.sessions.qos0.bytes_max.unwrap_or(u64::MAX);
        let total = &self.sessions.detached.total;
        total.messages > limits.messages_max / LIMIT_DIVISOR
            || total.bytes > limits.bytes_max.min(qos0_bytes_max) / LIMIT_DIVISOR
    }
}
