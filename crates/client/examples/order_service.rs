//! The order service of `docs/guides/client.md`. Any process can be killed at any time, and every
//! order still gets exactly one invoice.
//!
//! ```text
//! order_service orders|relay|billing AMQP-URL POSTGRES-URL
//! ```
//! `orders` places example orders and relays their events. `relay` only empties the outbox.
//! `billing` writes invoices. Each can run several times.

use std::sync::Arc;
use std::time::Duration;

use menzil_client::inbox::PostgresInbox;
use menzil_client::outbox::{PostgresOutbox, Relay, RelayOptions};
use menzil_client::tokio_postgres::{self, Client, NoTls};
use menzil_client::{
    Attempt, Binding, ConnectOptions, Consumer, ConsumerOptions, Exchange, HandlerError, Message,
    Publisher, PublisherOptions, Queue,
};
use tokio::sync::Mutex;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// `invoices` has no unique key: only the inbox prevents a second invoice.
const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS orders (id bigserial PRIMARY KEY, customer text NOT NULL);
    CREATE TABLE IF NOT EXISTS invoices (order_id bigint NOT NULL)";

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let usage = "usage: order_service orders|relay|billing AMQP-URL POSTGRES-URL";
    let [role, broker, url] = arguments.try_into().map_err(|_| usage)?;
    let broker = ConnectOptions::new(&broker)?
        .declare(Exchange::new("orders", "topic"))
        .declare(Queue::new("billing"))
        .declare(Binding::new("orders", "billing", "order.created"));
    let database = Arc::new(Database {
        url,
        idle: Mutex::default(),
    });
    let outbox = PostgresOutbox::new("outbox")?;
    let inbox = PostgresInbox::new("billing");
    let mut client = database.take().await?;
    client.batch_execute(SCHEMA).await?;
    outbox.create_table(&mut client).await?;
    inbox.create_table(&client).await?;
    database.put_back(client).await;

    match role.as_str() {
        "orders" => {
            let _relay = relay(&outbox, &database, broker);
            loop {
                let customer = format!("customer-{}", fastrand::u32(..1000));
                if let Err(error) = place_order(&database, &outbox, &customer).await {
                    eprintln!("cannot place an order: {error}");
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        "relay" => Ok(relay(&outbox, &database, broker)
            .run_until_empty()
            .await
            .map(drop)?),
        "billing" => {
            let handler = move |attempt| bill(Arc::clone(&database), inbox.clone(), attempt);
            let consumer = Consumer::start(broker, ConsumerOptions::new("billing"), handler);
            Err(consumer.stopped().await.into())
        }
        _ => Err(usage.into()),
    }
}

fn relay(outbox: &PostgresOutbox, database: &Arc<Database>, broker: ConnectOptions) -> Relay {
    let publisher = Publisher::start(broker, PublisherOptions::default());
    let database = Arc::clone(database);
    let connect = move || {
        let database = Arc::clone(&database);
        async move { database.take().await }
    };
    let mut options = RelayOptions::default();
    options.lease = Duration::from_secs(10);
    outbox.relay(connect, publisher, options, |event| eprintln!("{event:?}"))
}

async fn place_order(
    database: &Database,
    outbox: &PostgresOutbox,
    customer: &str,
) -> Result<(), Failure> {
    let mut client = database.take().await?;
    let transaction = client.transaction().await?;
    let insert = "INSERT INTO orders (customer) VALUES ($1) RETURNING id";
    let order: i64 = transaction.query_one(insert, &[&customer]).await?.get(0);
    let event = Message::new("orders", "order.created", order.to_string());
    outbox.add(&transaction, Some(customer), event).await?;
    transaction.commit().await?;
    database.put_back(client).await;
    Ok(())
}

async fn bill(
    database: Arc<Database>,
    inbox: PostgresInbox,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    let body = String::from_utf8_lossy(&attempt.message.body);
    let order: i64 = body.parse().map_err(HandlerError::permanent)?;
    let down = HandlerError::unavailable;
    let mut client = database.take().await.map_err(down)?;
    let transaction = client.transaction().await.map_err(down)?;
    if inbox.record(&transaction, &attempt.message).await? {
        let insert = "INSERT INTO invoices VALUES ($1)";
        transaction.execute(insert, &[&order]).await.map_err(down)?;
    }
    transaction.commit().await.map_err(down)?;
    database.put_back(client).await;
    Ok(())
}

/// A minimal pool. A connection that has failed is not put back.
struct Database {
    url: String,
    idle: Mutex<Vec<Client>>,
}

impl Database {
    async fn take(&self) -> Result<Client, tokio_postgres::Error> {
        if let Some(client) = self.idle.lock().await.pop() {
            return Ok(client);
        }
        let (client, connection) = tokio_postgres::connect(&self.url, NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    async fn put_back(&self, client: Client) {
        self.idle.lock().await.push(client);
    }
}
