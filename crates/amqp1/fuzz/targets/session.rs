//! An open connection on a real shard. The input is frame bodies, each after one byte of size.
#![no_main]

#[path = "../../src/tests/rig.rs"]
mod rig;

use libfuzzer_sys::fuzz_target;

/// A session, a sender with an anonymous target, and a receiver with a dynamic source.
const OPENING: &[u8] = b"\x0C\0\x53\x11\xC0\x07\x04\x40\x43\x52\x09\x52\x09\
    \x11\0\x53\x12\xC0\x0C\x07\xA1\0\x43\x42\x40\x40\x40\0\x53\x29\x45\
    \x18\0\x53\x12\xC0\x13\x06\xA1\0\x52\x01\x41\x40\x40\0\x53\x28\xC0\x06\x05\x40\x40\x40\x40\x41";

fuzz_target!(|input: &[u8]| {
    let mut rig = rig::Rig::new();
    for mut rest in [OPENING, input] {
        while let Some((size, behind)) = rest.split_first() {
            let body;
            (body, rest) = behind.split_at(behind.len().min(usize::from(*size)));
            let size = (8 + body.len() as u32).to_be_bytes();
            rig.receive(&[&size, &[2, 0, 0, 0], body].concat());
            rig.output(rig.log.0);
        }
    }
    assert_eq!(rig.endpoint.pending_bytes(), 0);
});
