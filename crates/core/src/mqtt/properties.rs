//! Conversion between MQTT 5.0 and AMQP 0-9-1 properties.
//!
//! | MQTT | AMQP |
//! |---|---|
//! | QoS 0; 1, 2 | `delivery_mode` 1; 2 |
//! | Content Type | `content_type`, where it is ASCII and short |
//! | Correlation Data | `correlation_id` where it is a short text, else the header `x-correlation-id` |
//! | Response Topic | the header `x-reply-to-topic`, as a routing key |
//! | Message Expiry Interval, in seconds | `expiration`, in milliseconds; at most 10 years |
//! | User Property | a header; several of one name are an array, in their order |
//!
//! If enabled, `x-mqtt-client-id`, `x-mqtt-user`, `x-mqtt-topic` and `x-mqtt-qos` identify the
//! publisher. User properties with the prefix `x-mqtt-` are dropped, to prevent impersonation.
//!
//! A content header must fit in one frame, or no consumer could receive the message. Headers that
//! do not fit are omitted, and `x-mqtt-headers-cut` is set.
//!
//! From AMQP to MQTT, string, number and boolean headers become user properties. Tables, arrays of
//! anything but strings, and headers that begin with `x-mqtt-` are omitted.

use menzil_amqp1_codec::{Address, ENCODED_BODY_TYPE};
use menzil_model::table::write_value;
use menzil_model::wire::{Reader, Writer};
use menzil_model::{Name, Properties, Value};

use menzil_model::mqtt::Translation;

use crate::arguments::TTL_MAX;

/// Identifiers of properties (MQTT 5.0 §2.2.2.2).
const PAYLOAD_FORMAT: u8 = 0x01;
const CONTENT_TYPE: u8 = 0x03;
const RESPONSE_TOPIC: u8 = 0x08;
const CORRELATION_DATA: u8 = 0x09;
const USER_PROPERTY: u8 = 0x26;

// The values of AMQP's `delivery_mode`.
const TRANSIENT: u8 = 1;
const PERSISTENT: u8 = 2;

/// AMQP headers for MQTT properties that have no AMQP equivalent.
const CORRELATION_HEADER: &[u8] = b"x-correlation-id";
const RESPONSE_HEADER: &[u8] = b"x-reply-to-topic";

/// RabbitMQ's content type for a body of AMQP 1.0 sections.
const ENCODED_CONTENT_TYPE: &[u8] = b"message/vnd.rabbitmq.amqp";

/// The header that makes an AMQP message a retained message.
pub(crate) const RETAIN_HEADER: &[u8] = b"x-mqtt-retain";
const RESERVED_PREFIX: &[u8] = b"x-mqtt-";

/// The parsed MQTT properties of a message. User properties keep their order.
#[derive(Debug, Default)]
struct MqttProperties<'a> {
    content_type: Option<&'a [u8]>,
    response_topic: Option<&'a [u8]>,
    correlation_data: Option<&'a [u8]>,
    user: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> MqttProperties<'a> {
    /// Parses properties that were validated on receipt, and stops at the first unknown one.
    fn parse(properties: &'a [u8]) -> Self {
        let mut parsed = Self::default();
        let mut reader = Reader::new(properties);
        while parsed.read_property(&mut reader).is_some() {}
        parsed
    }

    /// Reads one property into `self`. Returns `None` at the end of the input, or if the property
    /// is truncated or unknown.
    fn read_property(&mut self, reader: &mut Reader<'a>) -> Option<()> {
        match reader.u8().ok()? {
            PAYLOAD_FORMAT => {
                reader.u8().ok()?;
            }
            CONTENT_TYPE => self.content_type = Some(read_mqtt_string(reader)?),
            RESPONSE_TOPIC => self.response_topic = Some(read_mqtt_string(reader)?),
            CORRELATION_DATA => self.correlation_data = Some(read_mqtt_string(reader)?),
            USER_PROPERTY => {
                let name = read_mqtt_string(reader)?;
                self.user.push((name, read_mqtt_string(reader)?));
            }
            _ => return None,
        }
        Some(())
    }
}

