//! Delivery from a session's queue to its client.
//!
//! A message in the queue is an *entry*, and its *sequence* is its position, whose low bits hold
//! the QoS and the delivery flags. A connection's *credit* is the number of bytes that may still be
//! added to its send buffer. Each output names a journal index, `after`, and is held until that
//! index is committed.
//!
//! A QoS 2 entry is *released* once the client has sent PUBREC for it. A *delivery record* is a
//! journal record which marks entries as possibly delivered, so that they are flagged as duplicates
//! after a crash.

use std::sync::Arc;

use menzil_model::fact::{RemovalReason, SessionChange};
use menzil_model::{ConnectionId, Fact, Message, QueueId, Sequence};

use super::qos0::is_droppable_qos0;
use super::{NO_WAIT, Sessions};
use crate::api::{Context, DELIVERY_OVERHEAD_BYTES};
use crate::memory::SlotIndex;
use crate::mqtt::{
    CopyContent, DeliveryFlags, Session, SessionConnection, SessionOutput, SubscriptionIds,
    TopicDelivery, TopicNotes,
};
use crate::queue::{MessageLoadState, Queue, QueueItem, SettleContext};
use crate::shard::clients::{Clients, Connection};
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::{QueueRef, Queues};
use crate::shard::{DiscardReason, Shard};

/// The most entries that one journal record marks as being delivered.
const DELIVERING_ENTRIES_MAX: usize = 256;

/// Why the first entry (the head) of a session's queue cannot be delivered right away.
pub(super) enum SessionStopReason {
    /// No message is available, or the client cannot accept more.
    NothingToDeliver,
    /// The first entry of the queue has expired.
    Expired,
    /// The first entry was queued for a subscription that the client may no longer read.
    Revoked,
    /// The journal must first record that entries below this sequence are being delivered.
    NeedsDeliveryRecord(Sequence),
    /// The first entry, which has this sequence, would get a packet identifier that is still in
    /// use. That identifier must be skipped.
    PacketIdInUse(Sequence),
    /// The first entry's message must be read from disk before delivery can continue.
    NeedsDiskRead,
    /// A disk read of later messages must be started. Delivery does not wait for it.
    NeedsReadAhead,
}

/// An entry that is about to be sent to a session's client.
#[derive(Clone, Copy)]
struct SessionDelivery<'a> {
    item: &'a QueueItem,
    packet_id: u16,
    /// The journal index whose commit the delivery waits for.
    after: u64,
    /// The subscription identifier, if the entry comes from a shared subscription that has one.
    shared_subscription_id: Option<u32>,
}

impl Shard {
    /// Delivers from a session's queue until it is empty, the client cannot accept more, or the
    /// next message is not in memory.
    pub(crate) fn dispatch_session(&mut self, cx: &mut Context<'_>, id: QueueId, slot: SlotIndex) {
        let session_ref = QueueRef { id, slot };
        let session = self.queues.session(session_ref);
        let Some(client) = session.and_then(|session| session.connection) else {
            return;
        };

        // Shared subscriptions are served first, so that they do not wait behind a long backlog.
        self.serve_next_shared_subscription(cx, &client, session_ref);
        loop {
            match self
                .queues
                .session_stop_reason(&self.clients, cx.now, &client, session_ref)
            {
                Some(SessionStopReason::NothingToDeliver) => {
                    self.enqueue_more_retained_messages(cx, session_ref);
                    break;
                }
                Some(SessionStopReason::Expired) => {
                    if !self.expire_due_entries(cx, id) {
                        return;
                    }
                }
                Some(SessionStopReason::Revoked) => {
                    self.sessions.discard_unauthorized_head(
                        &mut self.queues,
                        &mut self.monitoring,
                        session_ref,
                    );
                }
                Some(SessionStopReason::NeedsDeliveryRecord(below)) => {
                    let write_to_journal = true;
                    self.journal_and_apply(
                        cx,
                        Fact::Delivering { queue: id, below },
                        write_to_journal,
                    );
                }
                Some(SessionStopReason::PacketIdInUse(head)) => {
                    self.skip_packet_ids_in_use(cx, session_ref, head);
                }
                Some(SessionStopReason::NeedsReadAhead) => self.queues.fetch_next_messages(cx, id),
                Some(SessionStopReason::NeedsDiskRead) => {
                    self.queues.fetch_next_messages(cx, id);
                    break;
                }
                None => self.deliver_entry(cx, &client, session_ref, None),
            }
        }

        if self.sessions.marks.is_any_pending() {
            self.send_retained_mark(cx, client.connection, session_ref);
        }
        self.sessions.schedule_shared_subscriptions(
            &mut self.queues,
            &self.clients,
            &self.settings.sessions,
            cx.now,
            session_ref,
        );
    }

