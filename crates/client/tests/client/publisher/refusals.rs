//! Nacks, returns and refusals: each concerns its own message alone.

use std::time::Duration;

use futures_util::future::join_all;
use menzil_client::{Binding, Exchange, Failure, FieldValue, Message, Publisher, Queue, Table};
use serde_json::{Value, json};

use super::wire::{CHANNEL_CLOSE, Listener, close};
use super::{
    assert_stored, attempts, connect, errors, expect_events, finish, message, open, patient, send,
    send_all, with_topology,
};
use crate::harness::{Broker, options_for, soon, until};

/// A publisher to a queue that is full with the message `a`.
async fn fill(broker: &Broker, name: &str, retries: u32) -> Publisher {
    let queue = Queue::new(name)
        .with_argument("x-max-length", 1)
        .with_argument("x-overflow", "reject-publish")
        .with_argument("x-deduplication", true);
    let options = broker
        .options()
        .declare(queue)
        .declare(Exchange::new(name, "direct"))
        .declare(Binding::new(name, name, "key"));
    let mut limits = patient();
    limits.retries = retries;
    limits.retry_delay = Duration::from_millis(10);
    let publisher = connect(options, limits).await;
    attempts(send(&publisher, name, &["a"]).await).await;
    publisher
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_rejected_after_its_retries() {
    let broker = Broker::shared();
    let publisher = fill(&broker, "full", 2).await;
    let events = publisher.events();
    let error = errors(send(&publisher, "full", &["b"]).await)
        .await
        .remove(0);
    assert_eq!(
        (error.failure, error.may_be_stored),
        (Failure::Rejected, false)
    );
    assert_eq!(*error.message, message("full", "b"));
    finish(&publisher, events, &["b 2->3", "b 3->4"]).await;
    assert_eq!(publisher.counts().rejected, 1);
    assert_eq!(broker.drain_bodies("full"), ["a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nacked_message_is_confirmed_once_the_queue_has_room() {
    let broker = Broker::shared();
    let publisher = fill(&broker, "room", u32::MAX).await;
    let sent = send(&publisher, "room", &["b"]).await;
    until(|| publisher.counts().republished > 0 && open(&publisher)[0].starts_with("b Waiting"))
        .await;
    let mut stored = broker.drain_bodies("room");
    assert!(attempts(sent).await[0] > 2);
    stored.extend(broker.drain_bodies("room"));
    assert_eq!(stored, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unroutable_message_is_returned_alone() {
    let broker = Broker::shared();
    let name = "unroutable";
    let publisher = connect(with_topology(broker.options(), name), patient()).await;
    let events = publisher.events();
    let mut messages = ["a", "b", "c", "d"].map(|id| message(name, id));
    messages[1].routing_key = "other".into();
    messages[2].routing_key = "other".into();
    messages[2].mandatory = false;
    let mut sent = send_all(&publisher, messages.clone()).await;
    let error = soon(sent.remove(1)).await.unwrap_err();
    assert_eq!(
        (error.failure, error.reply_code),
        (Failure::Returned, Some(312))
    );
    assert_eq!(
        (&*error.message, error.may_be_stored),
        (&messages[1], false)
    );
    assert_eq!(attempts(sent).await, [1, 1, 1]);
    finish(&publisher, events, &["returned b 312"]).await;
    assert_eq!(assert_stored(&broker, name, &["a", "d"]).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_return_finds_its_message_among_identical_bodies() {
    let broker = Broker::shared();
    let name = "twins";
    let mut binding = Binding::new("amq.headers", name, "");
    binding.arguments = Table::new().with("to", "key");
    let options = with_topology(broker.options(), name).declare(binding);
    let mut limits = patient();
    limits.assign_ids = false;
    let publisher = connect(options, limits).await;
    let bcc =
        |to: &str| Message::new(name, "", "same").with_header("BCC", vec![FieldValue::from(to)]);
    let header = |to: &str| {
        Message::new("amq.headers", "", "same")
            .with_header("to", to)
            .with_header("a", 1)
    };
    let ways: [&(dyn Fn(&str) -> Message + Sync); 6] = [
        &|to| Message::new(name, to, "same"),
        &header,
        &|to| header(to).with_id("same"),
        &bcc,
        &|to| bcc(to).with_id("same"),
        &|to| {
            if to == "key" {
                bcc(to)
            } else {
                Message::new(name, "", "same")
            }
        },
    ];
    let keys = ["key", "other", "key", "key", "other", "other", "key"];
    for (index, way) in ways.into_iter().enumerate() {
        let outcomes = soon(join_all(send_all(&publisher, keys.map(way)).await)).await;
        let failures: Vec<_> = outcomes
            .into_iter()
            .map(|outcome| outcome.err().map(|error| error.failure))
            .collect();
        let expected = keys.map(|key| (key != "key").then_some(Failure::Returned));
        assert_eq!(failures, expected, "case {index}");
        assert_eq!(broker.drain(name).len(), 4);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_queue_returns_messages_until_it_is_declared_again() {
    let broker = Broker::shared();
    let proxy = Listener::new().await;
    let name = "deleted-queue";
    let publisher = Publisher::start(with_topology(proxy.options(), name), patient());
    let mut events = publisher.events();
    let mut link = proxy.proxy(broker.port).await;
    for queue in [name, "deleted-queue.once"] {
        broker.api("DELETE", &format!("queues/%2F/{queue}"), &Value::Null);
    }
    let sent = send(&publisher, name, &["a"]).await;
    for _ in 0..4 {
        let frame = link.take().await;
        link.pass(&frame).await;
    }
    assert_eq!(errors(sent).await[0].failure, Failure::Returned);
    drop(link);
    expect_events(
        &mut events,
        &[
            "connected",
            "returned a 312",
            "lost Network None, 0 unknown",
        ],
    )
    .await;
    proxy.proxy(broker.port).await.relay();
    assert_eq!(attempts(send(&publisher, name, &["b"]).await).await, [1]);
    finish(&publisher, events, &["connected"]).await;
    assert_stored(&broker, name, &["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_exchange_is_declared_again_only_if_it_is_in_the_topology() {
    let broker = Broker::shared();
    let proxy = Listener::new().await;
    let name = "deleted-exchange";
    let owner = Publisher::start(with_topology(proxy.options(), name), patient());
    let owner_events = owner.events();
    let link = proxy.proxy(broker.port).await;
    broker.api("DELETE", &format!("exchanges/%2F/{name}"), &Value::Null);

    let other = connect(broker.options(), patient()).await;
    let events = other.events();
    let error = errors(send(&other, name, &["z"]).await).await.remove(0);
    assert_eq!(
        (error.failure, error.reply_code),
        (Failure::Refused, Some(404))
    );
    assert!(
        error.reason.contains(name) && !error.may_be_stored,
        "{error}"
    );
    let lost = "channel lost Some(404), 0 unknown";
    finish(&other, events, &[lost, "z 1->1", lost]).await;

    let sent = send(&owner, name, &["a", "b"]).await;
    until(|| open(&owner) == ["a Pending 1", "b Pending 2"]).await;
    link.relay();
    assert_eq!(attempts(sent).await, [2, 2]);
    let expected = [
        "connected",
        "channel lost Some(404), 2 unknown",
        "a 1->1",
        "b 2->2",
    ];
    finish(&owner, owner_events, &expected).await;
    assert_eq!(assert_stored(&broker, name, &["a", "b"]).len(), 2);
}

/// A way to spoil a message, and the reply code if it is the broker that refuses it.
type Fault = (fn(&mut Message), Option<u16>);

const FAULTS: [Fault; 9] = [
    (
        |message| message.body = vec![b'x'; (1 << 20) + 1].into(),
        Some(406),
    ),
    (|message| message.exchange = "bad-missing".into(), Some(404)),
    (|message| message.exchange = "amq.direct".into(), Some(403)),
    (
        |message| message.properties.expiration = Some("soon".into()),
        Some(406),
    ),
    (
        |message| message.properties.user_id = Some("guest".into()),
        Some(406),
    ),
    (
        |message| *message = message.clone().with_header("CC", 1),
        Some(406),
    ),
    (
        |message| *message = message.clone().with_header("large", "x".repeat(1 << 17)),
        None,
    ),
    (|message| message.routing_key = "x".repeat(256).into(), None),
    (
        |message| message.properties.app_id = Some("x".repeat(256).into()),
        None,
    ),
];

/// Publishes 200 messages at once, as a user who may write only to names that start with `bad`.
async fn publish_with_faults(name: &str, fault_of: impl Fn(usize) -> Option<Fault>) {
    let broker = Broker::shared();
    broker.api(
        "PUT",
        &format!("users/{name}"),
        &json!({"password": "secret", "tags": ""}),
    );
    let permissions = json!({"configure": ".*", "write": "^bad", "read": ".*"});
    broker.api("PUT", &format!("permissions/%2F/{name}"), &permissions);
    let url = format!("amqp://{name}:secret@127.0.0.1:{}", broker.port);
    let publisher = connect(with_topology(options_for(&url), name), patient()).await;
    let messages = (0..200).map(|index| {
        let mut message = message(name, &format!("{index:03}"));
        fault_of(index).inspect(|(spoil, _)| spoil(&mut message));
        message
    });
    let outcomes = soon(join_all(send_all(&publisher, messages).await)).await;
    let mut good = Vec::new();
    for (index, outcome) in outcomes.into_iter().enumerate() {
        let found = outcome
            .as_ref()
            .err()
            .map(|error| (error.failure, error.reply_code));
        let expected = fault_of(index).map(|(_, code)| (Failure::Refused, code));
        assert_eq!(
            found,
            expected,
            "{name} {index}: {:?}",
            outcome.map_err(|error| error.reason)
        );
        good.extend(found.is_none().then(|| format!("{index:03}")));
    }
    let all = assert_stored(&broker, name, &good);
    for body in good {
        assert!(
            all.iter().filter(|received| **received == body).count() <= 4,
            "{name}: {all:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_message_fails_alone() {
    for (number, fault) in FAULTS.into_iter().enumerate() {
        publish_with_faults(&format!("bad-{number}"), |index| {
            (index == 20).then_some(fault)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_bad_messages_fail_alone() {
    let is_bad = |index| index % 7 == 0 || (100..130).contains(&index);
    publish_with_faults("bad-many", |index| {
        is_bad(index).then(|| FAULTS[index % FAULTS.len()])
    })
    .await;
}

#[tokio::test]
async fn a_missing_exchange_is_not_tried_again_for_each_open_message() {
    let listener = Listener::new().await;
    let publisher = Publisher::start(listener.options(), patient());
    let mut missing = send(&publisher, "missing", &["a"]).await;
    let mut broker = listener.mock().await;
    for is_first in [true, false] {
        assert_eq!(broker.read_body().await, "a");
        if !is_first {
            missing.extend(send(&publisher, "missing", &["b", "c"]).await);
            drop(send(&publisher, "other", &["d"]).await);
        }
        let refusal = close(CHANNEL_CLOSE, broker.channel, 404);
        broker.write(&refusal).await;
        broker.read().await;
        broker.open_channel().await;
    }
    assert_eq!(broker.read_body().await, "d");
    let errors = errors(missing).await;
    let found: Vec<_> = errors
        .iter()
        .map(|error| (error.reply_code, error.may_be_stored))
        .collect();
    assert_eq!(found, [(Some(404), false); 3]);
}
