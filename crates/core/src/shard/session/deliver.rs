//! Delivery from a session's queue to its client.

use std::sync::Arc;

use menzil_model::fact::{SessionChange, Why};
use menzil_model::{ConnectionId, Fact, Message, QueueId, Sequence};

use super::super::clients::{Clients, Connection};
use super::super::queues::Queues;
use super::super::{DiscardReason, Shard};
use super::Sessions;
use super::qos0::is_droppable_qos0;
use crate::api::{Context, DELIVERY_OVERHEAD_BYTES};
use crate::memory::SlotIndex;
use crate::mqtt::{
    Copy, CopyContent, DeliveryFlags, SessionConnection, SessionOutput, SubscriptionIds, TopicNotes,
};
use crate::queue::{MessageLoadState, Queue, QueueItem, SettleContext};
use crate::shard::monitoring::MonitoringState;

/// Why the first entry (the head) of a session's queue cannot be delivered right away.
pub(super) enum SessionStopReason {
    /// No message is available, or the client cannot accept more.
    End,
    /// The first entry of the queue has expired.
    Expired,
    /// The first entry was queued for a subscription that the client may no longer read.
    Revoked,
    /// The journal must first record that entries below this sequence are being delivered.
    Mark(Sequence),
    /// The first entry, which has this sequence, would get a packet identifier that is still in
    /// use. That identifier must be skipped.
    Renumber(Sequence),
    /// The next messages must be read from disk. With `waits`, the first entry's message is among
    /// them, so delivery waits for the read.
    Fetch { waits: bool },
}

impl Shard {
    /// Delivers from a session's queue until it is empty, the client cannot accept more, or the
    /// next message is not in memory.
    pub(crate) fn dispatch_session(&mut self, cx: &mut Context<'_>, id: QueueId, slot: SlotIndex) {
        let Some(client) = self
            .queues
            .session((id, slot))
            .and_then(|session| session.connection)
        else {
            return;
        };
        self.serve_next_shared_subscription(cx, &client, (id, slot));
        loop {
            match self
                .queues
                .session_stop_reason(&self.clients, cx.now, &client, (id, slot))
            {
                Some(SessionStopReason::End) => {
                    self.enqueue_more_retained_messages(cx, (id, slot));
                    self.sessions.schedule_shared_subscriptions(
                        &mut self.queues,
                        &self.clients,
                        &self.settings.sessions,
                        cx.now,
                        (id, slot),
                    );
                    return;
                }
                Some(SessionStopReason::Expired) => {
                    if !self.expire_due_entries(cx, id) {
                        return;
                    }
                }
                Some(SessionStopReason::Revoked) => {
                    self.sessions.discard_unauthorized_head(
                        &mut self.queues,
                        &mut self.watch,
                        (id, slot),
                    );
                }
                Some(SessionStopReason::Mark(below)) => {
                    self.journal_and_apply(cx, Fact::Delivering { queue: id, below }, true);
                }
                Some(SessionStopReason::Renumber(head)) => {
                    self.skip_packet_ids_in_use(cx, (id, slot), head);
                }
                Some(SessionStopReason::Fetch { waits }) => {
                    self.queues.fetch_next_messages(cx, id);
                    if waits {
                        self.sessions.schedule_shared_subscriptions(
                            &mut self.queues,
                            &self.clients,
                            &self.settings.sessions,
                            cx.now,
                            (id, slot),
                        );
                        return;
                    }
                }
                None => self.deliver_entry(cx, &client, (id, slot), None),
            }
        }
    }

    #[cold]
    fn skip_packet_ids_in_use(
        &mut self,
        cx: &mut Context<'_>,
        at: (QueueId, SlotIndex),
        head: Sequence,
    ) {
        let Some(session) = self.queues.session(at) else {
            return;
        };
        let shifts = session.in_flight.offsets_for_free_packet_id(head);
        let fact = Fact::Session {
            session: at.0,
            change: SessionChange::Renumbered { shifts },
        };
        self.journal_and_apply(cx, fact, self.queues.is_session_durable(at));
    }

