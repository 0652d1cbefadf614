//! Measures the rate of confirmed publishes with the amqprs library. Messages have no IDs.
//!
//! The library does not return a future for each confirm, so the
//! program tracks the last acknowledged delivery tag.

use amqprs::callbacks::ChannelCallback;
use amqprs::channel::{BasicPublishArguments, Channel, ConfirmSelectArguments};
use amqprs::connection::{Connection, OpenConnectionArguments};
use amqprs::error::Error;
use amqprs::{Ack, BasicProperties, Cancel, CloseChannel, Nack, Return};
use menzil_bench_clients::{BODY, Load, Outcome, QUEUE};
use tokio::sync::watch;

#[tokio::main]
async fn main() -> Outcome {
    let load = Load::from_arguments()?;
    let broker = OpenConnectionArguments::new("127.0.0.1", load.port, "guest", "guest");
    let connection = Connection::open(&broker).await?;
    let channel = connection.open_channel(None).await?;
    let (sender, mut last_ack) = watch::channel(0);
    channel.register_callback(Acks(Some(sender))).await?;
    channel
        .confirm_select(ConfirmSelectArguments::default())
        .await?;
    let mut sequence = 0;
    let publish = async || {
        let mut properties = BasicProperties::default();
        properties.with_delivery_mode(load.delivery_mode);
        let destination = BasicPublishArguments::new("", QUEUE);
        channel
            .basic_publish(properties, BODY.to_vec(), destination)
            .await?;
        sequence += 1;
        Ok(sequence)
    };

    let wait_for_confirm = async |sequence| {
        last_ack.wait_for(|last| *last >= sequence).await?;
        Ok(())
    };
    load.run(publish, wait_for_confirm).await
}

/// Reports the last acknowledged delivery tag. A nack or a close drops the sender, which ends the
/// run.
struct Acks(Option<watch::Sender<u64>>);

#[async_trait::async_trait]
impl ChannelCallback for Acks {
    async fn publish_ack(&mut self, _: &Channel, ack: Ack) {
        if let Some(sender) = &self.0 {
            sender.send_modify(|last| *last = ack.delivery_tag().max(*last));
        }
    }

    async fn publish_nack(&mut self, _: &Channel, _: Nack) {
        self.0 = None;
    }

    async fn close(&mut self, _: &Channel, _: CloseChannel) -> Result<(), Error> {
        self.0 = None;
        Ok(())
    }

    async fn cancel(&mut self, _: &Channel, _: Cancel) -> Result<(), Error> {
        Ok(())
    }

    async fn flow(&mut self, _: &Channel, active: bool) -> Result<bool, Error> {
        Ok(active)
    }

    async fn publish_return(&mut self, _: &Channel, _: Return, _: BasicProperties, _: Vec<u8>) {}
}
