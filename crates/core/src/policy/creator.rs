//! Whether a policy applies to the queues of MQTT shared subscriptions, and on whose behalf.
//!
//! Both are keys of the policy's definition, so they are stored and replaced together with it.

use menzil_model::fact::PolicyDefinition;
use menzil_model::{TableBuilder, Value};

pub(super) const SKIP_SHARED: &str = "skip-shared-subscriptions";

/// This is not a valid policy key, so no request can set it.
const CREATOR: &str = "created-by";

/// The user whose permissions the policy needs in order to apply to shared subscriptions.
pub fn of(policy: &PolicyDefinition) -> Option<&str> {
    let Value::LongString(name) = policy.definition.find(CREATOR.as_bytes())? else {
        return None;
    };
    str::from_utf8(name).ok()
}

/// Sets or removes the creator.
pub fn set(policy: &mut PolicyDefinition, creator: Option<&str>) {
    let value = creator.map(|name| Value::LongString(name.as_bytes()));
    replace(policy, CREATOR, value);
}

/// Whether the policy leaves shared subscriptions alone.
pub fn skips_shared(policy: &PolicyDefinition) -> bool {
    let value = policy.definition.find(SKIP_SHARED.as_bytes());
    matches!(value, Some(Value::Bool(true)))
}

/// Makes the policy leave shared subscriptions alone. It then needs no creator.
pub fn skip_shared(policy: &mut PolicyDefinition) {
    set(policy, None);
    replace(policy, SKIP_SHARED, Some(Value::Bool(true)));
}

/// The policy without the keys that the broker adds. Tools compare it with what they have sent.
pub fn as_requested(policy: &PolicyDefinition) -> PolicyDefinition {
    let mut policy = policy.clone();
    set(&mut policy, None);
    replace(&mut policy, SKIP_SHARED, None);
    policy
}

fn replace(policy: &mut PolicyDefinition, key: &str, value: Option<Value<'_>>) {
    if value.is_none() && policy.definition.find(key.as_bytes()).is_none() {
        return;
    }
    let mut table = TableBuilder::new();
    for (name, other) in policy.definition.fields() {
        if name != key.as_bytes() {
            table = table.field(&String::from_utf8_lossy(name), other);
        }
    }
    if let Some(value) = value {
        table = table.field(key, value);
    }
    policy.definition = table.build();
}
