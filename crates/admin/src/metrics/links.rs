//! Metrics of shovels, federation links and MQTT bridges.

use menzil_links::{Kind, Links, State, Status};

use super::page::{Family, Labels, MetricsWriter};

pub(super) fn write(writer: &mut MetricsWriter<'_>, links: &Links) {
    let mut links = links.list();
    links.retain(|link| writer.scope.includes_vhost(&link.key.vhost));
    if links.is_empty() {
        return;
    }
    let statuses: Vec<_> = links
        .iter()
        .map(|link| (&link.key, link.status()))
        .collect();
    writer.begin_group(&["menzil_links"]);
    for (name, kinds, state_labels, help) in COUNTS_BY_STATE {
        writer.begin_family(name, help);
        for (state, label) in STATES.iter().zip(state_labels) {
            let count = statuses
                .iter()
                .filter(|(key, status)| kinds.contains(&key.kind) && status.state == *state)
                .count();
            writer.write_sample(&Labels::new("status", label), count);
        }
    }
    let labelled: Vec<_> = statuses
        .into_iter()
        .map(|(key, status)| {
            let labels = Labels::new("vhost", &key.vhost)
                .with("type", key.kind.name())
                .with("name", &key.name);
            (
                labels.with("upstream", &key.upstream).with("id", key.id()),
                status,
            )
        })
        .collect();
    writer.write_per_object(PER_LINK, &labelled);
    if writer.scope.is_per_object() {
        writer.write_per_object(LAST_ERROR, &labelled);
    }
}

const STATES: [State; 4] = [
    State::Starting,
    State::Running,
    State::Failed,
    State::Paused,
];
const SHOVEL_STATE_LABELS: [&str; 4] = ["starting", "running", "terminated", "paused"];

/// Each row has a name, the kinds of link that it counts, labels for [`STATES`], and a help text.
#[rustfmt::skip]
const COUNTS_BY_STATE: [(&str, &[Kind], [&str; 4], &str); 3] = [
    ("rabbitmq_shovel_dynamic", &[Kind::DynamicShovel], SHOVEL_STATE_LABELS, "Dynamic shovels."),
    ("rabbitmq_shovel_static", &[Kind::StaticShovel], SHOVEL_STATE_LABELS, "Shovels of the settings."),
    ("rabbitmq_federation_links", &[Kind::Exchange, Kind::Queue], ["starting", "running", "error", "paused"],
        "Federation links."),
];

#[rustfmt::skip]
const PER_LINK: &[Family<Status>] = &[
    ("menzil_link_up", |link| (link.state == State::Running).into(),
        "Links that are running."),
    ("menzil_link_forwarded_total", |link| link.forwarded,
        "Messages that the link's destination has confirmed."),
    ("menzil_link_dropped_total", |link| link.dropped,
        "Messages that the link has dropped: unroutable, looping, or too large for the other broker."),
    ("menzil_link_lag_messages", |link| link.lag().unwrap_or(link.pending),
        "Messages that wait in the link and, if that is known, in its source queue."),
    ("menzil_link_errors_total", |link| link.errors,
        "Failures of the link, including failed attempts to connect."),
];

#[rustfmt::skip]
const LAST_ERROR: &[Family<Status>] = &[
    ("menzil_link_last_error_timestamp_seconds", |link| link.last_error.as_ref().map_or(0, |(_, ms)| ms / 1000),
        "When the link last failed, or 0."),
];
