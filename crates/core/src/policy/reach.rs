//! Determines which kinds of object a policy can affect.

use menzil_model::fact::PolicyDefinition;

use super::{ObjectKind, Policy, PolicyKey};
use crate::queue::RequestedSettings;

/// The kinds of object that a policy affects if their name matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// Whether the policy affects exchanges.
    pub exchanges: bool,
    /// Whether the policy affects at least one queue type.
    pub queues: bool,
}

impl Reach {
    /// Determines which kinds of object a policy affects. Keys that are only hints for cluster
    /// placement affect nothing.
    pub fn of(definition: &PolicyDefinition) -> Self {
        let policy = Policy::new(definition.clone());
        let fields = || {
            let fields = definition.definition.fields();
            fields.filter_map(|(name, value)| Some((PolicyKey::find_by_name(name)?, value)))
        };
        // A key affects queues if applying it changes the default settings.
        let has_queue_key = fields().any(|(key, value)| {
            let mut requested = RequestedSettings::default();
            key.apply_to_settings(value, &mut requested);
            requested != RequestedSettings::default()
        });
        let has_exchange_key = fields().any(|(key, _)| key.exchange_argument_name().is_some());
        let mut queues = [
            ObjectKind::ClassicQueue,
            ObjectKind::QuorumQueue,
            ObjectKind::Stream,
        ]
        .into_iter();
        Self {
            exchanges: has_exchange_key && policy.applies_to_kind(ObjectKind::Exchange),
            queues: has_queue_key && queues.any(|kind| policy.applies_to_kind(kind)),
        }
    }
}
