//! The PostgreSQL outbox.

use std::collections::{BTreeMap, HashSet};
use std::sync::mpsc;
use std::time::Duration;

use menzil_client::outbox::{OutboxCounts, PostgresOutbox, Relay, RelayEvent, RelayOptions};
use menzil_client::tokio_postgres::Client;
use menzil_client::{ErrorKind, Message, Publisher, PublisherOptions, Queue};
use serde_json::json;

use super::connect;
use crate::harness::{Broker, Control, Server, TIMEOUT, soon, until};
use crate::outbox_properties;

struct Setup {
    broker: Broker,
    postgres: Server,
    outbox: PostgresOutbox,
    client: Client,
}

async fn wait_for(client: &Client, condition: &str) {
    let sql = format!("SELECT {condition}");
    soon(async {
        while !client.query_one(&sql, &[]).await.unwrap().get::<_, bool>(0) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

fn options(lease: Duration) -> RelayOptions {
    let mut options = RelayOptions::default();
    options.batch_rows = 4;
    options.lease = lease;
    options.retry_delay = Duration::from_millis(10);
    options.poll_interval = Duration::from_millis(10);
    options
}

impl Setup {
    async fn new(settings: &[&str]) -> Self {
        let postgres = Server::spawn(&[&["postgres"], settings].concat());
        let mut client = connect(postgres.port).await.unwrap();
        let outbox = PostgresOutbox::new("outbox").unwrap();
        outbox.create_table(&mut client).await.unwrap();
        let broker = Broker::new();
        Self {
            broker,
            postgres,
            outbox,
            client,
        }
    }

    fn publisher(&self) -> Publisher {
        let broker = self.broker.options().declare(Queue::new("orders"));
        Publisher::start(broker, PublisherOptions::default())
    }

    fn relay(&self, publisher: Publisher, lease: Duration) -> (Relay, mpsc::Receiver<RelayEvent>) {
        let (sender, events) = mpsc::channel();
        let port = self.postgres.port;
        let report = move |event| drop(sender.send(event));
        (
            self.outbox
                .relay(move || connect(port), publisher, options(lease), report),
            events,
        )
    }

    async fn add(&self, key: Option<&str>, queue: &str, body: &str) {
        let message = Message::new("", queue, body.to_owned());
        self.outbox.add(&self.client, key, message).await.unwrap();
    }

    fn declare_limited(&self, queue: &str, length: u32) {
        let arguments = json!({"x-max-length": length, "x-overflow": "reject-publish"});
        let body = json!({"durable": true, "arguments": arguments});
        self.broker
            .api("PUT", &format!("queues/%2F/{queue}"), &body);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn only_commits_are_published_and_a_late_one_keeps_its_place() {
    let setup = Setup::new(&[]).await;
    let outbox = &setup.outbox;
    let port = setup.postgres.port;
    let message = |body| Message::new("", "orders", body);
    let (relay, _) = setup.relay(setup.publisher(), TIMEOUT);
    let mut client = connect(port).await.unwrap();
    let transaction = client.transaction().await.unwrap();
    outbox
        .add(&transaction, Some(""), message("rolled back"))
        .await
        .unwrap();
    transaction.rollback().await.unwrap();

    let late = client.transaction().await.unwrap();
    let invalid = outbox.add(&late, Some("\0"), message("")).await;
    assert_eq!(invalid.unwrap_err().kind, ErrorKind::Invalid);
    outbox.add(&late, Some(""), message("first")).await.unwrap();
    let other = connect(port).await.unwrap();
    let (added, ()) = tokio::join!(outbox.add(&other, Some(""), message("third")), async {
        wait_for(
            &setup.client,
            "EXISTS (SELECT FROM pg_locks WHERE NOT granted)",
        )
        .await;
        setup.add(Some("z"), "orders", "other key").await;
        until(|| relay.counts().confirmed == 1).await;
        outbox
            .add(&late, Some(""), message("second"))
            .await
            .unwrap();
        late.commit().await.unwrap();
    });
    added.unwrap();
    soon(relay.run_until_empty()).await.unwrap();
    assert_eq!(
        setup.broker.drain_bodies("orders"),
        ["other key", "first", "second", "third"]
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn a_bad_message_fails_alone_and_can_be_retried_or_discarded() {
    let setup = Setup::new(&[]).await;
    let outbox = &setup.outbox;
    let client = &setup.client;
    outbox
        .add(client, Some("k"), Message::new("missing", "", ""))
        .await
        .unwrap();
    setup.add(Some("k"), "later", "returned").await;
    setup.add(Some("k"), "orders", "good").await;
    let (relay, events) = setup.relay(setup.publisher(), TIMEOUT);
    let counts = soon(relay.run_until_empty()).await.unwrap();
    assert_eq!((counts.confirmed, counts.failed), (1, 2));
    assert_eq!(setup.broker.drain_bodies("orders"), ["good"]);

    let first = outbox.failed(client, 0, 1).await.unwrap().pop().unwrap();
    let second = outbox
        .failed(client, first.row_id, 9)
        .await
        .unwrap()
        .pop()
        .unwrap();
    assert!(first.reason.starts_with("refused") && second.reason.starts_with("returned"));
    assert!(matches!(events.try_recv(), Ok(RelayEvent::Failed(row)) if row == first));

    setup
        .broker
        .api("PUT", "queues/%2F/later", &json!({"durable": true}));
    setup.add(Some("k"), "later", "waiting").await;
    assert_eq!(outbox.retry(client, &[second.row_id, 99]).await.unwrap(), 1);
    assert_eq!(outbox.discard(client, &[1, 2, 3, 4, 5]).await.unwrap(), 1);
    soon(setup.relay(setup.publisher(), TIMEOUT).0.run_until_empty())
        .await
        .unwrap();
    let later = setup.broker.drain("later");
    assert_eq!(later[0]["payload"], "waiting");
    assert_eq!(later[1]["properties"]["message_id"], second.message_id);
    assert_eq!(
        outbox.counts(client).await.unwrap(),
        OutboxCounts::default()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn stuck_keys_starve_no_others_and_their_backlog_is_not_scanned() {
    const BACKLOG: i64 = 100_000;
    let setup = Setup::new(&["autovacuum=off"]).await;
    setup.declare_limited("full", 0);
    for key in ["a", "b", "c", "d", "e"] {
        setup.add(Some(key), "full", "").await;
    }
    let columns = "key, message_id, exchange, routing_key, mandatory, properties, body";
    let fill = format!(
        "INSERT INTO outbox ({columns})
         SELECT {columns} FROM outbox, generate_series(1, {BACKLOG}) WHERE key = 'a'"
    );
    setup.client.batch_execute(&fill).await.unwrap();
    for key in [Some("z"), Some("z"), None] {
        setup.add(key, "orders", "").await;
    }
    let (relay, _) = setup.relay(setup.publisher(), TIMEOUT);
    until(|| relay.counts().confirmed == 3 && relay.counts().postponed >= 10).await;
    soon(relay.stop(TIMEOUT)).await.unwrap();
    wait_for(
        &setup.client,
        "(SELECT n_tup_del = 3 FROM pg_stat_user_tables)",
    )
    .await;
    let sql = "SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)::int8
               FROM pg_stat_user_tables";
    let read: i64 = setup.client.query_one(sql, &[]).await.unwrap().get(0);
    assert!(read < BACKLOG, "{read} rows were read");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn a_lease_makes_its_rows_durable_and_outlives_postgres() {
    let mut setup = Setup::new(&["synchronous_commit=off", "wal_writer_delay=10s"]).await;
    setup.broker.kill();
    setup.add(Some("k"), "orders", "first").await;
    setup.add(Some("k"), "orders", "second").await;
    let publisher = setup.publisher();
    let (holder, events) = setup.relay(publisher.clone(), TIMEOUT * 2);
    until(|| publisher.counts().waiting == 1).await;
    setup.postgres.kill();
    setup.postgres.start();
    setup.client = connect(setup.postgres.port).await.unwrap();
    assert_eq!(setup.outbox.counts(&setup.client).await.unwrap().waiting, 2);

    setup.add(Some("z"), "orders", "other key").await;
    let other_publisher = setup.publisher();
    let (other, _) = setup.relay(other_publisher.clone(), TIMEOUT * 2);
    until(|| other_publisher.counts().waiting > 0).await;
    setup.broker.start();
    soon(other.run_until_empty()).await.unwrap();
    soon(holder.run_until_empty()).await.unwrap();
    assert!(matches!(events.try_recv(), Ok(RelayEvent::Database(_))));
    let mut bodies = setup.broker.drain_bodies("orders");
    bodies.retain(|body| body != "other key");
    assert_eq!(bodies, ["first", "second"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn another_relay_takes_over_from_a_frozen_one() {
    let setup = Setup::new(&[]).await;
    setup.broker.kill();
    setup.add(Some("k"), "orders", "first").await;
    // Its tasks run only during `block_on`. Afterwards its connection stays open and silent.
    let frozen = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let _relay = tokio::task::block_in_place(|| {
        frozen.block_on(async {
            let publisher = setup.publisher();
            let relay = setup.relay(publisher.clone(), Duration::from_secs(4));
            until(|| publisher.counts().waiting == 1).await;
            relay
        })
    });
    setup.broker.start();
    let counts = soon(setup.relay(setup.publisher(), TIMEOUT).0.run_until_empty()).await;
    frozen.shutdown_background();
    assert_eq!(counts.unwrap().confirmed, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn a_batch_is_limited_in_bytes() {
    let setup = Setup::new(&[]).await;
    setup.broker.kill();
    for key in [Some("a"), Some("b"), None, None] {
        setup.add(key, "orders", &"x".repeat(10_000)).await;
    }
    let publisher = setup.publisher();
    let port = setup.postgres.port;
    let mut options = options(TIMEOUT);
    options.batch_bytes = 20_000;
    let _relay = setup
        .outbox
        .relay(move || connect(port), publisher.clone(), options, drop);
    until(|| publisher.counts().waiting >= 2).await;
    let sql = "SELECT count(lease), count(lease) FILTER (WHERE key IS NULL) FROM outbox";
    let leased = setup.client.query_one(sql, &[]).await.unwrap();
    assert_eq!((leased.get(0), leased.get(1)), (2_i64, 1_i64));
}

/// Adds the next number of a key, which a counter in the same transaction assigns.
async fn write(
    outbox: &PostgresOutbox,
    port: u16,
    key: i32,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut client = connect(port).await?;
    let transaction = client.transaction().await?;
    let sql = "UPDATE counters SET last = last + 1 WHERE key = $1 RETURNING last";
    let number: i32 = transaction.query_one(sql, &[&key]).await?.get(0);
    let message = Message::new("", "limited", format!("{key} {number}"));
    outbox
        .add(&transaction, Some(&key.to_string()), message)
        .await?;
    Ok(transaction.commit().await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn three_relays_keep_the_order_of_keys_through_nacks_and_kills() {
    const KEYS: i32 = 6;
    let setup = Setup::new(&[]).await;
    setup.declare_limited("limited", 10);
    let sql = format!("CREATE TABLE counters AS SELECT generate_series(1, {KEYS}) key, 0 AS last");
    setup.client.batch_execute(&sql).await.unwrap();
    let writers = [(); 3].map(|()| {
        let outbox = setup.outbox.clone();
        let port = setup.postgres.port;
        tokio::spawn(async move {
            for key in (1..=KEYS).cycle().take(48) {
                while write(&outbox, port, key).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        })
    });
    let start = || {
        let publisher = setup.publisher();
        (
            setup.relay(publisher.clone(), Duration::from_secs(4)).0,
            publisher,
        )
    };
    let mut relays = [start(), start(), start()];
    let mut bodies = Vec::new();
    for round in 0..6 {
        let postponed = || {
            relays
                .iter()
                .map(|(relay, _)| relay.counts().postponed)
                .sum::<u64>()
        };
        let before = postponed();
        // A further row, so that there is a nack even if the others were all delivered.
        while postponed() == before {
            drop(soon(write(&setup.outbox, setup.postgres.port, 1)).await);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        bodies.extend(setup.broker.drain_bodies("limited"));
        let (relay, publisher) = std::mem::replace(&mut relays[round % 3], start());
        drop(relay);
        drop(publisher.close(Duration::ZERO).await);
        let servers: [&dyn Control; 2] = [&setup.postgres, &*setup.broker];
        if round % 2 == 1
            && let Some(server) = servers.get(round / 2)
        {
            server.kill();
            server.start();
        }
    }
    for writer in writers {
        soon(writer).await.unwrap();
    }
    soon(async {
        let pause = Duration::from_millis(20);
        while tokio::time::timeout(pause, relays[0].0.run_until_empty())
            .await
            .is_err()
        {
            bodies.extend(setup.broker.drain_bodies("limited"));
        }
    })
    .await;
    bodies.extend(setup.broker.drain_bodies("limited"));

    let mut seen = HashSet::new();
    let mut found = BTreeMap::<i32, Vec<i32>>::new();
    for body in bodies.iter().filter(|body| seen.insert(*body)) {
        let (key, number) = body.split_once(' ').unwrap();
        found
            .entry(key.parse().unwrap())
            .or_default()
            .push(number.parse().unwrap());
    }
    let client = connect(setup.postgres.port).await.unwrap();
    let counters = client
        .query("SELECT key, last FROM counters", &[])
        .await
        .unwrap();
    let expected = counters
        .iter()
        .map(|row| (row.get(0), (1..=row.get(1)).collect()));
    assert_eq!(found, expected.collect());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn names_are_quoted_and_foreign_tables_are_refused() {
    let mut setup = Setup::new(&[]).await;
    let port = setup.postgres.port;
    setup.outbox = PostgresOutbox::in_schema("public", "A.b\"; '$1 {x} --").unwrap();
    let (relay, events) = setup.relay(setup.publisher(), TIMEOUT);
    let event = events.recv_timeout(TIMEOUT).unwrap();
    assert!(matches!(event, RelayEvent::Database(error) if error.text.contains("create_table")));
    let create = async || {
        setup
            .outbox
            .create_table(&mut connect(port).await.unwrap())
            .await
    };
    tokio::try_join!(create(), create(), create()).unwrap();
    setup.add(Some("'"), "orders", "").await;
    assert_eq!(soon(relay.run_until_empty()).await.unwrap().confirmed, 1);

    let sql = "CREATE TABLE orders (); COMMENT ON TABLE outbox IS 'Menzil outbox, format 2'";
    setup.client.batch_execute(sql).await.unwrap();
    for (table, reason) in [
        ("orders", "not a Menzil outbox"),
        ("outbox", "format version 2"),
    ] {
        setup.outbox = PostgresOutbox::new(table).unwrap();
        let error = setup
            .outbox
            .create_table(&mut setup.client)
            .await
            .unwrap_err();
        assert!(
            error.text.contains(table) && error.text.contains(reason),
            "{error}"
        );
        let (relay, _) = setup.relay(setup.publisher(), TIMEOUT);
        assert_eq!(soon(relay.stopped()).await, Err(error));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
async fn all_properties_and_the_mandatory_flag_survive() {
    let setup = Setup::new(&[]).await;
    for message in outbox_properties::messages() {
        setup
            .outbox
            .add(&setup.client, None, message)
            .await
            .unwrap();
    }
    let (relay, _events) = setup.relay(setup.publisher(), TIMEOUT);
    outbox_properties::assert_relayed(&setup.broker, &relay).await;
}
