//! Encodes deliveries on one channel from a cached copy of the previous delivery's frames.
//!
//! ```text
//! │ deliver: consumer tag │ delivery tag, redelivered │ exchange, routing key │
//! │ header: class, weight │ body size │ properties │
//! │ body: │ size │
//! ```
//!
//! Each row is one frame. The method frame is reused while the consumer, exchange and routing key
//! stay the same.
//!
//! A message's *envelope* is its exchange, routing key and properties. A message that is delivered
//! as it is published carries an *envelope number* from the core. Equal numbers imply equal
//! envelopes, so properties never need to be compared here. After two consecutive deliveries with
//! the same number, the content header and the start of the body frame are cached too.

use menzil_core::{Body, DeliveryContent, DeliveryRef};
use menzil_model::wire::Writer;
use menzil_model::{ChannelId, DeliveryTag, Message, Name, Properties};

use super::encode::header_frame_bytes;
use crate::frame::{BODY, FRAME_END, FRAME_HEADER_BYTES, HEADER, METHOD, write_frame};
use crate::methods::BasicDeliver;

/// The encoded frames of a delivery, without the body bytes.
#[derive(Debug)]
pub(super) struct DeliveryTemplate {
    bytes: Vec<u8>,
    consumer_tag: Name,
    /// The envelope number whose content header follows the method frame in `bytes`, or
    /// `NO_ENVELOPE_NUMBER`.
    envelope_number: u64,
    /// The envelope number of the last delivery that was encoded from its parts.
    previous_envelope_number: u64,
    /// The offset of the delivery tag in `bytes`.
    tag_offset: usize,
    /// The offset of the content header frame in `bytes`.
    header_offset: usize,
    /// The offset of the body frame in `bytes`.
    body_offset: usize,
}

/// The parts of a message whose body is contiguous.
#[derive(Clone, Copy)]
pub(super) struct Content<'a> {
    /// The envelope number from [`DeliveryContent::Passing`]. A stored message has none.
    envelope_number: u64,
    exchange: &'a [u8],
    routing_key: &'a [u8],
    properties: &'a [u8],
    body: &'a [u8],
}

/// The sizes up to which a delivery is encoded from the template.
#[derive(Clone, Copy)]
pub(super) struct CopyLimits {
    pub(super) frame_bytes_max: usize,
    pub(super) body_bytes_max: usize,
}

impl<'a> Content<'a> {
    /// Borrows the parts of a delivery. Returns `None` if the body is chunked or the delivery
    /// overrides the message's properties.
    #[inline]
    pub(super) fn from_delivery(delivery: &DeliveryRef<'a>) -> Option<Self> {
        if delivery.properties.is_some() {
            return None;
        }
        match delivery.content {
            DeliveryContent::Stored(message) => Self::from_message(message),
            DeliveryContent::Passing { publish, envelope } => match publish.body {
                Body::Whole(body) => Some(Self {
                    envelope_number: envelope,
                    exchange: publish.exchange,
                    routing_key: publish.routing_key,
                    properties: publish.properties,
                    body,
                }),
                Body::Parts(_) => None,
            },
        }
    }

    /// Borrows the parts of a stored message. Returns `None` if the body is chunked.
    #[inline]
    pub(super) fn from_message(message: &'a Message) -> Option<Self> {
        let [exchange_bytes, routing_key_bytes, _] = message.envelope_lengths();
        let (exchange, rest) = message.envelope().split_at_checked(exchange_bytes)?;
        let (routing_key, properties) = rest.split_at_checked(routing_key_bytes)?;
        message.chunks().is_empty().then(|| Self {
            envelope_number: NO_ENVELOPE_NUMBER,
            exchange,
            routing_key,
            properties,
            body: message.inline_body(),
        })
    }

    /// Whether the content header frame and the body are within these sizes.
    #[inline]
    pub(super) fn fits(&self, limits: CopyLimits) -> bool {
        header_frame_bytes(self.properties) <= limits.frame_bytes_max
            && self.body.len() <= limits.body_bytes_max
    }
}

