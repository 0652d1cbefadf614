//! The fast path of a PUBLISH, used if it reaches only sessions and none is at its limit.
//!
//! The message is read in place from the input buffer, both for the journal and for clients that
//! can accept it now. It is copied only if a session must keep it. The result is the same as
//! enqueuing and then delivering it, except that QoS 0 does not wait for the acknowledgements of
//! other messages.
//!
//! Each output waits until a journal index is committed, and the index 0 means that it does not
//! wait. A connection's *credit* is the number of bytes that may still be added to its send buffer.

use std::sync::Arc;

use menzil_model::fact::{Entries, Entry, Extent, Origin, PublishedRef};
use menzil_model::{ConnectionId, Message, Sequence};

use super::{SessionSettings, Sessions};
use crate::api::{Body, Context};
use crate::memory::MessagePool;
use crate::mqtt::{
    CopyContent, DeliveryFlags, SessionConnection, SessionTarget, SubscriptionIds, TopicDelivery,
    TopicPublish, TopicRoute, Verdict,
};
use crate::publish_rules as rules;
use crate::queue::{DormantSession, Queue, QueueItem, StoredQueue};
use crate::shard::Shard;
use crate::shard::clients::Clients;
use crate::shard::queues::Queues;

/// The packet identifier that is passed for a QoS 0 delivery, which has none.
pub(super) const NO_PACKET_ID: u16 = 0;

/// What the fast path does with a PUBLISH for one session.
#[derive(Clone, Copy, Debug)]
pub(super) enum FastPathAction {
    /// Deliver the message with QoS 0 and keep nothing.
    Deliver(SessionConnection),
    /// Deliver the message and keep its entry as unacknowledged.
    DeliverUnacked(SessionConnection, Entry),
    /// Add the message to the session's queue.
    Enqueue(Entry),
    /// Drop the message, because it has QoS 0 and the client is offline.
    Drop,
}

impl FastPathAction {
    fn is_transient_entry(&self) -> bool {
        matches!(self, Self::DeliverUnacked(_, entry) | Self::Enqueue(entry) if !entry.durable)
    }
}

/// A PUBLISH on the fast path.
struct FastPathPublish<'a> {
    /// The encoded MQTT metadata of the message, including its topic and properties.
    notes: &'a [u8],
    body: &'a [u8],
    /// The message's journal location; the index is 0 if the message is not written to the journal.
    origin: Origin,
    /// A copy of the message outside the input buffer, made when the first session must keep it.
    message: Option<Arc<Message>>,
}

/// A PUBLISH that is sent to clients without being enqueued.
pub(super) struct DirectPublish<'a> {
    pub(super) publish: &'a TopicPublish<'a>,
    pub(super) route: &'a TopicRoute,
    /// The journal index whose commit the deliveries wait for.
    pub(super) commit_index: u64,
}

