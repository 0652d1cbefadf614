//! The protocol table: every protocol that the server listens for, its names and its listeners.
//!
//! Validation of settings, binding, the ready line, health checks, statistics, login counters and
//! metric labels all follow this table.
//!
//! The *ready line* is the line that the server prints when it has started, which lists its
//! listeners.

use self::Protocol::{Amqp, Http, Metrics, Mqtt, MqttWs, Resp, Stomp, StompWs, Stream};
use super::{Address, Settings};

/// What a listener serves, or what a client connects or logs in with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// AMQP 0-9-1.
    Amqp,
    /// MQTT over TCP. The login counters also use this variant for MQTT over WebSocket.
    Mqtt,
    /// MQTT over WebSocket.
    MqttWs,
    /// The management API, with MQTT over WebSocket at `/mqtt`.
    Http,
    /// The Prometheus endpoint.
    Metrics,
    /// The publish/subscribe commands of Redis.
    Resp,
    /// The RabbitMQ stream protocol.
    Stream,
    /// AMQP 1.0. It has no listeners of its own, but shares those of [`Protocol::Amqp`].
    Amqp1,
    /// STOMP over TCP. The login counters also use this variant for STOMP over WebSocket.
    Stomp,
    /// STOMP over WebSocket.
    StompWs,
}

/// A protocol's names in each interface, and two properties of its behaviour. In each array of two,
/// the first element applies without TLS and the second with TLS.
pub struct ProtocolNames {
    /// The protocol's name in the log.
    pub log: &'static str,
    /// The value of the `protocol` label in metrics and login counters.
    pub label: &'static str,
    /// The field of the statistics that counts its open connections.
    pub stats: Option<&'static str>,
    /// The names in the management API, as in RabbitMQ's list of listeners.
    api: [&'static str; 2],
    /// Other names that the `protocol-listener` health check accepts.
    aliases: [&'static [&'static str]; 2],
    /// Whether the ready line lists the protocol's non-TLS listener even when it is off.
    pub is_listed_when_off: bool,
    /// Whether a connected client can renew only a token, such as an OAuth 2 token. If so, a
    /// request to update any other secret succeeds without a check.
    pub renews_only_tokens: bool,
}

/// A listener that has a setting of its own.
pub(super) struct BuiltInListener {
    pub(super) setting: &'static str,
    pub(super) protocol: Protocol,
    pub(super) is_tls: bool,
    /// Whether `menzil server` has a flag for the setting.
    pub(super) has_flag: bool,
    pub(super) address: fn(&Settings) -> &Address,
}

/// The built-in listeners, in the order in which they start to accept connections.
#[rustfmt::skip]
pub(super) const LISTENERS: &[BuiltInListener] = &[
    BuiltInListener { setting: "amqp", protocol: Amqp, is_tls: false, has_flag: true, address: |s| &s.amqp },
    BuiltInListener { setting: "amqp_tls", protocol: Amqp, is_tls: true, has_flag: false, address: |s| &s.amqp_tls },
    BuiltInListener { setting: "metrics", protocol: Metrics, is_tls: false, has_flag: true, address: |s| &s.metrics },
    BuiltInListener { setting: "metrics_tls", protocol: Metrics, is_tls: true, has_flag: false, address: |s| &s.metrics_tls },
    BuiltInListener { setting: "mqtt", protocol: Mqtt, is_tls: false, has_flag: true, address: |s| &s.mqtt },
    BuiltInListener { setting: "mqtt_ws", protocol: MqttWs, is_tls: false, has_flag: true, address: |s| &s.mqtt_ws },
    BuiltInListener { setting: "http", protocol: Http, is_tls: false, has_flag: true, address: |s| &s.http },
    BuiltInListener { setting: "mqtt_tls", protocol: Mqtt, is_tls: true, has_flag: false, address: |s| &s.mqtt_tls },
    BuiltInListener { setting: "mqtt_wss", protocol: MqttWs, is_tls: true, has_flag: false, address: |s| &s.mqtt_wss },
    BuiltInListener { setting: "http_tls", protocol: Http, is_tls: true, has_flag: false, address: |s| &s.http_tls },
    BuiltInListener { setting: "resp", protocol: Resp, is_tls: false, has_flag: true, address: |s| &s.resp },
    BuiltInListener { setting: "resp_tls", protocol: Resp, is_tls: true, has_flag: false, address: |s| &s.resp_tls },
    BuiltInListener { setting: "stream", protocol: Stream, is_tls: false, has_flag: true, address: |s| &s.stream },
    BuiltInListener { setting: "stream_tls", protocol: Stream, is_tls: true, has_flag: false, address: |s| &s.stream_tls },
    BuiltInListener { setting: "stomp", protocol: Stomp, is_tls: false, has_flag: true, address: |s| &s.stomp },
    BuiltInListener { setting: "stomp_ws", protocol: StompWs, is_tls: false, has_flag: true, address: |s| &s.stomp_ws },
    BuiltInListener { setting: "stomp_tls", protocol: Stomp, is_tls: true, has_flag: false, address: |s| &s.stomp_tls },
    BuiltInListener { setting: "stomp_wss", protocol: StompWs, is_tls: true, has_flag: false, address: |s| &s.stomp_wss },
];

