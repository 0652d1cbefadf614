//! Shard operations for the idle MQTT clients of a planned change of leader.
//!
//! A *detached* client is connected as far as the shard knows, but has no [`ConnectionHandle`].
//!
//! Invariant: the only effect for such a client is the end of its connection, which is kept until
//! the client has a handle again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_core::{Effect, Effects as _, EndReason, SessionOutput};
use menzil_model::{ConnectionId, Map};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Batch, FlushList, PublisherPause, ShardDriver};
use crate::driver::connection::ConnectionHandle;
use crate::driver::move_request::DetachedClient;

#[derive(Default)]
pub(super) struct Detachments {
    /// The detached clients, each with the reason if the shard has ended its connection.
    pub(super) clients: Mutex<Map<ConnectionId, Option<EndReason>>>,
    /// Lasts while too many messages wait for these clients.
    pub(super) publisher_pause: PublisherPause,
}

impl ShardDriver {
    /// The number of clients that have yet to be restored.
    pub fn detached_count(&self) -> usize {
        self.detachments.clients.lock().len()
    }

    /// Returns the MQTT connections that have an entry node, which can hold their input.
    pub(crate) fn detachable_connections(&self) -> Vec<Arc<ConnectionHandle>> {
        self.state
            .lock()
            .connections
            .values()
            .filter(|connection| connection.protocol.is_mqtt() && connection.can_resume())
            .cloned()
            .collect()
    }

    /// Asks those of these connections to detach that are still in the shard.
    pub(crate) fn request_detach(
        &self,
        ids: &[ConnectionId],
    ) -> Vec<(Arc<ConnectionHandle>, oneshot::Receiver<DetachedClient>)> {
        let state = self.state.lock();
        let mut replies = Vec::with_capacity(ids.len());
        for connection in ids.iter().filter_map(|id| state.connections.get(id)) {
            let (request, reply) = oneshot::channel();
            connection.request_detach(request);
            replies.push((Arc::clone(connection), reply));
        }
        replies
    }

    pub(in crate::driver) fn record_end_if_detached(&self, id: ConnectionId, reason: EndReason) {
        if let Some(end_reason) = self.detachments.clients.lock().get_mut(&id) {
            *end_reason = Some(reason);
        }
    }

    /// Whether so many messages wait for detached clients that in-process publishers must wait.
    pub(crate) fn is_detached_backlog_full(&self) -> bool {
        self.detachments.publisher_pause.is_active()
    }

    /// Returns true if a change of leader needs the publisher to pause until it is woken.
    #[inline]
    pub fn pauses_publisher(&self, connection: &Arc<ConnectionHandle>) -> bool {
        // A publisher may have to finish a request before it can stop for a move.
        self.publisher_pause.applies_to(connection)
            || (self.detachments.publisher_pause.applies_to(connection)
                && !connection.has_move_request())
    }
}

impl Batch<'_> {
    /// Detaches a connection if its session is idle, and returns whether it did.
    pub fn detach_if_idle(&mut self, id: ConnectionId) -> bool {
        let is_detached = self.state.shard.detach_if_idle(id);
        if is_detached {
            self.driver.detachments.clients.lock().insert(id, None);
            self.state.connections.remove(&id);
        }
        is_detached
    }

    /// Detaches connections from a handoff, which have no handle yet.
    pub fn detach_imported(&mut self, ids: impl Iterator<Item = ConnectionId>) {
        let mut clients = self.driver.detachments.clients.lock();
        for id in ids {
            self.state.shard.detach_client(id);
            clients.insert(id, None);
        }
    }

    /// Adds the handle of a connection that the shard already has. If it was detached, its
    /// deliveries resume at the next review of its permissions.
    pub fn attach(&mut self, connection: &Arc<ConnectionHandle>, flush_list: &mut FlushList) {
        self.add_connection(connection);
        if let Some(reason) = self.end_detachment(connection.id) {
            let (_, mut effects, _) = self.parts(flush_list);
            effects.effect(Effect::Session {
                to: connection.id,
                after: 0,
                output: SessionOutput::Ended(reason),
            });
        }
    }

    /// Returns the reason if the shard has ended the connection while it was detached.
    pub(super) fn end_detachment(&mut self, id: ConnectionId) -> Option<EndReason> {
        let mut clients = self.driver.detachments.clients.lock();
        let end_reason = clients.remove(&id)?;
        if clients.is_empty() {
            clients.shrink_to_fit();
        }
        self.state.shard.end_detachment(id);
        // A drain or a stop may be waiting to move these clients again.
        self.node.moves.progress.fetch_add(1, Ordering::Relaxed);
        end_reason
    }

    /// Pauses or resumes the publishers, according to the messages that wait for detached clients.
    pub(super) fn check_detached_backlog(&self) {
        let pause = &self.driver.detachments.publisher_pause;
        match (
            self.state.shard.is_detached_backlog_full(),
            pause.is_active(),
        ) {
            (true, false) => pause.begin(),
            (false, true) => pause.end(),
            (true, true) | (false, false) => {}
        }
    }
}
