//! A copy of a virtual host's exchanges and queues, and of the edges between them.
//!
//! The copy is taken a few objects at a time, so that the virtual host is never locked for long. A
//! link is a shovel, a federation link or an MQTT bridge. A collection stores messages as JSON
//! documents. A shard is the state of one virtual host.

use menzil_core::{Bindings, Object, QueueFlow, VIEW_PAGE_SLOTS};
use menzil_model::{Map, Name};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;
use serde::Serialize;

use crate::history::{History, Key, ObjectMetrics};
use crate::http::diagnostics::unroutable::rate;
use crate::links::LinkSummary;

pub(super) enum VertexKind {
    /// An exchange and its type.
    Exchange(&'static str),
    Queue,
    Stream,
    Collection,
    Link(Box<LinkSummary>),
}

pub(super) struct Vertex {
    pub(super) name: Name,
    pub(super) kind: VertexKind,
    pub(super) messages: u64,
    pub(super) consumers: u64,
    pub(super) rate_unroutable: f64,
    /// The key under which the history stores the vertex's rates, or `None` if it has had no
    /// traffic.
    pub(super) history_key: Option<Key>,
}

/// `default` is the implicit binding from the default exchange. It is shown for queues without
/// another source, once clients have published to the default exchange. `rule` leads to a
/// collection, and `link` to or from a shovel, federation link or bridge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, schema(as = TopologyEdgeKind))]
pub(super) enum EdgeKind {
    Binding,
    Default,
    Alternate,
    DeadLetter,
    Rule,
    Link,
}

/// A directed edge. `from` and `to` are indexes of vertices.
pub(super) struct Edge {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) kind: EdgeKind,
    pub(super) key: Option<Name>,
}

pub(super) struct Graph<'a> {
    pub(super) vertices: Vec<Vertex>,
    pub(super) edges: Vec<Edge>,
    /// The vertex index of each exchange, by name.
    pub(super) exchanges: Map<Name, usize>,
    pub(super) queues: Map<Name, usize>,
    /// Collections and links, by the `id` of their nodes.
    pub(super) collections_and_links: Map<String, usize>,
    /// Whether messages may be entering any queue through the default exchange.
    pub(super) is_default_exchange_active: bool,
    history: &'a History,
}

impl<'a> Graph<'a> {
    /// Copies the topology of a virtual host. Call [`Graph::add_default_edges`] after adding all
    /// other edges.
    pub(super) fn from_shard(shard: &ShardDriver, history: &'a History, now_ms: u64) -> Self {
        let queues: Vec<_> = views::queue_flows(shard).collect();
        let mut graph = Self {
            vertices: Vec::with_capacity(queues.len()),
            edges: Vec::with_capacity(queues.len()),
            exchanges: Map::default(),
            queues: Map::default(),
            collections_and_links: Map::default(),
            is_default_exchange_active: false,
            history,
        };
        graph.add_queues(shard, &queues);
        graph.add_exchanges(shard);
        graph.set_unroutable_rates(shard, now_ms);
        graph.add_binding_edges(shard);
        graph.add_dead_letter_edges(queues);
        graph
    }

    fn add_binding_edges(&mut self, shard: &ShardDriver) {
        for binding in views::bindings(shard, &Bindings::All) {
            let from = self.exchanges.get(&binding.source);
            let to = match &binding.destination {
                Object::Queue(name) => self.queues.get(name),
                Object::Exchange(name) => self.exchanges.get(name),
            };
            let key = Some(binding.key).filter(|key| !key.is_empty());
            self.connect(from.copied(), to.copied(), EdgeKind::Binding, key);
        }
    }

    fn add_dead_letter_edges(&mut self, queues: Vec<QueueFlow>) {
        for (from, queue) in queues.into_iter().enumerate() {
            let Some((exchange, key)) = queue.dead_letters else {
                continue;
            };
            // A dead letter that passes through the default exchange goes to the queue that its key
            // names.
            let to = match &key {
                Some(queue) if exchange.is_empty() => self.queues.get(queue),
                _ => self.exchanges.get(&exchange),
            };
            self.connect(Some(from), to.copied(), EdgeKind::DeadLetter, key);
        }
    }

    /// Adds the queues as the first vertices, so that a queue's index is also its vertex index.
    fn add_queues(&mut self, shard: &ShardDriver, queues: &[QueueFlow]) {
        self.queues.reserve(queues.len());
        let stream_flags = queues.chunks(VIEW_PAGE_SLOTS).flat_map(|batch| {
            shard.inspect(|shard| {
                let are_streams = batch.iter().map(|queue| shard.is_stream(queue.id));
                are_streams.collect::<Vec<_>>()
            })
        });
        for (queue, is_stream) in queues.iter().zip(stream_flags) {
            self.queues.insert(queue.name.clone(), self.vertices.len());
            self.vertices.push(Vertex {
                name: queue.name.clone(),
                kind: if is_stream {
                    VertexKind::Stream
                } else {
                    VertexKind::Queue
                },
                messages: queue.messages,
                consumers: queue.consumers,
                rate_unroutable: 0.0,
                history_key: queue.has_traffic.then_some(Key::Queue(shard.id, queue.id)),
            });
        }
    }

