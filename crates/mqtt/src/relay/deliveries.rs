//! The QoS 1 and 2 deliveries whose packet identifiers a client holds.

use std::collections::VecDeque;

use menzil_core::{ClientInFlight, HeldDelivery};

use super::packet::PublishHead;
use crate::codec::PacketType;

#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// Oldest first.
    held: VecDeque<(u16, Awaited)>,
    /// As in [`ClientInFlight::has_earlier_releases`].
    pub(super) has_earlier_releases: bool,
}

/// The next packet of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaited {
    Acknowledgement,
    Receipt,
    Release,
    Completion,
}

impl Deliveries {
    pub(super) fn of(in_flight: &ClientInFlight) -> Self {
        let held = in_flight.deliveries.iter().map(|one| match one.qos {
            1 => (one.packet_id, Awaited::Acknowledgement),
            _ if one.is_released => (one.packet_id, Awaited::Completion),
            _ => (one.packet_id, Awaited::Receipt),
        });
        Self {
            held: held.collect(),
            has_earlier_releases: in_flight.has_earlier_releases,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    pub(super) fn on_publish(&mut self, head: &PublishHead<'_>) {
        let awaited = match head.qos {
            0 => return,
            1 => Awaited::Acknowledgement,
            _ => Awaited::Receipt,
        };
        // What earlier connections left in flight is sent before the first new message.
        self.has_earlier_releases |= !head.is_duplicate;
        self.held.push_back((head.packet_id, awaited));
    }

    pub(super) fn on_pubrec(&mut self, packet_id: u16, is_refusal: bool) {
        if is_refusal {
            self.remove(packet_id, &[Awaited::Receipt]);
        } else if let Some(awaited @ Awaited::Receipt) = self.find(packet_id) {
            *awaited = Awaited::Release;
        }
    }

    pub(super) fn on_pubrel(&mut self, packet_id: u16) {
        match self.find(packet_id) {
            Some(awaited) => *awaited = Awaited::Completion,
            None => self.held.push_back((packet_id, Awaited::Completion)),
        }
    }

    pub(super) fn on_puback(&mut self, packet_id: u16) {
        self.remove(packet_id, &[Awaited::Acknowledgement]);
    }

    pub(super) fn on_pubcomp(&mut self, packet_id: u16) {
        self.remove(packet_id, &[Awaited::Release, Awaited::Completion]);
    }

    fn find(&mut self, packet_id: u16) -> Option<&mut Awaited> {
        let found = self.held.iter_mut().find(|(id, _)| *id == packet_id);
        found.map(|(_, awaited)| awaited)
    }

    fn remove(&mut self, packet_id: u16, valid: &[Awaited]) {
        let is_it = |(id, awaited): &(u16, Awaited)| *id == packet_id && valid.contains(awaited);
        if let Some(at) = self.held.iter().position(is_it) {
            self.held.remove(at);
        }
    }

    /// Describes the deliveries for a new leader, and repeats each PUBREC that awaits its PUBREL.
    pub(super) fn resume(&self, in_flight: &mut ClientInFlight, to_leader: &mut Vec<u8>) {
        in_flight.has_earlier_releases = self.has_earlier_releases;
        for (packet_id, awaited) in self.held.iter().copied() {
            in_flight.deliveries.push(HeldDelivery {
                packet_id,
                qos: 1 + u8::from(awaited != Awaited::Acknowledgement),
                is_released: awaited == Awaited::Completion,
            });
            if awaited == Awaited::Release {
                let [high, low] = packet_id.to_be_bytes();
                to_leader.extend([PacketType::PubRec.first_byte(), 2, high, low]);
            }
        }
    }

    pub(super) fn shrink(&mut self) {
        self.held.shrink_to_fit();
    }
}
