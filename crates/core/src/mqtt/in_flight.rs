//! A session's unacknowledged deliveries and their packet identifiers.
//!
//! A packet identifier is computed from the entry's sequence, which is its position in the
//! session's queue. The identifier is therefore the same after a restart (MQTT-4.4.0-1) and needs
//! no journal record. Identifiers wrap around after 65,535 messages. If the next one is still in
//! use (MQTT-2.2.1-4), an offset is added to it and to all later ones. A [`Shift`] stores that
//! offset with the first sequence to which it applies, and is written to the journal.
//!
//! After a crash of the leader, a connected client may hold the identifier of a message that was
//! lost. A *reservation*, which is an entry without a message, then keeps the identifier from being
//! reused. Reservations have higher sequences than all other entries.
//!
//! Invariant: entries are sorted by sequence, and their identifiers are unique.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use menzil_model::Sequence;
use menzil_model::fact::Shift;

use super::resume::ClientDelivery;
use super::{DeliveryFlags, SESSION_FLAG_BITS};

/// The in-flight entries of a session.
#[derive(Debug, Default)]
pub(crate) struct InFlightWindow {
    unacked: VecDeque<InFlightMessage>,
    /// The total size of the in-flight messages.
    bytes: u64,
    /// The offsets that are added to packet identifiers, in order of sequence.
    offsets: Vec<Shift>,
    /// The journal index of the record that stores the offsets added to packet identifiers.
    offsets_journal_index: u64,
}

/// An unacknowledged QoS 1 or 2 delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InFlightMessage {
    pub(crate) sequence: Sequence,
    bytes: u32,
    packet_id: u16,
    /// Whether PUBREC was received and PUBREL sent.
    pub(crate) is_released: bool,
}

impl InFlightMessage {
    /// Whether the entry only reserves the packet identifier of a lost message.
    pub(crate) fn is_reservation(&self) -> bool {
        self.sequence >= FIRST_RESERVATION
    }

    /// Describes the delivery as the client knows it.
    pub(crate) fn as_client_delivery(&self) -> ClientDelivery {
        ClientDelivery {
            packet_id: self.packet_id,
            qos: DeliveryFlags::from_sequence(self.sequence).qos,
            is_released: self.is_released,
        }
    }
}

