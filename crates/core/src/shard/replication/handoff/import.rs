//! Adds a validated handoff to a recovered shard. Nothing here can fail, and nothing is delivered.
//!
//! A *handoff* is the state that is not in the replicated log, which the old leader sends in a
//! planned change of leader. Each `Moved` type is the exported form of one object. An object is
//! skipped if the queue or channel that it belongs to no longer exists.
//!
//! An *entry* is a message's place in a queue. A *reader* is a consumer's position in a stream. A
//! client's *resumption record* is the state of its connection in the replicated log.

use std::sync::Arc;

use menzil_model::{Message, QueueId};

use super::state::{
    HandoffState, MovedChannel, MovedConnection, MovedConsumer, MovedDelivery, MovedPublish,
    MovedQueue, MovedReader, MovedRefusedPublish, MovedTransaction,
};
use super::validate::UnackedEntryConsumers;
use crate::api::resume::{ChannelState, ClientState};
use crate::api::{ChannelKey, Context};
use crate::delivery::{
    Channel, ChannelMode, Consumer, ConsumerRef, Delivery, DirectReplyConsumer, RoutedPublish,
    Transaction, UncommittedSettlement,
};
use crate::mqtt::SessionTarget;
use crate::queue::{DeduplicationEntry, HandoffEntry, Placement, Queue, single_range};
use crate::shard::Shard;
use crate::stream::{Cursor, Reader, ReaderProtocol, StreamConsumerArguments};

/// Adds the objects of a handoff to a shard.
pub(super) struct Importer<'a> {
    shard: &'a mut Shard,
    /// The messages of the handoff, to which other objects refer by position.
    messages: &'a [Arc<Message>],
    /// The entries that stay unacknowledged, each with the consumer that holds it, if any.
    holders: &'a UnackedEntryConsumers,
}

impl<'a> Importer<'a> {
    pub(super) fn new(
        shard: &'a mut Shard,
        messages: &'a [Arc<Message>],
        holders: &'a UnackedEntryConsumers,
    ) -> Self {
        debug_assert!(
            shard.is_resumable(),
            "an import needs the transient objects of the resumption table"
        );
        Self {
            shard,
            messages,
            holders,
        }
    }

    pub(super) fn import(mut self, cx: &mut Context<'_>, mut state: HandoffState) {
        let shard = &mut *self.shard;
        shard.queues.has_transient_messages |= !self.messages.is_empty();
        shard.next_queue = shard.next_queue.max(state.next_queue_id);
        shard.clients.next_consumer = shard.clients.next_consumer.max(state.next_consumer_id);

        // Consumers refer to their channels, and the deliveries of a channel to its consumers. So
        // the channels are created empty, and are filled in after the consumers.
        for moved in &state.connections {
            self.import_connection(cx, moved);
        }
        for moved in state.consumers {
            self.import_consumer(moved);
        }

        for moved in state.readers {
            self.import_reader(cx.now, moved);
        }
        for connection in state.connections {
            for (channel, moved) in connection.channels {
                let key = ChannelKey {
                    connection: connection.id,
                    channel,
                };
                self.import_channel(key, moved);
            }
        }
        self.shard.clients.start_ack_timers();

        for moved in &mut state.queues {
            self.import_queue(cx.now, moved);
        }

        // A session refers to entries of its own queue and of its shared subscriptions, so the
        // sessions are imported after all queues.
        for moved in &mut state.queues {
            if let Some(session) = moved.session.take() {
                self.shard
                    .import_session(cx, moved.id, *session, moved.owner);
            }
        }

        self.shard.import_shared_rotations(state.shared_rotations);
        for moved in &state.queues {
            self.shard
                .count_imported_qos0(moved.id, &moved.entries, self.messages);
        }

        self.import_refused_publishes(state.refused_publishes);
    }

    /// Schedules the dead-lettering of publishes that a queue refused on the old leader.
    fn import_refused_publishes(&mut self, publishes: Vec<MovedRefusedPublish>) {
        for moved in publishes {
            if let Some(message) = self.messages.get(moved.message) {
                self.shard.dead_letter_state.schedule_dead_letter_copies(
                    &mut self.shard.queues,
                    &mut self.shard.monitoring,
                    &[moved.refused_by],
                    message,
                    moved.was_durable,
                    None,
                );
            }
        }
    }