    /// Adds the exchanges, and the edges to their alternate exchanges.
    fn add_exchanges(&mut self, shard: &ShardDriver) {
        let exchanges: Vec<_> = views::exchanges(shard).collect();
        let first_index = self.vertices.len();
        for view in &exchanges {
            let definition = &view.definition;
            self.exchanges
                .insert(definition.name.clone(), self.vertices.len());
            self.vertices.push(Vertex {
                name: definition.name.clone(),
                kind: VertexKind::Exchange(definition.kind.name()),
                messages: 0,
                consumers: 0,
                rate_unroutable: 0.0,
                history_key: (view.publishes.published > 0)
                    .then_some(Key::Exchange(shard.id, definition.id)),
            });
        }

        let alternates = exchanges.chunks(VIEW_PAGE_SLOTS).flat_map(|batch| {
            shard.inspect(|shard| {
                let alternates = batch
                    .iter()
                    .map(|view| shard.topology().alternate_of(view.definition.id).cloned());
                alternates.collect::<Vec<_>>()
            })
        });
        for (from, alternate) in (first_index..).zip(alternates) {
            let to = alternate.and_then(|name| self.exchanges.get(&name));
            self.connect(Some(from), to.copied(), EdgeKind::Alternate, None);
        }
    }

    fn set_unroutable_rates(&mut self, shard: &ShardDriver, now_ms: u64) {
        for unroutable in shard.inspect(|shard| shard.unroutable(now_ms)) {
            let index = self.exchanges.get(&unroutable.exchange);
            if let Some(vertex) = index.and_then(|index| self.vertices.get_mut(*index)) {
                vertex.rate_unroutable =
                    rate(unroutable.recent.dropped + unroutable.recent.returned);
            }
        }
    }

    /// Connects the default exchange, if it is in use, to the queues that have no other source.
    pub(super) fn add_default_edges(&mut self) {
        let Some(&default) = self.exchanges.get(&Name::empty()) else {
            return;
        };
        let mut has_source = vec![false; self.vertices.len()];
        for edge in &self.edges {
            if let Some(has_source) = has_source.get_mut(edge.to) {
                *has_source = true;
            }
        }
        let default_has_source = has_source.get(default) == Some(&true);
        let vertex = self.vertices.get(default);
        self.is_default_exchange_active =
            default_has_source || self.rate_in(vertex.into_iter()) > 0.0;
        let has_had_traffic = vertex.is_some_and(|vertex| vertex.history_key.is_some());
        if default_has_source || has_had_traffic {
            let queues = has_source.iter().take(self.queues.len()).enumerate();
            for (to, _) in queues.filter(|(_, has_source)| !**has_source) {
                self.connect(Some(default), Some(to), EdgeKind::Default, None);
            }
        }
    }

    /// Adds an edge if both ends are known. An end is unknown if it does not exist, or was declared
    /// while the copy was taken.
    pub(super) fn connect(
        &mut self,
        from: Option<usize>,
        to: Option<usize>,
        kind: EdgeKind,
        key: Option<Name>,
    ) {
        if let (Some(from), Some(to)) = (from, to) {
            self.edges.push(Edge {
                from,
                to,
                kind,
                key,
            });
        }
    }

    /// Returns the total rate of incoming messages. The vertices must be of one kind.
    pub(super) fn rate_in<'p>(&self, vertices: impl Iterator<Item = &'p Vertex>) -> f64 {
        let keys: Vec<_> = vertices.filter_map(|vertex| vertex.history_key).collect();
        self.history.rate(&keys, ObjectMetrics::MESSAGES_IN)
    }

    /// Returns the total rate of outgoing messages. The vertices must be of one kind.
    pub(super) fn rate_out<'p>(&self, vertices: impl Iterator<Item = &'p Vertex>) -> f64 {
        let keys: Vec<_> = vertices.filter_map(|vertex| vertex.history_key).collect();
        let metric = match keys.first() {
            Some(Key::Exchange(..)) => ObjectMetrics::EXCHANGE_OUT,
            // A shovel or bridge has only one counter, for the messages that it has forwarded.
            Some(Key::Link(_)) => ObjectMetrics::MESSAGES_IN,
            _ => ObjectMetrics::QUEUE_OUT,
        };
        self.history.rate(&keys, metric)
    }
}
