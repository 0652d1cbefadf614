//! Problems of a cluster: lost quorums, missing replicas, and nodes that differ from the others.
//!
//! Each `check_` function returns a finding if its problem exists. A *group* is the Raft
//! group of a virtual host or of the catalog.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. A
//! *finding* describes a problem and suggests a fix.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use menzil_node::driver::Node;

use super::finding::{Finding, Kind, ObjectType};
use super::report::{Audience, Report};
use super::words::{format_count, format_duration, quoted, shell_quote};
use crate::cluster_status::{
    self, ClusterStatus, GroupState, GroupStatus, NodeStatus, PartlyConfiguredLink, Reports,
};

const CLOCK_OFFSET_MS_MAX: u64 = 2000;
/// A node that leads all virtual hosts is reported only if there are at least this many.
const BALANCED_VHOSTS_MIN: usize = 3;
/// The fewest nodes, or zones, of which one can fail without the loss of a majority.
const FAILURE_DOMAINS_MIN: usize = 3;
const NAMES_MAX: usize = 3;
/// How long a problem must last. The first two examinations after a start can be closer together.
const PROBLEM_MS_MIN: u64 = 4000;

/// The kind and object of each problem in the last examination. A problem is reported only when two
/// consecutive examinations find it, which excludes brief elections and restarts.
#[derive(Default)]
pub(super) struct ClusterCheck {
    /// The uptime in milliseconds at which each problem was first found.
    problems: BTreeMap<(Kind, String), u64>,
}

impl ClusterCheck {
    pub(super) fn examine(&mut self, node: &Node, report: &mut Report) {
        let Some(cluster) = &node.cluster else { return };
        let local_report = cluster_status::Report::from_node(node);
        let reports = Reports::from([(cluster.local_id(), local_report.into())]);
        let now_ms = node.clock.uptime_ms();
        let previous_problems = std::mem::take(&mut self.problems);
        for finding in findings(&ClusterStatus::build(node, cluster, &reports)) {
            let key = (finding.kind, finding.object.clone());
            // The `alarms` module reports this node's own alarms in more detail.
            let is_local_alarm =
                finding.kind == Kind::Alarm && finding.object == menzil_base::host::node_name();
            let found_ms = previous_problems.get(&key).copied().unwrap_or(now_ms);
            if found_ms + PROBLEM_MS_MIN <= now_ms && !is_local_alarm {
                if finding.kind == Kind::NoQuorum {
                    // A lost quorum affects every client, so users without the `monitoring` tag see
                    // it too.
                    report.add(Audience::OtherUsers, finding.clone());
                }
                report.add(Audience::MonitoringUsers, finding);
            }
            self.problems.insert(key, found_ms);
        }
        for link in cluster_status::partly_configured_links(node, cluster) {
            report.add(Audience::MonitoringUsers, partial_link_finding(&link));
        }
    }
}

/// Returns the findings, the most severe first. There is at most one of a kind for each node.
pub(crate) fn findings(status: &ClusterStatus) -> Vec<Finding> {
    let nodes = || status.nodes.iter();
    let mut findings = Vec::from_iter(check_no_quorum(status).or_else(|| check_no_leader(status)));
    findings.extend(nodes().filter_map(|node| check_stalled(status, node)));
    findings.extend(nodes().filter_map(check_node_down));
    findings.extend(nodes().filter_map(check_node_alarm));
    findings.extend(nodes().filter_map(check_needs_space));
    findings.extend(check_quorum_critical(status));
    findings.extend(check_under_replicated(status));
    findings.extend(nodes().filter_map(check_waiting_removal));
    findings.extend(nodes().filter_map(|node| check_lagging(status, node)));
    findings.extend(nodes().filter_map(|node| check_clock_skew(status, node)));
    findings.extend(check_few_voters(status));
    findings.extend(check_zone_majority(status));
    findings.extend(check_mixed_versions(status));
    findings.extend(nodes().find_map(|node| check_unbalanced(status, node)));
    findings
}

fn cluster_finding(kind: Kind, object: &str, text: String, fix: &str) -> Finding {
    Finding {
        object_type: ObjectType::Cluster,
        ..Finding::new(kind, object, text, fix.to_owned())
    }
}

