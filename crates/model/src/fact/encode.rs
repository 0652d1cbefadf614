//! Encoding of facts. Each function writes its fields in the order of the stored layout.
//!
//! A *fact* is the content of a journal record, and its *tag* is the byte that gives its type. For
//! a published message, the *notes* are protocol-specific metadata, the *extent* is its size and
//! the location of a large body, and an *entry* is its place in one queue.

use super::{
    Binding, Destination, Entries, ExchangeDefinition, Extent, FORMAT_VERSION, Fact, Packed,
    Published, PublishedRef, QueueDefinition, Ranges, SeenKey, flag, requeued, tag,
};
use crate::wire::Writer;
use crate::{Message, QueueId};
use std::sync::Arc;

impl Fact {
    /// Appends the fact to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(FORMAT_VERSION);
        self.encode_body(out);
    }

    fn encode_body(&self, out: &mut Vec<u8>) {
        match self {
            Self::VirtualHostCreated { name } => {
                out.put_u8(tag::VIRTUAL_HOST_CREATED);
                out.put_short_string(name.as_bytes());
            }
            Self::ExchangeDeclared(exchange) => {
                out.put_u8(tag::EXCHANGE_DECLARED);
                encode_exchange(exchange, out);
            }
            Self::ExchangeDeleted { id } => {
                out.put_u8(tag::EXCHANGE_DELETED);
                out.put_varint(id.0);
            }
            Self::QueueDeclared(queue) => {
                out.put_u8(tag::QUEUE_DECLARED);
                encode_queue(queue, out);
            }
            Self::QueueDeleted { id } => {
                out.put_u8(tag::QUEUE_DELETED);
                out.put_varint(id.0);
            }
            Self::Bound(binding) => {
                out.put_u8(tag::BOUND);
                encode_binding(binding, out);
            }
            Self::Unbound(binding) => {
                out.put_u8(tag::UNBOUND);
                encode_binding(binding, out);
            }
            Self::PolicySet(policy) => {
                out.put_u8(tag::POLICY_SET);
                policy.encode(out);
            }
            Self::PolicyCleared { name, is_operator } => {
                out.put_u8(tag::POLICY_CLEARED);
                out.put_short_string(name.as_bytes());
                out.put_u8(u8::from(*is_operator));
            }
            Self::VirtualHostDeleted => out.put_u8(tag::VIRTUAL_HOST_DELETED),
            Self::Catalogued {
                section,
                key,
                value,
            } => {
                out.put_u8(tag::CATALOGUED);
                out.put_short_string(section.as_bytes());
                out.put_varint(key.len() as u64);
                for name in key {
                    out.put_short_string(name.as_bytes());
                }
                out.put_u8(u8::from(value.is_some()));
                if let Some(value) = value {
                    out.put_long_string(value);
                }
            }
            Self::Chunk(bytes) => {
                out.put_u8(tag::CHUNK);
                out.put(bytes);
            }
            Self::Published(published) => {
                encode_notes(published, out);
                encode_published(published, out);
            }
            Self::Settled { queue, ranges, why } => {
                out.put_u8(tag::SETTLED);
                out.put_varint(queue.0);
                out.put_u8(*why as u8);
                encode_ranges(ranges, out);
            }
            Self::Delivering { queue, below } => {
                out.put_u8(tag::DELIVERING);
                out.put_varint(queue.0);
                out.put_varint(below.0);
            }
            Self::Returned { queue, entries } => requeued::encode(*queue, entries, out),
            Self::Dying { queue, why, ranges } => {
                out.put_u8(tag::DYING);
                out.put_varint(queue.0);
                out.put_u8(*why as u8);
                encode_ranges(ranges, out);
            }
            Self::Annotated {
                queue,
                sequence,
                headers,
            } => {
                out.put_u8(tag::ANNOTATED);
                out.put_varint(queue.0);
                out.put_varint(sequence.0);
                out.put_long_string(headers.as_bytes());
            }
            Self::Session { session, change } => {
                out.put_u8(tag::SESSION);
                out.put_varint(session.0);
                change.encode(out);
            }
            Self::Stream { queue, change } => {
                out.put_u8(tag::STREAM);
                out.put_varint(queue.0);
                change.encode(out);
            }
            Self::Retained { topic, kept } => {
                out.put_u8(tag::RETAINED);
                out.put_u8(u8::from(kept.is_some()));
                if let Some(kept) = kept {
                    kept.encode(out);
                }
                out.put(topic);
            }
            Self::Group(facts) => {
                out.put_u8(tag::GROUP);
                out.put_varint(facts.len() as u64);
                let mut part = Vec::new();
                for fact in facts {
                    part.clear();
                    fact.encode_body(&mut part);
                    out.put_varint(part.len() as u64);
                    out.put(&part);
                }
            }
            Self::Copied { queue, entries } => {
                out.put_u8(tag::COPIED);
                encode_packed(*queue, entries, out);
            }
            Self::Numbering { exchange, queue } => {
                out.put_u8(tag::NUMBERING);
                out.put_varint(*exchange);
                out.put_varint(*queue);
            }
            Self::QueueState { queue, next, below } => {
                out.put_u8(tag::QUEUE_STATE);
                out.put_varint(queue.0);
                out.put_varint(next.0);
                out.put_varint(below.0);
            }
            Self::Page { queue, entries } => {
                out.put_u8(tag::PAGE);
                encode_packed(*queue, entries, out);
            }
            Self::Seen { queue, keys } => {
                out.put_u8(tag::SEEN);
                out.put_varint(queue.0);
                encode_deduplication_window(keys, out);
            }
            Self::Identity(identity) => {
                out.put_u8(tag::IDENTITY);
                out.put_u64(*identity);
            }
            Self::Forwarded { link, keep, ids } => {
                out.put_u8(tag::FORWARDED);
                out.put_u64(*link);
                out.put_u32(*keep);
                out.put_varint(ids.len() as u64);
                for id in ids {
                    out.put_u64(*id);
                }
            }
        }
    }
}

