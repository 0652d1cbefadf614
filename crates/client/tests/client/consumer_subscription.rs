//! Subscriptions: settlement, reconnects and limits.

use std::ops::Range;
use std::time::Duration;

use menzil_client::{
    ConnectOptions, Delivery, ErrorKind, Event, Events, Message, Publisher, PublisherOptions,
    Queue, Subscription, SubscriptionOptions,
};
use serde_json::Value;

use crate::harness::{Broker, TIMEOUT, options_for, soon};
use crate::publisher::wire::{CHANNEL_CLOSE, Listener, Peer, ack, close, frame};

pub(crate) async fn publish(options: &ConnectOptions, messages: impl IntoIterator<Item = Message>) {
    let publisher = Publisher::connect(options.clone(), PublisherOptions::default())
        .await
        .unwrap();
    for message in messages {
        drop(publisher.send(message).await);
    }
    assert_eq!(publisher.close(TIMEOUT).await.unwrap().failed(), 0);
}

pub(crate) fn numbered(queue: &str, numbers: Range<u64>) -> impl Iterator<Item = Message> {
    numbers.map(move |number| Message::new("", queue, number.to_string()))
}

pub(crate) async fn event(events: &mut Events, is_wanted: impl Fn(&Event) -> bool) -> Event {
    loop {
        let event = soon(events.recv()).await.unwrap();
        if is_wanted(&event) {
            return event;
        }
    }
}

pub(crate) async fn subscribe(options: &ConnectOptions, queue: &str) -> Subscription {
    let connect = Subscription::connect(options.clone(), SubscriptionOptions::new(queue));
    soon(connect).await.unwrap()
}

pub(crate) async fn next(subscription: &Subscription) -> Delivery {
    soon(subscription.recv()).await.unwrap().unwrap()
}

/// Publishes a marker, and asserts that it is the first message of the queue.
pub(crate) async fn assert_empty(options: &ConnectOptions, queue: &str) {
    let subscription = subscribe(options, queue).await;
    publish(options, [Message::new("", queue, "marker")]).await;
    let delivery = next(&subscription).await;
    assert_eq!(delivery.message.body, "marker");
    delivery.ack().unwrap();
    subscription.close().await.unwrap();
}

async fn limited(options: &ConnectOptions, queue: &str, limit: u64, prefetch: u16) -> Subscription {
    let mut settings = SubscriptionOptions::new(queue);
    settings.limit = Some(limit);
    settings.prefetch = prefetch;
    let connect = Subscription::connect(options.clone(), settings);
    soon(connect).await.unwrap()
}

