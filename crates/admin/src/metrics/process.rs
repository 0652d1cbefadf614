//! Families of the process: who it is, what it uses, its alarms and its logins.

use std::sync::atomic::Ordering;

use menzil_base::host;
use menzil_mqtt::codec::{PacketType, ReasonCode};
use menzil_node::alarms::Alarm;
use menzil_node::driver::Node;
use rustix::process::{Resource, getrlimit};

use super::page::{Family, Labels, Page, ratio};

pub(super) fn write(page: &mut Page<'_>, node: &Node) {
    let identity = Labels::of("rabbitmq_node", host::node_name())
        .and("rabbitmq_cluster", node.catalog.read().cluster_name())
        .and("rabbitmq_endpoint", page.scope.name());
    page.family("rabbitmq_identity_info", "Who answers.")
        .sample(&identity, 1);
    let build = Labels::of("menzil_version", env!("CARGO_PKG_VERSION"))
        .and("rabbitmq_version", host::RABBITMQ_VERSION);
    page.family("rabbitmq_build_info", "What runs.")
        .sample(&build, 1);

    page.group(&["node_coarse_metrics"]).singles(USE, node);
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        page.single(
            "rabbitmq_process_open_fds",
            files.count(),
            "Open files and sockets.",
        );
    }
    page.group(&["node_metrics"]).singles(LIMITS, node);
    if let Some(most) = getrlimit(Resource::Nofile).current {
        page.single(
            "rabbitmq_process_max_fds",
            most,
            "Files and sockets that may be open.",
        );
    }
    let uptime = ratio(node.clock.uptime_ms(), 1000);
    page.single(
        "rabbitmq_erlang_uptime_seconds",
        uptime,
        "Uptime, by the name that dashboards ask for.",
    );
    page.group(&["auth_attempt_metrics"]);
    for (name, value, help) in LOGINS {
        page.family(name, help);
        for (protocol, succeeded, failed) in node.logins.counts() {
            page.sample(
                &Labels::of("protocol", protocol),
                value(&(succeeded, failed)),
            );
        }
    }

    page.group(&[]).singles(TROUBLES, node);
    if let Some(first) = node
        .tls
        .certificates()
        .iter()
        .map(|one| one.not_after)
        .min()
    {
        page.single(
            "menzil_certificate_expiry_timestamp_seconds",
            first,
            "When the first of the server's chain and the clients' authorities ends.",
        );
    }
    page.family("menzil_alarm", "1 while it blocks publishers.");
    for alarm in Alarm::ALL {
        page.sample(
            &Labels::of("alarm", alarm.name()),
            u8::from(node.alarms.is_raised(alarm)),
        );
    }
    page.family(
        "menzil_mqtt_reason_codes_total",
        "What MQTT clients were told other than success.",
    );
    let reasons = node.metrics.mqtt_reasons.lock().clone();
    for ((packet, code), count) in reasons.counts() {
        let labels = Labels::of("packet", packet.name()).and("code", format!("{code:#04x}"));
        page.sample(&labels.and("reason", reason_of(*packet, *code)), count);
    }
}

fn reason_of(packet: PacketType, code: u8) -> &'static str {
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
const USE: &[Family<Node>] = &[
    ("rabbitmq_process_resident_memory_bytes", |node| node.alarms.reading().memory_used,
        "Resident memory."),
    ("rabbitmq_disk_space_available_bytes", |node| node.alarms.reading().disk_free,
        "Free space of the data folder's disk."),
];

#[rustfmt::skip]
const LIMITS: &[Family<Node>] = &[
    ("rabbitmq_resident_memory_limit_bytes", |node| node.alarms.reading().memory_limit,
        "Resident memory at which publishers are blocked."),
    ("rabbitmq_disk_space_available_limit_bytes", |node| node.alarms.reading().disk_free_limit,
        "Free space at which publishers are blocked."),
];

#[rustfmt::skip]
const LOGINS: &[Family<(u64, u64)>] = &[
    ("rabbitmq_auth_attempts_total", |logins| logins.0 + logins.1,
        "Logins that were tried."),
    ("rabbitmq_auth_attempts_succeeded_total", |logins| logins.0,
        "Logins that succeeded."),
    ("rabbitmq_auth_attempts_failed_total", |logins| logins.1,
        "Logins that were refused."),
];

#[rustfmt::skip]
const TROUBLES: &[Family<Node>] = &[
    ("rabbitmq_alarms_memory_used_watermark", |node| node.alarms.is_raised(Alarm::Memory).into(),
        "1 while memory is over its watermark."),
    ("rabbitmq_alarms_free_disk_space_watermark", |node| node.alarms.is_disk_raised().into(),
        "1 while the disk is under its limit, or full."),
    ("menzil_drained", |node| node.maintenance.is_draining().into(),
        "1 while a drain keeps clients out."),
    ("menzil_watermark_near", |node| node.alarms.is_tight().into(),
        "1 while publishers whose queues grow are slowed."),
    ("menzil_connections_refused_total", |node| node.connections_refused.load(Ordering::Relaxed),
        "Sockets that were closed as they came, being too many."),
    ("menzil_events_dropped_total", |node| node.events.events_dropped.load(Ordering::Relaxed),
        "Events that there was no room or no virtual host for."),
    ("menzil_traces_dropped_total", |node| node.events.traces_dropped.load(Ordering::Relaxed),
        "Messages of the firehose that there was no room for."),
];
