//! Sends a request to several nodes of a cluster, and merges their responses.
//!
//! The response of one node is called a part.
//!
//! Invariant: only one node's part covers each virtual host, and the headers of the merged response
//! name any virtual hosts and nodes that are missing.

mod closing;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use axum::http::request::Parts as RequestHead;
use axum::http::{HeaderValue, Method};
use axum::response::Response;
use bytes::Bytes;
use menzil_cluster::NodeId;
use menzil_model::Name;
use menzil_node::cluster::state::{Cluster, UnavailableReason};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::rule::MergeStrategy;
use super::{
    Content, Dispatcher, MISSING_VHOSTS_HEADER, RETRY_PAUSE, caller_of, here, merge, wait_timeout,
};
use crate::http::prelude::*;
use crate::http::response::list::ListPart;
use crate::http::routes::matches;

/// The response header that names the nodes that did not answer.
const MISSING_NODES_HEADER: &str = "menzil-missing-nodes";
/// How long a node that is alive may take for its part.
const PART_TIMEOUT: Duration = Duration::from_secs(30);
const PART_BYTES_MAX: usize = 1 << 30;
/// The length after which a header's list of names is cut off, because proxies limit header sizes.
const NAMES_BYTES_MAX: usize = 1024;

#[derive(Default)]
struct Gathered {
    /// Each response with the name of its node. This node's response comes first.
    parts: Vec<(String, Response<Bytes>)>,
    missing_vhosts: Vec<Name>,
    missing_nodes: Vec<String>,
}

/// Collects the parts of a response and merges them.
pub(super) async fn collect_and_merge(
    dispatcher: &Dispatcher,
    strategy: MergeStrategy,
    mut head: RequestHead,
) -> Reply {
    let cluster = dispatcher.cluster()?;
    let is_delete = head.method == Method::DELETE;
    let mut gathered = if is_delete && strategy == MergeStrategy::Owner {
        closing::close_by_name(dispatcher, cluster, &head).await?
    } else if is_delete && matches("/api/connections/username/{user}", head.uri.path()) {
        closing::close_by_user(dispatcher, cluster, &head).await?
    } else {
        collect_parts(dispatcher, cluster, strategy, &head).await?
    };

    // Ask this node again, with an empty list of virtual hosts, in two cases. If its part failed,
    // the fields that describe the node itself are still needed. And `/api/vhosts` lists even the
    // unreachable virtual hosts, from their stored definitions.
    let local_name = &cluster.peers.me().name;
    let must_list_missing_vhosts =
        head.uri.path() == "/api/vhosts" && !gathered.missing_vhosts.is_empty();
    let lacks_local_part = gathered.missing_nodes.contains(local_name);
    if strategy.is_by_vhost() && (must_list_missing_vhosts || lacks_local_part) {
        if let MergeStrategy::List(order) = strategy {
            let missing = gathered.missing_vhosts.clone();
            head.extensions.insert(ListPart {
                order,
                missing_vhosts: missing,
            });
        }
        if let Some(part) = request_part(dispatcher, cluster.local_id(), &[], &head).await {
            gathered.parts.insert(0, (local_name.clone(), part));
        }
    }

    // Add the processor time that each part reports to this task's total, which `/api/live` uses to
    // repeat costly requests less often.
    for (_, part) in &mut gathered.parts {
        here::add_remote_cpu_time(part.headers_mut());
    }
    gathered
        .into_response(
            strategy,
            Query::parse(head.uri.query().unwrap_or_default().as_bytes()),
        )
        .await
}

