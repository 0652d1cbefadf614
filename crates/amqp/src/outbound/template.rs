//! Caches the frames of a delivery up to its body. The next delivery to the same consumer with the
//! same exchange, routing key and properties only patches the delivery tag, `redelivered` and
//! sizes.
//!
//! ```text
//! │ deliver: consumer tag │ delivery tag, redelivered │ exchange, routing key │
//! │ header: class, weight │ body size │ properties │
//! │ body: │ size │
//! ```

use menzil_core::{Body, Delivering, DeliveryContent};
use menzil_model::wire::Writer;
use menzil_model::{Name, Properties};

use crate::frame::{BODY, FRAME_END, HEADER, METHOD, write_frame, write_frame_start};
use crate::methods::BasicDeliver;

/// The encoded frames of a delivery, without the body bytes.
#[derive(Debug)]
pub(super) struct Template {
    bytes: Vec<u8>,
    /// The exchange, routing key and properties, concatenated.
    envelope: Vec<u8>,
    lengths: [usize; 3],
    channel: u16,
    consumer_tag: Name,
    /// The envelope number from [`DeliveryContent::Passing`], or 0 for a stored message.
    envelope_number: u64,
    /// The offset of the delivery tag in `bytes`.
    tag_offset: usize,
    /// The offset of the content header's body size in `bytes`.
    body_size_offset: usize,
    /// The offset of the body frame in `bytes`.
    body: usize,
}

/// The fields of a delivery that must match for a template to be reused.
#[derive(Clone, Copy)]
pub(super) struct Envelope<'a> {
    channel: u16,
    consumer_tag: &'a Name,
    envelope_number: u64,
    /// The lengths of the exchange, routing key and properties.
    lengths: [usize; 3],
    parts: Parts<'a>,
}

