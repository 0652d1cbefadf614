//! Consumers: concurrency, retries, dead letters and stopping.

use std::time::Duration;

use menzil_client::{
    Attempt, ConnectOptions, Consumer, ConsumerOptions, DeadLetter, Event, FieldValue,
    HandlerError, Message, Queue, Table,
};
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use crate::consumer_subscription::{assert_empty, event, next, numbered, publish, subscribe};
use crate::harness::{Broker, Menzil, TIMEOUT, is_menzil, soon};

type Answer = oneshot::Sender<Result<(), HandlerError>>;

/// The calls of a handler that waits for the test's answer, and panics if there is none.
struct Calls(mpsc::UnboundedReceiver<(Attempt, Answer)>);

impl Calls {
    async fn expect(&mut self, body: &str, number: u32) -> Answer {
        let (attempt, answer) = self.any().await;
        assert_eq!(attempt.message.body, body);
        assert_eq!(attempt.number, number);
        answer
    }

    async fn any(&mut self) -> (Attempt, Answer) {
        soon(self.0.recv()).await.unwrap()
    }
}

async fn consume(broker: &ConnectOptions, options: ConsumerOptions) -> (Consumer, Calls) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let handler = move |attempt| {
        let (answer, result) = oneshot::channel();
        sender.send((attempt, answer)).unwrap();
        async { result.await.expect("no answer") }
    };
    let consumer = soon(Consumer::connect(broker.clone(), options, handler)).await;
    (consumer.unwrap(), Calls(receiver))
}

fn one_at_a_time(retry_delay: Duration) -> ConsumerOptions {
    let mut options = ConsumerOptions::new("q");
    options.concurrency = 1;
    options.attempts_max = 3;
    options.retry_delay_min = retry_delay;
    options.retry_delay_max = retry_delay;
    options
}

const SHORT: Duration = Duration::from_millis(10);
const NEVER: Duration = Duration::MAX;

