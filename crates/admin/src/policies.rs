//! Sets and clears policies. Both operations block the thread until the change is on disk and
//! applies to every object.
//!
//! A *shard* is the state of one virtual host, which includes its policies.

use menzil_base::log;
use menzil_core::{PolicyError, Refusal, check_policy_level};
use menzil_model::fact::PolicyDefinition;
use menzil_model::{Name, text_of};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::{FlushList, ShardDriver};
use menzil_node::storage::commit_log::NotLeader;
use serde::Serialize;
use serde_json::{Value, json};

use crate::definitions::{self, PolicyParts, table_to_json};

/// Sets a policy. The inner result is the stored policy or all of its validation errors. The outer
/// error means that this node stopped leading the virtual host before the commit.
pub(crate) fn set(
    node: &Node,
    shard: &ShardDriver,
    name: &str,
    is_operator: bool,
    parts: &PolicyParts,
) -> Result<Result<PolicyDefinition, Vec<PolicyError>>, NotLeader> {
    let policy = match definitions::parse_policy(name, is_operator, parts) {
        Ok(policy) => policy,
        Err(errors) => return Ok(Err(errors)),
    };
    if let Err(error) = check_policy_level(&policy, node.catalog.read().feature_level()) {
        return Ok(Err(vec![PolicyError {
            text: error.to_string(),
            plain: error.to_string(),
        }]));
    }
    let mut flush_list = FlushList::new();
    let result = shard
        .batch(node)
        .set_policy(policy.clone(), &mut flush_list);
    node.flush(&mut flush_list);
    if let Err(refusal) = result {
        return Ok(Err(vec![policy_error(&refusal, shard)]));
    }
    wait_and_log(node, shard, "policy set", name, is_operator)?;
    Ok(Ok(policy))
}

/// Deletes a policy, and returns whether it existed.
pub(crate) fn clear(
    node: &Node,
    shard: &ShardDriver,
    name: &str,
    is_operator: bool,
) -> Result<bool, NotLeader> {
    let mut flush_list = FlushList::new();
    let existed = Name::new(name.as_bytes()).is_some_and(|name| {
        shard
            .batch(node)
            .clear_policy(&name, is_operator, &mut flush_list)
    });
    node.flush(&mut flush_list);
    if existed {
        wait_and_log(node, shard, "policy cleared", name, is_operator)?;
    }
    Ok(existed)
}

/// A policy or an operator policy.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Policy {
    vhost: String,
    name: String,
    pattern: String,
    /// `all`, `exchanges`, `queues`, `classic_queues` or `quorum_queues`.
    #[serde(rename = "apply-to")]
    apply_to: &'static str,
    priority: i64,
    #[cfg_attr(test, schema(value_type = Object))]
    definition: Value,
    /// The policy's position in the order in which the virtual host's policies are tried, starting
    /// at 1. It is present only with `usage=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    precedence: Option<usize>,
    /// The objects that use the policy. It is present only with `usage=true`, and if counting takes
    /// at most half a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<Usage>,
}

/// The objects that use a policy, directly or below a layered policy.
#[derive(Clone, Copy, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = PolicyUsage))]
pub(crate) struct Usage {
    pub(crate) queues: usize,
    pub(crate) exchanges: usize,
}

/// Formats a policy as RabbitMQ's API does.
pub(crate) fn json(vhost: &Name, policy: &PolicyDefinition) -> Value {
    json_with_usage(vhost, policy, None, None)
}

pub(crate) fn json_with_usage(
    vhost: &Name,
    policy: &PolicyDefinition,
    precedence: Option<usize>,
    usage: Option<Usage>,
) -> Value {
    json!(Policy {
        vhost: text_of(vhost.as_bytes()),
        name: text_of(policy.name.as_bytes()),
        pattern: text_of(&policy.pattern),
        apply_to: policy.apply_to.name(),
        priority: policy.priority,
        definition: table_to_json(&policy.definition),
        precedence,
        usage,
    })
}

/// Waits until the change is on disk and applies to every object, and then logs `message`.
fn wait_and_log(
    node: &Node,
    shard: &ShardDriver,
    message: &str,
    name: &str,
    is_operator: bool,
) -> Result<(), NotLeader> {
    definitions::wait_until_applied(node, shard)?;
    log::info(
        message,
        &[
            ("virtual_host", &shard.name),
            ("name", &name),
            ("operator", &is_operator),
        ],
    );
    Ok(())
}

/// Converts a refusal to a policy error, without its AMQP reply code.
fn policy_error(refusal: &Refusal, shard: &ShardDriver) -> PolicyError {
    let text = text_of(&menzil_amqp::refusal::violation(refusal, shard.name.as_bytes()).detail);
    PolicyError {
        plain: text.clone(),
        text,
    }
}
