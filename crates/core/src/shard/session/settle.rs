//! Handles the acknowledgements of MQTT clients: PUBACK, PUBREC, PUBREL and PUBCOMP.
//!
//! To *settle* an entry is to remove it from the session's queue. Each reply waits for the commit
//! of a journal index.

use menzil_model::fact::{RemovalReason, SessionChange};
use menzil_model::{ConnectionId, Fact, Sequence};

use super::{DepartureReason, NO_WAIT, WillAction};
use crate::api::Context;
use crate::mqtt::{DeliveryFlags, EndReason, InFlightMessage, Session, SessionOutput};
use crate::queue::SettleContext;
use crate::shard::Shard;
use crate::shard::queues::{QueueRef, Queues};

impl Shard {
    /// Settles an in-flight entry if the acknowledgement is valid for it, and otherwise disconnects
    /// the client. An unknown packet identifier is ignored.
    pub(super) fn settle_in_flight_packet(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        session_ref: QueueRef,
        packet_id: u16,
        is_valid_for: impl FnOnce(&InFlightMessage) -> bool,
    ) {
        let Some(session) = self.queues.session_mut(session_ref) else {
            return;
        };
        match session.in_flight.find_by_packet_id(packet_id) {
            Some((position, &mut message)) if is_valid_for(&message) => {
                session.in_flight.remove_at(position);
                session.awaiting_pubcomp.remove(&message.sequence);
                if self.monitoring.has_recorder() {
                    self.record_session_settlement(session_ref.id, message.sequence);
                }
                self.queues.settle_in_session(session_ref, message.sequence);
            }
            Some(_) => self.disconnect_for_wrong_ack(cx, connection),
            None => {}
        }
    }

    /// Disconnects a client that sent the wrong type of acknowledgement (§4.3.2, §4.3.3).
    #[cold]
    fn disconnect_for_wrong_ack(&mut self, cx: &mut Context<'_>, connection: ConnectionId) {
        let output = SessionOutput::Ended(EndReason::WrongAck);
        cx.send_to_mqtt_client(connection, NO_WAIT, output);
        let reason = DepartureReason::ProtocolError;
        self.disconnect_session(cx, connection, reason, WillAction::Publish, None);
    }

    /// Handles PUBREC, which accepts or refuses a QoS 2 message. PUBREL is sent once the receipt is
    /// committed to the journal; after that, the message is never sent again.
    pub(super) fn handle_pubrec(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        session_ref: QueueRef,
        packet_id: u16,
        is_refused: bool,
    ) {
        let Some(session) = self.queues.session_mut(session_ref) else {
            return;
        };
        let Some((position, message)) = session.in_flight.find_by_packet_id(packet_id) else {
            if !is_refused {
                let output = SessionOutput::Release {
                    packet_id,
                    is_known: false,
                };
                cx.send_to_mqtt_client(connection, NO_WAIT, output);
            }
            return;
        };

        let sequence = message.sequence;
        let is_reservation = message.is_reservation();
        if DeliveryFlags::from_sequence(sequence).qos != 2 {
            self.disconnect_for_wrong_ack(cx, connection);
            return;
        }

        let was_released = std::mem::replace(&mut message.is_released, true);
        if is_refused && !was_released {
            session.in_flight.remove_at(position);
            self.record_session_settlement(session_ref.id, sequence);
            self.queues.settle_in_session(session_ref, sequence);
            return;
        }

        // A transient session needs no journal record: the flag on its in-flight entry is
        // sufficient. Neither does a repeated PUBREC, or a reservation, which is a packet
        // identifier without a message.
        let needs_fact =
            !was_released && self.queues.is_session_durable(session_ref) && !is_reservation;
        let after = if needs_fact {
            let fact = Fact::Session {
                session: session_ref.id,
                change: SessionChange::DeliveryReceived { sequence },
            };
            let is_written = self.queues.is_unacked_entry_durable(session_ref, sequence);
            self.journal_and_apply(cx, fact, is_written)
        } else {
            NO_WAIT
        };
        let output = SessionOutput::Release {
            packet_id,
            is_known: true,
        };
        cx.send_to_mqtt_client(connection, after, output);
    }

    /// Handles PUBREL, after which the packet identifier denotes a new message. PUBCOMP is sent
    /// once this is committed to the journal, or after a crash the new message would be treated as
    /// a duplicate.
    pub(super) fn handle_pubrel(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        session_ref: QueueRef,
        packet_id: u16,
    ) {
        let Some(session) = self.queues.session_mut(session_ref) else {
            return;
        };
        let receipt_index = session.awaiting_pubrel.remove(&packet_id);
        let after = match receipt_index {
            // The packet identifier was never written to the journal, so its release need not be.
            None | Some(0) => NO_WAIT,
            Some(_) => {
                let fact = Fact::Session {
                    session: session_ref.id,
                    change: SessionChange::PacketReleased { packet_id },
                };
                let is_written = self.queues.is_session_durable(session_ref);
                self.journal_and_apply(cx, fact, is_written)
            }
        };
        let output = SessionOutput::Completed {
            packet_id,
            is_known: receipt_index.is_some(),
        };
        cx.send_to_mqtt_client(connection, after, output);
    }
}

impl Queues {
    fn is_unacked_entry_durable(&self, session_ref: QueueRef, sequence: Sequence) -> bool {
        let queue = self.by_id.get_by_ref(session_ref);
        queue.is_some_and(|queue| queue.index.is_unacked_and_durable(sequence))
    }

    /// Removes an acknowledged entry from a session's queue.
    pub(super) fn settle_in_session(&mut self, session_ref: QueueRef, sequence: Sequence) {
        let Some(queue) = self.by_id.get_by_ref_mut(session_ref) else {
            return;
        };
        let mut settle_context = SettleContext {
            releases: &mut self.pending_releases,
            pool: &mut self.message_pool,
            settle_batch: &mut self.settle_batch,
        };
        if queue.acknowledge_in_mqtt_session(sequence, &mut settle_context) {
            self.counters.acknowledged += 1;
        }
        if DeliveryFlags::from_sequence(sequence).shared {
            self.settle_shared_entry(session_ref.id, sequence, RemovalReason::Acknowledged);
        }
        let Some(queue) = self.by_id.get_by_ref(session_ref) else {
            return;
        };
        // The client can accept another message now, from its own queue or from a shared
        // subscription.
        let is_group_member = |session: &Session| session.subscriptions.has_shared_subscription();
        if queue.index.ready_count() > 0 || queue.role.session().is_some_and(is_group_member) {
            self.schedule_queue_at_slot(session_ref.id, session_ref.slot);
        }
    }
}
