//! `/api/topology/{vhost}`: a graph of exchanges, queues, collections and links that is small
//! enough to draw.
//!
//! The response is built in three steps:
//! - The modules `graph` and `neighbours` copy each object to a vertex, and each route between two
//!   objects to an edge.
//! - The module `fold` puts similar queues into one group, and every other vertex into a group of
//!   its own. It then chooses the groups to show.
//! - This module converts each of those groups to a node of the response, and merges parallel
//!   edges.
//!
//! A link is a shovel, a federation link or an MQTT bridge. A collection stores messages as JSON
//! documents. A shard is the state of one virtual host.

mod fold;
mod graph;
mod neighbours;

use std::collections::BTreeMap;

use menzil_model::Name;
use serde::Serialize;

use self::fold::{Focus, GroupedGraph, VertexGroup};
use self::graph::{Edge, EdgeKind, Graph, Vertex, VertexKind};
use super::explain::with_server_context;
use crate::http::prelude::*;
use crate::http::request::change::not_found_with_reason;
use crate::http::request::read_request::{ReadRequest, text};
use crate::links::LinkSummary;

/// The maximum number of binding keys that an edge lists.
const KEYS_MAX: usize = 5;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopologyMap {
    /// The nodes of the graph, at most 60. Unused built-in exchanges are left out.
    nodes: Vec<TopologyNode>,
    edges: Vec<TopologyEdge>,
    /// Exchanges that are left out, by the limit or by `focus`.
    omitted_exchanges: usize,
    /// Queues that are left out, by the limit or by `focus`.
    omitted_queues: usize,
    /// Collections and links that are left out, by the limit or by `focus`.
    omitted_others: usize,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum TopologyNodeKind {
    Exchange,
    Queue,
    Group,
    Collection,
    Link,
}

/// An object, or a group of at least 4 queues with similar names and the same edges.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopologyNode {
    /// `exchange:NAME`, `queue:NAME`, `collection:NAME`, `link:HASH`, or `group:` and the name of
    /// the group's first queue.
    id: String,
    kind: TopologyNodeKind,
    /// In a group's name, `#` stands for the parts that differ.
    name: String,
    /// The type of an exchange.
    #[serde(rename = "type")]
    exchange_type: Option<&'static str>,
    /// Whether its queues are streams.
    stream: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<LinkSummary>,
    /// The number of queues. The following figures are their sums.
    queues: usize,
    /// The number of messages in the queues. For a collection it is the backlog, and for a link the
    /// lag, or 0 if that is unknown.
    messages: u64,
    consumers: u64,
    /// Messages per second that clients publish to the exchange, or that enter the queues.
    rate_in: f64,
    /// Copies per second that those publishes are routed to, or deliveries from the queues.
    rate_out: f64,
    /// Unroutable messages per second that are dropped or returned.
    rate_unroutable: f64,
}

/// All routes of one kind between two nodes.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopologyEdge {
    source: String,
    destination: String,
    kind: EdgeKind,
    /// The number of bindings or other routes that the edge stands for.
    count: usize,
    /// At most 5 distinct binding keys, or the dead-letter routing key.
    keys: Vec<String>,
    /// Messages per second. The broker does not count per binding, so this is known only for the
    /// sole edge into a queue or group, while the default exchange is not in use.
    rate: Option<f64>,
}

/// Returns the exchanges, queues, collections and links of a virtual host as a graph, with rates.
///
/// Similar queues are folded into groups. Beyond 60 nodes, the busiest are kept. A collection needs
/// read permission.
#[cfg_attr(test, utoipa::path(get, path = "/api/topology/{vhost}", tag = "exchanges", params(
    ("focus" = Option<String>, Query, description = "A node's `id`: show only what is up to 3 edges upstream or downstream of it, and unfold it if it is a group"),
), responses((status = 200, description = "OK", body = TopologyMap))))]
pub(crate) async fn show(State(admin): State<Admin>, request: ReadRequest) -> Reply {
    admin.links.refresh().await;
    request
        .respond_with(move |request, rates| {
            let shard = request.shard()?;
            let mut graph = Graph::from_shard(shard, &request.history, rates.now_ms(shard));
            let node = &request.node;
            with_server_context(
                node,
                &request.caller,
                shard.name.as_bytes(),
                admin.links.list(),
                |context| {
                    graph.add_collections(node, shard, context.may_read_collection);
                    graph.add_links(&shard.name, context);
                },
            );
            graph.add_default_edges();
            let focus = request
                .query
                .text("focus")
                .map(|id| parse_focus(&graph, id));
            ok(&topology_map(
                &graph,
                &GroupedGraph::new(&graph, focus.transpose()?),
            ))
        })
        .await
}

/// Resolves the node ID in the `focus` option.
fn parse_focus(graph: &Graph<'_>, id: &str) -> Result<Focus, ApiError> {
    let (kind, name) = id.split_once(':').unwrap_or_default();
    let (vertex, object_kind) = match kind {
        "exchange" => (graph.exchanges.get(name.as_bytes()), kind),
        "queue" | "group" => (graph.queues.get(name.as_bytes()), "queue"),
        "collection" | "link" => (graph.collections_and_links.get(id), kind),
        _ => {
            return Err(ApiError::bad_request(
                "focus: expected exchange:NAME, queue:NAME, group:NAME, collection:NAME or link:HASH",
            ));
        }
    };
    let vertex = vertex.ok_or_else(|| {
        not_found_with_reason(&format!(
            "focus: there is no {object_kind} '{}'",
            Name::truncated_from(name.as_bytes())
        ))
    })?;
    Ok(Focus {
        vertex: *vertex,
        is_group: kind == "group",
    })
}

