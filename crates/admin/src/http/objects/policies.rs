//! `/api/policies` and `/api/operator-policies`: lists, sets and deletes policies.
//!
//! The extractor `VhostRequest` holds the caller and the shard, which is the state of the path's
//! virtual host.
//!
//! The type `Owner` represents a user with the current permissions, which here is the caller.

use std::time::Instant;

use menzil_core::{PolicyError, PolicyReach, Right, Shard, Subject};
use menzil_model::Name;
use menzil_model::fact::{ApplyTo, PolicyDefinition};
use menzil_node::auth::access::{Denial, Owner};
use menzil_node::driver::shard_driver::ShardDriver;

use super::policy_usage;
use crate::definitions::{PolicyParts, parse_policy};
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::Rest;
use crate::http::request::read_request::{ReadRequest, extend_object, or_not_found};
use crate::policies;

type PolicyPath = Path<(String, String)>;

#[derive(Clone, Copy)]
enum PolicyKind {
    Regular,
    Operator,
}

impl PolicyKind {
    fn is_operator(self) -> bool {
        matches!(self, Self::Operator)
    }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct NewPolicy {
    /// A regular expression that selects queues and exchanges by name.
    #[cfg_attr(test, schema(value_type = String))]
    pattern: Option<Value>,
    /// Keys such as `alternate-exchange` or `max-length`.
    #[cfg_attr(test, schema(value_type = Object))]
    definition: Option<Value>,
    /// Of the matching policies, the one with the highest priority applies. Default 0.
    #[cfg_attr(test, schema(value_type = Option<i64>))]
    priority: Option<Value>,
    /// `all` (default), `exchanges`, `queues`, `classic_queues` or `quorum_queues`.
    #[serde(rename = "apply-to")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    apply_to: Option<Value>,
    #[serde(flatten)]
    _rest: Rest,
}

impl From<NewPolicy> for PolicyParts {
    fn from(body: NewPolicy) -> Self {
        Self {
            pattern: body.pattern,
            apply_to: body.apply_to,
            priority: body.priority,
            definition: body.definition,
        }
    }
}

/// Lists the policies of all virtual hosts.
#[cfg_attr(test, utoipa::path(get, path = "/api/policies", tag = "policies",
    params(("usage" = Option<bool>, Query, description = "Add `precedence` and `usage`")),
    responses((status = 200, body = Listing<policies::Policy>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, _| list_policies(request, PolicyKind::Regular))
        .await
}

/// Lists the policies of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/policies/{vhost}", tag = "policies",
    params(("usage" = Option<bool>, Query, description = "Add `precedence` and `usage`")),
    responses((status = 200, body = Listing<policies::Policy>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// Returns a policy.
#[cfg_attr(test, utoipa::path(get, path = "/api/policies/{vhost}/{name}", tag = "policies",
    responses((status = 200, body = policies::Policy))))]
pub(crate) async fn show(request: ReadRequest, Path((_, name)): PolicyPath) -> Reply {
    request
        .query
        .object_response(find(request.shard()?, &name, PolicyKind::Regular)?)
}

/// Creates or replaces a policy, and responds once it is applied.
///
/// With `?describe=true` the response is the policy, with `exchanges` and `queues` saying whether it
/// can affect those, and errors omit RabbitMQ's wording.
#[cfg_attr(test, utoipa::path(put, path = "/api/policies/{vhost}/{name}", tag = "policies", request_body = NewPolicy,
    params(("describe" = Option<bool>, Query, description = "Return the policy, and report errors without RabbitMQ's wording"))))]
pub(crate) async fn put(
    vhost_request: VhostRequest,
    Path((_, name)): PolicyPath,
    query: Query,
    Body(body): Body<NewPolicy>,
) -> Reply {
    run_blocking(move || set(&vhost_request, &name, PolicyKind::Regular, &query, body)).await
}

/// Deletes a policy.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/policies/{vhost}/{name}", tag = "policies")
)]
pub(crate) async fn delete(vhost_request: VhostRequest, Path((_, name)): PolicyPath) -> Reply {
    run_blocking(move || clear(&vhost_request, &name, PolicyKind::Regular)).await
}

/// Lists the operator policies of all virtual hosts.
#[cfg_attr(test, utoipa::path(get, path = "/api/operator-policies", tag = "policies",
    params(("usage" = Option<bool>, Query, description = "Add `precedence` and `usage`")),
    responses((status = 200, body = Listing<policies::Policy>))))]
pub(crate) async fn list_operators(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, _| list_policies(request, PolicyKind::Operator))
        .await
}

/// Lists the operator policies of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/operator-policies/{vhost}", tag = "policies",
    params(("usage" = Option<bool>, Query, description = "Add `precedence` and `usage`")),
    responses((status = 200, body = Listing<policies::Policy>))))]
pub(crate) async fn list_operators_in(request: ReadRequest) -> Reply {
    list_operators(request).await
}