/// Whether these are whole properties of the kinds that are forwarded to subscribers.
pub(crate) fn are_valid_properties(properties: &[u8]) -> bool {
    let mut parsed = MqttProperties::default();
    let mut reader = Reader::new(properties);
    while !reader.is_empty() {
        if parsed.read_property(&mut reader).is_none() {
            return false;
        }
    }
    true
}

/// Reads a string with a two-byte length prefix.
fn read_mqtt_string<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let length = reader.u16().ok()?;
    reader.bytes(usize::from(length)).ok()
}

/// The publisher and topic of a message, for the `x-mqtt-` headers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PublisherIdentity<'a> {
    pub(crate) client_id: &'a [u8],
    pub(crate) user: &'a [u8],
    pub(crate) topic: &'a [u8],
}

impl PublisherIdentity<'_> {
    fn put_headers(self, qos: u8, out: &mut Vec<u8>) {
        put_header(b"x-mqtt-client-id", Value::LongString(self.client_id), out);
        put_header(b"x-mqtt-user", Value::LongString(self.user), out);
        put_header(b"x-mqtt-topic", Value::LongString(self.topic), out);
        put_header(b"x-mqtt-qos", Value::I32(qos.into()), out);
    }
}

/// Converts stored MQTT properties to encoded AMQP properties. The message is treated as having QoS
/// 0 and no expiry interval, and gets no headers that identify the publisher.
pub fn mqtt_properties_as_amqp(properties: &[u8]) -> Vec<u8> {
    to_amqp(0, None, properties, Translation::Reversible, None)
}

/// Converts the properties of a PUBLISH to encoded AMQP properties.
pub(crate) fn to_amqp(
    qos: u8,
    expiry: Option<u32>,
    properties: &[u8],
    translation: Translation,
    publisher: Option<PublisherIdentity<'_>>,
) -> Vec<u8> {
    let mqtt_properties = MqttProperties::parse(properties);
    let is_short = |value: &[u8]| value.len() <= Name::BYTES_MAX;
    let is_text = |value: &[u8]| std::str::from_utf8(value).is_ok_and(|text| !text.contains('\0'));
    let content_type = mqtt_properties
        .content_type
        .filter(|value| value.is_ascii());
    let correlation = mqtt_properties.correlation_data;
    let correlation_id = correlation.filter(|value| is_short(value) && is_text(value));

    let header_correlation = if correlation_id.is_none() {
        correlation
    } else {
        None
    };
    let headers = build_amqp_headers(
        &mqtt_properties,
        header_correlation,
        qos,
        translation,
        publisher,
    );

    let expiration = expiry.map(|seconds| (u64::from(seconds) * 1000).min(TTL_MAX).to_string());
    let mut out = Vec::new();
    let converted = Properties {
        content_type: content_type.filter(|value| is_short(value)),
        headers: (!headers.is_empty()).then_some(&headers),
        delivery_mode: Some(if qos > 0 { PERSISTENT } else { TRANSIENT }),
        correlation_id,
        expiration: expiration.as_deref().map(str::as_bytes),
        ..Properties::default()
    };
    converted.write(&mut out);
    out
}

