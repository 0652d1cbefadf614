//! The expiry of MQTT sessions, in each order with connects, starts and stops.

use std::time::Duration;

use crate::fixture::{MILLISECOND, MqttClient, SECOND, TestNode};

const EXPIRY: Duration = Duration::from_mins(1);
const KEEP_ALIVE_TIMEOUT: u8 = 0x8D;

fn node_with_offline_session() -> TestNode {
    let node = TestNode::started();
    MqttClient::connect(&node, EXPIRY).disconnect();
    node
}

/// The session became due while the node was stopped, and its timer has not run yet.
fn node_with_overdue_session() -> TestNode {
    let mut node = node_with_offline_session();
    node.stop();
    node.advance(EXPIRY);
    node.hold_timers();
    node.start();
    assert!(has_session(&node));
    node
}

fn has_session(node: &TestNode) -> bool {
    !node
        .api()
        .get("mqtt/sessions")
        .as_array()
        .unwrap()
        .is_empty()
}

#[track_caller]
fn assert_expires_after(node: &TestNode, time: Duration) {
    node.advance(time.saturating_sub(MILLISECOND));
    assert!(has_session(node), "the session expired early");
    node.advance(MILLISECOND);
    assert!(!has_session(node), "the session did not expire");
}

#[test]
fn a_session_expires_by_the_time_of_its_own_node() {
    let first = node_with_offline_session();
    let second = node_with_offline_session();
    assert_expires_after(&first, EXPIRY);
    assert_expires_after(&second, EXPIRY);
}

#[test]
fn a_reconnect_restarts_the_interval() {
    let node = node_with_offline_session();
    node.advance(EXPIRY / 2);
    let client = MqttClient::connect(&node, EXPIRY);
    assert!(client.session_present);
    node.advance(2 * EXPIRY);
    client.disconnect();
    assert_expires_after(&node, EXPIRY);
}

#[test]
fn the_interval_of_a_silent_client_begins_at_its_keep_alive_timeout() {
    let node = TestNode::started();
    let client = MqttClient::connect(&node, EXPIRY);
    node.advance(MqttClient::KEEP_ALIVE * 3 / 2 + SECOND);
    assert_eq!(client.disconnect_reason(), KEEP_ALIVE_TIMEOUT);
    assert_expires_after(&node, EXPIRY);
}

#[test]
fn a_restart_keeps_the_deadline() {
    let mut node = node_with_offline_session();
    node.advance(EXPIRY / 4);
    node.stop();
    node.advance(EXPIRY / 4);
    node.start();
    assert_expires_after(&node, EXPIRY / 2);
}

#[test]
fn a_connect_before_the_timer_does_not_resume_an_overdue_session() {
    let node = node_with_overdue_session();
    assert!(!MqttClient::connect(&node, EXPIRY).session_present);
}

#[test]
fn a_stop_before_the_timer_does_not_revive_an_overdue_session() {
    let mut node = node_with_overdue_session();
    node.stop();
    node.release_timers();
    node.start();
    assert!(!has_session(&node));
}

#[test]
fn a_timer_during_a_stop_does_not_revive_an_overdue_session() {
    let mut node = node_with_overdue_session();
    // These are the steps of a stop that precede the end of the timer's task.
    node.state().interrupt_clients();
    node.state().maintenance.begin_stop();
    node.release_timers();
    node.stop();
    node.start();
    assert!(!has_session(&node));
}
