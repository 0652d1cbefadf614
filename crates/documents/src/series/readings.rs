//! Finds the readings of a stored document, with their time and the topic of their series.
//!
//! Invariant: the result does not depend on the order of the document's keys or on its white space,
//! in which SQLite and PostgreSQL differ.

use std::borrow::Cow;
use std::sync::LazyLock;

use base64ct::{Base64, Encoding};
use serde_json::value::RawValue;

use super::reading_rule::ReadingRule;
use super::state::State;
use super::{repeats, scattered};
use crate::document::leaves::{self, Leaf, PRINTED_NUMBER_BYTES_MAX, SHORT_ARRAY_MAX};
use crate::document::{Row, senml};
use crate::time;

/// The largest magnitude of a reading. Larger values could make a sum overflow, which is an error
/// in PostgreSQL.
const MAGNITUDE_MAX: f64 = 1e100;

/// An array with a longer path is ignored, because its elements could not have series.
const ARRAY_PATH_BYTES_MAX: usize = 255;

/// Fields that the broker adds to a document. The numbers in them are not readings.
const BROKER_FIELDS: [&str; 6] = [
    "_id",
    "_received_at",
    "_element",
    "_original",
    "_headers",
    "_properties",
];

static DEFAULT_RULE: LazyLock<ReadingRule> = LazyLock::new(ReadingRule::default);

/// Reads one document under its rule.
pub struct DocumentReader<'a> {
    row: &'a Row,
    rule: &'a ReadingRule,
    /// The time fields of all rules of the collection.
    time_fields: &'a [String],
    /// Whether the document is read as release 0.3.0 reads it.
    is_legacy: bool,
    /// Whether the rule's time field takes precedence over `_time`.
    is_time_outdated: bool,
    added: AddedFields,
}

/// The fields that a document's rule adds, or added before a rebuild.
#[derive(Clone, Copy, Default)]
struct AddedFields {
    has_outer: bool,
    has_senml: bool,
}

impl AddedFields {
    fn with(self, rule: &ReadingRule) -> Self {
        Self {
            has_outer: self.has_outer || rule.has_split_path,
            has_senml: self.has_senml || rule.senml == Some(true),
        }
    }
}

/// Why values of a document are missing from its series, or are in the wrong ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Skip {
    /// A number is in a string.
    TextNumber,
    /// A value is a boolean.
    Boolean,
    /// A number is in a short array.
    ShortArray,
    /// A number is in an array that is too long for the option `arrays`.
    LongArray,
    /// A number is in an array of objects.
    ObjectArray,
    /// The document looks like a record or a pack of RFC 8428.
    Senml,
    /// A value is outside the valid range of its field.
    OutOfRange,
    /// The document has readings, but no device.
    NoDevice,
    /// A field seems to name the devices that share a topic. Only several documents can show this.
    SharedTopic,
    /// The field of an alert has a text that is no number, or is spelled in another case.
    AlertField,
}

/// Calls `each` with the path and value of every reading, and returns their time. That time is
/// `_time`, or else a configured time field, or else the arrival time.
pub(super) fn visit(
    row: &Row,
    state: &State,
    path_buffer: &mut String,
    each: &mut dyn FnMut(&str, f64),
) -> i64 {
    let reader = DocumentReader::from_state(row, state);
    if repeats::is_marked(row, state) || scattered::is_marked(row, state) {
        return reader.scan(path_buffer, &mut |_, _| {}, None);
    }
    reader.scan(path_buffer, each, None)
}

/// Like [`visit`], but includes repeats and scattered readings, which alerts need.
pub(super) fn visit_all(
    row: &Row,
    state: &State,
    path_buffer: &mut String,
    each: &mut dyn FnMut(&str, f64),
) -> i64 {
    DocumentReader::from_state(row, state).scan(path_buffer, each, None)
}

