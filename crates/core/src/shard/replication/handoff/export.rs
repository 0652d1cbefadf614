//! Exports the state of a shard for its next leader.
//!
//! In a planned change of leader, a *move*, the old leader sends a *handoff* with the state that is
//! not in the replicated log. That includes connections, consumers, unacknowledged deliveries and
//! transient messages. Each `Moved` type is the exported form of one such object.

use std::collections::BTreeSet;

use menzil_model::fact::SeenKey;
use menzil_model::{ConnectionId, Sequence};

use super::messages::{MESSAGE_OVERHEAD_BYTES, MessageTable};
use super::state::{
    HandoffState, MovedChannel, MovedConnection, MovedConsumer, MovedDelivery, MovedPublish,
    MovedQueue, MovedReader, MovedRefusedPublish, MovedSession, MovedTransaction,
};
use super::{HandoffCopy, HandoffExport};
use crate::api::resume::Progress;
use crate::api::{ChannelKey, Log};
use crate::delivery::{Channel, ChannelMode, Delivery, RoutedPublish};
use crate::headers::DeadLetterReason;
use crate::queue::{HandoffEntry, Placement, Queue};
use crate::shard::Shard;
use crate::stream::ReaderProtocol;

/// The typical encoded size of an entry, a delivery or a deduplication key.
const ENTRY_BYTES: u64 = 24;
/// What a dead letter or a delayed retry adds to that, because the next leader builds its lists again.
const WAITING_ENTRY_BYTES: u64 = 64;

/// The estimated size of the arrival time of an entry in a dormant session.
const ARRIVAL_TIME_BYTES: u64 = 3;

/// The typical encoded size of a queue, a connection, a channel or a consumer.
const OBJECT_BYTES: u64 = 64;

// Reasons why a connection cannot move.
const OTHER_PROTOCOL: &str = "its protocol is not AMQP 0-9-1 or MQTT";
const REQUEST_IN_PROGRESS: &str = "a request is in progress";

impl Shard {
    /// Returns why the connection cannot move to another leader now, or `None` if it can.
    #[doc(hidden)]
    pub fn move_blocker(&self, connection: ConnectionId) -> Option<&'static str> {
        let Some(open) = self
            .clients
            .connections
            .get(&connection)
            .filter(|open| !open.is_interrupted)
        else {
            return Some("it is closing");
        };

        // The session of a Redis client is never dormant.
        let session = open
            .session
            .and_then(|session| self.queues.by_id.get_non_dormant(session.slot, session.id))
            .and_then(|queue| queue.role.session());
        let is_stream_client = self.streams.clients.contains_key(&connection);
        let is_redis_client = session.is_some_and(|session| session.redis_patterns.is_some());
        if is_stream_client || is_redis_client {
            return Some(OTHER_PROTOCOL);
        }

