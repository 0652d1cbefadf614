//! The window, alarms, expiry and the ways in which a publisher stops.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use menzil_client::{Confirmation, ErrorKind, Failure, Message, Publisher, PublisherOptions};
use serde_json::json;

use super::wire::{Listener, ack, frame};
use super::{
    assert_stored, attempts, connect, errors, expect_events, finish, message, open, patient, send,
    send_all, with_topology,
};
use crate::harness::{Broker, TIMEOUT, options_for, soon, until};

const BLOCKED: &[u8] = b"\0\x0a\0\x3c\x0dlow on memory";

fn hasty() -> PublisherOptions {
    let mut limits = patient();
    limits.timeout = Duration::from_millis(200);
    limits
}

/// Publishes until the broker blocks the connection, which it does only to those that publish.
async fn provoke_block(publisher: &Publisher) -> (Vec<String>, Vec<Confirmation>) {
    let mut ids = Vec::new();
    let mut sent = Vec::new();
    while publisher.snapshot().blocked.is_none() {
        let id = ids.len().to_string();
        sent.extend(send(publisher, "x", &[&id]).await);
        ids.push(id);
        until(|| publisher.snapshot().blocked.is_some() || open(publisher).is_empty()).await;
    }
    (ids, sent)
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_sent_on_a_blocked_connection() {
    let broker = Broker::new();
    let publisher = connect(with_topology(broker.options(), "x"), patient()).await;
    let events = publisher.events();
    broker.set_watermark(0.0);
    let (mut ids, mut sent) = provoke_block(&publisher).await;
    sent.extend(send(&publisher, "x", &["last"]).await);
    ids.push("last".to_owned());
    broker.api("GET", "overview", &json!(null));
    assert!(publisher.snapshot().blocked.unwrap().contains("memory"));
    assert_eq!(open(&publisher).last().unwrap(), "last Waiting 0");

    broker.set_watermark(0.9);
    assert_eq!(attempts(sent).await, vec![1; ids.len()]);
    finish(&publisher, events, &["blocked", "unblocked"]).await;
    assert_eq!(assert_stored(&broker, "x", &ids), ids);
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_detect_a_frozen_broker() {
    let broker = Broker::new();
    let options = options_for(&format!("{}?heartbeat=1", broker.url));
    let publisher = Publisher::start(with_topology(options, "x"), patient());
    soon(publisher.connected()).await.unwrap();
    broker.freeze();
    let sent = send(&publisher, "x", &["a"]).await;
    until(|| !publisher.snapshot().is_connected).await;
    broker.thaw();
    attempts(sent).await;
    assert_stored(&broker, "x", &["a"]);
}

#[tokio::test]
async fn heartbeats_are_sent_and_expected() {
    let listener = Listener::new().await;
    let options = options_for(&listener.url().replace("heartbeat=0", "heartbeat=1"));
    let publisher = Publisher::start(options, patient());
    let mut broker = listener.mock().await;
    assert_eq!(broker.read_any().await, frame(8, 0, b""));
    until(|| publisher.snapshot().error.is_some()).await;
    let error = publisher.snapshot().error.unwrap();
    assert!(error.text.contains("missed heartbeats"), "{error}");
}

#[tokio::test]
async fn the_window_limits_messages_and_bytes() {
    for (messages, bytes, body_bytes, room) in [
        (3, 1 << 20, 1, 3),
        (100, 2500, 1000, 2),
        (100, 2500, 9000, 1),
    ] {
        let listener = Listener::new().await;
        let mut limits = patient();
        limits.window_messages = messages;
        limits.window_bytes = bytes;
        let publisher = Publisher::start(listener.options(), limits);
        let mut broker = listener.mock().await;
        let message = Message::new("", "", "x".repeat(body_bytes));
        drop(send_all(&publisher, vec![message.clone(); room]).await);
        for _ in 0..room {
            broker.read_body().await;
        }
        for sequence in 1..10 {
            let mut next = pin!(publisher.send(message.clone()));
            assert!(next.as_mut().now_or_never().is_none());
            assert_eq!(publisher.snapshot().open.len(), room);
            broker.write(&ack(1, sequence, false)).await;
            drop(soon(next).await);
            broker.read_body().await;
        }
        publisher.close(Duration::ZERO).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_message_expires_while_the_broker_is_down_and_while_it_waits_for_room() {
    let listener = Listener::new().await;
    let mut limits = hasty();
    limits.window_messages = 1;
    let publisher = Publisher::start(listener.options(), limits);
    drop(listener.accept().await);
    until(|| publisher.snapshot().error.is_some()).await;
    let publish = |id| publisher.publish(message("x", id));
    let outcomes = Box::pin(soon(async {
        tokio::join!(publish("a"), publish("b"), publish("c"))
    }))
    .await;
    for error in <[_; 3]>::from(outcomes).map(Result::unwrap_err) {
        assert_eq!(
            (error.failure, error.may_be_stored),
            (Failure::Expired, false)
        );
        assert!(
            error.reason.contains("cannot connect to 127.0.0.1"),
            "{error}"
        );
    }
    assert_eq!(publisher.close(TIMEOUT).await.unwrap().expired, 3);
}

#[tokio::test]
async fn a_message_expires_while_the_broker_is_silent_or_blocked() {
    let listener = Listener::new().await;
    let publisher = Publisher::start(listener.options(), hasty());
    let mut broker = listener.mock().await;
    soon(publisher.connected()).await.unwrap();
    let sent = send(&publisher, "x", &["a"]).await;
    let error = errors(sent).await.remove(0);
    assert_eq!(error.failure, Failure::Expired);
    assert!(error.reason.contains("did not confirm"), "{error}");

    broker.write(&frame(1, 0, BLOCKED)).await;
    until(|| publisher.snapshot().blocked.is_some()).await;
    let error = errors(send(&publisher, "x", &["b"]).await).await.remove(0);
    assert_eq!(
        (error.failure, error.may_be_stored),
        (Failure::Expired, false)
    );
    assert!(error.reason.contains("low on memory"), "{error}");
}

#[tokio::test]
async fn close_names_the_open_messages_in_every_state() {
    for state in ["Waiting", "Pending", "Unknown", "blocked"] {
        let listener = Listener::new().await;
        let mut limits = patient();
        limits.window_messages = 1;
        let publisher = Publisher::start(listener.options(), limits);
        let mut events = publisher.events();
        let mut broker = if state == "Waiting" {
            listener.accept().await
        } else {
            listener.mock().await
        };
        if state == "blocked" {
            broker.write(&frame(1, 0, BLOCKED)).await;
            expect_events(&mut events, &["connected", "blocked"]).await;
        }
        let mut sent = send(&publisher, "x", &["a"]).await;
        let was_sent = ["Pending", "Unknown"].contains(&state);
        if was_sent {
            broker.read_body().await;
        }
        if state == "Unknown" {
            drop(broker);
            until(|| publisher.counts().unknown == 1).await;
        }
        let mut outside = pin!(publisher.send(message("x", "b")));
        assert!(outside.as_mut().now_or_never().is_none());

        let before = publisher.snapshot().open;
        assert_eq!(
            format!("{:?}", before[0].state),
            if was_sent { state } else { "Waiting" }
        );
        let error = soon(publisher.close(Duration::from_millis(20)))
            .await
            .unwrap_err();
        assert_eq!(error.open, before);
        assert_eq!(soon(publisher.close(TIMEOUT)).await, Err(error));
        sent.push(soon(outside).await);
        sent.extend(send(&publisher, "x", &["c"]).await);
        let found: Vec<_> = errors(sent)
            .await
            .iter()
            .map(|error| (error.failure, error.may_be_stored))
            .collect();
        assert_eq!(
            found,
            [was_sent, false, false].map(|stored| (Failure::Closed, stored))
        );
        assert_eq!(
            publisher.connected().await.unwrap_err().kind,
            ErrorKind::Closed
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_messages_are_still_sent_after_a_close_or_a_drop() {
    let broker = Broker::shared();
    let proxy = Listener::new().await;
    for name in ["closed", "dropped"] {
        let publisher = Publisher::start(with_topology(proxy.options(), name), patient());
        let mut events = publisher.events();
        let sent = send(&publisher, name, &["a", "b"]).await;
        let relay = async { proxy.proxy(broker.port).await.relay() };
        if name == "closed" {
            let (counts, ()) = tokio::join!(biased; publisher.close(TIMEOUT), relay);
            assert_eq!(counts.unwrap().confirmed, 2);
        } else {
            drop(publisher);
            relay.await;
        }
        assert_eq!(attempts(sent).await, [1, 1]);
        expect_events(&mut events, &["connected"]).await;
        assert_eq!(soon(events.recv()).await, None);
        assert_stored(&broker, name, &["a", "b"]);
    }
}

#[test]
fn a_dropped_runtime_ends_every_message() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    };
    let (publisher, mut sent, _broker) = runtime().block_on(async {
        let listener = Listener::new().await;
        let publisher = Publisher::start(listener.options(), patient());
        let sent = send(&publisher, "x", &["a"]).await;
        let mut broker = listener.mock().await;
        broker.read_body().await;
        (publisher, sent, broker)
    });
    runtime().block_on(async {
        sent.extend(send(&publisher, "x", &["b"]).await);
        let found: Vec<_> = errors(sent)
            .await
            .iter()
            .map(|error| (error.failure, error.may_be_stored))
            .collect();
        assert_eq!(found, [(Failure::Closed, true), (Failure::Closed, false)]);
        assert_eq!(
            soon(publisher.close(TIMEOUT)).await.unwrap_err().open.len(),
            1
        );
    });
}
