//! A published message: immutable, shared by every queue that it reached.
//!
//! The *envelope* is the exchange, routing key and properties. *Notes* are metadata that the broker
//! adds, such as an MQTT topic. A body is either *inline*, stored directly after those fields, or a
//! list of separate *chunks*.

use std::sync::Arc;

use bytes::Bytes;

use crate::name::Name;

/// A published message with its envelope, notes and body. It is cheap to share behind an `Arc`.
///
/// The envelope and a small body are copied into one allocation, or into the struct itself if they
/// are short. Without the copy, a small queued message would keep the connection's whole read
/// buffer allocated.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    data: Data,
    lengths: Lengths,
    /// The chunks of a body that is not inline. Each fits in one journal record.
    chunks: Vec<Bytes>,
    body_bytes: u64,
}

/// Maximum bytes that are stored in the struct itself, without a separate allocation.
const SHORT_BYTES_MAX: usize = 134;

/// The lengths of the fields before the inline body, packed into one word: 8 bits for the exchange,
/// 8 for the routing key, 24 for the properties and 24 for the notes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Lengths(u64);

/// The maximum length of the properties and of the notes, which is also the mask of their 24 bits.
const FIELD_BYTES_MAX: usize = (1 << 24) - 1;

impl Lengths {
    /// Caps the exchange and routing key lengths at 255. Returns `None` if the properties or notes
    /// are too long, which cannot happen with a valid frame.
    #[inline]
    fn new(exchange: usize, routing_key: usize, properties: usize, notes: usize) -> Option<Self> {
        if properties > FIELD_BYTES_MAX || notes > FIELD_BYTES_MAX {
            return None;
        }
        let exchange = exchange.min(Name::BYTES_MAX) as u64;
        let routing_key = routing_key.min(Name::BYTES_MAX) as u64;
        Some(Self(
            exchange | routing_key << 8 | (properties as u64) << 16 | (notes as u64) << 40,
        ))
    }

    #[inline]
    fn without_notes(exchange: usize, routing_key: usize, properties: usize) -> Option<Self> {
        Self::new(exchange, routing_key, properties, 0)
    }

    #[inline]
    fn exchange(self) -> usize {
        (self.0 & 0xff) as usize
    }

    #[inline]
    fn routing_key(self) -> usize {
        (self.0 >> 8 & 0xff) as usize
    }

    #[inline]
    fn properties(self) -> usize {
        (self.0 >> 16) as usize & FIELD_BYTES_MAX
    }

    #[inline]
    fn notes(self) -> usize {
        (self.0 >> 40) as usize
    }
}

/// The exchange, routing key, properties, notes and inline body, concatenated in that order.
#[derive(Clone)]
enum Data {
    /// Stored in place. Bytes beyond `length` are unspecified.
    Short {
        length: u8,
        bytes: [u8; SHORT_BYTES_MAX],
    },
    Long(Bytes),
}

impl PartialEq for Data {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Data {}

impl Data {
    /// Concatenates up to four slices. Callers with fewer pass empty slices for the rest.
    #[inline]
    fn from_parts(parts: [&[u8]; 4]) -> Self {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if length > SHORT_BYTES_MAX {
            return Self::Long(Bytes::from(parts.concat()));
        }
        let mut bytes = [0; SHORT_BYTES_MAX];
        copy_parts(&mut bytes, parts);
        let length = u8::try_from(length).unwrap_or(u8::MAX);
        Self::Short { length, bytes }
    }

    /// Overwrites the content, or returns false if that is not possible. A `Long` buffer is reused
    /// only for the same length, so that it takes no more memory than a new one would.
    fn try_overwrite(&mut self, parts: [&[u8]; 4], new_length: usize) -> bool {
        match self {
            Self::Short { length, bytes } => {
                if new_length > SHORT_BYTES_MAX {
                    return false;
                }
                copy_parts(bytes, parts);
                *length = u8::try_from(new_length).unwrap_or(u8::MAX);
                true
            }
            Self::Long(bytes) => {
                if new_length != bytes.len() {
                    return false;
                }
                match std::mem::take(bytes).try_into_mut() {
                    Ok(mut unshared) => {
                        copy_parts(&mut unshared, parts);
                        *bytes = unshared.freeze();
                        true
                    }
                    Err(shared) => {
                        *bytes = shared;
                        false
                    }
                }
            }
        }
    }

