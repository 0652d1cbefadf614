//! The findings that are hard to provoke in a real cluster. `cases-cluster_status` has the others.

use super::*;

fn healthy(vhosts: usize) -> ClusterStatus {
    let names = ["a", "b", "c"].map(str::to_owned);
    let group = |name| GroupStatus {
        name,
        leader: Some("a".to_owned()),
        members: names.to_vec(),
        online: names.to_vec(),
        ..GroupStatus::default()
    };
    let node = |name: &String| NodeStatus {
        name: name.clone(),
        running: true,
        version: Some("1.0.0".to_owned()),
        clock_offset_ms: Some(0),
        leaders: if name == "a" { vhosts } else { 0 },
        replicas: vhosts,
        ..NodeStatus::default()
    };
    let mut status = ClusterStatus::default();
    status.node.push('a');
    status.nodes = names.iter().map(node).collect();
    status.catalog = group(None);
    status.vhosts = (0..vhosts)
        .map(|at| group(Some(format!("v{at}"))))
        .collect();
    status
}

fn texts(status: &ClusterStatus) -> Vec<String> {
    findings(status)
        .into_iter()
        .map(|finding| finding.text)
        .collect()
}

#[test]
fn clocks_and_versions_that_differ_are_reported() {
    let mut status = healthy(2);
    status.nodes[1].clock_offset_ms = Some(1999);
    assert!(texts(&status).is_empty());
    status.nodes[1].clock_offset_ms = Some(-30_000);
    status.nodes[2].version = Some("1.1.0".to_owned());
    let texts = texts(&status);
    assert!(texts[0].starts_with("The clock of b is 30 s behind that of a"));
    assert_eq!(
        texts[1..],
        ["The nodes run different versions: 1.0.0, 1.1.0."]
    );
}

#[test]
fn one_leader_of_all_is_reported_unless_the_others_are_drained() {
    let mut status = healthy(3);
    assert_eq!(texts(&status), ["Node a leads all 3 virtual hosts."]);
    status.nodes[1].being_drained = true;
    status.nodes[2].being_drained = true;
    assert!(texts(&status).is_empty());
}

#[test]
fn a_follower_that_is_behind_in_many_groups_is_one_finding() {
    let mut status = healthy(1000);
    status.nodes[0].leaders = 500;
    for vhost in &mut status.vhosts {
        vhost.online.pop();
    }
    let expected = "Node c is running, but is behind the leader of vhost 'v0', vhost 'v1', \
                    vhost 'v2' and 997 more virtual hosts.";
    assert_eq!(texts(&status), [expected]);
}

#[test]
fn a_removal_that_waits_is_reported_with_the_votes_that_remain() {
    let mut status = healthy(1);
    status.nodes[0].state = "leaving";
    status.nodes[0].leaders = 1;
    let expected = [
        "Node a is being removed, but still leads 1 virtual host.",
        "The cluster has two nodes, and stops if either of them fails.",
    ];
    assert_eq!(texts(&status), expected);
}

#[test]
fn fewer_than_three_nodes_are_reported() {
    for (nodes, kind) in [(1, Kind::OneVoter), (2, Kind::TwoVoters)] {
        let mut status = healthy(0);
        status.nodes.truncate(nodes);
        let kinds: Vec<_> = findings(&status)
            .iter()
            .map(|finding| finding.kind)
            .collect();
        assert_eq!(kinds, [kind]);
    }
}
