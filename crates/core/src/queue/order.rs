//! The bit layout of a *sequence*, the number that gives an entry its position in a queue. The
//! layout depends on the queue's order, and always has a counter of the arriving entries.
//!
//! ```text
//! arrival    counter
//! priority   255 - priority : 8 bits | counter : 56 bits
//! quorum     32 - priority : 8 bits | counter : 56 bits
//! time       milliseconds since 1970 : 42 bits | counter : 22 bits
//! session    counter | MQTT delivery flags : 5 bits
//! ```
//!
//! The lowest sequence is delivered first. Entries with the same priority or time in the upper bits
//! are in arrival order. The upper bits of a quorum queue's entry are 0 if it was stored without a
//! priority, by a release before 0.3.0 or in a cluster whose nodes did not all support priorities
//! yet (below feature level 2). Such entries are the oldest, and are delivered first. The upper
//! bits that encode a priority are called the entry's class.

use menzil_model::Sequence;

use super::Settings;
use crate::mqtt::SESSION_FLAG_BITS;

/// The order in which a queue delivers its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DeliveryOrder {
    /// First in, first out.
    #[default]
    Fifo,
    /// Highest priority first, with this maximum priority.
    Priority(u8),
    /// Highest priority first, with the fixed range of a quorum queue.
    Quorum {
        /// The highest class, and so the lowest priority, that an entry has had. It starts as the
        /// class of the default priority.
        last_class: u8,
    },
    /// By arrival time, which the sequence encodes. Used for an exchange's retained messages.
    ArrivalTime,
    /// By due time. Used for delayed messages.
    DueTime,
    /// First in, first out, with MQTT delivery flags in the sequence.
    Session,
}

/// The number of low bits that hold the arrival counter in the sequence of a priority queue. No
/// queue can exhaust them.
const COUNTER_BITS: u32 = 56;
const COUNTER_MASK: u64 = (1 << COUNTER_BITS) - 1;

/// The highest priority in a quorum queue, and the priority of a message without one, as in
/// RabbitMQ 4.3.
const QUORUM_PRIORITY_MAX: u8 = 31;
const QUORUM_PRIORITY_DEFAULT: u8 = 4;

/// The upper bits of the sequence of a message without a priority in a quorum queue.
pub(super) const QUORUM_DEFAULT_PRIORITY_BITS: u8 = quorum_priority_bits(QUORUM_PRIORITY_DEFAULT);

/// The flag bit in the sequence of an MQTT session entry that was sent immediately on arrival.
const SENT_ON_ARRIVAL: u64 = 1 << 3;

/// The number of low bits that hold the counter in a time-based sequence. The counter distinguishes
/// sequences within a millisecond.
const TIME_COUNTER_BITS: u32 = 22;
pub(crate) const TIME_COUNTER_MASK: u64 = (1 << TIME_COUNTER_BITS) - 1;

/// The latest time that a sequence encodes. It leaves the highest bit of the sequence clear.
const TIME_MAX: u64 = u64::MAX >> (TIME_COUNTER_BITS + 1);

/// How many sequence numbers within one millisecond are tried to find an unused one for a delayed
/// message.
const CANDIDATES_PER_MILLISECOND: u64 = 64;

/// The distance between the sequence numbers tried for a delayed message. It is large because the
/// messages of a transaction get adjacent ones.
const CANDIDATE_STEP: u64 = 65_521;

impl DeliveryOrder {
    /// Returns the order of a queue with these settings.
    pub(crate) fn for_settings(settings: &Settings) -> Self {
        match settings.priority_max {
            0 if settings.is_quorum => Self::Quorum {
                last_class: QUORUM_DEFAULT_PRIORITY_BITS,
            },
            0 => Self::Fifo,
            max => Self::Priority(max),
        }
    }

    /// Whether a message's position depends on its priority.
    pub(crate) fn has_priorities(self) -> bool {
        matches!(self, Self::Priority(_) | Self::Quorum { .. })
    }

