//! Tracks the QoS 1 and 2 deliveries that a client has received but not yet completed. The node
//! that has the client's socket keeps this list, so that it can describe them to a new *leader*,
//! the node that runs the virtual host.

use std::collections::VecDeque;

use menzil_core::{ClientDelivery, ClientInFlight};

use super::packet::PublishHead;
use crate::codec::PacketType;

#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// The packet identifier of each delivery and the packet that it awaits, oldest first.
    pending: VecDeque<(u16, AwaitedPacket)>,
    /// Whether the client has already been sent every PUBREL that its earlier connections left in
    /// flight. See [`ClientInFlight::has_resent_all_pubrels`].
    pub(super) has_resent_pubrels: bool,
    /// See [`ClientInFlight::retained_mark`].
    pub(super) retained_mark: u64,
}

/// The next packet of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AwaitedPacket {
    /// The client's PUBACK.
    Ack,
    /// The client's PUBREC.
    Rec,
    /// The leader's PUBREL.
    Rel,
    /// The client's PUBCOMP.
    Comp,
}

impl Deliveries {
    pub(super) fn from_in_flight(in_flight: &ClientInFlight) -> Self {
        let pending = in_flight.deliveries.iter().map(|delivery| {
            let awaited = if delivery.qos == 1 {
                AwaitedPacket::Ack
            } else if delivery.is_released {
                AwaitedPacket::Comp
            } else {
                AwaitedPacket::Rec
            };
            (delivery.packet_id, awaited)
        });
        Self {
            pending: pending.collect(),
            has_resent_pubrels: in_flight.has_resent_all_pubrels,
            retained_mark: in_flight.retained_mark,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn on_publish(&mut self, head: &PublishHead<'_>) {
        let awaited = match head.qos {
            0 => return,
            1 => AwaitedPacket::Ack,
            _ => AwaitedPacket::Rec,
        };
        // The leader resends the packets of earlier connections before any new message, so a
        // PUBLISH without DUP shows that all of them have been sent.
        if !head.is_duplicate {
            self.has_resent_pubrels = true;
        }
        self.pending.push_back((head.packet_id, awaited));
    }

    pub(super) fn on_pubrec(&mut self, packet_id: u16, is_refusal: bool) {
        if is_refusal {
            self.remove(packet_id, &[AwaitedPacket::Rec]);
        } else if let Some(awaited @ AwaitedPacket::Rec) = self.find(packet_id) {
            *awaited = AwaitedPacket::Rel;
        }
    }

    pub(super) fn on_pubrel(&mut self, packet_id: u16) {
        match self.find(packet_id) {
            Some(awaited) => *awaited = AwaitedPacket::Comp,
            // The PUBLISH of this delivery was sent on an earlier connection.
            None => self.pending.push_back((packet_id, AwaitedPacket::Comp)),
        }
    }

    pub(super) fn on_puback(&mut self, packet_id: u16) {
        self.remove(packet_id, &[AwaitedPacket::Ack]);
    }

    pub(super) fn on_pubcomp(&mut self, packet_id: u16) {
        self.remove(packet_id, &[AwaitedPacket::Rel, AwaitedPacket::Comp]);
    }

    fn find(&mut self, packet_id: u16) -> Option<&mut AwaitedPacket> {
        let (_, awaited) = self.pending.iter_mut().find(|(id, _)| *id == packet_id)?;
        Some(awaited)
    }

    /// Removes a delivery if it awaits one of the `expected` packets.
    fn remove(&mut self, packet_id: u16, expected: &[AwaitedPacket]) {
        let position = self
            .pending
            .iter()
            .position(|(id, awaited)| *id == packet_id && expected.contains(awaited));
        if let Some(position) = position {
            self.pending.remove(position);
        }
    }

    /// Describes the deliveries for a new leader, and repeats each PUBREC that awaits its PUBREL.
    pub(super) fn resume(&self, in_flight: &mut ClientInFlight, to_leader: &mut Vec<u8>) {
        in_flight.has_resent_all_pubrels = self.has_resent_pubrels;
        in_flight.retained_mark = self.retained_mark;
        for (packet_id, awaited) in self.pending.iter().copied() {
            in_flight.deliveries.push(ClientDelivery {
                packet_id,
                qos: if awaited == AwaitedPacket::Ack { 1 } else { 2 },
                is_released: awaited == AwaitedPacket::Comp,
            });
            if awaited == AwaitedPacket::Rel {
                let [high, low] = packet_id.to_be_bytes();
                let remaining_length = 2;
                to_leader.extend([PacketType::PubRec.first_byte(), remaining_length, high, low]);
            }
        }
    }

    pub(super) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
    }
}
