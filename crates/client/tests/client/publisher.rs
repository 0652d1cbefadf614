//! The publisher while nothing fails.

use menzil_client::{Message, Publisher, PublisherOptions, Queue};

use crate::harness::{Broker, PATIENCE, until};

#[tokio::test(flavor = "multi_thread")]
async fn messages_are_confirmed_in_order_across_a_restart() {
    let broker = Broker::new();
    let options = broker.options().declare(Queue::new("orders"));
    let publisher = Publisher::connect(options, PublisherOptions::default())
        .await
        .unwrap();
    publisher
        .publish(Message::new("", "orders", "0"))
        .await
        .unwrap();
    broker.kill();
    until(|| !publisher.snapshot().is_connected).await;
    for number in 1..100 {
        drop(
            publisher
                .send(Message::new("", "orders", number.to_string()))
                .await,
        );
    }
    assert_eq!(publisher.counts().waiting, 99);
    broker.start();
    assert_eq!(publisher.close(PATIENCE).await.unwrap().confirmed, 100);
    let expected: Vec<_> = (0..100).map(|number| number.to_string()).collect();
    assert_eq!(broker.drain_bodies("orders"), expected);
}