    #[cold]
    fn skip_packet_ids_in_use(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        head: Sequence,
    ) {
        let Some(session) = self.queues.session(session_ref) else {
            return;
        };
        let shifts = session.in_flight.offsets_for_free_packet_id(head);
        let fact = Fact::Session {
            session: session_ref.id,
            change: SessionChange::Renumbered { shifts },
        };
        self.journal_and_apply(cx, fact, self.queues.is_session_durable(session_ref));
    }

    /// Delivers the first entry of a session's queue or, if `early_entry` is set, that entry out of
    /// order. The message must be in memory.
    pub(super) fn deliver_entry(
        &mut self,
        cx: &mut Context<'_>,
        client: &SessionConnection,
        session_ref: QueueRef,
        early_entry: Option<Sequence>,
    ) {
        let Some(sequence) = early_entry.or_else(|| self.queues.head_sequence(session_ref)) else {
            return;
        };
        if self.monitoring.has_recorder() {
            self.record_session_delivery(client.connection, session_ref.id, sequence);
        }

        let mut shared_subscription_id = None;
        let mut removal_index = 0;
        if DeliveryFlags::from_sequence(sequence).shared {
            shared_subscription_id = self.queues.shared_subscription_id(session_ref, sequence);
            removal_index = self.remove_from_shared_queue(cx, session_ref, sequence);
        }

        let Some(queue) = self.queues.by_id.get_by_ref_mut(session_ref) else {
            return;
        };
        let session = queue.role.session();
        let is_released =
            session.is_some_and(|session| session.awaiting_pubcomp.contains(&sequence));
        let Some((item, content)) = take_entry(queue, early_entry) else {
            return;
        };

        queue.count_delivery(&item, &mut self.queues.counters);
        let flags = DeliveryFlags::from_sequence(item.sequence);
        if flags.qos == 0 {
            // QoS 0 counts as a delivery that needs no acknowledgement.
            self.queues.counters.manners.no_ack += 1;
        }

        let mut delivery = SessionDelivery {
            item: &item,
            packet_id: 0,
            after: removal_index,
            shared_subscription_id,
        };
        delivery.record_in_queue(queue, is_released);

        if is_released {
            resend_pubrel(cx, client.connection, delivery.packet_id);
        } else {
            self.clients
                .send_entry(cx, client, queue, delivery, content.as_ref());
        }

        self.queues.message_pool.recycle(content);
        if flags.qos == 0 {
            self.sessions
                .settle_without_ack(&mut self.queues, session_ref, &item);
        }
    }
}

impl SessionDelivery<'_> {
    /// Records the delivery in the session's queue. Sets its packet identifier, and raises `after`
    /// to cover the journal records that it depends on.
    #[inline]
    fn record_in_queue(&mut self, queue: &mut Queue, is_released: bool) {
        let item = self.item;
        let flags = DeliveryFlags::from_sequence(item.sequence);
        let commit_index = if uses_delivery_record(item, flags) {
            queue.record_delivery(item)
        } else {
            queue.commit_wait.commit_index_for_delivery(item)
        };
        self.after = self.after.max(commit_index);

        // A durable QoS 2 delivery waits for the commit of its message: if a crash lost the record,
        // another message would get the same packet identifier and the client would treat it as a
        // duplicate.
        if flags.qos == 2 && item.durable {
            self.after = self.after.max(item.origin.index);
        }

        if let Some(session) = queue.role.session_mut()
            && flags.qos > 0
        {
            let in_flight = &mut session.in_flight;
            self.packet_id =
                in_flight.record_sent(item.sequence, item.extent.total_bytes, is_released);
            self.after = self.after.max(in_flight.journal_index_to_await());
        }
    }
}

