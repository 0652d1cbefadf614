//! Metrics of a cluster member. Only the per-object metrics have a series for each virtual host.
//!
//! Each virtual host is replicated by one Raft group, and so is the catalog of users and
//! permissions. A move hands a virtual host to a new leader, and a relay forwards the connection of
//! a client to the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_cluster::Counters;
use menzil_node::cluster::state::Relays;
use menzil_node::driver::Node;
use menzil_node::driver::move_state::MoveCounters;

use super::page::{Family, Labels, MetricsWriter, UNLABELLED, ratio};
use crate::cluster_status::{ClusterStatus, GroupState, GroupStatus, Report, Reports};

const METRIC_GROUPS: &[&str] = &["menzil_cluster"];

pub(super) fn write(writer: &mut MetricsWriter<'_>, node: &Node) {
    if !writer.scope.includes_any_group(METRIC_GROUPS) {
        return;
    }
    let Some(cluster) = &node.cluster else {
        return;
    };
    // Only this node's report is used, so that a scrape does not wait for other nodes.
    let reports = Reports::from([(
        cluster.local_id(),
        Arc::new(Report::with_lags(node, cluster)),
    )]);
    let status = ClusterStatus::build(node, cluster, &reports);
    let counters = cluster.engine().counters();
    let uncommitted = cluster.engine().uncommitted_gauge();
    writer
        .begin_group(METRIC_GROUPS)
        .write_scalars(GAUGES, &status);
    writer.write_scalars(COUNTERS, &counters);
    writer.write_scalar(
        "menzil_cluster_uncommitted_bytes",
        uncommitted.bytes(),
        "Data of the groups that this node leads that a majority does not have on disk yet.",
    );
    let moves = *node.moves.counters.lock();
    writer.write_scalars(MOVES, &moves);
    writer.write_scalars(RELAYS, &*cluster.relays);
    write_transient_losses(writer, node, moves.transient_losses);
    write_peers(writer, &status);
}

fn write_transient_losses(writer: &mut MetricsWriter<'_>, node: &Node, total: u64) {
    writer.begin_family(
        "menzil_cluster_transient_losses_total",
        "Times that this node took over a virtual host whose transient messages may have been lost.",
    );
    if !writer.scope.is_per_object() {
        writer.write_sample(UNLABELLED, total);
        return;
    }
    let losses = node.moves.transient_losses.lock().clone();
    for name in node.vhost_names() {
        if writer.scope.includes_vhost(&name) {
            let count = losses.get(&name).copied().unwrap_or(0);
            writer.write_sample(&Labels::new("vhost", name.as_bytes()), count);
        }
    }
}

fn write_peers(writer: &mut MetricsWriter<'_>, status: &ClusterStatus) {
    let peers: Vec<_> = status
        .nodes
        .iter()
        .filter(|peer| peer.name != status.node)
        .map(|peer| (Labels::new("peer", &peer.name), peer))
        .collect();
    writer.begin_family(
        "menzil_cluster_peer_reachable",
        "1 if this node has heard from the peer in the last second.",
    );
    for (labels, peer) in &peers {
        writer.write_sample(labels, u8::from(peer.running));
    }
    writer.begin_family(
        "menzil_cluster_peer_lag_entries",
        "The most committed entries that the peer lacks in a group that this node leads.",
    );
    for (labels, peer) in &peers {
        writer.write_sample(labels, peer.lag_entries);
    }
    writer.begin_family(
        "menzil_cluster_peer_replicas_behind",
        "Groups that this node leads in which the peer votes, and is offline or catching up.",
    );
    for (labels, peer) in &peers {
        let is_behind =
            |group: &GroupStatus| group.is_led_by(&status.node) && group.is_behind_on(&peer.name);
        writer.write_sample(labels, count_groups(status, &is_behind));
    }
    writer.begin_family(
        "menzil_cluster_peer_clock_offset_seconds",
        "A reachable peer's clock minus this node's.",
    );
    for (labels, peer) in &peers {
        if let Some(offset_ms) = peer.clock_offset_ms {
            let seconds = ratio(offset_ms.unsigned_abs(), 1000);
            writer.write_sample(labels, if offset_ms < 0 { -seconds } else { seconds });
        }
    }
}

