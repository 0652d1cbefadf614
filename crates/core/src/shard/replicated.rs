//! What a shard does differently as the leader of a replicated group.

use menzil_model::ConnectionId;

use super::Shard;
use crate::queue::Queue;

impl Shard {
    /// Makes the shard the leader of a replicated group. Call it before [`Shard::start`].
    ///
    /// Deliveries then wait for the records of their messages, because a new leader may discard
    /// records that are not committed.
    pub fn set_replicated(&mut self) {
        self.is_replicated = true;
        let ids: Vec<_> = self.queues.keys().copied().collect();
        for id in ids {
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.moved.wait_for_all();
            }
        }
    }

    /// Sets the node that the client of an open connection is connected to. The default is 0.
    pub fn set_connection_node(&mut self, connection: ConnectionId, node: u64) {
        if let Some(connection) = self.connections.get_mut(&connection) {
            connection.node = node;
        }
    }

    /// Adds a new queue of any kind.
    pub(super) fn add_queue(&mut self, mut queue: Queue) {
        if self.is_replicated {
            queue.moved.wait_for_all();
        }
        self.queues.insert(queue.definition.id, queue);
    }
}