/// Returns the topic of a document's series. If the rules of a rebuild cannot find a document's
/// device, it keeps its earlier one, because a dead device would otherwise disappear among others.
pub(super) fn topic<'a>(row: &'a Row, state: &State) -> Cow<'a, str> {
    let history = &state.details.rules;
    let rules = history.rules_of(row.id).unwrap_or_default();
    let topic = topic_under(row, rules);
    if row.id > history.outdated_id || topic != row.topic {
        return topic;
    }
    let wants_device = |earlier: &ReadingRule| match ReadingRule::find(rules, row) {
        Some(own) => own.device_field.is_some(),
        // Its rule may have moved to another exchange.
        None => rules
            .iter()
            .any(|own| own.device_field.is_some() && own.exchange != earlier.exchange),
    };
    history
        .replaced_rules_of(row.id)
        .filter_map(|rules| ReadingRule::find(rules, row))
        .filter(|earlier| earlier.senml == Some(true) || wants_device(earlier))
        .map(|earlier| series_topic(row, earlier))
        .find(|earlier| *earlier != row.topic)
        .unwrap_or(topic)
}

pub(super) fn topic_under<'a>(row: &'a Row, rules: &[ReadingRule]) -> Cow<'a, str> {
    if rules.iter().all(|rule| rule.device_field.is_none()) {
        return Cow::Borrowed(&row.topic);
    }
    series_topic(row, ReadingRule::find(rules, row).unwrap_or(&DEFAULT_RULE))
}

pub(super) fn series_topic<'a>(row: &'a Row, rule: &ReadingRule) -> Cow<'a, str> {
    let device = rule
        .device_field
        .as_ref()
        .and_then(|path| leaves::text_at(&row.doc, path));
    match device {
        Some(device) if !device.is_empty() => {
            // A topic filter could not select a name that contains a wildcard.
            let device = device.replace('+', "%2B").replace('#', "%23");
            Cow::Owned(format!("{}/{device}", row.topic))
        }
        Some(_) | None => Cow::Borrowed(&row.topic),
    }
}

type OnSkip<'a> = &'a mut dyn FnMut(&str, Skip);

impl<'a> DocumentReader<'a> {
    /// Prepares to read a document that was made under these rules.
    pub fn new(row: &'a Row, rules: &'a [ReadingRule], time_fields: &'a [String]) -> Self {
        let rule = ReadingRule::find(rules, row).unwrap_or(&DEFAULT_RULE);
        Self {
            row,
            rule,
            added: AddedFields::default().with(rule),
            time_fields,
            is_legacy: false,
            is_time_outdated: false,
        }
    }

    fn from_state(row: &'a Row, state: &'a State) -> Self {
        let history = &state.details.rules;
        let rules = history.rules_of(row.id);
        let reader = Self::new(row, rules.unwrap_or_default(), state.time_fields(row.id));
        Self {
            added: history
                .replaced_rules_of(row.id)
                .filter_map(|rules| ReadingRule::find(rules, row))
                .fold(reader.added, AddedFields::with),
            is_legacy: rules.is_none(),
            is_time_outdated: row.id <= history.outdated_id,
            ..reader
        }
    }

