//! Warnings for the log. They change nothing in a shard.

use menzil_model::Name;

use super::Object;

/// Something that the broker accepted and that does not work as its author may expect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// An argument belongs to another kind of object.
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
        /// The consumer.
        name: Name,
    },
    /// A stream has too many named publishers or consumers, and forgot the one furthest behind.
    NameForgotten {
        /// The stream.
        stream: Name,
        /// The publisher or consumer.
        name: Name,
    },
}

/// Warnings that the driver has not taken yet. Warnings over the limit are dropped.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Vec<Warning>);

const WARNINGS_MAX: usize = 10;

impl Warnings {
    pub(crate) fn add(&mut self, warning: Warning) {
        if self.0.len() < WARNINGS_MAX && !self.0.contains(&warning) {
            self.0.push(warning);
        }
    }

    pub(crate) fn take(&mut self) -> Vec<Warning> {
        std::mem::take(&mut self.0)
    }
}
