//! Builds the documents of a message according to its *ingest rule*, the configuration that stores
//! matching messages in a collection. A rule can name the payload field in which the publishing
//! device reports its time. It can also turn topic levels into fields, keep headers, and split an
//! array into one document for each element.

use std::fmt::Write as _;

use menzil_model::TopicLevels;

use super::clock::DeviceClock;
use super::json::{self, Json};
use super::senml::{self, Pack};
use super::split::{self, REPEATED_BYTES_MAX};
use super::{RESERVED, Row, Source, from_json, from_non_json, leaves, name_text, parse};

/// The paths of the device and the time in the document of a record of RFC 8428.
pub const SENML_DEVICE_FIELD: &str = senml::DEVICE;
/// See [`SENML_DEVICE_FIELD`].
pub const SENML_TIME_FIELD: &str = senml::TIME;

/// The settings of an ingest rule that add fields to documents. The default adds none.
#[derive(Clone, Debug, Default)]
pub struct DocumentMapping {
    /// The dotted path of the device's time, which becomes `_time`.
    pub time_field: Option<String>,
    /// How that time is read.
    pub clock: DeviceClock,
    /// The dotted path of the array that is split, unless the payload is an array itself.
    pub split_path: Option<String>,
    /// Whether records of RFC 8428 are resolved into `_senml`.
    pub is_senml: bool,
    /// The levels of the topic that become fields.
    pub topic_levels: Option<TopicLevels>,
}

/// A message for a collection.
#[derive(Clone, Copy)]
pub struct IncomingMessage<'a> {
    /// The arrival time, in milliseconds since 1970.
    pub received_at: u64,
    /// Where it was published.
    pub source: Source<'a>,
    /// Its body.
    pub payload: &'a [u8],
    /// A JSON object with `_headers` and `_properties`, if the rule keeps them.
    pub headers: Option<&'a str>,
    /// Whether each element of an array becomes a document.
    pub splits_arrays: bool,
    /// Whether the collection marks repeated documents with `_repeat`.
    pub marks_repeats: bool,
}

/// A problem with a message that does not prevent storing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadWarning {
    /// Its payload is text or binary.
    NotJson,
    /// The payload begins like a JSON object or array, but is not valid JSON.
    InvalidJson,
    /// A document has no usable time.
    NoUsableTime,
    /// Its array is too long to be split.
    ArrayTooLong,
}

impl DocumentMapping {
    /// Appends the rows of a message, which are at least one and have consecutive ids.
    pub fn append_rows(
        &self,
        id: u64,
        message: IncomingMessage<'_>,
        rows: &mut Vec<Row>,
        warnings: &mut Vec<PayloadWarning>,
    ) {
        let json = parse(message.payload);
        let headers = message.headers.and_then(Json::parse);
        let (name, separator) = match message.source {
            Source::Topic(topic) => (topic, '/'),
            Source::Exchange { routing_key, .. } => (routing_key, '.'),
        };
        let topic = name_text(name);
        let levels = self.topic_levels.as_ref();
        let mut builder = RowBuilder {
            mapping: self,
            pack: Pack::default(),
            message,
            levels: levels.map_or_else(Vec::new, |levels| levels.extract(&topic, separator)),
            headers: headers.as_ref(),
        };

        let elements = match &json {
            Some(json) if message.splits_arrays => {
                split::elements(json, self.split_path.as_deref(), topic.len())
            }
            Some(_) | None => Some(Vec::new()),
        };
        let elements = elements.unwrap_or_else(|| {
            warnings.push(PayloadWarning::ArrayTooLong);
            Vec::new()
        });
        if !elements.is_empty() {
            let header_bytes = headers.as_ref().map_or(0, |json| json.text.len());
            let repeats_headers = elements.len() * header_bytes <= REPEATED_BYTES_MAX;
            for (index, element) in (0..).zip(elements) {
                rows.push(builder.build_row(id + index, Some(element), Some(index), warnings));
                if !repeats_headers {
                    builder.headers = None;
                }
            }
            return;
        }
        rows.push(builder.build_row(id, json, None, warnings));
    }
}