/// Builds the headers of a converted message. `header_correlation` is the correlation data if it
/// cannot be sent as `correlation_id`.
fn build_amqp_headers(
    mqtt_properties: &MqttProperties<'_>,
    header_correlation: Option<&[u8]>,
    qos: u8,
    translation: Translation,
    publisher: Option<PublisherIdentity<'_>>,
) -> Vec<u8> {
    let mut headers = Vec::new();
    let user = mqtt_properties
        .user
        .get(..HEADERS_MAX)
        .unwrap_or(&mqtt_properties.user);
    let mut has_all_headers = user.len() == mqtt_properties.user.len();
    // The publisher's headers come first, so that user properties cannot displace them.
    if let Some(publisher) = publisher {
        has_all_headers &= put_if_it_fits(&mut headers, |out| publisher.put_headers(qos, out));
    }
    has_all_headers &= put_if_it_fits(&mut headers, |out| put_user_properties(user, out));
    if let Some(data) = header_correlation {
        let data = Value::LongString(data);
        has_all_headers &= put_if_it_fits(&mut headers, |out| {
            put_header(CORRELATION_HEADER, data, out);
        });
    }
    if !has_all_headers {
        put_header(b"x-mqtt-headers-cut", Value::Bool(true), &mut headers);
    }
    if let Some(topic) = mqtt_properties.response_topic
        && let Some(key) = translation.key_of(topic)
    {
        put_header(RESPONSE_HEADER, Value::LongString(&key), &mut headers);
    }
    headers
}

/// Appends the headers that `put` writes. If the table then exceeds its size limit, removes them
/// again and returns false.
fn put_if_it_fits(headers: &mut Vec<u8>, put: impl FnOnce(&mut Vec<u8>)) -> bool {
    let before = headers.len();
    put(headers);
    let fits = headers.len() <= HEADER_BYTES_MAX;
    if !fits {
        headers.truncate(before);
    }
    fits
}

fn put_header(name: &[u8], value: Value<'_>, out: &mut Vec<u8>) {
    out.put_short_string(name);
    write_value(out, value);
}

/// Whether an MQTT client must not set this header. Such a header identifies the publisher, or
/// affects routing and could thus bypass the topic permissions.
fn is_reserved_header(name: &[u8]) -> bool {
    name.starts_with(RESERVED_PREFIX) || matches!(name, b"CC" | b"BCC" | b"x-death")
}

/// Writes one header per property name, in order of first occurrence.
fn put_user_properties(user: &[(&[u8], &[u8])], out: &mut Vec<u8>) {
    let mut seen: Vec<&[u8]> = Vec::new();
    for (name, value) in user {
        let is_valid_name = (1..=Name::BYTES_MAX).contains(&name.len());
        if !is_valid_name || is_reserved_header(name) || seen.contains(name) {
            continue;
        }
        seen.push(name);
        let values = user.iter().filter(|(other, _)| other == name);
        if values.clone().count() == 1 {
            put_header(name, Value::LongString(value), out);
            continue;
        }
        let mut items = Vec::new();
        for (_, value) in values {
            write_value(&mut items, Value::LongString(value));
        }
        out.put_short_string(name);
        // `A` is the type tag of an array in an AMQP field table.
        out.put_u8(b'A');
        out.put_long_string(&items);
    }
}

/// Converts AMQP properties to encoded MQTT properties. An AMQP 1.0 reply address becomes the
/// response topic if it refers to `exchange`.
pub(crate) fn from_amqp(
    properties: &Properties<'_>,
    translation: Translation,
    exchange: &[u8],
) -> Vec<u8> {
    let mut out = Vec::new();
    // A body that consists of encoded AMQP 1.0 sections is announced by a special content type.
    let content_type = if properties.kind == Some(ENCODED_BODY_TYPE) {
        Some(ENCODED_CONTENT_TYPE)
    } else {
        properties.content_type.and_then(as_valid_mqtt_string)
    };
    if let Some(content_type) = content_type {
        put_string_property(CONTENT_TYPE, content_type, &mut out);
    }

    let header = |header_name: &[u8]| {
        let mut fields = properties.header_fields();
        let found = fields.find(|(name, _)| *name == header_name);
        found.and_then(|(_, value)| long_string(&value))
    };
    let address = properties
        .reply_to
        .and_then(Address::parse)
        .filter(|address| *address.exchange == *exchange);
    let response_key =
        header(RESPONSE_HEADER).or_else(|| address.as_ref().map(|address| &*address.key));
    if let Some(key) = response_key
        && let Some(topic) = translation.topic_of(key)
        && as_valid_mqtt_string(&topic).is_some()
    {
        put_string_property(RESPONSE_TOPIC, &topic, &mut out);
    }
    if let Some(data) = properties
        .correlation_id
        .or_else(|| header(CORRELATION_HEADER))
    {
        put_string_property(CORRELATION_DATA, data, &mut out);
    }

    for (name, value) in properties.header_fields().take(HEADERS_MAX) {
        let is_reserved = [CORRELATION_HEADER, RESPONSE_HEADER].contains(&name)
            || name.starts_with(RESERVED_PREFIX);
        if !is_reserved && let Some(name) = as_valid_mqtt_string(name) {
            put_user_property(name, &value, &mut out);
        }
    }
    out
}