    #[inline]
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Short { length, bytes } => bytes.get(..usize::from(*length)).unwrap_or_default(),
            Self::Long(bytes) => bytes,
        }
    }
}

/// Concatenates the parts into `bytes`, truncating what does not fit.
#[inline]
fn copy_parts(bytes: &mut [u8], parts: [&[u8]; 4]) {
    let mut rest = bytes;
    for part in parts {
        if part.is_empty() {
            continue;
        }
        let count = part.len().min(rest.len());
        let (target, after) = rest.split_at_mut(count);
        if let Some(part) = part.get(..count) {
            target.copy_from_slice(part);
        }
        rest = after;
    }
}

/// Returns the properties and the packed lengths. Oversized properties, which no valid frame can
/// carry, are dropped.
#[inline]
fn checked_lengths<'a>(
    exchange: &[u8],
    routing_key: &[u8],
    properties: &'a [u8],
) -> (&'a [u8], Lengths) {
    if let Some(lengths) =
        Lengths::without_notes(exchange.len(), routing_key.len(), properties.len())
    {
        return (properties, lengths);
    }
    let without_properties = Lengths::without_notes(exchange.len(), routing_key.len(), 0);
    (&[], without_properties.unwrap_or(Lengths(0)))
}

impl Message {
    /// Creates a message whose body is in `parts`. A body of up to `inline_bytes_max` is copied
    /// inline, and a larger one keeps the parts as chunks.
    pub fn new(
        exchange: &Name,
        routing_key: &Name,
        properties: &[u8],
        parts: Vec<Bytes>,
        inline_bytes_max: usize,
    ) -> Self {
        let body_bytes: usize = parts.iter().map(Bytes::len).sum();
        let is_inline = body_bytes <= inline_bytes_max;
        let exchange = exchange.as_bytes();
        let routing_key = routing_key.as_bytes();
        let (properties, lengths) = checked_lengths(exchange, routing_key, properties);

        let inline_bytes = if is_inline { body_bytes } else { 0 };
        let mut data = Vec::with_capacity(
            exchange.len() + routing_key.len() + properties.len() + inline_bytes,
        );
        data.extend_from_slice(exchange);
        data.extend_from_slice(routing_key);
        data.extend_from_slice(properties);
        let chunks = if is_inline {
            for part in &parts {
                data.extend_from_slice(part);
            }
            Vec::new()
        } else {
            parts
        };

        Self {
            data: if data.len() <= SHORT_BYTES_MAX {
                Data::from_parts([&data, &[], &[], &[]])
            } else {
                Data::Long(Bytes::from(data))
            },
            lengths,
            chunks,
            body_bytes: body_bytes as u64,
        }
    }

    /// Creates a message with an inline body. The exchange and routing key are truncated to 255
    /// bytes.
    pub fn copied(exchange: &[u8], routing_key: &[u8], properties: &[u8], body: &[u8]) -> Self {
        let exchange = exchange.get(..Name::BYTES_MAX).unwrap_or(exchange);
        let routing_key = routing_key.get(..Name::BYTES_MAX).unwrap_or(routing_key);
        let (properties, lengths) = checked_lengths(exchange, routing_key, properties);
        Self {
            data: Data::from_parts([exchange, routing_key, properties, body]),
            lengths,
            chunks: Vec::new(),
            body_bytes: body.len() as u64,
        }
    }

    /// Overwrites this message with the given fields, and reuses its memory. Returns false and
    /// changes nothing if the memory cannot be reused.
    pub fn become_copied(
        &mut self,
        exchange: &[u8],
        routing_key: &[u8],
        properties: &[u8],
        body: &[u8],
    ) -> bool {
        let parts = [exchange, routing_key, properties, body];
        let new_length: usize = parts.iter().map(|part| part.len()).sum();
        if exchange.len() > Name::BYTES_MAX || routing_key.len() > Name::BYTES_MAX {
            return false;
        }
        let Some(lengths) =
            Lengths::without_notes(exchange.len(), routing_key.len(), properties.len())
        else {
            return false;
        };
        if !self.chunks.is_empty() || !self.data.try_overwrite(parts, new_length) {
            return false;
        }
        self.lengths = lengths;
        self.body_bytes = body.len() as u64;
        true
    }