    /// The rule that applies to the document.
    pub fn rule(&self) -> &'a ReadingRule {
        self.rule
    }

    /// The topic of the document's series. It ends with the device, if the rule names one.
    pub fn topic(&self) -> Cow<'a, str> {
        series_topic(self.row, self.rule)
    }

    /// Returns the string or number at a dotted path, as text.
    pub fn text_at(&self, path: &str) -> Option<String> {
        leaves::text_at(&self.row.doc, path)
    }

    /// Reports the readings, and the values that are skipped although the rule does not say so.
    /// Returns the readings' time.
    pub fn explain(
        &self,
        on_reading: &mut dyn FnMut(&str, f64),
        on_skip: &mut dyn FnMut(&str, Skip),
    ) -> i64 {
        let mut has_readings = false;
        let mut each = |path: &str, value| {
            has_readings = true;
            on_reading(path, value);
        };
        let time = self.scan(&mut String::new(), &mut each, Some(&mut *on_skip));
        if self.rule.senml.is_none() && resembles_senml(&self.row.doc) {
            on_skip("v", Skip::Senml);
        }
        if let Some(path) = &self.rule.device_field
            && has_readings
            && path != senml::DEVICE
            && self.topic() == self.row.topic
        {
            on_skip(path, Skip::NoDevice);
        }
        time
    }

    fn scan<'b>(
        &'b self,
        path_buffer: &mut String,
        on_reading: &'b mut dyn FnMut(&str, f64),
        on_skip: Option<OnSkip<'b>>,
    ) -> i64 {
        let mut times = Times::default();
        // A document that was stored before `senml` changed keeps its fields and its time.
        let is_senml = self.rule.senml == Some(true);
        let is_record = self.added.has_senml && self.row.doc.contains(r#""_senml":"#);
        let has_time_field = is_record == is_senml && self.rule.time_field.is_some();
        let mut values = Values {
            rule: self.rule,
            added: self.added,
            is_record,
            is_split_at_path: on_skip.is_some()
                && self.rule.has_split_path
                && self.row.doc.contains(r#""_element":"#),
            on_reading,
            on_skip,
            payload: PlainPayload::default(),
            record: Record::default(),
        };
        leaves::for_each_leaf(&self.row.doc, path_buffer, &mut |path, leaf| {
            if !self.add_time(&mut times, path, leaf) {
                values.add_leaf(path, leaf);
            }
        });
        if !self.is_legacy {
            values.add_payload();
            values.add_record();
        }

        let time = if self.is_time_outdated && has_time_field {
            // A document from before the field was renamed keeps its time.
            if times.has_own_field {
                times.own
            } else {
                times.stored
            }
        } else {
            times
                .stored
                .or(times.own)
                .or_else(|| times.other.map(|(_, time)| time))
        };
        time.unwrap_or_else(|| self.row.received_at.cast_signed())
    }

    /// Returns whether a leaf is a time field, and adds its time if that is usable.
    fn add_time(&self, times: &mut Times, path: &str, leaf: Leaf<'_>) -> bool {
        let received_at = self.row.received_at;
        let plausible_time = || {
            leaf.to_time_ms()
                .filter(|time| time::is_plausible(*time, received_at))
        };
        let own_field = self.rule.time_field.as_deref();
        if path == "_time" {
            times.stored = plausible_time();
            if own_field == Some(path) && !self.row.doc.contains(r#""_original":"#) {
                times.has_own_field = true;
                times.own = self.rule.clock.read(leaf, received_at).ok();
            }
        } else if own_field == Some(path.strip_prefix("_original.").unwrap_or(path)) {
            times.has_own_field = true;
            times.own = self.rule.clock.read(leaf, received_at).ok().or(times.own);
        } else if let Some(rank) = self.time_fields.iter().position(|field| field == path) {
            if times.other.is_none_or(|(best_rank, _)| rank < best_rank)
                && let Some(time) = plausible_time()
            {
                times.other = Some((rank, time));
            }
        } else {
            return false;
        }
        true
    }
}

/// The usable times of a document.
#[derive(Default)]
struct Times {
    /// The value of `_time`.
    stored: Option<i64>,
    /// The value of the rule's time field.
    own: Option<i64>,
    /// Whether the document has that field, even if its value is unusable.
    has_own_field: bool,
    /// The time in the first time field of another rule, with that field's position.
    other: Option<(usize, i64)>,
}

/// The field `payload`, whose meaning depends on the other fields.
#[derive(Default)]
struct PlainPayload {
    text: Option<String>,
    is_base64: bool,
    has_other_fields: bool,
}

/// A resolved record of RFC 8428.
#[derive(Default)]
struct Record {
    field: String,
    value: Option<f64>,
    sum: Option<f64>,
    /// The string value `vs`.
    text: Option<String>,
}

/// Turns the leaves of a document into readings.
struct Values<'a> {
    rule: &'a ReadingRule,
    added: AddedFields,
    /// Whether the document is read as a resolved record of RFC 8428.
    is_record: bool,
    /// Whether the rule's `split_path` has found an array. It is set only with `on_skip`.
    is_split_at_path: bool,
    on_reading: &'a mut dyn FnMut(&str, f64),
    on_skip: Option<OnSkip<'a>>,
    payload: PlainPayload,
    record: Record,
}