fn encode_packed(queue: QueueId, entries: &Packed, out: &mut Vec<u8>) {
    out.put_varint(queue.0);
    out.put(entries.as_bytes());
}

fn encode_exchange(exchange: &ExchangeDefinition, out: &mut Vec<u8>) {
    out.put_varint(exchange.id.0);
    out.put_short_string(exchange.name.as_bytes());
    out.put_u8(exchange.kind as u8);
    let mut flags = 0;
    if exchange.durable {
        flags |= flag::EXCHANGE_DURABLE;
    }
    if exchange.auto_delete {
        flags |= flag::EXCHANGE_AUTO_DELETE;
    }
    if exchange.internal {
        flags |= flag::EXCHANGE_INTERNAL;
    }
    out.put_u8(flags);
    out.put_long_string(exchange.arguments.as_bytes());
}

fn encode_queue(queue: &QueueDefinition, out: &mut Vec<u8>) {
    out.put_varint(queue.id.0);
    out.put_short_string(queue.name.as_bytes());
    let mut flags = 0;
    if queue.durable {
        flags |= flag::QUEUE_DURABLE;
    }
    if queue.exclusive {
        flags |= flag::QUEUE_EXCLUSIVE;
    }
    if queue.auto_delete {
        flags |= flag::QUEUE_AUTO_DELETE;
    }
    out.put_u8(flags);
    out.put_long_string(queue.arguments.as_bytes());
}

fn encode_binding(binding: &Binding, out: &mut Vec<u8>) {
    out.put_varint(binding.source.0);
    match binding.destination {
        Destination::Queue(id) => {
            out.put_u8(0);
            out.put_varint(id.0);
        }
        Destination::Exchange(id) => {
            out.put_u8(1);
            out.put_varint(id.0);
        }
    }
    out.put_short_string(binding.key.as_bytes());
    out.put_long_string(binding.arguments.as_bytes());
}

impl PublishedRef<'_> {
    /// Appends the same bytes as [`Fact::encode`] would for [`Self::to_fact`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(FORMAT_VERSION);
        put_notes(self.notes, out);
        out.put_u8(tag::PUBLISHED);
        encode_extent(&self.extent, out);
        encode_entries(self.entries, out);
        out.put_short_string(self.exchange);
        out.put_short_string(self.routing_key);
        out.put_long_string(self.properties);
        out.put(self.body);
    }

    /// Converts to a fact that owns its content.
    pub fn to_fact(&self) -> Fact {
        let mut message =
            Message::copied(self.exchange, self.routing_key, self.properties, self.body);
        if !self.notes.is_empty() {
            message = message.with_notes(self.notes);
        }
        Fact::Published(Published {
            message: Some(Arc::new(message)),
            extent: self.extent,
            entries: self.entries.clone(),
            keys: None,
        })
    }
}

/// Writes the message's notes, if any, under their own tag. They precede the message.
fn encode_notes(published: &Published, out: &mut Vec<u8>) {
    let notes = published.message.as_ref().map(|message| message.notes());
    put_notes(notes.unwrap_or_default(), out);
}

fn put_notes(notes: &[u8], out: &mut Vec<u8>) {
    if !notes.is_empty() {
        out.put_u8(tag::NOTED);
        out.put_varint(notes.len() as u64);
        out.put(notes);
    }
}

/// Writes the tag and keys, the extent and the durable entries, and then the message. The message
/// comes last, so that an index can be rebuilt without reading it.
fn encode_published(published: &Published, out: &mut Vec<u8>) {
    encode_tag_and_keys(published, out);
    encode_extent(&published.extent, out);
    encode_entries(&published.entries, out);
    if let Some(message) = &published.message {
        out.put_short_string(message.exchange());
        out.put_short_string(message.routing_key());
        out.put_long_string(message.properties());
        // If the extent lists chunk records, the body is stored in those instead.
        if published.extent.chunks.count == 0 {
            out.put(message.inline_body());
            for part in message.chunks() {
                out.put(part);
            }
        }
    }
}

