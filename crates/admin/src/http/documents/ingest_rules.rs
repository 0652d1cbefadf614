//! `/api/ingest-rules`: manages the rules that say which messages are stored in which collections.
//!
//! A collection holds messages as JSON documents. The rules are stored in the catalog, together
//! with the users, permissions and virtual hosts.
//!
//! The creator of a rule is the user who set it. The rule is suspended while its creator lacks a
//! permission that the rule needs.

use menzil_base::config::IngestRule;
use menzil_core::{Right, Subject};
use menzil_model::text_of;
use menzil_node::auth::owners::rule_checker;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::ingest_rules;

use crate::http::access::caller::require_allowed;
use crate::http::prelude::*;
use crate::http::request::catalog::{authorize_creator, change_catalog};
use crate::http::request::change::VhostRequest;

/// Lists the ingest rules of all virtual hosts.
#[cfg_attr(test, utoipa::path(get, path = "/api/ingest-rules", tag = "documents",
    responses((status = 200, body = Listing<schemas::IngestRule>))))]
pub(crate) async fn list(State(node): State<Arc<Node>>, caller: Caller, query: Query) -> Reply {
    let shards = caller
        .visible_shards(&node)
        .into_iter()
        .filter(|shard| caller.can_access_vhost(&shard.name));
    query.list_response(
        shards
            .flat_map(|shard| rules_as_json(&node, &shard))
            .collect(),
    )
}

/// Lists the ingest rules of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/ingest-rules/{vhost}", tag = "documents",
    responses((status = 200, body = Listing<schemas::IngestRule>))))]
pub(crate) async fn list_of_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    let shard = caller.accessible_shard(&node, &vhost)?;
    query.list_response(rules_as_json(&node, &shard))
}

/// Returns an ingest rule.
#[cfg_attr(test, utoipa::path(get, path = "/api/ingest-rules/{vhost}/{name}", tag = "documents",
    responses((status = 200, body = schemas::IngestRule))))]
pub(crate) async fn show(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, name)): Path<(String, String)>,
    query: Query,
) -> Reply {
    let shard = caller.accessible_shard(&node, &vhost)?;
    let rule = rules_as_json(&node, &shard)
        .into_iter()
        .find(|rule| rule.get("name").is_some_and(|rule_name| *rule_name == name));
    query.object_response(rule.ok_or_else(ApiError::not_found)?)
}

/// Returns the rules of a virtual host as JSON. Each says whether the settings define it and, if it
/// is suspended, why.
fn rules_as_json(node: &Node, shard: &ShardDriver) -> Vec<Value> {
    let configured = ingest_rules::configured(&node.settings, &shard.name);
    let rules = ingest_rules::all(&node.settings, &node.catalog.read(), &shard.name);
    let suspended = rule_checker(node).suspended_rules(&shard.name);
    let objects = rules.into_iter().map(|rule| {
        let suspension = suspended
            .iter()
            .find(|(name, _)| name.as_bytes() == rule.name().as_bytes());
        let from_settings = configured.contains(&rule);
        let vhost = Some(text_of(shard.name.as_bytes()));
        let mut fields = json!(IngestRule { vhost, ..rule });
        if let Some(fields) = fields.as_object_mut() {
            fields.insert(FROM_SETTINGS.to_owned(), from_settings.into());
            if let Some((_, reason)) = suspension {
                fields.insert(SUSPENDED.to_owned(), reason.to_string().into());
            }
        }
        fields
    });
    objects.collect()
}

const FROM_SETTINGS: &str = "from_settings";
const SUSPENDED: &str = "suspended";

/// Sets an ingest rule, which applies to messages published from now on.
///
/// It needs the `policymaker` tag, configure permission on the collection's name, and the
/// permissions to bind a queue to the same messages. The caller becomes its creator, and the rule
/// is suspended while that user lacks any of these.
#[cfg_attr(test, utoipa::path(put, path = "/api/ingest-rules/{vhost}/{name}", tag = "documents",
    request_body = schemas::IngestRule))]
pub(crate) async fn put(
    request: VhostRequest,
    Path((vhost, name)): Path<(String, String)>,
    Body(fields): Body<serde_json::Map<String, Value>>,
) -> Reply {
    let invalid =
        |reason: String| ApiError::bad_request(format_args!("ingest rule {name:?}: {reason}"));
    let rule = parse_rule(fields).map_err(|error| invalid(error.to_string()))?;
    let rule = IngestRule {
        vhost: Some(vhost.clone()),
        name: Some(name.clone()),
        ..rule
    };
    rule.check().map_err(invalid)?;

    let checked_rule = rule.clone();
    let vhost_name = request.shard.name.clone();
    // Check the caller's permissions for the rule, and get the name to store as its creator.
    let creator = authorize_creator(&request.node, &request.caller, move |node, owner| {
        rule_checker(node).check(owner, &vhost_name, &checked_rule)
    })
    .await?;
    check_may_replace(&request, &name).await?;
    // Two collections cannot have names that differ only in case.
    let collection = [rule.collection.as_str()];
    if let Some((_, reason)) = request
        .shard
        .inspect(|shard| ingest_rules::find_case_conflict(shard, collection))
    {
        return Err(invalid(reason));
    }

    let is_new = change_catalog(request.node, request.caller, move |draft| {
        let is_new = draft.set_ingest_rule(rule, creator)?;
        draft.check_ingest_rule(&vhost, &name)?;
        Ok(is_new)
    });
    created(is_new.await?)
}

pub(super) fn parse_rule(
    mut fields: serde_json::Map<String, Value>,
) -> Result<IngestRule, serde_path_to_error::Error<serde_json::Error>> {
    // A client may send back the response of a `GET`, so its read-only fields are ignored.
    fields.remove(FROM_SETTINGS);
    fields.remove(SUSPENDED);
    serde_path_to_error::deserialize(Value::Object(fields))
}

/// Deletes an ingest rule. Its collection and documents stay.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/ingest-rules/{vhost}/{name}", tag = "documents")
)]
pub(crate) async fn delete(
    request: VhostRequest,
    Path((vhost, name)): Path<(String, String)>,
) -> Reply {
    check_may_replace(&request, &name).await?;
    change_catalog(request.node, request.caller, move |draft| {
        draft.delete_ingest_rule(&vhost, &name)
    })
    .await?;
    no_content()
}

/// Checks that the caller may replace or delete the rule of that name, if there is one.
async fn check_may_replace(request: &VhostRequest, name: &str) -> Result<(), ApiError> {
    let catalog = request.node.catalog.read();
    match catalog
        .ingest_rules
        .get([request.shard.name.as_bytes(), name.as_bytes()])
    {
        Some(rule) => check_collection(request, rule).await,
        None => Ok(()),
    }
}

/// Requires configure permission on a rule's collection, which is checked like a queue's name.
async fn check_collection(request: &VhostRequest, rule: &IngestRule) -> Result<(), ApiError> {
    let name = &rule.collection;
    let may_configure = request.has_permission(Subject::Queue(name.as_bytes(), Right::Configure));
    let reason = format!("the user has no configure permission on collection '{name}'");
    require_allowed(may_configure.await?, &reason)
}