    /// Creates a connection, and gives it the client's resumption record and exclusive queues. The
    /// connection has no delivery credit, so nothing is sent to it yet. Its channels are empty.
    fn import_connection(&mut self, cx: &mut Context<'_>, moved: &MovedConnection) {
        let connection = moved.id;
        if !moved.channels.is_empty() {
            self.shard.record_resumed_connection(connection);
        }
        let clients = &mut self.shard.clients;
        let user = moved.user.clone();
        clients.open_connection(&self.shard.settings, connection, user, moved.cancel_notify);
        if let Some(open) = clients.connections.get_mut(&connection) {
            open.credit = 0;
            open.is_impersonator = moved.is_impersonator;
            open.dispatch_count = moved.dispatch_count;
            open.channels = moved.channels.keys().copied().collect();
        }

        for &channel in moved.channels.keys() {
            clients.channels.insert(
                ChannelKey {
                    connection,
                    channel,
                },
                Channel::default(),
            );
        }
        self.shard.queues.counters.channels_opened += moved.channels.len() as u64;

        let channels = moved.progress.channels.iter().map(|progress| ChannelState {
            progress: progress.clone(),
            ..ChannelState::default()
        });
        let state = ClientState {
            channels_opened: moved.channel_open_count,
            channels: channels.collect(),
        };
        self.shard
            .attach_client_record(cx, connection, moved.client, &state);
    }

    fn import_consumer(&mut self, moved: MovedConsumer) {
        let clients = &mut self.shard.clients;
        let key = moved.channel;
        let Some(queue) = self.shard.queues.by_id.get_mut(&moved.queue) else {
            return;
        };
        let Some(channel) = clients.channels.get_mut(&key) else {
            return;
        };
        channel.consumers.insert(moved.tag.clone(), moved.id);
        clients.pending_ack_timers.push(moved.id);

        let Some(channel_slot) = clients.channels.slot_of(&key) else {
            return;
        };
        let Some(connection_slot) = clients.connections.slot_of(&key.connection) else {
            return;
        };
        let consumer = Consumer {
            channel: key,
            channel_slot,
            connection_slot,
            tag: moved.tag,
            queue: moved.queue,
            no_ack: moved.no_ack,
            exclusive: moved.exclusive,
            priority: moved.priority,
            prefetch: moved.prefetch,
            unsettled_max: Consumer::unsettled_limit(moved.prefetch, u64::MAX),
            // `import_delivery` counts the unacknowledged deliveries later.
            unsettled: 0,
            last_served: moved.last_served,
            ack_timeout: moved.ack_timeout,
            id_generator: None,
            arguments: moved.arguments,
        };
        let recipient = ConsumerRef {
            consumer: moved.id,
            slot: clients.consumers.insert(moved.id, consumer),
        };
        queue.has_exclusive_consumer |= moved.exclusive;
        let is_first = queue.consumers.has_no_consumers();
        queue.consumers.add(recipient, moved.priority);
        if is_first {
            // The handoff lists a queue's single active consumer first, so an election at this
            // point makes that consumer active again. The closure says that no consumer has
            // unacknowledged deliveries yet.
            queue.consumers.elect_active_consumer(|_| false);
        }
    }

    fn import_reader(&mut self, now: u64, moved: MovedReader) {
        let Some(stream) = self.shard.queues.by_id.get(&moved.stream) else {
            return;
        };
        let id = moved.consumer;
        let consumers = &self.shard.clients.consumers;
        let filter = consumers.get(&id).and_then(|consumer| {
            let name = &stream.definition.name;
            StreamConsumerArguments::parse(name, &consumer.arguments, now)
                .ok()?
                .filter
        });
        let reader = Reader {
            cursor: Cursor::new(moved.next_offset, stream.stream_end_offset()),
            filter,
            delivered: moved.delivered,
            is_scheduled: false,
            protocol: ReaderProtocol::Consumer {
                consumer: consumers
                    .slot_of(&id)
                    .map(|slot| ConsumerRef { consumer: id, slot }),
                messages: None,
                selector: menzil_amqp1_codec::Selector::default(),
                progress: moved.progress,
            },
        };
        self.shard.streams.add_reader(moved.stream, id, reader);
    }