async fn ack_new(subscription: &Subscription, numbers: Range<u64>) {
    for number in numbers {
        let delivery = next(subscription).await;
        assert_eq!(delivery.message.body, number.to_string());
        assert!(!delivery.redelivered, "{delivery:?}");
        delivery.ack().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deliveries_keep_their_properties_and_are_settled() {
    let broker = Broker::new();
    let queue = Queue::new("q")
        .with_argument("x-dead-letter-exchange", "")
        .with_argument("x-dead-letter-routing-key", "rejected");
    let options = broker.options().declare(queue);
    let options = options.declare(Queue::new("rejected"));
    let mut message = Message::new("", "q", vec![0xff; 300_000])
        .with_id(&b"\xff\0"[..])
        .with_header("number", 7);
    message.properties.timestamp = Some(17);
    publish(&options, [message.clone()]).await;
    let subscription = subscribe(&options, "q").await;
    let first = next(&subscription).await;
    assert_eq!((&first.message, first.redelivered), (&message, false));
    drop(first);
    let second = next(&subscription).await;
    assert!(second.redelivered);
    second.requeue().unwrap();
    next(&subscription).await.reject().unwrap();
    subscription.close().await.unwrap();
    assert!(subscription.recv().await.unwrap().is_none());
    let rejected = subscribe(&options, "rejected").await;
    assert_eq!(next(&rejected).await.message.body, message.body);
    assert_empty(&options, "q").await;

    let missing = Subscription::start(broker.options(), SubscriptionOptions::new("missing"));
    let error = soon(missing.recv()).await.unwrap_err();
    assert_eq!(error.reply_code, Some(404));
    let wrong = options_for(&broker.url.replace(":guest", ":wrong"));
    let refused = Subscription::connect(wrong, SubscriptionOptions::new("q"));
    assert_eq!(soon(refused).await.unwrap_err().reply_code, Some(403));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_leaves_later_messages_untouched() {
    let broker = Broker::new();
    for kind in ["classic", "quorum"] {
        let queue = Queue::new(kind).with_argument("x-queue-type", kind);
        let options = broker.options().declare(queue);
        publish(&options, numbered(kind, 0..1000)).await;
        let mut start = 0;
        for (limit, prefetch) in [
            (0, 9),
            (1, 9),
            (2, 9),
            (3, 9),
            (9, 0),
            (500, 20),
            (99, 256),
            (99, 256),
        ] {
            let subscription = limited(&options, kind, limit, prefetch).await;
            ack_new(&subscription, start..start + limit).await;
            assert!(subscription.recv().await.unwrap().is_none());
            subscription.close().await.unwrap();
            start += limit;
        }
        let rest = subscribe(&options, kind).await;
        ack_new(&rest, start..1000).await;
        rest.close().await.unwrap();
        assert_empty(&options, kind).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_works_on_an_auto_delete_queue_that_fills_slowly() {
    let broker = Broker::new();
    let mut queue = Queue::new("q");
    queue.auto_delete = true;
    let subscription = limited(&broker.options().declare(queue), "q", 5, 256).await;
    // A requeued message comes back only when its settlement has been sent.
    publish(&broker.options(), numbered("q", 0..1)).await;
    next(&subscription).await.requeue().unwrap();
    next(&subscription).await.ack().unwrap();
    publish(&broker.options(), numbered("q", 1..4)).await;
    ack_new(&subscription, 1..4).await;
    assert!(subscription.recv().await.unwrap().is_none());
    subscription.close().await.unwrap();

    // Closing before the limit is reached sends the acks that were waiting.
    let options = broker.options().declare(Queue::new("short"));
    publish(&options, numbered("short", 0..100)).await;
    let subscription = limited(&options, "short", 200, 256).await;
    ack_new(&subscription, 0..100).await;
    subscription.close().await.unwrap();
    assert_empty(&options, "short").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deliveries_of_a_lost_connection_are_stale() {
    let broker = Broker::new();
    let options = broker.options().declare(Queue::new("q"));
    publish(&options, numbered("q", 0..3)).await;
    let subscription = subscribe(&options, "q").await;
    let mut events = subscription.events();
    let old = next(&subscription).await;
    broker.kill();
    let lost = soon(events.recv()).await.unwrap();
    assert!(matches!(lost, Event::ConnectionLost { unknown: 1, .. }));
    assert!(old.is_stale() && subscription.try_recv().is_none());
    broker.start();
    // It has the same delivery tag as `old`.
    let new = next(&subscription).await;
    assert_eq!(old.ack().unwrap_err().kind, ErrorKind::Stale);
    new.requeue().unwrap();
    let mut bodies = Vec::new();
    for _ in 0..3 {
        let (message, acknowledger) = next(&subscription).await.into_parts();
        bodies.push((message.body, acknowledger));
    }
    bodies.sort_by(|a, b| a.0.cmp(&b.0));
    assert!(bodies.iter().map(|one| &one.0).eq(&["0", "1", "2"]));

    broker.freeze();
    bodies.pop().unwrap().1.ack().unwrap();
    broker.kill();
    let error = subscription.close().await.unwrap_err();
    assert!(error.text.contains("acknowledgements"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_queue_is_declared_again() {
    let broker = Broker::new();
    let subscription = subscribe(&broker.options().declare(Queue::new("q")), "q").await;
    let mut events = subscription.events();
    broker.api("DELETE", "queues/%2F/q", &Value::Null);
    let lost = soon(events.recv()).await.unwrap();
    assert!(matches!(lost, Event::ChannelLost { error, .. } if error.kind == ErrorKind::Cancelled));
    event(&mut events, |event| {
        matches!(event, Event::Connected { .. })
    })
    .await;
    publish(&broker.options(), numbered("q", 0..1)).await;
    ack_new(&subscription, 0..1).await;
}

/// Answers `basic.consume`, and delivers empty messages with these tags.
async fn deliver(broker: &mut Peer, tags: Range<u64>) {
    broker.read().await;
    let channel = broker.channel;
    let mut frames = frame(1, channel, b"\0\x3c\0\x15\0");
    for tag in tags {
        let method = [b"\0\x3c\0\x3c\0", &tag.to_be_bytes()[..], b"\0\0\0"].concat();
        frames.extend(frame(1, channel, &method));
        frames.extend(frame(2, channel, b"\0\x3c\0\0\0\0\0\0\0\0\0\0\0\0"));
    }
    broker.write(&frames).await;
}

#[tokio::test]
async fn a_closed_channel_is_replaced_and_gets_no_old_ack() {
    let listener = Listener::new().await;
    let subscription = Subscription::start(listener.options(), SubscriptionOptions::new("q"));
    let mut broker = listener.mock().await;
    deliver(&mut broker, 1..4).await;
    let acked = next(&subscription).await;
    let dropped = next(&subscription).await;
    // A channel that is closed within a second is replaced together with its connection.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    broker
        .write(&close(CHANNEL_CLOSE, broker.channel, 406))
        .await;
    broker.read().await;
    broker.open_channel().await;
    deliver(&mut broker, 1..3).await;
    let _held = next(&subscription).await;
    let new = next(&subscription).await;
    assert_eq!(acked.ack().unwrap_err().kind, ErrorKind::Stale);
    drop(dropped);
    new.ack().unwrap();
    assert_eq!(broker.read().await, ack(broker.channel, 2, false));
}
