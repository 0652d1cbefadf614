//! The IDs by which operators name the messages of a queue.
//!
//! ```text
//! the sequence's priority : 8 bits | check : 24 bits | the arrival number's low bits : 32 bits
//! ```
//! The check tells a message from others that have had its sequence. It is never 0, so the plain
//! sequences that release 0.3.0 used as IDs can be recognized. They are accepted only for reading.
//!
//! The other 40 bits are masked with a key of the queue, and for a transient entry also of the shard
//! driver. An ID of another queue, or of a message that a crash has lost, therefore points to a
//! random place, which is almost always empty. The check's high byte tells which key applies.
//!
//! A *sequence*, or *place*, is an entry's position in its queue. It consists of the priority and
//! the *arrival number*, which counts the entries of the queue. The *check* is a hash of the entry.

use menzil_core::{EntryState, PeekedEntry};
use menzil_model::Sequence;

use crate::inspection::moment::{entry_key, place_key};
use crate::inspection::peek::Cursor;

const ARRIVAL_MASK: u64 = (1 << 32) - 1;
const CHECK_MASK: u64 = ((1 << 24) - 1) << 32;
const CHECK_MIN: u64 = 1 << 32;
/// The high byte of the check in the ID of a transient entry.
const TRANSIENT: u64 = 0xFF << 48;
const PRIORITY_MASK: u64 = !(CHECK_MASK | ARRIVAL_MASK);

impl Cursor {
    /// The ID of an entry of the cursor's queue.
    pub fn message_id(&self, entry: &PeekedEntry) -> u64 {
        let check = entry_key(&self.shard, self.queue, entry) & CHECK_MASK;
        let check = if entry.is_durable() {
            // The high byte must not mark the entry as transient, and the check must not be 0.
            (check % TRANSIENT).max(CHECK_MIN)
        } else {
            check | TRANSIENT
        };
        let place = entry.sequence().0 ^ place_key(&self.shard, self.queue, entry.is_durable());
        (place & !CHECK_MASK) | check
    }

    /// The sequence of the message with this ID, if the queue has it. It blocks.
    pub fn find_sequence(&self, id: u64) -> Option<Sequence> {
        let entry = self.entry_at(self.sequence_in(id)?)?;
        (self.message_id(&entry) == id).then(|| entry.sequence())
    }

    /// The place that the message with this ID has or had. Returns `None` if the queue never had
    /// that place, or has another message there. It blocks.
    pub fn locate(&self, id: u64) -> Option<Sequence> {
        // An ID without a check is a plain sequence from release 0.3.0.
        if id & CHECK_MASK == 0 {
            return Some(Sequence(id));
        }
        let sequence = self.sequence_in(id)?;
        self.entry_at(sequence)
            .is_none_or(|entry| self.message_id(&entry) == id)
            .then_some(sequence)
    }

    /// Decodes the sequence in an ID. The ID has only the low bits of the arrival number, so the
    /// newest number with these bits is assumed.
    fn sequence_in(&self, id: u64) -> Option<Sequence> {
        let is_durable = id & TRANSIENT != TRANSIENT;
        let place = id ^ place_key(&self.shard, self.queue, is_durable);
        let next = self.shard.inspect(|shard| shard.next_arrival(self.queue))?;
        let last = next.checked_sub(1)?;
        let distance = last.wrapping_sub(place) & ARRIVAL_MASK;
        let arrival = last.checked_sub(distance)?;
        Some(Sequence((place & PRIORITY_MASK) | arrival))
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
