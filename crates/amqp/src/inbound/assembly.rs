//! Assembles a message from its method, content header and body frames (AMQP 0-9-1 §2.3.5.2).

use bytes::Bytes;

use menzil_core::Publish;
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
    head: PublishFields,
    properties: Bytes,
    /// Bytes of the body that are still to come.
    missing: u64,
    /// The completed chunks of the body.
    parts: Vec<Bytes>,
    /// The chunk that is being filled.
    part: Vec<u8>,
    chunk_bytes: usize,
    /// The number of body bytes received so far.
    received: u64,
}

impl PartialMessage {
    /// Starts a message with a body of `body_bytes` bytes.
    pub(super) fn new(
        head: PublishFields,
        properties: Bytes,
        body_bytes: u64,
        chunk_bytes: usize,
    ) -> Self {
        Self {
            head,
            properties,
            missing: body_bytes,
            parts: Vec::new(),
            part: Vec::new(),
            chunk_bytes: chunk_bytes.max(1),
            received: 0,
        }
    }

    /// Returns the memory used: the body so far, the properties and a fixed overhead.
    pub(super) fn memory_bytes(&self) -> u64 {
        OVERHEAD_BYTES + self.properties.len() as u64 + self.received
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing == 0
    }

    /// Appends the payload of a body frame. Returns false if it exceeds the announced size.
    #[must_use]
    pub(super) fn append(&mut self, payload: &[u8]) -> bool {
        let length = payload.len() as u64;
        let Some(missing) = self.missing.checked_sub(length) else {
            return false;
        };
        let is_whole_body = self.received == 0 && missing == 0 && payload.len() <= self.chunk_bytes;
        if is_whole_body && !payload.is_empty() {
            self.parts = vec![Bytes::copy_from_slice(payload)];
        } else {
            self.fill(payload);
        }
        self.missing = missing;
        self.received += length;
        true
    }

    /// Copies the payload into chunks of exactly `chunk_bytes`; the last chunk may be shorter.
    fn fill(&mut self, mut payload: &[u8]) {
        let mut missing = self.missing;
        while !payload.is_empty() {
            // The final size of this chunk is a full chunk or the rest of the body, whichever is
            // less.
            let part_bytes_max = usize::try_from(self.part.len() as u64 + missing)
                .unwrap_or(usize::MAX)
                .min(self.chunk_bytes);
            let free_bytes = part_bytes_max - self.part.len();
            let (taken, rest) = payload
                .split_at_checked(free_bytes)
                .unwrap_or((payload, &[]));
            self.grow(taken.len(), part_bytes_max);
            self.part.extend_from_slice(taken);
            missing -= taken.len() as u64;
            payload = rest;
            if self.part.len() == part_bytes_max {
                self.parts.push(Bytes::from(std::mem::take(&mut self.part)));
            }
        }
    }

    /// Grows the chunk in steps, so that an announced size alone allocates no memory.
    fn grow(&mut self, more: usize, part_bytes_max: usize) {
        let needed = self.part.len() + more;
        if needed > self.part.capacity() {
            let capacity = needed.saturating_mul(GROWTH_FACTOR).min(part_bytes_max);
            self.part.reserve_exact(capacity - self.part.len());
        }
    }

    /// Encodes the received part of the message as frames again, so that another node can continue
    /// to assemble it.
    pub(super) fn write_frames(&self, channel: u16, payload_max: usize, out: &mut Vec<u8>) {
        self.head.write_frame(channel, out);
        write_frame(out, HEADER, channel, |out| {
            out.put_u16(BasicPublish::ID.class);
            // This is the weight field, which is always 0.
            out.put_u16(0);
            out.put_u64(self.received + self.missing);
            out.put(&self.properties);
        });
        let parts = self
            .parts
            .iter()
            .map(Bytes::as_ref)
            .chain([self.part.as_slice()]);
        for payload in parts.flat_map(|part| part.chunks(payload_max)) {
            write_frame(out, BODY, channel, |out| out.put(payload));
        }
    }

    /// Returns the complete message.
    pub(super) fn finish(self) -> Publish {
        Publish {
            exchange: self.head.exchange,
            routing_key: self.head.routing_key,
            mandatory: self.head.mandatory,
            properties: self.properties,
            body: self.parts,
        }
    }
}

impl From<Publish> for PartialMessage {
    fn from(publish: Publish) -> Self {
        let head = PublishFields {
            exchange: publish.exchange,
            routing_key: publish.routing_key,
            mandatory: publish.mandatory,
        };
        // The message is complete, so no bytes are missing and the chunk size is unused.
        Self {
            received: publish.body.iter().map(|part| part.len() as u64).sum(),
            parts: publish.body,
            ..Self::new(head, publish.properties, 0, 0)
        }
    }
}

const GROWTH_FACTOR: usize = 4;

/// The approximate fixed memory overhead of a partially received message.
const OVERHEAD_BYTES: u64 = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn assemble(body: &[u8], frame: usize, chunk_bytes: usize) -> Vec<Bytes> {
        let head = PublishFields {
            exchange: Name::empty(),
            routing_key: Name::from("q"),
            mandatory: false,
        };
        let size = body.len() as u64;
        let mut assembly = PartialMessage::new(head, Bytes::new(), size, chunk_bytes);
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