    /// Creates a shared message with an inline body. `spare` is a message that is no longer needed:
    /// if nothing else refers to it, its allocation is reused, as is its buffer if the size fits.
    pub fn copied_into(
        spare: Option<Arc<Self>>,
        exchange: &[u8],
        routing_key: &[u8],
        properties: &[u8],
        body: &[u8],
    ) -> Arc<Self> {
        if let Some(mut message) = spare
            && let Some(unshared) = Arc::get_mut(&mut message)
        {
            if !unshared.become_copied(exchange, routing_key, properties, body) {
                *unshared = Self::copied(exchange, routing_key, properties, body);
            }
            return message;
        }
        Arc::new(Self::copied(exchange, routing_key, properties, body))
    }

    /// Creates a shared message that has only notes and a body. It reuses `spare` as
    /// [`Message::copied_into`] does.
    pub fn noted_into(spare: Option<Arc<Self>>, notes: &[u8], body: &[u8]) -> Arc<Self> {
        // Without an envelope, the data is the notes followed by the body. Passing the notes as the
        // properties produces the same bytes, so only the lengths need to be corrected afterwards.
        let mut message = Self::copied_into(spare, b"", b"", notes, body);
        let unshared = Arc::make_mut(&mut message);
        let notes_length = unshared.lengths.properties();
        unshared.lengths = Lengths::new(0, 0, 0, notes_length).unwrap_or(unshared.lengths);
        message
    }

    #[inline]
    fn properties_start(&self) -> usize {
        self.lengths.exchange() + self.lengths.routing_key()
    }

    #[inline]
    fn properties_end(&self) -> usize {
        self.properties_start() + self.lengths.properties()
    }

    #[inline]
    fn body_start(&self) -> usize {
        self.properties_end() + self.lengths.notes()
    }

    /// Sets the message's notes: broker metadata that no AMQP client sees. Notes of 16 MiB or more
    /// are dropped.
    #[must_use]
    pub fn with_notes(mut self, notes: &[u8]) -> Self {
        let [exchange, routing_key, properties] = self.envelope_lengths();
        let lengths = Lengths::new(exchange, routing_key, properties, notes.len());
        let notes = if lengths.is_some() { notes } else { &[] };
        self.data = Data::from_parts([self.envelope(), notes, self.inline_body(), &[]]);
        let without_notes = Lengths::without_notes(exchange, routing_key, properties);
        self.lengths = lengths.or(without_notes).unwrap_or(self.lengths);
        self
    }

    /// Returns the broker metadata set by [`Message::with_notes`].
    pub fn notes(&self) -> &[u8] {
        self.data
            .as_slice()
            .get(self.properties_end()..self.body_start())
            .unwrap_or_default()
    }

    /// Returns the exchange that the message was published to. Empty means the default exchange.
    pub fn exchange(&self) -> &[u8] {
        self.data
            .as_slice()
            .get(..self.lengths.exchange())
            .unwrap_or_default()
    }

    /// Returns the routing key that the message was published with.
    pub fn routing_key(&self) -> &[u8] {
        self.data
            .as_slice()
            .get(self.lengths.exchange()..self.properties_start())
            .unwrap_or_default()
    }

    /// Returns the encoded property flags and list; see [`crate::Properties`].
    pub fn properties(&self) -> &[u8] {
        self.data
            .as_slice()
            .get(self.properties_start()..self.properties_end())
            .unwrap_or_default()
    }

    /// Returns the exchange, routing key and properties, concatenated.
    #[inline]
    pub fn envelope(&self) -> &[u8] {
        self.data
            .as_slice()
            .get(..self.properties_end())
            .unwrap_or_default()
    }

    /// Lengths of exchange, routing key and properties.
    #[inline]
    pub fn envelope_lengths(&self) -> [usize; 3] {
        [
            self.lengths.exchange(),
            self.lengths.routing_key(),
            self.lengths.properties(),
        ]
    }

    /// Returns the inline body, which is empty if the body is chunked.
    #[inline]
    pub fn inline_body(&self) -> &[u8] {
        self.data
            .as_slice()
            .get(self.body_start()..)
            .unwrap_or_default()
    }