impl Clients {
    /// Sends an entry's message, and spends the connection's credit. If `content` is `None`, the
    /// message is taken from the queue's unacknowledged entries.
    #[inline]
    fn send_entry(
        &mut self,
        cx: &mut Context<'_>,
        client: &SessionConnection,
        queue: &Queue,
        delivery: SessionDelivery<'_>,
        content: Option<&Arc<Message>>,
    ) {
        let unacked = || queue.index.unacked_message(delivery.item.sequence);
        let Some(message) = content.or_else(unacked) else {
            return;
        };
        let bytes = send_publish(cx, queue, client.connection, delivery, message);
        if let Some(connection) = self
            .connections
            .get_by_slot_mut(client.slot, client.connection)
        {
            connection.spend_flow_credit(bytes);
        }
    }
}

impl Queues {
    #[inline]
    fn head_sequence(&self, session_ref: QueueRef) -> Option<Sequence> {
        let queue = self.by_id.get_by_ref(session_ref)?;
        Some(queue.index.head()?.sequence)
    }

    /// Returns why the first entry of a session's queue cannot be delivered, or `None` if it can.
    pub(super) fn session_stop_reason(
        &self,
        clients: &Clients,
        now: u64,
        client: &SessionConnection,
        session_ref: QueueRef,
    ) -> Option<SessionStopReason> {
        let queue = self.by_id.get_by_ref(session_ref)?;
        let session = queue.role.session()?;
        let Some((head, load_state)) = queue.index.head_with_load_state() else {
            return Some(SessionStopReason::NothingToDeliver);
        };
        let connection = clients
            .connections
            .get_by_slot(client.slot, client.connection);
        let credit = connection.map_or(0, Connection::delivery_credit);
        if credit <= 0 {
            return Some(SessionStopReason::NothingToDeliver);
        }

        let flags = DeliveryFlags::from_sequence(head.sequence);
        if flags.qos > 0 && !session.can_send_entry(client, head.sequence) {
            return Some(in_flight_stop_reason(queue, session, client, head));
        }

        if session.awaiting_pubcomp.contains(&head.sequence) {
            // Only a PUBREL is sent, so the message is not needed.
            return None;
        }
        let expiry = queue.index.expiry_of(head);
        if expiry.is_some_and(|expires_at| expires_at < now) {
            return Some(SessionStopReason::Expired);
        }

        match load_state {
            MessageLoadState::InMemory if queue.index.needs_read_ahead() => {
                Some(SessionStopReason::NeedsReadAhead)
            }
            MessageLoadState::InMemory
                if head.sequence < session.revoked_below && is_head_unauthorized(queue) =>
            {
                Some(unauthorized_stop_reason(session))
            }
            MessageLoadState::InMemory => {
                let needs_record = uses_delivery_record(head, flags)
                    && queue
                        .watermarks
                        .next_watermark_to_journal(head.sequence)
                        .is_some();
                if !needs_record {
                    return None;
                }
                let end = end_of_deliverable_sequences(queue, client, credit, self.is_replicated);
                Some(SessionStopReason::NeedsDeliveryRecord(end))
            }
            MessageLoadState::OnDisk => Some(SessionStopReason::NeedsDiskRead),
            MessageLoadState::Loading => Some(SessionStopReason::NothingToDeliver),
        }
    }
}

