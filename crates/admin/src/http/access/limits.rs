//! `/api/vhost-limits` and `/api/user-limits`: lists, sets and clears limits.
//!
//! The function `change_catalog` applies a closure to a draft of the catalog, which stores users,
//! permissions, virtual hosts and parameters, and then commits the draft.

use std::collections::BTreeMap;

use menzil_model::{Name, text_of};
use menzil_node::auth::users::UserDirectory;
use menzil_node::metadata::catalog::Limits;

use crate::http::prelude::*;
use crate::http::request::catalog::change_catalog;
use crate::http::request::fields::Rest;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct LimitBody {
    /// The limit. A negative value means unlimited.
    #[cfg_attr(test, schema(value_type = i64))]
    value: Value,
    #[serde(flatten)]
    _rest: Rest,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct VirtualHostLimits {
    vhost: String,
    /// `max-connections`, `max-queues` and `max-bytes`, where set.
    value: BTreeMap<String, i64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct UserLimits {
    user: String,
    /// `max-connections` and `max-channels`, where set.
    value: BTreeMap<String, i64>,
}

/// Lists the limits of the virtual hosts visible to the user.
#[cfg_attr(test, utoipa::path(get, path = "/api/vhost-limits", tag = "limits",
    responses((status = 200, body = Listing<VirtualHostLimits>))))]
pub(crate) async fn list_of_vhosts(
    State(node): State<Arc<Node>>,
    caller: Caller,
    query: Query,
) -> Reply {
    query.list_response(vhost_limits(&node, &caller.visible_vhosts(&node)))
}

/// Lists the limits of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/vhost-limits/{vhost}", tag = "limits",
    responses((status = 200, body = Listing<VirtualHostLimits>))))]
pub(crate) async fn show_of_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    caller.check_vhost_visible(&node, &vhost)?;
    query.list_response(vhost_limits(
        &node,
        &[Name::truncated_from(vhost.as_bytes())],
    ))
}

/// Returns the limits of the named virtual hosts, and omits those that have none.
fn vhost_limits(node: &Node, names: &[Name]) -> Vec<Value> {
    let catalog = node.catalog.read();
    names
        .iter()
        .filter_map(|name| {
            let name = name.as_bytes();
            let limits = &catalog.vhost(name).limits;
            (!limits.0.is_empty()).then(|| {
                json!(VirtualHostLimits {
                    vhost: text_of(name),
                    value: limits.0.clone()
                })
            })
        })
        .collect()
}

/// Sets `max-connections`, `max-queues` or `max-bytes` for a virtual host.
#[cfg_attr(test, utoipa::path(
    put,
    path = "/api/vhost-limits/{vhost}/{name}",
    tag = "limits",
    request_body = LimitBody
))]
pub(crate) async fn put_of_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, name)): Path<(String, String)>,
    Body(body): Body<LimitBody>,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        let value = Limits::parse_value(&name, &body.value)?;
        draft.change_vhost(&vhost, |vhost| {
            vhost.limits.0.insert(name, value);
        })
    })
    .await?;
    no_content()
}

/// Clears a limit of a virtual host.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/vhost-limits/{vhost}/{name}", tag = "limits")
)]
pub(crate) async fn delete_of_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, name)): Path<(String, String)>,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        draft.change_vhost(&vhost, |vhost| {
            vhost.limits.0.remove(&name);
        })
    })
    .await?;
    no_content()
}

/// Lists the limits of all users.
#[cfg_attr(test, utoipa::path(get, path = "/api/user-limits", tag = "limits",
    responses((status = 200, body = Listing<UserLimits>))))]
pub(crate) async fn list_of_users(State(node): State<Arc<Node>>, query: Query) -> Reply {
    run_blocking(move || {
        query.list_response(node.users.with_directory(|directory| {
            directory
                .accounts()
                .filter_map(|(user, _)| user_limits(directory, user))
                .collect()
        }))
    })
    .await
}

/// Lists the limits of a user. Users who are not administrators see only their own.
#[cfg_attr(test, utoipa::path(get, path = "/api/user-limits/{user}", tag = "limits",
    responses((status = 200, body = Listing<UserLimits>))))]
pub(crate) async fn show_of_user(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(user): Path<String>,
    query: Query,
) -> Reply {
    if caller.name() != user {
        caller.require_administrator()?;
    }
    node.users.with_directory(|directory| {
        directory
            .account(user.as_bytes())
            .ok_or_else(ApiError::not_found)?;
        query.list_response(
            user_limits(directory, user.as_bytes())
                .into_iter()
                .collect(),
        )
    })
}

/// Returns the limits of a user as JSON, or `None` if the user has none.
fn user_limits(directory: UserDirectory<'_>, user: &[u8]) -> Option<Value> {
    let limits = directory.catalog.user_limits.get([user])?;
    Some(json!(UserLimits {
        user: text_of(user),
        value: limits.0.clone()
    }))
}

/// Sets `max-connections` or `max-channels` for a user.
#[cfg_attr(test, utoipa::path(
    put,
    path = "/api/user-limits/{user}/{name}",
    tag = "limits",
    request_body = LimitBody
))]
pub(crate) async fn put_of_user(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((user, name)): Path<(String, String)>,
    Body(body): Body<LimitBody>,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        let value = Limits::parse_value(&name, &body.value)?;
        let result = draft.change_user_limits(&user, |limits| {
            limits.0.insert(name, value);
        });
        // Converting the error to text makes an unknown user a 400 instead of a 404, as in
        // RabbitMQ.
        result.map_err(|error| error.to_string().into())
    })
    .await?;
    no_content()
}

/// Clears a limit of a user.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/user-limits/{user}/{name}", tag = "limits")
)]
pub(crate) async fn delete_of_user(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((user, name)): Path<(String, String)>,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        draft.change_user_limits(&user, |limits| {
            limits.0.remove(&name);
        })
    })
    .await?;
    no_content()
}
