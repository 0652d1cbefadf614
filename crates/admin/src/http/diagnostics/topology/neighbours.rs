//! Adds collections and links to a graph, as far as the caller may see them.
//!
//! A link is a shovel, a federation link or an MQTT bridge. A collection stores the messages that
//! its ingest rules select, and its backlog holds the messages that are not stored yet.

use menzil_core::Shard;
use menzil_model::Name;
use menzil_node::auth::owners::rule_checker;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::ingest_rules;

use super::graph::{EdgeKind, Graph, Vertex, VertexKind};
use crate::explain::ServerContext;
use crate::history::Key;
use crate::links::LinkSummary;

impl Graph<'_> {
    /// Adds a vertex for each readable collection, and an edge for each active ingest rule.
    pub(super) fn add_collections(
        &mut self,
        node: &Node,
        shard: &ShardDriver,
        may_read: &dyn Fn(&str) -> bool,
    ) {
        for backlog in shard.inspect(Shard::backlogs) {
            let name = backlog.collection.as_str();
            if may_read(name) {
                let index = self.add_collection_or_link(
                    format!("collection:{name}"),
                    name,
                    VertexKind::Collection,
                );
                if let Some(vertex) = self.vertices.get_mut(index) {
                    vertex.messages = backlog.messages;
                }
            }
        }

        let suspended = rule_checker(node).suspended_rules(&shard.name);
        for rule in ingest_rules::all(&node.settings, &node.catalog.read(), &shard.name) {
            let is_suspended = suspended
                .iter()
                .any(|(name, _)| name.as_bytes() == rule.name().as_bytes());
            if is_suspended {
                continue;
            }
            let (exchange, key) = match (&rule.topic, rule.exchange.as_deref()) {
                (Some(topic), _) => (node.settings.mqtt_exchange.as_str(), topic.as_str()),
                (None, Some("amq.default") | None) => ("", rule.binding_key()),
                (None, Some(exchange)) => (exchange, rule.binding_key()),
            };
            let from = self.exchanges.get(exchange.as_bytes()).copied();
            let to = self
                .collections_and_links
                .get(&format!("collection:{}", rule.collection));
            let key = Some(Name::truncated_from(key.as_bytes()));
            self.connect(from, to.copied(), EdgeKind::Rule, key);
        }
    }

    /// Adds the links that the virtual host defines, and those that have an endpoint in it.
    pub(super) fn add_links(&mut self, vhost: &Name, context: &ServerContext<'_>) {
        let mqtt_exchange = self
            .exchanges
            .get(context.settings.mqtt_exchange.as_bytes())
            .copied();
        for link in &context.links {
            let endpoints = link.endpoints();
            // Keep only the endpoints that are in this virtual host.
            let [source, destination] =
                [&endpoints.source, &endpoints.destination].map(|endpoint| {
                    Some(endpoint).filter(|endpoint| endpoint.vhost.as_ref() == Some(vhost))
                });
            let has_local_endpoint = source.is_some() || destination.is_some();
            if link.key.vhost != *vhost && !has_local_endpoint {
                continue;
            }
            let status = link.status();
            let summary = LinkSummary::new(link, &status);
            let id = format!("link:{}", link.key.id());
            let name = summary.name.clone();
            let index = self.add_collection_or_link(id, &name, VertexKind::Link(Box::new(summary)));
            if let Some(vertex) = self.vertices.get_mut(index) {
                vertex.messages = status.lag().unwrap_or(0);
                vertex.history_key = Some(Key::Link(link.key.stable_hash()));
            }

            let from = source.and_then(|endpoint| self.vertex_of(endpoint));
            self.connect(from, Some(index), EdgeKind::Link, None);
            let to = destination.and_then(|endpoint| self.vertex_of(endpoint));
            let key = destination.and_then(|endpoint| endpoint.key.clone());
            self.connect(Some(index), to, EdgeKind::Link, key);
            // An MQTT bridge has topic filters, which connect it to the MQTT exchange.
            for filter in &endpoints.source.topics {
                let key = Name::truncated_from(filter.as_bytes());
                self.connect(mqtt_exchange, Some(index), EdgeKind::Link, Some(key));
            }
            for filter in &endpoints.destination.topics {
                let key = Name::truncated_from(filter.as_bytes());
                self.connect(Some(index), mqtt_exchange, EdgeKind::Link, Some(key));
            }
        }
    }

    /// Returns the vertex of an endpoint's queue, or else of its exchange. A link's own queue does
    /// not exist before the link first connects.
    fn vertex_of(&self, endpoint: &menzil_links::Endpoint) -> Option<usize> {
        let queue = endpoint
            .queue
            .as_ref()
            .and_then(|name| self.queues.get(name));
        queue
            .or_else(|| self.exchanges.get(endpoint.exchange.as_ref()?))
            .copied()
    }

    /// Adds the vertex of a collection or link, and returns its index.
    fn add_collection_or_link(&mut self, id: String, name: &str, kind: VertexKind) -> usize {
        let index = self.vertices.len();
        self.collections_and_links.insert(id, index);
        self.vertices.push(Vertex {
            name: Name::truncated_from(name.as_bytes()),
            kind,
            messages: 0,
            consumers: 0,
            rate_unroutable: 0.0,
            history_key: None,
        });
        index
    }
}
