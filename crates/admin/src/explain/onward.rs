//! Finds the *links* (shovels, federation links and MQTT bridges) that would forward a message, for
//! the explanation of its route on a running server.

use std::sync::Arc;

use menzil_base::config::Settings;
use menzil_core::explain::Explanation;
use menzil_links::Link;
use menzil_model::{Name, text_of};
use serde::Serialize;

use crate::links::LinkSummary;

/// What the caller may see of a running server, besides its topology.
pub(crate) struct ServerContext<'a> {
    pub(crate) settings: &'a Settings,
    /// The links of the virtual hosts that the caller sees.
    pub(crate) links: Vec<Arc<Link>>,
    /// Whether the caller may read the named collection, which stores messages as documents.
    pub(crate) may_read_collection: &'a dyn Fn(&str) -> bool,
}

/// A link that takes the message from a queue or stream that it reaches, or by its MQTT topic.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Forwarding {
    pub(super) link: LinkSummary,
    /// For a bridge, the topic on the other broker.
    pub(super) topic: Option<String>,
}

impl ServerContext<'_> {
    /// Returns the links that would forward a message with the routing keys `keys`.
    pub(super) fn forwarding_links(
        &self,
        vhost: &Name,
        explanation: &Explanation,
        keys: &[&str],
    ) -> Vec<Forwarding> {
        let topics = self.topics(explanation, keys);
        let is_reached = |queue: &Name| {
            let queues = &explanation.queues;
            queues
                .binary_search_by(|reached| reached.queue.cmp(queue))
                .is_ok()
        };
        let forwardings = self.links.iter().filter_map(|link| {
            let endpoints = link.endpoints();
            if endpoints.source.vhost.as_ref() != Some(vhost) {
                return None;
            }
            let topic = topics
                .iter()
                .find_map(|topic| endpoints.remote_topic(topic));
            let forwards =
                topic.is_some() || endpoints.source.queue.as_ref().is_some_and(is_reached);
            forwards.then(|| Forwarding {
                link: LinkSummary::new(link, &link.status()),
                topic: topic.map(|topic| text_of(&topic)),
            })
        });
        forwardings.collect()
    }

    /// Returns the MQTT topics of the message, which has none unless it passes the MQTT exchange.
    /// Topics below `$SYS` are left out, because they are reserved for the broker.
    fn topics(&self, explanation: &Explanation, keys: &[&str]) -> Vec<Vec<u8>> {
        let exchange = self.settings.mqtt_exchange.as_bytes();
        let mut visits = explanation.visits.iter();
        if !visits.any(|visit| visit.exchange.as_bytes() == exchange) {
            return Vec::new();
        }
        let translation = self.settings.topic_translation();
        let mut topics: Vec<Vec<u8>> = keys
            .iter()
            .filter_map(|key| translation.topic_of(key.as_bytes()))
            .map(std::borrow::Cow::into_owned)
            .collect();
        topics.retain(|topic| topic != b"$SYS" && !topic.starts_with(b"$SYS/"));
        topics
    }
}