fn check_no_quorum(status: &ClusterStatus) -> Option<Finding> {
    let reason = status.unavailable.as_ref()?;
    let text = format!("Node {} cannot serve clients ({reason}).", status.node);
    let fix = if status.has_majority() {
        "Connect clients to another node. If this lasts, check this node's log, and that the \
         cluster port is open in both directions."
    } else {
        "Start the stopped nodes or repair the network, until more than half of the nodes reach \
         each other. If most nodes are lost for good, see `menzil cluster recover --help`."
    };
    Some(cluster_finding(Kind::NoQuorum, &status.node, text, fix).serious_if(true))
}

fn check_no_leader(status: &ClusterStatus) -> Option<Finding> {
    let names = names_in_state(status, GroupState::NoLeader)?;
    let text = format!("There is no leader for {names}, so clients are refused there.");
    let fix = "A leader needs more than half of the replicas. Start the nodes that \
               `menzil ctl cluster_status` lists as offline. If they are lost for good, \
               `menzil ctl recover_vhost VHOST` shows what a forced recovery would lose.";
    Some(cluster_finding(Kind::NoLeader, "cluster", text, fix).serious_if(true))
}

fn check_stalled(status: &ClusterStatus, node: &NodeStatus) -> Option<Finding> {
    let name = &node.name;
    let groups: Vec<_> = status
        .groups()
        .filter(|group| group.is_stalled && group.is_led_by(name))
        .collect();
    if groups.is_empty() {
        return None;
    }
    let text = format!(
        "Node {name} leads {} but cannot commit, so clients are refused there.",
        group_names(&groups)
    );
    let fix = "A commit needs more than half of the replicas. Start the nodes that are down, \
               and add disk space on those that have a disk alarm.";
    Some(cluster_finding(Kind::NoLeader, name, text, fix).serious_if(true))
}

fn check_node_down(node: &NodeStatus) -> Option<Finding> {
    let name = &node.name;
    if node.running {
        return None;
    }
    let text = format!("Node {name} is down or unreachable.");
    let fix = format!(
        "Start it, or check the network path to {}. If it is lost for good, add a new node and \
         run `menzil ctl forget_cluster_node {}`.",
        node.address,
        shell_quote(name)
    );
    Some(cluster_finding(Kind::NodeDown, name, text, &fix))
}

fn check_node_alarm(node: &NodeStatus) -> Option<Finding> {
    let name = &node.name;
    let resources = node.alarms.join(" and a ");
    if resources.is_empty() {
        return None;
    }
    let effect = match node.leaders {
        0 => "so it leads no virtual host".to_owned(),
        led => format!(
            "and blocks the publishers of {} that it still leads",
            format_count(led as u64, "virtual host")
        ),
    };
    let text = format!("Node {name} has a {resources} alarm, {effect}.");
    let fix = "Give it more of what it lacks, or correct its limit. `menzil doctor` on that \
               node shows the figures. Leaders do not move back until you run \
               `menzil ctl rebalance`.";
    Some(cluster_finding(Kind::Alarm, name, text, fix))
}

fn check_needs_space(node: &NodeStatus) -> Option<Finding> {
    let name = &node.name;
    let megabytes = node.disk_bytes_needed.div_ceil(1_000_000);
    if megabytes == 0 {
        return None;
    }
    let text =
        format!("Node {name} cannot catch up, because its disk is too small for the backlog.");
    let fix = format!(
        "Add at least {megabytes} MB to its disk, or let consumers reduce the backlog. It then \
         catches up by itself, once the other replicas are online."
    );
    Some(cluster_finding(Kind::LaggingFollower, name, text, &fix))
}

fn check_quorum_critical(status: &ClusterStatus) -> Option<Finding> {
    let names = names_in_state(status, GroupState::QuorumCritical)?;
    let text = format!("A replica is offline, and one more failure would stop {names}.");
    let fix = "Bring the offline replicas back. Until then, stop no node on which \
               `menzil ctl check_if_node_is_quorum_critical` fails.";
    Some(cluster_finding(Kind::QuorumCritical, "cluster", text, fix))
}