impl InFlightWindow {
    pub(crate) fn len(&self) -> usize {
        self.unacked.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &InFlightMessage> {
        self.unacked.iter()
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the window is in the same state as a new one.
    pub(crate) fn is_unused(&self) -> bool {
        self.unacked.is_empty() && self.offsets.is_empty() && self.offsets_journal_index == 0
    }

    /// Adds a delivered entry of `bytes` bytes. Returns its packet identifier.
    #[inline]
    pub(crate) fn record_sent(&mut self, sequence: Sequence, bytes: u64, is_released: bool) -> u16 {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.bytes += u64::from(bytes);
        let packet_id = self.packet_id_of(sequence);
        let message = InFlightMessage {
            sequence,
            bytes,
            packet_id,
            is_released,
        };
        if self.has_entry_after(sequence) {
            self.insert(message);
        } else {
            self.unacked.push_back(message);
        }
        packet_id
    }

    /// Reserves the packet identifier of a lost message, which must not be in use. It counts
    /// against Receive Maximum until the client completes the delivery.
    pub(crate) fn reserve_packet_id(&mut self, delivery: ClientDelivery) {
        let low_bits = u64::from(delivery.packet_id) << SESSION_FLAG_BITS
            | u64::from(delivery.qos & DeliveryFlags::QOS_MASK);
        self.insert(InFlightMessage {
            sequence: Sequence(FIRST_RESERVATION.0 | low_bits),
            bytes: 0,
            packet_id: delivery.packet_id,
            is_released: delivery.is_released,
        });
    }

    /// Restores the reservation that `sequence` encodes, and returns its packet identifier. Returns
    /// `None` if the sequence does not belong to a reservation.
    pub(crate) fn restore_reservation(
        &mut self,
        sequence: Sequence,
        is_released: bool,
    ) -> Option<u16> {
        let low_bits = sequence.0.checked_sub(FIRST_RESERVATION.0)?;
        let packet_id = u16::try_from(low_bits >> SESSION_FLAG_BITS).ok()?;
        self.reserve_packet_id(ClientDelivery {
            packet_id,
            qos: DeliveryFlags::from_sequence(sequence).qos,
            is_released,
        });
        Some(packet_id)
    }

    /// Returns the packet identifier of an entry of the session's queue.
    #[inline]
    pub(crate) fn packet_id_of(&self, sequence: Sequence) -> u16 {
        packet_id_for_sequence(sequence, self.packet_id_offset_at(sequence))
    }

    #[cold]
    fn insert(&mut self, message: InFlightMessage) {
        let position = self
            .unacked
            .partition_point(|other| other.sequence < message.sequence);
        self.unacked.insert(position, message);
    }

    /// Whether a message with a higher sequence is in flight, not counting reservations. This
    /// happens when a message of a shared subscription was sent out of order. The offset must then
    /// stay as it is, because a new offset would change that message's identifier.
    pub(crate) fn has_message_after(&self, sequence: Sequence) -> bool {
        self.has_entry_in_range(&(Sequence(sequence.0 + 1)..FIRST_RESERVATION))
    }

    /// Whether a message or a reservation with a higher sequence is in the window.
    #[inline]
    pub(crate) fn has_entry_after(&self, sequence: Sequence) -> bool {
        self.unacked
            .back()
            .is_some_and(|last| last.sequence > sequence)
    }

    /// Returns the journal index that must be committed before a delivery is sent, so that its
    /// packet identifier survives a crash.
    pub(crate) fn journal_index_to_await(&self) -> u64 {
        self.offsets_journal_index
    }

    /// Returns the position and the entry with this packet identifier.
    #[inline]
    pub(crate) fn find_by_packet_id(
        &mut self,
        packet_id: u16,
    ) -> Option<(usize, &mut InFlightMessage)> {
        self.unacked
            .iter_mut()
            .enumerate()
            .find(|(_, message)| message.packet_id == packet_id)
    }

    /// Removes the acknowledged entry at this position.
    #[inline]
    pub(crate) fn remove_at(&mut self, position: usize) {
        let removed = if position == 0 {
            self.unacked.pop_front()
        } else {
            self.unacked.remove(position)
        };
        self.bytes -= removed.map_or(0, |message| u64::from(message.bytes));
    }

    /// Removes and returns all entries, when the client disconnects.
    pub(crate) fn take_all(&mut self) -> VecDeque<InFlightMessage> {
        self.bytes = 0;
        std::mem::take(&mut self.unacked)
    }

    /// Whether any entry in this range of sequences is in flight.
    pub(crate) fn has_entry_in_range(&self, sequences: &Range<Sequence>) -> bool {
        let position = self
            .unacked
            .partition_point(|message| message.sequence < sequences.start);
        self.unacked
            .get(position)
            .is_some_and(|message| message.sequence < sequences.end)
    }

    /// Whether the packet identifier of the next entry to be sent is in use.
    #[inline]
    pub(crate) fn is_packet_id_in_use(&self, sequence: Sequence) -> bool {
        let Some(first) = self.unacked.front().map(|first| first.sequence) else {
            return false;
        };
        // The search can be skipped if all entries precede this one, use the same offset, and are
        // so close that the identifiers have not wrapped around.
        let distance = sequence_without_flags(sequence).abs_diff(sequence_without_flags(first));
        let cannot_collide = distance < PACKET_ID_COUNT
            && self.offsets.last().is_none_or(|last| last.from <= first)
            && !self.has_entry_after(sequence);
        if cannot_collide {
            return false;
        }
        let packet_id = self.packet_id_of(sequence);
        self.unacked
            .iter()
            .any(|message| message.packet_id == packet_id)
    }

    /// Computes the offsets to add to packet identifiers so that the entry `from` gets an unused
    /// identifier and those in flight keep theirs.
    pub(crate) fn offsets_for_free_packet_id(&self, from: Sequence) -> Vec<Shift> {
        let ids_in_use: BTreeSet<u16> = self
            .unacked
            .iter()
            .map(|message| message.packet_id)
            .collect();
        let current = self.packet_id_offset_at(from);
        let free_offset = (current..u16::MAX)
            .chain(0..current)
            .find(|offset| !ids_in_use.contains(&packet_id_for_sequence(from, *offset)));

        // An offset applies until the next one begins. Only the offsets that still apply to an
        // entry in flight are kept.
        let ends = self.offsets.iter().skip(1).map(|next| next.from);
        let mut offsets = Vec::new();
        for (offset, end) in self.offsets.iter().zip(ends.chain([from])) {
            if self.has_entry_in_range(&(offset.from..end)) {
                offsets.push(*offset);
            }
        }
        if let Some(offset) = free_offset {
            offsets.push(Shift { from, by: offset });
        }
        offsets
    }

    pub(crate) fn packet_id_offsets(&self) -> &[Shift] {
        &self.offsets
    }

    /// Replaces the packet identifier offsets with those from the journal record at `index`.
    pub(crate) fn set_packet_id_offsets(&mut self, offsets: Vec<Shift>, index: u64) {
        self.offsets = offsets;
        self.offsets_journal_index = index;
    }

    #[inline]
    fn packet_id_offset_at(&self, sequence: Sequence) -> u16 {
        let offset = self.offsets.iter().rfind(|offset| offset.from <= sequence);
        offset.map_or(0, |offset| offset.by)
    }

    /// Asserts the invariants. `is_unacked` says whether an entry is unacknowledged in the
    /// session's queue.
    pub(crate) fn check_invariants(&self, is_unacked: impl Fn(Sequence) -> bool) {
        let bytes = self.unacked.iter().map(|message| u64::from(message.bytes));
        assert_eq!(self.bytes, bytes.sum::<u64>());
        let mut packet_ids = BTreeSet::new();
        for message in &self.unacked {
            if !message.is_reservation() {
                assert!(is_unacked(message.sequence));
                assert_eq!(message.packet_id, self.packet_id_of(message.sequence));
            }
            assert!(
                packet_ids.insert(message.packet_id),
                "a packet identifier is out twice"
            );
        }
        assert!(
            self.unacked
                .iter()
                .is_sorted_by_key(|message| message.sequence)
        );
    }
}

fn sequence_without_flags(sequence: Sequence) -> u64 {
    sequence.0 >> SESSION_FLAG_BITS
}

fn packet_id_for_sequence(sequence: Sequence, offset: u16) -> u16 {
    // Queue entries are counted from 1, and the first must get packet identifier 1. Adding
    // `PACKET_ID_COUNT - 1` subtracts 1 modulo the count, without underflow.
    let number = sequence_without_flags(sequence) + u64::from(offset) + PACKET_ID_COUNT - 1;
    u16::try_from(number % PACKET_ID_COUNT).unwrap_or(0) + 1
}

/// The sequences from here on consist of a reserved packet identifier and a QoS.
const FIRST_RESERVATION: Sequence = Sequence(1 << 62);

/// How many packet identifiers there are.
const PACKET_ID_COUNT: u64 = 65_535;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::queue::mqtt_session_sequence;

    proptest! {
        #[test]
        fn in_flight_identifiers_are_unique_and_stable(
            steps in prop::collection::vec(
                (prop_oneof![1..3_u64, 65_528..65_537_u64], prop::option::weighted(0.4, 0..8_usize)),
                0..80,
            ),
        ) {
            let (mut flight, mut counter) = (InFlightWindow::default(), 0);
            for (gap, answered) in steps {
                counter += gap;
                let sequence = mqtt_session_sequence(counter, 1);
                if flight.is_packet_id_in_use(sequence) {
                    flight.set_packet_id_offsets(flight.offsets_for_free_packet_id(sequence), 0);
                    prop_assert!(flight.packet_id_offsets().len() <= flight.len() + 1);
                }
                flight.record_sent(sequence, 1, false);
                flight.check_invariants(|_| true);
                if let Some(position) = answered {
                    flight.remove_at(position);
                }
            }
        }
    }
}
