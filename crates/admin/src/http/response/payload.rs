//! The body of a message in a response, which shares its bytes with the message.
//!
//! A payload is encoded in small steps while the response is sent, so its encoded form is never in
//! memory as a whole.

use std::collections::VecDeque;

use base64ct::{Base64, Encoding as _};
use bytes::Bytes;
use menzil_model::Message;
use serde::{Serialize, Serializer};

/// The number of bytes that one step encodes. It is a multiple of 3, so that only the last step
/// needs base64 padding.
const STEP_BYTES: usize = 6 << 10;

/// The approximate memory overhead of a payload and its message.
const OVERHEAD_BYTES: u64 = 128;

/// The number of bytes by which [`Payload::compact`] lets escaped text exceed 1.5 times the body's
/// size before it chooses base64.
const ESCAPE_ALLOWANCE_BYTES: u64 = 64 << 10;

/// Bytes that are not encoded yet. Only a [`super::answer::ResponseBody`] can serialize it.
#[derive(Clone)]
pub(crate) struct Payload {
    parts: VecDeque<Bytes>,
    format: PayloadFormat,
    /// The memory that the payload keeps allocated, which can be the size of the whole message.
    memory_bytes: u64,
    /// The number of bytes that the payload takes in the response.
    encoded_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PayloadFormat {
    Verbatim,
    /// The content of a JSON string.
    Text,
    Base64,
}

impl Payload {
    /// Bytes that are sent as they are.
    pub(crate) fn verbatim(parts: impl IntoIterator<Item = Bytes>) -> Self {
        let parts: VecDeque<_> = parts.into_iter().collect();
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        Self {
            parts,
            format: PayloadFormat::Verbatim,
            memory_bytes: bytes + OVERHEAD_BYTES,
            encoded_bytes: bytes,
        }
    }

    /// Returns the first `bytes_max` bytes of a body, as base64.
    pub(crate) fn base64(message: &Message, bytes_max: u64) -> Self {
        // A small part of a message is copied, because a slice would keep all of it in memory.
        let is_small_part = bytes_max.min(message.body_bytes()) < message.total_bytes() / 2;
        let mut payload = if is_small_part {
            Self::verbatim(
                body_prefix(message, bytes_max).map(|part| Bytes::copy_from_slice(&part)),
            )
        } else {
            Self {
                memory_bytes: message.total_bytes() + OVERHEAD_BYTES,
                ..Self::verbatim(body_prefix(message, bytes_max))
            }
        };
        payload.format = PayloadFormat::Base64;
        // Base64 encodes each group of 3 bytes as 4 characters.
        payload.encoded_bytes = payload.encoded_bytes.div_ceil(3) * 4;
        payload
    }

    /// Returns the first `bytes_max` bytes of a body: as text if they are UTF-8, or else as base64.
    pub(crate) fn text_or_base64(message: &Message, bytes_max: u64) -> Self {
        let mut payload = Self::base64(message, bytes_max);
        payload.format = PayloadFormat::Text;
        match payload.clone().measure_escaped_text() {
            Some(bytes) => payload.encoded_bytes = bytes,
            None => payload.format = PayloadFormat::Base64,
        }
        payload
    }

    /// Returns a whole body: as text, unless it is not UTF-8 or its escapes make it much longer
    /// than base64.
    pub(crate) fn compact(message: &Message) -> Self {
        let text = Self::text_or_base64(message, u64::MAX);
        let text_bytes_max = message.body_bytes() * 3 / 2 + ESCAPE_ALLOWANCE_BYTES;
        if text.encoded_bytes > text_bytes_max {
            Self::base64(message, u64::MAX)
        } else {
            text
        }
    }

    pub(crate) fn is_text(&self) -> bool {
        self.format == PayloadFormat::Text
    }

    /// Returns the size of the payload's JSON string, not counting escapes.
    pub(crate) fn unescaped_bytes(&self) -> usize {
        let bytes: usize = self.parts.iter().map(Bytes::len).sum();
        if self.format == PayloadFormat::Base64 {
            bytes.div_ceil(3) * 4
        } else {
            bytes
        }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(super) fn encoded_bytes(&self) -> u64 {
        self.encoded_bytes
    }

    /// Appends one encoded step to `output`, and returns whether more bytes remain.
    pub(super) fn encode_next(&mut self, output: &mut Vec<u8>) -> bool {
        match self.format {
            PayloadFormat::Verbatim => output.append(&mut self.take_step()),
            PayloadFormat::Base64 => {
                output.extend_from_slice(Base64::encode_string(&self.take_step()).as_bytes());
            }
            PayloadFormat::Text => output.append(&mut self.take_escaped().unwrap_or_default()),
        }
        !self.parts.is_empty()
    }

    /// Returns the size as text, or `None` if it is not UTF-8.
    fn measure_escaped_text(mut self) -> Option<u64> {
        let mut bytes = 0;
        while !self.parts.is_empty() {
            bytes += self.take_escaped()?.len() as u64;
        }
        Some(bytes)
    }

    /// Returns one step as the content of a JSON string, or `None` if it is not UTF-8.
    fn take_escaped(&mut self) -> Option<Vec<u8>> {
        let mut step = self.take_step();
        // If the step ends inside a character, that character is left for the next step.
        if let Err(error) = std::str::from_utf8(&step)
            && error.error_len().is_none()
            && !self.parts.is_empty()
        {
            let incomplete = step.split_off(error.valid_up_to());
            self.parts.push_front(incomplete.into());
        }
        let quoted = serde_json::to_vec(std::str::from_utf8(&step).ok()?).ok()?;
        let unquoted = quoted.get(1..quoted.len() - 1)?;
        Some(unquoted.to_vec())
    }

    fn take_step(&mut self) -> Vec<u8> {
        let mut step = Vec::new();
        while step.len() < STEP_BYTES
            && let Some(part) = self.parts.front_mut()
        {
            let count = part.len().min(STEP_BYTES - step.len());
            step.extend_from_slice(&part.split_to(count));
            if part.is_empty() {
                self.parts.pop_front();
            }
        }
        step
    }
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // `ResponseBody` replaces this placeholder with the encoded payload.
        serializer.serialize_bytes(&[])
    }
}

fn body_prefix(message: &Message, bytes: u64) -> impl Iterator<Item = Bytes> {
    let mut remaining_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    message.body_parts().map_while(move |mut part| {
        part.truncate(remaining_bytes);
        remaining_bytes -= part.len();
        (!part.is_empty()).then_some(part)
    })
}
