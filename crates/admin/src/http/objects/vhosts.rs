//! `/api/vhosts`: lists, creates, updates and deletes virtual hosts.
//!
//! The function `change_catalog` applies a closure to a draft of the catalog, which stores users,
//! permissions, virtual hosts and parameters, and then commits the draft.

use menzil_base::host;
use menzil_model::{Name, text_of};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::catalog::{Permission, TagList};
use menzil_node::metadata::changes::{self, CatalogDraft, ChangeError, Description};

use crate::definitions::export;
use crate::http::cluster::dispatch::TIMEOUT;
use crate::http::diagnostics::overview::check_node;
use crate::http::prelude::*;
use crate::http::request::catalog::change_catalog;
use crate::http::request::fields::{Flag, Rest};
use crate::http::request::read_request::ReadRequest;
use crate::http::response::rates::Rates;

/// Lists the virtual hosts visible to the user.
#[cfg_attr(test, utoipa::path(get, path = "/api/vhosts", tag = "virtual hosts",
    responses((status = 200, body = Listing<schemas::VirtualHost>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request.respond_with(list_vhosts).await
}

fn list_vhosts(request: &ReadRequest, rates: &Rates<'_>) -> Reply {
    // Computing the other fields would visit every queue.
    let wants_only_names =
        request.query.text("columns") == Some("name") && request.query.text("sort").is_none();
    let served_here = request.shards.iter().map(|shard| {
        if wants_only_names {
            json!({ "name": text_of(shard.name.as_bytes()) })
        } else {
            with_statistics(&request.node, shard, rates)
        }
    });
    let mut vhosts: Vec<_> = served_here.collect();

    // In a cluster, the virtual hosts whose leaders did not answer are listed without statistics.
    if let Some(part) = request.query.list_part() {
        for name in &part.missing_vhosts {
            vhosts.push(catalog_fields(&request.node, name));
        }
    }
    request.query.list_response(vhosts)
}

/// Returns a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/vhosts/{vhost}", tag = "virtual hosts",
    responses((status = 200, body = schemas::VirtualHost))))]
pub(crate) async fn show(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, rates| {
            request
                .query
                .object_response(with_statistics(&request.node, request.shard()?, rates))
        })
        .await
}

fn with_statistics(node: &Node, shard: &ShardDriver, rates: &Rates<'_>) -> Value {
    let mut object = catalog_fields(node, &shard.name);
    rates.add_vhost_fields(&mut object, shard);
    if let Some(quota) = shard.block_report().quota
        && let Some(fields) = object.as_object_mut()
    {
        fields.insert("quota_used_bytes".to_owned(), quota.used_bytes.into());
    }
    object
}

fn catalog_fields(node: &Node, name: &Name) -> Value {
    let catalog = node.catalog.read();
    let vhost = catalog.vhost(name.as_bytes());
    json!({
        "name": text_of(name.as_bytes()),
        "metadata": export::metadata(vhost),
        "description": vhost.description,
        "tags": vhost.tags,
        "default_queue_type": vhost.default_queue_type(),
        "protected_from_deletion": vhost.protected_from_deletion,
        "tracing": vhost.tracing,
        "cluster_state": cluster_state(node, name.as_bytes()),
    })
}

/// Returns the state of a virtual host on each node. Every node that reaches the leader serves it,
/// with or without a replica.
fn cluster_state(node: &Node, vhost: &[u8]) -> Value {
    let Some(cluster) = &node.cluster else {
        return json!({ host::node_name(): "running" });
    };
    let view = cluster.view();
    let has_leader = cluster.leader_of(vhost).is_ok();
    let state = |id| match (view.live_nodes.contains(&id), has_leader) {
        (false, _) => "nodedown",
        (true, false) => "stopped",
        (true, true) => "running",
    };
    cluster
        .peers
        .members()
        .into_iter()
        .map(|peer| (peer.name, state(peer.id)))
        .collect()
}

/// The settings of a virtual host. Omitted fields keep their current values.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct VirtualHostBody {
    description: Option<String>,
    /// A list or a comma-separated string.
    #[cfg_attr(test, schema(value_type = Option<Vec<String>>))]
    tags: Option<TagList>,
    /// `classic`, `quorum` or `stream`.
    #[serde(alias = "defaultqueuetype")]
    default_queue_type: Option<String>,
    protected_from_deletion: Option<bool>,
    #[cfg_attr(test, schema(value_type = Option<bool>))]
    tracing: Option<Flag>,
    /// The same fields, nested as in a `GET` response. Top-level fields take precedence.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    metadata: Option<Description>,
    #[serde(flatten)]
    _rest: Rest,
}

