//! The status of shovels, federation links and MQTT bridges, and changes to their definitions.
//!
//! All three are called links, and each kind is a [`Family`]. A static link is defined in the
//! settings. Every other link is defined by a parameter, whose key consists of a virtual host, a
//! component and a name. The function `change_catalog` applies a closure to a draft of the catalog,
//! which stores users, permissions, virtual hosts and parameters, and then commits the draft.
//!
//! The creator of a link is the user who stored its definition.

pub(crate) mod edit;
pub(crate) mod overview;
pub(super) mod passwords;

use menzil_base::{host, log};
use menzil_links::{Family, Link, State as LinkState, Status};
use menzil_model::text_of;
use menzil_node::metadata::catalog::link::{BRIDGE, SHOVEL, STATIC_SHOVEL, is_link};

use crate::http::prelude::*;
use crate::http::request::catalog::{
    authorize_creator, change_catalog, require_removed, vhost_not_found,
};

/// The fields that all links have.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct LinkStatus {
    node: &'static str,
    vhost: String,
    /// `dynamic` or `static` for a shovel; `exchange` or `queue` for a federation link; or `bridge`.
    r#type: &'static str,
    /// When the state began.
    timestamp: String,
    paused: bool,
    /// Messages that the destination has confirmed since the link was loaded.
    forwarded: u64,
    /// Messages that the link has dropped since it was loaded: unroutable messages with
    /// `dest-drop-unroutable`, messages in a federation loop, and messages that a bridge cannot
    /// send.
    dropped: u64,
    /// Messages per second.
    rate: u64,
    /// Messages that were received and are not confirmed.
    pending: u64,
    /// `pending` plus the source queue's ready messages. Null while unknown.
    lag: Option<u64>,
    /// Why the destination takes no messages now.
    blocked: Option<String>,
    /// The most recent error. It is still reported after the link has recovered.
    last_error: Option<String>,
    last_error_at: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Shovel {
    name: String,
    /// `starting`, `running`, or `terminated` if it has failed or is paused.
    state: &'static str,
    /// Why the shovel is terminated.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// `running` or `blocked`.
    blocked_status: &'static str,
    /// Messages until `src-delete-after` is reached.
    remaining: Option<u64>,
    /// How often its connection to the source has ended since the link was loaded.
    src_disconnects: u64,
    /// The URI of the source, without the user name and password.
    src_uri: String,
    dest_uri: String,
    #[serde(flatten)]
    common: LinkStatus,
    /// The protocols, queues, exchanges, keys and addresses, such as `src_queue`.
    #[serde(flatten)]
    #[cfg_attr(test, schema(value_type = std::collections::BTreeMap<String, String>))]
    route: serde_json::Map<String, Value>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct FederationLink {
    id: String,
    upstream: String,
    /// `starting`, `running`, `error`, or `shutdown` if it is paused.
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The URI of the upstream, without the user name and password.
    uri: String,
    #[serde(flatten)]
    common: LinkStatus,
    /// `exchange` and `upstream_exchange`, or `queue`, `upstream_queue` and `consumer_tag`.
    #[serde(flatten)]
    #[cfg_attr(test, schema(value_type = std::collections::BTreeMap<String, String>))]
    route: serde_json::Map<String, Value>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = MqttBridge))]
struct Bridge {
    name: String,
    /// `starting`, `running`, `error` or `paused`.
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The address that was tried last.
    uri: String,
    #[serde(flatten)]
    common: LinkStatus,
}

/// Returns the status of a link in the JSON format of its family.
fn describe(link: &Link) -> Value {
    let status = link.status();
    match link.key.kind.family() {
        Family::Shovel => json!(describe_shovel(link, status)),
        Family::Federation => json!(describe_federation_link(link, status)),
        Family::Bridge => json!(describe_bridge(link, status)),
    }
}

fn describe_shovel(link: &Link, status: Status) -> Shovel {
    let (state, reason) = match status.state {
        LinkState::Starting => ("starting", None),
        LinkState::Running => ("running", None),
        LinkState::Failed => ("terminated", current_error(&status)),
        LinkState::Paused => ("terminated", Some("paused".to_owned())),
    };
    let is_blocked = status.blocked_reason.is_some();
    Shovel {
        name: text_of(link.key.name.as_bytes()),
        state,
        reason,
        blocked_status: if is_blocked { "blocked" } else { "running" },
        route: link.route(),
        common: common_status(link, &status),
        remaining: status.remaining,
        src_disconnects: status.source_disconnects,
        src_uri: status.source_uri,
        dest_uri: status.destination_uri,
    }
}