/// Requests the parts of a response. A request that covers virtual hosts is retried until every
/// leader has answered or the timeout passes.
async fn collect_parts(
    dispatcher: &Dispatcher,
    cluster: &Cluster,
    strategy: MergeStrategy,
    head: &RequestHead,
) -> Result<Gathered, ApiError> {
    let deadline = Instant::now() + wait_timeout(head);
    loop {
        let vhosts = if strategy.is_by_vhost() {
            caller_of(head)?.visible_vhosts(&dispatcher.admin.node)
        } else {
            Vec::new()
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let elected = || check_elected(&dispatcher.admin.node, cluster, &vhosts);
        // Wait for running elections. A virtual host that still has no leader is reported as
        // missing.
        let _ = cluster.wait_for(remaining, elected).await;
        let gathered = request_all_parts(dispatcher, cluster, strategy, vhosts, head).await;
        let should_retry = strategy.is_by_vhost() && !gathered.missing_nodes.is_empty();
        if !should_retry || Instant::now() >= deadline {
            return Ok(gathered);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Fails while a virtual host has no leader, but enough live voters to elect one.
fn check_elected(node: &Node, cluster: &Cluster, vhosts: &[Name]) -> Result<(), UnavailableReason> {
    let catalog = node.catalog.read();
    let view = cluster.view();
    for name in vhosts {
        let voters = catalog
            .groups
            .get([name])
            .map_or(&[][..], |group| &group.voters);
        let live_voter_count = voters
            .iter()
            .filter(|id| view.live_nodes.contains(id))
            .count();
        let has_majority = live_voter_count > voters.len() / 2;
        if has_majority {
            cluster.leader_of(name.as_bytes())?;
        }
    }
    Ok(())
}

/// Groups the virtual hosts by leader, and requests the parts of all nodes concurrently.
async fn request_all_parts(
    dispatcher: &Dispatcher,
    cluster: &Cluster,
    strategy: MergeStrategy,
    vhosts: Vec<Name>,
    head: &RequestHead,
) -> Gathered {
    let mut gathered = Gathered::default();
    let mut by_node = BTreeMap::from([(cluster.local_id(), Vec::new())]);
    if strategy.needs_every_node() {
        by_node.extend(cluster.view().live_nodes.iter().map(|id| (*id, Vec::new())));
    }
    for name in vhosts {
        match cluster.leader_of(name.as_bytes()) {
            Ok(leader) => by_node.entry(leader).or_default().push(name),
            Err(UnavailableReason::NoVirtualHost) => {}
            Err(UnavailableReason::NoLeader { .. } | UnavailableReason::CatchingUp) => {
                gathered.missing_vhosts.push(name);
            }
        }
    }

    let mut requests = JoinSet::new();
    for (node, vhosts) in by_node {
        let dispatcher = dispatcher.clone();
        let head = head.clone();
        requests.spawn(async move {
            let part = request_part(&dispatcher, node, &vhosts, &head).await;
            (node, vhosts, part)
        });
    }

    let mut answers = requests.join_all().await;
    let members = cluster.peers.members();
    answers.sort_by_key(|(node, ..)| (*node != cluster.local_id(), *node));
    for (node, vhosts, part) in answers {
        let member = members.iter().find(|member| member.id == node);
        let name = member.map_or_else(|| node.to_string(), |member| member.name.clone());
        // A node of release 0.3 or earlier has no alerts.
        let lacks_route = |part: &Response<Bytes>| {
            strategy == MergeStrategy::Alerts
                && node != cluster.local_id()
                && part.status() == StatusCode::NOT_FOUND
        };
        if let Some(part) = part.filter(|part| !lacks_route(part)) {
            gathered.parts.push((name, part));
        } else {
            gathered.missing_nodes.push(name);
            gathered.missing_vhosts.extend(vhosts);
        }
    }
    gathered.missing_vhosts.sort();
    gathered
}

/// Requests one node's part, without a request body. Returns `None` if the node is unreachable, is
/// too slow, responds with 503, or does not lead all of `vhosts`.
async fn request_part(
    dispatcher: &Dispatcher,
    node: NodeId,
    vhosts: &[Name],
    head: &RequestHead,
) -> Option<Response<Bytes>> {
    let read_response = async {
        let (response_head, body) = dispatcher
            .run_on_node(node, vhosts, head, &mut None)
            .await?
            .into_parts();
        let body = axum::body::to_bytes(body, PART_BYTES_MAX).await.ok()?;
        (response_head.status != StatusCode::SERVICE_UNAVAILABLE)
            .then(|| Response::from_parts(response_head, body))
    };
    timeout(PART_TIMEOUT, Box::pin(read_response)).await.ok()?
}

impl Gathered {
    /// Builds the response from the parts, with headers that name what is missing.
    async fn into_response(mut self, strategy: MergeStrategy, query: Query) -> Reply {
        // Some parts are returned unmerged. For a request about one connection (`Owner`), that is
        // the part of the node that found it. For other requests, it is the first error.
        let is_final = |status: StatusCode| match strategy {
            MergeStrategy::Owner => status != StatusCode::NOT_FOUND,
            MergeStrategy::List(_)
            | MergeStrategy::Concatenated(..)
            | MergeStrategy::Totals
            | MergeStrategy::Findings
            | MergeStrategy::Alerts
            | MergeStrategy::Each => !status.is_success(),
        };
        if let Some(index) = self
            .parts
            .iter()
            .position(|(_, part)| is_final(part.status()))
        {
            let (_, response) = self.parts.swap_remove(index);
            return Ok(response.map(Content::from));
        }

        let requires_all_parts = matches!(strategy, MergeStrategy::Owner | MergeStrategy::Each);
        let lacks_required_part = requires_all_parts && !self.missing_nodes.is_empty();
        if self.parts.is_empty() || lacks_required_part {
            let nodes = self.missing_nodes.join(", ");
            return Err(ApiError::unavailable(format_args!(
                "no answer from {nodes}"
            )));
        }

        let parts = self
            .parts
            .into_iter()
            .map(|(node, part)| (node, part.into_body()))
            .collect();
        let mut response =
            run_blocking(move || merge::merge_responses(strategy, &query, parts)).await?;
        let vhosts = names_header(self.missing_vhosts.iter().map(Name::as_bytes).collect());
        let nodes = names_header(self.missing_nodes.iter().map(String::as_bytes).collect());
        for (header, names) in [
            (MISSING_VHOSTS_HEADER, vhosts),
            (MISSING_NODES_HEADER, nodes),
        ] {
            if let Some(names) = names {
                response.headers_mut().insert(header, names);
            }
        }
        Ok(response)
    }
}

/// Formats names as a percent-encoded, comma-separated list, in which `+N` counts the names that do
/// not fit. Returns `None` if there are no names.
fn names_header(names: Vec<&[u8]>) -> Option<HeaderValue> {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'@');
    let mut text = String::new();
    let mut names = names.into_iter();
    while text.len() < NAMES_BYTES_MAX
        && let Some(name) = names.next()
    {
        let _ = write!(text, ",{}", percent_encode(name, ENCODED));
    }
    if names.len() > 0 {
        let _ = write!(text, ",+{}", names.len());
    }
    text.strip_prefix(',')?.parse().ok()
}
