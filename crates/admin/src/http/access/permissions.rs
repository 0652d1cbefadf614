//! `/api/permissions` and `/api/topic-permissions`: lists, sets and revokes permissions.
//!
//! The function `change_catalog` applies a closure to a draft of the catalog, which stores users,
//! permissions, virtual hosts and parameters, and then commits the draft. The function
//! `require_removed` fails with 404 if there was nothing to remove.

use menzil_core::Shard;
use menzil_node::metadata::catalog::{Expression, Permission, TopicPermission};
use menzil_node::metadata::changes::ChangeError;

use crate::definitions::export;
use crate::http::prelude::*;
use crate::http::request::catalog::{change_catalog, require_removed};
use crate::http::request::fields::Rest;

/// Lists all permissions.
#[cfg_attr(test, utoipa::path(get, path = "/api/permissions", tag = "permissions",
    responses((status = 200, body = Listing<schemas::Permission>))))]
pub(crate) async fn list(State(node): State<Arc<Node>>, caller: Caller, query: Query) -> Reply {
    query.list_response(find(node, &caller, Kind::Resources, None, None).await?)
}

/// Lists the permissions in a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/vhosts/{vhost}/permissions", tag = "permissions",
    responses((status = 200, body = Listing<schemas::Permission>))))]
pub(crate) async fn list_of_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    query.list_response(find(node, &caller, Kind::Resources, Some(vhost), None).await?)
}

/// Lists the permissions of a user.
#[cfg_attr(test, utoipa::path(get, path = "/api/users/{user}/permissions", tag = "permissions",
    responses((status = 200, body = Listing<schemas::Permission>))))]
pub(crate) async fn list_of_user(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(user): Path<String>,
    query: Query,
) -> Reply {
    query.list_response(find(node, &caller, Kind::Resources, None, Some(user)).await?)
}

/// Lists all topic permissions.
#[cfg_attr(test, utoipa::path(get, path = "/api/topic-permissions", tag = "permissions",
    responses((status = 200, body = Listing<schemas::TopicPermission>))))]
pub(crate) async fn list_topics(
    State(node): State<Arc<Node>>,
    caller: Caller,
    query: Query,
) -> Reply {
    query.list_response(find(node, &caller, Kind::Topics, None, None).await?)
}

/// Lists the topic permissions in a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/vhosts/{vhost}/topic-permissions", tag = "permissions",
    responses((status = 200, body = Listing<schemas::TopicPermission>))))]
pub(crate) async fn list_topics_of_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    query.list_response(find(node, &caller, Kind::Topics, Some(vhost), None).await?)
}

/// Lists the topic permissions of a user.
#[cfg_attr(test, utoipa::path(get, path = "/api/users/{user}/topic-permissions", tag = "permissions",
    responses((status = 200, body = Listing<schemas::TopicPermission>))))]
pub(crate) async fn list_topics_of_user(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(user): Path<String>,
    query: Query,
) -> Reply {
    query.list_response(find(node, &caller, Kind::Topics, None, Some(user)).await?)
}

/// Returns a user's permissions in a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/permissions/{vhost}/{user}", tag = "permissions",
    responses((status = 200, body = schemas::Permission))))]
pub(crate) async fn show(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, user)): Path<(String, String)>,
    query: Query,
) -> Reply {
    let mut permissions = find(node, &caller, Kind::Resources, Some(vhost), Some(user)).await?;
    query.object_response(permissions.pop().ok_or_else(ApiError::not_found)?)
}

/// Regular expressions matched against queue and exchange names.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PermissionBody {
    configure: String,
    write: String,
    read: String,
    #[serde(flatten)]
    _rest: Rest,
}

impl From<PermissionBody> for Permission {
    fn from(body: PermissionBody) -> Self {
        let [configure, write, read] = [body.configure, body.write, body.read].map(Expression::new);
        Self {
            configure,
            write,
            read,
        }
    }
}

/// Sets a user's permissions in a virtual host. Also applies to open connections.
#[cfg_attr(test, utoipa::path(
    put,
    path = "/api/permissions/{vhost}/{user}",
    tag = "permissions",
    request_body = PermissionBody
))]
pub(crate) async fn put(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, user)): Path<(String, String)>,
    Body(body): Body<PermissionBody>,
) -> Reply {
    let is_new = change_catalog(node, caller, move |draft| {
        draft
            .set_permission(&user, &vhost, body.into())
            .map_err(into_bad_request)
    })
    .await?;
    created(is_new)
}

/// Revokes a user's permissions in a virtual host.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/permissions/{vhost}/{user}", tag = "permissions")
)]
pub(crate) async fn delete(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, user)): Path<(String, String)>,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        draft.clear_permission(&user, &vhost)
    })
    .await?;
    no_content()
}

/// Lists a user's topic permissions in a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/topic-permissions/{vhost}/{user}", tag = "permissions",
    responses((status = 200, body = Listing<schemas::TopicPermission>))))]
pub(crate) async fn show_topics(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, user)): Path<(String, String)>,
    query: Query,
) -> Reply {
    let permissions = find(node, &caller, Kind::Topics, Some(vhost), Some(user)).await?;
    if permissions.is_empty() {
        Err(ApiError::not_found())
    } else {
        query.list_response(permissions)
    }
}