fn check_under_replicated(status: &ClusterStatus) -> Option<Finding> {
    let names = names_in_state(status, GroupState::UnderReplicated)?;
    let text = format!("There are fewer current replicas than intended of {names}.");
    let fix = "Start the nodes that are down. A new replica votes as soon as it has caught up.";
    Some(cluster_finding(Kind::UnderReplicated, "cluster", text, fix))
}

fn check_waiting_removal(node: &NodeStatus) -> Option<Finding> {
    if node.state != "leaving" || !node.running || node.leaders == 0 {
        return None;
    }
    let name = &node.name;
    let text = format!(
        "Node {name} is being removed, but still leads {}.",
        format_count(node.leaders as u64, "virtual host")
    );
    let fix = format!(
        "Run `menzil ctl forget_cluster_node {}` again, which says what the removal waits for.",
        shell_quote(name)
    );
    Some(cluster_finding(Kind::UnderReplicated, name, text, &fix))
}

fn check_lagging(status: &ClusterStatus, node: &NodeStatus) -> Option<Finding> {
    let behind: Vec<_> = status
        .groups()
        .filter(|group| group.is_behind_on(&node.name))
        .collect();
    let has_other_finding = !node.running || node.disk_bytes_needed > 0;
    if has_other_finding || behind.is_empty() {
        return None;
    }
    let name = &node.name;
    let groups = group_names(&behind);
    let text = format!("Node {name} is running, but is behind the leader of {groups}.");
    let fix = "After a restart, wait for it to catch up. Otherwise check its disk, its alarms, \
               and the network between it and the leader.";
    Some(cluster_finding(Kind::LaggingFollower, name, text, fix))
}

fn check_clock_skew(status: &ClusterStatus, node: &NodeStatus) -> Option<Finding> {
    let offset_ms = node.clock_offset_ms?;
    if offset_ms.unsigned_abs() < CLOCK_OFFSET_MS_MAX {
        return None;
    }
    let text = format!(
        "The clock of {} is {} {} that of {}, so expiry times and delays can shift at a failover.",
        node.name,
        format_duration(offset_ms.unsigned_abs() / 1000),
        if offset_ms > 0 { "ahead of" } else { "behind" },
        status.node
    );
    let fix = "Synchronise the clocks of all nodes, for example with NTP.";
    Some(cluster_finding(Kind::ClockSkew, &node.name, text, fix))
}

fn check_few_voters(status: &ClusterStatus) -> Option<Finding> {
    // A node that is being removed gives up its votes first.
    let members = status.nodes.iter().filter(|node| node.state != "leaving");
    let (kind, text, nodes) = match members.count() {
        1 => (
            Kind::OneVoter,
            "one node, so a confirm means one copy",
            "two nodes",
        ),
        2 => (
            Kind::TwoVoters,
            "two nodes, and stops if either of them fails",
            "a third node",
        ),
        _ => return None,
    };
    let fix = format!("Add {nodes}. `menzil cluster token` prints a token for one node.");
    Some(cluster_finding(
        kind,
        "cluster",
        format!("The cluster has {text}."),
        &fix,
    ))
}

fn check_zone_majority(status: &ClusterStatus) -> Option<Finding> {
    let zones: BTreeSet<_> = status
        .nodes
        .iter()
        .filter_map(|node| node.zone.as_deref())
        .collect();
    let sentences: Vec<_> = zones
        .iter()
        .filter_map(|zone| describe_zone_loss(status, zone))
        .collect();
    if sentences.is_empty() {
        return None;
    }
    let fix = if zones.len() < FAILURE_DOMAINS_MIN {
        "Run nodes in at least three zones, and set cluster_zone on each. Then run \
         `menzil ctl rebalance`."
    } else {
        "Run `menzil ctl rebalance` while every zone has a node in service. It moves replicas to \
         distinct zones."
    };
    Some(cluster_finding(
        Kind::ZoneMajority,
        "cluster",
        sentences.join(" "),
        fix,
    ))
}