impl Protocol {
    #[rustfmt::skip]
    pub fn names(self) -> &'static ProtocolNames {
        match self {
            Self::Amqp => &ProtocolNames {
                log: "amqp 0-9-1", label: "amqp091", stats: Some("amqp"),
                api: ["amqp", "amqp/ssl"], is_listed_when_off: true, renews_only_tokens: true,
                aliases: [&["amqp091", "amqp0.9.1", "amqp0-9-1", "amqp0_9_1", "amqp10", "amqp1.0", "amqp1_0"], &["amqps"]],
            },
            Self::Amqp1 => &ProtocolNames {
                log: "amqp 1.0", label: "amqp10", stats: None,
                api: ["amqp", "amqp/ssl"], is_listed_when_off: true, renews_only_tokens: true,
                aliases: [&[], &[]],
            },
            Self::Mqtt => &ProtocolNames {
                log: "mqtt", label: "mqtt", stats: Some("mqtt"),
                api: ["mqtt", "mqtt/ssl"], is_listed_when_off: true, renews_only_tokens: false,
                aliases: [&["mqtt31", "mqtt311", "mqtt3.1", "mqtt3.1.1", "mqtt5"], &["mqtts"]],
            },
            Self::MqttWs => &ProtocolNames {
                log: "mqtt over websocket", label: "mqtt", stats: Some("mqtt_ws"),
                api: ["http/web-mqtt", "https/web-mqtt"], is_listed_when_off: true, renews_only_tokens: false,
                aliases: [&["web-mqtt", "web_mqtt", "webmqtt"], &[]],
            },
            Self::Http => &ProtocolNames {
                log: "http", label: "http", stats: None,
                api: ["http", "https"], is_listed_when_off: true, renews_only_tokens: false,
                aliases: [&["management", "http_api", "ui"], &[]],
            },
            Self::Metrics => &ProtocolNames {
                log: "metrics", label: "http", stats: None,
                api: ["http/prometheus", "https/prometheus"], is_listed_when_off: true, renews_only_tokens: false,
                aliases: [&["prometheus"], &[]],
            },
            Self::Resp => &ProtocolNames {
                log: "resp", label: "resp", stats: Some("resp"),
                api: ["resp", "resp/ssl"], is_listed_when_off: false, renews_only_tokens: false,
                aliases: [&["redis"], &["rediss"]],
            },
            Self::Stream => &ProtocolNames {
                log: "stream", label: "stream", stats: Some("stream"),
                api: ["stream", "stream/ssl"], is_listed_when_off: true, renews_only_tokens: false,
                aliases: [&["streams"], &[]],
            },
            Self::Stomp => &ProtocolNames {
                log: "stomp", label: "stomp", stats: Some("stomp"),
                api: ["stomp", "stomp/ssl"], is_listed_when_off: false, renews_only_tokens: false,
                aliases: [&["stomp1.0", "stomp1.1", "stomp1.2", "stomp10", "stomp11", "stomp12"], &["stomps"]],
            },
            Self::StompWs => &ProtocolNames {
                log: "stomp over websocket", label: "stomp", stats: Some("stomp_ws"),
                api: ["http/web-stomp", "https/web-stomp"], is_listed_when_off: false, renews_only_tokens: false,
                aliases: [&["web-stomp", "web_stomp", "webstomp"], &[]],
            },
        }
    }

    /// The protocols that have listeners, without duplicates.
    pub fn all() -> impl Iterator<Item = Self> {
        // Each protocol has exactly one listener without TLS.
        LISTENERS
            .iter()
            .filter(|listener| !listener.is_tls)
            .map(|listener| listener.protocol)
    }

    /// Whether this protocol's connections use MQTT sessions rather than channels. This includes
    /// Redis publish/subscribe, which is implemented with MQTT sessions.
    #[inline]
    pub fn is_mqtt(self) -> bool {
        matches!(self, Self::Mqtt | Self::MqttWs | Self::Resp)
    }

    /// Whether clients with MQTT sessions can connect to this protocol's listeners. The HTTP
    /// listener counts, because it serves MQTT over WebSocket.
    pub fn accepts_mqtt(self) -> bool {
        self.is_mqtt() || self == Self::Http
    }

    /// The name of this protocol's listeners in the management API.
    pub fn api_name(self, is_tls: bool) -> &'static str {
        select_by_tls(self.names().api, is_tls)
    }

    /// The [`Self::api_name`] that an alias stands for.
    pub fn resolve_alias(alias: &str) -> Option<&'static str> {
        let has_alias = |listener: &&BuiltInListener| {
            select_by_tls(listener.protocol.names().aliases, listener.is_tls).contains(&alias)
        };
        let listener = LISTENERS.iter().find(has_alias)?;
        Some(listener.protocol.api_name(listener.is_tls))
    }
}

fn select_by_tls<T>([plain, tls]: [T; 2], is_tls: bool) -> T {
    if is_tls { tls } else { plain }
}

pub(super) fn built_in_listener(setting: &str) -> Option<&'static BuiltInListener> {
    LISTENERS
        .iter()
        .find(|listener| listener.setting == setting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listener_reads_the_setting_that_it_names() {
        for listener in LISTENERS {
            let settings = toml::from_str(&format!("{} = 'host:1'", listener.setting)).unwrap();
            assert_eq!(
                (listener.address)(&settings).host_and_port(),
                Some("host:1")
            );
        }
    }
}
