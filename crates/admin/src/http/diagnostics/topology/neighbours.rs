//! Adds collections and links to a graph, as far as the caller may see them.
//!
//! A link is a shovel, a federation link or an MQTT bridge. A collection stores the messages that
//! its ingest rules select.

use menzil_core::Shard;
use menzil_model::Name;
use menzil_node::auth::owners::rule_checker;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::ingest_rules;

use super::graph::{Graph, LinkKind, Vertex, VertexKind};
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
                let index =
                    self.add_other(format!("collection:{name}"), name, VertexKind::Collection);
                if let Some(vertex) = self.vertices.get_mut(index) {
                    vertex.messages = backlog.messages;
                }
            }
        }

        let suspended = rule_checker(node).suspended_rules(&shard.name);
        for rule in ingest_rules::all(&node.settings, &node.catalog.read(), &shard.name) {
            if suspended
                .iter()
                .any(|(name, _)| name.as_bytes() == rule.name().as_bytes())
            {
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
            self.connect(from, to.copied(), LinkKind::Rule, key);
        }
    }

    /// Adds the links that the virtual host defines, and those that have an end in it.
    pub(super) fn add_links(&mut self, vhost: &Name, surroundings: &ServerContext<'_>) {
        let mqtt_exchange = self
            .exchanges
            .get(surroundings.settings.mqtt_exchange.as_bytes())
            .copied();
        for link in &surroundings.links {
            let ends = link.endpoints();
            // Keep only the ends that are in this virtual host.
            let [source, destination] = [&ends.source, &ends.destination]
                .map(|end| Some(end).filter(|end| end.vhost.as_ref() == Some(vhost)));
            if link.key.vhost != *vhost && source.or(destination).is_none() {
                continue;
            }
            let status = link.status();
            let summary = LinkSummary::new(link, &status);
            let id = format!("link:{}", link.key.id());
            let name = summary.name.clone();
            let index = self.add_other(id, &name, VertexKind::Link(Box::new(summary)));
            if let Some(vertex) = self.vertices.get_mut(index) {
                vertex.messages = status.lag().unwrap_or(0);
                vertex.history_key = Some(Key::Link(link.key.stable_hash()));
            }

            let from = source.and_then(|end| self.vertex_of(end));
            self.connect(from, Some(index), LinkKind::Link, None);
            let to = destination.and_then(|end| self.vertex_of(end));
            let key = destination.and_then(|end| end.key.clone());
            self.connect(Some(index), to, LinkKind::Link, key);
            // An MQTT bridge has topic filters, which connect it to the MQTT exchange.
            for filter in &ends.source.topics {
                let key = Name::truncated_from(filter.as_bytes());
                self.connect(mqtt_exchange, Some(index), LinkKind::Link, Some(key));
            }
            for filter in &ends.destination.topics {
                let key = Name::truncated_from(filter.as_bytes());
                self.connect(Some(index), mqtt_exchange, LinkKind::Link, Some(key));
            }
        }
    }

    /// Returns the vertex of an endpoint's queue, or else of its exchange. A link's own queue does
    /// not exist before the link first connects.
    fn vertex_of(&self, end: &menzil_links::Endpoint) -> Option<usize> {
        let queue = end.queue.as_ref().and_then(|name| self.queues.get(name));
        queue
            .or_else(|| self.exchanges.get(end.exchange.as_ref()?))
            .copied()
    }

    /// Adds the vertex of a collection or link, and returns its index.
    fn add_other(&mut self, id: String, name: &str, role: VertexKind) -> usize {
        let index = self.vertices.len();
        self.collections_and_links.insert(id, index);
        self.vertices.push(Vertex {
            name: Name::truncated_from(name.as_bytes()),
            kind: role,
            messages: 0,
            consumers: 0,
            rate_unroutable: 0.0,
            history_key: None,
        });
        index
    }
}
