//! The input is the entries of a stored batch, which may be compressed sub-entry batches.
#![no_main]

use libfuzzer_sys::fuzz_target;
use menzil_core::{StreamEntry, StreamMessages};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Message, Name, Properties};

/// Larger batches are refused when they are published.
const UNCOMPRESSED_BYTES_MAX: u32 = 64 << 20;

fuzz_target!(|input: &[u8]| {
    let mut reader = Reader::new(input);
    let mut entries = 0;
    let mut messages = 0;
    let mut length = 0;
    while let (start, Ok(_)) = (reader.rest(), StreamEntry::read(&mut reader)) {
        messages += match *start {
            // The header of a sub-entry batch has its message count and its uncompressed size.
            [0x80..=0xFF, a, b, c, d, e, f, ..] => {
                if u32::from_be_bytes([c, d, e, f]) > UNCOMPRESSED_BYTES_MAX {
                    return;
                }
                u64::from(u16::from_be_bytes([a, b]))
            }
            _ => 1,
        };
        entries += 1;
        length = input.len() - reader.rest().len();
    }
    let mut notes = vec![0x7F];
    notes.put_varint(messages);
    notes.put_varint(entries);
    notes.put_u8(1);
    let batch = Message::noted_into(None, &notes, &input[..length]);
    let mut next = 0;
    for (offset, message) in StreamMessages::new(&Name::from("s"), &batch, 0, messages).take(1000) {
        assert!((next..messages).contains(&offset));
        next = offset + 1;
        if let Some(message) = message {
            assert!(Properties::parse(Properties::split(message.properties()).1).is_ok());
        }
    }
});
