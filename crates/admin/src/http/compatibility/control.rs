//! `/api/control/{question}`: aliases of other routes, kept for clients of 0.1.0.
//!
//! Arguments are in the body, and every refusal has the status 400. Add no operations here.

use menzil_core::Object;
use menzil_model::Name;

use crate::definitions::{self, CONTENT_BYTES_MAX, PolicyParts};
use crate::http::audit::pending::PendingRecord;
use crate::http::diagnostics::{explain, stats};
use crate::http::messaging::delays;
use crate::http::objects::effective;
use crate::http::objects::policies::check_operator_policies_editable;
use crate::http::prelude::*;
use crate::http::request::change::existing_shard;
use crate::http::request::read_request::extend_object;
use crate::policies;

/// The arguments of `set-policy` and `clear-policy`.
#[derive(Deserialize)]
struct PolicyOf {
    #[serde(default = "default_vhost")]
    vhost: String,
    name: String,
    #[serde(default)]
    operator: bool,
    #[serde(flatten)]
    parts: PolicyParts,
}

/// The arguments of `queue`.
#[derive(Deserialize)]
struct QueueOf {
    #[serde(default = "default_vhost")]
    vhost: String,
    queue: String,
}

/// The arguments of `effective`, which names either a queue or an exchange.
#[derive(Deserialize)]
struct EffectiveOf {
    #[serde(default = "default_vhost")]
    vhost: String,
    queue: Option<String>,
    exchange: Option<String>,
}

/// The arguments of `delays`.
#[derive(Deserialize)]
struct ListOf {
    #[serde(default = "default_vhost")]
    vhost: String,
    exchange: Option<String>,
    #[serde(default)]
    after: u64,
    limit: Option<u64>,
}

/// The arguments of `cancel-delays`.
#[derive(Deserialize)]
struct CancelOf {
    #[serde(default = "default_vhost")]
    vhost: String,
    exchange: String,
    ids: Vec<u64>,
}

/// Aliases of the routes for statistics, routing, policies, imports and delayed messages.
///
/// Kept for clients of 0.1.0. Use those routes instead.
#[cfg_attr(
    test,
    utoipa::path(post, path = "/api/control/{question}", tag = "node")
)]
pub(crate) async fn ask(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(question): Path<String>,
    query: Query,
    request: axum::extract::Request,
) -> Reply {
    let body = read_body(&node, request, CONTENT_BYTES_MAX).await?;
    run_blocking(move || {
        let runtime = tokio::runtime::Handle::current();
        let mut record = prepare_audit_record(&node, &caller, &question, &body);
        if let Some(record) = &mut record {
            runtime.block_on(record.begin());
        }
        let result = execute(&node, &caller, &question, &query, &body);
        if let Some(record) = record {
            runtime.block_on(finish_audit_record(record, result.as_ref()));
        }
        ok(&result.map_err(ApiError::into_bad_request)?)
    })
    .await
}

/// Parses the arguments of a policy change. Fails if it concerns an operator policy and the
/// settings disable such changes.
fn parse_policy_change(node: &Node, caller: &Caller, body: &[u8]) -> Result<PolicyOf, ApiError> {
    let arguments: PolicyOf = parse_arguments(body)?;
    if arguments.operator {
        check_operator_policies_editable(node, caller)?;
    }
    Ok(arguments)
}

/// Executes the operation that the path's `{question}` names. Blocks the thread.
fn execute(
    node: &Node,
    caller: &Caller,
    operation: &str,
    query: &Query,
    body: &[u8],
) -> Result<Value, ApiError> {
    match operation {
        "stats" => Ok(crate::stats::node_stats(node, &caller.visible_shards(node))),
        "queue" => parse_arguments(body).and_then(|arguments: QueueOf| {
            stats::queue_counters(node, &arguments.vhost, &arguments.queue)
        }),
        "explain" => explain::explain_without_links(node, caller, &parse_arguments(body)?),
        "policies" => Ok(list_policies(node, caller)),
        "set-policy" => set_policy(node, caller, body),
        "clear-policy" => clear_policy(node, caller, body),
        "effective" => effective_settings(node, body),
        "import" => import_definitions(node, caller, query, body),
        "delays" => parse_arguments(body).and_then(|arguments: ListOf| {
            delays::page(
                node,
                &arguments.vhost,
                arguments.exchange.as_deref(),
                arguments.after,
                arguments.limit,
            )
            .map(|page| json!(page))
        }),
        "cancel-delays" => {
            let arguments: CancelOf = parse_arguments(body)?;
            Ok(json!(delays::cancel_all(
                node,
                &arguments.vhost,
                &arguments.exchange,
                &arguments.ids
            )?))
        }
        _ => Err(ApiError::bad_request(format_args!(
            "ask for stats, queue, explain, policies, set-policy, clear-policy, effective, import, \
             delays or cancel-delays, not {operation:?}"
        ))),
    }
}

