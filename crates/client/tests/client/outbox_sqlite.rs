//! The SQLite outbox.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use menzil_client::outbox::{NewRow, Relay, RelayEvent, RelayOptions, SqliteOutbox};
use menzil_client::rusqlite::Connection;
use menzil_client::{ErrorKind, Message, Publisher, PublisherOptions, Queue};
use serde_json::json;
use tempfile::TempDir;

use crate::harness::{Broker, TIMEOUT, soon, until};
use crate::outbox_properties;

async fn new_outbox() -> (TempDir, SqliteOutbox) {
    let directory = tempfile::tempdir().unwrap();
    let outbox = SqliteOutbox::open(directory.path().join("outbox")).await;
    (directory, outbox.unwrap())
}

fn rows(count: u64) -> Vec<NewRow> {
    let row = |number: u64| NewRow::new(Message::new("", "orders", number.to_string())).unwrap();
    (0..count).map(row).collect()
}

fn numbers(count: u64) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

fn publisher(broker: &Broker, options: PublisherOptions) -> Publisher {
    Publisher::start(broker.options().declare(Queue::new("orders")), options)
}

fn relay(outbox: &SqliteOutbox, publisher: &Publisher) -> (Relay, mpsc::Receiver<RelayEvent>) {
    let mut options = RelayOptions::default();
    options.batch_rows = 50;
    options.retry_delay = Duration::from_millis(10);
    let (sender, events) = mpsc::channel();
    let relay = outbox.relay(publisher.clone(), options, move |event| {
        drop(sender.send(event));
    });
    (relay.unwrap(), events)
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_survive_a_crash_with_their_ids_and_order() {
    let broker = Broker::new();
    let (directory, outbox) = new_outbox().await;
    let rows = rows(120);
    let ids: Vec<_> = rows
        .iter()
        .map(|row| row.message_id().to_string())
        .collect();
    assert_eq!(outbox.add_batch(rows).await.unwrap(), 1..121);
    // The files of an open outbox are what a killed process leaves.
    let copy = tempfile::tempdir().unwrap();
    for name in ["outbox", "outbox-wal"] {
        let path = directory.path().join(name);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::copy(path, copy.path().join(name)).unwrap();
    }
    let outbox = SqliteOutbox::open(copy.path().join("outbox"))
        .await
        .unwrap();
    let (relay, _) = relay(&outbox, &publisher(&broker, PublisherOptions::default()));
    assert_eq!(soon(relay.run_until_empty()).await.unwrap().confirmed, 120);
    assert!(relay.run_until_empty().await.is_err(), "it has stopped");
    let messages = broker.drain("orders");
    let found = messages
        .iter()
        .map(|message| message["properties"]["message_id"].as_str().unwrap());
    assert_eq!(found.collect::<Vec<_>>(), ids);
    assert_eq!(outbox.counts().await.unwrap().waiting, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_message_fails_alone_and_can_be_retried_or_discarded() {
    let broker = Broker::new();
    let (_directory, outbox) = new_outbox().await;
    let invalid = outbox.add(Message::new("", "k".repeat(256), "")).await;
    assert_eq!(invalid.unwrap_err().kind, ErrorKind::Invalid);
    let targets = [("missing", "orders"), ("", "later"), ("", "orders")];
    let rows = (7..).zip(targets).map(|(number, (exchange, key))| {
        NewRow::new(Message::new(exchange, key, key))
            .unwrap()
            .with_number(number)
    });
    outbox.add_batch(rows.collect()).await.unwrap();
    let (relay, events) = relay(&outbox, &publisher(&broker, PublisherOptions::default()));
    until(|| relay.counts().failed == 2).await;
    assert_eq!(broker.drain_bodies("orders")[0], "orders");

    let first = outbox.failed(0, 1).await.unwrap().pop().unwrap();
    let second = outbox.failed(first.row_id, 9).await.unwrap().pop().unwrap();
    assert_eq!((first.number, second.number), (Some(7), Some(8)));
    assert!(first.reason.starts_with("refused") && second.reason.starts_with("returned"));
    assert!(matches!(events.try_recv(), Ok(RelayEvent::Failed(row)) if row == first));

    broker.api("PUT", "queues/%2F/later", &json!({"durable": true}));
    assert_eq!(outbox.retry(&[second.row_id, 99]).await.unwrap(), 1);
    let counts = soon(relay.run_until_empty()).await.unwrap();
    assert_eq!((counts.confirmed, counts.failed), (2, 2));
    assert_eq!(broker.drain_bodies("later"), ["later"]);
    assert_eq!(outbox.discard(&[first.row_id]).await.unwrap(), 1);
    assert_eq!(outbox.counts().await.unwrap().failed, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_rows_are_sent_again_in_order() {
    let broker = Broker::new();
    let (_directory, outbox) = new_outbox().await;
    broker.kill();
    outbox.add_batch(rows(120)).await.unwrap();
    let mut options = PublisherOptions::default();
    options.window_messages = 20;
    options.timeout = Duration::from_millis(500);
    let (relay, _) = relay(&outbox, &publisher(&broker, options));
    until(|| relay.counts().postponed > 0).await;
    broker.start();
    soon(relay.run_until_empty()).await.unwrap();
    let mut bodies = broker.drain_bodies("orders");
    let mut seen = std::collections::HashSet::new();
    bodies.retain(|body| seen.insert(body.clone()));
    assert_eq!(bodies, numbers(120));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_blocks_no_other_and_loses_nothing() {
    let broker = Broker::new();
    let (_directory, outbox) = new_outbox().await;
    let arguments = json!({"x-max-length": 1, "x-overflow": "reject-publish"});
    broker.api(
        "PUT",
        "queues/%2F/full",
        &json!({"durable": true, "arguments": arguments}),
    );
    let full = (0..120).map(|_| NewRow::new(Message::new("", "full", "")).unwrap());
    outbox
        .add_batch(full.chain(rows(3)).collect())
        .await
        .unwrap();
    let mut options = PublisherOptions::default();
    options.retries = 0;
    let (relay, _) = relay(&outbox, &publisher(&broker, options));
    until(|| relay.counts().confirmed >= 4).await;
    assert_eq!(broker.drain_bodies("orders"), numbers(3));
    assert!(relay.counts().postponed > 0);

    soon(relay.stop(TIMEOUT)).await.unwrap();
    assert_eq!(outbox.counts().await.unwrap().waiting, 119);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_ends_on_request_or_with_its_publisher_and_keeps_unconfirmed_rows() {
    let broker = Broker::new();
    let (_directory, outbox) = new_outbox().await;
    broker.kill();
    outbox.add_batch(rows(3)).await.unwrap();
    let mut options = PublisherOptions::default();
    options.timeout = Duration::MAX;
    let publisher = publisher(&broker, options);
    let (first, _) = relay(&outbox, &publisher);
    assert!(
        outbox
            .relay(publisher.clone(), RelayOptions::default(), drop)
            .is_err()
    );
    until(|| publisher.counts().waiting == 3).await;
    assert_eq!(soon(first.stop(Duration::ZERO)).await.unwrap().confirmed, 0);

    let (second, _) = relay(&outbox, &publisher);
    until(|| publisher.counts().waiting == 6).await;
    publisher.close(Duration::ZERO).await.unwrap_err();
    assert_eq!(
        soon(second.stopped()).await.unwrap_err().kind,
        ErrorKind::Closed
    );
    assert_eq!(outbox.counts().await.unwrap().waiting, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_are_limited_in_bytes_and_the_file_shrinks() {
    let broker = Broker::new();
    let (directory, outbox) = new_outbox().await;
    broker.kill();
    let row = |_| NewRow::new(Message::new("", "orders", vec![0; 1 << 20])).unwrap();
    outbox.add_batch((0..8).map(row).collect()).await.unwrap();
    let size = || directory.path().join("outbox").metadata().unwrap().len();
    assert!(size() > 8 << 20);
    let publisher = publisher(&broker, PublisherOptions::default());
    let mut options = RelayOptions::default();
    options.batch_bytes = 2 << 20;
    let relay = outbox.relay(publisher.clone(), options, drop).unwrap();
    until(|| publisher.counts().waiting >= 2).await;
    assert_eq!(publisher.counts().waiting, 2);
    broker.start();
    assert_eq!(soon(relay.run_until_empty()).await.unwrap().confirmed, 8);
    assert!(size() < 1 << 20);
    assert_eq!(outbox.add_batch(rows(1)).await.unwrap(), 9..10);
}

#[tokio::test]
async fn files_in_use_foreign_files_and_unknown_formats_are_refused_by_name() {
    async fn assert_refused(path: &Path, reason: &str) {
        let text = SqliteOutbox::open(path).await.unwrap_err().text;
        assert!(
            text.contains(path.to_str().unwrap()) && text.contains(reason),
            "{text}"
        );
    }
    let (directory, outbox) = new_outbox().await;
    let path = directory.path().join("outbox");
    assert_refused(&path, "in use").await;
    drop(outbox);
    let reopened = SqliteOutbox::open(&path).await.unwrap();
    assert_refused(&path, "in use").await;
    drop(reopened);
    let execute = |path: &Path, sql| Connection::open(path).unwrap().execute_batch(sql).unwrap();
    execute(&path, "PRAGMA user_version = 2");
    assert_refused(&path, "format version 2").await;

    let database = directory.path().join("other");
    let text = directory.path().join("text");
    execute(&database, "CREATE TABLE outbox (id)");
    std::fs::write(&text, "order 17\n").unwrap();
    for path in [database, text] {
        let before = std::fs::read(&path).unwrap();
        assert_refused(&path, "not a Menzil outbox").await;
        assert_eq!(std::fs::read(&path).unwrap(), before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_properties_and_the_mandatory_flag_survive() {
    let broker = Broker::new();
    let directory = tempfile::tempdir().unwrap();
    let outbox = SqliteOutbox::open(directory.path().join("outbox"))
        .await
        .unwrap();
    for message in outbox_properties::messages() {
        outbox.add(message).await.unwrap();
    }
    let options = broker.options().declare(Queue::new("orders"));
    let publisher = Publisher::start(options, PublisherOptions::default());
    let relay = outbox
        .relay(publisher, RelayOptions::default(), drop)
        .unwrap();
    outbox_properties::assert_relayed(&broker, &relay).await;
}
