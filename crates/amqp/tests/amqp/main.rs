//! Tests of the AMQP 0-9-1 protocol session, with a stub driver and core.
#![cfg(test)]

mod connection;
mod corpus;
mod deliveries;
mod handshake;
mod input;
mod outputs;
mod peer;
mod relay;
mod requests;
mod suspension;
mod violations;