/// Combines the routes between the shown nodes into edges. `nodes` is keyed by group index.
fn edges_between(
    graph: &Graph<'_>,
    grouped: &GroupedGraph,
    nodes: &BTreeMap<usize, TopologyNode>,
) -> Vec<TopologyEdge> {
    let mut edges = BTreeMap::new();
    for route in &graph.edges {
        let from = grouped.group_of(route.from);
        let to = grouped.group_of(route.to);
        let (Some(source), Some(destination)) = (nodes.get(&from), nodes.get(&to)) else {
            continue;
        };
        let edge = edges.entry((from, to, route.kind)).or_insert_with(|| {
            let incoming_edges = grouped
                .groups
                .get(to)
                .map_or(0, |group| group.incoming_edges);
            // An edge has the rate of its destination only if nothing else can feed that
            // destination.
            let has_implicit_source =
                graph.is_default_exchange_active && route.kind != EdgeKind::Default;
            let is_only_source = incoming_edges == 1 && !has_implicit_source;
            let has_rate = destination.queues > 0 && is_only_source;
            TopologyEdge {
                source: source.id.clone(),
                destination: destination.id.clone(),
                kind: route.kind,
                count: 0,
                keys: Vec::new(),
                rate: has_rate.then_some(destination.rate_in),
            }
        });
        edge.add_route(route);
    }
    edges.into_values().collect()
}

fn topology_map(graph: &Graph<'_>, grouped: &GroupedGraph) -> TopologyMap {
    let mut nodes = BTreeMap::new();
    for &index in &grouped.shown {
        if let Some(group) = grouped.groups.get(index)
            && let Some(node) = describe_group(graph, group)
        {
            nodes.insert(index, node);
        }
    }
    let edges = edges_between(graph, grouped, &nodes);
    let mut nodes: Vec<_> = nodes.into_values().collect();
    nodes.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));

    let exchanges = grouped
        .groups
        .iter()
        .filter(|group| group.is_exchange && !group.is_unused);
    let shown = |kind| nodes.iter().filter(|node| node.kind == kind).count();
    let others = shown(TopologyNodeKind::Collection) + shown(TopologyNodeKind::Link);
    TopologyMap {
        omitted_exchanges: exchanges
            .count()
            .saturating_sub(shown(TopologyNodeKind::Exchange)),
        omitted_others: graph.collections_and_links.len().saturating_sub(others),
        omitted_queues: graph
            .queues
            .len()
            .saturating_sub(nodes.iter().map(|node| node.queues).sum()),
        nodes,
        edges,
    }
}

impl TopologyEdge {
    fn add_route(&mut self, route: &Edge) {
        self.count += 1;
        let Some(key) = &route.key else {
            return;
        };
        let is_listed = self
            .keys
            .iter()
            .any(|listed| listed.as_bytes() == key.as_bytes());
        if !is_listed && self.keys.len() < KEYS_MAX {
            self.keys.push(text(key));
        }
    }
}

/// Describes a group as a node, which takes its ID from the member whose name sorts first.
fn describe_group(graph: &Graph<'_>, group: &VertexGroup) -> Option<TopologyNode> {
    let members = || {
        group
            .members()
            .filter_map(|index| graph.vertices.get(index))
    };
    let first: &Vertex = members().min_by_key(|vertex| &vertex.name)?;
    let count = group.members().count();
    let name = text(&first.name);
    let (kind, id, queues) = match &first.kind {
        VertexKind::Exchange(_) => (TopologyNodeKind::Exchange, format!("exchange:{name}"), 0),
        VertexKind::Collection => (
            TopologyNodeKind::Collection,
            format!("collection:{name}"),
            0,
        ),
        VertexKind::Link(_) => {
            let index = group.members().next()?;
            let (id, _) = graph
                .collections_and_links
                .iter()
                .find(|(_, vertex)| **vertex == index)?;
            (TopologyNodeKind::Link, id.clone(), 0)
        }
        VertexKind::Queue | VertexKind::Stream if count == 1 => {
            (TopologyNodeKind::Queue, format!("queue:{name}"), 1)
        }
        VertexKind::Queue | VertexKind::Stream => {
            (TopologyNodeKind::Group, format!("group:{name}"), count)
        }
    };
    Some(TopologyNode {
        id,
        kind,
        name: if count == 1 {
            name
        } else {
            fold::group_name(&first.name)
        },
        exchange_type: if let VertexKind::Exchange(kind) = first.kind {
            Some(kind)
        } else {
            None
        },
        stream: matches!(first.kind, VertexKind::Stream),
        link: if let VertexKind::Link(link) = &first.kind {
            Some(LinkSummary::clone(link))
        } else {
            None
        },
        queues,
        messages: members().map(|vertex| vertex.messages).sum(),
        consumers: members().map(|vertex| vertex.consumers).sum(),
        rate_in: graph.rate_in(members()),
        rate_out: graph.rate_out(members()),
        rate_unroutable: first.rate_unroutable,
    })
}
