//! When a shovel connects again after a failure.

use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use serde_json::json;

use crate::fixture::{MILLISECOND, SECOND, TestNode, wait_until};

const SHOVEL: &str = "parameters/shovel/%2F/forward";

/// A destination that closes every connection at once.
struct FailingBroker {
    uri: String,
    attempts: Receiver<()>,
}

impl FailingBroker {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = format!("amqp://guest:guest@{}", listener.local_addr().unwrap());
        let (sender, attempts) = mpsc::channel();
        // An attempt is counted before its socket closes, and so before the shovel sees it fail.
        thread::spawn(move || listener.incoming().try_for_each(|_socket| sender.send(())));
        Self { uri, attempts }
    }

    fn new_attempts(&self) -> usize {
        self.attempts.try_iter().count()
    }
}

fn node_with_shovel(destination_uri: &str, reconnect_delay_seconds: u32) -> TestNode {
    let node = TestNode::started();
    node.api().declare_queue("orders");
    let shovel = json!({"value": {
        "src-uri": "amqp://",
        "src-queue": "orders",
        "dest-uri": destination_uri,
        "dest-queue": "orders",
        "reconnect-delay": reconnect_delay_seconds,
    }});
    node.api().put(SHOVEL, &shovel);
    node.settle();
    node
}

#[test]
fn pauses_double_up_to_the_reconnect_delay() {
    let broker = FailingBroker::start();
    let node = node_with_shovel(&broker.uri, 1);
    assert_eq!(broker.new_attempts(), 1);
    for pause_ms in [100, 200, 400, 800, 1000, 1000] {
        // Jitter shortens a pause by up to a quarter.
        let early_ms = pause_ms * 3 / 4 - 1;
        node.advance(early_ms * MILLISECOND);
        assert_eq!(broker.new_attempts(), 0, "after {early_ms} ms");
        node.advance((pause_ms - early_ms) * MILLISECOND);
        assert_eq!(broker.new_attempts(), 1, "after {pause_ms} ms");
    }
}

#[test]
fn a_reconnect_delay_of_zero_disables_retries() {
    let broker = FailingBroker::start();
    let node = node_with_shovel(&broker.uri, 0);
    node.advance(3600 * SECOND);
    assert_eq!(broker.new_attempts(), 1);
}

#[test]
fn a_deletion_cancels_an_overdue_retry() {
    let broker = FailingBroker::start();
    let node = node_with_shovel(&broker.uri, 1);
    assert_eq!(broker.new_attempts(), 1);
    node.hold_timers();
    node.advance(SECOND);
    node.api().delete(SHOVEL);
    node.release_timers();
    assert_eq!(broker.new_attempts(), 0);
}

#[test]
fn a_message_waits_at_the_source_until_the_retry_after_an_outage() {
    let mut destination = TestNode::started();
    let source = node_with_shovel(&destination.amqp_uri(), 1);
    let api = source.api();
    let is_running = || api.get("shovels")[0]["state"] == "running";
    wait_until("the shovel runs", is_running);
    destination.stop();
    wait_until("the shovel has failed", || !is_running());
    api.publish("orders");

    destination.start();
    assert_eq!(destination.api().queue_length("orders"), 0);
    assert_eq!(api.queue_length("orders"), 1);
    source.advance(100 * MILLISECOND);
    wait_until("the message has moved", || api.queue_length("orders") == 0);
    assert_eq!(destination.api().queue_length("orders"), 1);
}
