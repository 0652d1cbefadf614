//! Folds similar queues into groups, and chooses the nodes to show.
//!
//! The input is a graph with one vertex for each object of a virtual host. Queues with the same
//! name pattern and the same neighbours form a class. The output consists of units, each of which
//! is drawn as one node of the topology map: a single vertex, or a large enough class.

use std::cmp::Reverse;
use std::hash::BuildHasher as _;

use menzil_model::{FixedHasher, Map, Name, Set, text_of};

use super::graph::{Graph, LinkKind, VertexKind};

const NODES_MAX: usize = 60;
/// The number of nodes that are reserved for exchanges if there are many queues.
const EXCHANGES_MIN: usize = 20;
/// The smallest number of similar queues that form a group.
const GROUP_MIN: usize = 4;
/// A hexadecimal word of this length counts as an identifier even if it has no digit.
const IDENTIFIER_CHARS_MIN: usize = 8;
/// Edges that are followed from the focus, in each direction.
const FOCUS_DEPTH: usize = 3;

/// The vertex around which the map is drawn.
#[derive(Clone, Copy)]
pub(super) struct Focus {
    pub(super) vertex: usize,
    /// Whether the focus includes the whole group of the vertex.
    pub(super) is_group: bool,
}

/// A node of the map: one vertex of the graph, or a group of queues.
#[derive(Default)]
pub(super) struct VertexGroup {
    /// The index of the unit's first vertex. A group has its further vertices in `others`.
    first: usize,
    others: Vec<usize>,
    pub(super) is_exchange: bool,
    /// A built-in exchange without links or traffic.
    pub(super) is_unused: bool,
    /// The number of its incoming edges.
    pub(super) incoming_edges: usize,
    /// The number of its edges.
    degree: usize,
}

impl VertexGroup {
    /// Returns the indexes of the unit's vertices.
    pub(super) fn members(&self) -> impl Iterator<Item = usize> + '_ {
        std::iter::once(self.first).chain(self.others.iter().copied())
    }
}

/// The units of a graph, and the choice of those to show.
pub(super) struct GroupedGraph {
    pub(super) groups: Vec<VertexGroup>,
    /// The indexes of the units to show.
    pub(super) shown: Vec<usize>,
    /// The unit index of each vertex.
    group_of: Vec<usize>,
}

/// The source unit, the destination unit and the kind of an edge.
type Edge = (usize, usize, LinkKind);

impl GroupedGraph {
    /// Groups similar queues, except those in focus, and chooses the units to show.
    pub(super) fn new(graph: &Graph<'_>, focus: Option<Focus>) -> Self {
        let classes = classes(graph);
        let in_focus = |vertex: usize| {
            focus.is_some_and(|focus| {
                vertex == focus.vertex
                    || (focus.is_group && classes.get(vertex) == classes.get(focus.vertex))
            })
        };
        let mut sizes: Map<u64, usize> = Map::default();
        for class in &classes {
            *sizes.entry(*class).or_default() += 1;
        }

        let mut folded = Self {
            groups: Vec::new(),
            shown: Vec::new(),
            group_of: Vec::with_capacity(graph.vertices.len()),
        };
        let mut groups = Map::default();
        let mut focused_units = Vec::new();
        for (index, vertex) in graph.vertices.iter().enumerate() {
            let next_unit = folded.groups.len();
            let unit = match classes.get(index) {
                Some(class) if sizes.get(class) >= Some(&GROUP_MIN) && !in_focus(index) => {
                    *groups.entry(*class).or_insert(next_unit)
                }
                _ => next_unit,
            };
            folded.group_of.push(unit);
            // The unit exists already if an earlier queue has started this group.
            if let Some(group) = folded.groups.get_mut(unit) {
                group.others.push(index);
                continue;
            }
            if in_focus(index) {
                focused_units.push(unit);
            }
            let is_exchange = matches!(vertex.kind, VertexKind::Exchange(_));
            let is_built_in = vertex.name.is_empty() || vertex.name.as_bytes().starts_with(b"amq.");
            folded.groups.push(VertexGroup {
                first: index,
                is_exchange,
                is_unused: is_exchange && is_built_in && vertex.history_key.is_none(),
                ..VertexGroup::default()
            });
        }

        let edges = folded.connect(graph);
        // Without a focus, every unit that is in use is a candidate, at distance 0.
        let distances = if focused_units.is_empty() {
            folded
                .groups
                .iter()
                .enumerate()
                .filter(|(_, unit)| !unit.is_unused)
                .map(|(index, _)| (index, 0))
                .collect()
        } else {
            distances(&edges, &focused_units)
        };
        folded.shown = folded.choose(graph, distances);
        folded
    }

    pub(super) fn group_of(&self, vertex: usize) -> usize {
        self.group_of.get(vertex).copied().unwrap_or(usize::MAX)
    }

    /// Returns the distinct edges between units, and updates the edge counts of the units.
    fn connect(&mut self, graph: &Graph<'_>) -> Set<Edge> {
        let links = graph.links.iter();
        let mut edges = Set::default();
        for edge in links.map(|link| (self.group_of(link.from), self.group_of(link.to), link.kind))
        {
            edges.insert(edge);
        }
        for (from, to, _) in &edges {
            // An edge adds to the degree of both ends, but is an input only of its destination.
            for (end, inputs) in [(*from, 0), (*to, 1)] {
                if let Some(unit) = self.groups.get_mut(end) {
                    unit.is_unused = false;
                    unit.degree += 1;
                    unit.incoming_edges += inputs;
                }
            }
        }
        edges
    }