impl Values<'_> {
    fn add_leaf(&mut self, path: &str, leaf: Leaf<'_>) {
        let rule = self.rule;
        if self.is_record {
            match (path, leaf) {
                (senml::FIELD, Leaf::Text(field)) => field.clone_into(&mut self.record.field),
                (senml::VALUE, _) => self.record.value = leaf.to_number(),
                (senml::SUM, _) => self.record.sum = leaf.to_number(),
                ("vs", Leaf::Text(text)) => {
                    self.record.text = Some(text.to_owned());
                    return;
                }
                _ if senml::LABELS.contains(&path) => return,
                _ => {}
            }
        }
        if is_broker_field(self.added, path, leaf) || rule.device_field.as_deref() == Some(path) {
            return;
        }
        match (path, leaf) {
            ("payload", Leaf::Text(text)) if text.len() <= 2 * PRINTED_NUMBER_BYTES_MAX => {
                self.payload.text = Some(text.to_owned());
            }
            ("encoding", Leaf::Text("base64")) => self.payload.is_base64 = true,
            (_, Leaf::Text(_)) if rule.level_names.iter().any(|name| name == path) => {}
            _ => {
                self.payload.has_other_fields = true;
                self.add_value(path, leaf);
            }
        }
    }

    fn add_value(&mut self, path: &str, leaf: Leaf<'_>) {
        let rule = self.rule;
        let (value, option, skip) = match leaf {
            Leaf::Number(_) | Leaf::Unsigned(_) => return self.add_number(path, leaf.to_number()),
            Leaf::Array(elements) if self.examines(rule.arrays) => {
                return self.add_array(path, elements);
            }
            Leaf::Text(text) if self.examines(rule.text_numbers) => (
                leaves::parse_printed(text.as_bytes()),
                rule.text_numbers,
                Skip::TextNumber,
            ),
            Leaf::Boolean(value) => (Some(f64::from(value)), rule.booleans, Skip::Boolean),
            Leaf::Array(_) | Leaf::Text(_) | Leaf::Null => return,
        };
        if option == Some(true) {
            self.add_number(path, value);
        } else if option.is_none() && value.is_some() && rule.selects(path) {
            self.skip(path, skip);
        }
    }

    /// Whether the values that an option concerns must be read or reported.
    fn examines(&self, option: Option<bool>) -> bool {
        option.unwrap_or_else(|| self.on_skip.is_some())
    }

    fn add_array(&mut self, path: &str, elements: &[&RawValue]) {
        if path.len() > ARRAY_PATH_BYTES_MAX {
            return;
        }
        let rule = self.rule;
        let is_short = elements.len() <= SHORT_ARRAY_MAX;
        for (index, element) in elements.iter().map(|element| element.get()).enumerate() {
            if element.starts_with(['{', '[']) {
                if index == 0 && self.on_skip.is_some() {
                    self.explain_objects(path, element);
                }
                continue;
            }
            let element_path = format!("{path}.{index}");
            leaves::for_each_leaf(element, &mut String::new(), &mut |_, leaf| {
                if is_short && rule.arrays == Some(true) {
                    self.add_value(&element_path, leaf);
                } else if can_be_reading(rule, leaf) && rule.selects(&element_path) {
                    self.skip(
                        path,
                        if is_short {
                            Skip::ShortArray
                        } else {
                            Skip::LongArray
                        },
                    );
                }
            });
        }
    }

    /// Reports an array whose first element would have readings if the array were split.
    fn explain_objects(&mut self, path: &str, first: &str) {
        let mut has_readings = false;
        leaves::for_each_leaf(first, &mut String::new(), &mut |inner, leaf| {
            has_readings |= can_be_reading(self.rule, leaf) && self.rule.selects(inner);
        });
        if path == "payload" && self.rule.senml.is_none() && resembles_senml(first) {
            self.skip(path, Skip::Senml);
        } else if has_readings && !self.is_split_at_path {
            self.skip(path, Skip::ObjectArray);
        }
    }

    /// Reads a payload such as `+4.2`, which is not JSON and is stored as text or in Base64.
    fn add_payload(&mut self) {
        let Some(text) = self.payload.text.take() else {
            return;
        };
        // A hexadecimal code such as `01e5` would be read as a number with an exponent.
        let is_code =
            text.contains(['e', 'E']) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if self.payload.is_base64 {
            if !self.payload.has_other_fields {
                let bytes = Base64::decode_vec(&text).unwrap_or_default();
                self.add_number("payload", leaves::parse_printed(&bytes));
            }
        } else if is_code
            || self.payload.has_other_fields
            || serde_json::from_str::<f64>(&text).is_ok()
        {
            // The message may have had this text in a JSON string.
            self.add_value("payload", Leaf::Text(&text));
        } else {
            self.add_number("payload", leaves::parse_printed(text.as_bytes()));
        }
    }

    fn add_record(&mut self) {
        let Record {
            field,
            value,
            sum,
            text,
        } = std::mem::take(&mut self.record);
        if let Some(text) = text
            && value.is_none()
            && !field.is_empty()
        {
            self.add_value(&field, Leaf::Text(&text));
        }
        self.add_number(&field, value);
        if sum.is_some() {
            self.add_number(&format!("{field}_sum"), sum);
        }
    }

    fn add_number(&mut self, path: &str, value: Option<f64>) {
        let Some(value) = value.filter(|value| value.abs() <= MAGNITUDE_MAX) else {
            return;
        };
        match self.rule.range_of(path) {
            Some(range) if !range.contains(value) => self.skip(path, Skip::OutOfRange),
            None if !self.rule.fields.is_empty() => {}
            Some(_) | None => (self.on_reading)(path, value),
        }
    }

    fn skip(&mut self, path: &str, skip: Skip) {
        if let Some(on_skip) = &mut self.on_skip {
            on_skip(path, skip);
        }
    }
}