impl DeliveryTemplate {
    /// Appends a delivery. If its envelope and consumer match the cached frames, only the delivery
    /// tag, the `redelivered` flag and the sizes are updated before the frames are copied.
    #[inline]
    pub(super) fn write(
        &mut self,
        delivery: &DeliveryRef<'_>,
        content: Content<'_>,
        out: &mut Vec<u8>,
    ) {
        let Content {
            envelope_number,
            body,
            ..
        } = content;
        let is_envelope_cached =
            envelope_number == self.envelope_number && envelope_number != NO_ENVELOPE_NUMBER;
        if !is_envelope_cached || !self.consumer_tag.is_clone_of(delivery.consumer_tag) {
            return self.write_uncached(delivery, out);
        }

        let delivery_tag = encode_tag_and_flag(delivery.delivery_tag, delivery.redelivered);
        patch(&mut self.bytes, self.tag_offset, delivery_tag);
        let size = (body.len() as u64).to_be_bytes();
        patch(&mut self.bytes, self.header_offset + BODY_SIZE_OFFSET, size);
        patch(
            &mut self.bytes,
            self.body_offset + FRAME_SIZE_OFFSET,
            encode_frame_size(body.len()),
        );

        out.reserve(self.bytes.len() + body.len() + size_of_val(&FRAME_END));
        if body.is_empty() {
            // An empty body has no body frame.
            out.put(self.bytes.get(..self.body_offset).unwrap_or_default());
            return;
        }
        out.put(&self.bytes);
        out.put(body);
        out.put_u8(FRAME_END);
    }

    /// Appends a delivery from its parts, and caches its content header if it is repeated.
    #[inline(never)]
    fn write_uncached(&mut self, delivery: &DeliveryRef<'_>, out: &mut Vec<u8>) {
        let Some(content) = Content::from_delivery(delivery) else {
            return;
        };
        let channel = delivery.to.channel;
        let number = content.envelope_number;
        self.write_parts(
            channel,
            delivery.consumer_tag,
            delivery.delivery_tag,
            delivery.redelivered,
            &content,
            out,
        );
        if number == NO_ENVELOPE_NUMBER {
            return;
        }

        let is_repeated = self.previous_envelope_number == number;
        self.previous_envelope_number = number;
        if is_repeated && content.properties.len() <= CACHED_PROPERTIES_BYTES_MAX {
            self.bytes.truncate(self.header_offset);
            write_header(channel, &content, &mut self.bytes);
            // The body frame starts after the header's end marker. Its size of 0 is a placeholder
            // that `write` overwrites.
            self.body_offset = self.bytes.len() + size_of_val(&FRAME_END);
            self.bytes.put(&header_end_and_body_start(channel, 0));
            self.envelope_number = number;
        }
    }

    /// Appends a delivery with the cached method frame and the message's own properties.
    #[expect(clippy::inline_always, reason = "keeps the parts in registers")]
    #[inline(always)]
    pub(super) fn write_parts(
        &mut self,
        channel: ChannelId,
        consumer_tag: &Name,
        delivery_tag: DeliveryTag,
        redelivered: bool,
        content: &Content<'_>,
        out: &mut Vec<u8>,
    ) {
        if !self.consumer_tag.is_clone_of(consumer_tag)
            || !self.has_exchange_and_routing_key(content)
        {
            self.encode_method(channel, consumer_tag, content.exchange, content.routing_key);
        }

        let tag_offset = out.len() + self.tag_offset;
        out.put(self.bytes.get(..self.header_offset).unwrap_or_default());
        patch(
            out,
            tag_offset,
            encode_tag_and_flag(delivery_tag, redelivered),
        );
        write_header(channel, content, out);
        if !content.body.is_empty() {
            out.put(&header_end_and_body_start(channel, content.body.len()));
            out.put(content.body);
        }
        out.put_u8(FRAME_END);
    }

    /// Whether the cached method frame has the message's exchange and routing key.
    #[inline]
    fn has_exchange_and_routing_key(&self, content: &Content<'_>) -> bool {
        self.bytes
            .get(self.tag_offset + TAG_AND_FLAG_BYTES..)
            .and_then(|rest| strip_short_string(rest, content.exchange))
            .and_then(|rest| strip_short_string(rest, content.routing_key))
            .is_some()
    }

