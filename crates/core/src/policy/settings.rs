//! Merges queue arguments with policies.

use menzil_model::fact::QueueDefinition;
use menzil_model::{Table, Value};

use super::{ObjectKind, Policies};
use crate::api::{Refusal, Warnings};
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
    let (mut requested, arguments) = parse_stored_arguments(queue, kind);
    for effective in policies.effective_values_or_warn(kind, queue.name.as_bytes(), warnings) {
        let argument = arguments.find(&argument_name_for_key(effective.key.name));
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

/// Parses a queue's valid arguments, and also returns them. A stored argument can be invalid if the
/// release that accepted it did not know it.
fn parse_stored_arguments(queue: &QueueDefinition, kind: ObjectKind) -> (RequestedSettings, Table) {
    let mut arguments = queue.arguments.clone();
    loop {
        match RequestedSettings::from_arguments(&queue.name, &arguments) {
            Ok(requested) => return (requested, arguments),
            Err(
                Refusal::InvalidArgument { argument, .. }
                | Refusal::InvalidType { argument, .. }
                | Refusal::ArgumentOfOtherType { argument, .. },
            ) if arguments.find(argument.as_bytes()).is_some() => {
                arguments = arguments.without(argument.as_bytes());
            }
            Err(refusal) => {
                debug_assert!(false, "{refusal:?} must name one of the queue's arguments");
                let requested = RequestedSettings {
                    is_quorum: kind == ObjectKind::QuorumQueue,
                    is_stream: kind == ObjectKind::Stream,
                    ..RequestedSettings::default()
                };
                return (requested, Table::empty());
            }
        }
    }
}

/// Returns the name of the queue argument that corresponds to a policy key.
pub(crate) fn argument_name_for_key(key: &str) -> Vec<u8> {
    [b"x-", key.as_bytes()].concat()
}
