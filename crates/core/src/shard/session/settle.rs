//! PUBACK, PUBREC, PUBREL and PUBCOMP.

use menzil_model::fact::{SessionChange, Why};
use menzil_model::{ConnectionId, Fact, QueueId, Sequence};

use super::super::Shard;
use super::super::queues::Queues;
use crate::api::Context;
use crate::memory::SlotIndex;
use crate::mqtt::{DeliveryFlags, EndReason, InFlightMessage, Session, SessionOutput};
use crate::queue::SettleContext;

impl Shard {
    /// Settles an in-flight entry if the acknowledgement is valid for it, and otherwise disconnects
    /// the client. An unknown packet identifier is ignored.
    pub(super) fn settle_in_flight_packet(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        at: (QueueId, SlotIndex),
        packet_id: u16,
        is_meant: impl FnOnce(&InFlightMessage) -> bool,
    ) {
        let Some(session) = self.queues.session_mut(at) else {
            return;
        };
        match session.in_flight.find_by_packet_id(packet_id) {
            Some((found, &mut one)) if is_meant(&one) => {
                session.in_flight.remove_at(found);
                session.released.remove(&one.sequence);
                if self.watch.recorder.is_some() {
                    self.record_session_settlement(at.0, one.sequence);
                }
                self.queues.settle_in_session(at, one.sequence);
            }
            Some(_) => self.disconnect_for_wrong_ack(cx, connection),
            None => {}
        }
    }

    /// Disconnects a client that sent the wrong type of acknowledgement (§4.3.2, §4.3.3).
    #[cold]
    fn disconnect_for_wrong_ack(&mut self, cx: &mut Context<'_>, connection: ConnectionId) {
        let output = SessionOutput::Ended(EndReason::WrongAck);
        cx.send_to_mqtt_client(connection, 0, output);
        self.disconnect_session(cx, connection, true, None);
    }

    /// Handles PUBREC, which accepts or refuses a QoS 2 message. PUBREL is sent once the receipt is
    /// committed to the journal; after that, the message is never sent again.
    pub(super) fn handle_pubrec(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        at: (QueueId, SlotIndex),
        packet_id: u16,
        is_refused: bool,
    ) {
        let Some(session) = self.queues.session_mut(at) else {
            return;
        };
        let Some((found, one)) = session.in_flight.find_by_packet_id(packet_id) else {
            if !is_refused {
                let is_known = false;
                let output = SessionOutput::Release {
                    packet_id,
                    is_known,
                };
                cx.send_to_mqtt_client(connection, 0, output);
            }
            return;
        };
        let sequence = one.sequence;
        let is_reservation = one.is_reservation();
        if DeliveryFlags::from_sequence(sequence).qos != 2 {
            self.disconnect_for_wrong_ack(cx, connection);
            return;
        }
        let was_released = std::mem::replace(&mut one.is_released, true);
        if is_refused && !was_released {
            session.in_flight.remove_at(found);
            self.record_session_settlement(at.0, sequence);
            self.queues.settle_in_session(at, sequence);
            return;
        }
        // A transient session needs no journal record: the flag on its in-flight entry is
        // sufficient.
        let after = if was_released || !self.queues.is_session_durable(at) || is_reservation {
            0
        } else {
            let fact = Fact::Session {
                session: at.0,
                change: SessionChange::DeliveryReceived { sequence },
            };
            let is_written = self.queues.is_unacked_entry_durable(at, sequence);
            self.journal_and_apply(cx, fact, is_written)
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
        at: (QueueId, SlotIndex),
        packet_id: u16,
    ) {
        let Some(session) = self.queues.session_mut(at) else {
            return;
        };
        let received = session.received.remove(&packet_id);
        let after = match received {
            // The packet identifier was never written to the journal, so its release need not be.
            None | Some(0) => 0,
            Some(_) => {
                let fact = Fact::Session {
                    session: at.0,
                    change: SessionChange::PacketReleased { packet_id },
                };
                let is_written = self.queues.is_session_durable(at);
                self.journal_and_apply(cx, fact, is_written)
            }
        };
        let output = SessionOutput::Completed {
            packet_id,
            is_known: received.is_some(),
        };
        cx.send_to_mqtt_client(connection, after, output);
    }
}

impl Queues {
    fn is_unacked_entry_durable(
        &self,
        (id, slot): (QueueId, SlotIndex),
        sequence: Sequence,
    ) -> bool {
        let queue = self.by_id.get_by_slot(slot, id);
        queue.is_some_and(|queue| queue.index.is_unacked_and_durable(sequence))
    }

    /// Removes an acknowledged entry from a session's queue.
    pub(super) fn settle_in_session(
        &mut self,
        (id, slot): (QueueId, SlotIndex),
        sequence: Sequence,
    ) {
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let mut settled = SettleContext {
            releases: &mut self.releases,
            pool: &mut self.pool,
            settle_batch: &mut self.settle_batch,
        };
        if queue.acknowledge_in_mqtt_session(sequence, &mut settled) {
            self.counters.acknowledged += 1;
        }
        if DeliveryFlags::from_sequence(sequence).shared {
            self.settle_shared_entry(id, sequence, Why::Acknowledged);
        }
        let Some(queue) = self.by_id.get_by_slot(slot, id) else {
            return;
        };
        let shares = |session: &Session| session.subscriptions.has_shared_subscription();
        if queue.index.ready_count() > 0 || queue.role.session().is_some_and(shares) {
            self.schedule_queue_at_slot(id, slot);
        }
    }
}
