//! `/api/topology/{vhost}`: a graph of exchanges and queues that is small enough to draw.
//!
//! `graph` copies the objects, `fold` turns similar queues into groups and chooses the nodes to
//! show, and this module describes those.

mod fold;
mod graph;

use std::collections::BTreeMap;

use menzil_model::Name;
use serde::Serialize;

use self::fold::{Folded, Unit};
use self::graph::{Graph, Link, LinkKind, Point};
use crate::http::prelude::*;
use crate::http::request::change::missing;
use crate::http::request::read_request::{ReadRequest, text};

/// Binding keys that an edge lists.
const KEYS_MAX: usize = 5;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopologyMap {
    /// At most 60. Built-in exchanges that are not in use are not among them.
    nodes: Vec<TopologyNode>,
    edges: Vec<TopologyEdge>,
    /// Exchanges that are left out, by the limit or by `focus`.
    omitted_exchanges: usize,
    /// Queues that are left out, by the limit or by `focus`.
    omitted_queues: usize,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum TopologyNodeKind {
    Exchange,
    Queue,
    Group,
}

/// An exchange, a queue, or a group of at least 4 queues with similar names and the same edges.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopologyNode {
    /// `exchange:NAME`, `queue:NAME`, or `group:` and the name of the group's first queue.
    id: String,
    kind: TopologyNodeKind,
    /// In a group's name, `#` stands for the parts that differ.
    name: String,
    /// The type of an exchange.
    #[serde(rename = "type")]
    exchange_type: Option<&'static str>,
    /// The number of queues. The following figures are their sums.
    queues: usize,
    messages: u64,
    consumers: u64,
    /// Messages per second that clients publish to the exchange, or that enter the queues.
    rate_in: f64,
    /// Copies per second that those publishes are routed to, or deliveries from the queues.
    rate_out: f64,
    /// Unroutable messages per second that are dropped or returned.
    rate_unroutable: f64,
}

/// All links of one kind between two nodes.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopologyEdge {
    source: String,
    destination: String,
    kind: LinkKind,
    /// The number of bindings or other links.
    count: usize,
    /// At most 5 distinct binding keys, or the dead-letter routing key.
    keys: Vec<String>,
    /// Messages per second. The broker does not count per binding, so this is known only for the
    /// sole edge into a queue or group, while the default exchange is not in use.
    rate: Option<f64>,
}

/// Returns the exchanges and queues of a virtual host as a graph, with rates.
///
/// Similar queues are folded into groups. Beyond 60 nodes, the busiest are kept.
#[cfg_attr(test, utoipa::path(get, path = "/api/topology/{vhost}", tag = "exchanges", params(
    ("focus" = Option<String>, Query, description = "A node's `id`: show only what is up to 3 edges upstream or downstream of it, and unfold it if it is a group"),
), responses((status = 200, description = "OK", body = TopologyMap))))]
pub(crate) async fn show(request: ReadRequest) -> Reply {
    request
        .answer(|request, rates| {
            let shard = request.shard()?;
            let graph = Graph::of(shard, &request.history, rates.now_ms(shard));
            let focus = request.query.text("focus").map(|id| focus_of(&graph, id));
            ok(&map(&graph, &Folded::of(&graph, focus.transpose()?)))
        })
        .await
}

/// The point, and whether its whole group is meant.
fn focus_of(graph: &Graph<'_>, id: &str) -> Result<(usize, bool), ApiError> {
    let (kind, name) = id.split_once(':').unwrap_or_default();
    let (names, what) = match kind {
        "exchange" => (&graph.exchanges, kind),
        "queue" | "group" => (&graph.queues, "queue"),
        _ => {
            return Err(ApiError::bad_request(
                "focus: expected exchange:NAME, queue:NAME or group:NAME",
            ));
        }
    };
    let point = names.get(name.as_bytes());
    let point = point.ok_or_else(|| {
        missing(&format!(
            "focus: there is no {what} '{}'",
            Name::cut(name.as_bytes())
        ))
    })?;
    Ok((*point, kind == "group"))
}

fn map(graph: &Graph<'_>, folded: &Folded) -> TopologyMap {
    let nodes = folded
        .shown
        .iter()
        .filter_map(|index| Some((*index, node(graph, folded.units.get(*index)?)?)));
    let nodes: BTreeMap<usize, TopologyNode> = nodes.collect();
    let mut edges = BTreeMap::new();
    for link in &graph.links {
        let (from, to) = (folded.unit_of(link.from), folded.unit_of(link.to));
        let Some((source, destination)) =
            nodes.get(&to).and_then(|to| Some((nodes.get(&from)?, to)))
        else {
            continue;
        };
        let edge = edges.entry((from, to, link.kind)).or_insert_with(|| {
            let inputs = folded.units.get(to).map_or(0, |unit| unit.inputs);
            let is_known = destination.queues > 0
                && inputs == 1
                && (link.kind == LinkKind::Default || !graph.is_default_busy);
            TopologyEdge {
                source: source.id.clone(),
                destination: destination.id.clone(),
                kind: link.kind,
                count: 0,
                keys: Vec::new(),
                rate: is_known.then_some(destination.rate_in),
            }
        });
        edge.add(link);
    }
    let mut nodes: Vec<_> = nodes.into_values().collect();
    nodes.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    let exchanges = folded
        .units
        .iter()
        .filter(|unit| unit.is_exchange && !unit.is_unused);
    TopologyMap {
        omitted_exchanges: exchanges
            .count()
            .saturating_sub(nodes.iter().filter(|node| node.queues == 0).count()),
        omitted_queues: graph
            .queues
            .len()
            .saturating_sub(nodes.iter().map(|node| node.queues).sum()),
        nodes,
        edges: edges.into_values().collect(),
    }
}

impl TopologyEdge {
    fn add(&mut self, link: &Link) {
        self.count += 1;
        if let Some(key) = &link.key
            && self.keys.len() < KEYS_MAX
            && !self
                .keys
                .iter()
                .any(|known| known.as_bytes() == key.as_bytes())
        {
            self.keys.push(text(key));
        }
    }
}

fn node(graph: &Graph<'_>, unit: &Unit) -> Option<TopologyNode> {
    let members = || unit.members().filter_map(|index| graph.points.get(index));
    let first: &Point = members().min_by_key(|point| &point.name)?;
    let count = unit.members().count();
    let (kind, prefix, name) = match count {
        _ if unit.is_exchange => (TopologyNodeKind::Exchange, "exchange", text(&first.name)),
        1 => (TopologyNodeKind::Queue, "queue", text(&first.name)),
        _ => (
            TopologyNodeKind::Group,
            "group",
            fold::group_name(&first.name),
        ),
    };
    Some(TopologyNode {
        id: format!("{prefix}:{}", text(&first.name)),
        kind,
        name,
        exchange_type: first.exchange_type,
        queues: if unit.is_exchange { 0 } else { count },
        messages: members().map(|point| point.messages).sum(),
        consumers: members().map(|point| point.consumers).sum(),
        rate_in: graph.rate_in(members()),
        rate_out: graph.rate_out(members()),
        rate_unroutable: first.rate_unroutable,
    })
}