/// Returns the bytes of a string or binary value.
fn long_string<'a>(value: &Value<'a>) -> Option<&'a [u8]> {
    if let Value::LongString(text) | Value::Binary(text) = value {
        return Some(text);
    }
    None
}

fn put_user_property(name: &[u8], value: &Value<'_>, out: &mut Vec<u8>) {
    if let Value::Array(items) = *value {
        let are_strings = items
            .into_iter()
            .all(|item| matches!(item, Value::LongString(_)));
        if are_strings {
            for item in items {
                put_user_property(name, &item, out);
            }
        }
        return;
    }
    if let Some(text) = value_to_text(value)
        && as_valid_mqtt_string(text.as_bytes()).is_some()
        && out.len() < PROPERTY_BYTES_MAX
    {
        out.put_u8(USER_PROPERTY);
        put_mqtt_string(name, out);
        put_mqtt_string(text.as_bytes(), out);
    }
}

/// Formats a string, number, boolean or timestamp as text.
fn value_to_text(value: &Value<'_>) -> Option<String> {
    if let Some(number) = value.as_integer() {
        return Some(number.to_string());
    }
    match value {
        Value::LongString(text) => String::from_utf8(text.to_vec()).ok(),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::F32(number) => Some(number.to_string()),
        Value::F64(number) => Some(number.to_string()),
        Value::Timestamp(seconds) => Some(seconds.to_string()),
        Value::I8(_)
        | Value::U8(_)
        | Value::I16(_)
        | Value::U16(_)
        | Value::I32(_)
        | Value::U32(_)
        | Value::I64(_)
        | Value::Decimal(..)
        | Value::Array(_)
        | Value::Table(_)
        | Value::Void
        | Value::Binary(_) => None,
    }
}

/// Whether a character is neither a control character nor a Unicode non-character. A receiver may
/// close its connection on those (MQTT 5.0 §1.5.4), as Mosquitto's clients do.
#[inline]
pub fn is_plain_character(character: char) -> bool {
    let code = u32::from(character);
    // The non-characters are the last two code points of each plane, and U+FDD0 to U+FDEF.
    !(character.is_control() || code & 0xFFFE == 0xFFFE || (0xFDD0..=0xFDEF).contains(&code))
}

/// Returns the bytes if they are a string that every MQTT client accepts.
pub(crate) fn as_valid_mqtt_string(bytes: &[u8]) -> Option<&[u8]> {
    let text = std::str::from_utf8(bytes).ok()?;
    (text.chars().all(is_plain_character) && u16::try_from(bytes.len()).is_ok()).then_some(bytes)
}

fn put_string_property(id: u8, value: &[u8], out: &mut Vec<u8>) {
    if u16::try_from(value.len()).is_ok() {
        out.put_u8(id);
        put_mqtt_string(value, out);
    }
}

fn put_mqtt_string(text: &[u8], out: &mut Vec<u8>) {
    out.put_u16(u16::try_from(text.len()).unwrap_or(0));
    out.put(text);
}

