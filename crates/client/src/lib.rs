//! An AMQP 0-9-1 client for Menzil and RabbitMQ that tracks the outcome of every message.
//!
//! | To | Use |
//! |---|---|
//! | Name the brokers and the topology | [`ConnectOptions`] |
//! | Publish with confirms, across reconnects | [`Publisher`] |
//! | Keep messages across a crash of the application | `outbox`, with the feature `sqlite` or `postgres` |
//! | Run a handler, with retries and dead letters | [`Consumer`] |
//! | Acknowledge deliveries yourself | [`Subscription`] |
//! | Apply each message once | `inbox`, with the same features |
//!
//! ```no_run
//! use menzil_client::{ConnectOptions, Message, Publisher, PublisherOptions, Queue};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let broker = ConnectOptions::new("amqp://localhost")?.declare(Queue::new("orders"));
//! let publisher = Publisher::connect(broker, PublisherOptions::default()).await?;
//! publisher.publish(Message::new("", "orders", "order 17")).await?;
//! # Ok(())
//! # }
//! ```
//!
//! `docs/guides/client.md` in the repository builds an order service from these parts.

mod address;
mod connection;
mod connector;
mod consumer;
mod error;
mod event;
#[cfg(any(feature = "sqlite", feature = "postgres"))]
pub mod inbox;
mod message;
mod options;
#[cfg(any(feature = "sqlite", feature = "postgres"))]
pub mod outbox;
mod properties;
mod publisher;
pub mod raw;
mod short_string;
#[cfg(any(feature = "sqlite", feature = "postgres"))]
mod sql;
mod subscription;
mod table;
mod tls;
mod topology;

pub use bytes::Bytes;
#[cfg(feature = "sqlite")]
pub use rusqlite;
pub use rustls;
#[cfg(feature = "postgres")]
pub use tokio_postgres;

pub use consumer::{Attempt, Consumer, ConsumerOptions, DeadLetter, HandlerError};
pub use error::{Error, ErrorKind};
pub use event::{Event, Events};
pub use message::Message;
pub use options::ConnectOptions;
pub use properties::Properties;
pub use publisher::{
    CloseError, Confirmation, Confirmed, Counts, Failure, MessageState, OpenMessage, PublishError,
    Publisher, PublisherOptions, Snapshot,
};
pub use short_string::ShortString;
pub use subscription::{Acknowledger, Delivery, Subscription, SubscriptionOptions};
pub use table::{FieldValue, Table};
pub use topology::{Binding, Declaration, Exchange, Queue};

/// Compiles the examples of the guide.
#[cfg(all(doctest, feature = "sqlite", feature = "postgres"))]
#[doc = include_str!("../../../docs/guides/client.md")]
struct Guide;
