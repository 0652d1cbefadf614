//! Consistency checks of the readers and clients of streams, for tests and the simulation.

use std::collections::BTreeSet;

use menzil_model::QueueId;

use crate::shard::clients::Clients;
use crate::shard::queues::Queues;
use crate::stream::{ActiveConsumerState, ReaderProtocol, Streams};

impl Streams {
    /// Asserts that readers, round-robin lists and stream protocol clients agree with each other
    /// and with the queues, connections and consumers that they refer to.
    pub(crate) fn check_invariants(&self, queues: &Queues, clients: &Clients) {
        for queue in queues.by_id.values() {
            if let Some(stream) = queue.role.stream() {
                assert!(
                    stream.first_offset <= queue.stream_end_offset(),
                    "a stream starts after its end"
                );
            }
        }
        assert_eq!(self.round_robins.len(), self.readers.len());
        self.shared_entries
            .check_invariants(|stream| self.readers.contains_key(&stream));
        for (id, readers) in &self.readers {
            assert!(!readers.is_empty(), "a stream has an empty map of readers");
            assert!(
                stream_exists_or_was_deleted(queues, *id),
                "a reader has no stream"
            );
            self.check_reader_round_robin(*id);
            self.check_readers(clients, *id);
        }
        self.check_clients(queues, clients);
    }

    /// Asserts that a reader is in the stream's round-robin list once if `is_scheduled` is set,
    /// and otherwise not at all. The list may also have removed readers, which are skipped.
    fn check_reader_round_robin(&self, stream: QueueId) {
        let round_robin = self.round_robins.get(&stream);
        assert!(
            round_robin.is_some(),
            "a stream has readers but no rotation"
        );
        let mut waiting = BTreeSet::new();
        for id in round_robin
            .into_iter()
            .flat_map(|round_robin| &round_robin.waiting)
        {
            assert!(waiting.insert(id), "a reader is in the rotation twice");
        }
        for (id, reader) in self.readers_of(stream) {
            assert_eq!(reader.is_scheduled, waiting.contains(id));
        }
    }

    /// Asserts that each reader belongs to a consumer or a client, and that at most one member of
    /// a single active consumer group is not inactive.
    fn check_readers(&self, clients: &Clients, stream: QueueId) {
        let mut active_groups = BTreeSet::new();
        for (id, reader) in self.readers_of(stream) {
            match &reader.protocol {
                ReaderProtocol::Consumer {
                    consumer: Some(consumer),
                    ..
                } => {
                    assert_eq!(consumer.consumer, *id);
                    let consumer = clients.consumers.get_by_slot(consumer.slot, *id);
                    assert_eq!(consumer.map(|consumer| consumer.queue), Some(stream));
                }
                ReaderProtocol::Consumer {
                    consumer: None,
                    progress,
                    ..
                } => {
                    assert!(
                        progress.is_some(),
                        "a cancelled consumer without a name has a reader"
                    );
                }
                ReaderProtocol::Subscription(subscription) => {
                    let client = self.clients.get(&subscription.connection);
                    let listed =
                        client.and_then(|client| client.subscriptions.get(&subscription.number));
                    assert_eq!(listed, Some(&(stream, *id)));
                    if let Some(group) = &subscription.group
                        && subscription.active_state != ActiveConsumerState::Inactive
                    {
                        assert!(
                            active_groups.insert(group),
                            "a group has two active members"
                        );
                    }
                }
            }
        }
    }

    /// Asserts that each client is connected, that each of its subscriptions has a reader, and that
    /// it lists every stream that its publishers and subscriptions use.
    fn check_clients(&self, queues: &Queues, clients: &Clients) {
        for (connection, client) in &self.clients {
            assert!(
                clients.connections.contains_key(connection),
                "a stream client has no connection"
            );
            let mut used_streams: BTreeSet<_> = client
                .publishers
                .values()
                .map(|publisher| publisher.stream)
                .collect();
            for (stream, id) in client.subscriptions.values() {
                let reader = self.readers.get(stream).and_then(|readers| readers.get(id));
                assert!(reader.is_some(), "a subscription has no reader");
                used_streams.insert(*stream);
            }
            assert!(
                used_streams
                    .iter()
                    .all(|id| client.streams.contains_key(id))
            );
            assert!(
                client
                    .streams
                    .keys()
                    .all(|id| stream_exists_or_was_deleted(queues, *id)),
                "a client uses a deleted stream"
            );
        }
    }
}

/// Whether the stream exists, or was deleted and its clients are about to be notified.
fn stream_exists_or_was_deleted(queues: &Queues, id: QueueId) -> bool {
    queues.stream(id).is_some()
        || queues
            .scheduled_queues
            .iter()
            .any(|(other, _)| *other == id)
}
