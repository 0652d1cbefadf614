//! Finds the values that a collection's series lack, in a sample of its new documents.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Instant;

use menzil_documents::document::Row;
use menzil_documents::series::{DocumentReader, Skip};

use super::{EXAMPLE_CHARS_MAX, EXAMPLES_MAX, RECENT_PERIOD, TOPIC_BYTES_MAX, TOPICS_MAX};
use crate::rules::ReadingRules;

/// The limits on the sample of one batch.
const SAMPLE_ROWS_MAX: usize = 128;
const SAMPLE_BYTES_MAX: usize = 256 << 10;

/// The fields in which gateways usually name a device.
const DEVICE_FIELDS: [&str; 7] = [
    "device_id",
    "deviceId",
    "device",
    "sensor_id",
    "dev_eui",
    "mac",
    "id",
];

/// The limits on the number and the length of the device names that are kept for a topic.
const NAMES_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 64;

/// Examples of skipped values.
#[derive(Clone, Default)]
pub struct Skips {
    examples: BTreeMap<Skip, Vec<Example>>,
    /// For each topic, the first values of a field in [`DEVICE_FIELDS`], and the last one.
    names: HashMap<String, (Vec<String>, String)>,
}

/// A field whose value was skipped.
#[derive(Clone)]
pub struct Example {
    /// The field's dotted path.
    pub field: String,
    /// The topic of the last such document's series.
    pub topic: String,
    seen_at: Instant,
}

impl Skips {
    /// Returns each reason for which values were recently skipped, with examples.
    pub fn recent(&self) -> impl Iterator<Item = (Skip, Vec<&Example>)> {
        self.examples.iter().filter_map(|(skip, examples)| {
            let recent: Vec<_> = examples
                .iter()
                .filter(|example| example.seen_at.elapsed() < RECENT_PERIOD)
                .collect();
            (!recent.is_empty()).then_some((*skip, recent))
        })
    }

    pub(crate) fn observe(
        &mut self,
        rules: &ReadingRules,
        alert_fields: &BTreeSet<&str>,
        rows: &[Row],
    ) {
        let step = rows.len().div_ceil(SAMPLE_ROWS_MAX).max(1);
        // The start varies, because a fleet may send in the same order each time.
        let received_at = rows.first().map_or(0, |row| row.received_at);
        let start = usize::try_from(received_at % step as u64).unwrap_or(0);
        let mut bytes = 0;
        for row in rows.iter().skip(start).step_by(step) {
            let reader = rules.reader(row);
            let topic = reader.topic();
            let mut has_readings = false;
            let mut unread = alert_fields.clone();
            let mut explained = Vec::new();
            let mut misspelled = None;
            reader.explain(
                &mut |field, _| {
                    has_readings = true;
                    if !unread.remove(field)
                        && unread.iter().any(|own| own.eq_ignore_ascii_case(field))
                    {
                        misspelled = Some(field.to_owned());
                    }
                },
                &mut |field, skip| {
                    explained.extend(alert_fields.get(field));
                    self.add(skip, field, &topic);
                },
            );
            for field in unread
                .into_iter()
                .filter(|field| !explained.contains(&field))
            {
                if let Some(other) = misspelled.take_if(|other| other.eq_ignore_ascii_case(field)) {
                    self.add(Skip::AlertField, &other, &topic);
                } else if reader.rule().selects(field) && reader.text_at(field).is_some() {
                    self.add(Skip::AlertField, field, &topic);
                }
            }
            if has_readings && reader.rule().device_field.is_none() {
                self.look_for_devices(&reader, row);
            }
            bytes += row.doc.len();
            if bytes > SAMPLE_BYTES_MAX {
                break;
            }
        }
    }

    /// Reports a topic on which a name returns after another one. A message's identifier does not.
    fn look_for_devices(&mut self, reader: &DocumentReader<'_>, row: &Row) {
        let rule = reader.rule();
        let is_candidate = |field: &&str| {
            row.doc.contains(&format!("\"{field}\":"))
                && rule.level_names.iter().all(|name| name != field)
                && rule.fields.iter().all(|listed| listed.name != *field)
        };
        let mut fields = DEVICE_FIELDS.into_iter().filter(is_candidate);
        let Some((field, name)) = fields.find_map(|field| Some((field, reader.text_at(field)?)))
        else {
            return;
        };
        let has_room = self.names.len() < TOPICS_MAX || self.names.contains_key(&row.topic);
        if !has_room || name.len() > NAME_BYTES_MAX || row.topic.len() > TOPIC_BYTES_MAX {
            return;
        }
        let (first_names, last_name) = self.names.entry(row.topic.clone()).or_default();
        let is_known = first_names.contains(&name);
        let has_returned = is_known && *last_name != name;
        if !is_known && first_names.len() < NAMES_MAX {
            first_names.push(name.clone());
        }
        *last_name = name;
        if has_returned {
            self.add(Skip::SharedTopic, field, &row.topic);
        }
    }

    fn add(&mut self, skip: Skip, field: &str, topic: &str) {
        let shorten = |text: &str| text.chars().take(EXAMPLE_CHARS_MAX).collect();
        let new = Example {
            field: shorten(field),
            topic: shorten(topic),
            seen_at: Instant::now(),
        };
        let examples = self.examples.entry(skip).or_default();
        examples.retain(|example| example.field != new.field);
        examples.truncate(EXAMPLES_MAX - 1);
        examples.insert(0, new);
    }
}

/// Returns what is skipped, as a noun phrase, and a sentence that says what to do.
pub fn describe(skip: Skip) -> (&'static str, &'static str) {
    match skip {
        Skip::TextNumber => (
            "numbers that are sent as text",
            "Set `text_numbers` to true to read such numbers, or to false to ignore them.",
        ),
        Skip::Boolean => (
            "booleans",
            "Set `booleans` to true to read them as 1 and 0, or to false to ignore them.",
        ),
        Skip::ShortArray => (
            "numbers in arrays",
            "Set `arrays` to true to give each element a series, or to false to ignore them.",
        ),
        Skip::LongArray => (
            "arrays of more than 16 numbers",
            "Set `split_path` to the path of a long array, or `split` if it is the whole payload. \
             To ignore it, list the wanted `fields`.",
        ),
        Skip::ObjectArray => (
            "arrays of objects",
            "Set `split_path` to the path of an array of objects, or `split` if it is the whole \
             payload. To ignore it, list the wanted `fields`.",
        ),
        Skip::Senml => (
            "the names and times of SenML records",
            "Set `senml` to true instead of a `time_field`, or to false if these are not SenML.",
        ),
        Skip::OutOfRange => (
            "values outside their valid range",
            "Check the sensor, or widen the range in `fields`.",
        ),
        Skip::NoDevice => (
            "the device of readings that lack its name",
            "Correct `device_field`, or give these messages a rule of their own.",
        ),
        Skip::AlertField => (
            "an alert's field that is no number or is spelled differently",
            "Alerts cannot see these values. Make the device send a number under the alert's \
             `field`, or add an alert for the other spelling.",
        ),
        Skip::SharedTopic => (
            "the names of devices that share a topic",
            "Set `device_field`, so that each device has its own series. If that field does not \
             name a device, list it in `fields`, beside `*`.",
        ),
    }
}