impl Shard {
    /// Publishes on the fast path and acknowledges. Returns false, having changed nothing, if the
    /// general path is needed.
    pub(super) fn try_publish_on_mqtt_fast_path(
        &mut self,
        cx: &mut Context<'_>,
        publisher: ConnectionId,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
    ) -> bool {
        let Self {
            sessions,
            queues,
            clients,
            settings,
            ..
        } = self;
        let body = match publish.payload {
            Body::Whole(body) if body.len() <= settings.chunk_bytes => body,
            Body::Whole(_) | Body::Parts(_) => return false,
        };

        if needs_general_path(publish, route)
            || rules::must_share_body(body.len() as u64, route.sessions.len())
        {
            return false;
        }

        // The list of actions ends early at a session that is at its limit.
        let mut actions = std::mem::take(&mut sessions.fast_path_actions);
        actions.clear();
        actions.extend(route.sessions.iter().map_while(|target| {
            queues.choose_fast_path_action(clients, &settings.sessions, cx.now, publish, target)
        }));

        let mut incoming = FastPathPublish {
            notes: &route.notes,
            body,
            origin: Origin::default(),
            message: None,
        };
        // A message that every session drops is left to the general path too.
        let mut is_accepted = actions.len() == route.sessions.len()
            && actions
                .iter()
                .any(|action| !matches!(action, FastPathAction::Drop));
        if is_accepted && route.has_durable_recipient {
            is_accepted = queues.journal_mqtt_fast_publish(cx, &mut incoming, &actions);
        }
        if !is_accepted {
            sessions.fast_path_actions = actions;
            return false;
        }

        queues.counters.routed += 1;
        // The 0 says that the message is not a duplicate, so there is no original to wait for.
        let confirm_after = rules::confirm_commit_index(incoming.origin.index, 0);
        queues.send_puback_or_pubrec(cx, publisher, publish, Verdict::Accepted, confirm_after);
        if queues.is_replicated && !queues.has_transient_messages {
            queues.has_transient_messages = actions.iter().any(FastPathAction::is_transient_entry);
        }

        self.run_fast_path_actions(cx, publish, route, &mut incoming, &actions);
        self.sessions.fast_path_actions = actions;
        true
    }

    /// Delivers, enqueues or drops the message for each session of the route.
    #[inline]
    fn run_fast_path_actions(
        &mut self,
        cx: &mut Context<'_>,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
        incoming: &mut FastPathPublish<'_>,
        actions: &[FastPathAction],
    ) {
        let Self {
            sessions,
            queues,
            clients,
            ..
        } = self;
        // The 0 says that no separate journal record has to mark the message as delivered.
        let direct = DirectPublish {
            publish,
            route,
            commit_index: rules::delivery_commit_index(
                incoming.origin.index,
                0,
                queues.is_replicated,
            ),
        };
        for (target, action) in route.sessions.iter().zip(actions) {
            match action {
                FastPathAction::Deliver(client) => {
                    queues.deliver_publish_directly(
                        clients,
                        cx,
                        &direct,
                        target,
                        client,
                        NO_PACKET_ID,
                    );
                }
                FastPathAction::DeliverUnacked(client, entry) => {
                    let packet_id = queues.add_unacked_to_session(incoming, target, entry);
                    queues
                        .deliver_publish_directly(clients, cx, &direct, target, client, packet_id);
                }
                FastPathAction::Enqueue(entry) => {
                    sessions.enqueue_in_session(queues, cx.now, incoming, target, entry);
                }
                FastPathAction::Drop => queues.count_qos0_dropped_offline(target.session_ref()),
            }
        }
    }
}

impl Sessions {
    /// Adds a ready entry to a session's queue.
    fn enqueue_in_session(
        &mut self,
        queues: &mut Queues,
        now: u64,
        incoming: &mut FastPathPublish<'_>,
        target: &SessionTarget,
        entry: &Entry,
    ) {
        let mut item = QueueItem::from_entry(entry, incoming.origin, incoming.message_sizes());
        if let Some(session) = queues
            .by_id
            .offline_dormant_mut(target.slot, target.session)
            && session.stays_dormant_with(entry, now)
            && session.append(&item, queues.arrival_second)
        {
            return;
        }
        let Some(queue) = queues.by_id.get_by_slot_mut(target.slot, target.session) else {
            return;
        };
        if queues.is_replicated {
            queue.keep_transient_entry_decoded(&mut item);
        }

        if DeliveryFlags::from_sequence(item.sequence).qos == 0 {
            self.qos0.add(queue, item.sequence, item.extent.total_bytes);
        }
        self.detached.count_entry(queue, item.extent.total_bytes);
        let has_backlog = queue.index.ready_count() > 0;
        queue.record_arrival(queues.arrival_second);
        queue.advance_sequence_past(item.sequence);
        queue.counters.entered += 1;
        let memory_limit = queues.content_memory.memory_limit_for_entry(
            queue,
            &item,
            queue.has_consumer_or_mqtt_client(),
        );
        queue
            .index
            .insert_with_lazy_message(item, memory_limit, || {
                Some(incoming.shared_message(&mut queues.message_pool))
            });
        if let Some(session) = queue.role.session_mut() {
            session.record_enqueued_message(item.sequence);
        }

        // An entry behind a backlog cannot be delivered yet, so the queue needs to be scheduled
        // only if its expiry timer must change.
        if has_backlog
            && item
                .expires_at
                .is_none_or(|expires_at| queue.timer_covers_expiry(now, expires_at))
        {
            queues.update_message_memory_usage(target.session, target.slot);
        } else {
            queues.schedule_queue_at_slot(target.session, target.slot);
        }
    }
}

