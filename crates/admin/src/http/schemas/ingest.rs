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
}

/// The latest reading of a topic.
#[derive(ToSchema)]
pub(crate) struct SeriesValue {
    topic: String,
    /// The device time, in milliseconds since 1970.
    time: i64,
    value: f64,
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

/// A numeric field.
#[derive(ToSchema)]
pub(crate) struct SeriesField {
    name: String,
    /// The number of topics that have this field.
    topics: u64,
}
