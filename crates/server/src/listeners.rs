//! Binds all listeners of a server.
//!
//! The sockets are bound before the data directory is opened, so that a port conflict leaves the
//! directory unchanged. Connections are accepted only after the directory has been recovered.

use std::net::SocketAddr;
use std::sync::Arc;

use menzil_admin::http;
use menzil_base::config::{Listener, Protocol, Settings};
use menzil_base::log;
use menzil_node::auth::sessions::TopicRules;

use crate::bind::{BoundListener, addresses, bind};
use crate::serving::Serving;

pub(crate) struct Listeners {
    bound: Vec<BoundListener>,
    /// Why Unix sockets could not be bound.
    pub(crate) socket_errors: Vec<String>,
    /// The rules that restrict MQTT clients' access to topics, if any are configured.
    topic_rules: Option<Arc<TopicRules>>,
}

impl Listeners {
    /// Loads the topic rules, and binds the sockets of all listeners.
    pub(crate) async fn bind(settings: &Settings) -> Result<Self, String> {
        let rules = TopicRules::load(settings)?.map(Arc::new);
        let mut bound: Vec<_> = settings
            .listeners()?
            .into_iter()
            .map(|listener| BoundListener {
                listener,
                sockets: Vec::new(),
            })
            .collect();

        let mut socket_errors = Vec::new();
        let mut in_order: Vec<_> = bound.iter_mut().collect();
        in_order.sort_by_key(|entry| bind_order(entry.listener.protocol));
        for BoundListener { listener, sockets } in in_order {
            match bind(listener).await {
                Ok(new_sockets) => *sockets = new_sockets,
                Err(reason) if is_optional(listener) => {
                    let name = &listener.name;
                    log::warn(
                        &format!("starting without the {name} listener"),
                        &[("why", &reason)],
                    );
                    if listener.address.socket_path().is_some() {
                        socket_errors.push(reason);
                    }
                }
                Err(reason) => return Err(reason),
            }
        }
        Ok(Self {
            bound,
            socket_errors,
            topic_rules: rules,
        })
    }

    /// Returns each listener with its bound addresses, in the order in which the server prints them
    /// when it is ready: `amqp`, then those that accept MQTT, then the rest.
    pub(crate) fn bound_addresses(&self) -> impl Iterator<Item = (&Listener, Vec<SocketAddr>)> {
        let mut listeners: Vec<_> = self
            .bound
            .iter()
            .map(|entry| (&entry.listener, addresses(&entry.sockets)))
            .collect();
        if let [_amqp, rest @ ..] = listeners.as_mut_slice() {
            rest.sort_by_key(|(listener, _)| !listener.protocol.accepts_mqtt());
        }
        listeners.into_iter()
    }

    /// The topic rules that were read at startup.
    pub(crate) fn topic_rules(&self) -> Option<&TopicRules> {
        self.topic_rules.as_deref()
    }

    pub(crate) fn shared_topic_rules(&self) -> Option<Arc<TopicRules>> {
        self.topic_rules.clone()
    }

    /// Starts accepting connections.
    pub(crate) fn serve(self, admin: &http::Admin, api: &axum::Router) -> Serving {
        Serving::start(admin, api, self.bound, self.topic_rules.as_ref())
    }
}

/// Returns the rank by which listeners are bound, lowest first.
///
/// Only the first failure is reported, and a client port matters more than the metrics port, so
/// metrics are bound later. Stream listeners are bound last, so that an optional one (see
/// [`is_optional`]) never takes a port that another listener needs.
fn bind_order(protocol: Protocol) -> u8 {
    if protocol == Protocol::Stream {
        return 2;
    }
    if protocol == Protocol::Metrics {
        return 1;
    }
    0
}

/// Whether the server starts even if the listener cannot be bound.
///
/// This applies to the stream listener at its default address, which is `0.0.0.0:5552` in the
/// container image. Earlier versions did not use that port, so an upgraded server must start even
/// if another program uses it. They also ignored the Unix sockets of a `mosquitto.conf`.
pub(crate) fn is_optional(listener: &Listener) -> bool {
    let defaults = ["127.0.0.1:5552", "0.0.0.0:5552"];
    let is_default_stream =
        listener.name == "stream" && defaults.contains(&listener.address.to_string().as_str());
    is_default_stream || listener.address.socket_path().is_some()
}
