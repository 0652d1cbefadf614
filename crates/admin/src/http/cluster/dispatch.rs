//! In a cluster, brings each request to the nodes that can answer it.
//!
//! The module `forward` sends a request to another node, `here` runs it on the node that leads its
//! virtual hosts, and `gather` collects the responses of several nodes.
//!
//! The catalog is the store of users, permissions, virtual hosts and parameters. Every node has a
//! copy of it. A live stream is a response of `/api/live`, which runs a set of requests repeatedly
//! and sends their results to the web console.
//!
//! ```text
//! client ─► dispatch ─► the handler, for the catalog and for this node
//!              ├──────► forward ─► here ─► the handler, on a virtual host's leader
//!              └─► gather ─► forward ─► here ─► the handler, on every leader; then merge
//! ```
//! Invariant: the node that a client reaches authenticates it, and a forwarded request is never
//! forwarded again. Each route's [`DispatchRule`] says which nodes serve it.

mod forward;
mod gather;
mod here;
mod merge;
mod rule;
mod unmatched;

use std::time::Duration;

use axum::Router;
use axum::body::Body as Content;
use axum::extract::{FromRequestParts as _, Request};
use axum::http::Uri;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use menzil_model::Name;
use menzil_node::auth::users::Tag;
use menzil_node::cluster::state::{Cluster, UnavailableReason};
use menzil_node::storage::commit_log::NotLeader;
use tokio::time::{Instant, sleep};
use tower_service::Service as _;

use crate::definitions::CONTENT_BYTES_MAX;
use crate::http::Peer;
use crate::http::objects::queue_snapshot::LiveRequest;
use crate::http::prelude::*;
use crate::http::request::body::JSON_BYTES_MAX;
use crate::http::request::change::not_found_with_reason;
use crate::http::routes::{Route, matches};
pub(crate) use rule::{DispatchRule, MergeStrategy};

/// The header that names the virtual hosts that are missing from a merged response.
pub(crate) const MISSING_VHOSTS_HEADER: &str = "menzil-missing-vhosts";
/// How long a request waits for a leader, or for the current catalog.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Wraps the handlers in the cluster's dispatcher. On a single node, returns them unchanged.
pub(crate) fn wrap_router(admin: &Admin, handlers: Router) -> Router {
    let Some(cluster) = &admin.node.cluster else {
        return handlers;
    };
    let dispatcher = Dispatcher {
        admin: admin.clone(),
        handlers,
    };
    // Register the services that answer forwarded requests and permission checks of other nodes.
    forward::register_service(&dispatcher, cluster);
    super::delegate::register_service(admin, cluster);
    Router::new().fallback(dispatch).with_state(dispatcher)
}

/// Decides which nodes answer a request, and holds this node's own handlers.
#[derive(Clone)]
struct Dispatcher {
    admin: Admin,
    handlers: Router,
}

async fn dispatch(State(dispatcher): State<Dispatcher>, request: Request) -> Reply {
    let (mut parts, mut body) = request.into_parts();
    dispatcher.check_catalog(&parts).await?;
    let (rule, name) = rule::classify(&parts.method, &parts.uri);
    if rule != DispatchRule::Local {
        // This authenticates the request, and stores the caller in its extensions.
        Caller::from_request_parts(&mut parts, &dispatcher.admin).await?;
        // The route's checks run here as well, because the node that answers may run an earlier
        // release, or may not be sent the body.
        if let Some(route) = Route::find(&parts.method, parts.uri.path()) {
            body = route.admit(&dispatcher.admin, &mut parts, body).await?;
        }
    }
    match rule {
        DispatchRule::Local => Ok(dispatcher.call(parts, body).await),
        DispatchRule::Leader | DispatchRule::Committing => {
            send_to_leader(&dispatcher, &name, parts, body).await
        }
        DispatchRule::LeaderOfBody => {
            let (vhost, body) = read_vhost_from_body(&dispatcher, &parts, body).await?;
            send_to_leader(&dispatcher, &vhost, parts, body).await
        }
        DispatchRule::Node => send_to_node(&dispatcher, &name, parts, body).await,
        DispatchRule::All(merge) => gather::collect_and_merge(&dispatcher, merge, parts).await,
    }
}

/// Sends a request to the node with this name. The local handler answers if the name is unknown or
/// is this node's own name.
async fn send_to_node(
    dispatcher: &Dispatcher,
    name: &str,
    mut parts: Parts,
    body: Content,
) -> Reply {
    let cluster = dispatcher.cluster()?;
    let Some(target) = cluster
        .peers
        .members()
        .into_iter()
        .find(|peer| peer.name == name && peer.id != cluster.local_id())
    else {
        return Ok(dispatcher.call(parts, body).await);
    };
    // Use `/api/maintenance`, which every release has, so that a node can be drained during a
    // rolling upgrade.
    if matches("/api/nodes/{node}/maintenance", parts.uri.path()) {
        parts.uri = Uri::from_static("/api/maintenance");
    }
    // The list of virtual hosts is empty, because the node need not lead any.
    dispatcher
        .run_on_node(target.id, &[], &parts, &mut Some(body))
        .await
        .ok_or_else(|| ApiError::unavailable(format_args!("node {name} does not answer")))
}