/// Regular expressions matched against routing keys and binding keys.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TopicPermissionBody {
    exchange: String,
    write: String,
    read: String,
    #[serde(flatten)]
    _rest: Rest,
}

/// Sets a user's topic permissions for one exchange.
#[cfg_attr(test, utoipa::path(
    put,
    path = "/api/topic-permissions/{vhost}/{user}",
    tag = "permissions",
    request_body = TopicPermissionBody
))]
pub(crate) async fn put_topic(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, user)): Path<(String, String)>,
    Body(body): Body<TopicPermissionBody>,
) -> Reply {
    // An unknown exchange is refused. If a mistyped name were accepted, the intended exchange would
    // stay open to all routing keys.
    let shard = node.shards.get(vhost.as_bytes());
    let lacks_exchange = |shard: &Shard| {
        let name = body.exchange.as_bytes();
        shard.topology().exchange(name).is_none()
    };
    if shard.is_some_and(|shard| shard.inspect(lacks_exchange)) {
        return Err(ApiError::bad_request(format_args!(
            "exchange: no_such_exchange {:?}",
            body.exchange
        )));
    }
    let [write, read] = [body.write, body.read].map(Expression::new);
    let is_new = change_catalog(node, caller, move |draft| {
        draft
            .set_topic_permission(
                [&user, &vhost, &body.exchange],
                TopicPermission { write, read },
            )
            .map_err(into_bad_request)
    });
    created(is_new.await?)
}

/// Clears a user's topic permissions for all exchanges of a virtual host.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/topic-permissions/{vhost}/{user}",
        tag = "permissions"
    )
)]
pub(crate) async fn delete_topics(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, user)): Path<(String, String)>,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        let permissions = &mut draft.catalog.topic_permissions;
        require_removed(permissions.remove_where(|[entry_user, entry_vhost, _]| {
            entry_user.as_bytes() == user.as_bytes() && entry_vhost.as_bytes() == vhost.as_bytes()
        }))
    })
    .await?;
    no_content()
}

/// Clears a user's topic permissions for one exchange.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/topic-permissions/{vhost}/{user}/{exchange}",
        tag = "permissions"
    )
)]
pub(crate) async fn delete_topic(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, user, exchange)): Path<(String, String, String)>,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        require_removed(
            draft
                .catalog
                .topic_permissions
                .remove([user, vhost, exchange]),
        )
    })
    .await?;
    no_content()
}

/// Returns a user's topic permissions for one exchange, as a list.
#[cfg_attr(test, utoipa::path(get, path = "/api/topic-permissions/{vhost}/{user}/{exchange}", tag = "permissions",
    responses((status = 200, body = Listing<schemas::TopicPermission>))))]
pub(crate) async fn show_topic(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, user, exchange)): Path<(String, String, String)>,
    query: Query,
) -> Reply {
    let mut permissions = find(node, &caller, Kind::Topics, Some(vhost), Some(user)).await?;
    permissions.retain(|permission| field_equals(permission, "exchange", &exchange));
    if permissions.is_empty() {
        Err(ApiError::not_found())
    } else {
        query.list_response(permissions)
    }
}

#[derive(Clone, Copy)]
enum Kind {
    /// The configure, write and read permissions on queues and exchanges.
    Resources,
    /// The permissions on the routing keys of topic exchanges.
    Topics,
}

/// Returns the permissions of one kind for a virtual host and a user, where `None` matches all.
/// Fails with 404 if the virtual host or the user does not exist.
async fn find(
    node: Arc<Node>,
    caller: &Caller,
    kind: Kind,
    vhost: Option<String>,
    user: Option<String>,
) -> Result<Vec<Value>, ApiError> {
    if let Some(vhost) = &vhost {
        caller.check_vhost_access(&node, vhost)?;
    }
    run_blocking(move || {
        node.users.with_directory(|directory| {
            let users = match user.as_deref().map(str::as_bytes) {
                Some(user) => vec![(
                    user,
                    directory.account(user).ok_or_else(ApiError::not_found)?,
                )],
                None => directory.accounts().collect(),
            };
            let permissions = users.into_iter().flat_map(|(user, _)| match kind {
                Kind::Resources => export::permissions(&node, directory, user),
                Kind::Topics => export::topic_permissions(directory, user),
            });
            let is_in_vhost = |permission: &Value| {
                vhost
                    .as_ref()
                    .is_none_or(|vhost| field_equals(permission, "vhost", vhost))
            };
            Ok(permissions.filter(is_in_vhost).collect())
        })
    })
    .await
}

fn field_equals(object: &Value, field: &str, text: &str) -> bool {
    object.get(field).is_some_and(|value| value == text)
}

/// Reports an unknown user or virtual host with 400 instead of 404, as RabbitMQ does.
fn into_bad_request(error: ChangeError) -> ChangeError {
    if matches!(
        error,
        ChangeError::UserNotFound(_) | ChangeError::VirtualHostNotFound(_)
    ) {
        return "vhost_or_user_not_found".to_owned().into();
    }
    error
}