fn is_dead_letter(event: &Event) -> bool {
    matches!(event, Event::DeadLettered { .. })
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_and_panics_are_retried_and_then_dead_lettered() {
    let broker = Broker::new();
    let options = broker.options().declare(Queue::new("q"));
    let (consumer, mut calls) = consume(&options, one_at_a_time(SHORT)).await;
    let mut events = consumer.events();
    let cc = FieldValue::Array(vec!["other".into()]);
    let mut message = Message::new("", "q", "bad").with_id("17");
    message = message.with_header("CC", cc.clone()).with_header("own", 1);
    message.properties.expiration = Some("3600000".into());
    message.properties.user_id = Some("guest".into());
    publish(&options, [message]).await;
    let answer = calls.expect("bad", 1).await;
    answer.send(Err("first".into())).unwrap();
    for number in 2..6 {
        let answer = calls.expect("bad", number).await;
        answer.send(Err(HandlerError::unavailable("down"))).unwrap();
    }
    calls.expect("bad", 6).await.send(Err("".into())).unwrap();
    drop(calls.expect("bad", 7).await);
    let first = soon(events.recv()).await.unwrap();
    assert!(
        matches!(first, Event::RetryScheduled { attempts: 1, reason, .. } if reason == "first")
    );
    event(&mut events, is_dead_letter).await;
    consumer.stop(TIMEOUT).await.unwrap();

    assert_empty(&options, "q").await;
    let dead = subscribe(&options, "q.dead").await;
    let copy = next(&dead).await.message.properties;
    assert_eq!(copy.message_id, Some("17".into()));
    assert_eq!((copy.expiration, copy.user_id), (None, None));
    let headers = copy.headers.unwrap();
    for (name, value) in [
        ("own", Some(1.into())),
        ("CC", None),
        ("x-consumer-attempts", Some(FieldValue::I64(7))),
        ("x-original-cc", Some(cc)),
        ("x-original-user-id", Some("guest".into())),
    ] {
        assert_eq!(headers.get(name), value, "{name}");
    }
    let error = format!("{:?}", headers.get("x-consumer-error"));
    assert!(error.contains("the handler panicked: no answer"), "{error}");
    let death = only_death(&headers);
    for (name, value) in [
        ("queue", "q".into()),
        ("exchange", "".into()),
        ("routing-keys", vec!["q".into()].into()),
        ("original-expiration", "3600000".into()),
    ] {
        assert_eq!(death.get(name), Some(value), "{name}");
    }
}

fn only_death(headers: &Table) -> Table {
    let Some(FieldValue::Array(deaths)) = headers.get("x-death") else {
        panic!("no x-death in {headers:?}");
    };
    let [FieldValue::Table(death)] = &deaths[..] else {
        panic!("{deaths:?}");
    };
    death.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn menzil_replays_a_dead_letter_and_the_next_death_is_counted() {
    let broker = Broker::from(Menzil::spawn(&[]));
    let options = broker.options().declare(Queue::new("q"));
    let (consumer, mut calls) = consume(&options, one_at_a_time(SHORT)).await;
    let mut events = consumer.events();
    publish(&options, [Message::new("", "q", "bad")]).await;
    for is_first in [true, false] {
        let answer = calls.expect("bad", 1).await;
        answer.send(Err(HandlerError::permanent("no"))).unwrap();
        event(&mut events, is_dead_letter).await;
        if is_first {
            let request = serde_json::json!({"to": "queue"});
            let counts = broker.api("POST", "queues/%2F/q.dead/replay", &request);
            assert_eq!(counts["replayed"], 1);
        }
    }
    let dead = subscribe(&options, "q.dead").await;
    let headers = next(&dead).await.message.properties.headers.unwrap();
    assert_eq!(only_death(&headers).get("count"), Some(FieldValue::I64(2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_kept_until_the_dead_letter_queue_takes_it() {
    let broker = Broker::new();
    let options = broker.options().declare(Queue::new("q"));
    let is_failure = |one: &Event| matches!(one, Event::DeadLetterFailed { .. });
    let mut settings = one_at_a_time(SHORT);
    let full = Queue::new("full").with_argument("x-max-length", 0);
    settings.dead_letter = DeadLetter::Queue(full.with_argument("x-overflow", "reject-publish"));
    let (consumer, mut calls) = consume(&options, settings).await;
    let mut events = consumer.events();
    // The frame has no room for more headers.
    let message = Message::new("", "q", "bad").with_header("large", "x".repeat(130_900));
    publish(&options, [message]).await;
    let permanent = || Err(HandlerError::permanent("malformed ".repeat(50)));
    calls.expect("bad", 1).await.send(permanent()).unwrap();
    event(&mut events, is_failure).await;
    consumer.stop(TIMEOUT).await.unwrap();

    let (consumer, mut calls) = consume(&options, one_at_a_time(SHORT)).await;
    let mut events = consumer.events();
    broker.api("DELETE", "queues/%2F/q.dead", &Value::Null);
    calls.expect("bad", 1).await.send(permanent()).unwrap();
    event(&mut events, is_failure).await;
    event(&mut events, is_dead_letter).await;
    consumer.stop(TIMEOUT).await.unwrap();
    assert_eq!(broker.drain_bodies("q.dead"), ["bad"]);
    assert_empty(&options, "q").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejection_uses_the_dead_letter_exchange() {
    let broker = Broker::new();
    let queue = Queue::new("q")
        .with_argument("x-dead-letter-exchange", "")
        .with_argument("x-dead-letter-routing-key", "rejected");
    let options = broker.options().declare(queue);
    let options = options.declare(Queue::new("rejected"));
    let mut settings = one_at_a_time(NEVER);
    settings.dead_letter = DeadLetter::Reject;
    let (_consumer, mut calls) = consume(&options, settings).await;
    publish(&options, numbered("q", 0..1)).await;
    let answer = calls.expect("0", 1).await;
    answer.send(Err(HandlerError::permanent("no"))).unwrap();
    let rejected = subscribe(&options, "rejected").await;
    assert_eq!(next(&rejected).await.message.body, "0");

    let mut settings = ConsumerOptions::new("q");
    settings.dead_letter = DeadLetter::Queue(Queue::new("rejected").with_argument("x-expires", 9));
    let refused = Consumer::connect(options, settings, async |_| Ok(()));
    assert_eq!(soon(refused).await.unwrap_err().reply_code, Some(406));
    let missing = Consumer::start(
        broker.options(),
        ConsumerOptions::new("x"),
        async |_| Ok(()),
    );
    assert_eq!(soon(missing.stopped()).await.reply_code, Some(404));
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_waits_for_handlers_and_returns_the_rest() {
    let broker = Broker::new();
    let mut queue = Queue::new("q");
    if is_menzil() {
        // A return that counted as a failure would discard the message.
        queue = queue.with_argument("x-delivery-limit", 0);
    }
    let options = broker.options().declare(queue);
    publish(&options, numbered("q", 0..3)).await;
    let (consumer, mut calls) = consume(&options, one_at_a_time(NEVER)).await;
    calls.expect("0", 1).await.send(Err("".into())).unwrap();
    // The retry does not hold the only slot.
    let running = calls.expect("1", 1).await;
    let (stopped, ()) = tokio::join!(biased; consumer.stop(TIMEOUT), async {
        running.send(Ok(())).unwrap();
    });
    stopped.unwrap();
    assert!(calls.0.is_empty());

    let (consumer, mut calls) = consume(&options, ConsumerOptions::new("q")).await;
    let mut running = [calls.any().await, calls.any().await];
    assert!(running.iter().all(|call| call.0.message.body != "1"));
    let error = consumer.stop(SHORT).await.unwrap_err();
    assert!(error.text.ends_with("return to the queue: 2"), "{error}");
    soon(running[0].1.closed()).await;
    let subscription = subscribe(&options, "q").await;
    let both = [next(&subscription).await, next(&subscription).await];
    assert!(both.iter().all(|delivery| delivery.redelivered));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reconnect_keeps_the_concurrency_limit_and_ends_stale_retries() {
    let broker = Broker::new();
    let options = broker.options().declare(Queue::new("q"));
    publish(&options, numbered("q", 0..2)).await;
    let mut settings = one_at_a_time(Duration::ZERO);
    settings.concurrency = 2;
    let (consumer, mut calls) = consume(&options, settings).await;
    let mut events = consumer.events();
    let first = calls.any().await.1;
    let second = calls.any().await.1;
    broker.kill();
    broker.start();
    event(&mut events, |event| {
        matches!(event, Event::Connected { .. })
    })
    .await;
    publish(&options, numbered("q", 2..20)).await;
    assert!(calls.0.is_empty());
    // Neither is retried or dead-lettered: the broker has delivered them again.
    first.send(Err("stale".into())).unwrap();
    second.send(Err(HandlerError::permanent("stale"))).unwrap();
    let mut bodies = Vec::new();
    for _ in 0..10 {
        let pair = [calls.any().await, calls.any().await];
        assert!(calls.0.is_empty());
        for (attempt, answer) in pair {
            assert_eq!(attempt.number, 1);
            bodies.push(serde_json::from_slice::<u8>(&attempt.message.body).unwrap());
            answer.send(Ok(())).unwrap();
        }
    }
    consumer.stop(TIMEOUT).await.unwrap();
    bodies.sort_unstable();
    assert_eq!(bodies, (0..20).collect::<Vec<_>>());
    assert_empty(&options, "q").await;
    assert_empty(&options, "q.dead").await;
}
