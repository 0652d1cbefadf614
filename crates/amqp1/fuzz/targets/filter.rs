//! The input is SQL or an encoded property filter, then a line feed and a message to test.
#![no_main]

use libfuzzer_sys::fuzz_target;
use menzil_amqp1_codec::{Selector, Value, code, read_value, to_basic};
use menzil_model::wire::Reader;

fuzz_target!(|input: &[u8]| {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    let filter = parts.next().unwrap();
    let message = parts.next().unwrap_or_default();
    let stored = to_basic(message, b"key");
    let map = read_value(&mut Reader::new(filter)).unwrap_or_default();
    for (descriptor, value) in [
        (code::SQL_FILTER, Value::String(filter)),
        (code::PROPERTIES_FILTER, map),
        (code::APPLICATION_PROPERTIES_FILTER, map),
    ] {
        let mut selector = Selector::default();
        if selector.add(Value::U64(descriptor.into()), value).is_ok() {
            selector.matches((b"", stored.properties()), 0, &mut 0);
        }
    }
});