/// Writes the tag and any deduplication keys: the time, then the queue and key of each.
fn encode_tag_and_keys(published: &Published, out: &mut Vec<u8>) {
    let Some(keys) = &published.keys else {
        out.put_u8(tag::PUBLISHED);
        return;
    };
    let count = keys.durable(&published.entries).count();
    if count == 0 {
        out.put_u8(tag::PUBLISHED);
        return;
    }

    out.put_u8(tag::PUBLISHED_KEYED);
    out.put_varint(keys.at);
    out.put_varint(count as u64);
    for (queue, key) in keys.durable(&published.entries) {
        out.put_varint(queue.0);
        out.put(&key.0.to_be_bytes());
    }
}

#[inline]
pub(super) fn encode_extent(extent: &Extent, out: &mut Vec<u8>) {
    out.put_varint(extent.body_bytes);
    out.put_varint(extent.total_bytes);
    out.put_varint(extent.chunks.count.into());
    if extent.chunks.count > 0 {
        out.put_varint(extent.chunks.first);
    }
}

#[inline]
fn encode_entries(entries: &Entries, out: &mut Vec<u8>) {
    let durable = entries.iter().filter(|entry| entry.durable);
    match entries.as_slice() {
        [only] => out.put_u8(u8::from(only.durable)),
        _ => out.put_varint(durable.clone().count() as u64),
    }
    for entry in durable {
        out.put_varint(entry.queue.0);
        encode_sequence(entry.sequence.0, out);
        encode_time(entry.expires_at, out);
    }
}

/// Writes an entry's sequence number as a varint. The sequence numbers of a quorum queue take nine
/// bytes, so that length has a fast path without a loop.
#[inline]
fn encode_sequence(sequence: u64, out: &mut Vec<u8>) {
    // A varint has nine bytes if its highest set bit is one of bits 56 to 62.
    let [ninth_byte @ 1..0x80, ..] = sequence.to_be_bytes() else {
        return out.put_varint(sequence);
    };
    // The first eight bytes each have the continuation bit.
    out.put(&(spread_over_bytes(sequence) | 0x8080_8080_8080_8080).to_le_bytes());
    out.put_u8(ninth_byte);
}

/// Spreads the low 56 bits over eight bytes, seven in each.
#[inline]
fn spread_over_bytes(bits: u64) -> u64 {
    // Split the bits into groups of 28, then 14, then 7, and move each upper group up to the next
    // boundary of 32, 16 or 8 bits.
    let halves = (bits & 0x0FFF_FFFF) | ((bits & 0x00FF_FFFF_F000_0000) << 4);
    let quarters = (halves & 0x0000_3FFF_0000_3FFF) | ((halves & 0x0FFF_C000_0FFF_C000) << 2);
    (quarters & 0x007F_007F_007F_007F) | ((quarters & 0x3F80_3F80_3F80_3F80) << 1)
}

/// The times, in milliseconds since 1970, whose varint has six bytes: the years 1971 to 2109.
const SIX_BYTE_TIMES: std::ops::Range<u64> = 1 << 35..1 << 42;

/// Writes an optional time: a flag and, if it is set, a varint. Times of the usual length have a
/// fast path without a loop.
#[inline]
pub(super) fn encode_time(at: Option<u64>, out: &mut Vec<u8>) {
    match at {
        Some(at) if SIX_BYTE_TIMES.contains(&at) => {
            // Set the continuation bit in the first five bytes, and put the flag before them.
            let varint = spread_over_bytes(at) | 0x80_8080_8080;
            let [bytes @ .., _] = (varint << 8 | 1).to_le_bytes();
            out.put(&bytes);
        }
        Some(at) => {
            out.put_u8(1);
            out.put_varint(at);
        }
        None => out.put_u8(0),
    }
}

/// Encodes each range as its distance from the end of the previous one, and its length minus one.
fn encode_ranges(ranges: &Ranges, out: &mut Vec<u8>) {
    out.put_varint(ranges.len() as u64);
    let mut previous_end = 0;
    for range in ranges {
        out.put_varint(range.first.0.wrapping_sub(previous_end));
        out.put_varint(range.last.0.wrapping_sub(range.first.0));
        previous_end = range.last.0;
    }
}

/// Encodes each key with its time, as a difference from the previous time.
fn encode_deduplication_window(keys: &[SeenKey], out: &mut Vec<u8>) {
    out.put_varint(keys.len() as u64);
    let mut previous_time = 0;
    for seen in keys {
        out.put(&seen.key.0.to_be_bytes());
        out.put_varint(seen.at.wrapping_sub(previous_time));
        previous_time = seen.at;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_sequence_is_encoded_as_a_varint(bits: u64, shift in 0..12_u32) {
            let mut sequence = Vec::new();
            let mut varint = Vec::new();
            encode_sequence(bits >> shift, &mut sequence);
            varint.put_varint(bits >> shift);
            prop_assert_eq!(sequence, varint);
        }

        #[test]
        fn a_time_is_encoded_as_a_flag_and_a_varint(bits: u64, shift in 20..32_u32) {
            let mut time = Vec::new();
            let mut expected = vec![1];
            encode_time(Some(bits >> shift), &mut time);
            expected.put_varint(bits >> shift);
            prop_assert_eq!(time, expected);
        }
    }
}
