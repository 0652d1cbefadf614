//! The client against real servers: Menzil, or RabbitMQ with `CLIENT_BROKER=rabbitmq`.
#![cfg(test)]

mod consumer;
mod consumer_subscription;
mod harness;
#[cfg(feature = "sqlite")]
mod inbox;
#[cfg(any(feature = "sqlite", feature = "postgres"))]
mod outbox_properties;
#[cfg(feature = "sqlite")]
mod outbox_sqlite;
mod publisher;
#[cfg(feature = "postgres")]
mod system;
