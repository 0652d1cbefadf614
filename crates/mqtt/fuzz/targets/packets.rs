//! Fuzzes the codec: decoding must not depend on the split, and decoded packets must round-trip.
#![no_main]

#[path = "../../tests/mqtt/walk.rs"]
mod walk;

use libfuzzer_sys::fuzz_target;
use walk::walk;

fuzz_target!(|input: &[u8]| {
    assert_eq!(walk(input, input.len()), walk(input, 1 + input.len() % 5));
});
