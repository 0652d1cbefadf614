//! The input is Redis requests. The result must not depend on how it is split into reads.
#![no_main]

use libfuzzer_sys::fuzz_target;
use menzil_core::Glob;
use menzil_resp::{Command, Framer};

const BYTES_MAX: usize = 1 << 16;

fuzz_target!(|input: &[u8]| {
    let mut rest = input;
    while let Ok(Some(request)) = Framer::default().read(rest, BYTES_MAX) {
        let mut framer = Framer::default();
        for end in 1..request.bytes {
            assert_eq!(framer.read(&rest[..end], BYTES_MAX), Ok(None));
        }
        let again = framer.read(&rest[..request.bytes], BYTES_MAX);
        assert_eq!(again.unwrap().as_ref(), Some(&request));
        if let [name, arguments @ ..] = request.arguments.as_slice() {
            let _ = Command::parse(name, arguments);
            if let [pattern, channel, ..] = arguments
                && let Some(pattern) = Glob::new(pattern)
            {
                pattern.matches(channel);
            }
        }
        rest = &rest[request.bytes..];
    }
});