/// Names the groups that have no majority without `zone`. Groups that are too small to survive any
/// failure have their own findings.
fn describe_zone_loss(status: &ClusterStatus, zone: &str) -> Option<String> {
    let nodes: BTreeSet<_> = status
        .nodes
        .iter()
        .filter(|node| node.zone.as_deref() == Some(zone))
        .map(|node| &node.name)
        .collect();
    let needs_zone = |group: &&GroupStatus| {
        let voters = &group.members;
        let lost = voters.iter().filter(|name| nodes.contains(name)).count();
        voters.len() >= FAILURE_DOMAINS_MIN && 2 * lost >= voters.len()
    };
    let groups: Vec<_> = status.groups().filter(needs_zone).collect();
    if groups.is_empty() {
        return None;
    }
    Some(format!(
        "The loss of zone {} would leave {} without a majority of replicas.",
        quoted(zone),
        group_names(&groups)
    ))
}

fn check_mixed_versions(status: &ClusterStatus) -> Option<Finding> {
    let versions: BTreeSet<_> = status
        .nodes
        .iter()
        .filter(|node| node.running)
        .filter_map(|node| node.version.as_deref())
        .collect();
    if versions.len() <= 1 {
        return None;
    }
    let versions = Vec::from_iter(versions).join(", ");
    let text = format!("The nodes run different versions: {versions}.");
    let fix = "Finish the rolling upgrade. `menzil ctl cluster_status` shows each node's version.";
    Some(cluster_finding(Kind::MixedVersions, "cluster", text, fix))
}

fn check_unbalanced(status: &ClusterStatus, node: &NodeStatus) -> Option<Finding> {
    let could_lead = |other: &NodeStatus| {
        other.name != node.name && other.running && !other.being_drained && other.replicas > 0
    };
    let leads_all = node.leaders >= BALANCED_VHOSTS_MIN && node.leaders == status.vhosts.len();
    if !leads_all || !status.nodes.iter().any(could_lead) {
        return None;
    }
    let vhosts = format_count(node.leaders as u64, "virtual host");
    let text = format!("Node {} leads all {vhosts}.", node.name);
    let fix = "Run `menzil ctl rebalance` at a quiet time. When a leader moves, its AMQP 1.0, \
               STOMP, stream and Redis clients have to reconnect. If cluster_keep_connections \
               is off or a node runs 0.2.0, all clients do, and exclusive and transient queues \
               and transient messages are lost.";
    Some(cluster_finding(
        Kind::UnbalancedLeaders,
        &node.name,
        text,
        fix,
    ))
}

/// Describes a shovel or other link that is in the settings of only some nodes.
fn partial_link_finding(link: &PartlyConfiguredLink) -> Finding {
    let [vhost, _, name] = &link.key;
    let lacking = link.voters_without_link.join(" and ");
    let effect = match &link.leader_without_link {
        Some(leader) => format!("does not run, because {leader} leads"),
        None => "stops when one of those nodes leads".to_owned(),
    };
    let text = format!(
        "Link {} is in the settings of {}, but not of {lacking}. It {effect} vhost {}.",
        quoted(name),
        menzil_base::host::node_name(),
        quoted(vhost)
    );
    let fix = "Add the link to the settings of every node, and restart them one at a time. Its \
               messages wait at the source.";
    Finding::new(Kind::LinkFailing, name, text, fix.to_owned())
}

/// Lists the groups in `state`, if there are any. Stalled groups have their own finding.
fn names_in_state(status: &ClusterStatus, state: GroupState) -> Option<String> {
    let groups: Vec<_> = status
        .groups()
        .filter(|group| group.state == state && !group.is_stalled)
        .collect();
    (!groups.is_empty()).then(|| group_names(&groups))
}

/// Lists groups, as in `the catalog, vhost '/', vhost 'a' and 12 more virtual hosts`.
pub(crate) fn group_names(groups: &[&GroupStatus]) -> String {
    let name = |group: &&GroupStatus| match &group.name {
        Some(name) => format!("vhost {}", quoted(name)),
        None => "the catalog".to_owned(),
    };
    let mut names: Vec<_> = groups.iter().take(NAMES_MAX).map(name).collect();
    let more = groups.len() - names.len();
    if more > 0 {
        names.push(format_count(more as u64, "more virtual host"));
    }
    match names.pop() {
        None => "some virtual hosts".to_owned(),
        Some(last) if names.is_empty() => last,
        Some(last) => format!("{} and {last}", names.join(", ")),
    }
}
