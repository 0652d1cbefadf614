//! Policies: settings for every exchange and queue whose name matches a pattern.
//!
//! The matching policy with the highest priority applies, and ties go to the first by name. A
//! layered policy inherits unset keys from the next matching policy, recursively. Operator policies
//! are selected in the same way, and their values constrain those of ordinary policies. The result
//! is merged with the object's arguments, key by key (see `keys`).
//!
//! This module does not depend on queue state. Names are unique among the ordinary policies, and
//! among the operator policies.

mod check;
mod error;
mod keys;
mod pattern;
mod reach;
mod retention;
mod settings;
#[cfg(test)]
mod tests;
mod trial;
mod view;

use menzil_model::fact::{ApplyTo, PolicyDefinition};
use menzil_model::{Name, Value};

use self::keys::LAYERED_KEY;
pub use self::pattern::{Inclusion, Pattern};
use crate::api::{Warning, Warnings};

pub use check::PolicyRequest;
pub use error::PolicyError;
pub(crate) use keys::PolicyKey;
pub use keys::{check_policy_level, is_policy_key};
pub use reach::Reach;
pub(crate) use settings::{
    argument_name_for_key, effective_queue_settings, queue_settings_with_warnings,
};
pub use trial::{PolicyOutcome, PolicyTrial};
pub use view::{Applied, PoliciesView};

/// The kind of object that a policy applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectKind {
    Exchange,
    ClassicQueue,
    QuorumQueue,
    Stream,
}

/// All policies of a virtual host.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    /// Ordinary policies, in order of precedence.
    ordinary: Vec<Policy>,
    operator_policies: Vec<Policy>,
}

#[derive(Clone, Debug)]
struct Policy {
    definition: PolicyDefinition,
    pattern: Pattern,
    /// Whether the policy inherits the keys that it does not set from the next matching policy.
    is_layered: bool,
    /// Whether all of the policy's keys are supported by exchanges, classic queues, quorum queues
    /// and streams, in that order.
    supported_kinds: [bool; 4],
}

/// The maximum number of ordinary policies, and also of operator policies, in a virtual host.
pub(crate) const POLICIES_MAX: usize = 1000;

/// The effective value of a key, and the policy that set it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EffectiveValue<'a> {
    pub(crate) key: &'static PolicyKey,
    pub(crate) value: Value<'a>,
    pub(crate) set_by: &'a PolicyDefinition,
}

impl Policy {
    fn new(definition: PolicyDefinition) -> Self {
        let keys = || {
            let fields = definition.definition.fields();
            fields.filter_map(|(name, _)| PolicyKey::find_by_name(name))
        };
        let kinds = [
            ObjectKind::Exchange,
            ObjectKind::ClassicQueue,
            ObjectKind::QuorumQueue,
            ObjectKind::Stream,
        ];
        // A key that streams ignore must not change their retention. A policy still applies to
        // streams after one is added, and a policy with nothing else does not apply to them.
        let has_other_keys =
            keys().any(|key| !key.is_ignored_by_streams() && key.name != LAYERED_KEY);
        let supports = |kind: ObjectKind| {
            keys().all(|key| {
                key.is_supported_by(kind) || (has_other_keys && key.is_ignored_by_streams())
            })
        };
        Self {
            pattern: Pattern::stored(&definition.pattern),
            is_layered: matches!(
                definition.definition.find(LAYERED_KEY.as_bytes()),
                Some(Value::Bool(true))
            ),
            supported_kinds: kinds.map(supports),
            definition,
        }
    }

    /// Returns the sort key: highest priority first, then by name.
    fn precedence_sort_key(&self) -> (std::cmp::Reverse<i64>, &Name) {
        let definition = &self.definition;
        (std::cmp::Reverse(definition.priority), &definition.name)
    }

    /// Whether the policy can apply to this kind of object.
    fn applies_to_kind(&self, kind: ObjectKind) -> bool {
        let apply_to = self.definition.apply_to;
        let [exchanges, classic_queues, quorum_queues, streams] = self.supported_kinds;
        let (exact_apply_to, are_keys_supported) = match kind {
            ObjectKind::Exchange => (ApplyTo::Exchanges, exchanges),
            ObjectKind::ClassicQueue => (ApplyTo::ClassicQueues, classic_queues),
            ObjectKind::QuorumQueue => (ApplyTo::QuorumQueues, quorum_queues),
            ObjectKind::Stream => (ApplyTo::Streams, streams),
        };
        let is_covered = apply_to == ApplyTo::All
            || apply_to == exact_apply_to
            || (apply_to == ApplyTo::Queues && kind != ObjectKind::Exchange);
        is_covered && are_keys_supported
    }

    fn applies_to(&self, kind: ObjectKind, name: &[u8]) -> bool {
        self.applies_to_kind(kind) && self.pattern.is_match(name)
    }
}

impl Policies {
    fn policy_list(&self, is_operator: bool) -> &Vec<Policy> {
        if is_operator {
            &self.operator_policies
        } else {
            &self.ordinary
        }
    }

