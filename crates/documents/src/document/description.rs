//! Builds the documents of a message according to its *ingest rule*, the configuration that stores
//! matching messages in a collection. A rule can name the payload field in which the publishing
//! device reports its time. It can also turn topic levels into fields, keep headers, and split an
//! array into one document for each element.

use std::fmt::Write as _;

use menzil_model::TopicLevels;
use serde_json::value::RawValue;

use super::json::{self, Json};
use super::{RESERVED, Row, Source, from_json, from_non_json, leaves, name_text, parse};
use crate::time;

/// The longest array that is split. A longer one is stored as one document.
const ELEMENTS_MAX: usize = 10_000;

/// The most bytes that the documents of a split array may repeat. If the copies of the topic exceed
/// this limit, the array is not split. If the copies of the headers exceed it, only the first
/// document gets the headers.
const REPEATED_BYTES_MAX: usize = 8 << 20;

/// The settings of an ingest rule that add fields to documents. The default adds none.
#[derive(Clone, Debug, Default)]
pub struct DocumentMapping {
    /// The dotted path of the device's time, which becomes `_time`.
    pub time_field: Option<String>,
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
            time_field: self.time_field.as_deref(),
            message,
            levels: levels.map_or_else(Vec::new, |levels| levels.extract(&topic, separator)),
            headers: headers.as_ref(),
        };

        let elements: Vec<&RawValue> = match &json {
            Some(json) if message.splits_arrays && json.text.starts_with('[') => {
                serde_json::from_str(&json.text).unwrap_or_default()
            }
            Some(_) | None => Vec::new(),
        };
        // The decision to split depends on the message alone, so that any node of a cluster assigns
        // the same ids. Each row has the topic twice: in a column and in the document.
        let repeated_bytes = elements.len() * 2 * topic.len();
        if elements.len() > ELEMENTS_MAX || repeated_bytes > REPEATED_BYTES_MAX {
            warnings.push(PayloadWarning::ArrayTooLong);
        } else if !elements.is_empty() {
            let header_bytes = headers.as_ref().map_or(0, |json| json.text.len());
            let repeats_headers = elements.len() * header_bytes <= REPEATED_BYTES_MAX;
            for (index, element) in (0..).zip(elements) {
                let json = Json::parse(element.get());
                rows.push(builder.build_row(id + index, json, Some(index), warnings));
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

/// Builds the rows of one message.
struct RowBuilder<'a> {
    time_field: Option<&'a str>,
    message: IncomingMessage<'a>,
    /// The field name and the text of each topic level that becomes a field.
    levels: Vec<(&'a str, &'a str)>,
    headers: Option<&'a Json>,
}

impl RowBuilder<'_> {
    /// Builds one row. `json` is `None` if the payload is not JSON, and `element` is the position
    /// in a split array.
    fn build_row(
        &self,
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
        let time = self
            .time_field
            .map(|field| self.device_time(field, json.as_ref()));
        let mut doc = if let Some(json) = json {
            from_json(json, |key| self.adds_field(key))
        } else {
            let looks_like_json = matches!(payload.trim_ascii_start().first(), Some(b'{' | b'['));
            warnings.push(if looks_like_json {
                PayloadWarning::InvalidJson
            } else {
                PayloadWarning::NotJson
            });
            from_non_json(payload)
        };

        // A document without fields is only an opening brace, and needs no comma.
        if doc.len() > 1 {
            doc.push(',');
        }
        self.push_levels_and_headers(&mut doc);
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
            || (self.time_field.is_some() && ["_time", "_time_error"].contains(&key))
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
                    time = leaf.to_time_ms().ok_or("unreadable");
                }
            });
            if time.is_ok() {
                break;
            }
        }
        let is_plausible = time::is_plausible(time?, self.message.received_at);
        if is_plausible {
            time
        } else {
            Err("implausible")
        }
    }
}
