//! When the doctor's findings appear and disappear.

use std::time::Duration;

use serde_json::{Value, json};

use crate::fixture::{MILLISECOND, TestNode};

const EXAMINATION_INTERVAL: Duration = Duration::from_secs(5);

fn has_finding(report: &Value, kind: &str) -> bool {
    report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .any(|finding| finding["kind"] == kind)
}

fn reports(node: &TestNode, kind: &str) -> bool {
    has_finding(&node.api().get("doctor"), kind)
}

fn add_policy_with_missing_upstream(node: &TestNode) {
    let policy = json!({"pattern": "^orders$", "definition": {"federation-upstream": "missing"}});
    node.api().put("policies/%2F/federate", &policy);
}

#[test]
fn a_request_just_after_a_start_waits_for_the_first_examination() {
    let mut node = TestNode::started();
    add_policy_with_missing_upstream(&node);
    node.stop();
    node.hold_timers();
    node.start();

    let early = node.api().send("GET", "doctor", "");
    // Once a later request has its response, the server has also accepted the early one.
    node.api().get("whoami");
    node.release_timers();
    assert!(has_finding(&early.read(), "link_failing"));
}

#[test]
fn a_finding_appears_and_clears_with_the_next_examination() {
    let node = TestNode::started();
    add_policy_with_missing_upstream(&node);
    node.advance(EXAMINATION_INTERVAL.saturating_sub(MILLISECOND));
    assert!(!reports(&node, "link_failing"));
    node.advance(MILLISECOND);
    assert!(reports(&node, "link_failing"));

    node.api().delete("policies/%2F/federate");
    node.advance(EXAMINATION_INTERVAL);
    assert!(!reports(&node, "link_failing"));
}

#[test]
fn a_full_queue_is_reported_for_two_minutes_after_its_last_drop() {
    let node = TestNode::started();
    let queue = json!({"durable": true, "arguments": {"x-max-length-bytes": 5}});
    node.api().put("queues/%2F/orders", &queue);
    // Drops are reported once three examinations have seen some.
    for _ in 0..3 {
        assert!(!reports(&node, "queue_full"));
        for _ in 0..10 {
            node.api().publish("orders");
        }
        node.advance(EXAMINATION_INTERVAL);
    }
    for examination in 0..24 {
        assert!(reports(&node, "queue_full"), "examination {examination}");
        node.advance(EXAMINATION_INTERVAL);
    }
    assert!(!reports(&node, "queue_full"));
}

#[test]
fn an_idle_queue_keeps_its_samples_and_its_message_becomes_old() {
    let node = TestNode::started();
    node.api().declare_queue("orders");
    node.api().publish("orders");
    let newest_sample = || {
        let queue = node
            .api()
            .get("queues/%2F/orders?lengths_age=5&lengths_incr=5");
        queue["messages_details"]["samples"][0]["sample"].clone()
    };
    for _ in 0..4 {
        node.advance(EXAMINATION_INTERVAL);
    }
    assert_eq!(newest_sample(), 1);
    node.api().delete("reset");
    for _ in 0..4 {
        node.advance(EXAMINATION_INTERVAL);
    }
    assert_eq!(newest_sample(), 1);

    node.advance(Duration::from_mins(59));
    assert!(!reports(&node, "old_messages"));
    node.advance(Duration::from_mins(1));
    assert!(reports(&node, "old_messages"));
    node.advance(EXAMINATION_INTERVAL);
    assert!(reports(&node, "old_messages"));
}