    fn policy_list_mut(&mut self, is_operator: bool) -> &mut Vec<Policy> {
        if is_operator {
            &mut self.operator_policies
        } else {
            &mut self.ordinary
        }
    }

    /// Adds a policy, or replaces the one with the same name.
    pub(crate) fn set(&mut self, definition: PolicyDefinition) {
        self.remove(&definition.name, definition.is_operator);
        let list = self.policy_list_mut(definition.is_operator);
        let policy = Policy::new(definition);
        let position = list
            .partition_point(|other| other.precedence_sort_key() < policy.precedence_sort_key());
        list.insert(position, policy);
    }

    pub(crate) fn remove(&mut self, name: &Name, is_operator: bool) {
        self.policy_list_mut(is_operator)
            .retain(|policy| policy.definition.name != *name);
    }

    pub(crate) fn find(&self, name: &Name, is_operator: bool) -> Option<&PolicyDefinition> {
        Some(&self.find_policy(name, is_operator)?.definition)
    }

    pub(crate) fn pattern_of(&self, name: &Name, is_operator: bool) -> Option<&Pattern> {
        Some(&self.find_policy(name, is_operator)?.pattern)
    }

    fn find_policy(&self, name: &Name, is_operator: bool) -> Option<&Policy> {
        self.policy_list(is_operator)
            .iter()
            .find(|policy| policy.definition.name == *name)
    }

    /// Returns the number of operator policies or of ordinary policies.
    pub(crate) fn count(&self, is_operator: bool) -> usize {
        self.policy_list(is_operator).len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ordinary.is_empty() && self.operator_policies.is_empty()
    }

    /// Returns the number of policies whose pattern needs the backtracking regex engine.
    pub(crate) fn backtracking_pattern_count(&self) -> usize {
        self.ordinary
            .iter()
            .chain(&self.operator_policies)
            .filter(|policy| policy.pattern.needs_backtracking())
            .count()
    }

    /// Returns ordinary policies and then operator policies, each in order of precedence.
    pub(crate) fn all(&self) -> impl Iterator<Item = &PolicyDefinition> {
        self.ordinary
            .iter()
            .chain(&self.operator_policies)
            .map(|policy| &policy.definition)
    }

    /// Returns the effective policy values for an object, one per key.
    pub(crate) fn effective_values(
        &self,
        kind: ObjectKind,
        name: &[u8],
    ) -> Vec<EffectiveValue<'_>> {
        self.effective_values_or_warn(kind, name, &mut Warnings::default())
    }

    /// As [`Policies::effective_values`], with a warning for each pattern that exceeds the
    /// backtracking limit.
    pub(crate) fn effective_values_or_warn(
        &self,
        kind: ObjectKind,
        name: &[u8],
        warnings: &mut Warnings,
    ) -> Vec<EffectiveValue<'_>> {
        let mut values = values_with_inheritance(&self.ordinary, kind, name, warnings);
        for operator_value in values_with_inheritance(&self.operator_policies, kind, name, warnings)
        {
            // All keys are in one static table, so equal keys have the same address.
            let ordinary = values
                .iter_mut()
                .find(|ordinary| std::ptr::eq(ordinary.key, operator_value.key));
            match ordinary {
                None => values.push(operator_value),
                Some(ordinary) => {
                    let merge_rule = ordinary
                        .key
                        .operator_merge_rule
                        .unwrap_or(keys::MergeRule::Override);
                    if !merge_rule.base_value_wins_over_override(
                        ordinary.value,
                        operator_value.value,
                        kind,
                    ) {
                        *ordinary = operator_value;
                    }
                }
            }
        }
        values
    }
}

/// Returns the values of the first matching policy. If it has `layered` set, unset keys are
/// inherited from the next matching policy.
fn values_with_inheritance<'a>(
    policies: &'a [Policy],
    kind: ObjectKind,
    name: &[u8],
    warnings: &mut Warnings,
) -> Vec<EffectiveValue<'a>> {
    let mut values: Vec<EffectiveValue<'a>> = Vec::new();
    for policy in policies
        .iter()
        .filter(|policy| policy.applies_to_kind(kind))
    {
        let is_match = policy.pattern.try_match(name).unwrap_or_else(|| {
            warnings.add(Warning::PatternLimit {
                policy: policy.definition.name.clone(),
                name: Name::truncated_from(name),
            });
            false
        });
        if !is_match {
            continue;
        }
        for (name, value) in policy.definition.definition.fields() {
            let Some(key) = PolicyKey::find_by_name(name).filter(|key| key.name != LAYERED_KEY)
            else {
                continue;
            };
            if !values.iter().any(|other| std::ptr::eq(other.key, key)) {
                values.push(EffectiveValue {
                    key,
                    value,
                    set_by: &policy.definition,
                });
            }
        }
        if !policy.is_layered {
            break;
        }
    }
    values
}