/// Whether a value is a number, or would be read by an option that the rule has not turned off.
fn can_be_reading(rule: &ReadingRule, leaf: Leaf<'_>) -> bool {
    match leaf {
        Leaf::Number(_) | Leaf::Unsigned(_) => true,
        Leaf::Text(text) => {
            rule.text_numbers != Some(false) && leaves::parse_printed(text.as_bytes()).is_some()
        }
        Leaf::Boolean(_) => rule.booleans != Some(false),
        Leaf::Array(_) | Leaf::Null => false,
    }
}

/// Whether a leaf may have been added by the broker, as `_topic` is.
fn is_broker_field(added: AddedFields, path: &str, leaf: Leaf<'_>) -> bool {
    let is_added = |name| match name {
        "_outer" => added.has_outer,
        "_senml" => added.has_senml,
        _ => BROKER_FIELDS.contains(&name),
    };
    path.starts_with('_')
        && (leaf.to_number().is_none() || is_added(path.split('.').next().unwrap_or(path)))
}

/// Whether an object has a base name, or a name and a value.
fn resembles_senml(object: &str) -> bool {
    let mut has_name = false;
    let mut has_value = false;
    leaves::for_each_leaf(object, &mut String::new(), &mut |path, leaf| {
        has_name |= matches!((path, leaf), ("bn" | "n", Leaf::Text(_)));
        has_value |= path == "bn" || (path == "v" && leaf.to_number().is_some());
    });
    has_name && has_value
}
