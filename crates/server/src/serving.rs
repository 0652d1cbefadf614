//! The listeners of a running server. A reload can open those that are off, and close others.

use std::net::SocketAddr;
use std::sync::Arc;

use menzil_admin::http;
use menzil_base::config::{Listener, Protocol, Settings};
use menzil_base::log;
use menzil_node::auth::sessions::TopicRules;
use menzil_node::driver::{Endpoint, Node};
use menzil_protocols::preamble::Preamble;
use menzil_protocols::{Service, serve_tunnels, service_for};
use tokio::task::JoinHandle;

use crate::bind::{BoundListener, Socket, addresses, bind};
use crate::listener::{Acceptor, may_use_mqtt_on_http};

pub(crate) struct Serving {
    admin: http::Admin,
    api: axum::Router,
    listeners: Vec<Served>,
}

struct Served {
    /// The listener's settings are those of the start, and its address is the current one.
    listener: Listener,
    messaging: Option<Arc<dyn Service>>,
    addresses: Vec<SocketAddr>,
    /// The tasks that accept connections. There are none while the listener is closed.
    tasks: Vec<JoinHandle<()>>,
}

/// The listeners that a reload opens or closes. Those to close have no sockets.
#[derive(Default)]
pub(crate) struct Switches(Vec<BoundListener>);

impl Serving {
    pub(crate) fn start(
        admin: &http::Admin,
        api: &axum::Router,
        bound: Vec<BoundListener>,
        rules: Option<&Arc<TopicRules>>,
    ) -> Self {
        let mut listeners = Vec::new();
        for BoundListener { listener, sockets } in bound {
            // Even a listener that is off needs its service. A reload may open it, or it may be
            // open on another node of the cluster, which forwards its clients to this one.
            let mut served = Served {
                messaging: service_for(&admin.node, &listener, rules.cloned()),
                listener,
                addresses: Vec::new(),
                tasks: Vec::new(),
            };
            served.open(admin, api, sockets);
            listeners.push(served);
        }
        let serving = Self {
            admin: admin.clone(),
            api: api.clone(),
            listeners,
        };
        let services = serving
            .services()
            .map(|(name, service)| (name.to_owned(), Arc::clone(service)));
        serve_tunnels(&admin.node, services.collect());
        serving
    }

    /// The messaging services, each with the name of its listener.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&str, &Arc<dyn Service>)> {
        self.listeners
            .iter()
            .filter_map(|served| Some((served.listener.name.as_str(), served.messaging.as_ref()?)))
    }

    /// The listeners, each with the address that it has now.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = &Listener> {
        self.listeners.iter().map(|served| &served.listener)
    }

    pub(crate) fn open_listener_names(&self) -> Vec<String> {
        self.listeners
            .iter()
            .filter(|served| !served.tasks.is_empty())
            .map(|served| served.listener.name.clone())
            .collect()
    }

    /// Binds the named listeners as `settings` describe them. This changes nothing else.
    pub(crate) async fn prepare(settings: &Settings, names: &[String]) -> Result<Switches, String> {
        let mut switches = Switches::default();
        for listener in settings.listeners()? {
            if names.contains(&listener.name) {
                let sockets = bind(&listener).await?;
                switches.0.push(BoundListener { listener, sockets });
            }
        }
        Ok(switches)
    }

    pub(crate) async fn apply(&mut self, switches: Switches) {
        for BoundListener { listener, sockets } in switches.0 {
            let mut listeners = self.listeners.iter_mut();
            if let Some(served) = listeners.find(|served| served.listener.name == listener.name) {
                served.close(&self.admin.node).await;
                served.listener.address = listener.address;
                served.open(&self.admin, &self.api, sockets);
            }
        }
        // Clients that use MQTT on the HTTP port can depend on an MQTT listener that is now closed.
        let node = &self.admin.node;
        for served in &self.listeners {
            if served.listener.protocol == Protocol::Http {
                for &address in &served.addresses {
                    close_connections(node, address, |peer| !may_use_mqtt_on_http(node, peer));
                }
            }
        }
    }

    /// Returns the tasks that accept connections. They end when the node stops.
    pub(crate) fn into_tasks(self) -> impl Iterator<Item = JoinHandle<()>> {
        self.listeners.into_iter().flat_map(|served| served.tasks)
    }
}

impl Served {
    fn open(&mut self, admin: &http::Admin, api: &axum::Router, sockets: Vec<Socket>) {
        if sockets.is_empty() {
            return;
        }
        let node = &admin.node;
        let protocol = self.listener.protocol;
        let http = if protocol == Protocol::Metrics {
            Some(http::Service::new(http::metrics_router(admin)))
        } else if protocol == Protocol::Http {
            Some(http::Service::for_api(api.clone(), &node.settings))
        } else {
            None
        };
        if http.is_none() && self.messaging.is_none() {
            return;
        }

        self.addresses = addresses(&sockets);
        for &address in &self.addresses {
            node.endpoints.lock().push(Endpoint {
                protocol,
                is_tls: self.listener.is_tls,
                address,
            });
            self.log("listening", &address.to_string());
        }
        if let Some(path) = self.listener.address.socket_path() {
            self.log("listening", &path.to_string_lossy());
        }
        let acceptor = Arc::new(Acceptor {
            node: Arc::clone(node),
            name: self.listener.name.clone(),
            preamble: Preamble::for_listener(&node.settings, &self.listener),
            http,
            messaging: self.messaging.clone(),
        });
        for socket in sockets {
            self.tasks
                .push(tokio::spawn(Arc::clone(&acceptor).run(socket)));
        }
    }

    /// Closes the sockets, and the messaging connections that they have accepted.
    async fn close(&mut self, node: &Node) {
        for task in self.tasks.drain(..) {
            task.abort();
            // The socket is closed once the task has ended.
            let _ = task.await;
        }
        for address in std::mem::take(&mut self.addresses) {
            node.endpoints
                .lock()
                .retain(|endpoint| endpoint.address != address);
            close_connections(node, address, |_| true);
            self.log("stopped listening", &address.to_string());
        }
    }

    fn log(&self, message: &str, address: &str) {
        let protocol = self.listener.protocol.names().log;
        let is_tls = self.listener.is_tls;
        log::info(
            message,
            &[
                ("protocol", &protocol),
                ("address", &address),
                ("tls", &is_tls),
            ],
        );
    }
}

/// Closes the messaging connections of a listening address whose peers are selected.
fn close_connections(node: &Node, listening: SocketAddr, is_selected: impl Fn(SocketAddr) -> bool) {
    let was_accepted_there = |local: SocketAddr| {
        local.port() == listening.port()
            && (listening.ip().is_unspecified() || local.ip() == listening.ip())
    };
    let connections: Vec<_> = node.connections.lock().values().cloned().collect();
    for connection in connections {
        // A client that another node forwards belongs to a listener of that node.
        if connection.tunnel_origin.is_none()
            && connection.local_address().is_ok_and(was_accepted_there)
            && is_selected(connection.peer)
        {
            connection.close("the listener was turned off");
        }
    }
}
