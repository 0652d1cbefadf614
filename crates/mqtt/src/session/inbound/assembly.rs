//! Assembles a PUBLISH whose payload is too large to buffer contiguously.

use bytes::Bytes;

use crate::session::action::OwnedPublish;

/// A PUBLISH whose payload is being received in chunks.
#[derive(Debug)]
pub(super) struct PartialPublish {
    publish: OwnedPublish,
    /// The packet up to its payload, as it was received.
    head: Vec<u8>,
    /// The number of payload bytes that have not been received yet.
    missing_bytes: usize,
    /// The chunk that is being filled.
    chunk: Vec<u8>,
    /// The size of a full chunk.
    chunk_bytes: usize,
    received_bytes: usize,
}

impl PartialPublish {
    /// Starts a message with a payload of `payload_bytes` bytes.
    pub(super) fn new(
        publish: OwnedPublish,
        head: &[u8],
        payload_bytes: usize,
        chunk_bytes: usize,
    ) -> Self {
        Self {
            publish,
            head: head.to_vec(),
            missing_bytes: payload_bytes,
            chunk: Vec::new(),
            chunk_bytes: chunk_bytes.max(1),
            received_bytes: 0,
        }
    }

    /// Returns the message with the full chunks that it has so far.
    pub(super) fn publish(&self) -> &OwnedPublish {
        &self.publish
    }

    pub(super) fn topic(&self) -> &[u8] {
        &self.publish.topic
    }

    /// Returns the memory used, including a fixed overhead.
    pub(super) fn memory_bytes(&self) -> u64 {
        let head = self.head.len() + self.publish.topic.len() + self.publish.properties.len();
        (OVERHEAD_BYTES + head + self.received_bytes) as u64
    }

    /// Appends payload bytes from the start of the input. Returns the bytes consumed.
    pub(super) fn append(&mut self, input: &[u8]) -> usize {
        let mut payload = input.get(..self.missing_bytes).unwrap_or(input);
        let consumed = payload.len();
        self.received_bytes += consumed;
        while !payload.is_empty() {
            // Every chunk has the full size, except that the last holds only the rest of the
            // payload.
            let target_bytes = (self.chunk.len() + self.missing_bytes).min(self.chunk_bytes);
            let free_bytes = target_bytes - self.chunk.len();
            let (piece, rest) = payload
                .split_at_checked(free_bytes)
                .unwrap_or((payload, &[]));
            self.grow_chunk(piece.len(), target_bytes);
            self.chunk.extend_from_slice(piece);
            self.missing_bytes -= piece.len();
            payload = rest;
            if self.chunk.len() == target_bytes {
                let chunk = std::mem::take(&mut self.chunk);
                self.publish.payload.push(Bytes::from(chunk));
            }
        }
        consumed
    }

    /// Grows the chunk in steps, so that an announced size alone allocates no memory.
    fn grow_chunk(&mut self, additional_bytes: usize, target_bytes: usize) {
        let needed = self.chunk.len() + additional_bytes;
        if needed > self.chunk.capacity() {
            let capacity = needed.saturating_mul(GROWTH_FACTOR).min(target_bytes);
            self.chunk.reserve_exact(capacity - self.chunk.len());
        }
    }

    /// Returns the number of payload bytes not received yet.
    pub(super) fn missing_bytes(&self) -> usize {
        self.missing_bytes
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing_bytes == 0
    }

    /// Returns the bytes of the packet that were received so far.
    pub(super) fn into_input(self) -> Vec<u8> {
        let mut input = self.head;
        input.reserve(self.received_bytes);
        for chunk in self.publish.payload {
            input.extend_from_slice(&chunk);
        }
        input.extend_from_slice(&self.chunk);
        input
    }

    /// Returns the complete message.
    pub(super) fn finish(self) -> OwnedPublish {
        self.publish
    }
}

/// Splits a complete payload into the same chunks as [`PartialPublish`] would produce.
pub(super) fn split_into_chunks(payload: &[u8], chunk_bytes: usize) -> Vec<Bytes> {
    let parts = payload.chunks(chunk_bytes.max(1));
    parts.map(Bytes::copy_from_slice).collect()
}

const GROWTH_FACTOR: usize = 4;
const OVERHEAD_BYTES: usize = 256;
