//! Assembles a message from its method, content header and body frames (AMQP 0-9-1 §2.3.5.2).

use bytes::Bytes;

use menzil_core::{Body, Publish, PublishRef};
use menzil_model::Name;
use menzil_model::wire::Writer as _;

use crate::frame::{BODY, HEADER, METHOD, write_frame};
use crate::methods::BasicPublish;

/// The fields of `basic.publish`, stored until the content arrives.
#[derive(Clone, Debug)]
pub(super) struct PublishFields {
    pub(super) exchange: Name,
    pub(super) routing_key: Name,
    pub(super) mandatory: bool,
}

impl PublishFields {
    /// Appends the `basic.publish` frame.
    pub(super) fn write_frame(&self, channel: u16, out: &mut Vec<u8>) {
        let publish = BasicPublish {
            ticket: 0,
            exchange: self.exchange.as_bytes(),
            routing_key: self.routing_key.as_bytes(),
            mandatory: self.mandatory,
            immediate: false,
        };
        write_frame(out, METHOD, channel, |out| publish.write(out));
    }
}

/// A message whose body is not complete.
#[derive(Debug)]
pub(super) struct PartialMessage {
    fields: PublishFields,
    properties: Bytes,
    /// Bytes of the body that are still to come.
    missing_bytes: u64,
    /// The chunks of the body that have reached their final size.
    full_chunks: Vec<Bytes>,
    /// The chunk that is being filled.
    chunk: Vec<u8>,
    chunk_bytes: usize,
    /// The number of body bytes received so far.
    received_bytes: u64,
}

impl PartialMessage {
    /// Starts a message with a body of `body_bytes` bytes.
    pub(super) fn new(
        fields: PublishFields,
        properties: Bytes,
        body_bytes: u64,
        chunk_bytes: usize,
    ) -> Self {
        Self {
            fields,
            properties,
            missing_bytes: body_bytes,
            full_chunks: Vec::new(),
            chunk: Vec::new(),
            chunk_bytes: chunk_bytes.max(1),
            received_bytes: 0,
        }
    }

    /// Returns the memory used: the body so far, the properties and a fixed overhead.
    pub(super) fn memory_bytes(&self) -> u64 {
        OVERHEAD_BYTES + self.properties.len() as u64 + self.received_bytes
    }

    pub(super) fn is_large(&self) -> bool {
        self.received_bytes + self.missing_bytes > SMALL_BODY_BYTES_MAX
    }

    pub(super) fn without_body(&self) -> PublishRef<'_> {
        PublishRef {
            exchange: self.fields.exchange.as_bytes(),
            routing_key: self.fields.routing_key.as_bytes(),
            mandatory: self.fields.mandatory,
            properties: &self.properties,
            body: Body::Whole(&[]),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing_bytes == 0
    }

    /// Appends the payload of a body frame. Returns false if it exceeds the announced size.
    #[must_use]
    pub(super) fn append(&mut self, payload: &[u8]) -> bool {
        let length = payload.len() as u64;
        let Some(missing_bytes) = self.missing_bytes.checked_sub(length) else {
            return false;
        };
        let is_whole_body =
            self.received_bytes == 0 && missing_bytes == 0 && payload.len() <= self.chunk_bytes;
        if is_whole_body && !payload.is_empty() {
            self.full_chunks = vec![Bytes::copy_from_slice(payload)];
        } else {
            self.copy_into_chunks(payload);
        }
        self.missing_bytes = missing_bytes;
        self.received_bytes += length;
        true
    }

    /// Copies the payload into chunks of exactly `chunk_bytes`; the last chunk may be shorter.
    fn copy_into_chunks(&mut self, mut payload: &[u8]) {
        let mut missing_bytes = self.missing_bytes;
        while !payload.is_empty() {
            // The final size of this chunk is a full chunk or the rest of the body, whichever is
            // less.
            let final_chunk_bytes = usize::try_from(self.chunk.len() as u64 + missing_bytes)
                .unwrap_or(usize::MAX)
                .min(self.chunk_bytes);
            let free_bytes = final_chunk_bytes - self.chunk.len();
            let (taken, rest) = payload
                .split_at_checked(free_bytes)
                .unwrap_or((payload, &[]));
            self.grow_chunk(taken.len(), final_chunk_bytes);
            self.chunk.extend_from_slice(taken);
            missing_bytes -= taken.len() as u64;
            payload = rest;
            if self.chunk.len() == final_chunk_bytes {
                self.full_chunks
                    .push(Bytes::from(std::mem::take(&mut self.chunk)));
            }
        }
    }

