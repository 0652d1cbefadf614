//! Builds the *envelope* of a traced message: a size-limited copy of the parts that identify it.
//! The envelope is kept with the message's *story*, which is the list of its recorded steps.

use bytes::Bytes;
use menzil_model::table::Fields;
use menzil_model::{Message, Name, Properties, Value};

use crate::api::mqtt::TopicNotes;
use crate::api::story::Envelope;

/// The most bytes of encoded headers that a story keeps.
const HEADERS_BYTES_MAX: usize = 1024;
/// The maximum size of one header. A larger header is left out, so that it cannot displace the
/// others.
const HEADER_BYTES_MAX: usize = 320;
const TRACEPARENT: &[u8] = b"traceparent";

/// A borrowed description of a message that is about to be traced.
#[derive(Clone, Copy)]
pub(crate) struct TraceCandidate<'a> {
    pub(crate) exchange: &'a [u8],
    pub(crate) routing_key: &'a [u8],
    pub(crate) topic: Option<&'a [u8]>,
    /// Encoded AMQP properties.
    pub(crate) properties: &'a [u8],
    pub(crate) body_bytes: u64,
}

impl<'a> TraceCandidate<'a> {
    pub(crate) fn from_message(message: &'a Message) -> Self {
        Self {
            exchange: message.exchange(),
            routing_key: message.routing_key(),
            topic: TopicNotes::read(message.notes()).map(|notes| notes.topic),
            properties: message.properties(),
            body_bytes: message.body_bytes(),
        }
    }

    /// Builds the envelope for the story `id`. A valid `traceparent` header is kept even if the
    /// other headers have used up the size limit.
    pub(super) fn to_envelope(self, id: u64) -> Envelope {
        let original = Properties::of_stored(self.properties);
        let mut headers = Vec::new();
        let mut omitted_headers = 0;
        let mut trace_parent = None;
        for (name, field) in Fields::of(original.headers.unwrap_or_default()).encoded() {
            let is_trace_parent = name == TRACEPARENT && trace_parent.is_none();
            if is_trace_parent && let Some((_, Value::LongString(text))) = Fields::of(field).next()
            {
                trace_parent = parse_traceparent(text);
            }
            // Consumers never see `BCC`.
            if name == b"BCC" {
                continue;
            }
            let fits_total_limit = headers.len() + field.len() <= HEADERS_BYTES_MAX;
            let is_valid_trace_parent = is_trace_parent && trace_parent.is_some();
            if field.len() <= HEADER_BYTES_MAX && (fits_total_limit || is_valid_trace_parent) {
                headers.extend_from_slice(field);
            } else {
                omitted_headers += 1;
            }
        }

        let mut properties = Vec::new();
        let identifying_properties = Properties {
            message_id: original.message_id,
            correlation_id: original.correlation_id,
            headers: (!headers.is_empty()).then_some(&headers),
            ..Properties::default()
        };
        identifying_properties.write(&mut properties);
        Envelope {
            id,
            exchange: Name::truncated_from(self.exchange),
            routing_key: Name::truncated_from(self.routing_key),
            topic: self.topic.map(Bytes::copy_from_slice),
            properties: properties.into(),
            omitted_headers,
            body_bytes: self.body_bytes,
            trace_parent,
        }
    }
}

/// Returns the trace ID and the parent's span ID (W3C Trace Context §3.2).
fn parse_traceparent(text: &[u8]) -> Option<(u128, u64)> {
    let mut parts = str::from_utf8(text).ok()?.split('-');
    let version = parse_hex(parts.next()?, 2)?;
    let trace = parse_hex(parts.next()?, 32)?;
    let span = parse_hex(parts.next()?, 16)?;
    let _flags = parse_hex(parts.next()?, 2)?;

    // The standard declares these values invalid.
    if version == 0xff || trace == 0 || span == 0 {
        return None;
    }
    Some((trace, u64::try_from(span).ok()?))
}

/// Parses a number of exactly `digits` hexadecimal digits.
fn parse_hex(text: &str, digits: usize) -> Option<u128> {
    if text.len() != digits || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u128::from_str_radix(text, 16).ok()
}
