//! Adds a validated handoff to a recovered shard. Nothing here can fail, and nothing is delivered.

use std::sync::Arc;

use menzil_model::{Message, QueueId};

use super::Handoff;
use super::state::{
    MovedChannel, MovedConnection, MovedConsumer, MovedDelivery, MovedPublish, MovedQueue,
    MovedReader, MovedTransaction,
};
use super::validate::Holders;
use crate::api::resume::{ChannelState, ClientState};
use crate::api::{ChannelKey, Context};
use crate::delivery::{
    Channel, ChannelMode, Consumer, ConsumerRef, Delivery, DirectReplyConsumer, RoutedPublish,
    Transaction, UncommittedSettlement,
};
use crate::mqtt::SessionTarget;
use crate::queue::{DeduplicationEntry, MovedEntry, Placement, Queue, single_range};
use crate::shard::Shard;
use crate::stream::{Cursor, Reader, ReaderProtocol, StreamConsumerArguments};

impl Shard {
    pub(super) fn import(&mut self, cx: &mut Context<'_>, handoff: Handoff, holders: &Holders) {
        let Handoff {
            mut state,
            messages,
        } = handoff;
        self.queues.has_transient_messages |= !messages.is_empty();
        self.next_queue = self.next_queue.max(state.next_queue);
        self.clients.next_consumer = self.clients.next_consumer.max(state.next_consumer);
        for moved in &state.connections {
            self.import_connection(cx, moved);
        }
        for moved in state.consumers {
            self.import_consumer(moved);
        }
        for moved in state.readers {
            self.import_reader(cx.now, moved);
        }
        for moved in state.connections {
            for (channel, state) in moved.channels {
                let connection = moved.id;
                self.import_channel(
                    ChannelKey {
                        connection,
                        channel,
                    },
                    state,
                    &messages,
                );
            }
        }
        self.clients.start_ack_timers();
        for moved in &mut state.queues {
            self.import_queue(cx.now, moved, &messages, holders);
        }
        for moved in &mut state.queues {
            if let Some(session) = moved.session.take() {
                self.import_session(cx, moved.id, *session, moved.owner);
            }
        }
        self.import_shared_rotations(state.rotations);
        for moved in &state.queues {
            self.count_imported_qos0(moved.id, &moved.entries, &messages);
        }
        for moved in state.refused {
            if let Some(message) = messages.get(moved.message) {
                let queues = &mut self.queues;
                let watch = &mut self.watch;
                self.dead_letter_state.schedule_dead_letter_copies(
                    queues,
                    watch,
                    &[moved.by],
                    message,
                    moved.was_durable,
                    None,
                );
            }
        }
    }

    /// Creates the connection with its record and exclusive queues, but without credit. Its
    /// channels have no state yet.
    fn import_connection(&mut self, cx: &mut Context<'_>, moved: &MovedConnection) {
        let connection = moved.id;
        let clients = &mut self.clients;
        let user = moved.user.clone();
        clients.open_connection(&self.settings, connection, user, moved.cancel_notify);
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
        self.queues.counters.channels_opened += moved.channels.len() as u64;
        let counts = moved.progress.channels.iter().map(|progress| ChannelState {
            progress: progress.clone(),
            ..ChannelState::default()
        });
        let counts = ClientState {
            openings: moved.openings,
            channels: counts.collect(),
        };
        self.adopt_record(cx, connection, moved.client, &counts);
    }

    fn import_consumer(&mut self, moved: MovedConsumer) -> Option<()> {
        let clients = &mut self.clients;
        let key = moved.channel;
        let queue = self.queues.by_id.get_mut(&moved.queue)?;
        let channel = clients.channels.get_mut(&key)?;
        channel.consumers.insert(moved.tag.clone(), moved.id);
        clients.pending_ack_timers.push(moved.id);
        let consumer = Consumer {
            channel: key,
            channel_slot: clients.channels.slot_of(&key)?,
            connection_slot: clients.connections.slot_of(&key.connection)?,
            tag: moved.tag,
            queue: moved.queue,
            no_ack: moved.no_ack,
            exclusive: moved.exclusive,
            priority: moved.priority,
            prefetch: moved.prefetch,
            unsettled: 0,
            last_served: moved.last_served,
            ack_timeout: moved.ack_timeout,
            ids: None,
            arguments: moved.arguments,
        };
        let recipient = ConsumerRef {
            consumer: moved.id,
            slot: clients.consumers.insert(moved.id, consumer),
        };
        queue.exclusive_consumer |= moved.exclusive;
        let is_first = queue.consumers.has_no_consumers();
        queue.consumers.add(recipient, moved.priority);
        if is_first {
            // The single active consumer is listed first.
            queue.consumers.elect_active_consumer(|_| false);
        }
        Some(())
    }

