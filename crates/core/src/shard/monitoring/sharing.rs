//! Estimates how many backlogs share the disk space of their messages, which are stored once.
//!
//! Only the recipients of a backlog's last message are known. It is taken to share all its messages
//! with those that are drained in the same way, and are at least about as large.

use super::backlog::{ENTRY_BYTES, Measurement};

/// The disk space of an entry, however many backlogs share its message.
const SHARED_ENTRY_BYTES: u64 = 16;
/// Even the smallest messages can be divided by this number.
const DIVISOR_MAX_MIN: u64 = 16;
const SIZE_CLASS_COUNT: usize = u64::BITS as usize + 1;

#[derive(Clone, Copy, Debug)]
pub(super) struct Sharing {
    /// The number of backlogs that have the same messages.
    pub(super) count: u64,
    /// The number by which the disk space of each of them is divided.
    pub(super) divisor: u64,
}

impl Sharing {
    pub(super) const NONE: Self = Self {
        count: 1,
        divisor: 1,
    };
}

/// The recipients of one message.
pub(super) struct Recipients {
    message_bytes: u64,
    /// For each [`kind`] and [`size_class`], the recipients of that class or a higher one.
    counts: [[u32; SIZE_CLASS_COUNT]; 3],
}

impl Recipients {
    pub(super) fn new(message_bytes: u64, recipients: impl Iterator<Item = Measurement>) -> Self {
        let mut counts = [[0; SIZE_CLASS_COUNT]; 3];
        for recipient in recipients {
            counts[kind(&recipient)][size_class(&recipient, message_bytes)] += 1;
        }
        for classes in &mut counts {
            let mut sum = 0;
            for count in classes.iter_mut().rev() {
                sum += *count;
                *count = sum;
            }
        }
        Self {
            message_bytes,
            counts,
        }
    }

    pub(super) fn sharing_of(&self, recipient: &Measurement) -> Sharing {
        let count = self.counts[kind(recipient)][size_class(recipient, self.message_bytes)];
        let count = u64::from(count).max(1);
        let average_bytes =
            (recipient.message_bytes + self.message_bytes) / (recipient.message_count + 1);
        let divisor_max = ((average_bytes + ENTRY_BYTES) / SHARED_ENTRY_BYTES).max(DIVISOR_MAX_MIN);
        Sharing {
            count,
            divisor: count.min(divisor_max),
        }
    }
}

fn kind(recipient: &Measurement) -> usize {
    if recipient.has_consumer {
        0
    } else if recipient.is_at_limit {
        1
    } else {
        2
    }
}

/// Returns the number of binary digits in a recipient's size, once it has the message.
fn size_class(recipient: &Measurement, message_bytes: u64) -> usize {
    (u64::BITS - (recipient.message_bytes + message_bytes).leading_zeros()) as usize
}
