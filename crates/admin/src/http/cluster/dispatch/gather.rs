//! Sends a request to several nodes of a cluster, and merges their responses.
//!
//! The response of one node is called a part. The type `Parts` is unrelated: it is the head of the
//! HTTP request.
//!
//! Invariant: each virtual host is asked of one node only, and an answer that lacks a virtual host
//! or a node says so.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use axum::http::HeaderValue;
use axum::http::request::Parts;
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

/// The response header that names the nodes that did not answer.
const MISSING_NODES: &str = "menzil-missing-nodes";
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

/// Collects the parts of a response and merges them. Requests that cover virtual hosts are retried
/// until every leader has answered or the timeout passes.
pub(super) async fn collect_and_merge(
    dispatcher: &Dispatcher,
    merge: MergeStrategy,
    mut parts: Parts,
) -> Reply {
    let cluster = dispatcher.cluster()?;
    let deadline = Instant::now() + wait_timeout(&parts);
    let mut gathered = loop {
        let vhosts = if merge.is_by_vhost() {
            caller_of(&parts)?.visible_vhosts(&dispatcher.admin.node)
        } else {
            Vec::new()
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let elected = || check_elected(&dispatcher.admin.node, cluster, &vhosts);
        // Wait for running elections. A virtual host that still has no leader is reported as
        // missing.
        let _ = cluster.wait_for(remaining, elected).await;
        let gathered = ask_all(dispatcher, cluster, merge, vhosts, &parts).await;
        if gathered.missing_nodes.is_empty() || !merge.is_by_vhost() || Instant::now() >= deadline {
            break gathered;
        }
        sleep(RETRY_PAUSE).await;
    };

    // Ask this node again, for no virtual host, in two cases. If its part failed, the fields that
    // describe the node itself are still needed. And `/api/vhosts` lists even the unreachable
    // virtual hosts, from their stored definitions.
    let me = &cluster.peers.me().name;
    let lists_vhosts = parts.uri.path() == "/api/vhosts" && !gathered.missing_vhosts.is_empty();
    if merge.is_by_vhost() && (lists_vhosts || gathered.missing_nodes.contains(me)) {
        if let MergeStrategy::List(order) = merge {
            let missing = gathered.missing_vhosts.clone();
            parts.extensions.insert(ListPart {
                order,
                missing_vhosts: missing,
            });
        }
        if let Some(part) = ask_one(dispatcher, cluster.local_id(), &[], &parts).await {
            gathered.parts.insert(0, (me.clone(), part));
        }
    }

    // Count the processor time that each part reports as this task's.
    for (_, part) in &mut gathered.parts {
        here::add_remote_cpu_time(part.headers_mut());
    }
    gathered
        .merged(
            merge,
            Query::parse(parts.uri.query().unwrap_or_default().as_bytes()),
        )
        .await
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
        if 2 * voters
            .iter()
            .filter(|id| view.live_nodes.contains(id))
            .count()
            > voters.len()
        {
            cluster.leader_of(name.as_bytes())?;
        }
    }
    Ok(())
}

/// Groups the virtual hosts by leader, and requests the parts of all nodes concurrently.
async fn ask_all(
    dispatcher: &Dispatcher,
    cluster: &Cluster,
    merge: MergeStrategy,
    vhosts: Vec<Name>,
    parts: &Parts,
) -> Gathered {
    let mut gathered = Gathered::default();
    let mut by_node = BTreeMap::from([(cluster.local_id(), Vec::new())]);
    if merge.needs_every_node() {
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
        let parts = parts.clone();
        requests.spawn(async move {
            let part = ask_one(&dispatcher, node, &vhosts, &parts).await;
            (node, vhosts, part)
        });
    }

    let mut answers = requests.join_all().await;
    let members = cluster.peers.members();
    answers.sort_by_key(|(node, ..)| (*node != cluster.local_id(), *node));
    for (node, vhosts, part) in answers {
        let member = members.iter().find(|member| member.id == node);
        let name = member.map_or_else(|| node.to_string(), |member| member.name.clone());
        if let Some(part) = part {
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
async fn ask_one(
    dispatcher: &Dispatcher,
    node: NodeId,
    vhosts: &[Name],
    parts: &Parts,
) -> Option<Response<Bytes>> {
    let whole = async {
        let (head, body) = dispatcher
            .ask(node, vhosts, parts, &mut None)
            .await?
            .into_parts();
        let body = axum::body::to_bytes(body, PART_BYTES_MAX).await.ok()?;
        (head.status != StatusCode::SERVICE_UNAVAILABLE).then(|| Response::from_parts(head, body))
    };
    timeout(PART_TIMEOUT, Box::pin(whole)).await.ok()?
}

impl Gathered {
    /// Builds the response from the parts, with headers that name what is missing.
    async fn merged(mut self, merge: MergeStrategy, query: Query) -> Reply {
        // Some parts are returned unmerged. For a request about one connection (`Owner`), that is
        // the part of the node that found it. For other requests, it is the first error.
        let is_final = |status: StatusCode| match merge {
            MergeStrategy::Owner => status != StatusCode::NOT_FOUND,
            MergeStrategy::List(_)
            | MergeStrategy::Concatenated(..)
            | MergeStrategy::Totals
            | MergeStrategy::Findings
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

        let is_complete = self.missing_nodes.is_empty();
        if self.parts.is_empty()
            || !is_complete && matches!(merge, MergeStrategy::Owner | MergeStrategy::Each)
        {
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
            run_blocking(move || merge::merge_responses(merge, &query, parts)).await?;
        let vhosts = names_header(self.missing_vhosts.iter().map(Name::as_bytes).collect());
        let nodes = names_header(self.missing_nodes.iter().map(String::as_bytes).collect());
        for (header, names) in [(MISSING_VHOSTS_HEADER, vhosts), (MISSING_NODES, nodes)] {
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
