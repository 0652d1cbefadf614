//! Turns a message into a JSON document. Invariant: every payload gives a document that both SQLite
//! and PostgreSQL accept and return unchanged.
//!
//! The broker can store messages in a *collection*, which is a database table of such documents. An
//! *ingest rule* is the configuration that selects the messages for a collection.

#[doc(hidden)]
pub mod clock;
#[doc(hidden)]
pub mod description;
mod json;
pub(crate) mod leaves;
pub(crate) mod senml;
mod split;

use std::borrow::Cow;
use std::fmt::Write;

use base64ct::{Base64, Encoding};

use self::json::Json;

/// The maximum size of a document as JSON, without the fields that the broker adds.
pub const DOCUMENT_BYTES_MAX: usize = 16 << 20;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// How much is kept of a payload that does not fit in a document.
const TRUNCATED_BYTES: usize = 64 << 10;

/// The fields that a payload cannot set. A payload's fields of these names move to `_original`.
const RESERVED: [&str; 7] = [
    "_id",
    "_topic",
    "_exchange",
    "_routing_key",
    "_received_at",
    "_original",
    "_scattered_time",
];

/// Where a message was published. The ingest rule that stores the message selects the variant.
#[derive(Clone, Copy, Debug)]
pub enum Source<'a> {
    /// An MQTT topic name.
    Topic(&'a [u8]),
    /// An exchange and a routing key.
    Exchange {
        /// The exchange.
        exchange: &'a [u8],
        /// The routing key.
        routing_key: &'a [u8],
    },
}

/// One row of a collection's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The document's `_id`, which is below 2^53 and ascends in arrival order.
    pub id: u64,
    /// The topic name or routing key.
    pub topic: String,
    /// `_received_at`, in milliseconds since 1970.
    pub received_at: u64,
    /// The whole document as JSON, including the fields that the broker adds.
    pub doc: String,
}

impl Row {
    /// The row of a message.
    pub fn new(id: u64, received_at: u64, source: Source<'_>, payload: &[u8]) -> Self {
        let mut doc = match parse(payload) {
            Some(json) => from_json(json, |key| RESERVED.contains(&key)),
            None => from_non_json(payload),
        };
        // A document without fields is only an opening brace.
        if doc.len() > 1 {
            doc.push(',');
        }
        Self::finish(id, received_at, source, doc)
    }

