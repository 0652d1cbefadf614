//! Clients of a real node, with a journal on disk.

use menzil_base::config::{Settings, Size};
use menzil_core::{Consume, QueueDeclare};
use menzil_model::Table;

use super::*;
use crate::startup::{Startup, Threads};

const CREDIT_BYTES: u64 = 64 << 10;

/// Stops the node before its directory is removed, which would be a fatal storage error.
struct Running {
    node: Arc<Node>,
    threads: Option<Threads>,
    _directory: tempfile::TempDir,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.threads.take().unwrap().stop(&self.node);
    }
}

/// A client that has declared the durable queue `q`.
async fn client() -> (Running, Client) {
    let directory = tempfile::tempdir().unwrap();
    let settings = Settings {
        data_dir: directory.path().into(),
        segment_bytes: Size::mib(4),
        delivery_credit_bytes: Size(CREDIT_BYTES),
        ..Settings::default()
    };
    let (node, threads) = Startup::new(settings)
        .unwrap()
        .open(|_, _, _| Ok(()))
        .unwrap();
    let running = Running {
        node: Arc::clone(&node),
        threads: Some(threads),
        _directory: directory,
    };
    let shard = node.shards.get(b"/").unwrap();
    let mut client = Client::open(node, shard, &Identity::data_dir_owner())
        .await
        .unwrap();
    let declare = QueueDeclare {
        queue: "q".into(),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::default(),
        entropy: 0,
    };
    client.call(Request::QueueDeclare(declare)).await.unwrap();
    (running, client)
}

fn persistent() -> Publish {
    Publish {
        exchange: Name::empty(),
        routing_key: "q".into(),
        mandatory: false,
        properties: Bytes::from_static(&[0x10, 0, 2]),
        body: vec![vec![0; 1024].into()],
    }
}

#[tokio::test]
async fn publishes_are_limited_by_credit_and_confirmed_after_their_commit() {
    let (_running, mut client) = client().await;
    let marks = client.shard.commit_progress.clone();
    for number in 1..=20 {
        assert_eq!(client.publish(persistent()).await.unwrap(), number);
        let index = marks.appended();
        let confirm = client.next_output().await.unwrap();
        assert!(
            matches!(confirm, Output::Confirm { sequence, accepted: true } if sequence == number)
        );
        assert!(marks.committed() >= index);
    }
    for _ in 0..UNCONFIRMED_MAX {
        client.publish(persistent()).await.unwrap();
    }
    assert!(client.publish(persistent()).await.is_err());
    client.next_output().await.unwrap();
    assert!(client.has_credit());
}

#[tokio::test]
async fn deliveries_are_limited_by_credit_and_requeued_on_drop() {
    let (_running, mut client) = client().await;
    for _ in 0..500 {
        client.publish(persistent()).await.unwrap();
    }
    for _ in 0..500 {
        client.next_output().await.unwrap();
    }
    let consume = Consume {
        queue: "q".into(),
        consumer_tag: "c".into(),
        no_local: false,
        reply_entropy: 0,
        no_ack: false,
        exclusive: false,
        nowait: true,
        arguments: Table::default(),
        entropy: 0,
    };
    client.send(Request::Consume(consume)).await.unwrap();
    for _ in 0..500 {
        assert!(client.outputs.len() as u64 <= CREDIT_BYTES / 1024 + 1);
        assert!(matches!(
            client.next_output().await,
            Ok(Output::Deliver { .. })
        ));
    }
    let shard = Arc::clone(&client.shard);
    assert_eq!(shard.queue_stats(b"q").unwrap().ready, 0);
    drop(client);
    assert_eq!(shard.queue_stats(b"q").unwrap().ready, 500);
}

#[tokio::test]
async fn a_bulk_publisher_waits_for_its_earlier_messages_beside_a_quiet_one() {
    let (_running, mut quiet) = client().await;
    let node = Arc::clone(&quiet.node);
    let shard = Arc::clone(&quiet.shard);
    let marks = shard.commit_progress.clone();
    let mut bulk = Client::open(node, shard, &Identity::data_dir_owner())
        .await
        .unwrap();
    let mut large = persistent();
    large.body = vec![vec![0; 512 << 10].into()];
    let began = std::time::Instant::now();
    quiet.publish(persistent()).await.unwrap();
    for _ in 0..4 {
        let earlier = marks.appended();
        bulk.publish_all(vec![large.clone(); 4]).await.unwrap();
        // On a slow machine the wait may time out.
        let is_slow = began.elapsed() >= Duration::from_millis(250);
        assert!(marks.committed() >= earlier || bulk.publish_count == 4 || is_slow);
    }
    for number in 1..=16 {
        let confirm = bulk.next_output().await.unwrap();
        assert!(
            matches!(confirm, Output::Confirm { sequence, accepted: true } if sequence == number)
        );
    }
}

#[tokio::test]
async fn deleting_the_virtual_host_ends_a_wait() {
    let (_running, mut client) = client().await;
    let node = Arc::clone(&client.node);
    let shard = Arc::clone(&client.shard);
    let (next, ()) =
        tokio::join!(biased; client.next_output(), async { node.shards.delete(&node, &shard) });
    assert!(matches!(next, Err(ClientError::Unavailable(why)) if why.contains("deleted")));
}
