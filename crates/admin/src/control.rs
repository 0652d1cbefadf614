//! What Menzil's own commands ask a running server, at `/api/control`.

use menzil_core::{Object, PolicyReach, SettingOrigin, SettingValue};
use menzil_model::fact::PolicyDefinition;
use menzil_model::{Escaped, Name, text_of};
use menzil_node::driver::Node;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::definitions::{self, PolicyParts};
use crate::definitions::{shard, slash};
use crate::explain::{self, Question};
use crate::{delays, policies, stats};

/// The most bytes of a question's content.
pub(crate) const CONTENT_BYTES_MAX: usize = 256 << 20;

/// Answers a question. It may wait for the disk: not for tasks.
pub(crate) fn answer(
    node: &Node,
    by: &Name,
    word: &str,
    vhost: Option<&str>,
    content: &[u8],
) -> Result<Value, String> {
    match word {
        "stats" => Ok(stats::all(node)),
        "queue" => read(content).and_then(|asked| queue(node, &asked)),
        "explain" => read(content).and_then(|asked| explained(node, &asked)),
        "policies" => Ok(policies(node)),
        "set-policy" => read(content).and_then(|asked| set_policy(node, &asked)),
        "clear-policy" => read(content).and_then(|asked| clear_policy(node, &asked)),
        "effective" => read(content).and_then(|asked| effective(node, &asked)),
        "import" => import(node, by, vhost, content),
        "delays" => read(content).and_then(|asked| delays::list(node, &asked)),
        "cancel-delays" => read(content).and_then(|asked| delays::cancel(node, &asked)),
        _ => Err(format!(
            "ask for stats, queue, explain, policies, set-policy, clear-policy, effective, import, \
             delays or cancel-delays, not {word:?}"
        )),
    }
}

fn read<'a, T: Deserialize<'a>>(content: &'a [u8]) -> Result<T, String> {
    serde_json::from_slice(content).map_err(|error| error.to_string())
}

fn explained(node: &Node, asked: &Question) -> Result<Value, String> {
    let answer = explain::of_server(node, asked)?;
    serde_json::to_value(answer).map_err(|error| error.to_string())
}

/// `vhost` is that of what names none.
fn import(node: &Node, by: &Name, vhost: Option<&str>, content: &[u8]) -> Result<Value, String> {
    let parsed = definitions::parse(content, vhost).map_err(|error| error.to_string())?;
    let imported = definitions::import(node, by, parsed, &mut |_, _| ());
    Ok(json!(imported.map_err(|error| error.to_string())?))
}

#[derive(Deserialize)]
struct SetPolicy {
    #[serde(default = "slash")]
    vhost: String,
    name: String,
    #[serde(default)]
    operator: bool,
    #[serde(flatten)]
    parts: PolicyParts,
}

#[derive(Deserialize)]
struct ClearPolicy {
    #[serde(default = "slash")]
    vhost: String,
    name: String,
    #[serde(default)]
    operator: bool,
}

#[derive(Deserialize)]
struct QueueOf {
    #[serde(default = "slash")]
    vhost: String,
    queue: String,
}

#[derive(Deserialize)]
struct EffectiveOf {
    #[serde(default = "slash")]
    vhost: String,
    queue: Option<String>,
    exchange: Option<String>,
}

/// One queue in numbers.
fn queue(node: &Node, asked: &QueueOf) -> Result<Value, String> {
    let QueueOf { vhost, queue } = asked;
    let found = shard(node, vhost)?.numbers_of(queue.as_bytes());
    let found = found.ok_or_else(|| absent("queue", queue, vhost))?;
    Ok(stats::of_queue(&found))
}

fn absent(kind: &str, name: &str, vhost: &str) -> String {
    let (name, vhost) = (Escaped(name.as_bytes()), Escaped(vhost.as_bytes()));
    format!("there is no {kind} '{name}' in virtual host '{vhost}'")
}

fn set_policy(node: &Node, asked: &SetPolicy) -> Result<Value, String> {
    let shard = shard(node, &asked.vhost)?;
    let policy = policies::set(node, &shard, (&asked.name, asked.operator), &asked.parts);
    let policy = policy.map_err(|mistakes| {
        let plain: Vec<String> = mistakes.into_iter().map(|mistake| mistake.plain).collect();
        plain.join("; ")
    })?;
    let mut set = of_policy(&shard.name, &policy);
    let reach = PolicyReach::of(&policy);
    if let Some(fields) = set.as_object_mut() {
        fields.insert("exchanges".to_owned(), json!(reach.exchanges));
        fields.insert("queues".to_owned(), json!(reach.queues));
    }
    Ok(json!({ "set": set }))
}

fn clear_policy(node: &Node, asked: &ClearPolicy) -> Result<Value, String> {
    let shard = shard(node, &asked.vhost)?;
    if !policies::clear(node, &shard, (&asked.name, asked.operator)) {
        return Err(format!(
            "there is no {} {:?} in virtual host {:?}",
            kind(asked.operator),
            asked.name,
            asked.vhost
        ));
    }
    Ok(json!({ "cleared": asked.name }))
}

fn kind(is_operator: bool) -> &'static str {
    if is_operator {
        "operator policy"
    } else {
        "policy"
    }
}

fn policies(node: &Node) -> Value {
    let all = node.shards.all().flat_map(|shard| {
        let policies = shard.policies().into_iter();
        policies.map(move |policy| of_policy(&shard.name, &policy))
    });
    json!({ "policies": all.collect::<Vec<_>>() })
}

fn of_policy(vhost: &Name, policy: &PolicyDefinition) -> Value {
    let mut shown = policies::json(vhost, policy);
    if let Some(fields) = shown.as_object_mut() {
        fields.insert("operator".to_owned(), policy.is_operator.into());
    }
    shown
}

fn effective(node: &Node, asked: &EffectiveOf) -> Result<Value, String> {
    let shard = shard(node, &asked.vhost)?;
    let object = match (&asked.queue, &asked.exchange) {
        (Some(queue), None) => Object::Queue(Name::cut(queue.as_bytes())),
        (None, Some(exchange)) => Object::Exchange(Name::cut(exchange.as_bytes())),
        _ => return Err("name a queue or an exchange".to_owned()),
    };
    let Some(effective) = shard.effective(&object) else {
        return Err(match (&asked.queue, &asked.exchange) {
            (Some(name), _) => absent("queue", name, &asked.vhost),
            (None, name) => absent(
                "exchange",
                name.as_deref().unwrap_or_default(),
                &asked.vhost,
            ),
        });
    };
    let settings = effective.settings.iter().map(|setting| {
        let value = match &setting.value {
            SettingValue::Text(text) => json!(text_of(text)),
            SettingValue::Integer(number) => json!(number),
            SettingValue::Flag(flag) => json!(flag),
            SettingValue::Other(kind) => json!({ "type": kind }),
        };
        let (origin, by) = match &setting.origin {
            SettingOrigin::Argument => ("argument", Value::Null),
            SettingOrigin::Policy(name) => ("policy", json!(text_of(name.as_bytes()))),
            SettingOrigin::OperatorPolicy(name) => {
                ("operator policy", json!(text_of(name.as_bytes())))
            }
        };
        json!({ "key": setting.key.to_string(), "value": value, "origin": origin, "by": by })
    });
    Ok(json!({ "settings": settings.collect::<Vec<_>>() }))
}