    fn import_reader(&mut self, now: u64, moved: MovedReader) -> Option<()> {
        let stream = self.queues.by_id.get(&moved.stream)?;
        let id = moved.consumer;
        let consumers = &self.clients.consumers;
        let filter = consumers.get(&id).and_then(|consumer| {
            let name = &stream.definition.name;
            StreamConsumerArguments::parse(name, &consumer.arguments, now)
                .ok()?
                .filter
        });
        let reader = Reader {
            cursor: Cursor::new(moved.next, stream.stream_end_offset()),
            filter,
            delivered: moved.delivered,
            is_in_rotation: false,
            role: ReaderProtocol::Consumer {
                consumer: consumers
                    .slot_of(&id)
                    .map(|slot| ConsumerRef { consumer: id, slot }),
                messages: None,
                selector: menzil_amqp1_codec::Selector::default(),
                progress: moved.progress,
            },
        };
        self.streams.add_reader(moved.stream, id, reader);
        Some(())
    }

    fn import_channel(&mut self, key: ChannelKey, moved: MovedChannel, messages: &[Arc<Message>]) {
        let consumed = moved.all_deliveries().filter(|one| one.consumer.is_some());
        let consumer_unacked = consumed.count() as u64;
        let deliveries: Vec<_> = moved
            .deliveries
            .iter()
            .map(|one| self.import_delivery(one))
            .collect();
        let mode = match (moved.transaction, moved.last_confirm) {
            (Some(open), _) => ChannelMode::Transaction(self.import_transaction(open, messages)),
            (None, Some(last)) => ChannelMode::Confirm { last },
            (None, None) => ChannelMode::Plain,
        };
        let clients = &mut self.clients;
        let Some(channel) = clients.channels.get_mut(&key) else {
            return;
        };
        for delivery in deliveries {
            channel.deliveries.insert(delivery);
        }
        channel.mode = mode;
        channel.consumer_unacked = consumer_unacked;
        channel.last_tag = moved.last_tag;
        channel.earlier_tags = moved.last_tag;
        channel.prefetch_next = moved.prefetch_next;
        channel.prefetch_channel = moved.prefetch_channel;
        channel.reads_streams = moved.reads_streams;
        channel.last_queue = moved.last_queue;
        if let Some((consumer_tag, name)) = moved.replies {
            clients.reply_consumers.insert(name.clone(), key);
            channel.replies = Some(Box::new(DirectReplyConsumer { consumer_tag, name }));
        }
        if !moved.get_timeouts.is_empty() {
            let gets = channel.get_timeouts.get_or_insert_default();
            gets.timeouts = moved.get_timeouts;
            gets.timer = gets.deadline().map(|(at, _)| at);
            clients
                .channel_timers
                .extend(gets.timer.map(|at| (at, key)));
        }
    }

    /// Counts the delivery for its consumer. A deleted queue or a cancelled consumer gets any slot,
    /// because a lookup by slot also compares the id.
    fn import_delivery(&mut self, moved: &MovedDelivery) -> Delivery {
        let consumers = &mut self.clients.consumers;
        if let Some(consumer) = moved.consumer.and_then(|id| consumers.get_mut(&id)) {
            consumer.unsettled += 1;
        }
        Delivery {
            tag: moved.tag,
            queue: moved.queue,
            queue_slot: self.queues.by_id.slot_of(&moved.queue).unwrap_or_default(),
            sequence: moved.sequence,
            consumer: moved.consumer.map(|consumer| ConsumerRef {
                consumer,
                slot: consumers.slot_of(&consumer).unwrap_or_default(),
            }),
        }
    }

