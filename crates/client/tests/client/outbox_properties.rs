//! Messages pass through both outboxes unchanged.

use menzil_client::outbox::{PostgresOutbox, RelayOptions, SqliteOutbox};
use menzil_client::{
    FieldValue, Message, Publisher, PublisherOptions, Queue, Subscription, SubscriptionOptions,
    Table,
};

use crate::harness::{Broker, Server, soon};
use crate::outbox_postgres::connect;

fn message() -> Message {
    let mut message = Message::new("", "orders", (0..=255).collect::<Vec<u8>>())
        .with_id("order\0 17")
        .with_header("binary", FieldValue::Binary(vec![0, 255].into()))
        .with_header("decimal", FieldValue::Decimal(2, 1999))
        .with_header(
            "nested",
            FieldValue::Table(Table::new().with("small", FieldValue::I16(-2))),
        );
    let properties = &mut message.properties;
    properties.content_type = Some("application/octet-stream".into());
    properties.content_encoding = Some("identity".into());
    properties.priority = Some(3);
    properties.correlation_id = Some(b"\xff\0".as_slice().into());
    properties.reply_to = Some("replies".into());
    properties.expiration = Some("3600000".into());
    properties.timestamp = Some(1_700_000_000);
    properties.kind = Some("order.created".into());
    properties.user_id = Some("guest".into());
    properties.app_id = Some("shop".into());
    properties.cluster_id = Some("".into());
    message
}

#[tokio::test(flavor = "multi_thread")]
async fn all_properties_and_the_mandatory_flag_survive() {
    let (broker, postgres) = (Broker::new(), Server::spawn(&["postgres"]));
    let options = broker.options().declare(Queue::new("orders"));
    let publisher = Publisher::start(options.clone(), PublisherOptions::default());
    let mut unroutable = Message::new("", "nowhere", "");
    unroutable.mandatory = false;

    let (directory, port) = (tempfile::tempdir().unwrap(), postgres.port);
    let file = SqliteOutbox::open(directory.path().join("outbox"))
        .await
        .unwrap();
    let (table, mut client) = (
        PostgresOutbox::new("outbox").unwrap(),
        connect(port).await.unwrap(),
    );
    table.create_table(&mut client).await.unwrap();
    for message in [message(), unroutable] {
        file.add(message.clone()).await.unwrap();
        table.add(&client, None, message).await.unwrap();
    }
    let relays = [
        file.relay(publisher.clone(), RelayOptions::default(), drop)
            .unwrap(),
        table.relay(
            move || connect(port),
            publisher,
            RelayOptions::default(),
            drop,
        ),
    ];
    let subscription = Subscription::start(options, SubscriptionOptions::new("orders"));
    for relay in relays {
        assert_eq!(soon(relay.run_until_empty()).await.unwrap().confirmed, 2);
        let delivery = soon(subscription.recv()).await.unwrap().unwrap();
        let found = &delivery.message;
        assert_eq!(
            (&found.properties, &found.body),
            (&message().properties, &message().body)
        );
        delivery.ack().unwrap();
    }
}