/// The most headers or user properties that are converted.
const HEADERS_MAX: usize = 1000;
/// The default `frame_max`, less room for the other properties and the `x-death` header.
const HEADER_BYTES_MAX: usize = 120 << 10;
/// Limits converted properties, which can grow because an array repeats its name for each item.
const PROPERTY_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::TableBuilder;
    use menzil_model::table::check_table;
    use proptest::prelude::*;

    fn encode_mqtt_properties(parts: &[(u8, &[u8])]) -> Vec<u8> {
        let mut out = Vec::new();
        for (id, value) in parts {
            put_string_property(*id, value, &mut out);
        }
        out
    }

    #[test]
    fn properties_convert_to_amqp_and_back() {
        let mut mqtt = vec![PAYLOAD_FORMAT, 1];
        mqtt.extend(encode_mqtt_properties(&[
            (CONTENT_TYPE, b"text/plain"),
            (RESPONSE_TOPIC, b"a/b.c"),
            (CORRELATION_DATA, b"id-7"),
        ]));
        for (name, value) in [("k", "1"), ("l", "2"), ("k", "3")] {
            mqtt.put_u8(USER_PROPERTY);
            put_mqtt_string(name.as_bytes(), &mut mqtt);
            put_mqtt_string(value.as_bytes(), &mut mqtt);
        }
        let amqp = to_amqp(1, Some(60), &mqtt, Translation::Reversible, None);
        let read = Properties::parse(&amqp).unwrap();
        assert_eq!(read.content_type, Some(&b"text/plain"[..]));
        assert_eq!(read.correlation_id, Some(&b"id-7"[..]));
        assert_eq!(read.expiration, Some(&b"60000"[..]));
        assert!(read.is_persistent());
        let names: Vec<_> = read.header_fields().map(|(name, _)| name).collect();
        assert_eq!(names, [&b"k"[..], b"l", RESPONSE_HEADER]);
        let back = from_amqp(&read, Translation::Reversible, b"amq.topic");
        let mqtt_properties = MqttProperties::parse(&back);
        assert_eq!(mqtt_properties.response_topic, Some(&b"a/b.c"[..]));
        assert_eq!(mqtt_properties.correlation_data, Some(&b"id-7"[..]));
        let user: [(&[u8], &[u8]); 3] = [(b"k", b"1"), (b"k", b"3"), (b"l", b"2")];
        assert_eq!(mqtt_properties.user, user);
    }

    #[test]
    fn non_text_values_become_headers_or_are_dropped() {
        let mqtt = encode_mqtt_properties(&[
            (CORRELATION_DATA, &[0xff, 0]),
            (CONTENT_TYPE, "\u{fc}".as_bytes()),
        ]);
        let amqp = to_amqp(0, None, &mqtt, Translation::Reversible, None);
        let read = Properties::parse(&amqp).unwrap();
        assert_eq!((read.correlation_id, read.content_type), (None, None));
        assert_eq!(read.delivery_mode, Some(1));
        let mqtt_properties = from_amqp(&read, Translation::Reversible, b"amq.topic");
        assert_eq!(
            MqttProperties::parse(&mqtt_properties).correlation_data,
            Some(&[0xff, 0][..])
        );
    }

    #[test]
    fn non_string_headers_are_formatted_as_text() {
        let headers = TableBuilder::new()
            .field("n", Value::I32(-5))
            .field("b", Value::Bool(true))
            .field("x-mqtt-retain", Value::Bool(true))
            .field("v", Value::Void)
            .build();
        let properties = Properties {
            headers: Some(headers.as_bytes()),
            ..Properties::default()
        };
        let out = from_amqp(&properties, Translation::Reversible, b"amq.topic");
        let user: [(&[u8], &[u8]); 2] = [(b"n", b"-5"), (b"b", b"true")];
        assert_eq!(MqttProperties::parse(&out).user, user);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_convert_to_valid_properties(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let amqp = to_amqp(1, None, &bytes, Translation::Reversible, None);
            let read = Properties::parse(&amqp).unwrap();
            prop_assert!(check_table(read.headers.unwrap_or_default(), 0).is_ok());
        }
    }
}
