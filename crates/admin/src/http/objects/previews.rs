//! `/api/previews`: shows what a policy or a set of permissions would match. Nothing is changed.
//!
//! Of the policies that match an object, the one that takes precedence wins. A layered policy also
//! inherits keys from the matching policies below it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use menzil_core::{PolicyOutcome, QueueView, Right, Shard};
use menzil_model::Name;
use menzil_model::fact::PolicyDefinition;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::catalog::Permission;
use menzil_node::monitoring::views;

use super::policies::{NewPolicy, invalid_in_plain_words};
use crate::definitions::parse_policy;
use crate::http::access::permissions::PermissionBody;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::read_request::{ReadRequest, text};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PolicyDraft {
    /// An existing policy with this name is treated as replaced.
    name: String,
    /// Whether it is an operator policy. Needs the `administrator` tag.
    #[serde(default)]
    operator: bool,
    #[serde(flatten)]
    policy: NewPolicy,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PolicyPreview {
    queues: PolicyMatches,
    exchanges: PolicyMatches,
    messages: PolicyMessages,
}

/// The messages in the queues that would use the policy, directly or below a layered policy. These
/// are upper bounds, because a queue's arguments and other policies can override a key.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PolicyMessages {
    ready: u64,
    /// Ready messages beyond the policy's `max-length`.
    over_max_length: u64,
    /// Bytes of ready messages beyond the policy's `max-length-bytes`.
    over_max_length_bytes: u64,
    /// Ready messages in queues without consumers, which `expires` can delete.
    without_consumers: u64,
}

/// The effect of a policy on one kind of object. It is compared with the other policies, or for an
/// operator policy with the other operator policies.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PolicyMatches {
    /// Objects that match its pattern and `apply-to`, and support all of its keys.
    matching: usize,
    /// Matching objects for which it would take precedence.
    winning: usize,
    /// Objects that use the policy being replaced, and would no longer use it.
    released: usize,
    /// For each other policy, the number of objects that it would lose to this one.
    displaced: BTreeMap<String, usize>,
    /// The first 50 matching objects, by name.
    items: Vec<PolicyMatch>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PolicyMatch {
    name: String,
    /// The policy that applies now.
    current_policy: Option<String>,
    /// The policy that would apply.
    new_policy: Option<String>,
    /// Whether `new_policy` is the previewed policy.
    wins: bool,
}

/// Validates a policy, and lists the queues and exchanges that it would match. Sets nothing.
#[cfg_attr(test, utoipa::path(post, path = "/api/previews/policy/{vhost}", tag = "policies", request_body = PolicyDraft,
    responses((status = 200, body = PolicyPreview))))]
pub(crate) async fn policy(
    VhostRequest { caller, shard, .. }: VhostRequest,
    request: ReadRequest,
    Body(draft): Body<PolicyDraft>,
) -> Reply {
    if draft.operator {
        caller.require_administrator()?;
    }
    request
        .respond_with(move |_, _| {
            let policy = parse_policy(&draft.name, draft.operator, &draft.policy.into())
                .map_err(invalid_in_plain_words)?;
            ok(&preview_policy(&shard, &policy)?)
        })
        .await
}

fn preview_policy(
    shard: &ShardDriver,
    policy: &PolicyDefinition,
) -> Result<PolicyPreview, ApiError> {
    let name = &policy.name;
    let layered_policies: BTreeSet<_> = shard
        .policies()
        .into_iter()
        .filter(|other| other.is_operator == policy.is_operator && is_layered(other))
        .map(|other| other.name)
        .collect();
    // A trial tells for each object which policy wins before and after the change.
    let trial = shard.inspect(Shard::view_policies).trial(policy.clone());
    let queues = views::queues(shard).map(|view| (view.definition.name.clone(), view));
    let exchanges = views::exchanges(shard).map(|view| (view.definition.name, ()));

    let mut preview = PolicyPreview::default();
    visit_by_name(queues, |object, queue| {
        let outcome = trial.of_queue(&queue.definition);
        preview.queues.add(name, object, outcome);
        // The policy can affect a queue if it wins, or if the winner may inherit from it.
        let includes_policy = |winner: &Name| winner == name || layered_policies.contains(winner);
        if outcome.matches && outcome.after.is_some_and(includes_policy) {
            preview.messages.add(policy, queue);
        }
    })?;
    visit_by_name(exchanges, |object, ()| {
        preview
            .exchanges
            .add(name, object, trial.of_exchange(object));
    })?;
    Ok(preview)
}

fn is_layered(policy: &PolicyDefinition) -> bool {
    matches!(
        policy.definition.find(b"layered"),
        Some(menzil_model::Value::Bool(true))
    )
}

