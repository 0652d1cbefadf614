//! The fast path for publishes that are complete in the input buffer, and for single acks.
//!
//! Both are parsed in place. Anything unusual, including every error, falls back to the general
//! frame-by-frame path, so that no rule is implemented twice.
//!
//! Frames of one kind usually arrive together. If consecutive publishes differ only in their
//! bodies, only the first is parsed. Consecutive acks are passed as one batch to the *sink*, which
//! executes the parsed actions.

use menzil_core::{Body, ChannelKey, PublishRef};
use menzil_model::wire::Reader;
use menzil_model::{ChannelId, DeliveryTag, Properties};

use super::channel::{BODY_BYTES_CAP, ChannelState};
use super::{Inbound, Phase};
use crate::action::Sink;
use crate::frame::{BODY, FRAME_END, FRAME_HEADER_BYTES, HEADER, METHOD, payload_bytes_max};

impl Inbound {
    /// Handles a publish or ack at the start of the input. Returns the bytes consumed, 0 if the
    /// publish is blocked, or `None` if the general path is needed.
    #[inline]
    pub(super) fn try_fast_path(&mut self, input: &[u8], out: &mut dyn Sink) -> Option<usize> {
        if !matches!(self.phase, Phase::Running) {
            return None;
        }
        // A method frame starts with its type, channel and size, followed by the class and method
        // numbers, which have two bytes each.
        let start: &[u8; METHOD_START_BYTES] = input.first_chunk()?;
        match start {
            [METHOD, .., 0, BASIC, 0, PUBLISH] if self.has_alarm => {
                self.is_blocked = true;
                Some(0)
            }
            [METHOD, .., 0, BASIC, 0, PUBLISH] => self.fast_publish(input, out),
            [METHOD, .., 0, BASIC, 0, ACK] => self.fast_acks(input, out),
            _ => None,
        }
    }

    /// Handles a complete publish that has at most one body frame, and the following publishes that
    /// differ from it only in the bytes of their bodies. Returns the bytes consumed, or `None` if
    /// the general path is needed.
    fn fast_publish(&mut self, input: &[u8], out: &mut dyn Sink) -> Option<usize> {
        let mut reader = Reader::new(input);
        let (channel, method) = read_frame(&mut reader, METHOD, self.frame_bytes_max)?;
        let PublishFields {
            exchange,
            routing_key,
            mandatory,
        } = read_publish_fields(method)?;
        let (header_channel, header) = read_frame(&mut reader, HEADER, self.frame_bytes_max)?;
        let (body_bytes, properties) = read_content_header(header)?;
        let body_bytes_max = self.config.message_bytes_max.min(BODY_BYTES_CAP);
        let is_too_large =
            body_bytes > body_bytes_max || body_bytes > self.config.chunk_bytes as u64;
        if header_channel != channel || is_too_large {
            return None;
        }

        let body = read_body(&mut reader, channel, body_bytes, self.frame_bytes_max)?;
        let channel = ChannelId::new(channel)?;
        if !self.expects_method(channel) || Properties::check(properties).is_err() {
            return None;
        }

        let publish = |body| PublishRef {
            exchange,
            routing_key,
            mandatory,
            properties,
            body: Body::Whole(body),
        };
        let key = self.channel_key(channel);
        if self.checks_routes {
            let length = input.len() - reader.rest().len();
            return Some(self.publish_unless_blocked(key, &publish(body), length, out));
        }
        out.publish(key, &publish(body));
        self.prefetch_periodically(reader, out);
        let length = input.len() - reader.rest().len();
        if body.is_empty() {
            return Some(length);
        }

        // The following publishes need no parsing while all bytes before their bodies are the same.
        let (first_publish, mut rest) = input.split_at_checked(length)?;
        // The common prefix excludes the body and the one-byte frame end marker.
        let common_prefix = first_publish.get(..length - body.len() - 1)?;
        let mut consumed = length;
        while let Some((next, remainder)) = rest.split_at_checked(length)
            && let Some([body @ .., FRAME_END]) = next.strip_prefix(common_prefix)
        {
            out.publish(key, &publish(body));
            consumed += length;
            rest = remainder;
        }
        Some(consumed)
    }

