//! Rights that are revoked before a periodic review runs.

use serde_json::json;

use crate::fixture::{SECOND, TestNode, wait_until};

const EVERYTHING: &str = ".*";
const NOTHING: &str = "^$";

/// A node with the queue `orders`, and the user `operator` who may read it.
fn node_with_operator() -> TestNode {
    let node = TestNode::started();
    let user = json!({"password": "operator", "tags": "monitoring,policymaker"});
    node.api().put("users/operator", &user);
    node.api().declare_queue("orders");
    allow_reading(&node, EVERYTHING);
    node
}

fn allow_reading(node: &TestNode, pattern: &str) {
    let permissions = json!({"configure": EVERYTHING, "write": EVERYTHING, "read": pattern});
    node.api().put("permissions/%2F/operator", &permissions);
}

fn node_with_trace() -> TestNode {
    let node = node_with_operator();
    let trace = json!({"kind": "queue", "name": "orders"});
    node.api_as("operator").post("message-traces/%2F", &trace);
    assert!(traces_a_publish(&node));
    node
}

fn traces_a_publish(node: &TestNode) -> bool {
    let traced = || {
        node.api().get("message-traces/%2F")["vhosts"][0]["traces"][0]["traced"]
            .as_u64()
            .unwrap()
    };
    let before = traced();
    node.api().publish("orders");
    traced() > before
}

#[test]
fn a_trace_stops_recording_before_the_review() {
    let node = node_with_trace();
    node.hold_timers();
    allow_reading(&node, NOTHING);
    assert!(!traces_a_publish(&node));
}

#[test]
fn a_trace_stays_stopped_if_the_right_returns_before_the_review() {
    let mut node = node_with_trace();
    allow_reading(&node, NOTHING);
    allow_reading(&node, EVERYTHING);
    node.advance(SECOND);
    assert!(!traces_a_publish(&node));
    node.stop();
    node.start();
    assert!(!traces_a_publish(&node));
}

#[test]
fn a_revoked_trace_stays_stopped_after_a_restart_before_the_review() {
    let mut node = node_with_trace();
    node.hold_timers();
    allow_reading(&node, NOTHING);
    node.stop();
    node.start();
    assert!(!traces_a_publish(&node));
    node.release_timers();
    node.advance(SECOND);
    assert!(!traces_a_publish(&node));
}

#[test]
fn an_ended_trace_stays_ended_after_an_update_of_its_virtual_host() {
    let node = node_with_trace();
    node.hold_timers();
    for pattern in [NOTHING, EVERYTHING] {
        allow_reading(&node, pattern);
        node.api()
            .put("vhosts/%2F", &json!({"description": pattern}));
        assert!(!traces_a_publish(&node));
    }
}

#[test]
fn a_stop_stores_the_end_of_a_trace_whose_right_has_returned() {
    let mut node = node_with_trace();
    node.hold_timers();
    allow_reading(&node, NOTHING);
    allow_reading(&node, EVERYTHING);
    node.stop();
    node.start();
    assert!(!traces_a_publish(&node));
}

#[test]
fn a_shovel_is_suspended_and_resumed_while_the_timers_are_held() {
    let node = node_with_operator();
    let api = node.api();
    api.declare_queue("copies");
    let shovel = json!({"value": {
        "src-uri": "amqp://",
        "src-queue": "orders",
        "dest-uri": "amqp://",
        "dest-queue": "copies",
    }});
    node.api_as("operator")
        .put("parameters/shovel/%2F/copy", &shovel);
    api.publish("orders");
    wait_until("the shovel runs", || api.queue_length("orders") == 0);

    node.hold_timers();
    allow_reading(&node, NOTHING);
    api.publish("orders");
    wait_until("the shovel has left", || {
        api.get("queues/%2F/orders")["consumers"] == 0
    });
    assert_eq!(api.queue_length("orders"), 1);
    assert_eq!(api.queue_length("copies"), 1);

    allow_reading(&node, EVERYTHING);
    wait_until("the shovel resumes", || api.queue_length("copies") == 2);
}
