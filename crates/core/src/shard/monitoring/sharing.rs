//! Estimates how many backlogs share the disk space of their messages, which are stored once.
//!
//! A backlog is taken to share a message with the recipients that are drained in the same way and
//! are at least about as large, because those keep it for as long.

use std::collections::BTreeMap;

use super::backlog::{ENTRY_BYTES, Measurement};

/// The disk space of an entry, however many backlogs share its message.
pub(super) const SHARED_ENTRY_BYTES: u64 = 16;
/// The parts of a message are summed in this fraction of a byte.
const UNITS_PER_BYTE: u64 = 1024;

/// The sums over the recent messages of one backlog, in [`UNITS_PER_BYTE`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sharing {
    received: u64,
    /// Each message is divided by the number of its recipients.
    divided: u64,
    /// The same, but at least [`SHARED_ENTRY_BYTES`].
    stored: u64,
}

impl Sharing {
    /// Adds a message that `recipient_count` backlogs share. `held` is the backlog without it.
    pub(super) fn add(&mut self, held: &Measurement, message_bytes: u64, recipient_count: u64) {
        // The messages that have left lose their influence.
        let held_units = held.disk_bytes.saturating_mul(UNITS_PER_BYTE);
        while self.received / 2 > held_units {
            self.received /= 2;
            self.divided /= 2;
            self.stored /= 2;
        }
        let units = (message_bytes + ENTRY_BYTES) * UNITS_PER_BYTE;
        let part = units / recipient_count;
        self.received += units;
        self.divided += part;
        self.stored += part.max(SHARED_ENTRY_BYTES * UNITS_PER_BYTE);
    }

    /// Returns the average number of backlogs that have the same messages.
    pub(super) fn count(&self) -> u64 {
        (self.received / self.divided.max(1)).max(1)
    }

    /// Returns the number by which the backlog's disk space is divided.
    pub(super) fn divisor(&self) -> u64 {
        (self.received / self.stored.max(1)).max(1)
    }
}

/// The recipients of one message.
pub(super) struct Recipients {
    message_bytes: u64,
    counts: BTreeMap<Class, u64>,
}

impl Recipients {
    pub(super) fn new(message_bytes: u64, recipients: impl Iterator<Item = Measurement>) -> Self {
        let mut counts = BTreeMap::new();
        for recipient in recipients {
            *counts
                .entry(Class::of(&recipient, message_bytes))
                .or_default() += 1;
        }
        Self {
            message_bytes,
            counts,
        }
    }

    /// Returns how many recipients share the message with this one, including itself.
    pub(super) fn count_for(&self, recipient: &Measurement) -> u64 {
        let own = Class::of(recipient, self.message_bytes);
        let largest = Class {
            size_bits: u64::BITS,
            ..own
        };
        let counts = self.counts.range(own..=largest).map(|(_, count)| count);
        counts.sum::<u64>().max(1)
    }
}

/// How a recipient is drained, and about how large it is once it has the message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    has_consumer: bool,
    accumulates: bool,
    size_bits: u32,
}

impl Class {
    fn of(recipient: &Measurement, message_bytes: u64) -> Self {
        Self {
            has_consumer: recipient.has_consumer,
            accumulates: recipient.accumulates(),
            size_bits: (recipient.message_bytes + message_bytes).bit_width(),
        }
    }
}
