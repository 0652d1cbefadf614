//! The entries of a session that are out with its client, and their packet identifiers.
//!
//! An identifier is a function of the entry's place, so that it is the same after a restart
//! (MQTT-4.4.0-1) and needs no record. Where the next one is still in use (MQTT-2.2.1-4) all later
//! ones are shifted, which takes a record: one for 65,535 messages and each that the client leaves
//! unanswered meanwhile. Invariant: entries are in order, and no two have the same identifier.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use menzil_model::Sequence;
use menzil_model::fact::Shift;

use crate::queue::SESSION_FLAG_BITS;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Flight {
    out: VecDeque<InFlight>,
    /// Of their messages.
    bytes: u64,
    shifts: Vec<Shift>,
    /// The record that has them.
    shifts_index: u64,
}

/// An entry of QoS 1 or 2 that is out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InFlight {
    pub(crate) sequence: Sequence,
    bytes: u32,
    packet_id: u16,
    /// Its PUBREC came, and its PUBREL is out.
    pub(crate) is_released: bool,
}

impl Flight {
    pub(crate) fn len(&self) -> usize {
        self.out.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// An entry of so many bytes goes out. Returns its packet identifier.
    #[inline]
    pub(crate) fn send(&mut self, sequence: Sequence, bytes: u64, is_released: bool) -> u16 {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.bytes += u64::from(bytes);
        let packet_id = packet_id(sequence, self.shift_at(sequence));
        let one = InFlight {
            sequence,
            bytes,
            packet_id,
            is_released,
        };
        if self.has_after(sequence) {
            self.insert(one);
        } else {
            self.out.push_back(one);
        }
        packet_id
    }

    #[cold]
    fn insert(&mut self, one: InFlight) {
        let at = self.out.partition_point(|out| out.sequence < one.sequence);
        self.out.insert(at, one);
    }

    /// Whether a later entry is out: one of a shared subscription that was sent ahead. No shift may
    /// begin before it.
    #[inline]
    pub(crate) fn has_after(&self, sequence: Sequence) -> bool {
        self.out.back().is_some_and(|last| last.sequence > sequence)
    }

    /// The index that what goes out waits for, or its identifier would be another after a crash.
    pub(crate) fn waits_for(&self) -> u64 {
        self.shifts_index
    }

    /// The entry with that packet identifier, and where it stands.
    #[inline]
    pub(crate) fn find(&mut self, packet_id: u16) -> Option<(usize, &mut InFlight)> {
        let mut out = self.out.iter_mut().enumerate();
        out.find(|(_, one)| one.packet_id == packet_id)
    }

    /// The one that stands there is answered.
    #[inline]
    pub(crate) fn land(&mut self, at: usize) {
        let landed = if at == 0 {
            self.out.pop_front()
        } else {
            self.out.remove(at)
        };
        self.bytes -= landed.map_or(0, |one| u64::from(one.bytes));
    }

    /// The client is gone: all come back.
    pub(crate) fn take(&mut self) -> VecDeque<InFlight> {
        self.bytes = 0;
        std::mem::take(&mut self.out)
    }

    /// Whether one of these places is out.
    pub(crate) fn has_any(&self, places: &Range<Sequence>) -> bool {
        let at = self.out.partition_point(|one| one.sequence < places.start);
        self.out
            .get(at)
            .is_some_and(|one| one.sequence < places.end)
    }

    /// Whether another entry is out with the identifier of this one, which is to go next.
    #[inline]
    pub(crate) fn is_busy(&self, sequence: Sequence) -> bool {
        let Some(first) = self.out.front().map(|first| first.sequence) else {
            return false;
        };
        let is_one_round = counter(sequence).abs_diff(counter(first)) < PACKET_IDS
            && self.shifts.last().is_none_or(|last| last.from <= first)
            && !self.has_after(sequence);
        !is_one_round && {
            let wanted = packet_id(sequence, self.shift_at(sequence));
            self.out.iter().any(|one| one.packet_id == wanted)
        }
    }

    /// The shifts with which that entry has a free identifier, and all that are out keep theirs.
    pub(crate) fn shifts_for(&self, from: Sequence) -> Vec<Shift> {
        let busy: BTreeSet<u16> = self.out.iter().map(|one| one.packet_id).collect();
        let now = self.shift_at(from);
        let mut round = (now..u16::MAX).chain(0..now);
        let by = round.find(|by| !busy.contains(&packet_id(from, *by)));
        let ends = self.shifts.iter().skip(1).map(|next| next.from);
        (self.shifts.iter().zip(ends.chain([from])))
            .filter(|(shift, end)| self.has_any(&(shift.from..*end)))
            .map(|(shift, _)| *shift)
            .chain(by.map(|by| Shift { from, by }))
            .collect()
    }

    pub(crate) fn shifts(&self) -> &[Shift] {
        &self.shifts
    }

    /// Takes in what the record with that index says.
    pub(crate) fn renumber(&mut self, shifts: Vec<Shift>, index: u64) {
        (self.shifts, self.shifts_index) = (shifts, index);
    }

    #[inline]
    fn shift_at(&self, sequence: Sequence) -> u16 {
        let shift = self.shifts.iter().rfind(|shift| shift.from <= sequence);
        shift.map_or(0, |shift| shift.by)
    }

    /// For tests; `is_out` is what the queue says.
    pub(crate) fn check_invariants(&self, is_out: impl Fn(Sequence) -> bool) {
        let bytes = self.out.iter().map(|one| u64::from(one.bytes));
        assert_eq!(self.bytes, bytes.sum::<u64>());
        let mut packets = BTreeSet::new();
        for one in &self.out {
            assert!(is_out(one.sequence));
            assert_eq!(
                one.packet_id,
                packet_id(one.sequence, self.shift_at(one.sequence))
            );
            assert!(
                packets.insert(one.packet_id),
                "a packet identifier is out twice"
            );
        }
        assert!(self.out.iter().is_sorted_by_key(|one| one.sequence));
    }
}

fn counter(sequence: Sequence) -> u64 {
    sequence.0 >> SESSION_FLAG_BITS
}

fn packet_id(sequence: Sequence, shift: u16) -> u16 {
    // The first entry of a queue has counter 1.
    let number = counter(sequence) + u64::from(shift) + PACKET_IDS - 1;
    u16::try_from(number % PACKET_IDS).unwrap_or(0) + 1
}

/// How many packet identifiers there are.
const PACKET_IDS: u64 = 65_535;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::queue::place_in_session;

    proptest! {
        #[test]
        fn identifiers_are_never_out_twice_and_never_change(
            steps in prop::collection::vec(
                (prop_oneof![1..3_u64, 65_528..65_537_u64], prop::option::weighted(0.4, 0..8_usize)),
                0..80,
            ),
        ) {
            let (mut flight, mut counter) = (Flight::default(), 0);
            for (leap, answered) in steps {
                counter += leap;
                let sequence = place_in_session(counter, 1);
                if flight.is_busy(sequence) {
                    flight.renumber(flight.shifts_for(sequence), 0);
                    prop_assert!(flight.shifts().len() <= flight.len() + 1);
                }
                flight.send(sequence, 1, false);
                flight.check_invariants(|_| true);
                if let Some(at) = answered {
                    flight.land(at);
                }
            }
        }
    }
}