/// Returns an operator policy.
#[cfg_attr(test, utoipa::path(get, path = "/api/operator-policies/{vhost}/{name}", tag = "policies",
    responses((status = 200, body = policies::Policy))))]
pub(crate) async fn show_operators(request: ReadRequest, Path((_, name)): PolicyPath) -> Reply {
    request
        .query
        .object_response(find(request.shard()?, &name, PolicyKind::Operator)?)
}

/// Creates or replaces an operator policy. Takes `?describe=true` as a policy does.
#[cfg_attr(test, utoipa::path(put, path = "/api/operator-policies/{vhost}/{name}", tag = "policies", request_body = NewPolicy,
    params(("describe" = Option<bool>, Query, description = "Return the policy, and report errors without RabbitMQ's wording"))))]
pub(crate) async fn put_operators(
    vhost_request: VhostRequest,
    Path((_, name)): PolicyPath,
    query: Query,
    Body(body): Body<NewPolicy>,
) -> Reply {
    check_operator_policies_editable(&vhost_request.node, &vhost_request.caller)?;
    run_blocking(move || set(&vhost_request, &name, PolicyKind::Operator, &query, body)).await
}

/// Deletes an operator policy.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/operator-policies/{vhost}/{name}",
        tag = "policies"
    )
)]
pub(crate) async fn delete_operators(
    vhost_request: VhostRequest,
    Path((_, name)): PolicyPath,
) -> Reply {
    check_operator_policies_editable(&vhost_request.node, &vhost_request.caller)?;
    run_blocking(move || clear(&vhost_request, &name, PolicyKind::Operator)).await
}

/// Fails if the settings disable changes to operator policies. Like `rabbitmqctl`, the control
/// socket is exempt.
pub(crate) fn check_operator_policies_editable(
    node: &Node,
    caller: &Caller,
) -> Result<(), ApiError> {
    if node.settings.is_feature_disabled("operator_policy_changes")
        && !caller.identity.is_data_dir_owner
    {
        return Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "method_not_allowed",
            "Broker settings disallow editing of operator policies.",
        ));
    }
    Ok(())
}

fn list_policies(request: &ReadRequest, kind: PolicyKind) -> Reply {
    let mut items = Vec::new();
    // Counting the objects that use each policy can take long, so the counts are omitted after this
    // deadline.
    let deadline = Instant::now() + policy_usage::MATCHING_TIME_MAX;
    for shard in &request.shards {
        let mut definitions = shard.policies();
        definitions.retain(|policy| policy.is_operator == kind.is_operator());
        if request.query.flag("usage") && !definitions.is_empty() {
            let usage_by_policy = if Instant::now() < deadline {
                policy_usage::count(shard, &request.queues(shard), kind.is_operator(), deadline)
            } else {
                None
            };
            for (policy, precedence) in definitions.iter().zip(1..) {
                let usage = usage_by_policy
                    .as_ref()
                    .map(|counts| counts.get(&policy.name).copied().unwrap_or_default());
                items.push(policies::json_with_usage(
                    &shard.name,
                    policy,
                    Some(precedence),
                    usage,
                ));
            }
        } else {
            definitions.sort_by_key(|policy| policy.priority);
            items.extend(
                definitions
                    .iter()
                    .map(|policy| policies::json(&shard.name, policy)),
            );
        }
    }
    request.query.list_response(items)
}

fn find(shard: &ShardDriver, name: &str, kind: PolicyKind) -> Result<Value, ApiError> {
    let policy = shard.policies().into_iter().find(|policy| {
        policy.is_operator == kind.is_operator() && policy.name.as_bytes() == name.as_bytes()
    });
    Ok(policies::json(&shard.name, &or_not_found(policy)?))
}

fn set(
    vhost_request: &VhostRequest,
    name: &str,
    kind: PolicyKind,
    query: &Query,
    body: NewPolicy,
) -> Reply {
    let parts = body.into();
    // An invalid policy needs no permission checks, because `policies::set` refuses it below.
    if let Ok(policy) = parse_policy(name, kind.is_operator(), &parts) {
        check_redirection(vhost_request, &policy)?;
        check_shared_subscriptions(vhost_request, name, Some(policy))?;
    }
    let is_new = find(&vhost_request.shard, name, kind).is_err();
    let result = policies::set(
        &vhost_request.node,
        &vhost_request.shard,
        name,
        kind.is_operator(),
        &parts,
    )?;
    if query.flag("describe") {
        return ok(&describe_policy(&vhost_request.shard, result)?);
    }
    result.map_err(validation_error)?;
    created(is_new)
}