impl Sessions {
    #[cold]
    fn discard_unauthorized_head(
        &mut self,
        queues: &mut Queues,
        monitoring: &mut Monitoring,
        session_ref: QueueRef,
    ) {
        let queue = queues.by_id.get_by_ref_mut(session_ref);
        if let Some((item, _)) = queue.and_then(|queue| queue.index.take_head()) {
            self.settle_without_ack(queues, session_ref, &item);
            monitoring.record_discard(queues, session_ref.id, DiscardReason::Revoked, 1);
            if let Some(recorder) = monitoring.recorder_mut() {
                let sequence = item.sequence.0;
                recorder.record_drop(
                    session_ref.id,
                    sequence..=sequence,
                    "the permission was revoked",
                );
            }
        }
    }

    /// Settles an entry that needs no acknowledgement, such as one sent with QoS 0.
    fn settle_without_ack(&mut self, queues: &mut Queues, session_ref: QueueRef, item: &QueueItem) {
        let is_qos0_group = false;
        if is_droppable_qos0(item, is_qos0_group) {
            self.qos0.remove(session_ref.id, item);
        }
        let sequence = item.sequence;
        let Some(queue) = queues.by_id.get_by_ref_mut(session_ref) else {
            return;
        };
        let mut settle_context = SettleContext {
            releases: &mut queues.pending_releases,
            pool: &mut queues.message_pool,
            settle_batch: &mut queues.settle_batch,
        };
        if queue.auto_acknowledge(sequence, &mut settle_context) {
            queues.counters.acknowledged += 1;
        }
        if DeliveryFlags::from_sequence(sequence).shared {
            queues.settle_shared_entry(session_ref.id, sequence, RemovalReason::Acknowledged);
        }
    }
}

/// Whether a journal record must mark the entry as delivered before it is sent.
#[inline]
fn uses_delivery_record(item: &QueueItem, flags: DeliveryFlags) -> bool {
    item.durable && flags.qos > 0 && !flags.was_sent_on_arrival
}

/// Decides whether an entry that cannot be put in flight waits or gets another packet identifier.
#[inline]
fn in_flight_stop_reason(
    queue: &Queue,
    session: &Session,
    client: &SessionConnection,
    head: &QueueItem,
) -> SessionStopReason {
    // A message that the client may have seen on an earlier connection keeps its packet
    // identifier. Such a message is recognized by being exempt from expiry.
    let must_wait = session.is_in_flight_limit_reached(client)
        || (queue.is_durable() && queue.index.is_exempt_from_expiry(head))
        || session.in_flight.has_message_after(head.sequence);
    if must_wait {
        SessionStopReason::NothingToDeliver
    } else {
        SessionStopReason::PacketIdInUse(head.sequence)
    }
}

/// Decides whether a message that the client may no longer read is discarded or stops delivery.
fn unauthorized_stop_reason(session: &Session) -> SessionStopReason {
    // A forbidden message is discarded only to let permitted ones pass. If the session has no
    // permitted filter, its messages are kept. That happens, for example, when its user loses the
    // permissions on the session's queue or exchange.
    if !session.defers_discards && session.subscriptions.has_permitted_filter() {
        SessionStopReason::Revoked
    } else {
        SessionStopReason::NothingToDeliver
    }
}

/// Whether the first entry of a session's queue must not be delivered, because the client may no
/// longer read its subscription. False for entries of shared subscriptions, which are returned to
/// the shared queue instead.
#[cold]
fn is_head_unauthorized(queue: &Queue) -> bool {
    if let Some(head) = queue.index.head()
        && !DeliveryFlags::from_sequence(head.sequence).shared
        && let Some(message) = queue.index.head_message()
        && let Some(notes) = TopicNotes::read(message.notes())
        && let Some(session) = queue.role.session()
    {
        session.subscriptions.matches_only_forbidden(notes.topic)
    } else {
        false
    }
}

/// Takes `early_entry` for delivery, or the first entry of the queue if that is `None`.
#[inline]
fn take_entry(
    queue: &mut Queue,
    early_entry: Option<Sequence>,
) -> Option<(QueueItem, Option<Arc<Message>>)> {
    match early_entry {
        None => queue.index.take_head(),
        Some(sequence) => queue.index.take_for_delivery(sequence),
    }
}

