//! Tests of the MQTT codec, and of the protocol session with a real shard in memory.
#![cfg(test)]
#![expect(
    clippy::cast_possible_truncation,
    clippy::disallowed_methods,
    reason = "test values are small, and tests read data files"
)]

mod arbitrary_input;
mod authenticating;
mod broker;
mod client;
mod connecting;
mod corpus;
mod failover;
mod mosquitto_db;
mod operations;
mod properties;
mod publishing;
mod round_trips;
mod system;
mod violations;
mod walk;
