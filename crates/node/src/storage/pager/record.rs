//! A message in a paging file. The format is private to one process.
//!
//! ```text
//! record := piece(head) piece(chunk)*
//! piece  := length:u32 bytes crc32c:u32
//! head   := exchange:u8 routing_key:u8 properties:u32 notes:u32      their lengths
//!           exchange routing_key properties notes inline_body
//! ```
//!
//! The *notes* are broker data that clients do not see. A small body is stored inline, and a large
//! one in chunks.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::wire::{Reader, Writer};
use menzil_model::{Message, Name};

const PIECE_OVERHEAD_BYTES: u64 = 8;
const HEAD_LENGTHS_BYTES: u64 = 10;

/// The size of a message's record; `None` if it is too large for one.
pub(super) fn encoded_size(message: &Message) -> Option<u32> {
    let pieces = 1 + message.chunks().len() as u64;
    u32::try_from(message.total_bytes() + HEAD_LENGTHS_BYTES + pieces * PIECE_OVERHEAD_BYTES).ok()
}

/// Appends the first piece of a message's record.
pub(super) fn put_head(out: &mut Vec<u8>, message: &Message) {
    let [exchange, routing_key, properties] = message.envelope_lengths();
    let length_to_u8 = |length| u8::try_from(length).unwrap_or(u8::MAX);
    let parts = [
        &[length_to_u8(exchange), length_to_u8(routing_key)][..],
        &length_to_u32(properties).to_be_bytes(),
        &length_to_u32(message.notes().len()).to_be_bytes(),
        message.envelope(),
        message.notes(),
        message.inline_body(),
    ];
    put_piece(out, &parts);
}

/// Appends a piece.
pub(super) fn put_piece(out: &mut Vec<u8>, parts: &[&[u8]]) {
    out.put_u32(length_to_u32(parts.iter().map(|part| part.len()).sum()));
    let start = out.len();
    for part in parts {
        out.put(part);
    }
    out.put_u32(checksum(out.get(start..).unwrap_or_default()));
}

/// Decodes a record, or returns `None` if it is damaged. A small message may reuse the allocation
/// of `spare`, and a large body shares the record's memory.
pub(super) fn decode(record: &Bytes, spare: Option<Arc<Message>>) -> Option<Arc<Message>> {
    let mut pieces = Reader::new(record);
    let mut head = Reader::new(read_piece(&mut pieces)?);
    let exchange_length = usize::from(head.u8().ok()?);
    let routing_key_length = usize::from(head.u8().ok()?);
    let properties_length = head.u32().ok()? as usize;
    let notes_length = head.u32().ok()? as usize;

    let exchange = head.bytes(exchange_length).ok()?;
    let routing_key = head.bytes(routing_key_length).ok()?;
    let properties = head.bytes(properties_length).ok()?;
    let notes = head.bytes(notes_length).ok()?;
    let body = head.rest();
    if pieces.is_empty() && notes.is_empty() {
        let message = Message::copied_into(spare, exchange, routing_key, properties, body);
        return Some(message);
    }

    let mut chunks = Vec::new();
    while !pieces.is_empty() {
        chunks.push(record.slice_ref(read_piece(&mut pieces)?));
    }

    let message = if chunks.is_empty() {
        Message::copied(exchange, routing_key, properties, body)
    } else {
        let exchange = Name::new(exchange)?;
        let routing_key = Name::new(routing_key)?;
        // An inline limit of 0 keeps the chunks instead of copying them.
        Message::new(&exchange, &routing_key, properties, chunks, 0)
    };
    Some(Arc::new(message.with_notes(notes)))
}

/// Reads one piece, and verifies its checksum.
fn read_piece<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let length = reader.u32().ok()?;
    let bytes = reader.bytes(length as usize).ok()?;
    (reader.u32().ok()? == checksum(bytes)).then_some(bytes)
}

/// Returns the inverted CRC-32C, so that the zeros of a hole are not a valid empty piece.
fn checksum(bytes: &[u8]) -> u32 {
    !crc_fast::crc32_iscsi(bytes)
}

/// Converts a length that [`encoded_size`] has already checked to fit.
fn length_to_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
