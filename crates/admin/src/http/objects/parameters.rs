//! The routes `/api/parameters`, `/api/global-parameters` and `/api/cluster-name`.
//!
//! A parameter is a JSON value that is identified by a virtual host, a component and a name. Most
//! define links, which are shovels and federation. The function `change_catalog` applies a closure
//! to a draft of the catalog, which stores users, permissions, virtual hosts and parameters, and
//! then commits the draft.

use menzil_node::metadata::catalog::CLUSTER_NAME;
use menzil_node::metadata::catalog::link::is_link;
use menzil_node::metadata::changes::VHOST_LIMITS;

use crate::definitions::{OPERATOR_POLICY, export};
use crate::http::prelude::*;
use crate::http::request::catalog::{change_catalog, require_removed, vhost_not_found};
use crate::http::request::fields::Rest;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ParameterBody {
    value: Value,
    #[serde(flatten)]
    _rest: Rest,
}

/// Lists all parameters, including virtual host limits and operator policies.
#[cfg_attr(test, utoipa::path(get, path = "/api/parameters", tag = "parameters",
    responses((status = 200, body = Listing<schemas::Parameter>))))]
pub(crate) async fn list(State(node): State<Arc<Node>>, caller: Caller, query: Query) -> Reply {
    let filter = ParameterFilter::default();
    query.list_response(find(&node, &caller, &filter)?)
}

/// Lists the parameters of a component.
#[cfg_attr(test, utoipa::path(get, path = "/api/parameters/{component}", tag = "parameters",
    responses((status = 200, body = Listing<schemas::Parameter>))))]
pub(crate) async fn list_of_component(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(component): Path<String>,
    query: Query,
) -> Reply {
    let filter = ParameterFilter {
        component: Some(&component),
        ..ParameterFilter::default()
    };
    query.list_response(find(&node, &caller, &filter)?)
}

/// Lists the parameters of a component in a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/parameters/{component}/{vhost}", tag = "parameters",
    responses((status = 200, body = Listing<schemas::Parameter>))))]
pub(crate) async fn list_of_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((component, vhost)): Path<(String, String)>,
    query: Query,
) -> Reply {
    let filter = ParameterFilter {
        component: Some(&component),
        vhost: Some(&vhost),
        name: None,
    };
    query.list_response(find(&node, &caller, &filter)?)
}

/// Returns a parameter.
#[cfg_attr(test, utoipa::path(get, path = "/api/parameters/{component}/{vhost}/{name}", tag = "parameters",
    responses((status = 200, body = schemas::Parameter))))]
pub(crate) async fn show(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((component, vhost, name)): Path<(String, String, String)>,
    query: Query,
) -> Reply {
    let filter = ParameterFilter {
        component: Some(&component),
        vhost: Some(&vhost),
        name: Some(&name),
    };
    let mut found = find(&node, &caller, &filter)?;
    query.object_response(found.pop().ok_or_else(ApiError::not_found)?)
}

/// Selects parameters. A field that is `None` matches any value.
#[derive(Default)]
struct ParameterFilter<'a> {
    component: Option<&'a str>,
    vhost: Option<&'a str>,
    name: Option<&'a str>,
}

/// Returns the selected parameters. A link's passwords are masked, unless the caller is an
/// administrator or the user who created the link.
fn find(
    node: &Node,
    caller: &Caller,
    filter: &ParameterFilter<'_>,
) -> Result<Vec<Value>, ApiError> {
    let &ParameterFilter {
        component,
        vhost,
        name,
    } = filter;
    let shards = match vhost {
        Some(vhost) => vec![caller.accessible_shard(node, vhost)?],
        None => caller
            .visible_shards(node)
            .into_iter()
            .filter(|shard| caller.can_access_vhost(&shard.name))
            .collect(),
    };
    let catalog = node.catalog.read();
    let found = shards
        .iter()
        .flat_map(|shard| export::parameters(&catalog, shard))
        .filter(|parameter| {
            component.is_none_or(|wanted| parameter.component == wanted)
                && name.is_none_or(|wanted| parameter.name == wanted)
        });
    let user = Some(caller.name());
    let is_administrator = caller.require_administrator().is_ok();
    let shown = found.map(|mut parameter| {
        let may_read_passwords = is_administrator || parameter.created_by == user;
        if is_link(&parameter.component) && !may_read_passwords {
            super::links::passwords::mask(&mut parameter.value);
        }
        json!(parameter)
    });
    Ok(shown.collect())
}