    fn import_channel(&mut self, key: ChannelKey, moved: MovedChannel) {
        let consumer_deliveries = moved
            .all_deliveries()
            .filter(|delivery| delivery.consumer.is_some());
        let consumer_unacked = consumer_deliveries.count() as u64;
        let deliveries: Vec<_> = moved
            .deliveries
            .iter()
            .map(|delivery| self.import_delivery(delivery))
            .collect();
        let mode = match (moved.transaction, moved.last_confirm) {
            (Some(open), _) => ChannelMode::Transaction(self.import_transaction(open)),
            (None, Some(last)) => ChannelMode::Confirm { last },
            (None, None) => ChannelMode::Plain,
        };
        let clients = &mut self.shard.clients;
        let Some(channel) = clients.channels.get_mut(&key) else {
            return;
        };

        for delivery in deliveries {
            channel.deliveries.insert(delivery);
        }
        channel.mode = mode;
        channel.consumer_unacked = consumer_unacked;
        channel.last_tag = moved.last_tag;
        channel.previous_leader_last_tag = moved.last_tag;
        channel.prefetch_next = moved.prefetch_next;
        channel.prefetch_channel = moved.prefetch_channel;
        channel.reads_streams = moved.reads_streams;
        channel.last_queue = moved.last_queue;
        if let Some((consumer_tag, name)) = moved.reply_consumer {
            clients.reply_consumers.insert(name.clone(), key);
            channel.reply_consumer = Some(Box::new(DirectReplyConsumer { consumer_tag, name }));
        }

        if !moved.get_timeouts.is_empty() {
            let get_timeouts = channel.get_timeouts.get_or_insert_default();
            get_timeouts.timeouts = moved.get_timeouts;
            get_timeouts.timer = get_timeouts.deadline().map(|(at, _)| at);
            if let Some(at) = get_timeouts.timer {
                clients.channel_timers.insert((at, key));
            }
        }
    }

    /// Rebuilds a delivery, and counts it for its consumer. A deleted queue or a cancelled consumer
    /// gets the default slot, which is harmless because a lookup by slot also compares the id.
    fn import_delivery(&mut self, moved: &MovedDelivery) -> Delivery {
        let consumers = &mut self.shard.clients.consumers;
        if let Some(consumer) = moved.consumer.and_then(|id| consumers.get_mut(&id)) {
            consumer.unsettled += 1;
        }
        Delivery {
            tag: moved.tag,
            queue: moved.queue,
            queue_slot: self
                .shard
                .queues
                .by_id
                .slot_of(&moved.queue)
                .unwrap_or_default(),
            sequence: moved.sequence,
            consumer: moved.consumer.map(|consumer| ConsumerRef {
                consumer,
                slot: consumers.slot_of(&consumer).unwrap_or_default(),
            }),
        }
    }

    fn import_transaction(&mut self, moved: MovedTransaction) -> Transaction {
        let settlements = moved
            .settlements
            .iter()
            .map(|(delivery, settlement)| UncommittedSettlement {
                delivery: self.import_delivery(delivery),
                settlement: *settlement,
            })
            .collect();
        let publishes: Vec<_> = moved
            .publishes
            .into_iter()
            .filter_map(|publish| self.import_publish(publish))
            .collect();
        Transaction {
            weight: publishes
                .iter()
                .map(RoutedPublish::transaction_weight)
                .sum(),
            publishes,
            settlements,
            bytes: moved.bytes,
            ..Transaction::default()
        }
    }

