//! Sequences of operations of three clients of a shard.
#![no_main]
#![allow(dead_code, reason = "the tests need more of their modules")]

#[path = "../../tests/mqtt/broker.rs"]
mod broker;
#[path = "../../tests/mqtt/client.rs"]
mod client;
#[path = "../../tests/mqtt/operations.rs"]
mod operations;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    operations::play(input);
});