/// Sets a parameter: `shovel`, `federation-upstream`, `federation-upstream-set` or `vhost-limits`.
#[cfg_attr(test, utoipa::path(
    put,
    path = "/api/parameters/{component}/{vhost}/{name}",
    tag = "parameters",
    request_body = ParameterBody
))]
pub(crate) async fn put(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((component, vhost, name)): Path<(String, String, String)>,
    body: Result<Body<ParameterBody>, ApiError>,
) -> Reply {
    check_changeable(&node, &caller, &component, &vhost)?;
    // An invalid body is reported only after the permission check.
    let Body(body) = body?;
    if is_link(&component) {
        let key = [vhost, component, name];
        let expected_definition = None;
        let is_new = super::links::put(node, caller, key, body.value, expected_definition).await?;
        return created(is_new);
    }
    if component != VHOST_LIMITS {
        return Err(ApiError::bad_request(format_args!(
            "Validation failed\n\ncomponent {component} not found\n"
        )));
    }
    let is_new = change_catalog(node, caller, move |draft| {
        let is_new = draft.catalog.vhost(vhost.as_bytes()).limits.0.is_empty();
        draft.set_parameter([&vhost, &component, &name], &body.value)?;
        Ok(is_new)
    });
    created(is_new.await?)
}

/// Deletes a parameter.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/parameters/{component}/{vhost}/{name}",
        tag = "parameters"
    )
)]
pub(crate) async fn delete(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((component, vhost, name)): Path<(String, String, String)>,
) -> Reply {
    check_changeable(&node, &caller, &component, &vhost)?;
    change_catalog(node, caller, move |draft| {
        if component != VHOST_LIMITS {
            return require_removed(draft.remove_parameter([&vhost, &component, &name]));
        }
        // Limits are stored with their virtual host.
        let has_limits = !draft.catalog.vhost(vhost.as_bytes()).limits.0.is_empty();
        require_removed(has_limits)?;
        draft.change_vhost(&vhost, |vhost| vhost.limits.0.clear())
    })
    .await?;
    no_content()
}

/// Checks that the caller may change the component's parameters. A policymaker must not lift the
/// limits that an administrator has set.
fn check_changeable(
    node: &Node,
    caller: &Caller,
    component: &str,
    vhost: &str,
) -> Result<(), ApiError> {
    if !node.has_vhost(vhost.as_bytes()) {
        return Err(vhost_not_found());
    }
    caller.check_vhost_access(node, vhost)?;
    match component {
        VHOST_LIMITS => caller.require_administrator(),
        OPERATOR_POLICY => Err(ApiError::bad_request(
            "component: use /api/operator-policies to change operator policies",
        )),
        _ => Ok(()),
    }
}

/// Lists global parameters.
#[cfg_attr(test, utoipa::path(get, path = "/api/global-parameters", tag = "parameters",
    responses((status = 200, body = Listing<export::GlobalParameter>))))]
pub(crate) async fn list_global(State(node): State<Arc<Node>>, query: Query) -> Reply {
    query.list_response(export::global_parameters(&node.catalog.read()))
}

/// Returns a global parameter.
#[cfg_attr(test, utoipa::path(get, path = "/api/global-parameters/{name}", tag = "parameters",
    responses((status = 200, body = export::GlobalParameter))))]
pub(crate) async fn show_global(
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
    query: Query,
) -> Reply {
    let catalog = node.catalog.read();
    let value = catalog
        .global_parameters
        .get([&name])
        .ok_or_else(ApiError::not_found)?;
    let value = value.clone();
    query.object_response(json!(export::GlobalParameter { name, value }))
}

/// Sets a global parameter. Only `cluster_name` affects the broker, and needs an administrator.
#[cfg_attr(test, utoipa::path(
    put,
    path = "/api/global-parameters/{name}",
    tag = "parameters",
    request_body = ParameterBody
))]
pub(crate) async fn put_global(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
    body: Result<Body<ParameterBody>, ApiError>,
) -> Reply {
    check_global_changeable(&caller, &name)?;
    let Body(body) = body?;
    created(
        change_catalog(node, caller, move |draft| {
            let is_new = draft.set_global_parameter(&name, body.value)?;
            draft.catalog.global_parameters.check_size()?;
            Ok(is_new)
        })
        .await?,
    )
}

/// Deletes a global parameter.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/global-parameters/{name}", tag = "parameters")
)]
pub(crate) async fn delete_global(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
) -> Reply {
    check_global_changeable(&caller, &name)?;
    change_catalog(node, caller, move |draft| {
        require_removed(draft.catalog.global_parameters.remove([name]))
    })
    .await?;
    no_content()
}

/// Requires an administrator for the cluster name, because the federation links of all virtual
/// hosts name their queues after it.
fn check_global_changeable(caller: &Caller, name: &str) -> Result<(), ApiError> {
    if name == CLUSTER_NAME {
        return caller.require_administrator();
    }
    Ok(())
}

/// Returns the cluster name that is reported to clients and tools.
#[cfg_attr(test, utoipa::path(get, path = "/api/cluster-name", tag = "parameters",
    responses((status = 200, body = ClusterName))))]
pub(crate) async fn show_cluster_name(State(node): State<Arc<Node>>) -> Reply {
    let name = node.catalog.read().cluster_name().to_owned();
    ok(&ClusterName { name })
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterName {
    name: String,
}

/// Sets the cluster name.
#[cfg_attr(test, utoipa::path(put, path = "/api/cluster-name", tag = "parameters", request_body = ClusterName))]
pub(crate) async fn put_cluster_name(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Body(body): Body<ClusterName>,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        draft.set_global_parameter(CLUSTER_NAME, body.name.into())
    })
    .await?;
    no_content()
}