    /// Delivers the first entry of a session's queue or, if `ahead` is set, that entry out of
    /// order. The message must be in memory.
    pub(super) fn deliver_entry(
        &mut self,
        cx: &mut Context<'_>,
        client: &SessionConnection,
        at: (QueueId, SlotIndex),
        ahead: Option<Sequence>,
    ) {
        let head = || {
            Some(
                self.queues
                    .by_id
                    .get_by_slot(at.1, at.0)?
                    .index
                    .head()?
                    .sequence,
            )
        };
        let Some(sequence) = ahead.or_else(head) else {
            return;
        };
        if self.watch.recorder.is_some() {
            self.record_session_delivery(client.connection, at.0, sequence);
        }
        let shared =
            Some(sequence).filter(|sequence| DeliveryFlags::from_sequence(*sequence).shared);
        let share_id = shared.and_then(|sequence| self.queues.shared_subscription_id(at, sequence));
        let owned = shared.map_or(0, |sequence| {
            self.remove_from_shared_queue(cx, at, sequence)
        });
        let Some(queue) = self.queues.by_id.get_by_slot_mut(at.1, at.0) else {
            return;
        };
        let session = queue.role.session();
        let is_released = session.is_some_and(|session| session.released.contains(&sequence));
        let taken = match ahead {
            None => queue.index.take_head(),
            Some(_) => queue.index.take_for_delivery(sequence),
        };
        let Some((item, content)) = taken else {
            return;
        };
        queue.count_delivery(&item, &mut self.queues.counters);
        let flags = DeliveryFlags::from_sequence(item.sequence);
        self.queues.counters.manners.no_ack += u64::from(flags.qos == 0);
        let marked = flags.qos > 0 && !flags.sent && item.durable;
        let after = if marked {
            queue.record_delivery(&item)
        } else {
            queue.moved.commit_index_for_delivery(&item)
        };
        // A durable QoS 2 delivery waits for the commit of its message: if a crash lost the record,
        // another message would get the same packet identifier and the client would treat it as a
        // duplicate.
        let recorded = Some(item.origin.index).filter(|_| flags.qos == 2 && item.durable);
        let after = after.max(owned).max(recorded.unwrap_or_default());
        let (packet_id, after) = match queue.role.session_mut() {
            Some(session) if flags.qos > 0 => {
                let flight = &mut session.in_flight;
                (
                    flight.record_sent(item.sequence, item.extent.total_bytes, is_released),
                    after.max(flight.journal_index_to_await()),
                )
            }
            Some(_) | None => (0, after),
        };
        if is_released {
            let output = SessionOutput::Release {
                packet_id,
                is_known: true,
            };
            cx.send_to_mqtt_client(client.connection, 0, output);
        } else {
            let unacked = || queue.index.unacked_message(item.sequence);
            if let Some(message) = content.as_ref().or_else(unacked) {
                let out = (&item, packet_id, after, share_id);
                let bytes = send_publish(cx, queue, client.connection, out, message);
                if let Some(connection) = self
                    .clients
                    .connections
                    .get_by_slot_mut(client.slot, client.connection)
                {
                    connection.spend_flow_credit(bytes);
                }
            }
        }
        self.queues.pool.recycle(content);
        if flags.qos == 0 {
            self.sessions
                .settle_without_ack(&mut self.queues, at, &item);
        }
    }
}

impl Queues {
    pub(super) fn session_stop_reason(
        &self,
        clients: &Clients,
        now: u64,
        client: &SessionConnection,
        (id, slot): (QueueId, SlotIndex),
    ) -> Option<SessionStopReason> {
        let queue = self.by_id.get_by_slot(slot, id)?;
        let session = queue.role.session()?;
        let Some((head, body)) = queue.index.head_with_load_state() else {
            return Some(SessionStopReason::End);
        };
        let connection = clients
            .connections
            .get_by_slot(client.slot, client.connection);
        let credit = connection.map_or(0, Connection::delivery_credit);
        if credit <= 0 {
            return Some(SessionStopReason::End);
        }
        let flags = DeliveryFlags::from_sequence(head.sequence);
        if flags.qos > 0 && !session.can_send_entry(client, head.sequence) {
            // A message that the client may have seen on an earlier connection keeps its packet
            // identifier.
            let waits = session.is_in_flight_limit_reached(client)
                || queue.is_durable() && queue.index.is_exempt_from_expiry(head)
                || session.in_flight.has_message_after(head.sequence);
            return Some(if waits {
                SessionStopReason::End
            } else {
                SessionStopReason::Renumber(head.sequence)
            });
        }
        if session.released.contains(&head.sequence) {
            // Only a PUBREL is sent, so the message is not needed.
            return None;
        }
        if queue.index.expiry_of(head).is_some_and(|at| at < now) {
            return Some(SessionStopReason::Expired);
        }
        match body {
            MessageLoadState::InMemory if queue.index.needs_read_ahead() => {
                Some(SessionStopReason::Fetch { waits: false })
            }
            MessageLoadState::InMemory
                if head.sequence < session.revoked_below && is_head_unauthorized(queue) =>
            {
                // A forbidden message is discarded only to let permitted ones pass. Without the
                // permissions on its queue or exchange, a session has no permitted filter.
                let discards =
                    !session.defers_discards && session.subscriptions.has_permitted_filter();
                Some(if discards {
                    SessionStopReason::Revoked
                } else {
                    SessionStopReason::End
                })
            }
            MessageLoadState::InMemory => {
                let is_due = head.durable && flags.qos > 0 && !flags.sent;
                queue
                    .mark
                    .next_watermark_to_journal(head.sequence)
                    .filter(|_| is_due)
                    .map(|_| {
                        let end =
                            end_of_deliverable_sequences(queue, client, credit, self.is_replicated);
                        SessionStopReason::Mark(end)
                    })
            }
            MessageLoadState::OnDisk => Some(SessionStopReason::Fetch { waits: true }),
            MessageLoadState::Loading => Some(SessionStopReason::End),
        }
    }
}

