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
    fn of_policy(given: EffectiveValue<'_>) -> Self {
        let name = given.set_by.name.clone();
        Self {
            key: Name::from(given.key.name),
            value: SettingValue::new(given.value),
            origin: if given.set_by.is_operator {
                SettingOrigin::OperatorPolicy(name)
            } else {
                SettingOrigin::Policy(name)
            },
        }
    }

    fn of_argument(key: &[u8], value: Value<'_>) -> Self {
        Self {
            key: Name::cut(key),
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

fn effective_settings_of_queue(
    policies: &Policies,
    name: &Name,
    definition: &QueueDefinition,
) -> Vec<Setting> {
    let subject = ObjectKind::of_queue(definition);
    let given = policies.effective_values(subject, name.as_bytes());
    let wins = |given: &EffectiveValue<'_>| {
        let argument = definition
            .arguments
            .find(&argument_name_for_key(given.key.name));
        !argument.is_some_and(|own| {
            given
                .key
                .argument_wins_over_policy(own, given.value, subject)
        })
    };
    let policies: Vec<EffectiveValue<'_>> = given.into_iter().filter(wins).collect();
    let of_arguments = definition.arguments.fields().filter_map(|(name, value)| {
        let key = name.strip_prefix(b"x-")?;
        let beaten = policies
            .iter()
            .any(|given| given.key.name.as_bytes() == key);
        (!beaten).then(|| Setting::of_argument(key, value))
    });
    let of_policies = policies.iter().copied().map(Setting::of_policy);
    of_arguments.chain(of_policies).collect()
}

fn effective_settings_of_exchange(
    policies: &Policies,
    topology: &Topology,
    name: &Name,
) -> Option<Vec<Setting>> {
    let arguments = &topology.exchange(name.as_bytes())?.arguments;
    let mut given = if name.is_empty() {
        Vec::new()
    } else {
        policies.effective_values(ObjectKind::Exchange, name.as_bytes())
    };
    given.retain(|given| {
        given.key.exchange_argument_name().is_some_and(|argument| {
            let own = arguments.find(argument.as_bytes());
            let keeps = |own| {
                let subject = ObjectKind::Exchange;
                given
                    .key
                    .argument_wins_over_policy(own, given.value, subject)
            };
            !own.is_some_and(keeps)
        })
    });
    let is_beaten = |name: &[u8]| {
        given
            .iter()
            .map(|given| given.key.exchange_argument_name())
            .flatten()
            .any(|argument| argument.as_bytes() == name)
    };
    let own = arguments
        .fields()
        .filter(|(name, _)| !is_beaten(name))
        .map(|(name, value)| {
            let key = name.strip_prefix(b"x-").unwrap_or(name);
            Setting::of_argument(key, value)
        });
    let mut settings: Vec<Setting> = own.collect();
    settings.extend(given.iter().copied().map(Setting::of_policy));
    Some(settings)
}
