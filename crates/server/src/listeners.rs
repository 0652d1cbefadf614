//! All listeners of a server: bound before the data folder is opened, served once it is recovered.

use std::net::SocketAddr;
use std::sync::Arc;

use menzil_admin::http;
use menzil_base::config::{MqttListener, Settings};
use menzil_base::log;
use menzil_node::driver::link::Protocol;
use menzil_node::sessions::TopicRules;
use menzil_protocols::mqtt::Service;
use menzil_protocols::preamble::Preamble;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::listener::{self, Speaks};

/// See the module. One that is off has no socket.
pub(crate) struct Listeners {
    amqp: Option<TcpListener>,
    amqp_tls: Option<TcpListener>,
    metrics: Option<TcpListener>,
    metrics_tls: Option<TcpListener>,
    mqtt: Vec<(MqttListener, Option<TcpListener>)>,
    rules: Option<Arc<TopicRules>>,
}

impl Listeners {
    pub(crate) async fn bind(settings: &Settings) -> Result<Self, String> {
        let rules = TopicRules::load(settings)?.map(Arc::new);
        let amqp = listener::bind("amqp", &settings.amqp).await?;
        let amqp_tls = listener::bind("amqp_tls", &settings.amqp_tls).await?;
        let mut mqtt = Vec::new();
        for one in settings.listeners_of_mqtt()? {
            let socket = listener::bind(&one.name, &one.address).await?;
            mqtt.push((one, socket));
        }
        Ok(Self {
            amqp,
            amqp_tls,
            metrics: listener::bind("metrics", &settings.metrics).await?,
            metrics_tls: listener::bind("metrics_tls", &settings.metrics_tls).await?,
            mqtt,
            rules,
        })
    }

    /// Each by its setting, with where it listens and, if it is one of MQTT, what holds there.
    pub(crate) fn each(
        &self,
    ) -> impl Iterator<Item = (&str, Option<SocketAddr>, Option<&Settings>)> {
        let address = |socket: &Option<TcpListener>| socket.as_ref()?.local_addr().ok();
        let mqtt = self
            .mqtt
            .iter()
            .map(move |(one, socket)| (one.name.as_str(), address(socket), Some(&one.settings)));
        std::iter::once(("amqp", address(&self.amqp), None))
            .chain(mqtt)
            .chain([
                ("amqp_tls", address(&self.amqp_tls), None),
                ("metrics", address(&self.metrics), None),
                ("metrics_tls", address(&self.metrics_tls), None),
            ])
    }

    /// The topic rules that were read at the start.
    pub(crate) fn rules(&self) -> Option<&TopicRules> {
        self.rules.as_deref()
    }

    /// Starts to accept. Returns what a reload has to reach.
    pub(crate) fn serve(
        self,
        admin: &http::Admin,
        api: &axum::Router,
        tasks: &mut Vec<JoinHandle<()>>,
    ) -> Vec<Arc<Service>> {
        let node = &admin.node;
        let amqp = Arc::new(menzil_protocols::amqp::session_config(&node.settings));
        let mut start = |setting: &str, socket: TcpListener, protocol: &str, speaks: Speaks| {
            if let Ok(address) = socket.local_addr() {
                let name = match setting {
                    "metrics" => "http/prometheus",
                    "metrics_tls" => "https/prometheus",
                    _ => speaks.name(node.settings.is_tls(setting)),
                };
                node.listening.lock().push((name, address));
                log::info(
                    "listening",
                    &[
                        ("protocol", &protocol),
                        ("address", &address),
                        ("tls", &node.settings.is_tls(setting)),
                    ],
                );
            }
            tasks.push(tokio::spawn(listener::accept_loop(
                Arc::clone(node),
                socket,
                Preamble::of(&node.settings, setting).map(Arc::new),
                speaks,
            )));
        };
        for (setting, socket) in [("amqp", self.amqp), ("amqp_tls", self.amqp_tls)] {
            if let Some(socket) = socket {
                start(
                    setting,
                    socket,
                    "amqp 0-9-1",
                    Speaks::Amqp(Arc::clone(&amqp)),
                );
            }
        }
        for (setting, socket) in [("metrics", self.metrics), ("metrics_tls", self.metrics_tls)] {
            if let Some(socket) = socket {
                let service = http::Service::new(http::metrics_router(admin));
                start(setting, socket, "metrics", Speaks::Http(service, None));
            }
        }
        let mut services = Vec::new();
        for (one, socket) in self.mqtt {
            let service = Service::new(node, &one, self.rules.clone()).map(Arc::new);
            let Some(socket) = socket else { continue };
            if matches!(one.name.as_str(), "http" | "http_tls") {
                let api = http::Service::new(api.clone());
                start(
                    &one.name,
                    socket,
                    "http",
                    Speaks::Http(api, service.clone()),
                );
                services.extend(service);
                continue;
            }
            let Some(service) = service else {
                continue;
            };
            let (name, protocol) = if one.is_websocket {
                ("mqtt over websocket", Protocol::MqttWs)
            } else {
                ("mqtt", Protocol::Mqtt)
            };
            start(
                &one.name,
                socket,
                name,
                Speaks::Mqtt(Arc::clone(&service), protocol),
            );
            services.push(service);
        }
        services
    }
}