/// Creates or updates a virtual host. The user who creates it gets full permissions in it.
#[cfg_attr(test, utoipa::path(
    put,
    path = "/api/vhosts/{vhost}",
    tag = "virtual hosts",
    request_body = VirtualHostBody
))]
pub(crate) async fn put(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    Body(body): Body<VirtualHostBody>,
) -> Reply {
    // Only a user of the broker's own database has a password fingerprint, and can be granted
    // permissions.
    let internal_user = caller.identity.password_fingerprint.map(|_| caller.name());
    let name = vhost.clone();
    let is_new = change_catalog(Arc::clone(&node), caller, move |draft| {
        let is_new = draft.add_vhost(&vhost)?;
        body.apply(draft, &vhost)?;
        if is_new && let Some(user) = internal_user {
            draft.set_permission(&user, &vhost, Permission::full_access())?;
        }
        Ok(is_new)
    })
    .await?;
    if is_new && let Some(cluster) = &node.cluster {
        // Wait for the first leader, and ignore a timeout. The virtual host exists even if the
        // election takes longer, and its clients then wait for the leader.
        let _ = cluster
            .wait_for(TIMEOUT, || cluster.leader_of(name.as_bytes()))
            .await;
    }
    created(is_new)
}

/// Changes the given fields of an existing virtual host, and keeps the others.
#[cfg_attr(test, utoipa::path(
    patch,
    path = "/api/vhosts/{vhost}",
    tag = "virtual hosts",
    request_body = VirtualHostBody
))]
pub(crate) async fn patch(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    Body(body): Body<VirtualHostBody>,
) -> Reply {
    change_catalog(node, caller, move |draft| body.apply(draft, &vhost)).await?;
    no_content()
}

impl VirtualHostBody {
    fn apply(self, draft: &mut CatalogDraft<'_>, vhost: &str) -> Result<(), ChangeError> {
        let description = Description {
            description: self.description,
            tags: self.tags,
            default_queue_type: self.default_queue_type,
            protected_from_deletion: self.protected_from_deletion,
            tracing: self.tracing.map(|flag| flag.0),
        };
        // The top-level fields are applied last, so that they override those in `metadata`.
        draft.update_vhost_metadata(vhost, &self.metadata.unwrap_or_default())?;
        draft.update_vhost_metadata(vhost, &description)
    }
}

/// Deletes a virtual host with all its messages, and closes its connections.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/vhosts/{vhost}", tag = "virtual hosts")
)]
pub(crate) async fn delete(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
) -> Reply {
    // Audit records that are still in the virtual host would be deleted with it.
    menzil_node::audit::collector::collect(&node).await;
    run_blocking(move || Ok(changes::delete_vhost(&node, &caller.actor(), &vhost)?)).await?;
    no_content()
}

/// Protects a virtual host from deletion.
#[cfg_attr(
    test,
    utoipa::path(
        post,
        path = "/api/vhosts/{vhost}/deletion/protection",
        tag = "virtual hosts"
    )
)]
pub(crate) async fn protect(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
) -> Reply {
    let is_protected = true;
    set_protection(node, caller, vhost, is_protected).await
}

/// Removes a virtual host's deletion protection.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/vhosts/{vhost}/deletion/protection",
        tag = "virtual hosts"
    )
)]
pub(crate) async fn unprotect(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
) -> Reply {
    let is_protected = false;
    set_protection(node, caller, vhost, is_protected).await
}

async fn set_protection(
    node: Arc<Node>,
    caller: Caller,
    vhost: String,
    is_protected: bool,
) -> Reply {
    change_catalog(node, caller, move |draft| {
        draft.change_vhost(&vhost, |vhost| vhost.protected_from_deletion = is_protected)
    })
    .await?;
    no_content()
}

/// Has no effect, because a virtual host runs whenever its node does.
#[cfg_attr(
    test,
    utoipa::path(post, path = "/api/vhosts/{vhost}/start/{node}", tag = "virtual hosts")
)]
pub(crate) async fn start(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, name)): Path<(String, String)>,
) -> Reply {
    caller.check_vhost_access(&node, &vhost)?;
    check_node(&caller, &name)?;
    no_content()
}
