//! All listeners of a server. They are bound before the data directory is opened, and accept
//! connections once it is recovered.

use std::net::SocketAddr;
use std::sync::Arc;

use menzil_admin::http;
use menzil_base::config::{Listener, Protocol, Settings};
use menzil_base::log;
use menzil_node::auth::sessions::TopicRules;
use menzil_node::driver::Endpoint;
use menzil_protocols::preamble::Preamble;
use menzil_protocols::{Service, serve_tunnels, service_for};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::bind::bind;
use crate::listener::Acceptor;

pub(crate) struct Listeners {
    /// A listener that is off has no socket.
    all: Vec<(Listener, Vec<TcpListener>)>,
    rules: Option<Arc<TopicRules>>,
}

/// The services that a reload must reach, each with the name of its listener.
pub(crate) type Services = Vec<(String, Arc<dyn Service>)>;

impl Listeners {
    pub(crate) async fn bind(settings: &Settings) -> Result<Self, String> {
        let rules = TopicRules::load(settings)?.map(Arc::new);
        let mut all: Vec<_> = settings
            .listeners()?
            .into_iter()
            .map(|one| (one, Vec::new()))
            .collect();
        // Metrics late, so that a port conflict names a listener for clients first. Streams last,
        // because their default address yields to any other use.
        let mut order: Vec<_> = all.iter_mut().collect();
        order.sort_by_key(|(one, _)| {
            (
                one.protocol == Protocol::Stream,
                one.protocol == Protocol::Metrics,
            )
        });
        for (one, sockets) in order {
            match bind(one).await {
                Ok(bound) => *sockets = bound,
                Err(why) if is_optional(one) => {
                    log::warn("starting without the stream listener", &[("why", &why)]);
                }
                Err(why) => return Err(why),
            }
        }
        Ok(Self { all, rules })
    }

    /// Each listener with its bound addresses, in the order of the ready line: `amqp`, those that
    /// accept MQTT, then the rest.
    pub(crate) fn each(&self) -> impl Iterator<Item = (&Listener, Vec<SocketAddr>)> {
        let mut all: Vec<_> = self
            .all
            .iter()
            .map(|(one, sockets)| (one, addresses(sockets)))
            .collect();
        if let [_amqp, rest @ ..] = all.as_mut_slice() {
            rest.sort_by_key(|(one, _)| !one.protocol.accepts_mqtt());
        }
        all.into_iter()
    }

    /// The topic rules that were read at startup.
    pub(crate) fn rules(&self) -> Option<&TopicRules> {
        self.rules.as_deref()
    }

    pub(crate) fn shared_rules(&self) -> Option<Arc<TopicRules>> {
        self.rules.clone()
    }

    /// Starts accepting connections.
    pub(crate) fn serve(
        self,
        admin: &http::Admin,
        api: &axum::Router,
        tasks: &mut Vec<JoinHandle<()>>,
    ) -> Services {
        let node = &admin.node;
        let mut services = Services::new();
        for (one, sockets) in self.all {
            // A listener that is off here may be on at a node that tunnels its clients.
            if sockets.is_empty() && node.cluster.is_none() {
                continue;
            }
            let protocol = one.protocol;
            let is_tls = one.is_tls;
            let router = if protocol == Protocol::Metrics {
                Some(http::Service::new(http::metrics_router(admin)))
            } else {
                (protocol == Protocol::Http)
                    .then(|| http::Service::of_api(api.clone(), &node.settings))
            };
            let messaging = service_for(node, &one, self.rules.clone());
            if router.is_none() && messaging.is_none() {
                continue;
            }
            for address in addresses(&sockets) {
                node.listening.lock().push(Endpoint {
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
            let acceptor = Arc::new(Acceptor {
                node: Arc::clone(node),
                name: one.name.clone(),
                preamble: Preamble::of(&node.settings, &one),
                http: router,
                messaging: messaging.clone(),
            });
            for socket in sockets {
                tasks.push(tokio::spawn(Arc::clone(&acceptor).run(socket)));
            }
            services.extend(messaging.map(|service| (one.name, service)));
        }
        serve_tunnels(node, services.clone());
        services
    }
}

/// Configurations from before the stream protocol must still start, whatever uses its port. The
/// image's default is the second address.
pub(crate) fn is_optional(listener: &Listener) -> bool {
    let defaults = ["127.0.0.1:5552", "0.0.0.0:5552"];
    listener.name == "stream" && defaults.contains(&listener.address.to_string().as_str())
}

fn addresses(sockets: &[TcpListener]) -> Vec<SocketAddr> {
    let bound = sockets.iter().map(TcpListener::local_addr);
    bound.filter_map(Result::ok).collect()
}
