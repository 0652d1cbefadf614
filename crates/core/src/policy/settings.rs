//! Merges queue arguments with policies.

use menzil_model::Value;
use menzil_model::fact::QueueDefinition;

use super::{ObjectKind, Policies};
use crate::api::Warnings;
use crate::queue::{RequestedSettings, Settings};

impl ObjectKind {
    pub(crate) fn for_queue(queue: &QueueDefinition) -> Self {
        match queue.arguments.find(b"x-queue-type") {
            Some(Value::LongString(b"quorum")) => Self::QuorumQueue,
            Some(Value::LongString(b"stream")) => Self::Stream,
            _ => Self::ClassicQueue,
        }
    }
}

/// Returns a queue's effective settings: its arguments merged with policies, key by key.
pub(crate) fn effective_queue_settings(queue: &QueueDefinition, policies: &Policies) -> Settings {
    queue_settings_with_warnings(queue, policies, &mut Warnings::default())
}

/// As [`effective_queue_settings`], with a warning for each policy pattern that exceeds the
/// backtracking limit.
pub(crate) fn queue_settings_with_warnings(
    queue: &QueueDefinition,
    policies: &Policies,
    warnings: &mut Warnings,
) -> Settings {
    let kind = ObjectKind::for_queue(queue);
    // The arguments were validated when the queue was declared.
    let mut requested = RequestedSettings::from_arguments(&queue.name, &queue.arguments)
        .unwrap_or_else(|_| RequestedSettings {
            is_quorum: kind == ObjectKind::QuorumQueue,
            is_stream: kind == ObjectKind::Stream,
            ..RequestedSettings::default()
        });
    for effective in policies.effective_values_or_warn(kind, queue.name.as_bytes(), warnings) {
        let argument = queue
            .arguments
            .find(&argument_name_for_key(effective.key.name));
        let argument_wins = |argument| {
            effective
                .key
                .argument_wins_over_policy(argument, effective.value, kind)
        };
        if !argument.is_some_and(argument_wins) {
            effective
                .key
                .apply_to_settings(effective.value, &mut requested);
        }
    }
    requested.resolve_defaults()
}

/// Returns the name of the queue argument that corresponds to a policy key.
pub(crate) fn argument_name_for_key(key: &str) -> Vec<u8> {
    [b"x-", key.as_bytes()].concat()
}
