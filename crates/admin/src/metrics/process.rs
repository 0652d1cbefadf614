//! Metrics of the process: identity, resource usage, alarms and logins.
//!
//! A *detailed* scrape has only the named groups of metrics that it requests.

use std::sync::atomic::Ordering;

use menzil_base::host;
use menzil_mqtt::codec::{PacketType, ReasonCode};
use menzil_node::driver::Node;
use menzil_node::resources::alarms::Alarm;
use rustix::process::{Resource, getrlimit};

use super::page::{Family, Labels, MetricsWriter, UNLABELLED, ratio};

pub(super) fn write(writer: &mut MetricsWriter<'_>, node: &Node) {
    write_identity(writer, node);
    write_resources(writer, node);
    write_logins(writer, node);
    write_problems(writer, node);
}

fn write_identity(writer: &mut MetricsWriter<'_>, node: &Node) {
    let identity = Labels::new("rabbitmq_node", host::node_name())
        .with("rabbitmq_cluster", node.catalog.read().cluster_name())
        .with("rabbitmq_endpoint", writer.scope.name());
    writer
        .begin_family(
            "rabbitmq_identity_info",
            "Node and cluster names, and the endpoint that was scraped.",
        )
        .write_sample(&identity, 1);
    let build = Labels::new("menzil_version", env!("CARGO_PKG_VERSION"))
        .with("rabbitmq_version", host::RABBITMQ_VERSION);
    writer
        .begin_family(
            "rabbitmq_build_info",
            "Menzil version, and the RabbitMQ version that it reports.",
        )
        .write_sample(&build, 1);
}

fn write_resources(writer: &mut MetricsWriter<'_>, node: &Node) {
    writer
        .begin_group(&["node_coarse_metrics"])
        .write_scalars(USAGE, node);
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        writer.write_scalar(
            "rabbitmq_process_open_fds",
            files.count(),
            "Open file descriptors.",
        );
    }
    writer
        .begin_group(&["node_metrics"])
        .write_scalars(LIMITS, node);
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        writer.write_scalar(
            "rabbitmq_process_max_fds",
            limit,
            "Limit on open file descriptors.",
        );
    }
    let uptime = ratio(node.clock.uptime_ms(), 1000);
    writer.write_scalar(
        "rabbitmq_erlang_uptime_seconds",
        uptime,
        "Node uptime; named for compatibility with RabbitMQ dashboards.",
    );
    let started_ms = node.clock.now_ms().saturating_sub(node.clock.uptime_ms());
    writer.begin_group(&[]).write_scalar(
        "process_start_time_seconds",
        node.clock.to_calendar_ms(started_ms) / 1000,
        "When the node started, in seconds since 1970.",
    );
}

fn write_logins(writer: &mut MetricsWriter<'_>, node: &Node) {
    writer.begin_group(&["auth_attempt_metrics"]);
    for (name, value, help) in LOGINS {
        writer.begin_family(name, help);
        for (protocol, succeeded, failed) in node.logins.counts() {
            writer.write_sample(
                &Labels::new("protocol", protocol),
                value(&(succeeded, failed)),
            );
        }
    }
}

fn write_problems(writer: &mut MetricsWriter<'_>, node: &Node) {
    // These metrics belong to no group, so a detailed scrape omits them.
    writer.begin_group(&[]).write_scalars(PROBLEMS, node);
    writer
        .begin_untyped_family(
            "rabbitmq_unreachable_cluster_peers_count",
            "Other members of the cluster that this node has not heard from recently.",
        )
        .write_sample(UNLABELLED, unreachable_peer_count(node));
    let certificates = node.tls.certificates();
    let expiry_times = certificates.iter().map(|certificate| certificate.not_after);
    if let Some(earliest) = expiry_times.min() {
        writer.write_scalar(
            "menzil_certificate_expiry_timestamp_seconds",
            earliest,
            "Earliest expiry time in the server's certificate chain and the client CA certificates.",
        );
    }
    writer.begin_family(
        "menzil_alarm",
        "1 if the alarm is active and blocks publishers.",
    );
    for alarm in Alarm::ALL {
        writer.write_sample(
            &Labels::new("alarm", alarm.name()),
            u8::from(node.alarms.is_raised(alarm)),
        );
    }
    write_mqtt_reasons(writer, node);
}

