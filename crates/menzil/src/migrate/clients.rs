//! Checks the nodes, plugins, listeners, connections and users of the broker that is migrated (the
//! source). A *blocker* prevents the import, while a *difference* is only reported.

use std::collections::BTreeSet;
use std::net::IpAddr;

use menzil_server::config::plugins::{Support, support};
use serde_json::Value;

use super::report::{Check, Object, Report};
use super::source::{Source, array_field, number_field, text_field};

pub(super) fn check(source: &Source, report: &mut Report) {
    check_nodes_and_plugins(source, report);
    check_protocols(source, report);
    check_listeners(source, report);
    check_users(source, report);
    check_statistics(source, report);
}

const CLUSTER: Check = Check {
    id: "cluster",
    title: "The source is a cluster. A Menzil cluster has one leader for each virtual host, closes \
            connections at a failover, and serves no clients in a minority.",
    fix: "Form a cluster with menzil cluster init or the setting cluster_peers, and check that \
          clients reconnect. A single Menzil node keeps one copy of each queue.",
};
const MISSING_PLUGINS: Check = Check {
    id: "missing_plugins",
    title: "Menzil has no equivalent of these plugins.",
    fix: "If nothing uses a plugin, disable it with rabbitmq-plugins disable. Otherwise keep its \
          users on RabbitMQ.",
};
const INACTIVE_PLUGINS: Check = Check {
    id: "inactive_plugins",
    title: "These plugins have no effect on Menzil.",
    fix: "Check that nothing depends on them.",
};

fn check_nodes_and_plugins(source: &Source, report: &mut Report) {
    if source.nodes.len() > 1 {
        report.add_difference(
            CLUSTER,
            source
                .nodes
                .iter()
                .map(|node| Object::from_json("node", node)),
        );
    }
    let mut missing = Vec::new();
    let mut inactive = Vec::new();
    for name in source.plugins() {
        match support(name) {
            Support::BuiltIn => {}
            Support::Inactive => inactive.push(Object::named("plugin", name)),
            Support::Missing => missing.push(Object::named("plugin", name)),
        }
    }
    report.add_blocker(MISSING_PLUGINS, missing);
    report.add_difference(INACTIVE_PLUGINS, inactive);
}

const PROTOCOLS: Check = Check {
    id: "protocols",
    title: "These clients use a protocol that Menzil does not have.",
    fix: "Move them to AMQP, MQTT or STOMP, or keep them on RabbitMQ.",
};

const AMQP1_ADDRESSES: Check = Check {
    id: "amqp1_addresses",
    title: "These clients use AMQP 1.0. By default, Menzil refuses addresses of version 1, such as \
            a bare queue name or /exchange/NAME.",
    fix: "Set amqp1_address_v1 = true, or use /queues/NAME and /exchanges/NAME/KEY.",
};

fn check_protocols(source: &Source, report: &mut Report) {
    let unsupported = source.connections.iter().filter_map(|connection| {
        let protocol = text_field(connection, "protocol");
        let is_missing = protocol.to_lowercase().contains("web amqp");
        let detail = || format!("{protocol}, user '{}'", text_field(connection, "user"));
        is_missing.then(|| Object::from_json("connection", connection).with_detail(detail()))
    });
    report.add_blocker(PROTOCOLS, unsupported);
    let amqp1 = source.connections.iter().filter(|connection| {
        ["AMQP 1-0", "AMQP 1.0"].contains(&text_field(connection, "protocol"))
    });
    report.add_difference(
        AMQP1_ADDRESSES,
        amqp1.map(|connection| Object::from_json("connection", connection)),
    );
}

const LISTENERS: Check = Check {
    id: "listeners",
    title: "By default, Menzil listens only on loopback, on the standard ports and without TLS.",
    fix: "Start Menzil with --config and your rabbitmq.conf, or use these settings.",
};

/// For each kind of listener: RabbitMQ's name, Menzil's setting, and Menzil's default port. The
/// port is `None` if the listener is off by default.
const LISTENER_SETTINGS: [(&str, &str, Option<u64>); 16] = [
    ("amqp", "amqp", Some(5672)),
    ("amqp/ssl", "amqp_tls", None),
    ("mqtt", "mqtt", Some(1883)),
    ("mqtt/ssl", "mqtt_tls", None),
    ("stream", "stream", Some(5552)),
    ("stream/ssl", "stream_tls", None),
    ("stomp", "stomp", None),
    ("stomp/ssl", "stomp_tls", None),
    ("http/web-stomp", "stomp_ws", None),
    ("https/web-stomp", "stomp_wss", None),
    ("http", "http", Some(15672)),
    ("https", "http_tls", None),
    ("http/web-mqtt", "mqtt_ws", None),
    ("https/web-mqtt", "mqtt_wss", None),
    ("http/prometheus", "metrics", Some(15692)),
    ("https/prometheus", "metrics_tls", None),
];

