//! The publisher, and what its tests share.

mod connecting;
mod limits;
mod losses;
mod messages;
mod protocol;
mod refusals;
pub(crate) mod wire;

use std::collections::HashSet;

use futures_util::future::join_all;
use menzil_client::{
    Binding, Confirmation, ConnectOptions, Event, Events, Exchange, Message, PublishError,
    Publisher, PublisherOptions, Queue,
};

use crate::harness::{Broker, TIMEOUT, is_menzil, soon};

/// Declares the exchange `name`, whose key `key` leads to the queues `name` and `name.once`. The
/// second deduplicates on Menzil.
fn with_topology(options: ConnectOptions, name: &str) -> ConnectOptions {
    let once = format!("{name}.once");
    options
        .declare(Exchange::new(name, "direct"))
        .declare(Queue::new(name))
        .declare(Queue::new(&once).with_argument("x-deduplication", true))
        .declare(Binding::new(name, name, "key"))
        .declare(Binding::new(name, &once, "key"))
}

/// Limits under which nothing expires.
fn patient() -> PublisherOptions {
    let mut options = PublisherOptions::default();
    options.timeout = 2 * TIMEOUT;
    options
}

async fn connect(options: ConnectOptions, limits: PublisherOptions) -> Publisher {
    soon(Publisher::connect(options, limits)).await.unwrap()
}

/// Its ID is also its body.
fn message(exchange: &str, id: &str) -> Message {
    Message::new(exchange, "key", id.to_owned()).with_id(id)
}

async fn send(publisher: &Publisher, exchange: &str, ids: &[&str]) -> Vec<Confirmation> {
    send_all(publisher, ids.iter().map(|id| message(exchange, id))).await
}

async fn send_all(
    publisher: &Publisher,
    messages: impl IntoIterator<Item = Message>,
) -> Vec<Confirmation> {
    let mut sent = Vec::new();
    for message in messages {
        sent.push(soon(publisher.send(message)).await);
    }
    sent
}

/// Every message must be confirmed.
async fn attempts(sent: Vec<Confirmation>) -> Vec<u32> {
    let outcomes = soon(join_all(sent)).await;
    outcomes
        .into_iter()
        .map(|outcome| outcome.unwrap().attempts)
        .collect()
}

/// Every message must fail.
async fn errors(sent: Vec<Confirmation>) -> Vec<PublishError> {
    let outcomes = soon(join_all(sent)).await;
    outcomes.into_iter().map(Result::unwrap_err).collect()
}

/// The snapshot's messages as `ID STATE SEQUENCE`, with 0 for one that was never sent.
fn open(publisher: &Publisher) -> Vec<String> {
    publisher
        .snapshot()
        .open
        .into_iter()
        .map(|one| {
            let id = one.message_id.unwrap();
            let sequence = one.sequence.unwrap_or(0);
            format!("{id} {:?} {sequence}", one.state)
        })
        .collect()
}

/// The next event, other than a failed attempt to connect.
async fn next_event(events: &mut Events) -> Option<String> {
    loop {
        return Some(match soon(events.recv()).await? {
            Event::ConnectFailed { .. } => continue,
            Event::Connected { .. } => "connected".to_owned(),
            Event::ConnectionLost { error, unknown, .. } => {
                format!(
                    "lost {:?} {:?}, {unknown} unknown",
                    error.kind, error.reply_code
                )
            }
            Event::ChannelLost { error, unknown, .. } => {
                format!("channel lost {:?}, {unknown} unknown", error.reply_code)
            }
            Event::Republished {
                message_id,
                old_sequence,
                new_sequence,
                ..
            } => {
                format!("{} {old_sequence}->{new_sequence}", message_id.unwrap())
            }
            Event::Returned {
                message_id,
                reply_code,
                ..
            } => {
                format!("returned {} {reply_code}", message_id.unwrap())
            }
            Event::Blocked { .. } => "blocked".to_owned(),
            Event::Unblocked => "unblocked".to_owned(),
            other @ (Event::Missed { .. } | _) => panic!("{other:?}"),
        });
    }
}

async fn expect_events(events: &mut Events, expected: &[&str]) {
    for expected in expected {
        assert_eq!(next_event(events).await.as_deref(), Some(*expected));
    }
}

/// Closes the publisher, which must have no open message and exactly these events left.
async fn finish(publisher: &Publisher, mut events: Events, expected: &[&str]) {
    publisher.close(TIMEOUT).await.unwrap();
    expect_events(&mut events, expected).await;
    assert_eq!(next_event(&mut events).await, None);
}

/// Checks that the messages are stored in order: at least once, and exactly once with
/// deduplication. Returns the bodies with their copies.
fn assert_stored(broker: &Broker, name: &str, expected: &[impl AsRef<str>]) -> Vec<String> {
    let expected: Vec<_> = expected.iter().map(AsRef::as_ref).collect();
    let all = broker.drain_bodies(name);
    let mut seen = HashSet::new();
    let first: Vec<_> = all.iter().filter(|body| seen.insert(*body)).collect();
    assert_eq!(first, expected);
    if is_menzil() {
        assert_eq!(broker.drain_bodies(&format!("{name}.once")), expected);
    }
    all
}