/// Returns the document's position in its message's array, if that array was split.
pub fn element_index(row: &Row) -> Option<u64> {
    // The broker writes `_element` directly before `_id`, so the JSON need not be parsed.
    let (start, _) = row.doc.rsplit_once(r#","_id":"#)?;
    let (_, index) = start.rsplit_once(r#""_element":"#)?;
    index.parse().ok()
}

/// Returns the `_time` of a document that has just been made under a rule with a time field, unless
/// that is its arrival time.
pub fn device_time(row: &Row) -> Option<i64> {
    // The broker writes `_time` after the payload's fields, so the JSON need not be parsed.
    let (_, rest) = row.doc.rsplit_once(r#""_time":"#)?;
    let (time, rest) = rest.split_once(',')?;
    if rest.starts_with(r#""_time_error""#) {
        return None;
    }
    time.parse().ok()
}

/// Builds the rows of one message.
struct RowBuilder<'a> {
    mapping: &'a DocumentMapping,
    pack: Pack,
    message: IncomingMessage<'a>,
    /// The field name and the text of each topic level that becomes a field.
    levels: Vec<(&'a str, &'a str)>,
    headers: Option<&'a Json>,
}

impl RowBuilder<'_> {
    /// Builds one row. `json` is `None` if the payload is not JSON, and `element` is the position
    /// in a split array.
    fn build_row(
        &mut self,
        id: u64,
        json: Option<Json>,
        element: Option<u64>,
        warnings: &mut Vec<PayloadWarning>,
    ) -> Row {
        let IncomingMessage {
            received_at,
            source,
            payload,
            ..
        } = self.message;
        let record = match &json {
            Some(json) if self.mapping.is_senml => self.pack.resolve(json, received_at),
            Some(_) | None => None,
        };
        let time = self
            .mapping
            .time_field
            .as_ref()
            .map(|field| self.device_time(field, record.as_ref().or(json.as_ref())));
        let mut doc = if let Some(json) = json {
            from_json(json, |key| self.adds_field(key))
        } else {
            let looks_like_json = matches!(payload.trim_ascii_start().first(), Some(b'{' | b'['));
            if looks_like_json {
                warnings.push(PayloadWarning::InvalidJson);
            } else if leaves::parse_printed(payload).is_none() {
                warnings.push(PayloadWarning::NotJson);
            }
            from_non_json(payload)
        };

        // A document without fields is only an opening brace, and needs no comma.
        if doc.len() > 1 {
            doc.push(',');
        }
        self.push_levels_and_headers(&mut doc);
        for (_, member) in record.iter().flat_map(Json::members) {
            doc.extend([member, ","]);
        }
        let _ = match time {
            Some(Ok(time)) => write!(doc, r#""_time":{time},"#),
            Some(Err(reason)) => {
                warnings.push(PayloadWarning::NoUsableTime);
                write!(doc, r#""_time":{received_at},"_time_error":"{reason}","#)
            }
            None => Ok(()),
        };
        if let Some(index) = element {
            let _ = write!(doc, r#""_element":{index},"#);
        }
        Row::finish(id, received_at, source, doc)
    }

    /// Appends the fields for the topic levels and the headers, each followed by a comma.
    fn push_levels_and_headers(&self, doc: &mut String) {
        for (name, value) in &self.levels {
            doc.extend(["\"", name, "\":"]);
            json::push_quoted(doc, value);
            doc.push(',');
        }
        for (_, member) in self.headers.iter().flat_map(|json| json.members()) {
            doc.extend([member, ","]);
        }
    }

    /// Whether the broker adds a field of this name to the document.
    fn adds_field(&self, key: &str) -> bool {
        RESERVED.contains(&key)
            || (self.mapping.is_senml && key == "_senml")
            || (self.message.marks_repeats && key == "_repeat")
            || (self.mapping.time_field.is_some() && ["_time", "_time_error"].contains(&key))
            || (self.message.headers.is_some() && ["_headers", "_properties"].contains(&key))
            || (self.message.splits_arrays && key == "_element")
            || self.levels.iter().any(|(name, _)| *name == key)
    }

    /// Reads the device's time from the payload, or else from the headers. The error is the text
    /// for the document's field `_time_error`.
    fn device_time(&self, field: &str, json: Option<&Json>) -> Result<i64, &'static str> {
        let mut time = Err("missing");
        for json in json.into_iter().chain(self.headers) {
            leaves::for_each_leaf(&json.text, &mut String::new(), &mut |path, leaf| {
                if path == field {
                    time = self.mapping.clock.read(leaf, self.message.received_at);
                }
            });
            if time.is_ok() {
                break;
            }
        }
        time
    }
}
