//! Folds similar queues into groups, and chooses the nodes to show.
//!
//! The input is a graph with one vertex for each object of a virtual host. Queues with the same
//! name pattern and the same neighbours form a class. A class of at least [`GROUP_MIN`] queues
//! becomes one group, and every other vertex is a group of its own. Each group is drawn as one node
//! of the topology map.

use std::cmp::Reverse;
use std::hash::BuildHasher as _;

use menzil_model::{FixedHasher, Map, Name, Set, text_of};

use super::graph::{EdgeKind, Graph, Vertex, VertexKind};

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
    /// The index of the group's first vertex. Any further vertices are in `others`.
    first: usize,
    others: Vec<usize>,
    pub(super) is_exchange: bool,
    /// Whether this is a built-in exchange without edges or traffic.
    pub(super) is_unused: bool,
    /// The number of its incoming edges.
    pub(super) incoming_edges: usize,
    /// The number of its edges.
    degree: usize,
}

impl VertexGroup {
    fn new(index: usize, vertex: &Vertex) -> Self {
        let is_exchange = matches!(vertex.kind, VertexKind::Exchange(_));
        let is_built_in = vertex.name.is_empty() || vertex.name.as_bytes().starts_with(b"amq.");
        let has_traffic = vertex.history_key.is_some();
        Self {
            first: index,
            is_exchange,
            is_unused: is_exchange && is_built_in && !has_traffic,
            ..Self::default()
        }
    }

    /// Returns the total rate of the messages that enter the group's vertices.
    fn rate_in(&self, graph: &Graph<'_>) -> f64 {
        let has_traffic = self
            .vertices(graph)
            .any(|vertex| vertex.history_key.is_some());
        if has_traffic {
            graph.rate_in(self.vertices(graph)).max(0.0)
        } else {
            0.0
        }
    }

    fn vertices<'a>(&'a self, graph: &'a Graph<'_>) -> impl Iterator<Item = &'a Vertex> {
        self.members().filter_map(|index| graph.vertices.get(index))
    }

    /// Returns the indexes of the group's vertices.
    pub(super) fn members(&self) -> impl Iterator<Item = usize> + '_ {
        std::iter::once(self.first).chain(self.others.iter().copied())
    }
}

/// The groups of a graph, and the choice of those to show.
pub(super) struct GroupedGraph {
    pub(super) groups: Vec<VertexGroup>,
    /// The indexes of the groups to show.
    pub(super) shown: Vec<usize>,
    /// The group index of each vertex.
    group_of: Vec<usize>,
}

/// The source group, the destination group and the kind of an edge.
type GroupEdge = (usize, usize, EdgeKind);

impl GroupedGraph {
    /// Groups similar queues, except those in focus, and chooses the groups to show.
    pub(super) fn new(graph: &Graph<'_>, focus: Option<Focus>) -> Self {
        let mut grouped = Self {
            groups: Vec::new(),
            shown: Vec::new(),
            group_of: Vec::with_capacity(graph.vertices.len()),
        };
        let focused_groups = grouped.assign_groups(graph, focus);
        let edges = grouped.connect(graph);

        // Without a focus, every group that is in use is a candidate, at distance 0.
        let candidates = if focused_groups.is_empty() {
            grouped
                .groups
                .iter()
                .enumerate()
                .filter(|(_, group)| !group.is_unused)
                .map(|(index, _)| (index, 0))
                .collect()
        } else {
            distances(&edges, &focused_groups)
        };
        grouped.shown = grouped.choose_shown(graph, candidates);
        grouped
    }

