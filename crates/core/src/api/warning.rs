//! Warnings that a shard passes to the server log. They do not affect the shard's state.

use menzil_model::Name;

use super::Object;

/// A condition that the broker tolerates, but whose effect the user may not expect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// An argument is ignored because it applies to another kind of object.
    IgnoredArgument {
        /// The exchange or queue, or the queue of a consumer.
        object: Object,
        /// The argument's name.
        argument: Name,
    },
    /// A policy does not apply to an object because its pattern exceeded the backtracking limit.
    PatternLimit {
        /// The policy's name.
        policy: Name,
        /// The name of the exchange or queue.
        name: Name,
    },
    /// The first offset of a named consumer was not stored, because the disk is full.
    OffsetNotStored {
        /// The stream.
        stream: Name,
        /// The consumer's name.
        name: Name,
    },
    /// A stream has too many named publishers or consumers, so it has dropped the stored position
    /// of the name that was furthest behind.
    NameForgotten {
        /// The stream.
        stream: Name,
        /// The publisher or consumer.
        name: Name,
    },
    /// A queue is kept although it is auto-delete or has an expiry, because its consumer may be
    /// absent involuntarily, for example after losing a permission.
    #[doc(hidden)]
    QueueOnHold {
        /// The queue.
        queue: Name,
    },
    /// A queue with a dead-letter exchange was deleted with messages that an earlier leader had delivered. A
    /// rejection of such a delivery has no effect.
    #[doc(hidden)]
    DeletedWithEarlierDeliveries {
        /// The queue.
        queue: Name,
        /// The number of all its messages.
        count: u64,
    },
}

/// Warnings that the server has not logged yet. Warnings over the limit are dropped.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Vec<Warning>);

const WARNINGS_MAX: usize = 10;

impl Warnings {
    pub(crate) fn add(&mut self, warning: Warning) {
        if self.0.len() < WARNINGS_MAX && !self.0.contains(&warning) {
            self.0.push(warning);
        }
    }

    pub(crate) fn take_all(&mut self) -> Vec<Warning> {
        std::mem::take(&mut self.0)
    }
}