    /// Grows the chunk in steps, so that an announced size alone allocates no memory.
    fn grow_chunk(&mut self, additional_bytes: usize, final_chunk_bytes: usize) {
        let needed = self.chunk.len() + additional_bytes;
        if needed > self.chunk.capacity() {
            let capacity = needed.saturating_mul(GROWTH_FACTOR).min(final_chunk_bytes);
            self.chunk.reserve_exact(capacity - self.chunk.len());
        }
    }

    /// Encodes the received part of the message as frames again, so that another node can continue
    /// to assemble it.
    pub(super) fn write_frames(&self, channel: u16, payload_max: usize, out: &mut Vec<u8>) {
        self.fields.write_frame(channel, out);
        write_frame(out, HEADER, channel, |out| {
            out.put_u16(BasicPublish::ID.class);
            let weight = 0;
            out.put_u16(weight);
            out.put_u64(self.received_bytes + self.missing_bytes);
            out.put(&self.properties);
        });
        let chunks = self
            .full_chunks
            .iter()
            .map(Bytes::as_ref)
            .chain([self.chunk.as_slice()]);
        for payload in chunks.flat_map(|chunk| chunk.chunks(payload_max)) {
            write_frame(out, BODY, channel, |out| out.put(payload));
        }
    }

    /// Returns the complete message.
    pub(super) fn finish(self) -> Publish {
        Publish {
            exchange: self.fields.exchange,
            routing_key: self.fields.routing_key,
            mandatory: self.fields.mandatory,
            properties: self.properties,
            body: self.full_chunks,
        }
    }
}

impl From<Publish> for PartialMessage {
    fn from(publish: Publish) -> Self {
        let fields = PublishFields {
            exchange: publish.exchange,
            routing_key: publish.routing_key,
            mandatory: publish.mandatory,
        };
        // The message is complete, so no bytes are missing and the chunk size is unused.
        Self {
            received_bytes: publish.body.iter().map(|chunk| chunk.len() as u64).sum(),
            full_chunks: publish.body,
            ..Self::new(fields, publish.properties, 0, 0)
        }
    }
}

/// A body up to this size is finished even if its backlog is blocked meanwhile.
const SMALL_BODY_BYTES_MAX: u64 = 256 << 10;

/// A chunk that must grow reserves this multiple of the bytes that it needs.
const GROWTH_FACTOR: usize = 4;

/// The approximate fixed memory overhead of a partially received message.
const OVERHEAD_BYTES: u64 = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn assemble(body: &[u8], frame: usize, chunk_bytes: usize) -> Vec<Bytes> {
        let fields = PublishFields {
            exchange: Name::empty(),
            routing_key: Name::from("q"),
            mandatory: false,
        };
        let size = body.len() as u64;
        let mut assembly = PartialMessage::new(fields, Bytes::new(), size, chunk_bytes);
        for payload in body.chunks(frame) {
            assert!(!assembly.is_complete());
            assert!(assembly.append(payload));
        }
        assert!(assembly.is_complete());
        assert!(!assembly.append(b"x"));
        assembly.finish().body
    }

    #[test]
    fn chunk_size_does_not_depend_on_frame_size() {
        let body: Vec<u8> = (0..=255).collect();
        for frame in [1, 7, 100, 256] {
            for chunk in [1, 10, 64, 255, 256, 1000] {
                let parts = assemble(&body, frame, chunk);
                assert_eq!(parts.concat(), body);
                let (last, full) = parts.split_last().unwrap();
                assert!(full.iter().all(|part| part.len() == chunk));
                assert!(last.len() <= chunk && !last.is_empty());
            }
        }
        assert!(assemble(b"", 1, 10).is_empty());
    }
}
