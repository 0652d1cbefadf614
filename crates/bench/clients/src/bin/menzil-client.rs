//! Measures the rate of confirmed publishes with `menzil-client`. With its default options, every
//! message is mandatory, gets an ID and is kept until its confirm.

use menzil_bench_clients::{BODY, Load, Outcome, QUEUE};
use menzil_client::{ConnectOptions, Message, Publisher, PublisherOptions};

#[tokio::main]
async fn main() -> Outcome {
    let load = Load::from_arguments()?;
    let broker = ConnectOptions::new(&load.url())?;
    let publisher = Publisher::connect(broker, PublisherOptions::default()).await?;
    let publish = async || {
        let mut message = Message::new("", QUEUE, BODY);
        message.properties.delivery_mode = Some(load.delivery_mode);
        Ok(publisher.send(message).await)
    };
    load.run(publish, async |outcome| Ok(outcome.await.map(drop)?))
        .await
}
