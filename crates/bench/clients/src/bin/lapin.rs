//! Measures the rate of confirmed publishes with the lapin library. Messages have no IDs.

use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::{BasicProperties, Connection, ConnectionProperties, PublisherConfirm};
use menzil_bench_clients::{BODY, Load, Outcome, QUEUE};

#[tokio::main]
async fn main() -> Outcome {
    let load = Load::from_arguments()?;
    let connection = Connection::connect(&load.url(), ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel
        .confirm_select(ConfirmSelectOptions::default())
        .await?;
    let publish = async || {
        let properties = BasicProperties::default().with_delivery_mode(load.delivery_mode);
        let options = BasicPublishOptions::default();
        let sent = channel.basic_publish("".into(), QUEUE.into(), options, BODY, properties);
        Ok(sent.await?)
    };
    let wait_for_confirm = async |confirm: PublisherConfirm| {
        if !confirm.await?.is_ack() {
            return Err("got a nack".into());
        }
        Ok(())
    };
    load.run(publish, wait_for_confirm).await
}