    /// Returns the bytes consumed: the `length` of the publish, or 0 if it must wait.
    #[cold]
    fn publish_unless_blocked(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        length: usize,
        out: &mut dyn Sink,
    ) -> usize {
        if out.must_wait(key, publish, publish.body_bytes()) {
            self.is_blocked = true;
            return 0;
        }
        out.publish(key, publish);
        length
    }

    /// Whether the channel is open and has no partially received message.
    #[inline]
    fn expects_method(&self, channel: ChannelId) -> bool {
        matches!(self.channels.get(channel), Some(ChannelState::Open(open)) if open.is_idle())
    }

    /// Periodically gives the sink the routing keys of the next publishes, so that it can prefetch
    /// their routing data into the CPU cache in one batch.
    #[inline]
    fn prefetch_periodically(&mut self, reader: Reader<'_>, out: &mut dyn Sink) {
        self.publishes_until_hint = match self.publishes_until_hint.checked_sub(1) {
            Some(left) => left,
            None => send_prefetch_hint(reader, self.frame_bytes_max, out),
        };
    }

    /// Handles consecutive `basic.ack` frames on one channel that do not set `multiple`. Returns
    /// the bytes consumed, or `None` if the general path is needed.
    fn fast_acks(&mut self, input: &[u8], out: &mut dyn Sink) -> Option<usize> {
        let (frames, _) = input.as_chunks::<ACK_FRAME_BYTES>();
        let start: &[u8; METHOD_START_BYTES] = input.first_chunk()?;
        let [_, channel_high, channel_low, 0, 0, 0, ACK_PAYLOAD_BYTES, ..] = *start else {
            return None;
        };

        let channel = ChannelId::new(u16::from_be_bytes([channel_high, channel_low]))?;
        if !self.expects_method(channel) {
            return None;
        }

        let mut tags = [DeliveryTag(0); ACK_BATCH_MAX];
        let mut count = 0;
        for (target, frame) in tags.iter_mut().zip(frames) {
            let Some(tag) = read_single_ack(frame, start) else {
                break;
            };
            *target = tag;
            count += 1;
        }
        let tags = tags.get(..count).filter(|tags| !tags.is_empty())?;
        out.acknowledge(self.channel_key(channel), tags);
        Some(count * ACK_FRAME_BYTES)
    }
}

/// Passes the keys of the publishes in `reader` to the sink. Returns the number of publishes to
/// process before the next hint.
fn send_prefetch_hint(mut reader: Reader<'_>, frame_bytes_max: u32, out: &mut dyn Sink) -> usize {
    // Reading ahead is worthwhile only while the sink uses prefetch hints.
    if !out.has_foresight() {
        return PREFETCH_KEYS_MAX;
    }
    let mut keys = [(&[][..], &[][..]); PREFETCH_KEYS_MAX];
    let mut count = 0;
    for target in &mut keys {
        let Some(key) = read_publish_key(&mut reader, frame_bytes_max) else {
            break;
        };
        *target = key;
        count += 1;
    }
    out.foresee(keys.get(..count).unwrap_or_default());
    count
}

/// Reads the exchange and routing key of a publish that is complete in the input.
#[inline]
fn read_publish_key<'a>(
    reader: &mut Reader<'a>,
    frame_bytes_max: u32,
) -> Option<(&'a [u8], &'a [u8])> {
    let (_, method) = read_frame(reader, METHOD, frame_bytes_max)?;
    let [0, BASIC, 0, PUBLISH, ..] = *method else {
        return None;
    };
    let PublishFields {
        exchange,
        routing_key,
        ..
    } = read_publish_fields(method)?;
    let (_, header) = read_frame(reader, HEADER, frame_bytes_max)?;
    let (body_bytes, _) = read_content_header(header)?;
    if body_bytes > 0 {
        read_frame(reader, BODY, frame_bytes_max)?;
    }
    Some((exchange, routing_key))
}

