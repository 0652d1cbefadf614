//! fe2o3-amqp against the port in the first argument. The queues `work` and `full` must exist.

use fe2o3_amqp::types::messaging::{Message, Outcome, Properties};
use fe2o3_amqp::types::primitives::Binary;
use fe2o3_amqp::{Connection, Receiver, Sender, Session};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let port = std::env::args().nth(1).ok_or("no port")?;
    let url = |password| format!("amqp://guest:{password}@127.0.0.1:{port}");
    assert!(
        Connection::open("fe2o3", url("wrong").as_str())
            .await
            .is_err()
    );
    let mut connection = Connection::open("fe2o3", url("guest").as_str()).await?;
    let mut session = Session::begin(&mut connection).await?;

    let mut sender = Sender::attach(&mut session, "out", "/queues/work").await?;
    let mut receiver = Receiver::attach(&mut session, "in", "/queues/work").await?;
    for number in 0..1500_u32 {
        assert!(sender.send(number).await?.is_accepted());
    }
    for number in 0..1500 {
        let delivery = receiver.recv::<u32>().await?;
        assert_eq!(*delivery.body(), number);
        receiver.accept(&delivery).await?;
    }
    let large = Binary::from(vec![7; 500_000]);
    assert!(sender.send(large.clone()).await?.is_accepted());
    let first = receiver.recv::<Binary>().await?;
    receiver.release(&first).await?;
    let again = receiver.recv::<Binary>().await?;
    assert_eq!(*again.body(), large);
    receiver.reject(&again, None).await?;

    let mut full = Sender::attach(&mut session, "full", "/queues/full").await?;
    assert!(matches!(full.send("refused").await?, Outcome::Rejected(_)));
    let mut nowhere = Sender::attach(&mut session, "nowhere", "/exchanges/amq.topic/none").await?;
    let message = Message::builder()
        .properties(Properties::builder().subject("s").build())
        .value("lost");
    assert!(nowhere.send(message.build()).await?.is_released());
    let missing = Sender::attach(&mut session, "missing", "/queues/none").await;
    assert!(format!("{missing:?}").contains("NotFound"), "{missing:?}");

    for link in [sender, full, nowhere] {
        link.close().await?;
    }
    receiver.close().await?;
    session.end().await?;
    Ok(connection.close().await?)
}