fn write_mqtt_reasons(writer: &mut MetricsWriter<'_>, node: &Node) {
    writer.begin_family(
        "menzil_mqtt_reason_codes_total",
        "Reason codes other than success sent to MQTT clients.",
    );
    let reasons = node.metrics.mqtt_reasons.lock().clone();
    for ((packet, code), count) in reasons.counts() {
        let labels = Labels::new("packet", packet.name()).with("code", format!("{code:#04x}"));
        writer.write_sample(
            &labels.with("reason", mqtt_reason_name(*packet, *code)),
            count,
        );
    }
}

fn unreachable_peer_count(node: &Node) -> usize {
    let Some(cluster) = &node.cluster else {
        return 0;
    };
    let view = cluster.view();
    let members = cluster.peers.members().into_iter();
    members
        .filter(|peer| peer.id != cluster.local_id() && !view.live_nodes.contains(&peer.id))
        .count()
}

fn mqtt_reason_name(packet: PacketType, code: u8) -> &'static str {
    // Return codes of MQTT 3.1.1 §3.2.2.3.
    let reason = match (packet, code) {
        (PacketType::ConnAck, 1) => Some(ReasonCode::UnsupportedVersion),
        (PacketType::ConnAck, 2) => Some(ReasonCode::ClientIdNotValid),
        (PacketType::ConnAck, 3) => Some(ReasonCode::ServerUnavailable),
        (PacketType::ConnAck, 4) => Some(ReasonCode::BadCredentials),
        (PacketType::ConnAck, 5) => Some(ReasonCode::NotAuthorized),
        _ => ReasonCode::new(code),
    };
    reason.map_or("", ReasonCode::name)
}

#[rustfmt::skip]
const USAGE: &[Family<Node>] = &[
    ("rabbitmq_process_resident_memory_bytes", |_| host::resources::resident_bytes().unwrap_or_default(),
        "Resident memory."),
    ("rabbitmq_disk_space_available_bytes", |node| node.alarms.usage().disk_free,
        "Free space on the data directory's disk."),
];

#[rustfmt::skip]
const LIMITS: &[Family<Node>] = &[
    ("rabbitmq_resident_memory_limit_bytes", |node| node.alarms.usage().memory_limit,
        "Resident memory at which publishers are blocked."),
    ("rabbitmq_disk_space_available_limit_bytes", |node| node.alarms.usage().disk_free_limit,
        "Free disk space below which publishers are blocked."),
];

#[rustfmt::skip]
const LOGINS: &[Family<(u64, u64)>] = &[
    ("rabbitmq_auth_attempts_total", |(succeeded, failed)| succeeded + failed,
        "Authentication attempts."),
    ("rabbitmq_auth_attempts_succeeded_total", |(succeeded, _)| *succeeded,
        "Successful authentication attempts."),
    ("rabbitmq_auth_attempts_failed_total", |(_, failed)| *failed,
        "Failed authentication attempts."),
];

#[rustfmt::skip]
const PROBLEMS: &[Family<Node>] = &[
    ("rabbitmq_alarms_memory_used_watermark", |node| node.alarms.is_raised(Alarm::Memory).into(),
        "1 if memory use is above the high watermark."),
    ("rabbitmq_alarms_free_disk_space_watermark", |node| node.alarms.has_disk_alarm().into(),
        "1 if free disk space is below the limit or the disk is full."),
    ("menzil_drained", |node| node.maintenance.is_draining().into(),
        "1 if the node is drained and refuses new connections."),
    ("menzil_watermark_near", |node| node.alarms.is_near_limit().into(),
        "1 if a watermark is near and publishers to growing queues are throttled."),
    ("menzil_backlogs_blocked",
        |node| node.shards.all().map(|shard| shard.block_report().blocked_count).sum(),
        "Backlogs whose publishers are blocked because memory or disk space is low."),
    ("menzil_vhosts_blocked",
        |node| node.shards.all().filter_map(|shard| shard.block_report().quota)
            .map(|quota| u64::from(quota.is_reached)).sum(),
        "Virtual hosts whose publishers are blocked by the limit max-bytes."),
    ("menzil_connections_refused_total", |node| node.connections_refused.load(Ordering::Relaxed),
        "Connections refused because of the connection limit."),
    ("menzil_events_dropped_total", |node| node.events.events_dropped.load(Ordering::Relaxed),
        "Events dropped because the buffer was full or their virtual host does not exist."),
    ("menzil_traces_dropped_total", |node| node.events.traces_dropped.load(Ordering::Relaxed),
        "Firehose trace messages dropped because the buffer was full."),
];