    fn import_transaction(
        &mut self,
        moved: MovedTransaction,
        messages: &[Arc<Message>],
    ) -> Transaction {
        let settles = moved
            .settles
            .iter()
            .map(|(delivery, verdict)| UncommittedSettlement {
                delivery: self.import_delivery(delivery),
                verdict: *verdict,
            })
            .collect();
        let publishes: Vec<_> = moved
            .publishes
            .into_iter()
            .filter_map(|one| self.import_publish(one, messages))
            .collect();
        Transaction {
            weight: publishes
                .iter()
                .map(RoutedPublish::transaction_weight)
                .sum(),
            publishes,
            settles,
            bytes: moved.bytes,
            ..Transaction::default()
        }
    }

    fn import_publish(
        &self,
        moved: MovedPublish,
        messages: &[Arc<Message>],
    ) -> Option<RoutedPublish> {
        let slot_of = |id: QueueId| self.queues.by_id.slot_of(&id).unwrap_or_default();
        let sessions = moved
            .sessions
            .into_iter()
            .map(|(session, options)| SessionTarget {
                session,
                slot: slot_of(session),
                options,
            });
        Some(RoutedPublish {
            message: Arc::clone(messages.get(moved.message)?),
            persistent: moved.persistent,
            ttl: moved.ttl,
            priority: moved.priority,
            delay: moved.delay,
            targets: moved.targets,
            sessions: sessions.collect(),
            groups: moved
                .groups
                .into_iter()
                .map(|id| (id, slot_of(id)))
                .collect(),
            retain: moved.retain,
            is_viewed: false,
            replies: moved.replies,
            unroutable: moved.unroutable,
            is_moved: false,
        })
    }

    fn import_queue(
        &mut self,
        now: u64,
        moved: &mut MovedQueue,
        messages: &[Arc<Message>],
        holders: &Holders,
    ) -> Option<()> {
        let id = moved.id;
        let queues = &mut self.queues;
        let slot = queues.by_id.slot_of(&id)?;
        let queue = queues.by_id.get_by_slot_mut(slot, id)?;
        for entry in &mut moved.entries {
            let holder = || holders.get(&(id, entry.sequence));
            if entry.placement == Placement::Unacked && holder().is_none() {
                entry.placement = Placement::Ready;
                entry.redelivered = true;
            }
            if entry.message.is_some() {
                queue.order.record_sequence(entry.sequence);
            }
            import_group(queue, entry, holders);
        }
        let reach = queues.content.queue_memory_limit(!queue.settings.is_lazy);
        queue.index.restore_entries(&moved.entries, messages, reach);
        let marks = &moved.recovered;
        let below = moved.recovered.below.clone();
        queue
            .index
            .set_delivered_before_crash(below, marks.sent_bits, marks.end);
        queue.next_sequence = queue.next_sequence.max(moved.next_sequence);
        queue.unused_since = moved.unused_since.map_or(now, |since| since.min(now));
        queue.replace_arrivals(&moved.arrivals);
        queue.reset_counters();
        import_dead_letters(queue, moved);
        for seen in &moved.keys {
            let key = seen.key;
            let at = seen.at;
            queue.record_deduplication_key(DeduplicationEntry { key, at, index: 0 }, false);
        }
        queues.update_message_memory_usage(id, slot);
        queues.reset_queue_timer(id);
        Some(())
    }
}

/// Blocks the message group of an unacknowledged or delayed entry. The groups of ready entries are
/// read again from their messages.
fn import_group(queue: &mut Queue, entry: &MovedEntry, holders: &Holders) {
    let id = queue.definition.id;
    let sequence = entry.sequence;
    let Some(groups) = &mut queue.groups else {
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

fn import_dead_letters(queue: &mut Queue, moved: &MovedQueue) {
    queue.pending_dead_letters = None;
    for &(sequence, reason) in &moved.journaled_letters {
        let letters = queue.pending_dead_letters.get_or_insert_default();
        letters.push_already_journaled(sequence, reason);
    }
    for &(sequence, reason) in &moved.other_letters {
        let letters = queue.pending_dead_letters.get_or_insert_default();
        letters.push(sequence, reason);
    }
}
