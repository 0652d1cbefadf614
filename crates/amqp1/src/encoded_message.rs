//! An encoded message that waits to be sent in one or more transfer frames.
//!
//! A large body is shared with the stored message, because hundreds of clients can receive it at once.

use std::collections::VecDeque;

use bytes::Bytes;
use menzil_amqp1_codec::Wrapping;
use menzil_model::Message;

use crate::frame::encode_to_vec;

/// The unsent bytes of a message. No part is empty.
#[derive(Debug, Default)]
pub(crate) struct EncodedMessage {
    parts: VecDeque<Bytes>,
    unsent_bytes: usize,
}

impl EncodedMessage {
    /// Wraps a stored message without copying its body. The wrapping must be [plain](Wrapping::is_plain).
    pub(crate) fn sharing(wrapping: &Wrapping, stored: &Message) -> Self {
        let body_bytes = stored.body_parts().map(|part| part.len()).sum();
        let mut message = Self::from(encode_to_vec(|out| wrapping.write_head(body_bytes, out)));
        stored.body_parts().for_each(|part| message.push(part));
        message.push(Bytes::copy_from_slice(wrapping.footer()));
        message
    }

    fn push(&mut self, part: Bytes) {
        if !part.is_empty() {
            self.unsent_bytes += part.len();
            self.parts.push_back(part);
        }
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes
    }

    /// Removes the next contiguous bytes, up to `bytes_max`.
    pub(crate) fn take(&mut self, bytes_max: usize) -> Option<Bytes> {
        if bytes_max == 0 {
            return None;
        }
        let first = self.parts.front_mut()?;
        let part = if first.len() > bytes_max {
            first.split_to(bytes_max)
        } else {
            self.parts.pop_front()?
        };
        self.unsent_bytes -= part.len();
        Some(part)
    }
}

impl From<Vec<u8>> for EncodedMessage {
    fn from(encoded: Vec<u8>) -> Self {
        let mut message = Self::default();
        message.push(encoded.into());
        message
    }
}