    /// Returns the indexes of at most [`NODES_MAX`] units to show. Each candidate is a unit index
    /// and its distance from the focus. The nearest units are preferred, then those that have
    /// unroutable messages, and then the busiest.
    fn choose(&self, graph: &Graph<'_>, candidates: Vec<(usize, usize)>) -> Vec<usize> {
        let mut exchanges = Vec::new();
        let mut queues = Vec::new();
        for (index, distance) in candidates {
            let Some(unit) = self.groups.get(index) else {
                continue;
            };
            let Some(first) = graph.vertices.get(unit.first) else {
                continue;
            };
            let members = || {
                unit.members()
                    .filter_map(|vertex| graph.vertices.get(vertex))
            };
            let has_traffic = members().any(|vertex| vertex.history_key.is_some());
            let rate = if has_traffic {
                graph.rate_in(members()).max(0.0)
            } else {
                0.0
            };
            let messages: u64 = members().map(|vertex| vertex.messages).sum();
            // The bits of non-negative floats are ordered as their values.
            let load = (
                first.rate_unroutable > 0.0,
                rate.to_bits(),
                messages,
                unit.others.len(),
                unit.degree,
            );
            let rank = (distance, Reverse(load), &first.name, index);
            if unit.is_exchange {
                exchanges.push(rank);
            } else {
                queues.push(rank);
            }
        }

        let exchanges_max = EXCHANGES_MIN.max(NODES_MAX.saturating_sub(queues.len()));
        let queues_max = NODES_MAX - exchanges.len().min(exchanges_max);
        for (ranked, limit) in [(&mut exchanges, exchanges_max), (&mut queues, queues_max)] {
            if ranked.len() > limit {
                ranked.select_nth_unstable(limit);
                ranked.truncate(limit);
            }
        }
        exchanges
            .into_iter()
            .chain(queues)
            .map(|(.., index)| index)
            .collect()
    }
}

/// Returns the class of each queue, as a hash of its name pattern and its neighbours. A neighbour
/// that is a queue is represented by its pattern, so that `work.1 → retry.1` and `work.2 → retry.2`
/// fall into the same classes.
fn classes(graph: &Graph<'_>) -> Vec<u64> {
    let hasher = FixedHasher::default();
    let mut pattern = Vec::new();
    let queues = graph.vertices.iter().take(graph.queues.len());
    let patterns: Vec<u64> = queues
        .map(|vertex| {
            write_pattern(vertex.name.as_bytes(), &mut pattern);
            hasher.hash_one((&pattern, matches!(vertex.kind, VertexKind::Stream)))
        })
        .collect();
    let mut neighbours = Vec::with_capacity(graph.links.len());
    for link in &graph.links {
        for (queue, other, is_input) in [(link.to, link.from, true), (link.from, link.to, false)] {
            // Queues are the first vertices, so this tests whether the vertex is a queue.
            if queue < patterns.len() {
                let other = patterns.get(other).copied().unwrap_or(other as u64);
                neighbours.push((queue, hasher.hash_one((other, link.kind, is_input))));
            }
        }
    }
    neighbours.sort_unstable();
    neighbours.dedup();
    let mut classes = patterns;
    for (queue, neighbour) in neighbours {
        if let Some(class) = classes.get_mut(queue) {
            *class = hasher.hash_one((*class, neighbour));
        }
    }
    classes
}

/// Returns the units within [`FOCUS_DEPTH`] edges upstream or downstream, with their distances.
fn distances(edges: &Set<Edge>, focused_units: &[usize]) -> Vec<(usize, usize)> {
    let start: Map<usize, usize> = focused_units.iter().map(|unit| (*unit, 0)).collect();
    let mut nearest = start.clone();
    for is_downstream in [true, false] {
        let mut reached = start.clone();
        for distance in 1..=FOCUS_DEPTH {
            for (from, to, _) in edges {
                let (near, far) = if is_downstream {
                    (from, to)
                } else {
                    (to, from)
                };
                if reached.get(near) == Some(&(distance - 1)) {
                    reached.entry(*far).or_insert(distance);
                }
            }
        }
        for (unit, distance) in reached {
            let known = nearest.entry(unit).or_insert(distance);
            *known = distance.min(*known);
        }
    }
    nearest.into_iter().collect()
}

pub(super) fn group_name(member: &Name) -> String {
    let mut pattern = Vec::new();
    write_pattern(member.as_bytes(), &mut pattern);
    text_of(&pattern)
}

/// Writes the name with `#` in place of numbers, hexadecimal identifiers and generated parts.
fn write_pattern(name: &[u8], out: &mut Vec<u8>) {
    out.clear();
    if name.starts_with(b"amq.gen-") {
        out.extend_from_slice(b"amq.gen-#");
        return;
    }
    let mut is_in_identifier = false;
    for part in name.chunk_by(|a, b| a.is_ascii_alphanumeric() == b.is_ascii_alphanumeric()) {
        let is_hex = part.iter().all(u8::is_ascii_hexdigit);
        if is_hex
            && (is_in_identifier
                || part.len() >= IDENTIFIER_CHARS_MIN
                || part.iter().any(u8::is_ascii_digit))
        {
            // A UUID becomes a single `#`, so each later part only removes the hyphen before it.
            if is_in_identifier {
                out.pop();
            } else {
                out.push(b'#');
            }
            is_in_identifier |= part.len() >= IDENTIFIER_CHARS_MIN;
            continue;
        }
        is_in_identifier &= part == b"-";
        for run in part.chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
            let is_number = run.first().is_some_and(u8::is_ascii_digit);
            out.extend_from_slice(if is_number { b"#" } else { run });
        }
    }
}
