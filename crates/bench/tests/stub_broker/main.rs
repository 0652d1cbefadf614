//! Loads against stub brokers.

mod amqp;
mod mqtt;