impl Queues {
    /// Splits a route's MQTT sessions in two: those to which a QoS 0 PUBLISH is sent at once, ahead
    /// of their queued messages, and the others.
    pub(super) fn partition_immediate_recipients(
        &self,
        clients: &Clients,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
    ) -> (Vec<(SessionTarget, SessionConnection)>, Vec<SessionTarget>) {
        let mut immediate = Vec::new();
        let mut others = Vec::with_capacity(route.sessions.len());
        for target in &route.sessions {
            // The client of a dormant session is offline, or has no queued messages.
            let queue = self.by_id.get_non_dormant(target.slot, target.session);
            let flags = delivery_flags_for(publish, target);
            match queue.and_then(|queue| clients.connection_for_immediate_qos0(queue, flags)) {
                Some(client) => immediate.push((*target, client)),
                None => others.push(*target),
            }
        }
        (immediate, others)
    }

    /// Decides what to do with a PUBLISH for one session; `None` if the session is at its limit.
    #[inline]
    fn choose_fast_path_action(
        &self,
        clients: &Clients,
        settings: &SessionSettings,
        now: u64,
        publish: &TopicPublish<'_>,
        target: &SessionTarget,
    ) -> Option<FastPathAction> {
        let queue = match self.by_id.get_stored(target.slot, target.session)? {
            StoredQueue::Queue(queue) => queue,
            StoredQueue::Offline(session) => {
                return action_for_dormant_session(session, settings, now, publish, target);
            }
        };
        let flags = delivery_flags_for(publish, target);
        // The fast path adds only one entry, so no other entry is pending.
        let pending_count = 0;
        let sequence_with = |flags: DeliveryFlags| {
            queue.sequence_for_new_message(flags.to_bits(), now, pending_count)
        };
        let recipient = clients.connection_ready_for_delivery(queue, sequence_with(flags));
        // The argument `true` says that the message is written to the journal if any entry needs
        // that.
        let entry_with = |flags: DeliveryFlags| Entry {
            queue: target.session,
            sequence: sequence_with(flags),
            expires_at: queue.expires_at(now, publish.ttl()),
            durable: rules::is_session_entry_durable(true, flags.qos, queue.is_durable()),
        };
        match recipient.or_else(|| clients.connection_for_immediate_qos0(queue, flags)) {
            Some(client) if flags.qos == 0 => Some(FastPathAction::Deliver(client)),
            Some(client) => {
                let entry = entry_with(DeliveryFlags {
                    was_sent_on_arrival: true,
                    ..flags
                });
                Some(FastPathAction::DeliverUnacked(client, entry))
            }
            None => {
                let is_connected = queue.has_consumer_or_mqtt_client();
                if rules::drops_while_offline(flags.qos, is_connected, settings.queue_qos0) {
                    Some(FastPathAction::Drop)
                } else if rules::exceeds_limit(
                    queue,
                    rules::PendingTotals::NONE,
                    publish.total_bytes(),
                ) {
                    None
                } else {
                    Some(FastPathAction::Enqueue(entry_with(flags)))
                }
            }
        }
    }