/// Returns the delivery tag if the frame begins with `start` and acknowledges one delivery.
#[inline]
fn read_single_ack(
    frame: &[u8; ACK_FRAME_BYTES],
    start: &[u8; METHOD_START_BYTES],
) -> Option<DeliveryTag> {
    let (actual_start, rest) = frame.split_first_chunk::<METHOD_START_BYTES>()?;
    let (tag, end) = rest.split_first_chunk::<8>()?;
    // The flags byte before the end marker must be 0, which means that `multiple` is not set.
    (actual_start == start && *end == [0, FRAME_END])
        .then_some(DeliveryTag(u64::from_be_bytes(*tag)))
}

/// Reads the channel and payload of the next frame, if it is complete and of type `kind`.
#[inline]
fn read_frame<'a>(
    reader: &mut Reader<'a>,
    kind: u8,
    frame_bytes_max: u32,
) -> Option<(u16, &'a [u8])> {
    let start: &[u8; FRAME_HEADER_BYTES] =
        reader.bytes(FRAME_HEADER_BYTES).ok()?.try_into().ok()?;
    let [actual_kind, channel_high, channel_low, size @ ..] = *start;
    let size = u32::from_be_bytes(size);
    if actual_kind != kind || size > payload_bytes_max(kind, frame_bytes_max) {
        return None;
    }
    let (end, payload) = reader.bytes(size as usize + 1).ok()?.split_last()?;
    (*end == FRAME_END).then_some((u16::from_be_bytes([channel_high, channel_low]), payload))
}

/// Reads a body that is complete in one frame on `channel`. An empty body has no frame.
#[inline]
fn read_body<'a>(
    reader: &mut Reader<'a>,
    channel: u16,
    body_bytes: u64,
    frame_bytes_max: u32,
) -> Option<&'a [u8]> {
    if body_bytes == 0 {
        return Some(&[]);
    }
    let (body_channel, body) = read_frame(reader, BODY, frame_bytes_max)?;
    (body_channel == channel && body.len() as u64 == body_bytes).then_some(body)
}

struct PublishFields<'a> {
    exchange: &'a [u8],
    routing_key: &'a [u8],
    mandatory: bool,
}

/// Reads the fields of `basic.publish`. Returns `None` if a flag other than `mandatory` is set.
#[inline]
fn read_publish_fields(method: &[u8]) -> Option<PublishFields<'_>> {
    let mut fields = Reader::new(method.get(METHOD_ID_BYTES + TICKET_BYTES..)?);
    let exchange = fields.short_string().ok()?;
    let routing_key = fields.short_string().ok()?;
    let bits = fields.u8().ok()?;
    if bits & !MANDATORY != 0 || !fields.is_empty() {
        return None;
    }
    Some(PublishFields {
        exchange,
        routing_key,
        mandatory: bits == MANDATORY,
    })
}

/// Reads the body size and the properties of a content header.
#[inline]
fn read_content_header(header: &[u8]) -> Option<(u64, &[u8])> {
    // The class is followed by the weight, which is always 0.
    let mut fields = Reader::new(header.strip_prefix(&[0, BASIC, 0, 0])?);
    Some((fields.u64().ok()?, fields.rest()))
}

/// The maximum publishes per prefetch hint: enough to overlap the memory loads, and few enough that
/// the data is still cached when it is used.
const PREFETCH_KEYS_MAX: usize = 16;
/// The low bytes of the class number of `basic`, and of two of its method numbers.
const BASIC: u8 = 60;
const PUBLISH: u8 = 40;
const ACK: u8 = 80;
/// The bit of `basic.publish` that holds the `mandatory` flag.
const MANDATORY: u8 = 1;
const METHOD_ID_BYTES: usize = 4;
const TICKET_BYTES: usize = 2;
const METHOD_START_BYTES: usize = FRAME_HEADER_BYTES + METHOD_ID_BYTES;
/// The payload size of `basic.ack`: method identifier, delivery tag and `multiple`.
const ACK_PAYLOAD_BYTES: u8 = 13;
/// The size of a `basic.ack` frame, which ends with an 8-byte tag, the flags and the end marker.
const ACK_FRAME_BYTES: usize = METHOD_START_BYTES + 10;
/// The maximum acks per batch, which covers a typical `basic.qos` prefetch count.
const ACK_BATCH_MAX: usize = 256;
