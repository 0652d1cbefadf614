//! A mock broker that answers late, wrongly or not at all.

use std::time::Duration;

use menzil_client::{ErrorKind, Failure, Publisher};

use super::wire::{ACK, CHANNEL_CLOSE, CONNECTION_CLOSE, Listener, RETURN, ack, close, frame};
use super::{attempts, errors, expect_events, open, patient, send};
use crate::harness::{soon, until};

#[tokio::test]
async fn a_late_confirm_on_an_old_channel_settles_nothing() {
    let listener = Listener::new().await;
    let publisher = Publisher::start(listener.options(), patient());
    let mut events = publisher.events();
    let sent = send(&publisher, "x", &["a", "b"]).await;
    let mut broker = listener.mock().await;
    assert_eq!(
        [broker.read_body().await, broker.read_body().await],
        ["a", "b"]
    );
    let old = broker.channel;
    broker
        .write(&[close(CHANNEL_CLOSE, old, 404), ack(old, 2, true)].concat())
        .await;
    broker.read().await;
    broker.open_channel().await;
    assert_eq!(broker.read_body().await, "a");

    // The event for `connection.blocked` shows that the confirms before it have been read.
    let blocked = frame(1, 0, b"\0\x0a\0\x3c\0");
    broker
        .write(&[ack(old, 1, false), ack(old, 2, true), blocked].concat())
        .await;
    let expected = [
        "connected",
        "channel lost Some(404), 2 unknown",
        "a 1->1",
        "blocked",
    ];
    expect_events(&mut events, &expected).await;
    assert_eq!(open(&publisher), ["a Pending 1", "b Unknown 2"]);

    broker
        .write(&[frame(1, 0, b"\0\x0a\0\x3d"), ack(broker.channel, 1, false)].concat())
        .await;
    assert_eq!(broker.read_body().await, "b");
    broker.write(&ack(broker.channel, 2, false)).await;
    assert_eq!(attempts(sent).await, [2, 2]);
}

#[tokio::test]
async fn a_protocol_error_loses_the_connection_and_no_message() {
    let returned = frame(1, 1, &[&RETURN[..], b"\x01\x38\0\x01x\x03key"].concat());
    let header = |size: u64, properties: &[u8]| {
        let payload = [b"\0\x3c\0\0", &size.to_be_bytes()[..], properties].concat();
        [returned.clone(), frame(2, 1, &payload)].concat()
    };
    let cases = [
        ("a confirm for an unsent message", ack(1, 2, false)),
        (
            "a multiple confirm for unsent messages",
            ack(1, u64::MAX, true),
        ),
        ("a confirm on channel 0", ack(0, 1, false)),
        ("a truncated confirm", frame(1, 1, &ACK)),
        ("an empty method", frame(1, 1, b"")),
        ("an unknown method", frame(1, 1, b"\0\x63\0\x63")),
        ("a reply without a request", frame(1, 1, b"\0\x55\0\x0b")),
        ("an unknown frame type", frame(9, 1, b"")),
        ("a wrong frame end", b"\x08\0\0\0\0\0\0\0".to_vec()),
        (
            "a frame that is too large",
            b"\x01\0\x01\xff\xff\xff\xff".to_vec(),
        ),
        ("a body without a method", frame(3, 1, b"a")),
        (
            "a body before its header",
            [returned.clone(), frame(3, 1, b"a")].concat(),
        ),
        (
            "a method inside a message",
            [returned.clone(), ack(1, 1, false)].concat(),
        ),
        (
            "a truncated header",
            [returned.clone(), frame(2, 1, b"\0")].concat(),
        ),
        ("truncated properties", header(1, b"\x80\0\x09")),
        ("a return of an unsent message", header(0, b"\0\0")),
        ("an impossible body size", header(u64::MAX, b"\0\0")),
        (
            "a body beyond its size",
            [header(1, b"\0\0"), frame(3, 1, b"ab")].concat(),
        ),
    ];
    let listener = Listener::new().await;
    let publisher = Publisher::start(listener.options(), patient());
    let sent = send(&publisher, "x", &["a"]).await;
    for (case, bytes) in &cases {
        let mut broker = listener.mock().await;
        assert_eq!(broker.read_body().await, "a");
        broker.write(bytes).await;
        until(|| publisher.counts().pending == 0).await;
        assert_eq!(open(&publisher), ["a Unknown 1"], "{case}");
        assert_eq!(
            publisher.snapshot().error.unwrap().kind,
            ErrorKind::Protocol,
            "{case}"
        );
    }
    let mut broker = listener.mock().await;
    broker.read_body().await;
    broker.write(&ack(1, 1, false)).await;
    assert_eq!(attempts(sent).await[0] as usize, cases.len() + 1);
}

#[tokio::test]
async fn a_message_that_breaks_the_connection_twice_fails_alone() {
    for (code, may_be_stored) in [(502, false), (541, true)] {
        let listener = Listener::new().await;
        let publisher = Publisher::start(listener.options(), patient());
        let bad = send(&publisher, "x", &["bad"]).await;
        for _ in 0..2 {
            let mut broker = listener.mock().await;
            broker.read_body().await;
            broker.write(&close(CONNECTION_CLOSE, 0, code)).await;
            broker.read().await;
        }
        let error = errors(bad).await.remove(0);
        assert_eq!(
            (error.failure, error.reply_code),
            (Failure::Refused, Some(code))
        );
        assert_eq!(error.may_be_stored, may_be_stored);
        drop(send(&publisher, "x", &["good"]).await);
        assert_eq!(listener.mock().await.read_body().await, "good");
        publisher.close(Duration::ZERO).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_peer_that_never_answers_times_out() {
    let listener = Listener::new().await;
    let mut options = listener.options();
    options.connect_timeout = Duration::from_millis(50);
    let error = soon(Publisher::connect(options, patient()))
        .await
        .unwrap_err();
    assert!(error.text.contains("no answer within 50ms"), "{error}");
}
