//! Shows what an ingest rule makes of a sample message, without storing anything.

use menzil_base::config::IngestRule;
use menzil_documents::document::Row;
use menzil_documents::document::description::{PayloadWarning, device_time};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::flaws::TOPIC_BYTES_MAX;
use crate::flaws::clocks::TOLERANCE_MS;
use crate::flaws::skips::{self, Skips};
use crate::rules::{ReadingRules, Rules};

/// The limits on what a preview shows.
const DOCUMENTS_MAX: usize = 100;
const READINGS_MAX: usize = 1000;

/// A field with a longer name has no series.
const FIELD_BYTES_MAX: usize = 255;

/// The result of a rule for one message.
#[derive(Default, Serialize)]
pub struct Preview {
    matches: bool,
    document_count: usize,
    documents: Vec<Box<RawValue>>,
    readings: Vec<Reading>,
    notes: Vec<String>,
}

#[derive(Serialize)]
struct Reading {
    topic: String,
    field: String,
    value: f64,
    time: i64,
}

impl Preview {
    /// Applies a valid rule to a message without headers. `topic` can also be a routing key.
    pub fn new(rule: &IngestRule, topic: &str, payload: &[u8], now_ms: u64) -> Self {
        let mut preview = Self::default();
        let rules = Rules::new(std::slice::from_ref(rule), &rule.collection);
        let mut warnings = Vec::new();
        let mut rows = rules.sample_rows(topic, payload, now_ms, &mut warnings);
        preview.matches = !rows.is_empty();
        preview.document_count = rows.len();
        if rows.is_empty() {
            preview.note("The rule does not match this topic.");
        } else if rule.series != Some(true) {
            preview.note("Readings are kept only if a rule of the collection sets `series`.");
        }
        if rows.len() > DOCUMENTS_MAX {
            rows.truncate(DOCUMENTS_MAX);
            preview.note("Only the first 100 documents are shown.");
        }
        for warning in warnings {
            preview.note(describe(warning));
        }

        let reading_rules = rules.reading_rules();
        preview.add_notes(&rules, &rows);
        for row in rows {
            preview.add_readings(&reading_rules, &row);
            preview
                .documents
                .extend(RawValue::from_string(row.doc).ok());
        }
        for field in rule.fields.iter().flatten() {
            let name = &field.name;
            let is_found = preview
                .readings
                .iter()
                .any(|reading| reading.field.starts_with(name));
            if preview.matches && name != "*" && !is_found {
                preview.note(&format!("The field {name:?} has no reading."));
            }
        }
        let is_whole =
            preview.document_count <= DOCUMENTS_MAX && preview.readings.len() < READINGS_MAX;
        for name in rules.alert_fields() {
            if preview.matches
                && is_whole
                && preview.readings.iter().all(|reading| reading.field != name)
            {
                preview.note(&format!(
                    "An alert on {name:?} gets no reading from this payload."
                ));
            }
        }
        preview
    }

    fn add_readings(&mut self, rules: &ReadingRules, row: &Row) {
        let reader = rules.reader(row);
        let topic = reader.topic();
        let mut values = Vec::new();
        let mut on_reading = |field: &str, value| {
            if field.len() > FIELD_BYTES_MAX || topic.len() > TOPIC_BYTES_MAX {
                self.note("A field name over 255 bytes, or a topic over 1,024, has no series.");
            } else if self.readings.len() + values.len() < READINGS_MAX {
                values.push((field.to_owned(), value));
            } else {
                self.note("Only the first 1,000 readings are shown.");
            }
        };
        let time = reader.explain(&mut on_reading, &mut |_, _| {});
        self.readings
            .extend(values.into_iter().map(|(field, value)| Reading {
                topic: topic.to_string(),
                field,
                value,
                time,
            }));
    }

    fn add_notes(&mut self, rules: &Rules, rows: &[Row]) {
        let is_ahead =
            |row: &Row| device_time(row) > Some((row.received_at + TOLERANCE_MS).cast_signed());
        if rows.iter().any(is_ahead) {
            self.note("The device's time is in the future. If it is a local time, set `timezone`.");
        }
        let mut skipped = Skips::default();
        skipped.observe(&rules.reading_rules(), &rules.alert_fields(), rows);
        for (skip, examples) in skipped.recent() {
            let (what, fix) = skips::describe(skip);
            let fields: Vec<_> = examples
                .iter()
                .map(|example| format!("{:?}", example.field))
                .collect();
            self.note(&format!(
                "The rule skips {what}, as in {}. {fix}",
                fields.join(", ")
            ));
        }
    }

    fn note(&mut self, text: &str) {
        if !self.notes.iter().any(|note| note == text) {
            self.notes.push(text.to_owned());
        }
    }
}

fn describe(warning: PayloadWarning) -> &'static str {
    match warning {
        PayloadWarning::NotJson | PayloadWarning::InvalidJson => {
            "The payload is not valid JSON, so it is stored in the field `payload`."
        }
        PayloadWarning::NoUsableTime => {
            "The arrival time replaces the device's time, for the reason in `_time_error`."
        }
        PayloadWarning::ArrayTooLong => "The array is too long to be split.",
    }
}
