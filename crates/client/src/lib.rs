//! An AMQP 0-9-1 client for Menzil and RabbitMQ that tracks the outcome of every message.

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