/// Sends a request to the leader of a virtual host. A read is repeated if the leader changes
/// meanwhile, but a change is sent only once.
async fn send_to_leader(
    dispatcher: &Dispatcher,
    vhost: &str,
    parts: Parts,
    body: Content,
) -> Reply {
    let cluster = dispatcher.cluster()?;
    let deadline = Instant::now() + wait_timeout(&parts);
    if vhost.len() > Name::BYTES_MAX {
        // No virtual host has such a name, so the local handler reports the error.
        return Ok(dispatcher.call(parts, body).await);
    }
    let vhosts = [Name::truncated_from(vhost.as_bytes())];
    let mut body = Some(body);
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let leader_wait = cluster.wait_for(remaining, || cluster.leader_of(vhost.as_bytes()));
        let leader = match leader_wait.await {
            Err(UnavailableReason::NoVirtualHost) => {
                return Ok(dispatcher.call(parts, body.unwrap_or_default()).await);
            }
            leader => leader?,
        };
        if let Some(mut response) = dispatcher
            .run_on_node(leader, &vhosts, &parts, &mut body)
            .await
        {
            // Count the leader's processor time towards the live stream that asked, if any.
            here::add_remote_cpu_time(response.headers_mut());
            return Ok(response);
        }
        // A change that was sent may have been applied, so it must not be repeated.
        let was_sent = body.is_none();
        if was_sent && !parts.method.is_safe() {
            return Err(NotLeader.into());
        }
        if Instant::now() >= deadline {
            return Err(ApiError::unavailable(format_args!(
                "the leader of vhost {vhost:?} does not answer"
            )));
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns the body's `vhost` field, which defaults to `/`, and the body. The handler reports an
/// invalid body.
async fn read_vhost_from_body(
    dispatcher: &Dispatcher,
    parts: &Parts,
    body: Content,
) -> Result<(String, Content), ApiError> {
    #[derive(Deserialize)]
    struct VhostField {
        vhost: String,
    }
    let is_administrator = caller_of(parts)?.has_tag(Tag::Administrator);
    let bytes_max = if is_administrator {
        CONTENT_BYTES_MAX
    } else {
        JSON_BYTES_MAX
    };
    let bytes = read_body(
        &dispatcher.admin.node,
        Request::from_parts(parts.clone(), body),
        bytes_max,
    )
    .await?;
    run_blocking(move || {
        let field = serde_json::from_slice::<VhostField>(&bytes);
        Ok((
            field.map_or_else(|_| "/".to_owned(), |field| field.vhost),
            bytes.into(),
        ))
    })
    .await
}

impl Dispatcher {
    fn cluster(&self) -> Result<&Cluster, ApiError> {
        let cluster = self.admin.node.cluster.as_ref();
        cluster.ok_or_else(|| ApiError::internal("this node is not in a cluster"))
    }

    /// Runs the request with this node's handlers.
    async fn call(&self, parts: Parts, body: Content) -> Response {
        let mut handlers = self.handlers.clone();
        let Ok(response) = handlers.call(Request::from_parts(parts, body)).await;
        response
    }

    /// Runs the request on `node` for these virtual hosts. Returns `None` if the node is
    /// unreachable or does not lead them all.
    /// The body is taken only if the request is sent.
    async fn run_on_node(
        &self,
        node: menzil_cluster::NodeId,
        vhosts: &[Name],
        parts: &Parts,
        body: &mut Option<Content>,
    ) -> Option<Response> {
        let response = if node == self.cluster().ok()?.local_id() {
            let (shards, admissions) = here::admit_to_shards(&self.admin.node, vhosts)?;
            here::run_request(
                self,
                shards,
                &admissions,
                parts.clone(),
                body.take().unwrap_or_default(),
            )
            .await
        } else if let Some(error) = missing_route_error(self.cluster().ok()?, node, parts) {
            error.into_response()
        } else {
            let remote = forward::open(self, node, parts, vhosts).await?;
            remote.send(parts, body.take().unwrap_or_default()).await?
        };
        (response.status() != here::LEADERSHIP_LOST_STATUS).then_some(response)
    }

    /// Fails with 503 if this node may have missed the deletion of a user or a permission. The
    /// check does not apply to the control socket or to diagnostic routes.
    async fn check_catalog(&self, parts: &Parts) -> Result<(), ApiError> {
        let uses_control_socket = matches!(parts.extensions.get(), Some(Peer::ControlSocket))
            || caller_of(parts).is_ok_and(|caller| caller.identity.is_data_dir_owner);
        if uses_control_socket || rule::is_diagnostic(&parts.method, &parts.uri) {
            return Ok(());
        }
        let cluster = self.cluster()?;
        let clock = &self.admin.node.clock;
        let current = cluster.wait_for(wait_timeout(parts), || {
            cluster.check_catalog_current(clock.uptime_ms())
        });
        Ok(current.await?)
    }
}

/// Returns the error for a request whose route the release on `node` does not have. That node's own
/// 404 would look as if the object were missing.
fn missing_route_error(
    cluster: &Cluster,
    node: menzil_cluster::NodeId,
    parts: &Parts,
) -> Option<ApiError> {
    let route = Route::find(&parts.method, parts.uri.path())?;
    if cluster.peers.version_of(node)?.protocol_max >= route.node_level {
        return None;
    }
    let peer = cluster
        .peers
        .members()
        .into_iter()
        .find(|peer| peer.id == node)?;
    Some(not_found_with_reason(&format!(
        "node {} must answer this request, but runs an older release without {}: upgrade it, or \
         move its virtual hosts with `menzil ctl move_leader`",
        peer.name, route.path
    )))
}

fn caller_of(parts: &Parts) -> Result<&Caller, ApiError> {
    parts.extensions.get().ok_or_else(ApiError::login_required)
}

/// Returns how long a request may wait for a leader or the catalog. A live stream does not wait,
/// because it retries every second and has other routes to check.
fn wait_timeout(parts: &Parts) -> Duration {
    if parts.extensions.get::<LiveRequest>().is_some() {
        Duration::ZERO
    } else {
        TIMEOUT
    }
}
