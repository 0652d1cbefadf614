//! Timers in a cluster. Elections and replication run in real time.

use std::time::Duration;

use serde_json::json;

use crate::fixture::{SECOND, TestNode, wait_until};

/// Members compare their clocks, so they advance in small steps.
const STEP: Duration = Duration::from_millis(100);

fn three_voters() -> [TestNode; 3] {
    let mut nodes = [TestNode::new(), TestNode::new(), TestNode::new()];
    let [first, second, third] = &mut nodes;
    first.found_cluster();
    second.join(first);
    third.join(first);
    wait_until("every group has three voters", || {
        advance_all(&nodes, STEP);
        let status = nodes[0].api().get("cluster");
        [&status["catalog"], &status["vhosts"][0]]
            .iter()
            .all(|group| group["members"].as_array().unwrap().len() == 3)
    });
    nodes
}

fn advance_all(nodes: &[TestNode], time: Duration) {
    for _ in 0..time.as_millis() / STEP.as_millis() {
        for node in nodes {
            node.advance(STEP);
        }
    }
}

#[test]
fn a_message_keeps_its_deadline_when_its_leader_restarts() {
    let mut nodes = three_voters();
    let api = nodes[1].api();
    let queue = json!({"durable": true, "arguments": {"x-message-ttl": 3000}});
    api.put("queues/%2F/orders", &queue);
    api.publish("orders");
    advance_all(&nodes, SECOND);
    // This entry gives the followers the leader's time.
    api.declare_queue("other");

    let leader = nodes
        .iter_mut()
        .find(|node| node.state().shards.get(b"/").is_some())
        .unwrap();
    leader.stop();
    leader.start();
    assert_eq!(api.queue_length("orders"), 1);
    advance_all(&nodes, SECOND);
    assert_eq!(api.queue_length("orders"), 1);
    advance_all(&nodes, SECOND + STEP);
    assert_eq!(api.queue_length("orders"), 0);
}