fn list_policies(node: &Node, caller: &Caller) -> Value {
    let mut items = Vec::new();
    for shard in caller.visible_shards(node) {
        for policy in shard.policies() {
            let mut object = policies::json(&shard.name, &policy);
            extend_object(&mut object, json!({ "operator": policy.is_operator }));
            items.push(object);
        }
    }
    json!({ "policies": items })
}

fn set_policy(node: &Node, caller: &Caller, body: &[u8]) -> Result<Value, ApiError> {
    let arguments = parse_policy_change(node, caller, body)?;
    let shard = existing_shard(node, &arguments.vhost)?;
    let set = policies::set(
        node,
        &shard,
        &arguments.name,
        arguments.operator,
        &arguments.parts,
    )?;
    let set = crate::http::objects::policies::describe_policy(&shard, set)?;
    Ok(json!({ "set": set }))
}

fn clear_policy(node: &Node, caller: &Caller, body: &[u8]) -> Result<Value, ApiError> {
    let arguments = parse_policy_change(node, caller, body)?;
    let was_cleared = policies::clear(
        node,
        &*existing_shard(node, &arguments.vhost)?,
        &arguments.name,
        arguments.operator,
    )?;
    if was_cleared {
        return Ok(json!({ "cleared": arguments.name }));
    }
    let kind = if arguments.operator { "operator " } else { "" };
    Err(ApiError::bad_request(format_args!(
        "there is no {kind}policy {:?} in virtual host {:?}",
        arguments.name, arguments.vhost
    )))
}

fn effective_settings(node: &Node, body: &[u8]) -> Result<Value, ApiError> {
    let arguments: EffectiveOf = parse_arguments(body)?;
    let object = match (arguments.queue, arguments.exchange) {
        (Some(name), None) => Object::Queue(Name::truncated_from(name.as_bytes())),
        (None, Some(name)) => Object::Exchange(Name::truncated_from(name.as_bytes())),
        _ => return Err(ApiError::bad_request("name a queue or an exchange")),
    };
    effective::settings_json(node, &arguments.vhost, &object)
}

fn import_definitions(
    node: &Node,
    caller: &Caller,
    query: &Query,
    body: &[u8],
) -> Result<Value, ApiError> {
    let mut parsed = definitions::parse(body, query.text("vhost"))?;
    parsed.keeps_operator_policies = check_operator_policies_editable(node, caller).is_err();
    let actor = &caller.actor();
    // This route reports no progress, so the callback does nothing.
    Ok(json!(definitions::import(
        node,
        actor,
        parsed,
        &mut |_, _| ()
    )?))
}

/// Prepares the audit record that the aliased route would have. Returns `None` for an operation
/// that only reads, and for an import, which writes its own record.
fn prepare_audit_record(
    node: &Arc<Node>,
    caller: &Caller,
    operation: &str,
    body: &[u8],
) -> Option<PendingRecord> {
    match operation {
        "set-policy" => policy_record(node, caller, &parse_arguments(body).ok()?, "set"),
        "clear-policy" => policy_record(node, caller, &parse_arguments(body).ok()?, "cleared"),
        "cancel-delays" => {
            let arguments: CancelOf = parse_arguments(body).ok()?;
            let exchange = arguments.exchange.as_bytes();
            PendingRecord::new(
                node,
                caller,
                "delayed.deleted",
                Some(&arguments.vhost),
                exchange,
            )
        }
        _ => None,
    }
}

fn policy_record(
    node: &Arc<Node>,
    caller: &Caller,
    arguments: &PolicyOf,
    verb: &str,
) -> Option<PendingRecord> {
    let kind = if arguments.operator { "operator." } else { "" };
    let action = format!("policy.{kind}{verb}");
    let mut record = PendingRecord::new(
        node,
        caller,
        &action,
        Some(&arguments.vhost),
        arguments.name.as_bytes(),
    )?;
    if verb == "set" {
        record.add_detail("pattern", json!(arguments.parts.pattern));
        record.add_detail("apply-to", json!(arguments.parts.apply_to));
        record.add_detail("priority", json!(arguments.parts.priority));
        record.add_detail("definition", json!(arguments.parts.definition));
    }
    Some(record)
}

/// Completes the audit record. An operation that was refused counts as having had no effect.
async fn finish_audit_record(mut record: PendingRecord, result: Result<&Value, &ApiError>) {
    match result {
        Ok(result) => {
            let cancelled = result.get("cancelled").and_then(Value::as_array);
            record.add_detail("cancelled", cancelled.map(Vec::len));
            record.finish().await;
        }
        Err(error) => {
            let may_have_had_effect = false;
            record.fail(error.status(), may_have_had_effect).await;
        }
    }
}

fn parse_arguments<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(ApiError::bad_request)
}

fn default_vhost() -> String {
    "/".to_owned()
}