fn describe_federation_link(link: &Link, status: Status) -> FederationLink {
    FederationLink {
        id: link.key.id(),
        upstream: text_of(link.key.upstream.as_bytes()),
        status: match status.state {
            LinkState::Starting => "starting",
            LinkState::Running => "running",
            LinkState::Failed => "error",
            LinkState::Paused => "shutdown",
        },
        error: current_error(&status),
        route: link.route(),
        common: common_status(link, &status),
        uri: status.source_uri,
    }
}

fn describe_bridge(link: &Link, status: Status) -> Bridge {
    Bridge {
        name: text_of(link.key.name.as_bytes()),
        state: match status.state {
            LinkState::Starting => "starting",
            LinkState::Running => "running",
            LinkState::Failed => "error",
            LinkState::Paused => "paused",
        },
        error: current_error(&status),
        common: common_status(link, &status),
        uri: status.destination_uri,
    }
}

/// Returns the error of a link that is in the failed state.
fn current_error(status: &Status) -> Option<String> {
    if status.state != LinkState::Failed {
        return None;
    }
    status.last_error.clone().map(|(error, _)| error)
}

fn common_status(link: &Link, status: &Status) -> LinkStatus {
    let (last_error, last_error_ms) = status.last_error.clone().unzip();
    LinkStatus {
        node: host::node_name(),
        vhost: text_of(link.key.vhost.as_bytes()),
        r#type: link.key.kind.name(),
        timestamp: log::format_timestamp(status.since_ms),
        paused: status.state == LinkState::Paused,
        forwarded: status.forwarded,
        dropped: status.dropped,
        rate: status.rate,
        pending: status.pending,
        lag: status.lag(),
        blocked: status.blocked_reason.clone(),
        last_error,
        last_error_at: last_error_ms.map(log::format_timestamp),
    }
}

/// Returns the links of one family in the virtual hosts that are visible to the caller.
async fn find_links(
    admin: &Admin,
    caller: &Caller,
    family: Family,
    vhost: Option<&str>,
) -> Vec<Arc<Link>> {
    // Apply recent changes of the definitions first, so that a new link is listed.
    admin.links.refresh().await;
    let mut visible: Vec<_> = caller
        .visible_shards(&admin.node)
        .iter()
        .map(|shard| shard.name.clone())
        .collect();
    visible.retain(|name| vhost.is_none_or(|vhost| vhost.as_bytes() == name.as_bytes()));
    visible.sort();
    let mut links = admin.links.list();
    links.retain(|link| {
        link.key.kind.family() == family && visible.binary_search(&link.key.vhost).is_ok()
    });
    links
}

async fn list(admin: &Admin, caller: &Caller, family: Family, vhost: Option<&str>) -> Vec<Value> {
    let links = find_links(admin, caller, family, vhost).await;
    links.iter().map(|link| describe(link)).collect()
}

async fn find_shovel(
    admin: &Admin,
    caller: &Caller,
    vhost: &str,
    name: &str,
) -> Result<Arc<Link>, ApiError> {
    find_links(admin, caller, Family::Shovel, Some(vhost))
        .await
        .into_iter()
        .find(|link| link.key.name.as_bytes() == name.as_bytes())
        .ok_or_else(ApiError::not_found)
}

/// Lists all shovels with their status.
#[cfg_attr(test, utoipa::path(get, path = "/api/shovels", tag = "links", responses((status = 200, body = Listing<Shovel>))))]
pub(crate) async fn list_shovels(
    State(admin): State<Admin>,
    caller: Caller,
    query: Query,
) -> Reply {
    query.list_response(list(&admin, &caller, Family::Shovel, None).await)
}

/// Lists the shovels of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/shovels/{vhost}", tag = "links", responses((status = 200, body = Listing<Shovel>))))]
pub(crate) async fn list_shovels_of_vhost(
    State(admin): State<Admin>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    query.list_response(list(&admin, &caller, Family::Shovel, Some(&vhost)).await)
}

