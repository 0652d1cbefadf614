//! Tracks unacknowledged publishes with QoS 1 or 2, by packet identifier.

use crate::BenchError;
use crate::numbers::to_u64;
use std::collections::VecDeque;

/// The state of one packet identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Free,
    /// The PUBLISH was sent, and a PUBACK or PUBREC is expected.
    Published,
    /// The PUBREL was sent, and a PUBCOMP is expected.
    Released,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    state: State,
    sent_at: u64,
}

/// The packet identifiers from 1 to the window size, which are reused in the order in which they
/// become free.
#[derive(Debug)]
pub(crate) struct InFlightWindow {
    /// The slot of identifier `n` is at index `n - 1`.
    slots: Vec<Slot>,
    available: VecDeque<u16>,
}

impl InFlightWindow {
    pub(crate) fn new(window: u16) -> Self {
        Self {
            slots: vec![
                Slot {
                    state: State::Free,
                    sent_at: 0
                };
                usize::from(window)
            ],
            available: (1..=window).collect(),
        }
    }

    /// Returns how many more publishes may be sent before the window is full.
    pub(crate) fn available(&self) -> u64 {
        to_u64(self.available.len())
    }

    pub(crate) fn outstanding(&self) -> u64 {
        to_u64(self.slots.len() - self.available.len())
    }

    /// Allocates an identifier for a message that is sent at `now`. Returns 0 if none is free.
    pub(crate) fn allocate(&mut self, now: u64) -> u16 {
        let Some(id) = self.available.pop_front() else {
            return 0;
        };
        if let Some(slot) = self.slots.get_mut(usize::from(id) - 1) {
            *slot = Slot {
                state: State::Published,
                sent_at: now,
            };
        }
        id
    }

    /// Records a PUBREC, which the caller answers with a PUBREL.
    pub(crate) fn record_pubrec(&mut self, id: u16) -> Result<(), BenchError> {
        let slot = self.slot_mut(id)?;
        match slot.state {
            State::Published => slot.state = State::Released,
            State::Released | State::Free => return Err(UNKNOWN_PACKET),
        }
        Ok(())
    }

    /// Frees an identifier after its final acknowledgement or a refusal. Returns the send time.
    pub(crate) fn complete(&mut self, id: u16) -> Result<u64, BenchError> {
        let slot = self.slot_mut(id)?;
        if slot.state == State::Free {
            return Err(UNKNOWN_PACKET);
        }
        slot.state = State::Free;
        let sent_at = slot.sent_at;
        self.available.push_back(id);
        Ok(sent_at)
    }

    fn slot_mut(&mut self, id: u16) -> Result<&mut Slot, BenchError> {
        let index = usize::from(id).checked_sub(1).ok_or(UNKNOWN_PACKET)?;
        self.slots.get_mut(index).ok_or(UNKNOWN_PACKET)
    }
}

const UNKNOWN_PACKET: BenchError =
    BenchError::Malformed("an acknowledgement for an unknown packet");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identifier_is_free_again_after_its_last_acknowledgement() {
        let mut in_flight = InFlightWindow::new(2);
        assert_eq!(
            (
                in_flight.allocate(5),
                in_flight.allocate(6),
                in_flight.allocate(7)
            ),
            (1, 2, 0)
        );
        assert_eq!((in_flight.available(), in_flight.outstanding()), (0, 2));
        in_flight.record_pubrec(2).unwrap();
        assert!(in_flight.record_pubrec(2).is_err());
        assert_eq!(in_flight.complete(2).unwrap(), 6);
        assert_eq!(in_flight.allocate(8), 2);
        assert_eq!(in_flight.complete(1).unwrap(), 5);
        for id in [0, 1, 3] {
            assert!(in_flight.complete(id).is_err(), "{id}");
        }
    }
}