fn check_listeners(source: &Source, report: &mut Report) {
    let listeners = array_field(&source.overview, "listeners").iter();
    let settings = listeners.filter_map(|listener| {
        let (name, setting, default_port) = LISTENER_SETTINGS
            .iter()
            .find(|(protocol, ..)| *protocol == text_field(listener, "protocol"))?;
        let address = text_field(listener, "ip_address");
        let port = number_field(listener, "port")?;
        let host = match address {
            "::" | "0.0.0.0" => "*".to_owned(),
            _ if address.contains(':') => format!("[{address}]"),
            _ => address.to_owned(),
        };
        let is_default = address == "127.0.0.1" && *default_port == Some(port);
        (!is_default).then(|| (*name, format!("{setting} = \"{host}:{port}\"")))
    });
    // Remove duplicates, because every node of a cluster reports its own listeners.
    let objects = settings
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(|(name, setting)| Object::named("listener", name).with_detail(setting));
    report.add_difference(LISTENERS, objects);
}

const AUTH_BACKENDS: Check = Check {
    id: "auth_backends",
    title: "Some logins are checked outside RabbitMQ's user database, and the definitions do not \
            say how.",
    fix: "Configure auth_backends and the backend's settings in Menzil before you switch.",
};
const NO_PASSWORD: Check = Check {
    id: "no_password",
    title: "These users have no password, so they need a client certificate or another backend.",
    fix: "Set tls_client_ca and tls_login_from, or auth_backends, as in RabbitMQ.",
};
const REMOTE_GUEST: Check = Check {
    id: "remote_guest",
    title: "These clients log in as guest from another host, which Menzil refuses by default.",
    fix: "Give them a user of their own, or set loopback_users = [].",
};
const NO_GUEST: Check = Check {
    id: "no_guest",
    title: "A new Menzil has an administrator that the source does not have.",
    fix: "Set guest = false, or run menzil ctl delete_user guest.",
};

fn check_users(source: &Source, report: &mut Report) {
    let users = source.section("users").iter();
    let names: BTreeSet<&str> = users.clone().map(|user| text_field(user, "name")).collect();
    // Shovels and federation links connect inside the broker, and need no login.
    let clients = source
        .connections
        .iter()
        .filter(|connection| !text_field(connection, "protocol").starts_with("Direct"));
    let logins: BTreeSet<&str> = clients
        .clone()
        .map(|connection| text_field(connection, "user"))
        .collect();
    let external_users = logins
        .difference(&names)
        .filter(|name| !name.is_empty())
        .map(|name| {
            Object::named("user", name).with_detail("connected, but not among the imported users")
        });
    let backends = source
        .plugins()
        .into_iter()
        .filter(|name| name.starts_with("rabbitmq_auth_backend_"))
        .map(|name| Object::named("plugin", name));
    report.add_difference(AUTH_BACKENDS, backends.chain(external_users));

    let passwordless = users.filter(|user| text_field(user, "password_hash").is_empty());
    report.add_difference(
        NO_PASSWORD,
        passwordless.map(|user| Object::from_json("user", user)),
    );
    let guests = clients
        .filter(|connection| text_field(connection, "user") == "guest" && is_remote(connection));
    report.add_difference(
        REMOTE_GUEST,
        guests.map(|connection| Object::from_json("connection", connection)),
    );
    let default_guest = (!names.contains("guest")).then(|| Object::named("user", "guest"));
    report.add_difference(NO_GUEST, default_guest);
}

fn is_remote(connection: &Value) -> bool {
    let address = text_field(connection, "peer_host").parse::<IpAddr>();
    address.is_ok_and(|address| !address.to_canonical().is_loopback())
}

const NOT_CHECKED: Check = Check {
    id: "not_checked",
    title: "The source did not report everything, so this report may be incomplete.",
    fix: "Start stopped nodes and queues, and run the command again in a few seconds. RabbitMQ \
          needs management_agent.disable_metrics_collector = false to report all of it.",
};

/// Reports the objects that could not be checked because the source has no statistics for them.
fn check_statistics(source: &Source, report: &mut Report) {
    let nodes = source
        .nodes
        .iter()
        .filter(|node| node.get("enabled_plugins").is_none())
        .map(|node| Object::from_json("node", node).with_detail("its plugins are unknown"));
    let queues = source
        .queues
        .iter()
        .filter(|queue| number_field(queue, "messages").is_none())
        .map(|queue| Object::from_json("queue", queue).with_detail("its messages are unknown"));
    let clients = source
        .connections
        .iter()
        .filter(|connection| text_field(connection, "protocol").is_empty())
        .map(|connection| {
            Object::from_json("connection", connection).with_detail("its protocol is unknown")
        });
    report.add_difference(NOT_CHECKED, nodes.chain(clients).chain(queues));
}
