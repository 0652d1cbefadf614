//! A message that is accepted is stored with valid properties, and is delivered with the same body.
#![no_main]

use libfuzzer_sys::fuzz_target;
use menzil_amqp1_codec::{Sections, content_after, from_basic, to_basic};
use menzil_model::Properties;

fuzz_target!(|input: &[u8]| {
    let stored = to_basic(input, b"key");
    assert!(Properties::parse(Properties::split(stored.properties()).1).is_ok());
    let mut delivered = Vec::new();
    from_basic(&stored, &mut delivered);
    let Some(sent) = Sections::read(input).ok().filter(|sent| sent.check().is_ok()) else {
        return;
    };
    let got = Sections::read(&delivered).unwrap();
    assert_eq!((got.body, got.check()), (sent.body, Ok(())));
    if let Some(head) = sent.head(input) {
        assert_eq!(content_after(head, input), Some(&*sent.payload()));
    }
});