/// Returns the status of a shovel.
#[cfg_attr(test, utoipa::path(get, path = "/api/shovels/vhost/{vhost}/{name}", tag = "links", responses((status = 200, body = Shovel))))]
pub(crate) async fn show_shovel(
    State(admin): State<Admin>,
    caller: Caller,
    Path((vhost, name)): Path<(String, String)>,
    query: Query,
) -> Reply {
    let shovel = find_shovel(&admin, &caller, &vhost, &name).await?;
    query.object_response(describe(&shovel))
}

/// Deletes a dynamic shovel.
///
/// A shovel whose definition has the key `internal` is protected, and the response is 405. Delete
/// its parameter instead.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/shovels/vhost/{vhost}/{name}", tag = "links")
)]
pub(crate) async fn delete_shovel(
    State(admin): State<Admin>,
    caller: Caller,
    Path((vhost, name)): Path<(String, String)>,
) -> Reply {
    caller.check_vhost_access(&admin.node, &vhost)?;
    if is_static(&admin, [&vhost, SHOVEL, &name]) {
        return Err(ApiError::bad_request(format_args!(
            "shovel {name:?} comes from the settings: remove it there and restart"
        )));
    }
    let key = [vhost.as_str(), SHOVEL, name.as_str()];
    let is_protected = admin
        .node
        .catalog
        .read()
        .parameters
        .get(key)
        .is_some_and(menzil_links::is_protected);
    if is_protected {
        return Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "protected",
            format_args!(
                "shovel {name:?} is protected by its key internal: `delete_shovel --force` deletes \
                 it, but a delivery limit of its source can then discard the messages in transit; \
                 let `menzil migrate --messages` delete the shovels of a migration"
            ),
        ));
    }
    change_catalog(admin.node, caller, move |draft| {
        require_removed(draft.remove_parameter([&vhost, SHOVEL, &name]))
    })
    .await?;
    no_content()
}

/// Makes a shovel reconnect now.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/shovels/vhost/{vhost}/{name}/restart",
        tag = "links"
    )
)]
pub(crate) async fn restart_shovel(
    State(admin): State<Admin>,
    caller: Caller,
    Path((vhost, name)): Path<(String, String)>,
) -> Reply {
    caller.check_vhost_access(&admin.node, &vhost)?;
    find_shovel(&admin, &caller, &vhost, &name).await?.restart();
    no_content()
}

/// Lists all federation links with their status.
#[cfg_attr(test, utoipa::path(get, path = "/api/federation-links", tag = "links", responses((status = 200, body = Listing<FederationLink>))))]
pub(crate) async fn list_federation(
    State(admin): State<Admin>,
    caller: Caller,
    query: Query,
) -> Reply {
    query.list_response(list(&admin, &caller, Family::Federation, None).await)
}

/// Lists the federation links of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/federation-links/{vhost}", tag = "links", responses((status = 200, body = Listing<FederationLink>))))]
pub(crate) async fn list_federation_of_vhost(
    State(admin): State<Admin>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    query.list_response(list(&admin, &caller, Family::Federation, Some(&vhost)).await)
}

/// Makes a federation link reconnect now. The node is ignored: a link runs on its virtual host's leader.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/federation-links/vhost/{vhost}/{id}/{node}/restart",
        tag = "links"
    )
)]
pub(crate) async fn restart_federation(
    State(admin): State<Admin>,
    caller: Caller,
    Path((vhost, id, _)): Path<(String, String, String)>,
) -> Reply {
    caller.check_vhost_access(&admin.node, &vhost)?;
    let mut links = find_links(&admin, &caller, Family::Federation, Some(&vhost))
        .await
        .into_iter();
    links
        .find(|link| link.key.id() == id)
        .ok_or_else(ApiError::not_found)?
        .restart();
    no_content()
}

/// Lists all MQTT bridges with their status.
#[cfg_attr(test, utoipa::path(get, path = "/api/mqtt/bridges", tag = "links", responses((status = 200, body = Listing<Bridge>))))]
pub(crate) async fn list_bridges(
    State(admin): State<Admin>,
    caller: Caller,
    query: Query,
) -> Reply {
    query.list_response(list(&admin, &caller, Family::Bridge, None).await)
}