/// Counts the Raft groups that satisfy `condition`.
fn count_groups(status: &ClusterStatus, condition: &dyn Fn(&GroupStatus) -> bool) -> u64 {
    status.groups().filter(|group| condition(group)).count() as u64
}

#[rustfmt::skip]
const GAUGES: &[Family<ClusterStatus>] = &[
    ("menzil_cluster_nodes", |status| status.nodes.len() as u64,
        "Members of the cluster."),
    ("menzil_cluster_nodes_reachable",
        |status| status.nodes.iter().filter(|node| node.running).count() as u64,
        "Members that this node has heard from in the last second, including itself."),
    ("menzil_cluster_has_quorum", |status| status.unavailable.is_none().into(),
        "1 if this node has a quorum and the current catalog."),
    ("menzil_cluster_groups", |status| status.groups().count() as u64,
        "Replication groups: one for each virtual host, and one for the catalog."),
    ("menzil_cluster_groups_led", |status| count_groups(status, &|group| group.is_led_by(&status.node)),
        "Groups that this node leads."),
    ("menzil_cluster_groups_without_leader", |status| count_groups(status, &|group| group.leader.is_none()),
        "Groups of which this node reaches no leader."),
    ("menzil_cluster_groups_under_replicated",
        |status| count_groups(status, &|group| group.leader.is_some() && group.state != GroupState::Healthy),
        "Groups with a leader in which a replica is offline or still to be added."),
    ("menzil_cluster_groups_quorum_critical",
        |status| count_groups(status, &|group| group.state == GroupState::QuorumCritical),
        "Under-replicated groups that would stop if one more replica failed."),
];

#[rustfmt::skip]
const COUNTERS: &[Family<Counters>] = &[
    ("menzil_cluster_elections_total", |counters| counters.elections,
        "Elections in which this node was a candidate."),
    ("menzil_cluster_leader_changes_total", |counters| counters.promotions,
        "Times that this node became the leader of a group."),
    ("menzil_cluster_snapshots_sent_total", |counters| counters.snapshots_sent,
        "Snapshots sent to replicas that could not catch up from the log."),
    ("menzil_cluster_snapshots_installed_total", |counters| counters.snapshots_installed,
        "Snapshots received and installed."),
];

#[rustfmt::skip]
const MOVES: &[Family<MoveCounters>] = &[
    ("menzil_cluster_moves_total", |counters| counters.moves,
        "Virtual hosts that this node handed over with their connections and transient messages."),
    ("menzil_cluster_move_failures_total", |counters| counters.failures,
        "Planned changes of leader that were cancelled, or made without the transient messages."),
    ("menzil_cluster_moved_connections_total", |counters| counters.connections,
        "Connections that this node handed over."),
    ("menzil_cluster_moved_bytes_total", |counters| counters.bytes,
        "Transient messages and client state that this node handed over."),
];

#[rustfmt::skip]
const RELAYS: &[Family<Relays>] = &[
    ("menzil_cluster_connections_waiting", |relays| relays.waiting.load(Ordering::Relaxed),
        "Clients of this node that wait for the next leader of their virtual host."),
    ("menzil_cluster_connections_resumed_total", |relays| relays.resumed.load(Ordering::Relaxed),
        "Times that a client of this node continued after a leader change."),
    ("menzil_cluster_connections_not_resumed_total", |relays| relays.not_resumed.load(Ordering::Relaxed),
        "Forwarded AMQP 0-9-1 and MQTT clients that this node closed because no leader resumed them."),
    ("menzil_cluster_relay_bytes", |relays| relays.bytes.load(Ordering::Relaxed),
        "Memory for forwarded clients: uncommitted input, and output that is incomplete or unread."),
];