    /// Whether a message without a priority gets the sequence that
    /// [`super::Queue::default_sequence`] returns.
    pub(crate) fn uses_default_sequence(self) -> bool {
        matches!(self, Self::Fifo | Self::Quorum { .. })
    }

    /// Returns the priority that a message counts as. `priority` is 0 if the message has none, and
    /// `is_set` is called only if that must be distinguished from a priority of 0.
    #[inline]
    pub(crate) fn effective_priority(self, priority: u8, is_set: impl FnOnce() -> bool) -> u8 {
        match self {
            Self::Quorum { .. } if priority == 0 && !is_set() => QUORUM_PRIORITY_DEFAULT,
            Self::Quorum { .. } => priority.min(QUORUM_PRIORITY_MAX),
            Self::Priority(max) => priority.min(max),
            Self::Fifo | Self::ArrivalTime | Self::DueTime | Self::Session => priority,
        }
    }

    /// Whether entries that arrived earlier can be behind the entry with this sequence.
    pub(crate) fn may_precede_older_entries(self, sequence: Sequence) -> bool {
        match self {
            Self::Priority(_) => true,
            Self::Quorum { last_class } => class_of(sequence) < last_class,
            Self::Fifo | Self::ArrivalTime | Self::DueTime | Self::Session => false,
        }
    }

    /// Records that an entry has this sequence, for [`Self::may_precede_older_entries`].
    #[inline]
    pub(crate) fn record_sequence(&mut self, sequence: Sequence) {
        if let Self::Quorum { last_class } = self {
            *last_class = class_of(sequence).max(*last_class);
        }
    }

    /// Returns the lowest sequence of the next lower priority, if there can be one.
    pub(crate) fn start_of_next_priority(self, sequence: Sequence) -> Option<Sequence> {
        let class = class_of(sequence).checked_add(1)?;
        self.has_priorities()
            .then(|| sequence_with_priority_bits(class, 0))
    }

    /// Returns the arrival counter that a sequence contains.
    pub(crate) fn arrival_counter_of(self, sequence: Sequence) -> u64 {
        match self {
            Self::Fifo | Self::ArrivalTime => sequence.0,
            Self::Priority(_) | Self::Quorum { .. } => sequence.0 & COUNTER_MASK,
            Self::DueTime => sequence.0 & TIME_COUNTER_MASK,
            Self::Session => sequence.0 >> SESSION_FLAG_BITS,
        }
    }

    /// Returns the queue's new arrival counter after `sequence` was used; `next` is the old one.
    pub(crate) fn next_arrival_counter(self, sequence: Sequence, next: u64) -> u64 {
        let counter = self.arrival_counter_of(sequence);
        match self {
            Self::Fifo
            | Self::ArrivalTime
            | Self::Priority(_)
            | Self::Quorum { .. }
            | Self::Session => next.max(counter.saturating_add(1)),
            // This sequence holds only the low bits of the arrival counter, so an old sequence
            // seems to be far ahead, and must not advance the counter. A delayed message reuses its
            // old sequence when only some of its target queues have accepted the message.
            Self::DueTime => {
                let distance = (counter + 1).wrapping_sub(next) & TIME_COUNTER_MASK;
                let is_reused = distance > TIME_COUNTER_MASK / 2;
                if is_reused { next } else { next + distance }
            }
        }
    }

    /// Returns the lowest sequence with this arrival counter, with the priority or time bits set to
    /// zero.
    pub(crate) fn first_sequence_for_counter(self, counter: u64) -> u64 {
        match self {
            Self::Fifo
            | Self::ArrivalTime
            | Self::Priority(_)
            | Self::Quorum { .. }
            | Self::DueTime => counter,
            Self::Session => counter << SESSION_FLAG_BITS,
        }
    }

    /// Returns the sequence bits that mark an entry as sent immediately on arrival.
    pub(crate) fn sent_on_arrival_flag_mask(self) -> u64 {
        match self {
            Self::Fifo
            | Self::ArrivalTime
            | Self::Priority(_)
            | Self::Quorum { .. }
            | Self::DueTime => 0,
            Self::Session => SENT_ON_ARRIVAL,
        }
    }
}