/// Checks the permissions for a policy that redirects messages.
///
/// The caller needs the permissions that the same arguments need in a declaration, for every name
/// that the policy can match. A policymaker with no permissions and no topic restrictions only
/// manages policies for others, and is exempt.
fn check_redirection(
    vhost_request: &VhostRequest,
    policy: &PolicyDefinition,
) -> Result<(), Denial> {
    let shard = &vhost_request.shard;
    let identity = &vhost_request.caller.identity;
    let owner = Owner::from_identity(&vhost_request.node.users, identity);
    let vhost = shard.name.as_bytes();
    let has_right = |right| identity.authority.allows_some_name(vhost, right);
    if owner.is_administrator() {
        return Ok(());
    }
    let has_any_right = [Right::Configure, Right::Write, Right::Read]
        .into_iter()
        .any(has_right);
    if !has_any_right && !owner.has_topic_restrictions(vhost) {
        return Ok(());
    }

    let keys = &policy.definition;
    for key in [
        "alternate-exchange",
        "dead-letter-exchange",
        "dead-letter-routing-key",
    ] {
        let Some(value) = keys.find(key.as_bytes()) else {
            continue;
        };
        if let menzil_model::Value::LongString(target) = value
            && key.ends_with("exchange")
        {
            owner.check(vhost, Subject::exchange(target, Right::Write))?;
        }
        owner.check_read_pattern(vhost, &policy.pattern)?;
        if key == "alternate-exchange" {
            owner.check_reads_all_topics(vhost, &policy.pattern)?;
        } else if matches!(
            policy.apply_to,
            ApplyTo::All | ApplyTo::Queues | ApplyTo::ClassicQueues
        ) {
            // If the pattern can match the queue (backlog) of an MQTT shared subscription, the dead
            // letters can be of any topic, so the caller must be allowed to read all topics.
            owner.check_reads_all_backlogs(vhost, &policy.pattern)?;
        }
    }
    Ok(())
}

/// Refuses a change that could remove messages from an MQTT shared subscription which the caller
/// may not read. It applies only to users with topic restrictions.
///
/// `policy` is the new definition, or `None` for a deletion. A deletion can remove messages too,
/// because the next matching policy then applies.
fn check_shared_subscriptions(
    vhost_request: &VhostRequest,
    name: &str,
    policy: Option<PolicyDefinition>,
) -> Result<(), Denial> {
    let shard = &vhost_request.shard;
    let vhost = shard.name.as_bytes();
    let owner = Owner::from_identity(&vhost_request.node.users, &vhost_request.caller.identity);
    if owner.is_administrator() || !owner.has_topic_restrictions(vhost) {
        return Ok(());
    }
    // Apply the change to a copy of the policies, and look for a queue that it would shorten.
    let mut policies = shard.inspect(Shard::view_policies);
    policies.replace(&Name::truncated_from(name.as_bytes()), policy);
    for id in shard.inspect(Shard::shared_queues) {
        let Some(queue) = shard.inspect(|shard| shard.queue_name_if_limit_lowered(id, &policies))
        else {
            continue;
        };
        let subject = Subject::Queue(queue.as_bytes(), Right::Read);
        if owner.check(vhost, subject).is_err() {
            return Err(owner.denial(format_args!(
                "may not read the shared subscription '{queue}', and a length limit could remove \
                 its messages: narrow the policy's pattern, or ask an administrator"
            )));
        }
    }
    Ok(())
}

/// Returns the policy and the kinds of object that it can affect, or its errors in plain words.
pub(crate) fn describe_policy(
    shard: &ShardDriver,
    result: Result<PolicyDefinition, Vec<PolicyError>>,
) -> Result<Value, ApiError> {
    let policy = result.map_err(invalid_in_plain_words)?;
    let PolicyReach { exchanges, queues } = PolicyReach::of(&policy);
    let mut object = policies::json(&shard.name, &policy);
    let scope_fields =
        json!({"operator": policy.is_operator, "exchanges": exchanges, "queues": queues});
    extend_object(&mut object, scope_fields);
    Ok(object)
}

pub(crate) fn invalid_in_plain_words(errors: Vec<PolicyError>) -> ApiError {
    let plain: Vec<String> = errors.into_iter().map(|error| error.plain).collect();
    ApiError::bad_request(plain.join("; "))
}

/// Reports each error both in RabbitMQ's wording, which tools match, and in plain words.
fn validation_error(errors: Vec<PolicyError>) -> ApiError {
    let mut lines: Vec<_> = errors
        .into_iter()
        .flat_map(|error| [error.text, error.plain])
        .collect();
    lines.dedup();
    ApiError::bad_request(format_args!("Validation failed\n\n{}\n", lines.join("\n")))
}

fn clear(vhost_request: &VhostRequest, name: &str, kind: PolicyKind) -> Reply {
    check_shared_subscriptions(vhost_request, name, None)?;
    if policies::clear(
        &vhost_request.node,
        &vhost_request.shard,
        name,
        kind.is_operator(),
    )? {
        no_content()
    } else {
        Err(ApiError::not_found())
    }
}
