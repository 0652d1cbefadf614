//! Schemas of ingest rules and series.
//!
//! An ingest rule selects messages and stores them in a collection, with the permissions of the
//! user who created the rule. A collection holds messages as JSON documents, in a database that is
//! called the sink. A series holds the readings, or numeric values, of one field on one topic. A
//! rollup summarizes the readings of one period.

use utoipa::ToSchema;

/// Stores the messages of `topic`, or of `exchange` and `binding_key`, in a collection.
#[derive(ToSchema)]
pub(crate) struct IngestRule {
    #[schema(read_only)]
    vhost: String,
    #[schema(read_only)]
    name: String,
    /// Whether the rule comes from the settings, and so cannot be changed here.
    #[schema(read_only)]
    from_settings: bool,
    /// Why the rule stores no messages. Present only while its creator lacks a right that it needs.
    #[schema(read_only)]
    suspended: Option<String>,
    collection: String,
    /// An MQTT topic filter.
    topic: Option<String>,
    exchange: Option<String>,
    /// The binding key that selects messages of `exchange`. Default `#`.
    binding_key: Option<String>,
    /// Documents are deleted at this age.
    max_age_seconds: Option<u64>,
    /// The oldest documents beyond this number are deleted.
    max_documents: Option<u64>,
    /// The oldest documents beyond this size are deleted.
    max_bytes: Option<u64>,
    /// Messages that may wait for the sink. Default 1,000,000.
    backlog_max: Option<u64>,
    /// What happens to further messages: `refuse` (the default) or `drop`.
    overflow: Option<String>,
    /// The dotted path of the field with the device's time, which becomes `_time`.
    time_field: Option<String>,
    /// Names for the levels of the topic, which become fields, as in `site/{site}/{device}`.
    topic_levels: Option<String>,
    /// Whether documents get `_headers` and `_properties`.
    keep_headers: Option<bool>,
    /// Whether each element of a JSON array becomes a document.
    split: Option<bool>,
    /// Whether each topic and numeric field of the collection is a series.
    series: Option<bool>,
    /// The limit on the number of series. Default 100,000.
    series_max: Option<u64>,
    /// Rollups by quarter of an hour are deleted at this age.
    quarter_hour_max_age_seconds: Option<u64>,
    /// Rollups by hour are deleted at this age.
    hour_max_age_seconds: Option<u64>,
    /// Rollups by day are deleted at this age.
    day_max_age_seconds: Option<u64>,
    /// The zone of a time without an offset, such as `Europe/Istanbul`. Default UTC.
    timezone: Option<String>,
    /// A device's time that is older than this at its arrival is replaced by the arrival time.
    max_lateness_seconds: Option<u64>,
    /// The dotted path of the device's name, which is appended to the topic of its series.
    device_field: Option<String>,
    /// The dotted path of an array whose elements become documents. It implies `split`.
    split_path: Option<String>,
    /// Whether payloads are resolved as RFC 8428 describes. It implies `split`.
    senml: Option<bool>,
    /// Whether a number in a string is a reading.
    text_numbers: Option<bool>,
    /// Whether a boolean is a reading of 1 or 0.
    booleans: Option<bool>,
    /// Whether each element of an array of up to 16 values is a reading.
    arrays: Option<bool>,
    /// The fields that have series, with their valid ranges. Default all.
    fields: Option<Vec<IngestField>>,
    /// Whether the series leave out a document that repeats a recent one.
    drop_repeats: Option<bool>,
    /// The limits on the readings and the silence of each device.
    alerts: Option<Vec<IngestAlert>>,
}

/// A field that has series, and the range of its valid values.
#[derive(ToSchema)]
struct IngestField {
    /// A dotted path, or `*` for all fields that are not listed.
    name: String,
    min: Option<f64>,
    max: Option<f64>,
}

/// An alert on the value of a field, or on a device's silence.
#[derive(ToSchema)]
struct IngestAlert {
    name: String,
    field: Option<String>,
    above: Option<f64>,
    below: Option<f64>,
    /// How long the value must stay beyond its limit.
    for_seconds: Option<u64>,
    /// How long no reading must arrive.
    silent_seconds: Option<u64>,
}

/// What a rule makes of a message.
#[derive(ToSchema)]
pub(crate) struct IngestPreview {
    /// Whether the rule's topic filter matches. A binding key is not tested.
    matches: bool,
    document_count: u64,
    /// The first 100 documents.
    documents: Vec<serde_json::Value>,
    /// Their first 1,000 readings.
    readings: Vec<PreviewReading>,
    /// What the rule skips, and which options would read it.
    notes: Vec<String>,
}

/// A reading, with the topic and the field of its series.
#[derive(ToSchema)]
struct PreviewReading {
    topic: String,
    field: String,
    value: f64,
    /// In milliseconds since 1970.
    time: i64,
}

/// The readings of one period. With `by`, it also has a field of that name.
#[derive(ToSchema)]
pub(crate) struct SeriesBucket {
    /// The start of the period, in milliseconds since 1970.
    time: i64,
    count: u64,
    min: f64,
    max: f64,
    avg: f64,
    /// The value with the latest device time.
    last: f64,
    /// Present if the period is made of coarser rollups that do not align with it.
    approximate: Option<bool>,
}

/// The latest reading of a topic.
#[derive(ToSchema)]
pub(crate) struct SeriesValue {
    topic: String,
    /// The device time, in milliseconds since 1970.
    time: i64,
    value: f64,
    /// When the series last received any reading, in milliseconds since 1970.
    received_at: i64,
}

/// The fields, topic levels and time range of a collection's series.
#[derive(ToSchema)]
pub(crate) struct SeriesFields {
    fields: Vec<SeriesField>,
    /// The names that the rules give to the levels of topics.
    levels: Vec<String>,
    /// The earliest device time; null without readings.
    first_time: Option<i64>,
    /// The latest device time; null without readings.
    last_time: Option<i64>,
}

/// The alerts of a collection, and their excursions.
#[derive(ToSchema)]
pub(crate) struct SeriesExcursions {
    alerts: Vec<SeriesAlert>,
    excursions: Vec<SeriesExcursion>,
    /// Whether `limit` has left some out.
    truncated: bool,
}

/// An alert on readings. One that has two limits is listed once for each.
#[derive(ToSchema)]
pub(crate) struct SeriesAlert {
    name: String,
    /// An MQTT topic filter for the devices of its rule.
    topic: Option<String>,
    field: Option<String>,
    above: Option<f64>,
    below: Option<f64>,
    for_seconds: Option<u64>,
    silent_seconds: Option<u64>,
}

/// A time in which a device was out of range or silent.
#[derive(ToSchema)]
pub(crate) struct SeriesExcursion {
    id: i64,
    alert: String,
    topic: String,
    field: Option<String>,
    above: Option<f64>,
    below: Option<f64>,
    silent_seconds: Option<u64>,
    /// The device time of the first reading out of range, or the last arrival before a silence.
    start: i64,
    /// Null while the alert is firing.
    end: Option<i64>,
    peak: Option<f64>,
    /// Whether the documents around a late reading were unavailable.
    approximate: Option<bool>,
    /// Whether it ended because its alert or series was changed or deleted.
    withdrawn: Option<bool>,
}

/// A numeric field.
#[derive(ToSchema)]
pub(crate) struct SeriesField {
    name: String,
    /// The number of topics that have this field.
    topics: u64,
}
