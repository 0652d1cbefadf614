//! The effective settings of an exchange or queue, and the origin of each value.

use bytes::Bytes;
use menzil_model::fact::QueueDefinition;
use menzil_model::{Name, Value};

use crate::api::Object;
use crate::policy::{EffectiveValue, ObjectKind, Policies, argument_name_for_key};
use crate::shard::Shard;
use crate::topology::Topology;

/// An object's settings after its arguments and policies are merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effective {
    /// The settings, sorted by key. Keys omit the `x-` prefix of arguments.
    pub settings: Vec<Setting>,
}

/// One effective setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The key, spelled as in a policy.
    pub key: Name,
    /// The value in effect.
    pub value: SettingValue,
    /// The argument or policy that sets the value.
    pub origin: SettingOrigin,
}

/// A value of a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingValue {
    /// A string.
    Text(Bytes),
    /// An integer.
    Integer(i64),
    /// A boolean.
    Flag(bool),
    /// A value of any other type, represented by the type's name.
    Other(&'static str),
}

/// Where the value of a setting comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingOrigin {
    /// An argument of the declaration.
    Argument,
    /// The policy of that name.
    Policy(Name),
    /// The operator policy of that name.
    OperatorPolicy(Name),
}

impl SettingValue {
    fn new(value: Value<'_>) -> Self {
        let number = value.as_integer();
        if let Some(number) = number.and_then(|number| i64::try_from(number).ok()) {
            return Self::Integer(number);
        }
        if let Value::LongString(text) = value {
            Self::Text(Bytes::copy_from_slice(text))
        } else if let Value::Bool(flag) = value {
            Self::Flag(flag)
        } else {
            Self::Other(value.type_name())
        }
    }
}

impl Setting {
    fn from_policy(policy: EffectiveValue<'_>) -> Self {
        let name = policy.set_by.name.clone();
        Self {
            key: Name::from(policy.key.name),
            value: SettingValue::new(policy.value),
            origin: if policy.set_by.is_operator {
                SettingOrigin::OperatorPolicy(name)
            } else {
                SettingOrigin::Policy(name)
            },
        }
    }

    fn from_argument(key: &[u8], value: Value<'_>) -> Self {
        Self {
            key: Name::truncated_from(key),
            value: SettingValue::new(value),
            origin: SettingOrigin::Argument,
        }
    }
}

impl Shard {
    /// Returns the effective settings of an exchange or queue, or `None` if it does not exist.
    pub fn effective(&self, object: &Object) -> Option<Effective> {
        let mut settings = match object {
            Object::Queue(name) => {
                let queue = self.queues.by_id.get(&self.queue_id(name.as_bytes())?)?;
                effective_settings_of_queue(&self.policies, name, &queue.definition)
            }
            Object::Exchange(name) => {
                effective_settings_of_exchange(&self.policies, &self.topology, name)?
            }
        };
        settings.sort_by(|a, b| a.key.cmp(&b.key));
        Some(Effective { settings })
    }
}

/// Merges a queue's `x-` arguments with the policies that match it. Each key appears once, with the
/// value that takes precedence.
fn effective_settings_of_queue(
    policies: &Policies,
    name: &Name,
    definition: &QueueDefinition,
) -> Vec<Setting> {
    let kind = ObjectKind::for_queue(definition);
    let arguments = &definition.arguments;
    let mut policy_values = policies.effective_values(kind, name.as_bytes());
    policy_values.retain(|policy| {
        let argument = arguments.find(&argument_name_for_key(policy.key.name));
        policy_wins(policy, argument, kind)
    });

    let mut settings = Vec::new();
    for (argument, value) in arguments.fields() {
        let Some(key) = argument.strip_prefix(b"x-") else {
            continue;
        };
        let is_overridden = policy_values
            .iter()
            .any(|policy| policy.key.name.as_bytes() == key);
        if !is_overridden {
            settings.push(Setting::from_argument(key, value));
        }
    }
    settings.extend(policy_values.into_iter().map(Setting::from_policy));
    settings
}

/// Merges an exchange's arguments with the policies that match it. Returns `None` if the exchange
/// does not exist.
fn effective_settings_of_exchange(
    policies: &Policies,
    topology: &Topology,
    name: &Name,
) -> Option<Vec<Setting>> {
    let arguments = &topology.exchange(name.as_bytes())?.arguments;
    // Policies do not apply to the default exchange.
    let mut policy_values = if name.is_empty() {
        Vec::new()
    } else {
        policies.effective_values(ObjectKind::Exchange, name.as_bytes())
    };
    policy_values.retain(|policy| {
        let Some(argument) = policy.key.exchange_argument_name() else {
            return false;
        };
        policy_wins(
            policy,
            arguments.find(argument.as_bytes()),
            ObjectKind::Exchange,
        )
    });

    let mut settings = Vec::new();
    for (argument, value) in arguments.fields() {
        let is_overridden = policy_values
            .iter()
            .filter_map(|policy| policy.key.exchange_argument_name())
            .any(|overridden| overridden.as_bytes() == argument);
        if !is_overridden {
            let key = argument.strip_prefix(b"x-").unwrap_or(argument);
            settings.push(Setting::from_argument(key, value));
        }
    }
    settings.extend(policy_values.into_iter().map(Setting::from_policy));
    Some(settings)
}

/// Whether a policy's value takes effect, given the object's argument for the same setting.
fn policy_wins(policy: &EffectiveValue<'_>, argument: Option<Value<'_>>, kind: ObjectKind) -> bool {
    match argument {
        Some(argument) => !policy
            .key
            .argument_wins_over_policy(argument, policy.value, kind),
        None => true,
    }
}