impl PolicyMessages {
    fn add(&mut self, policy: &PolicyDefinition, queue: &QueueView) {
        let excess = |key: &[u8], amount: u64| {
            let limit = policy
                .definition
                .find(key)
                .and_then(|value| value.as_integer())
                .and_then(|limit| u64::try_from(limit).ok());
            limit.map_or(0, |limit| amount.saturating_sub(limit))
        };
        self.ready += queue.ready;
        self.over_max_length += excess(b"max-length", queue.ready);
        self.over_max_length_bytes += excess(b"max-length-bytes", queue.ready_bytes);
        if queue.consumers == 0 {
            self.without_consumers += queue.ready;
        }
    }
}

impl PolicyMatches {
    /// Counts the outcome of the previewed `policy` for one queue or exchange.
    fn add(&mut self, policy: &Name, object: &Name, outcome: PolicyOutcome<'_>) {
        let wins = outcome.after == Some(policy);
        if outcome.before == Some(policy) && !wins {
            self.released += 1;
        }
        if !outcome.matches {
            return;
        }
        self.matching += 1;
        if wins {
            self.winning += 1;
            if let Some(previous) = outcome.before
                && previous != policy
            {
                *self.displaced.entry(text(previous)).or_default() += 1;
            }
        }
        if self.items.len() < POLICY_ITEMS_MAX {
            self.items.push(PolicyMatch {
                name: text(object),
                current_policy: outcome.before.map(text),
                new_policy: outcome.after.map(text),
                wins,
            });
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PermissionPreview {
    configure: PermittedObjects,
    write: PermittedObjects,
    read: PermittedObjects,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PermittedObjects {
    queues: PermittedNames,
    /// The default exchange is matched and listed as `amq.default`.
    exchanges: PermittedNames,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PermittedNames {
    /// All objects of this kind in the virtual host.
    total: usize,
    matching: usize,
    /// The first 20 matching names.
    names: Vec<String>,
}

/// Validates three permission patterns, and lists the names that each matches. Grants nothing.
#[cfg_attr(test, utoipa::path(post, path = "/api/previews/permissions/{vhost}", tag = "permissions", request_body = PermissionBody,
    responses((status = 200, body = PermissionPreview))))]
pub(crate) async fn permissions(request: ReadRequest, Body(body): Body<PermissionBody>) -> Reply {
    request
        .respond_with(move |request, _| ok(&preview_permissions(request, &body.into())?))
        .await
}

fn preview_permissions(
    request: &ReadRequest,
    permission: &Permission,
) -> Result<PermissionPreview, ApiError> {
    permission.check().map_err(ApiError::bad_request)?;
    let shard = request.shard()?;
    let queues = views::queues(shard).map(|view| view.definition.name);
    let exchanges = views::exchanges(shard).map(|view| match view.definition.name {
        name if name.is_empty() => Name::from("amq.default"),
        name => name,
    });
    let [configure_queues, write_queues, read_queues] = match_names(permission, queues)?;
    let [configure_exchanges, write_exchanges, read_exchanges] =
        match_names(permission, exchanges)?;
    Ok(PermissionPreview {
        configure: PermittedObjects {
            queues: configure_queues,
            exchanges: configure_exchanges,
        },
        write: PermittedObjects {
            queues: write_queues,
            exchanges: write_exchanges,
        },
        read: PermittedObjects {
            queues: read_queues,
            exchanges: read_exchanges,
        },
    })
}

/// Returns the names that the configure, write and read patterns match, in that order.
fn match_names(
    permission: &Permission,
    names: impl Iterator<Item = Name>,
) -> Result<[PermittedNames; 3], ApiError> {
    let mut by_right = <[PermittedNames; 3]>::default();
    visit_by_name(names.map(|name| (name, ())), |name, ()| {
        for (found, right) in by_right
            .iter_mut()
            .zip([Right::Configure, Right::Write, Right::Read])
        {
            found.total += 1;
            if permission.allows(right, name.as_bytes()) {
                found.matching += 1;
                if found.names.len() < PERMITTED_NAMES_MAX {
                    found.names.push(text(name));
                }
            }
        }
    })?;
    Ok(by_right)
}

/// Visits the objects in the order of their names. Fails if that takes longer than
/// [`MATCHING_TIME_MAX`].
fn visit_by_name<T>(
    objects: impl Iterator<Item = (Name, T)>,
    mut visit: impl FnMut(&Name, &T),
) -> Result<(), ApiError> {
    let mut objects: Vec<_> = objects.collect();
    objects.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    let started_at = Instant::now();
    for (name, object) in &objects {
        if started_at.elapsed() > MATCHING_TIME_MAX {
            return Err(ApiError::bad_request(
                "the patterns take too long to match for a preview; use simpler ones",
            ));
        }
        visit(name, object);
    }
    Ok(())
}

const POLICY_ITEMS_MAX: usize = 50;
const PERMITTED_NAMES_MAX: usize = 20;
/// The time limit for matching all objects of one kind.
const MATCHING_TIME_MAX: Duration = Duration::from_secs(2);