        if self.has_blocking_holder(connection) {
            return Some("it has not settled its deliveries from before a leader's crash");
        }
        if self.dead_letter_state.has_deferred_nack_for(connection) {
            // A nack for one of the connection's publishes is still waiting for dead-lettering.
            return Some(REQUEST_IN_PROGRESS);
        }
        open.channels.iter().find_map(|&channel| {
            let key = ChannelKey {
                connection,
                channel,
            };
            channel_move_blocker(self.clients.channels.get(&key)?)
        })
    }

    /// Estimates the size of a handoff. It stops counting once the result exceeds `bytes_max`.
    #[doc(hidden)]
    pub fn handoff_bytes(&self, bytes_max: u64) -> u64 {
        let clients = &self.clients;
        let mut messages = MessageTable::default();
        let objects = clients.connections.len() + clients.channels.len() + clients.consumers.len();
        let mut bytes = (objects + self.queues.by_id.len()) as u64 * OBJECT_BYTES;
        bytes += self.forwarded_ids.handoff_bytes();
        for channel in clients.channels.values() {
            bytes += channel.deliveries.len() as u64 * ENTRY_BYTES;
            if let ChannelMode::Transaction(transaction) = &channel.mode {
                bytes += transaction.bytes;
            }
        }
        for session in self.queues.by_id.dormant_in_slots(0, usize::MAX) {
            bytes += session.redelivered_count() * ENTRY_BYTES
                + session.backlog().count * ARRIVAL_TIME_BYTES;
        }

        for queue in self
            .queues
            .by_id
            .iter_non_dormant()
            .filter(|queue| is_exported(queue))
        {
            if let Some(windows) = &queue.deduplication_windows {
                bytes += windows.transient.len() * ENTRY_BYTES;
            }
            bytes += queue.arrivals.size_bytes();
            bytes += (queue.pending_dead_letter_count() + queue.index.delayed_count())
                * WAITING_ENTRY_BYTES;
            for (loaded, _) in queue.index.handoff_entries() {
                bytes += ENTRY_BYTES;
                if loaded.item.is_paged_out() {
                    bytes += loaded.item.extent.total_bytes + MESSAGE_OVERHEAD_BYTES;
                } else if !loaded.item.durable {
                    messages.add_entry(&loaded);
                }
                if bytes + messages.bytes() > bytes_max {
                    return bytes + messages.bytes();
                }
            }
        }
        bytes + messages.bytes()
    }

    /// Writes the shard's last facts, and returns the state that its log lacks. A connection in
    /// `connections` moves if [`Shard::register_client`] has made it resumable and it has no
    /// [`Shard::move_blocker`]. The shard must execute nothing afterwards.
    #[doc(hidden)]
    pub fn export_handoff(
        &mut self,
        connections: &[ConnectionId],
        log: &mut dyn Log,
    ) -> HandoffExport {
        self.export_after_copy(None, connections, log)
    }

    /// Like [`Shard::export_handoff`], but refers to the messages that `copy` has taken from this
    /// shard. Release 0.3.0 can read the result only if there is no copy.
    #[doc(hidden)]
    pub fn export_after_copy(
        &mut self,
        copy: Option<HandoffCopy>,
        connections: &[ConnectionId],
        log: &mut dyn Log,
    ) -> HandoffExport {
        let (messages, parts) = copy.map(|copy| (copy.messages, copy.encoded)).unzip();
        for id in self.queues.over_limit.suspended_queues() {
            self.queues
                .finish_deferred_requeues(&mut self.monitoring, id);
        }
        self.finish(log);
        self.record_undelivered(log);
        let can_move = |id: &ConnectionId| {
            self.resumable_client_id(*id).is_some() && self.move_blocker(*id).is_none()
        };
        let mut exporter = Exporter {
            shard: self,
            moved: connections.iter().copied().filter(can_move).collect(),
            messages: messages.unwrap_or_default(),
        };
        let state = exporter.export_state();
        HandoffExport::new(
            state,
            exporter.messages,
            parts,
            self.transient_identity,
            self.forwarded_ids.export_windows(),
        )
    }
}

/// Returns why a channel prevents its connection from moving, or `None` if it does not.
fn channel_move_blocker(channel: &Channel) -> Option<&'static str> {
    // A channel with a link belongs to an AMQP 1.0 connection.
    if channel.amqp1_link.is_some() {
        Some(OTHER_PROTOCOL)
    } else if channel.link_source.is_some() || channel.publish_ids.is_some() {
        // A link reconnects and resends by itself. The handoff has the identifiers by which its
        // duplicates are detected.
        Some("it belongs to a shovel or a federation link")
    } else if channel.blocked_requests.is_some() {
        Some(REQUEST_IN_PROGRESS)
    } else {
        None
    }
}

/// Whether a handoff includes the queue. Streams and the queues that feed a database are left out,
/// because the journal has all their state.
pub(super) fn is_exported(queue: &Queue) -> bool {
    !queue.role.is_stream() && !queue.role.is_database_ingest_queue()
}

/// Copies the state of a shard, and collects the messages that the copy refers to.
struct Exporter<'a> {
    shard: &'a Shard,
    /// The connections that move to the next leader.
    moved: BTreeSet<ConnectionId>,
    messages: MessageTable,
}

