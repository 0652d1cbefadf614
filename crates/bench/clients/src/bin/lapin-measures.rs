//! Measures a broker through an ordinary client library: pipelined and single confirms, on one
//! connection and on eight, and the latency and rate from publisher to consumer.
//!
//! ```text
//! lapin-measures amqp://guest:guest@127.0.0.1:5672/%2f [SECONDS] [QUEUE-TYPE]
//! ```
//! It prints one JSON object. The client causes most of the cost, so the rates serve to compare
//! brokers and are not a broker's maximum.

use futures_lite::StreamExt as _;
use lapin::options::{
    BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions,
    QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The maximum number of unconfirmed messages on a connection. Few clients allow more.
const UNCONFIRMED_MAX: usize = 1000;
/// The maximum number of messages that may be published but not yet delivered.
const UNDELIVERED_MAX: usize = 10_000;
const BODY: [u8; 100] = [b'm'; 100];
const TRANSIENT: u8 = 1;
const PERSISTENT: u8 = 2;

type Failure = Box<dyn std::error::Error + Send + Sync>;

struct Load {
    uri: String,
    /// The duration of each measurement.
    time: Duration,
    queue_type: Option<String>,
    queue: ShortString,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let mut args = std::env::args().skip(1);
    let uri = args
        .next()
        .unwrap_or_else(|| "amqp://guest:guest@127.0.0.1:5672/%2f".to_owned());
    let seconds = args.next().map_or(Ok(3.0), |text| text.parse())?;
    let load = Arc::new(Load {
        uri,
        time: Duration::try_from_secs_f64(seconds)?,
        queue_type: args.next(),
        queue: format!("bench.lapin.{}", std::process::id()).into(),
    });

    let setup = load.connect().await?;
    load.declare(&setup).await?;
    let figures = load.clone().measure().await;
    let options = QueueDeleteOptions::default();
    setup.queue_delete(load.queue.clone(), options).await?;
    let texts: Vec<String> = figures?
        .iter()
        .map(|(name, value)| format!("\"{name}\": {value:.1}"))
        .collect();
    println!("{{{}}}", texts.join(", "));
    Ok(())
}

impl Load {
    async fn measure(self: Arc<Self>) -> Result<Vec<(&'static str, f64)>, Failure> {
        let end_to_end = self.end_to_end_p50().await?;
        Ok(vec![
            ("end_to_end_p50_us", end_to_end),
            ("end_to_end_per_second", self.end_to_end_rate().await?),
            ("confirm_p50_us", self.confirm_p50().await?),
            (
                "pipelined_confirms_per_second",
                self.clone().confirm_rate(1, TRANSIENT).await?,
            ),
            (
                "durable_1_per_second",
                self.clone().confirm_rate(1, PERSISTENT).await?,
            ),
            (
                "durable_8_per_second",
                self.clone().confirm_rate(8, PERSISTENT).await?,
            ),
        ])
    }

    async fn connect(&self) -> Result<Channel, Failure> {
        let connection = Connection::connect(&self.uri, ConnectionProperties::default()).await?;
        Ok(connection.create_channel().await?)
    }

    async fn declare(&self, channel: &Channel) -> Result<(), Failure> {
        let mut arguments = FieldTable::default();
        if let Some(kind) = &self.queue_type {
            let kind = AMQPValue::LongString(kind.as_str().into());
            arguments.insert("x-queue-type".into(), kind);
        }
        let options = QueueDeclareOptions::durable();
        channel
            .queue_declare(self.queue.clone(), options, arguments)
            .await?;
        Ok(())
    }

    async fn open_confirm_channel(&self) -> Result<Channel, Failure> {
        let channel = self.connect().await?;
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await?;
        Ok(channel)
    }

    async fn publish(
        &self,
        channel: &Channel,
        delivery_mode: u8,
    ) -> Result<lapin::PublisherConfirm, Failure> {
        Ok(channel
            .basic_publish(
                "".into(),
                self.queue.clone(),
                BasicPublishOptions::default(),
                &BODY,
                BasicProperties::default().with_delivery_mode(delivery_mode),
            )
            .await?)
    }

    /// Measures confirmed messages per second, with pipelined publishes on each connection.
    async fn confirm_rate(
        self: Arc<Self>,
        connections: u32,
        delivery_mode: u8,
    ) -> Result<f64, Failure> {
        let mut channels = Vec::new();
        for _ in 0..connections {
            channels.push(self.open_confirm_channel().await?);
        }
        let start = Instant::now();
        let tasks: Vec<_> = channels
            .into_iter()
            .map(|channel| tokio::spawn(self.clone().pipeline(channel, delivery_mode, start)))
            .collect();
        let mut confirmed = 0;
        for task in tasks {
            confirmed += task.await??;
        }
        Ok(f64::from(confirmed) / start.elapsed().as_secs_f64())
    }

    /// Publishes with at most [`UNCONFIRMED_MAX`] unconfirmed messages until the time is up.
    /// Returns the number of confirmed messages.
    async fn pipeline(
        self: Arc<Self>,
        channel: Channel,
        delivery_mode: u8,
        start: Instant,
    ) -> Result<u32, Failure> {
        let mut unconfirmed = VecDeque::new();
        let mut confirmed = 0;
        while start.elapsed() < self.time {
            unconfirmed.push_back(self.publish(&channel, delivery_mode).await?);
            if unconfirmed.len() >= UNCONFIRMED_MAX
                && let Some(oldest) = unconfirmed.pop_front()
            {
                require_ack(oldest.await?)?;
                confirmed += 1;
            }
        }
        for confirm in unconfirmed {
            require_ack(confirm.await?)?;
            confirmed += 1;
        }
        Ok(confirmed)
    }

    /// Measures the median time in µs from the publish of one persistent message to its confirm.
    async fn confirm_p50(&self) -> Result<f64, Failure> {
        let channel = self.open_confirm_channel().await?;
        let start = Instant::now();
        let mut times = Vec::new();
        while start.elapsed() < self.time {
            let sent = Instant::now();
            let confirm = self.publish(&channel, PERSISTENT).await?;
            require_ack(confirm.await?)?;
            times.push(sent.elapsed());
        }
        median_micros(times)
    }

    async fn start_consumer(&self) -> Result<lapin::Consumer, Failure> {
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let channel = self.connect().await?;
        Ok(channel
            .basic_consume(
                self.queue.clone(),
                "c".into(),
                options,
                FieldTable::default(),
            )
            .await?)
    }

    /// Measures the median time in µs from the publish of one message to its delivery on another
    /// connection.
    async fn end_to_end_p50(&self) -> Result<f64, Failure> {
        let mut consumer = self.start_consumer().await?;
        let channel = self.connect().await?;
        let start = Instant::now();
        let mut times = Vec::new();
        while start.elapsed() < self.time {
            let sent = Instant::now();
            let _unconfirmed = self.publish(&channel, TRANSIENT).await?;
            consumer
                .next()
                .await
                .ok_or("the consumer was cancelled")??;
            times.push(sent.elapsed());
        }
        median_micros(times)
    }

    /// Measures delivered messages per second, published on one connection and consumed on another.
    async fn end_to_end_rate(self: &Arc<Self>) -> Result<f64, Failure> {
        let mut consumer = self.start_consumer().await?;
        let channel = self.connect().await?;
        let permits = Arc::new(Semaphore::new(UNDELIVERED_MAX));
        let load = self.clone();
        let publisher_permits = permits.clone();
        let publisher = tokio::spawn(async move {
            while let Ok(permit) = publisher_permits.acquire().await {
                // The consumer returns this permit when the message is delivered.
                permit.forget();
                let _unconfirmed = load.publish(&channel, TRANSIENT).await?;
            }
            Ok::<(), Failure>(())
        });

        let start = Instant::now();
        let mut delivered = 0u32;
        while start.elapsed() < self.time {
            consumer
                .next()
                .await
                .ok_or("the consumer was cancelled")??;
            delivered += 1;
            permits.add_permits(1);
        }

        let rate = f64::from(delivered) / start.elapsed().as_secs_f64();
        permits.close();
        publisher.await??;
        Ok(rate)
    }
}

fn require_ack(confirmation: Confirmation) -> Result<(), Failure> {
    match confirmation {
        Confirmation::Ack(_) => Ok(()),
        Confirmation::Nack(_) | Confirmation::NotRequested => Err("a message was refused".into()),
    }
}

fn median_micros(mut times: Vec<Duration>) -> Result<f64, Failure> {
    times.sort_unstable();
    let middle = times.get(times.len() / 2).ok_or("nothing was measured")?;
    Ok(middle.as_secs_f64() * 1e6)
}