    /// Puts every vertex into a group. Returns the indexes of the groups that are in focus.
    fn assign_groups(&mut self, graph: &Graph<'_>, focus: Option<Focus>) -> Vec<usize> {
        let classes = classes(graph);
        let in_focus = |vertex: usize| {
            focus.is_some_and(|focus| {
                vertex == focus.vertex
                    || (focus.is_group && classes.get(vertex) == classes.get(focus.vertex))
            })
        };
        let mut class_sizes: Map<u64, usize> = Map::default();
        for class in &classes {
            *class_sizes.entry(*class).or_default() += 1;
        }
        let is_large = |class| {
            class_sizes
                .get(class)
                .is_some_and(|size| *size >= GROUP_MIN)
        };

        let mut group_by_class = Map::default();
        let mut focused_groups = Vec::new();
        for (index, vertex) in graph.vertices.iter().enumerate() {
            let next_group_index = self.groups.len();
            let group_index = match classes.get(index) {
                Some(class) if is_large(class) && !in_focus(index) => {
                    *group_by_class.entry(*class).or_insert(next_group_index)
                }
                _ => next_group_index,
            };
            self.group_of.push(group_index);
            if let Some(existing_group) = self.groups.get_mut(group_index) {
                existing_group.others.push(index);
                continue;
            }
            if in_focus(index) {
                focused_groups.push(group_index);
            }
            self.groups.push(VertexGroup::new(index, vertex));
        }
        focused_groups
    }

    pub(super) fn group_of(&self, vertex: usize) -> usize {
        self.group_of.get(vertex).copied().unwrap_or(usize::MAX)
    }

    /// Returns the distinct edges between groups, and updates the edge counts of the groups.
    fn connect(&mut self, graph: &Graph<'_>) -> Set<GroupEdge> {
        let mut edges = Set::default();
        for edge in &graph.edges {
            edges.insert((self.group_of(edge.from), self.group_of(edge.to), edge.kind));
        }
        for (from, to, _) in &edges {
            for end in [*from, *to] {
                if let Some(group) = self.groups.get_mut(end) {
                    group.is_unused = false;
                    group.degree += 1;
                }
            }
            if let Some(destination) = self.groups.get_mut(*to) {
                destination.incoming_edges += 1;
            }
        }
        edges
    }

    /// Returns the indexes of at most [`NODES_MAX`] groups to show. Each candidate is a group index
    /// and its distance from the focus. The nearest groups are preferred, then those that have
    /// unroutable messages, and then the busiest.
    fn choose_shown(&self, graph: &Graph<'_>, candidates: Vec<(usize, usize)>) -> Vec<usize> {
        let mut exchanges = Vec::new();
        // Collections and links are ranked together with the queues.
        let mut queues = Vec::new();
        for (index, distance) in candidates {
            let Some(group) = self.groups.get(index) else {
                continue;
            };
            let Some(first) = graph.vertices.get(group.first) else {
                continue;
            };
            let rate = group.rate_in(graph);
            let messages: u64 = group.vertices(graph).map(|vertex| vertex.messages).sum();
            // The bits of non-negative floats are ordered as their values.
            let load = (
                first.rate_unroutable > 0.0,
                rate.to_bits(),
                messages,
                group.others.len(),
                group.degree,
            );
            let rank = (distance, Reverse(load), &first.name, index);
            if group.is_exchange {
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
    let mut neighbours = Vec::with_capacity(graph.edges.len());
    for edge in &graph.edges {
        for (queue, other, is_input) in [(edge.to, edge.from, true), (edge.from, edge.to, false)] {
            // Queues are the first vertices, so this tests whether the vertex is a queue.
            if queue < patterns.len() {
                let other = patterns.get(other).copied().unwrap_or(other as u64);
                neighbours.push((queue, hasher.hash_one((other, edge.kind, is_input))));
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

/// Returns the groups within [`FOCUS_DEPTH`] edges upstream or downstream, with their distances.
fn distances(edges: &Set<GroupEdge>, focused_groups: &[usize]) -> Vec<(usize, usize)> {
    let start: Map<usize, usize> = focused_groups.iter().map(|group| (*group, 0)).collect();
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
        for (group, distance) in reached {
            let known = nearest.entry(group).or_insert(distance);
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
        let is_long = part.len() >= IDENTIFIER_CHARS_MIN;
        let has_digit = part.iter().any(u8::is_ascii_digit);
        let looks_generated = is_in_identifier || is_long || has_digit;
        if is_hex && looks_generated {
            // A UUID becomes a single `#`, so each later part only removes the hyphen before it.
            if is_in_identifier {
                out.pop();
            } else {
                out.push(b'#');
            }
            is_in_identifier |= is_long;
            continue;
        }

        // Only a hyphen continues an identifier.
        is_in_identifier &= part == b"-";
        for run in part.chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
            let is_number = run.first().is_some_and(u8::is_ascii_digit);
            out.extend_from_slice(if is_number { b"#" } else { run });
        }
    }
}
