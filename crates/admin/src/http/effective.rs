//! `…/effective-settings`: what arguments and policies set on a queue or exchange.

use menzil_core::{Object, SettingOrigin, SettingValue};
use menzil_model::text_of;

use super::change::{existing_shard, missing_object};
use super::fields::Short;
use super::prelude::*;
use super::read_request::text;

pub(super) fn routes() -> Routes {
    Routes::default()
        .routes(routes!(queue))
        .routes(routes!(exchange))
}

type Named = Path<(String, Short)>;

/// The `settings` of a queue, each with the argument or policy that it comes from.
#[utoipa::path(
    get,
    path = "/api/queues/{vhost}/{name}/effective-settings",
    tag = "policies"
)]
async fn queue(
    State(node): State<Arc<Node>>,
    _: Administrator,
    Path((vhost, name)): Named,
) -> Reply {
    blocking(move || ok(&of(&node, &vhost, &Object::Queue(name.name()))?)).await
}

/// The `settings` of an exchange, each with the argument or policy that it comes from.
#[utoipa::path(
    get,
    path = "/api/exchanges/{vhost}/{name}/effective-settings",
    tag = "policies"
)]
async fn exchange(
    State(node): State<Arc<Node>>,
    _: Administrator,
    Path((vhost, name)): Named,
) -> Reply {
    blocking(move || ok(&of(&node, &vhost, &Object::Exchange(name.exchange()))?)).await
}

pub(super) fn of(node: &Node, vhost: &str, object: &Object) -> Result<Value, ApiError> {
    let effective = existing_shard(node, vhost)?.effective(object);
    let effective = effective.ok_or_else(|| match object {
        Object::Queue(name) => missing_object("queue", name.as_bytes(), vhost),
        Object::Exchange(name) => missing_object("exchange", name.as_bytes(), vhost),
    })?;
    let settings = effective.settings.iter().map(|setting| {
        let value = match &setting.value {
            SettingValue::Text(text) => json!(text_of(text)),
            SettingValue::Integer(number) => json!(number),
            SettingValue::Flag(flag) => json!(flag),
            SettingValue::Other(kind) => json!({ "type": kind }),
        };
        let (origin, by) = match &setting.origin {
            SettingOrigin::Argument => ("argument", None),
            SettingOrigin::Policy(name) => ("policy", Some(text(name))),
            SettingOrigin::OperatorPolicy(name) => ("operator policy", Some(text(name))),
        };
        json!({ "key": setting.key.to_string(), "value": value, "origin": origin, "by": by })
    });
    Ok(json!({ "settings": settings.collect::<Vec<_>>() }))
}
