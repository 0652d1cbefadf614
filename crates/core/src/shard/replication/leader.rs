//! What a shard does differently as the leader of its replicas in a cluster.

use menzil_model::fact::Chunks;
use menzil_model::{ConnectionId, ExchangeId, Properties, QueueId};

use crate::queue::{Queue, QueueItem};
use crate::shard::publish::route::Router;
use crate::shard::{Clients, Queues, Shard};
use crate::topology::{HasLocalConsumer, Routed, RoutingKeys, Targets};

impl Shard {
    /// Makes the shard the leader of a replicated group. Call it before [`Shard::start`].
    ///
    /// This has three effects. Deliveries wait until their messages are committed, because a new
    /// leader may discard uncommitted records. New journal records refer only to records that
    /// followers keep too. An `x-local-random` exchange prefers queues with a consumer on the
    /// publisher's node.
    pub fn set_replicated(&mut self) {
        self.queues.is_replicated = true;
        // `recover_state` does the same for dormant sessions, which it has to rebuild anyway.
        for id in self.queues.by_id.non_dormant_ids() {
            if let Some(queue) = self.queues.by_id.get_mut(&id) {
                queue.commit_wait.hold_deliveries_until_commit();
            }
        }
    }

    /// Restricts the shard to the features that every member of its cluster supports.
    #[doc(hidden)]
    pub fn set_feature_level(&mut self, level: u32) {
        self.queues.feature_level = level;
        self.set_quorum_priorities(level >= crate::feature_level::RELEASE_0_3);
    }

    /// Sets whether quorum queues order new messages by priority, which is the default. Turn it off
    /// while a replica runs a release before 0.3.0, which would misread their sequences.
    #[doc(hidden)]
    pub fn set_quorum_priorities(&mut self, is_enabled: bool) {
        if self.queues.has_quorum_priorities == is_enabled {
            return;
        }
        self.queues.has_quorum_priorities = is_enabled;
        for id in self.queues.by_id.non_dormant_ids() {
            if let Some(queue) = self.queues.by_id.get_mut(&id) {
                queue.set_quorum_priorities(is_enabled);
            }
        }
    }

    /// Sets the node that the client of an open connection is connected to. The default is 0.
    pub fn set_connection_node(&mut self, connection: ConnectionId, node: u64) {
        if let Some(connection) = self.clients.connections.get_mut(&connection) {
            connection.node = node;
        }
    }
}

impl Router<'_> {
    /// Routes a publisher's message. If `is_delayed`, routing stops at exchanges that delay
    /// messages.
    pub(crate) fn route_for_publisher(
        &self,
        publisher: Option<ConnectionId>,
        exchange: ExchangeId,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        is_delayed: bool,
        targets: &mut Targets,
    ) -> Routed {
        let predicate = self
            .clients
            .local_consumer_predicate(self.queues, publisher);
        let has_local_consumer: Option<HasLocalConsumer<'_>> = if self.queues.is_replicated {
            Some(&predicate)
        } else {
            None
        };
        self.topology.route_client_publish(
            exchange,
            keys,
            properties,
            is_delayed,
            has_local_consumer,
            targets,
        )
    }
}

impl Clients {
    /// Returns a predicate for whether a queue has a consumer on the publisher's node.
    fn local_consumer_predicate(
        &self,
        queues: &Queues,
        publisher: Option<ConnectionId>,
    ) -> impl Fn(QueueId) -> bool {
        let node_of = |connection| Some(self.connections.get(&connection)?.node);
        move |id| {
            let Some(node) = publisher.and_then(node_of) else {
                return false;
            };
            let Some(queue) = queues.by_id.get(&id) else {
                return false;
            };
            queue
                .consumers
                .iter_all()
                .filter_map(|recipient| {
                    self.consumers
                        .get_by_slot(recipient.slot, recipient.consumer)
                })
                .any(|consumer| node_of(consumer.channel.connection) == Some(node))
        }
    }
}

impl Queues {
    /// Whether a new journal record must contain the entry's message instead of referring to its
    /// existing record. This is necessary if the message is paged out, that is, stored only in
    /// temporary disk space. In a cluster it is also necessary for a transient entry, because
    /// followers may have freed its record.
    pub(crate) fn must_copy_message_to_journal(&self, item: &QueueItem) -> bool {
        item.is_paged_out() || (self.is_replicated && item.is_on_disk() && !item.durable)
    }

    /// Returns the body chunks that a new journal record may refer to when the entry's message
    /// moves to another queue.
    pub(crate) fn reusable_body_chunks(&self, item: &QueueItem) -> Chunks {
        if self.must_copy_message_to_journal(item) {
            Chunks::default()
        } else {
            item.extent.chunks
        }
    }

    /// Adds a new queue of any kind.
    pub(crate) fn add_queue(&mut self, mut queue: Queue) {
        if self.is_replicated {
            queue.commit_wait.hold_deliveries_until_commit();
        }
        queue.set_quorum_priorities(self.has_quorum_priorities);
        self.by_id.insert(queue.definition.id, queue);
    }
}