/// Returns the sequence of an MQTT session entry with this counter and these flags.
pub(crate) fn mqtt_session_sequence(counter: u64, flags: u8) -> Sequence {
    let flag_mask = (1 << SESSION_FLAG_BITS) - 1;
    Sequence((counter << SESSION_FLAG_BITS) | (u64::from(flags) & flag_mask))
}

/// Returns candidate sequences for a message due at `time`. The first is almost always free, but
/// the 22-bit counter wraps around.
pub(crate) fn candidate_sequences_for_time(
    time: u64,
    counter: u64,
) -> impl Iterator<Item = Sequence> {
    (0..).flat_map(move |delay_ms: u64| {
        let first = first_sequence_at_time(time.saturating_add(delay_ms)).0;
        (0..CANDIDATES_PER_MILLISECOND).map(move |attempt| {
            let low_bits = counter.wrapping_add(attempt * CANDIDATE_STEP) & TIME_COUNTER_MASK;
            Sequence(first | low_bits)
        })
    })
}

/// Returns the sequence for this priority and counter.
pub(crate) fn priority_sequence(priority: u8, counter: u64) -> Sequence {
    sequence_with_priority_bits(u8::MAX - priority, counter & COUNTER_MASK)
}

/// Returns the upper bits of the sequences of a priority in a quorum queue.
pub(super) const fn quorum_priority_bits(priority: u8) -> u8 {
    QUORUM_PRIORITY_MAX.saturating_sub(priority) + 1
}

/// Returns the sequence with these upper bits and this counter.
#[inline]
pub(super) fn sequence_with_priority_bits(class: u8, counter: u64) -> Sequence {
    Sequence(u64::from(class) << COUNTER_BITS | counter)
}

/// Returns the upper bits of a sequence, which encode its priority.
#[inline]
fn class_of(sequence: Sequence) -> u8 {
    let [class, ..] = sequence.0.to_be_bytes();
    class
}

/// Returns the first sequence of a millisecond.
pub(crate) fn first_sequence_at_time(time: u64) -> Sequence {
    let time = time.min(TIME_MAX);
    Sequence(time << TIME_COUNTER_BITS)
}

/// Returns the time in a sequence, in milliseconds since 1970.
pub(crate) fn time_of_sequence(sequence: Sequence) -> u64 {
    sequence.0 >> TIME_COUNTER_BITS
}

/// Returns the lowest sequence that has the same priority as this one.
#[inline]
pub(crate) fn first_sequence_of_priority(sequence: Sequence) -> u64 {
    sequence.0 & !COUNTER_MASK
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn sequences_sort_by_priority_then_arrival(
            a in (any::<u8>(), 0..1_u64 << 50),
            b in (any::<u8>(), 0..1_u64 << 50),
        ) {
            let key = |(priority, counter): (u8, u64)| (u8::MAX - priority, counter);
            let sequence = |(priority, counter)| priority_sequence(priority, counter);
            prop_assert_eq!(sequence(a).cmp(&sequence(b)), key(a).cmp(&key(b)));
            prop_assert_eq!(DeliveryOrder::Priority(9).arrival_counter_of(sequence(a)), a.1);
            prop_assert_eq!(first_sequence_of_priority(sequence(a)), sequence((a.0, 0)).0);
        }
    }

    #[test]
    fn without_priorities_the_counter_is_the_sequence() {
        assert_eq!(
            DeliveryOrder::for_settings(&Settings::default()).arrival_counter_of(Sequence(77)),
            77
        );
    }

    #[test]
    fn a_sequence_encodes_its_time() {
        for now in [0, 1, 1_764_000_000_000, (1 << 41) - 1] {
            let sequence = first_sequence_at_time(now);
            assert_eq!(time_of_sequence(sequence), now);
            assert_eq!(time_of_sequence(Sequence(sequence.0 + 4_000_000)), now);
        }
        assert!(first_sequence_at_time(u64::MAX).0 < 1 << 63);
    }
}