    /// Writes the message to the journal if any entry is durable. Returns false on a full disk.
    fn journal_mqtt_fast_publish(
        &mut self,
        cx: &mut Context<'_>,
        incoming: &mut FastPathPublish<'_>,
        actions: &[FastPathAction],
    ) -> bool {
        let entry = |action: &FastPathAction| match action {
            FastPathAction::DeliverUnacked(_, entry) | FastPathAction::Enqueue(entry) => {
                Some(*entry)
            }
            FastPathAction::Deliver(_) | FastPathAction::Drop => None,
        };
        let entries: Entries = actions.iter().filter_map(entry).collect();
        if !rules::is_journaled(&entries) {
            return true;
        }

        // The message reaches no AMQP queue, so its AMQP fields stay empty.
        let published = PublishedRef {
            exchange: &[],
            routing_key: &[],
            properties: &[],
            notes: incoming.notes,
            body: incoming.body,
            extent: incoming.message_sizes(),
            entries: &entries,
        };
        let is_written = true;
        if !rules::fits_on_disk(cx.log, is_written, published.extent.total_bytes) {
            return false;
        }

        // The PUBACK also guarantees that the client's earlier acknowledgements are on disk, so
        // those are written before the message.
        let is_confirmed = true;
        rules::flush_settlements(&mut self.settle_batch, cx.log, is_confirmed);
        let references = u32::try_from(entries.len()).unwrap_or(u32::MAX);
        incoming.origin.index = cx.log.append_published(&published, references);
        true
    }

    /// Adds an unacknowledged entry to a session's queue, for a message that is delivered at once.
    /// Returns its packet identifier.
    #[inline]
    fn add_unacked_to_session(
        &mut self,
        incoming: &mut FastPathPublish<'_>,
        target: &SessionTarget,
        entry: &Entry,
    ) -> u16 {
        let Some(queue) = self.by_id.get_by_slot_mut(target.slot, target.session) else {
            return NO_PACKET_ID;
        };
        let item = QueueItem::from_entry(entry, incoming.origin, incoming.message_sizes());
        let message = (!item.is_on_disk()).then(|| incoming.shared_message(&mut self.message_pool));
        queue.record_arrival(self.arrival_second);
        queue.advance_sequence_past(item.sequence);
        queue.memory.mark_recently_used();
        queue.index.insert_unacked(item, message);
        let Some(session) = queue.role.session_mut() else {
            return NO_PACKET_ID;
        };
        let is_released = false;
        let in_flight = &mut session.in_flight;
        let packet_id = in_flight.record_sent(item.sequence, item.extent.total_bytes, is_released);
        if queue.memory.is_usage_stale(&queue.index) {
            self.update_message_memory_usage(target.session, target.slot);
        }
        packet_id
    }

    /// Sends a PUBLISH to a session's client without enqueuing it.
    #[inline]
    pub(super) fn deliver_publish_directly(
        &mut self,
        clients: &mut Clients,
        cx: &mut Context<'_>,
        direct: &DirectPublish<'_>,
        target: &SessionTarget,
        client: &SessionConnection,
        packet_id: u16,
    ) {
        let publish = direct.publish;
        let Some(queue) = self.by_id.get_by_slot_mut(target.slot, target.session) else {
            return;
        };
        let flags = delivery_flags_for(publish, target);
        queue.counters.entered += 1;
        queue.counters.delivered += 1;
        self.counters.delivered += 1;
        if flags.qos == 0 {
            queue.counters.acknowledged += 1;
            self.counters.manners.no_ack += 1;
            self.counters.acknowledged += 1;
        }

        let ids = match queue.role.session().map(|session| &session.subscriptions) {
            Some(subscriptions) if subscriptions.has_subscription_ids() => {
                subscriptions.ids_matching_topic(publish.topic)
            }
            Some(_) | None => SubscriptionIds::new(),
        };
        let copy = TopicDelivery {
            to: client.connection,
            after: direct.commit_index,
            packet_id,
            qos: flags.qos,
            dup: false,
            retain: flags.retain,
            ids: &ids,
            expiry: publish.expiry,
            content: CopyContent::Passing {
                publish,
                envelope: direct.route.number,
            },
        };
        cx.effects.deliver_copy(&copy);
        if let Some(connection) = clients
            .connections
            .get_by_slot_mut(client.slot, client.connection)
        {
            connection.spend_flow_credit(copy.credit_bytes());
        }
    }
}

