//! Counters for shards, exchanges, queues and channels.

mod counters;
mod traffic;

pub use counters::Counters;
pub use traffic::{Consumed, DeliveryCounters, Publishes, Traffic};

/// Implements `+=` field by field. Omitting a field is a compile error.
#[doc(hidden)]
#[macro_export]
macro_rules! add_by_field {
    ($name:ty: $($field:ident)+) => {
        impl std::ops::AddAssign for $name {
            fn add_assign(&mut self, Self { $($field),+ }: Self) {
                $(self.$field += $field;)+
            }
        }
    };
}

/// A number of messages, and the total size of their bodies.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessageTotals {
    /// The number of messages.
    pub count: u64,
    /// The total size of their bodies.
    pub bytes: u64,
}

impl MessageTotals {
    pub(crate) fn add(&mut self, count: u64, bytes: u64) {
        self.count += count;
        self.bytes += bytes;
    }
}

/// Where the messages of a queue are. `None` means unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueStorage {
    /// The messages that survive a restart.
    pub persistent: Option<MessageTotals>,
    /// The ready and the unacknowledged messages whose bodies are in memory.
    pub in_memory: Option<(MessageTotals, MessageTotals)>,
}