    /// Adds the broker's fields and the closing brace to `doc`, which ends with `{` or a comma.
    fn finish(id: u64, received_at: u64, source: Source<'_>, mut doc: String) -> Self {
        let _ = write!(doc, r#""_id":{id},"_received_at":{received_at}"#);
        let topic = match source {
            Source::Topic(topic) => push_name(&mut doc, r#","_topic":"#, topic),
            Source::Exchange {
                exchange,
                routing_key,
            } => {
                push_name(&mut doc, r#","_exchange":"#, exchange);
                push_name(&mut doc, r#","_routing_key":"#, routing_key)
            }
        };
        doc.push('}');
        Self {
            id,
            topic: topic.into_owned(),
            received_at,
            doc,
        }
    }
}

/// Whether an MQTT topic filter matches the topic of a document.
pub(crate) fn filter_matches(filter: &str, topic: &str) -> bool {
    // A leading wildcard does not match a topic name that starts with `$` (MQTT-4.7.2-1).
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut levels = topic.split('/');
    for wanted in filter.split('/') {
        match levels.next() {
            _ if wanted == "#" => return true,
            Some(level) if wanted == "+" || wanted == level => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}

/// Whether a binding key, written as a topic filter, matches the topic of a document or series.
pub fn key_matches(filter: &str, topic: &str) -> bool {
    // A slash is part of a word, unless the binding key has it too or a device follows.
    words_match(filter, topic.split('.')) || words_match(filter, topic.split(['.', '/']))
// In the routing key of an MQTT topic name, dots are escaped.
|| (topic.contains('/') && words_match(filter, topic.replace('.', "%2E").split('/')))
}

/// Matches a routing key. As in a binding key, `#` can stand for words anywhere in the filter.
fn words_match<'a>(filter: &str, mut words: impl Iterator<Item = &'a str> + Clone) -> bool {
    let mut levels = filter.split('/');
    // The levels after the last `#`, and the words after those for which it stands.
    let mut retry = None;
    loop {
        let level = levels.next();
        if level == Some("#") {
            retry = Some((levels.clone(), words.clone()));
            continue;
        }
        let Some(word) = words.next() else {
            return level.is_none();
        };
        if level != Some("+") && level != Some(word) {
            let Some((later_levels, later_words)) = &mut retry else {
                return false;
            };
            later_words.next();
            levels.clone_from(later_levels);
            words.clone_from(later_words);
        }
    }
}

/// Reads a payload as JSON. An object or array may end with NUL bytes and contain Latin-1.
fn parse(payload: &[u8]) -> Option<Json> {
    let payload = payload.strip_prefix(BYTE_ORDER_MARK).unwrap_or(payload);
    if let Some(text) = as_text(payload) {
        return Json::parse(text);
    }

    let is_composite = matches!(payload.trim_ascii_start().first(), Some(b'{' | b'['));
    if !is_composite || payload.len() > DOCUMENT_BYTES_MAX {
        return None;
    }
    let mut text = String::with_capacity(payload.len());
    for chunk in payload.utf8_chunks() {
        text.push_str(chunk.valid());
        // Bytes that are not valid UTF-8 are read as Latin-1.
        text.extend(chunk.invalid().iter().copied().map(char::from));
    }
    Json::parse(text.trim_end_matches(['\0', '\r', '\n']))
}

/// Starts the document of a JSON payload. Fields that would collide with the broker's fields move
/// to `_original`. Like the functions below, this omits the closing brace, so that the broker's
/// fields can be appended.
fn from_json(json: Json, is_broker_field: impl Fn(&str) -> bool) -> String {
    if !json.text.starts_with('{') {
        let mut doc = json.text;
        doc.insert_str(0, r#"{"payload":"#);
        return doc;
    }
    if !json.members().any(|(key, _)| is_broker_field(key)) {
        let mut doc = json.text;
        doc.pop();
        return doc;
    }

    let mut doc = String::from("{");
    let mut original = Vec::new();
    for (key, member) in json.members() {
        if is_broker_field(key) {
            original.push(member);
        } else {
            doc.extend([member, ","]);
        }
    }
    doc.extend([r#""_original":{"#, &original.join(","), "}"]);
    doc
}

/// The document of a payload that is not JSON.
fn from_non_json(payload: &[u8]) -> String {
    from_bytes(payload).unwrap_or_else(|| from_oversized(payload))
}

/// The document of a text or binary payload, if it fits.
fn from_bytes(payload: &[u8]) -> Option<String> {
    let mut doc = String::from(r#"{"payload":"#);
    match as_text(payload) {
        Some(text) if json::quoted_bytes(text) <= DOCUMENT_BYTES_MAX => {
            json::push_quoted(&mut doc, text);
        }
        // Base64 turns 3 bytes into 4.
        None if payload.len() <= DOCUMENT_BYTES_MAX / 4 * 3 => {
            let encoded = Base64::encode_string(payload);
            doc.extend(["\"", &encoded, r#"","encoding":"base64""#]);
        }
        _ => return None,
    }
    Some(doc)
}

/// The document of a payload that is too large: its first bytes and its size.
fn from_oversized(payload: &[u8]) -> String {
    let mut start = payload.get(..TRUNCATED_BYTES).unwrap_or(payload);
    // Text must not become binary because its last character was cut in two.
    if let Err(error) = str::from_utf8(start)
        && error.error_len().is_none()
    {
        start = start.get(..error.valid_up_to()).unwrap_or(start);
    }
    let mut doc = from_bytes(start).unwrap_or_else(|| r#"{"payload":null"#.to_owned());
    let bytes = payload.len();
    let _ = write!(doc, r#","truncated":true,"payload_bytes":{bytes}"#);
    doc
}

fn as_text(payload: &[u8]) -> Option<&str> {
    if payload.len() > DOCUMENT_BYTES_MAX || payload.contains(&0) {
        return None;
    }
    str::from_utf8(payload).ok()
}

/// Appends a field with a topic, exchange or routing key, and returns that name as text.
fn push_name<'a>(doc: &mut String, prefix: &str, name: &'a [u8]) -> Cow<'a, str> {
    let name = name_text(name);
    doc.push_str(prefix);
    json::push_quoted(doc, &name);
    name
}

/// Converts a name to text. It replaces invalid UTF-8 and NUL, which PostgreSQL cannot store.
fn name_text(name: &[u8]) -> Cow<'_, str> {
    let name = String::from_utf8_lossy(name);
    if name.contains('\0') {
        return name.replace('\0', "\u{fffd}").into();
    }
    name
}
