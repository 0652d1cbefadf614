//! The client against real servers: Menzil, or RabbitMQ with `CLIENT_BROKER=rabbitmq`.
#![cfg(test)]

mod consumer;
mod consumer_subscription;
mod harness;
#[cfg(all(feature = "sqlite", feature = "postgres"))]
mod inbox;
#[cfg(feature = "postgres")]
mod outbox_postgres;
#[cfg(all(feature = "sqlite", feature = "postgres"))]
mod outbox_properties;
#[cfg(feature = "sqlite")]
mod outbox_sqlite;
mod publisher;