    fn import_publish(&self, moved: MovedPublish) -> Option<RoutedPublish> {
        let slot_of = |id: QueueId| self.shard.queues.by_id.slot_of(&id).unwrap_or_default();
        let sessions = moved
            .sessions
            .into_iter()
            .map(|(session, options)| SessionTarget {
                session,
                slot: slot_of(session),
                options,
            });
        Some(RoutedPublish {
            message: Arc::clone(self.messages.get(moved.message)?),
            persistent: moved.persistent,
            ttl: moved.ttl,
            priority: moved.priority,
            delay_ms: moved.delay,
            targets: moved.targets,
            sessions: sessions.collect(),
            shared_queues: moved
                .shared_queues
                .into_iter()
                .map(|id| (id, slot_of(id)))
                .collect(),
            retain: moved.retain,
            has_viewers: false,
            reply_addresses: moved.reply_addresses,
            unroutable: moved.unroutable,
            is_moved: false,
        })
    }

    fn import_queue(&mut self, now: u64, moved: &mut MovedQueue) {
        let id = moved.id;
        let queues = &mut self.shard.queues;
        let Some(slot) = queues.by_id.slot_of(&id) else {
            return;
        };
        let Some(queue) = queues.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        for entry in &mut moved.entries {
            // A delivery to a connection that does not move is requeued.
            if entry.placement == Placement::Unacked
                && !self.holders.contains_key(&(id, entry.sequence))
            {
                entry.placement = Placement::Ready;
                entry.redelivered = true;
            }
            let is_transient = entry.message_position.is_some();
            if is_transient {
                queue.order.record_sequence(entry.sequence);
            }
            import_message_group(queue, entry, self.holders);
        }

        let memory_limit = queues
            .content_memory
            .queue_memory_limit(!queue.settings.is_lazy);
        queue
            .index
            .restore_entries(&moved.entries, self.messages, memory_limit);
        // The watermarks identify the entries that may have been delivered before an earlier crash.
        let watermarks = &moved.recovered;
        queue.index.set_delivered_before_crash(
            watermarks.below.clone(),
            watermarks.sent_bits,
            watermarks.end,
        );
        queue.next_sequence = queue.next_sequence.max(moved.next_sequence);
        if !queue.is_ending {
            queue.unused_since = moved.unused_since.map_or(now, |since| since.min(now));
        }
        queue.replace_arrivals(&moved.arrival_times);
        queue.reset_counters();
        import_dead_letters(queue, moved);
        import_deduplication_keys(queue, moved);
        queues.update_message_memory_usage(id, slot);
        queues.reset_queue_timer(id);
    }
}

/// Blocks the message group of an unacknowledged or delayed entry. The groups of ready entries are
/// read again from their messages.
fn import_message_group(queue: &mut Queue, entry: &HandoffEntry, holders: &UnackedEntryConsumers) {
    let id = queue.definition.id;
    let sequence = entry.sequence;
    let Some(groups) = &mut queue.message_groups else {
        return;
    };
    groups.remove_entries_in_ranges(&[single_range(sequence)]);
    match entry.placement {
        Placement::Ready => {}
        Placement::Unacked => {
            let holder = holders.get(&(id, sequence)).copied().flatten();
            groups.record_delivery(sequence, entry.group, holder);
        }
        Placement::Delayed(_) => groups.record_retry_delay(sequence, entry.group),
    }
}

fn import_deduplication_keys(queue: &mut Queue, moved: &MovedQueue) {
    for seen in &moved.deduplication_keys {
        // These keys belong to transient messages, so they have no journal index and are not
        // durable.
        let entry = DeduplicationEntry {
            key: seen.key,
            arrived_at: seen.at,
            index: 0,
        };
        queue.record_deduplication_key(entry, false);
    }
}

fn import_dead_letters(queue: &mut Queue, moved: &MovedQueue) {
    queue.pending_dead_letters = None;
    for &(sequence, reason) in &moved.journaled_dead_letters {
        let letters = queue.pending_dead_letters.get_or_insert_default();
        letters.push_already_journaled(sequence, reason);
    }
    for &(sequence, reason) in &moved.transient_dead_letters {
        let letters = queue.pending_dead_letters.get_or_insert_default();
        letters.push(sequence, reason);
    }
}