    /// Replaces the cache with a new `basic.deliver` frame, whose delivery tag is a placeholder.
    #[inline(never)]
    fn encode_method(
        &mut self,
        channel: ChannelId,
        consumer_tag: &Name,
        exchange: &[u8],
        routing_key: &[u8],
    ) {
        if !self.consumer_tag.is_clone_of(consumer_tag) {
            self.consumer_tag = consumer_tag.clone();
        }
        self.envelope_number = NO_ENVELOPE_NUMBER;
        self.previous_envelope_number = NO_ENVELOPE_NUMBER;
        self.bytes.clear();
        write_frame(&mut self.bytes, METHOD, channel.number(), |out| {
            BasicDeliver::ID.write(out);
            out.put_short_string(consumer_tag.as_bytes());
            self.tag_offset = out.len();
            out.put(&[0; TAG_AND_FLAG_BYTES]);
            out.put_short_string(exchange);
            out.put_short_string(routing_key);
        });
        self.header_offset = self.bytes.len();
    }
}

impl Default for DeliveryTemplate {
    /// Returns a template that matches no delivery.
    fn default() -> Self {
        Self {
            bytes: Vec::new(),
            consumer_tag: Name::empty(),
            envelope_number: NO_ENVELOPE_NUMBER,
            previous_envelope_number: NO_ENVELOPE_NUMBER,
            tag_offset: 0,
            header_offset: 0,
            body_offset: 0,
        }
    }
}

/// Appends the content header frame, except its end marker.
#[inline]
fn write_header(channel: ChannelId, content: &Content<'_>, out: &mut Vec<u8>) {
    // Stored properties may start with data of other protocols, which is not sent.
    let (_, properties) = Properties::split(content.properties);
    let mut start = [0; BODY_SIZE_OFFSET + size_of::<u64>()];
    let size = encode_frame_size(start.len() - FRAME_HEADER_BYTES + properties.len());
    patch(&mut start, 0, [HEADER]);
    patch(&mut start, CHANNEL_OFFSET, channel.number().to_be_bytes());
    patch(&mut start, FRAME_SIZE_OFFSET, size);
    patch(
        &mut start,
        FRAME_HEADER_BYTES,
        BasicDeliver::ID.class.to_be_bytes(),
    );
    let body_size = (content.body.len() as u64).to_be_bytes();
    patch(&mut start, BODY_SIZE_OFFSET, body_size);
    out.put(&start);
    out.put(properties);
}

#[inline]
fn header_end_and_body_start(channel: ChannelId, body_bytes: usize) -> [u8; 8] {
    let [c0, c1] = channel.number().to_be_bytes();
    let [s0, s1, s2, s3] = encode_frame_size(body_bytes);
    [FRAME_END, BODY, c0, c1, s0, s1, s2, s3]
}

#[inline]
fn encode_frame_size(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).unwrap_or(u32::MAX).to_be_bytes()
}

/// Encodes the delivery tag, followed by the `redelivered` flag.
#[inline]
fn encode_tag_and_flag(delivery_tag: DeliveryTag, redelivered: bool) -> [u8; TAG_AND_FLAG_BYTES] {
    let mut bytes = [u8::from(redelivered); TAG_AND_FLAG_BYTES];
    patch(&mut bytes, 0, delivery_tag.0.to_be_bytes());
    bytes
}

/// Overwrites the bytes at `offset`.
#[inline]
fn patch<const N: usize>(bytes: &mut [u8], offset: usize, value: [u8; N]) {
    if let Some(target) = bytes.get_mut(offset..).and_then(<[u8]>::first_chunk_mut) {
        *target = value;
    }
}

/// Returns what follows a short string at the start of `bytes`, if it equals `expected`.
#[inline]
fn strip_short_string<'a>(bytes: &'a [u8], expected: &[u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first()?;
    let (found, rest) = rest.split_at_checked(usize::from(*length))?;
    // Two empty strings, as for the default exchange, match without a memory comparison.
    let are_both_empty = found.is_empty() && expected.is_empty();
    (are_both_empty || found == expected).then_some(rest)
}

const NO_ENVELOPE_NUMBER: u64 = 0;
/// The delivery tag and the `redelivered` flag.
const TAG_AND_FLAG_BYTES: usize = 9;
/// The offsets of the channel number and the payload size in a frame.
const CHANNEL_OFFSET: usize = 1;
const FRAME_SIZE_OFFSET: usize = 3;
/// The offset of the body size in a content header frame, after the class and the weight.
const BODY_SIZE_OFFSET: usize = FRAME_HEADER_BYTES + 4;
/// Longer property lists are not cached, which limits the memory of a channel.
const CACHED_PROPERTIES_BYTES_MAX: usize = 1024;