/// Repeats the PUBREL of an entry for which the client has already sent PUBREC.
fn resend_pubrel(cx: &mut Context<'_>, to: ConnectionId, packet_id: u16) {
    let output = SessionOutput::Release {
        packet_id,
        is_known: true,
    };
    cx.send_to_mqtt_client(to, NO_WAIT, output);
}

/// Sends an entry's message. Returns the connection credit that it uses, in bytes.
fn send_publish(
    cx: &mut Context<'_>,
    queue: &Queue,
    to: ConnectionId,
    delivery: SessionDelivery<'_>,
    message: &Arc<Message>,
) -> u64 {
    let SessionDelivery {
        item,
        packet_id,
        after,
        shared_subscription_id,
    } = delivery;
    let flags = DeliveryFlags::from_sequence(item.sequence);
    let ids = match queue.role.session() {
        Some(_) if flags.shared => shared_subscription_id.into_iter().collect(),
        Some(session) if session.subscriptions.has_subscription_ids() || flags.retain => {
            let notes = TopicNotes::read(message.notes()).unwrap_or_default();
            session.subscription_ids_for(item.sequence, notes.topic)
        }
        Some(_) | None => SubscriptionIds::new(),
    };
    let copy = TopicDelivery {
        to,
        after,
        packet_id,
        qos: flags.qos,
        dup: flags.qos > 0 && item.redelivered,
        retain: flags.retain,
        ids: &ids,
        expiry: item
            .expires_at
            .map(|expires_at| seconds_until_expiry(expires_at, cx.now)),
        content: CopyContent::Stored(message),
    };
    cx.effects.deliver_copy(&copy);
    copy.credit_bytes()
}

/// Returns the remaining message expiry interval, rounded up to seconds (MQTT-3.3.2-6).
pub(super) fn seconds_until_expiry(expires_at: u64, now: u64) -> u32 {
    let left = expires_at.saturating_sub(now).div_ceil(1000);
    u32::try_from(left).unwrap_or(u32::MAX)
}

/// Returns the sequence after the last entry that can be delivered now, so that one journal record
/// marks exactly those entries as delivered.
///
/// If a client has a packet identifier in flight that matches a marked entry, a new leader assumes
/// that the client has received that entry. So a replicated shard marks no entry whose identifier
/// belongs to another message.
fn end_of_deliverable_sequences(
    queue: &Queue,
    client: &SessionConnection,
    mut credit: i64,
    is_replicated: bool,
) -> Sequence {
    let session = queue.role.session();
    let in_flight_count = session.map_or(0, |session| session.in_flight.len());
    let mut free_in_flight = usize::from(client.in_flight_max).saturating_sub(in_flight_count);
    let mut in_flight_bytes = session.map_or(0, |session| session.in_flight.total_bytes());
    let mut last = queue.index.head().map(|head| head.sequence);
    for item in queue
        .index
        .next_items_in_memory()
        .take(DELIVERING_ENTRIES_MAX)
    {
        let needs_acknowledgement = DeliveryFlags::from_sequence(item.sequence).qos > 0;
        let is_full = free_in_flight == 0 || in_flight_bytes >= u64::from(client.bytes_max);
        let is_id_in_use =
            || session.is_some_and(|session| session.in_flight.is_packet_id_in_use(item.sequence));
        if credit <= 0 {
            break;
        }
        if needs_acknowledgement {
            if is_full || (is_replicated && is_id_in_use()) {
                break;
            }
            free_in_flight -= 1;
            in_flight_bytes += item.extent.total_bytes;
        }
        let bytes = item.extent.total_bytes + DELIVERY_OVERHEAD_BYTES;
        credit = credit.saturating_sub(i64::try_from(bytes).unwrap_or(i64::MAX));
        // Only durable entries are marked as delivered: after a crash, a new entry can reuse the
        // sequence of one that was not in the journal.
        if item.durable {
            last = last.max(Some(item.sequence));
        }
    }
    last.map_or(Sequence(0), |last| Sequence(last.0 + 1))
}
