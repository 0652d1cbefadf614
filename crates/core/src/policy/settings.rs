//! Merges queue arguments with policies.

use menzil_model::Value;
use menzil_model::fact::QueueDefinition;

use super::{ObjectKind, Policies};
use crate::api::Warnings;
use crate::queue::{RequestedSettings, Settings};

impl ObjectKind {
    pub(crate) fn of_queue(queue: &QueueDefinition) -> Self {
        match queue.arguments.find(b"x-queue-type") {
            Some(Value::LongString(b"quorum")) => Self::QuorumQueue,
            Some(Value::LongString(b"stream")) => Self::Stream,
            _ => Self::ClassicQueue,
        }
    }
}

/// Returns a queue's effective settings: its arguments merged with policies, key by key.
pub(crate) fn settings_of(queue: &QueueDefinition, policies: &Policies) -> Settings {
    settings_or_warn(queue, policies, &mut Warnings::default())
}

/// As [`settings_of`], with a warning for each policy pattern that exceeds the backtracking limit.
pub(crate) fn settings_or_warn(
    queue: &QueueDefinition,
    policies: &Policies,
    warnings: &mut Warnings,
) -> Settings {
    let subject = ObjectKind::of_queue(queue);
    // The arguments were validated when the queue was declared.
    let requested = RequestedSettings::of(&queue.name, &queue.arguments);
    let mut requested = requested.unwrap_or_else(|_| RequestedSettings {
        is_quorum: subject == ObjectKind::QuorumQueue,
        is_stream: subject == ObjectKind::Stream,
        ..RequestedSettings::default()
    });
    for given in policies.effective_values_or_warn(subject, queue.name.as_bytes(), warnings) {
        let argument = queue.arguments.find(&argument_of(given.key.name));
        let keeps = |own| given.key.keeps_argument(own, given.value, subject);
        if !argument.is_some_and(keeps) {
            given.key.set(given.value, &mut requested);
        }
    }
    requested.resolve()
}

/// Returns the name of the queue argument that corresponds to a policy key.
pub(crate) fn argument_of(key: &str) -> Vec<u8> {
    [b"x-", key.as_bytes()].concat()
}
