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
mod codec_sequences;
mod connecting;
mod corpus;
mod failover;
mod mosquitto_db;
mod operations;
mod properties;
mod publishing;
mod round_trips;
mod sequence_files;
mod session_sequences;
mod violations;
mod walk;
