//! A connected client on a real shard. The output is whole frames, and is the same however the
//! input is split.
#![no_main]

#[path = "../../src/tests/rig.rs"]
mod rig;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let [whole, split] = [usize::MAX, 7].map(|piece| {
        let mut rig = rig::Rig::new(false);
        input.chunks(piece).for_each(|piece| rig.receive(piece));
        rig.output(rig.records())
    });
    assert_eq!(whole, split);
});
