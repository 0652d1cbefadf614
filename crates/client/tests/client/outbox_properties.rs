//! Checks that messages pass through an outbox unchanged.

use menzil_client::outbox::Relay;
use menzil_client::{FieldValue, Message, Subscription, SubscriptionOptions, Table};

use crate::harness::{Broker, soon};

/// A message to `orders` with every property, and an unroutable one that is not mandatory.
pub(crate) fn messages() -> [Message; 2] {
    let mut unroutable = Message::new("", "nowhere", "");
    unroutable.mandatory = false;
    [message(), unroutable]
}

/// Runs the relay of an outbox that holds [`messages`], and checks what arrives.
pub(crate) async fn assert_relayed(broker: &Broker, relay: &Relay) {
    assert_eq!(soon(relay.run_until_empty()).await.unwrap().confirmed, 2);
    let subscription = Subscription::start(broker.options(), SubscriptionOptions::new("orders"));
    let delivery = soon(subscription.recv()).await.unwrap().unwrap();
    assert_eq!(delivery.message.properties, message().properties);
    assert_eq!(delivery.message.body, message().body);
    delivery.ack().unwrap();
}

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
