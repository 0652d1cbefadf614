//! `…/effective-settings`: what arguments and policies set on a queue or exchange.

use menzil_core::{Object, SettingOrigin, SettingValue};
use menzil_model::text_of;

use crate::http::prelude::*;
use crate::http::request::change::{existing_shard, object_not_found};
use crate::http::request::fields::Short;
use crate::http::request::read_request::text;

type ObjectPath = Path<(String, Short)>;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct EffectiveSettings {
    settings: Vec<EffectiveSetting>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct EffectiveSetting {
    key: String,
    /// A string, number or boolean; for other field types, an object that names the `type`.
    value: Value,
    /// `argument`, `policy` or `operator policy`.
    origin: &'static str,
    /// The name of the policy.
    by: Option<String>,
}

/// Returns the `settings` of a queue, each with the argument or policy that it comes from.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/effective-settings", tag = "policies",
    responses((status = 200, body = EffectiveSettings))))]
pub(crate) async fn queue(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, name)): ObjectPath,
) -> Reply {
    check_visible(&node, &caller, &vhost)?;
    run_blocking(move || ok(&settings_json(&node, &vhost, &Object::Queue(name.name()))?)).await
}

/// Returns the `settings` of an exchange, each with the argument or policy that it comes from.
#[cfg_attr(test, utoipa::path(get, path = "/api/exchanges/{vhost}/{name}/effective-settings", tag = "policies",
    responses((status = 200, body = EffectiveSettings))))]
pub(crate) async fn exchange(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, name)): ObjectPath,
) -> Reply {
    check_visible(&node, &caller, &vhost)?;
    run_blocking(move || {
        ok(&settings_json(
            &node,
            &vhost,
            &Object::Exchange(name.exchange_name()),
        )?)
    })
    .await
}

fn check_visible(node: &Node, caller: &Caller, vhost: &str) -> Result<(), ApiError> {
    // This lookup comes first because its 404 names the unknown virtual host.
    existing_shard(node, vhost)?;
    caller.visible_shard(node, vhost).map(drop)
}

/// Returns the effective settings of a queue or exchange as JSON, without permission checks.
pub(crate) fn settings_json(node: &Node, vhost: &str, object: &Object) -> Result<Value, ApiError> {
    let effective = existing_shard(node, vhost)?
        .effective_settings(object)
        .ok_or_else(|| match object {
            Object::Queue(name) => object_not_found("queue", name.as_bytes(), vhost),
            Object::Exchange(name) => object_not_found("exchange", name.as_bytes(), vhost),
        })?;
    let settings = effective.settings.iter().map(|setting| {
        let value = match &setting.value {
            SettingValue::Text(text) => json!(text_of(text)),
            SettingValue::Integer(number) => json!(number),
            SettingValue::Flag(flag) => json!(flag),
            SettingValue::Other(kind) => json!({ "type": kind }),
        };
        let (origin, policy_name) = match &setting.origin {
            SettingOrigin::Argument => ("argument", None),
            SettingOrigin::Policy(name) => ("policy", Some(text(name))),
            SettingOrigin::OperatorPolicy(name) => ("operator policy", Some(text(name))),
        };
        EffectiveSetting {
            key: setting.key.to_string(),
            value,
            origin,
            by: policy_name,
        }
    });
    Ok(json!(EffectiveSettings {
        settings: settings.collect()
    }))
}
