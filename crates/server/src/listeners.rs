//! Binds and starts all listeners of a server.
//!
//! The sockets are bound before the data directory is opened, so that a port conflict leaves the
//! directory unchanged. Connections are accepted only after the directory has been recovered.

use std::net::SocketAddr;
use std::sync::Arc;

use menzil_admin::http;
use menzil_base::config::{Listener, Protocol, Settings};
use menzil_base::log;
use menzil_node::auth::sessions::TopicRules;
use menzil_node::driver::{Endpoint, Node};
use menzil_protocols::preamble::Preamble;
use menzil_protocols::{Service, serve_tunnels, service_for};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::bind::bind;
use crate::listener::Acceptor;

pub(crate) struct Listeners {
    bound: Vec<BoundListener>,
    /// The rules that restrict MQTT clients' access to topics, if any are configured.
    topic_rules: Option<Arc<TopicRules>>,
}

struct BoundListener {
    listener: Listener,
    /// The bound sockets. There are none if the listener is off.
    sockets: Vec<TcpListener>,
}

/// The messaging services, each with the name of its listener. A reload updates their settings.
pub(crate) type Services = Vec<(String, Arc<dyn Service>)>;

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

        let mut in_order: Vec<_> = bound.iter_mut().collect();
        in_order.sort_by_key(|entry| bind_order(entry.listener.protocol));
        for BoundListener { listener, sockets } in in_order {
            match bind(listener).await {
                Ok(new_sockets) => *sockets = new_sockets,
                Err(reason) if is_optional(listener) => {
                    log::warn("starting without the stream listener", &[("why", &reason)]);
                }
                Err(reason) => return Err(reason),
            }
        }
        Ok(Self {
            bound,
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

    /// Starts accepting connections, and adds the accepting tasks to `tasks`. Returns the services
    /// of the messaging listeners.
    pub(crate) fn serve(
        self,
        admin: &http::Admin,
        api: &axum::Router,
        tasks: &mut Vec<JoinHandle<()>>,
    ) -> Services {
        let node = &admin.node;
        let mut services = Services::new();
        for BoundListener { listener, sockets } in self.bound {
            // In a cluster, even a listener that is off needs its service. The same listener may be
            // enabled on another node, which forwards its clients to this one.
            if sockets.is_empty() && node.cluster.is_none() {
                continue;
            }
            let protocol = listener.protocol;
            let http_service = if protocol == Protocol::Metrics {
                Some(http::Service::new(http::metrics_router(admin)))
            } else if protocol == Protocol::Http {
                Some(http::Service::for_api(api.clone(), &node.settings))
            } else {
                None
            };
            let messaging = service_for(node, &listener, self.topic_rules.clone());
            if http_service.is_none() && messaging.is_none() {
                continue;
            }

            register_endpoints(node, &listener, &sockets);

            let acceptor = Arc::new(Acceptor {
                node: Arc::clone(node),
                name: listener.name.clone(),
                preamble: Preamble::for_listener(&node.settings, &listener),
                http: http_service,
                messaging: messaging.clone(),
            });
            for socket in sockets {
                tasks.push(tokio::spawn(Arc::clone(&acceptor).run(socket)));
            }
            if let Some(service) = messaging {
                services.push((listener.name, service));
            }
        }
        // Other cluster nodes forward their clients to these services through tunnels.
        serve_tunnels(node, services.clone());
        services
    }
}

/// Adds the listener's addresses to the node's list of endpoints, and logs them.
fn register_endpoints(node: &Node, listener: &Listener, sockets: &[TcpListener]) {
    let protocol = listener.protocol;
    let is_tls = listener.is_tls;
    for address in addresses(sockets) {
        node.endpoints.lock().push(Endpoint {
            protocol,
            is_tls,
            address,
        });
        let name = protocol.names().log;
        log::info(
            "listening",
            &[("protocol", &name), ("address", &address), ("tls", &is_tls)],
        );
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
/// if another program uses it.
pub(crate) fn is_optional(listener: &Listener) -> bool {
    let defaults = ["127.0.0.1:5552", "0.0.0.0:5552"];
    listener.name == "stream" && defaults.contains(&listener.address.to_string().as_str())
}

fn addresses(sockets: &[TcpListener]) -> Vec<SocketAddr> {
    sockets
        .iter()
        .filter_map(|socket| socket.local_addr().ok())
        .collect()
}
