//! Inboxes: one effect per message, whatever the number of copies.

use std::sync::Arc;
use std::time::Duration;

use menzil_client::inbox::{PostgresInbox, SqliteInbox};
use menzil_client::tokio_postgres::{self, Client, NoTls};
use menzil_client::{
    Attempt, Consumer, ConsumerOptions, ErrorKind, Event, HandlerError, Message, Queue, rusqlite,
};
use tokio::sync::Semaphore;

use crate::consumer_subscription::{assert_empty, event, publish};
use crate::harness::{Broker, PATIENCE, Server, soon};

const TABLE: &str = "In\"box; --";
const QUOTED: &str = "\"In\"\"box; --\"";
const HOUR: Duration = Duration::from_hours(1);

fn message(id: u8) -> Message {
    Message::new("", "q", vec![id]).with_id(&[0xff, 0, id][..])
}

async fn connect(port: u16) -> Result<Client, tokio_postgres::Error> {
    let url = format!("postgresql://menzil@127.0.0.1:{port}/postgres");
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn count(client: &Client, rows: &str) -> i64 {
    let query = format!("SELECT count(*) FROM {rows}");
    client.query_one(&query, &[]).await.unwrap().get(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_lets_one_of_two_concurrent_transactions_apply_a_message() {
    let server = Server::spawn(&["postgres", "synchronous_commit=off"]);
    let open = async || connect(server.port).await.unwrap();
    let (mut one, mut two, observer) = (open().await, open().await, open().await);
    let inbox = PostgresInbox::new("a").with_table(TABLE).unwrap();
    tokio::try_join!(inbox.create_table(&one), inbox.create_table(&two)).unwrap();
    for (message, commits) in [(message(1), true), (message(2), false)] {
        let first = one.transaction().await.unwrap();
        let second = two.transaction().await.unwrap();
        assert!(inbox.record(&first, &message).await.unwrap());
        let end_first = async {
            while count(&observer, "pg_locks WHERE NOT granted").await == 0 {}
            if commits {
                first.commit().await.unwrap();
            } else {
                first.rollback().await.unwrap();
            }
        };
        let both = async { tokio::join!(inbox.record(&second, &message), end_first) };
        assert_eq!(soon(both).await.0.unwrap(), !commits);
        let setting = second.query_one("SHOW synchronous_commit", &[]).await;
        assert_eq!(setting.unwrap().get::<_, &str>(0), "on");
        second.commit().await.unwrap();
    }

    let other = PostgresInbox::new("b").in_schema("public", TABLE).unwrap();
    let transaction = one.transaction().await.unwrap();
    assert!(other.record(&transaction, &message(1)).await.unwrap());
    let error = other.record(&transaction, &Message::new("", "", "")).await;
    assert_eq!(error.unwrap_err().kind, ErrorKind::Invalid);
    let age = format!("UPDATE {QUOTED} SET recorded_at = now() - interval '2 hours'");
    transaction.batch_execute(&age).await.unwrap();
    assert!(!inbox.record(&transaction, &message(2)).await.unwrap());
    transaction.commit().await.unwrap();
    assert_eq!(inbox.prune(&one, Duration::MAX).await.unwrap(), 0);
    assert_eq!(inbox.prune(&one, HOUR).await.unwrap(), 1);
    assert_eq!(count(&one, QUOTED).await, 2);
    let missing = PostgresInbox::new("a").prune(&one, HOUR).await.unwrap_err();
    assert!(missing.text.contains("does not exist"), "{missing}");
}

async fn apply(port: u16, message: &Message) -> Result<(), HandlerError> {
    let mut client = connect(port).await.map_err(HandlerError::unavailable)?;
    let transaction = client.transaction().await?;
    if PostgresInbox::new("a")
        .record(&transaction, message)
        .await?
    {
        let insert = "INSERT INTO effects VALUES ($1)";
        transaction.execute(insert, &[&&*message.body]).await?;
    }
    Ok(transaction.commit().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_outlasts_postgres_and_acknowledges_duplicates() {
    let (broker, server) = (Broker::new(), Server::spawn(&["postgres"]));
    let (options, port) = (broker.options().declare(Queue::new("q")), server.port);
    let client = connect(port).await.unwrap();
    PostgresInbox::new("a").create_table(&client).await.unwrap();
    let create = client.batch_execute("CREATE TABLE effects (body bytea)");
    create.await.unwrap();
    server.kill();

    let mut settings = ConsumerOptions::new("q");
    settings.attempts_max = 1;
    settings.retry_delay_max = Duration::from_millis(200);
    let handled = Arc::new(Semaphore::new(0));
    let counter = Arc::clone(&handled);
    let handler = move |attempt: Attempt| {
        let counter = Arc::clone(&counter);
        async move {
            apply(port, &attempt.message).await?;
            counter.add_permits(1);
            Ok(())
        }
    };
    let consumer = Consumer::connect(options.clone(), settings, handler);
    let consumer = consumer.await.unwrap();
    let mut events = consumer.events();
    publish(&options, (0..12).map(|number| message(number / 3))).await;
    let is_retry = |one: &Event| matches!(one, Event::RetryScheduled { attempts: 2, .. });
    event(&mut events, is_retry).await;
    server.start();
    soon(handled.acquire_many(12)).await.unwrap().forget();
    let no_id = serde_json::json!({
        "routing_key": "q", "properties": {}, "payload": "no ID", "payload_encoding": "string",
    });
    broker.api("POST", "exchanges/%2F/amq.default/publish", &no_id);
    event(&mut events, |one| matches!(one, Event::DeadLettered { .. })).await;
    consumer.stop(PATIENCE).await.unwrap();
    assert_eq!(count(&connect(port).await.unwrap(), "effects").await, 4);
    assert_eq!(broker.drain_bodies("q.dead"), ["no ID"]);
    assert_empty(&options, "q").await;
}

#[test]
fn sqlite_applies_each_message_once_across_connections() {
    let folder = tempfile::tempdir().unwrap();
    let open = || {
        let connection = rusqlite::Connection::open(folder.path().join("shop.db")).unwrap();
        connection.busy_timeout(PATIENCE).unwrap();
        connection
    };
    let record = |inbox: &SqliteInbox, connection: &mut rusqlite::Connection, id| {
        let transaction = connection.transaction().unwrap();
        let result = inbox.record(&transaction, &message(id));
        transaction.commit().unwrap();
        result
    };
    let inbox = SqliteInbox::new("a").with_table(TABLE).unwrap();
    let mut connection = open();
    inbox.create_table(&connection).unwrap();
    let rolled_back = connection.transaction().unwrap();
    assert!(inbox.record(&rolled_back, &message(0)).unwrap());
    drop(rolled_back);
    let work = || {
        let mut connection = open();
        (0..10)
            .filter(|id| record(&inbox, &mut connection, *id).unwrap())
            .collect::<Vec<_>>()
    };
    let mut applied = std::thread::scope(|scope| {
        let threads = [scope.spawn(work), scope.spawn(work)];
        threads.map(|thread| thread.join().unwrap()).concat()
    });
    applied.sort_unstable();
    assert_eq!(applied, (0..10).collect::<Vec<_>>());

    let other = SqliteInbox::new("b").with_table(TABLE).unwrap();
    assert!(record(&other, &mut connection, 0).unwrap());
    let age = format!("UPDATE {QUOTED} SET recorded_at = recorded_at - 7200");
    connection.execute_batch(&age).unwrap();
    assert!(!record(&inbox, &mut connection, 0).unwrap());
    assert_eq!(inbox.prune(&connection, HOUR).unwrap(), 9);
    assert!(!record(&other, &mut connection, 0).unwrap());
    assert!(record(&inbox, &mut connection, 1).unwrap());
    connection.execute_batch("PRAGMA synchronous = 1").unwrap();
    let error = record(&inbox, &mut connection, 2).unwrap_err();
    assert!(error.text.contains("synchronous = FULL"), "{error}");
}