/// Exchange, routing key and properties.
#[derive(Clone, Copy)]
enum Parts<'a> {
    /// Concatenated in one slice.
    Contiguous(&'a [u8]),
    Separate([&'a [u8]; 3]),
}

impl<'a> Envelope<'a> {
    /// Returns the envelope and body of a delivery, or `None` if the body is chunked or the
    /// delivery overrides the message's properties.
    #[inline]
    pub(super) fn of(delivery: &'a Delivering<'_>) -> Option<(Self, &'a [u8])> {
        if delivery.properties.is_some() {
            return None;
        }
        let (envelope_number, parts, lengths, body) = match delivery.content {
            DeliveryContent::Stored(message) if message.chunks().is_empty() => (
                0,
                Parts::Contiguous(message.envelope()),
                message.envelope_lengths(),
                message.inline_body(),
            ),
            DeliveryContent::Stored(_) => return None,
            DeliveryContent::Passing { publish, envelope } => match publish.body {
                Body::Whole(body) => {
                    let parts = [publish.exchange, publish.routing_key, publish.properties];
                    (
                        envelope,
                        Parts::Separate(parts),
                        parts.map(<[u8]>::len),
                        body,
                    )
                }
                Body::Parts(_) => return None,
            },
        };
        let envelope = Self {
            channel: delivery.to.channel.number(),
            consumer_tag: delivery.consumer_tag,
            envelope_number,
            lengths,
            parts,
        };
        Some((envelope, body))
    }

    /// Returns an upper bound on the size of the content header frame.
    pub(super) fn header_frame_bytes(&self) -> usize {
        let [_, _, properties] = self.lengths;
        CONTENT_HEADER_BYTES + properties
    }
}

impl Template {
    /// Appends a delivery.
    #[inline]
    pub(super) fn write(
        &mut self,
        envelope: &Envelope<'_>,
        delivery: &Delivering<'_>,
        body: &[u8],
        out: &mut Vec<u8>,
    ) {
        if !self.matches(envelope) {
            self.rebuild(envelope);
        }
        self.patch(self.tag_offset, &delivery.delivery_tag.0.to_be_bytes());
        self.patch(self.tag_offset + 8, &[u8::from(delivery.redelivered)]);
        self.patch(self.body_size_offset, &(body.len() as u64).to_be_bytes());
        let size = u32::try_from(body.len()).unwrap_or(u32::MAX);
        self.patch(self.body + 3, &size.to_be_bytes());
        out.reserve(self.bytes.len() + body.len() + 1);
        if body.is_empty() {
            out.put(self.bytes.get(..self.body).unwrap_or_default());
            return;
        }
        out.put(&self.bytes);
        out.put(body);
        out.put_u8(FRAME_END);
    }

    #[inline]
    fn patch<const N: usize>(&mut self, at: usize, bytes: &[u8; N]) {
        if let Some(target) = self.bytes.get_mut(at..at + N) {
            target.copy_from_slice(bytes);
        }
    }

    #[inline]
    fn matches(&mut self, envelope: &Envelope<'_>) -> bool {
        if self.channel != envelope.channel || !self.consumer_tag.is_clone_of(envelope.consumer_tag)
        {
            return false;
        }
        if self.envelope_number == envelope.envelope_number && self.envelope_number != 0 {
            return true;
        }
        let is_same = self.lengths == envelope.lengths && self.has_envelope(&envelope.parts);
        if is_same {
            self.envelope_number = envelope.envelope_number;
        }
        is_same
    }

    /// Whether the cached envelope equals `parts`. The caller has compared the lengths.
    fn has_envelope(&self, parts: &Parts<'_>) -> bool {
        match parts {
            Parts::Contiguous(whole) => self.envelope == *whole,
            Parts::Separate(parts) => self.parts().eq(parts.iter().copied()),
        }
    }

    fn parts(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.envelope.as_slice();
        self.lengths.iter().map(move |length| {
            let (part, left) = rest.split_at(rest.len().min(*length));
            rest = left;
            part
        })
    }

    fn rebuild(&mut self, envelope: &Envelope<'_>) {
        self.channel = envelope.channel;
        self.consumer_tag = envelope.consumer_tag.clone();
        self.envelope_number = envelope.envelope_number;
        self.lengths = envelope.lengths;
        self.envelope.clear();
        match envelope.parts {
            Parts::Contiguous(whole) => self.envelope.extend_from_slice(whole),
            Parts::Separate(parts) => parts
                .iter()
                .for_each(|part| self.envelope.extend_from_slice(part)),
        }
        self.encode();
    }

    fn encode(&mut self) {
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();
        let (mut tag_offset, mut body_size_offset, channel) = (0, 0, self.channel);
        let mut parts = self.parts();
        write_frame(&mut bytes, METHOD, channel, |out| {
            BasicDeliver::ID.write(out);
            out.put_short_string(self.consumer_tag.as_bytes());
            tag_offset = out.len();
            out.put_u64(0);
            out.put_u8(0);
            out.put_short_string(parts.next().unwrap_or_default());
            out.put_short_string(parts.next().unwrap_or_default());
        });
        write_frame(&mut bytes, HEADER, channel, |out| {
            out.put_u16(BasicDeliver::ID.class);
            out.put_u16(0);
            body_size_offset = out.len();
            out.put_u64(0);
            out.put(Properties::split(parts.next().unwrap_or_default()).1);
        });
        drop(parts);
        self.body = bytes.len();
        write_frame_start(&mut bytes, BODY, channel, 0);
        (self.tag_offset, self.body_size_offset, self.bytes) =
            (tag_offset, body_size_offset, bytes);
    }
}

impl Default for Template {
    /// Returns a template that matches no delivery.
    fn default() -> Self {
        Self {
            bytes: Vec::new(),
            envelope: Vec::new(),
            lengths: [0; 3],
            channel: 0,
            consumer_tag: Name::empty(),
            envelope_number: 0,
            tag_offset: 0,
            body_size_offset: 0,
            body: 0,
        }
    }
}

/// Frame overhead, class, weight and body size.
const CONTENT_HEADER_BYTES: usize = 8 + 12;
