//! The PostgreSQL inbox.

use std::sync::Arc;
use std::time::Duration;

use menzil_client::inbox::PostgresInbox;
use menzil_client::tokio_postgres::Client;
use menzil_client::{
    Attempt, Consumer, ConsumerOptions, ErrorKind, Event, HandlerError, Message, Queue,
};
use tokio::sync::Semaphore;

use super::connect;
use crate::consumer_subscription::{assert_empty, event, publish};
use crate::harness::{Broker, Control, Server, TIMEOUT, soon};
use crate::inbox::{HOUR, QUOTED, TABLE, message};

async fn count(client: &Client, rows: &str) -> i64 {
    let query = format!("SELECT count(*) FROM {rows}");
    client.query_one(&query, &[]).await.unwrap().get(0)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn postgres_lets_one_of_two_concurrent_transactions_apply_a_message() {
    let server = Server::spawn(&["postgres", "synchronous_commit=off"]);
    let open = async || connect(server.port).await.unwrap();
    let mut one = open().await;
    let mut two = open().await;
    let observer = open().await;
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
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn a_consumer_outlasts_postgres_and_acknowledges_duplicates() {
    let broker = Broker::new();
    let server = Server::spawn(&["postgres"]);
    let options = broker.options().declare(Queue::new("q"));
    let port = server.port;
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
    let consumer = Consumer::connect(options.clone(), settings, handler)
        .await
        .unwrap();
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
    event(&mut events, |event| {
        matches!(event, Event::DeadLettered { .. })
    })
    .await;
    consumer.stop(TIMEOUT).await.unwrap();
    assert_eq!(count(&connect(port).await.unwrap(), "effects").await, 4);
    assert_eq!(broker.drain_bodies("q.dead"), ["no ID"]);
    assert_empty(&options, "q").await;
}
