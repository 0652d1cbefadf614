//! The input is frames of the stream protocol.
#![no_main]

use libfuzzer_sys::fuzz_target;
use menzil_stream::{Command, split_frame};

fuzz_target!(|input: &[u8]| {
    let mut rest = input;
    while let Ok(Some((frame, after))) = split_frame(rest, 1 << 20) {
        assert_eq!(4 + frame.len() + after.len(), rest.len());
        if let Ok(Command::Publish(publishes)) = Command::parse(frame) {
            let mut entries = Vec::new();
            let _ = publishes.read_into(&mut entries);
            assert!(entries.len() <= frame.len());
        }
        rest = after;
    }
});
