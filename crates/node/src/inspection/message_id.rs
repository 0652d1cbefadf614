//! The IDs by which operators name the messages of a queue.
//!
//! A *sequence* is an entry's position in its queue. It consists of the priority and the *arrival
//! number*, which counts the entries of the queue. A sequence can be used again, for example after
//! a crash, so an ID also contains the *check*, which is a hash of the entry.
//!
//! ```text
//! priority : 8 bits | check : 24 bits | the arrival number's low bits : 32 bits
//! ```
//!
//! The priority and the arrival number are scrambled by XOR with a key of the queue. For a
//! transient entry, the key also changes with every restart and change of leader. An ID of another
//! queue, or of a message that a crash has lost, therefore decodes to a random sequence, which
//! almost never has an entry. The check's high byte tells which of the two keys applies.
//!
//! Release 0.3.0 used plain sequences as IDs. They can be recognized because a check is never 0,
//! and they are accepted only for reading.

use menzil_core::{EntryState, PeekedEntry};
use menzil_model::Sequence;

use crate::inspection::moment::{entry_key, sequence_scramble_key};
use crate::inspection::peek::Cursor;

const ARRIVAL_MASK: u64 = (1 << 32) - 1;
const CHECK_MASK: u64 = ((1 << 24) - 1) << 32;
const CHECK_MIN: u64 = 1 << 32;
/// The high byte of the check in the ID of a transient entry.
const TRANSIENT_MARKER: u64 = 0xFF << 48;
const PRIORITY_MASK: u64 = !(CHECK_MASK | ARRIVAL_MASK);

impl Cursor {
    /// The ID of an entry of the cursor's queue.
    pub fn message_id(&self, entry: &PeekedEntry) -> u64 {
        let check = entry_key(&self.shard, self.queue, entry) & CHECK_MASK;
        let check = if entry.is_durable() {
            // The high byte must not mark the entry as transient, and the check must not be 0.
            (check % TRANSIENT_MARKER).max(CHECK_MIN)
        } else {
            check | TRANSIENT_MARKER
        };
        let scrambled =
            entry.sequence().0 ^ sequence_scramble_key(&self.shard, self.queue, entry.is_durable());
        (scrambled & !CHECK_MASK) | check
    }

    /// The sequence of the message with this ID, if the queue has it. It blocks.
    pub fn find_sequence(&self, id: u64) -> Option<Sequence> {
        let entry = self.entry_at(self.decode_sequence(id)?)?;
        (self.message_id(&entry) == id).then(|| entry.sequence())
    }

    /// The sequence that the message with this ID has or had. Returns `None` if the queue never had
    /// that sequence, or has another message there. It blocks.
    pub fn locate(&self, id: u64) -> Option<Sequence> {
        // An ID without a check is a plain sequence from release 0.3.0.
        if id & CHECK_MASK == 0 {
            return Some(Sequence(id));
        }
        let sequence = self.decode_sequence(id)?;
        self.entry_at(sequence)
            .is_none_or(|entry| self.message_id(&entry) == id)
            .then_some(sequence)
    }

    /// Decodes the sequence in an ID. The ID has only the low bits of the arrival number, so the
    /// newest number with these bits is assumed.
    fn decode_sequence(&self, id: u64) -> Option<Sequence> {
        let is_durable = id & TRANSIENT_MARKER != TRANSIENT_MARKER;
        let unscrambled = id ^ sequence_scramble_key(&self.shard, self.queue, is_durable);
        let next_arrival = self.shard.inspect(|shard| shard.next_arrival(self.queue))?;
        let last_arrival = next_arrival.checked_sub(1)?;
        let distance = last_arrival.wrapping_sub(unscrambled) & ARRIVAL_MASK;
        let arrival = last_arrival.checked_sub(distance)?;
        Some(Sequence((unscrambled & PRIORITY_MASK) | arrival))
    }

    /// Finds the entry with this sequence, whichever state it is in.
    fn entry_at(&self, sequence: Sequence) -> Option<PeekedEntry> {
        use EntryState::{Ready, Retrying, Unacknowledged};
        let slices = self.shard.inspect(|shard| {
            [Ready, Unacknowledged, Retrying]
                .map(|state| shard.peek(self.queue, state, sequence, 1))
        });
        slices
            .into_iter()
            .filter_map(|slice| slice?.open().pop())
            .find(|entry| entry.sequence() == sequence)
    }
}