impl Exporter<'_> {
    fn export_state(&mut self) -> HandoffState {
        let shard = self.shard;
        let queues = self.export_queues();
        let refused = shard
            .dead_letter_state
            .refused_publishes()
            .map(|refused| MovedRefusedPublish {
                refused_by: refused.queue,
                message: self.messages.add(&refused.message),
                was_durable: refused.was_durable,
            })
            .collect();
        let connections: Vec<_> = self
            .moved
            .clone()
            .into_iter()
            .filter_map(|id| self.export_connection(id))
            .collect();
        debug_assert_eq!(
            connections.len(),
            self.moved.len(),
            "consumers and queues must not refer to a connection that is left out"
        );

        HandoffState {
            next_queue_id: shard.next_queue,
            next_consumer_id: shard.clients.next_consumer,
            connections,
            consumers: self.export_consumers(),
            readers: self.export_readers(),
            queues,
            shared_rotations: shard.sessions.shared_rotations(),
            refused_publishes: refused,
        }
    }

    /// Exports the queues and MQTT sessions, in the order of their ids.
    fn export_queues(&mut self) -> Vec<MovedQueue> {
        let table = &self.shard.queues.by_id;
        let mut queues: Vec<_> = table
            .iter_non_dormant()
            .filter(|queue| is_exported(queue))
            .map(|queue| self.export_queue(queue))
            .collect();
        // Dormant sessions are idle and stored in a compact form, so each is expanded for the
        // export.
        let dormant = table.dormant_in_slots(0, usize::MAX);
        queues.extend(dormant.map(|session| self.export_queue(&table.copy_dormant_queue(session))));
        queues.sort_unstable_by_key(|queue| queue.id);
        queues
    }

    fn export_connection(&mut self, id: ConnectionId) -> Option<MovedConnection> {
        let shard = self.shard;
        let clients = &self.shard.clients;
        let open = clients.connections.get(&id)?;
        let channels = open.channels.iter().filter_map(|&channel| {
            let key = ChannelKey {
                connection: id,
                channel,
            };
            Some((channel, self.export_channel(clients.channels.get(&key)?)))
        });
        let client_state = shard.describe_client(id)?;
        let counts = client_state
            .channels
            .into_iter()
            .map(|channel| channel.progress);
        Some(MovedConnection {
            id,
            client: shard.resumable_client_id(id)?,
            channel_open_count: client_state.channels_opened,
            progress: Progress {
                channels: counts.collect(),
            },
            user: open.user.clone(),
            is_impersonator: open.is_impersonator,
            cancel_notify: open.cancel_notify,
            dispatch_count: open.dispatch_count,
            channels: channels.collect(),
        })
    }

    fn export_channel(&mut self, channel: &Channel) -> MovedChannel {
        let (last_confirm, transaction) = match &channel.mode {
            ChannelMode::Plain => (None, None),
            ChannelMode::Confirm { last } => (Some(*last), None),
            ChannelMode::Transaction(transaction) => (None, Some(transaction)),
        };
        let transaction = transaction.map(|open| MovedTransaction {
            publishes: open
                .publishes
                .iter()
                .map(|publish| self.export_publish(publish))
                .collect(),
            settlements: open
                .settlements
                .iter()
                .map(|settlement| (export_delivery(&settlement.delivery), settlement.settlement))
                .collect(),
            bytes: open.bytes,
        });
        let gets = channel.get_timeouts.as_ref();
        MovedChannel {
            last_tag: channel.last_tag,
            prefetch_next: channel.prefetch_next,
            prefetch_channel: channel.prefetch_channel,
            last_confirm,
            transaction,
            reads_streams: channel.reads_streams,
            last_queue: channel.last_queue.clone(),
            reply_consumer: channel
                .reply_consumer
                .as_ref()
                .map(|consumer| (consumer.consumer_tag.clone(), consumer.name.clone())),
            deliveries: channel.deliveries.iter().map(export_delivery).collect(),
            get_timeouts: gets.map_or_default(|gets| gets.timeouts.clone()),
        }
    }

    fn export_publish(&mut self, publish: &RoutedPublish) -> MovedPublish {
        MovedPublish {
            message: self.messages.add(&publish.message),
            persistent: publish.persistent,
            ttl: publish.ttl,
            priority: publish.priority,
            delay: publish.delay_ms,
            targets: publish.targets.clone(),
            sessions: publish
                .sessions
                .iter()
                .map(|target| (target.session, target.options))
                .collect(),
            shared_queues: publish.shared_queues.iter().map(|(id, _)| *id).collect(),
            retain: publish.retain,
            reply_addresses: publish.reply_addresses.clone(),
            unroutable: publish.unroutable,
        }
    }

    fn export_consumers(&self) -> Vec<MovedConsumer> {
        let queues = &self.shard.queues.by_id;
        let consumers = &self.shard.clients.consumers;
        let in_order = queues
            .iter_non_dormant()
            .flat_map(|queue| queue.consumers.iter_all());
        let moved = in_order.filter_map(|recipient| {
            let consumer = consumers.get_by_slot(recipient.slot, recipient.consumer)?;
            let is_moved = self.moved.contains(&consumer.channel.connection);
            is_moved.then(|| MovedConsumer {
                id: recipient.consumer,
                channel: consumer.channel,
                tag: consumer.tag.clone(),
                queue: consumer.queue,
                no_ack: consumer.no_ack,
                exclusive: consumer.exclusive,
                priority: consumer.priority,
                prefetch: consumer.prefetch,
                last_served: consumer.last_served,
                ack_timeout: consumer.ack_timeout.clone(),
                arguments: consumer.arguments.clone(),
            })
        });
        moved.collect()
    }

    /// Lists the stream position (the reader) of each AMQP consumer of a stream. The import drops
    /// the readers whose connections do not move.
    fn export_readers(&self) -> Vec<MovedReader> {
        let mut moved = Vec::new();
        for (stream, readers) in &self.shard.streams.readers {
            for (consumer, reader) in readers {
                if let ReaderProtocol::Consumer { progress, .. } = &reader.protocol {
                    moved.push(MovedReader {
                        stream: *stream,
                        consumer: *consumer,
                        next_offset: reader.cursor.next_offset,
                        delivered: reader.delivered,
                        progress: progress.clone(),
                    });
                }
            }
        }
        moved.sort_unstable_by_key(|reader| reader.consumer);
        moved
    }

    /// Exports a queue with its entries, its pending dead letters and its MQTT session, if it has
    /// one.
    fn export_queue(&mut self, queue: &Queue) -> MovedQueue {
        let session = queue.role.session();
        let client = session.and_then(|session| Some(session.connection?.connection));
        let mut journaled_letters = Vec::new();
        let mut transient_letters = Vec::new();
        if let Some(letters) = &queue.pending_dead_letters {
            let is_unacked =
                |(sequence, _): &(Sequence, DeadLetterReason)| queue.index.is_unacked(*sequence);
            journaled_letters.extend(letters.journaled_entries().filter(is_unacked));
            transient_letters.extend(letters.unjournaled_entries().filter(is_unacked));
        }

        let arrivals = queue.snapshot_arrivals().encode();
        let is_clean_session = session.is_some() && !queue.is_durable();
        MovedQueue {
            id: queue.definition.id,
            ends_with_owner: queue.definition.exclusive || is_clean_session,
            owner: queue.owner.or(client).filter(|id| self.moved.contains(id)),
            next_sequence: queue.next_sequence,
            unused_since: if queue.consumers.has_no_consumers() {
                self.shard.lockout.unused_since(queue)
            } else {
                None
            },
            recovered: queue.index.recovered_watermarks(),
            entries: self.export_entries(queue),
            arrival_times: arrivals.into_iter().map(Into::into).collect(),
            journaled_dead_letters: journaled_letters,
            transient_dead_letters: transient_letters,
            deduplication_keys: transient_deduplication_keys(queue),
            session: session.map(|session| Box::new(MovedSession::from_session(session))),
        }
    }

    /// Exports the entries whose state the journal lacks. Only transient entries include their
    /// message and expiry time.
    fn export_entries(&mut self, queue: &Queue) -> Vec<HandoffEntry> {
        let mut entries = Vec::new();
        let groups = queue.message_groups.as_deref();
        for (loaded, mut placement) in queue.index.handoff_entries() {
            let item = loaded.item;
            if queue.role.is_delay_or_retention_queue() {
                if item.durable {
                    continue;
                }
                // If a full queue has refused a delayed message, the next leader routes that
                // message again, as after a restart.
                placement = Placement::Ready;
            }
            entries.push(HandoffEntry {
                sequence: item.sequence,
                placement,
                redelivered: item.redelivered,
                failed_count: item.failed_count,
                acquired_count: item.acquired_count,
                group: groups.and_then(|groups| match placement {
                    Placement::Ready => None,
                    Placement::Unacked => groups.group_of_unacked(item.sequence),
                    Placement::Delayed(_) => groups.group_of_delayed(item.sequence),
                }),
                message_position: (!item.durable)
                    .then(|| self.messages.export_entry(queue.definition.id, &loaded)),
                expires_at: if item.durable { None } else { item.expires_at },
            });
        }
        entries.sort_by_key(|entry| entry.sequence);
        entries
    }
}

fn export_delivery(delivery: &Delivery) -> MovedDelivery {
    MovedDelivery {
        tag: delivery.tag,
        queue: delivery.queue,
        sequence: delivery.sequence,
        consumer: delivery.consumer.map(|recipient| recipient.consumer),
    }
}

fn transient_deduplication_keys(queue: &Queue) -> Vec<SeenKey> {
    let mut keys = Vec::new();
    if let Some(windows) = &queue.deduplication_windows
        && let Some(rule) = &queue.settings.deduplication
    {
        windows
            .transient
            .snapshot(rule)
            .for_each_key_batch(|batch| keys.extend(batch));
    }
    keys
}