    /// Returns the chunks of a large body in order, or nothing if the body is inline.
    #[inline]
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Returns the body as non-empty parts, in order. They share the message's memory where
    /// possible.
    pub fn body_parts(&self) -> impl Iterator<Item = Bytes> + '_ {
        let inline = match &self.data {
            Data::Short { .. } => Bytes::copy_from_slice(self.inline_body()),
            Data::Long(bytes) => bytes.slice(self.body_start().min(bytes.len())..),
        };
        std::iter::once(inline)
            .chain(self.chunks.iter().cloned())
            .filter(|part| !part.is_empty())
    }

    /// Returns the size of the body.
    pub fn body_bytes(&self) -> u64 {
        self.body_bytes
    }

    /// Whether all the data is in the struct itself, without a separate allocation.
    /// [`Message::become_copied`] can overwrite such a message with any other short one.
    #[inline]
    pub fn is_one_piece(&self) -> bool {
        matches!(self.data, Data::Short { .. }) && self.chunks.is_empty()
    }

    /// Returns the total size of the envelope, the notes and the body.
    #[inline]
    pub fn total_bytes(&self) -> u64 {
        let chunk_bytes: u64 = self.chunks.iter().map(|chunk| chunk.len() as u64).sum();
        self.data.as_slice().len() as u64 + chunk_bytes
    }
}

impl std::fmt::Debug for Message {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Message")
            .field("exchange", &crate::Escaped(self.exchange()).to_string())
            .field(
                "routing_key",
                &crate::Escaped(self.routing_key()).to_string(),
            )
            .field("body_bytes", &self.body_bytes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_body_is_inline_and_a_large_one_is_chunked() {
        let parts = || vec![Bytes::from_static(b"one"), Bytes::from_static(b"two")];
        let exchange = Name::from("x");
        let routing_key = Name::from("key");
        let small = Message::new(&exchange, &routing_key, b"\0\0", parts(), 6);
        assert_eq!(small.exchange(), b"x");
        assert_eq!(small.routing_key(), b"key");
        assert_eq!(small.properties(), b"\0\0");
        assert_eq!(small.inline_body(), b"onetwo");
        let large = Message::new(&exchange, &routing_key, b"\0\0", parts(), 5);
        assert_eq!(large.inline_body(), b"");
        assert_eq!(large.body_parts().collect::<Vec<_>>().concat(), b"onetwo");
        assert_eq!((small.body_bytes(), large.body_bytes()), (6, 6));
    }

    #[test]
    fn notes_do_not_affect_properties_or_body() {
        for body in [&b"body"[..], &[7; SHORT_BYTES_MAX]] {
            let plain = Message::copied(b"x", b"key", b"\0\0", body);
            let mut noted = plain.clone().with_notes(b"noted");
            assert_eq!(noted.notes(), b"noted");
            assert_eq!(noted.envelope(), plain.envelope());
            assert_eq!(
                (noted.properties(), noted.inline_body()),
                (&b"\0\0"[..], body)
            );
            assert_eq!(noted.body_parts().collect::<Vec<_>>().concat(), body);
            assert_eq!(noted.clone().with_notes(b""), plain);
            assert_eq!(plain.clone().with_notes(&vec![0; 1 << 24]), plain);
            if noted.become_copied(b"x", b"key", b"\0\0", b"") {
                assert_eq!(noted.notes(), b"");
            }
        }
    }

    #[test]
    fn a_reused_message_equals_a_new_one() {
        let long = [7; SHORT_BYTES_MAX];
        let mut message = Message::copied(b"exchange", b"key", b"\0\0", &long[..100]);
        for body in [&b"short"[..], b"", b"a bit longer", &long[..120]] {
            assert!(message.become_copied(b"x", b"other", b"\0\0\0", body));
            assert_eq!(message, Message::copied(b"x", b"other", b"\0\0\0", body));
        }

        let before = message.clone();
        assert!(!message.become_copied(b"x", b"", b"", &long));
        assert_eq!(message, before);
        let mut message = Message::copied(b"x", b"", b"", &long);
        assert!(!message.become_copied(b"", b"", b"", b""));
        let part = message.body_parts().next();
        assert!(!message.become_copied(b"y", b"", b"", &[8; SHORT_BYTES_MAX]));
        assert_eq!(
            part.as_deref(),
            Some(&long[..]),
            "the shared part is unchanged"
        );
        drop(part);
        assert!(message.become_copied(b"y", b"", b"", &[8; SHORT_BYTES_MAX]));
        assert_eq!(
            message,
            Message::copied(b"y", b"", b"", &[8; SHORT_BYTES_MAX])
        );
    }
}