impl Clients {
    /// Returns the session's connection if no entry is ready and the client can accept an entry
    /// with this sequence now.
    #[inline]
    pub(super) fn connection_ready_for_delivery(
        &self,
        queue: &Queue,
        sequence: Sequence,
    ) -> Option<SessionConnection> {
        let session = queue.role.session()?;
        session.connection.filter(|client| {
            queue.index.ready_count() == 0
                && self.session_has_credit(client)
                && (DeliveryFlags::from_sequence(sequence).qos == 0
                    || session.can_send_entry(client, sequence))
        })
    }

    /// Returns the session's connection if a QoS 0 message may overtake entries that wait only for
    /// acknowledgements. Receive Maximum does not count QoS 0 (MQTT 5.0 §4.9).
    fn connection_for_immediate_qos0(
        &self,
        queue: &Queue,
        flags: DeliveryFlags,
    ) -> Option<SessionConnection> {
        if flags.qos > 0 {
            return None;
        }
        let session = queue.role.session()?;
        let head = queue.index.head()?.sequence;
        session.connection.filter(|client| {
            // The barrier is the last queued entry that a QoS 0 message must not overtake.
            head > session.qos0_barrier
                && session.is_in_flight_limit_reached(client)
                && self.session_has_credit(client)
        })
    }

    #[inline]
    pub(super) fn session_has_credit(&self, client: &SessionConnection) -> bool {
        let connection = self.connections.get_by_slot(client.slot, client.connection);
        connection.is_some_and(|connection| connection.delivery_credit() > 0)
    }
}

impl FastPathPublish<'_> {
    fn message_sizes(&self) -> Extent {
        Extent {
            body_bytes: self.body.len() as u64,
            total_bytes: (self.notes.len() + self.body.len()) as u64,
            ..Extent::default()
        }
    }

    fn shared_message(&mut self, pool: &mut MessagePool) -> Arc<Message> {
        let message = self
            .message
            .get_or_insert_with(|| pool.build_mqtt_message(self.notes, self.body));
        Arc::clone(message)
    }
}

#[inline]
fn needs_general_path(publish: &TopicPublish<'_>, route: &TopicRoute) -> bool {
    let reaches_only_sessions = route.queues.is_empty() && route.shared_queues.is_empty();
    // A retained message, and the packet identifier of a stored QoS 2 message, need journal
    // facts that only the general path writes.
    let needs_other_facts = publish.retain || (publish.qos == 2 && route.has_durable_recipient);
    !reaches_only_sessions || needs_other_facts
}

/// Decides what to do with a PUBLISH for an offline session that is dormant; `None` if the general
/// path must decide.
fn action_for_dormant_session(
    session: &DormantSession,
    settings: &SessionSettings,
    now: u64,
    publish: &TopicPublish<'_>,
    target: &SessionTarget,
) -> Option<FastPathAction> {
    let flags = delivery_flags_for(publish, target);
    let is_connected = false;
    if rules::drops_while_offline(flags.qos, is_connected, settings.queue_qos0) {
        return Some(FastPathAction::Drop);
    }
    session
        .new_durable_entry(flags, now, publish.ttl(), 0, publish.total_bytes())
        .map(FastPathAction::Enqueue)
}

/// Returns the QoS and flags with which a session receives a PUBLISH.
fn delivery_flags_for(publish: &TopicPublish<'_>, target: &SessionTarget) -> DeliveryFlags {
    DeliveryFlags {
        qos: publish.qos.min(target.options.qos()),
        retain: publish.retain && target.options.retain_as_published(),
        was_sent_on_arrival: false,
        shared: false,
    }
}