impl Sessions {
    #[cold]
    fn discard_unauthorized_head(
        &mut self,
        queues: &mut Queues,
        watch: &mut MonitoringState,
        at: (QueueId, SlotIndex),
    ) {
        let queue = queues.by_id.get_by_slot_mut(at.1, at.0);
        if let Some((item, _)) = queue.and_then(|queue| queue.index.take_head()) {
            self.settle_without_ack(queues, at, &item);
            watch.record_discard(queues, at.0, DiscardReason::Revoked, 1);
            if let Some(recorder) = &mut watch.recorder {
                let sequence = item.sequence.0;
                recorder.record_drop(at.0, sequence..=sequence, "the permission was revoked");
            }
        }
    }

    /// Settles an entry that needs no acknowledgement, such as one sent with QoS 0.
    fn settle_without_ack(
        &mut self,
        queues: &mut Queues,
        (id, slot): (QueueId, SlotIndex),
        item: &QueueItem,
    ) {
        if is_droppable_qos0(item, false) {
            self.qos0.remove(id, item);
        }
        let sequence = item.sequence;
        let Some(queue) = queues.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let mut settled = SettleContext {
            releases: &mut queues.releases,
            pool: &mut queues.pool,
            settle_batch: &mut queues.settle_batch,
        };
        if queue.auto_acknowledge(sequence, &mut settled) {
            queues.counters.acknowledged += 1;
        }
        if DeliveryFlags::from_sequence(sequence).shared {
            queues.settle_shared_entry(id, sequence, Why::Acknowledged);
        }
    }
}

/// Whether the first entry of a session's queue must not be delivered, because the client may no
/// longer read its subscription. False for entries of shared subscriptions, which are returned to
/// the shared queue instead.
#[cold]
fn is_head_unauthorized(queue: &Queue) -> bool {
    let head = queue.index.head();
    let is_own = head.is_some_and(|head| !DeliveryFlags::from_sequence(head.sequence).shared);
    let notes = queue
        .index
        .head_message()
        .filter(|_| is_own)
        .and_then(|message| TopicNotes::read(message.notes()));
    queue
        .role
        .session()
        .zip(notes)
        .is_some_and(|(session, notes)| session.subscriptions.matches_only_suspended(notes.topic))
}

/// Sends an entry's message. Returns the connection credit that it uses, in bytes.
fn send_publish(
    cx: &mut Context<'_>,
    queue: &Queue,
    to: ConnectionId,
    (item, packet_id, after, share_id): (&QueueItem, u16, u64, Option<u32>),
    message: &Arc<Message>,
) -> u64 {
    let grant = DeliveryFlags::from_sequence(item.sequence);
    let ids = match queue.role.session() {
        Some(_) if grant.shared => share_id.into_iter().collect(),
        Some(session) if session.subscriptions.has_subscription_ids() || grant.retain => {
            let notes = TopicNotes::read(message.notes()).unwrap_or_default();
            session.subscription_ids_for(item.sequence, notes.topic)
        }
        Some(_) | None => SubscriptionIds::new(),
    };
    let copy = Copy {
        to,
        after,
        packet_id,
        qos: grant.qos,
        dup: grant.qos > 0 && item.redelivered,
        retain: grant.retain,
        ids: &ids,
        expiry: item.expires_at.map(|at| seconds_until_expiry(at, cx.now)),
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
/// A new leader takes a marked entry for the message that a connected client holds under its packet
/// identifier. So a replicated shard marks no entry whose identifier belongs to another message.
fn end_of_deliverable_sequences(
    queue: &Queue,
    link: &SessionConnection,
    mut credit: i64,
    is_replicated: bool,
) -> Sequence {
    let session = queue.role.session();
    let out = session.map_or(0, |session| session.in_flight.len());
    let mut room = usize::from(link.receive_max).saturating_sub(out);
    let mut bytes_out = session.map_or(0, |session| session.in_flight.total_bytes());
    let mut last = queue.index.head().map(|head| head.sequence);
    for item in queue
        .index
        .next_items_in_memory()
        .take(DELIVERING_ENTRIES_MAX)
    {
        let needs_room = DeliveryFlags::from_sequence(item.sequence).qos > 0;
        let is_full = room == 0 || bytes_out >= u64::from(link.bytes_max);
        let is_taken =
            || session.is_some_and(|one| one.in_flight.is_packet_id_in_use(item.sequence));
        if credit <= 0 || needs_room && (is_full || is_replicated && is_taken()) {
            break;
        }
        if needs_room {
            room -= 1;
            bytes_out += item.extent.total_bytes;
        }
        let bytes = item.extent.total_bytes + DELIVERY_OVERHEAD_BYTES;
        credit = credit.saturating_sub(i64::try_from(bytes).unwrap_or(i64::MAX));
        // Only durable entries are marked as delivered: after a crash, a new entry can reuse the
        // sequence of one that was not in the journal.
        last = last.max(item.durable.then_some(item.sequence));
    }
    last.map_or(Sequence(0), |last| Sequence(last.0 + 1))
}

/// The most entries that one journal record marks as being delivered.
const DELIVERING_ENTRIES_MAX: usize = 256;