/// Pauses a shovel, an `mqtt-bridge`, or the links of a federation upstream or set, until it is resumed.
#[cfg_attr(
    test,
    utoipa::path(
        put,
        path = "/api/parameters/{component}/{vhost}/{name}/pause",
        tag = "links"
    )
)]
pub(crate) async fn pause(
    State(admin): State<Admin>,
    caller: Caller,
    Path((component, vhost, name)): Path<(String, String, String)>,
) -> Reply {
    let is_paused = true;
    set_paused(admin, caller, component, vhost, name, is_paused).await
}

/// Resumes a shovel, an `mqtt-bridge`, or the links of a federation upstream or set.
#[cfg_attr(
    test,
    utoipa::path(
        put,
        path = "/api/parameters/{component}/{vhost}/{name}/resume",
        tag = "links"
    )
)]
pub(crate) async fn resume(
    State(admin): State<Admin>,
    caller: Caller,
    Path((component, vhost, name)): Path<(String, String, String)>,
) -> Reply {
    let is_paused = false;
    set_paused(admin, caller, component, vhost, name, is_paused).await
}

async fn set_paused(
    admin: Admin,
    caller: Caller,
    component: String,
    vhost: String,
    name: String,
    is_paused: bool,
) -> Reply {
    if !admin.node.has_vhost(vhost.as_bytes()) {
        return Err(vhost_not_found());
    }
    caller.check_vhost_access(&admin.node, &vhost)?;
    // A static link has no parameter, so its paused state is stored separately.
    if is_static(&admin, [&vhost, &component, &name]) {
        let component = if component == SHOVEL {
            STATIC_SHOVEL
        } else {
            BRIDGE
        };
        change_catalog(admin.node, caller, move |draft| {
            draft.set_static_link([&vhost, component, &name], Some(is_paused))
        })
        .await?;
        return no_content();
    }
    if !is_link(&component) && component != BRIDGE {
        return Err(ApiError::bad_request("component: only links can be paused"));
    }
    // This call only obtains the name under which the caller is recorded as a creator, so the
    // closure checks no permissions.
    let created_by = authorize_creator(&admin.node, &caller, |_, _| Ok(())).await?;
    change_catalog(admin.node, caller, move |draft| {
        draft.pause_link([&vhost, &component, &name], created_by, is_paused)
    })
    .await?;
    no_content()
}

/// Returns whether the link is defined in the settings and not by a parameter.
fn is_static(admin: &Admin, key: [&str; 3]) -> bool {
    admin.links.is_configured(key) && admin.node.catalog.read().parameters.get(key).is_none()
}

fn validate(key: &[String; 3], value: &Value) -> Result<(), ApiError> {
    menzil_links::validate_definition(key.each_ref().map(String::as_str), value)
        .map_err(|error| ApiError::bad_request(format_args!("Validation failed\n\n{error}\n")))
}

/// Validates and stores the definition of a link, and returns whether it is new. If `expected` is
/// given, the change fails unless that is still the stored definition.
pub(crate) async fn put(
    node: Arc<Node>,
    caller: Caller,
    key: [String; 3],
    value: Value,
    expected: Option<Value>,
) -> Result<bool, ApiError> {
    validate(&key, &value)?;
    menzil_links::check_key_levels(&value, node.catalog.read().feature_level())
        .map_err(ApiError::bad_request)?;
    if passwords::has_placeholder(&value) {
        return Err(ApiError::bad_request(
            "a URI has the placeholder *** as its password: enter the password again, or write \
             %2A%2A%2A if that is the password",
        ));
    }
    let [vhost, component, _] = key.clone();
    let definition = value.clone();
    // A link acts with the permissions of its creator, so the caller must have every permission
    // that the link needs.
    let creator = authorize_creator(&node, &caller, move |node, owner| {
        menzil_links::authorize_definition(node, owner, &vhost, &component, &definition)
    })
    .await?;
    change_catalog(node, caller, move |draft| {
        if let Some(expected) = &expected {
            edit::check_unchanged(draft, &key, expected)?;
        }
        let is_new = draft.set_link(key.each_ref().map(String::as_str), &value, creator, None)?;
        draft.catalog.parameters.check_size()?;
        Ok(is_new)
    })
    .await
}
