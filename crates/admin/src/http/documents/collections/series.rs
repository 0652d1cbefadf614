//! `/api/series`: the latest values and the summaries by period of a collection's time series.
//!
//! A collection holds messages as JSON documents, in a database that is called the sink. A series
//! holds the readings, or numeric values, of one field on one topic. A bucket summarizes the
//! readings of one period, whose length is the step. Device time is the time that the publisher
//! gave for a reading.

pub(crate) mod excursions;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use menzil_base::topic_pattern::Pattern;
use menzil_core::Right;
use menzil_documents::series::{self, LatestReading, Range, Series, Step};
use menzil_documents::time;
use menzil_ingest::rules::Rules;
use menzil_model::CollectionName;
use menzil_node::metadata::ingest_rules;
use menzil_parse::time::Options as TimeOptions;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::access::CollectionAccess;
use super::results::{self, ChunkWriter, Format};
use super::turn::{QUERY_TIME_MAX, QueryPermit, check_access};
use crate::http::prelude::*;
use crate::metrics::Labels;

/// The default maximum number of buckets, from which the step is chosen.
const BUCKETS_DEFAULT: u64 = 500;

/// Returns the count, minimum, maximum, mean and last value of a field for each period that has
/// readings.
///
/// Periods are in device time. A period is not shortened if `from` or `to` lies inside it. The
/// header `Menzil-Step` has the step. `Menzil-Truncated: true` says that retention has deleted
/// readings that it needs. Needs read permission on the collection's name.
#[cfg_attr(test, utoipa::path(get, path = "/api/series/{vhost}/{name}", tag = "documents",
    params(
        ("field" = String, Query, description = "The dotted path of a numeric field."),
        ("topic" = Option<String>, Query, description = "An MQTT topic filter."),
        ("from" = Option<String>, Query, description = "ISO 8601, milliseconds since 1970, or such as `now-24h`. By default, the first reading of the selected series."),
        ("to" = Option<String>, Query, description = "The same, and not included."),
        ("step" = Option<String>, Query, description = "Such as `30s`, `15m`, `1h`, `1d`, `1w` or `1mo`."),
        ("buckets" = Option<u64>, Query, description = "Without `step`, one is chosen that gives at most this many periods. Default 500."),
        ("by" = Option<String>, Query, description = "`topic` or the name of a level, which each result then has as a field."),
        ("timezone" = Option<String>, Query, description = "A name or an offset. Default UTC."),
    ),
    responses((status = 200, body = Vec<schemas::SeriesBucket>))))]
pub(crate) async fn buckets(request: SeriesRequest) -> Reply {
    let range = request.range()?;
    let by = request.group_by()?;
    request.require_field()?;
    request
        .respond(Format::Array, move |selected, writer, headers| {
            write_buckets(selected, &range, by.as_deref(), writer, headers)
        })
        .await
}

/// Sets the response headers and writes the buckets. `by` groups the series; it is `topic` or the
/// name of a topic level.
fn write_buckets(
    selected: &SelectedSeries<'_>,
    range: &Range,
    by: Option<&str>,
    writer: &mut ChunkWriter<'_>,
    headers: &OnceLock<HeaderMap>,
) -> Result<(), ApiError> {
    let group_of = |reading: &LatestReading| match by? {
        "topic" => Some(reading.topic.clone()),
        name => selected.level(&reading.topic, name),
    };
    // Pair each series with the index of its group among the sorted, distinct group keys.
    let keys: Vec<_> = selected.latest.iter().map(group_of).collect();
    let mut groups = keys.clone();
    groups.sort_unstable();
    groups.dedup();
    let group_indexes = keys
        .iter()
        .map(|key| groups.binary_search(key).unwrap_or(0));
    let members: Vec<_> = selected.latest.iter().zip(group_indexes).collect();

    let plan = selected
        .series
        .plan(&selected.state, &members, range, selected.deadline)?;
    let step = HeaderValue::try_from(plan.step.to_string()).map_err(ApiError::internal)?;
    let mut response_headers = HeaderMap::new();
    response_headers.insert("menzil-step", step);
    if plan.is_truncated {
        response_headers.insert("menzil-truncated", HeaderValue::from_static("true"));
    }
    headers.get_or_init(|| response_headers);

    // A label is the JSON member that names a bucket's group, such as `"topic":"a/b"`.
    let labels: Vec<_> = groups
        .iter()
        .map(|key| Some(format!("{}:{}", json!(by?), json!(key))))
        .collect();
    let mut text = String::new();
    Ok(plan.run(&mut |bucket| {
        text.clear();
        bucket.write_json(
            labels.get(bucket.group).and_then(Option::as_deref),
            &mut text,
        );
        writer.push(&text)
    })?)
}

/// Returns the reading with the latest device time for each topic.
#[cfg_attr(test, utoipa::path(get, path = "/api/series/{vhost}/{name}/latest", tag = "documents",
    params(
        ("field" = String, Query, description = "The dotted path of a numeric field."),
        ("topic" = Option<String>, Query, description = "An MQTT topic filter."),
        ("silent" = Option<String>, Query, description = "Only the topics from which no reading has arrived for this long, such as `10m`."),
    ),
    responses((status = 200, body = Vec<schemas::SeriesValue>))))]
pub(crate) async fn latest(request: SeriesRequest) -> Reply {
    request.require_field()?;
    let silence_ms = request
        .query
        .text("silent")
        .map(|text| series::parse_duration("silent", text))
        .transpose()?;
    let time_max = silence_ms.map_or(i64::MAX, |age| request.now() - age);
    request
        .respond(Format::Array, move |selected, writer, _| {
            let mut readings = selected
                .latest
                .iter()
                .filter(|reading| reading.received_at <= time_max);
            // If the writer stops early, it reports the reason when it is finished.
            let _stopped = readings.try_for_each(|reading| writer.push(&reading.to_json()));
            Ok(())
        })
        .await
}

/// Returns the fields that have series, the names of the topics' levels, and the times of the data.
#[cfg_attr(test, utoipa::path(get, path = "/api/series/{vhost}/{name}/fields", tag = "documents",
    params(
        ("field" = Option<String>, Query, description = "Only this field."),
        ("topic" = Option<String>, Query, description = "An MQTT topic filter."),
    ),
    responses((status = 200, body = schemas::SeriesFields))))]
pub(crate) async fn fields(request: SeriesRequest) -> Reply {
    request
        .respond(Format::Object, |selected, writer, _| {
            let mut counts = BTreeMap::<&str, u64>::new();
            for reading in &selected.latest {
                *counts.entry(&reading.field).or_default() += 1;
            }
            let fields = counts
                .iter()
                .map(|(name, topics)| json!({"name": name, "topics": topics}));
            let (first, last) = selected
                .series
                .time_range(&selected.state, &selected.latest, selected.deadline)?
                .unzip();
            let body = json!({
                "fields": fields.collect::<Vec<_>>(),
                "levels": selected.rules.level_names(),
                "first_time": first,
                "last_time": last,
            });
            let _stopped = writer.push(&body.to_string());
            Ok(())
        })
        .await
}

/// A gauge that has one value for each series.
struct Metric {
    name: &'static str,
    help: &'static str,
    value: fn(&LatestReading) -> String,
}

const METRICS: [Metric; 3] = [
    Metric {
        name: "menzil_series_value",
        help: "The reading with the latest device time.",
        value: |reading| reading.value.to_string(),
    },
    Metric {
        name: "menzil_series_timestamp_seconds",
        help: "The device time of that reading, in seconds since 1970.",
        value: |reading| format_seconds(reading.time),
    },
    Metric {
        name: "menzil_series_received_timestamp_seconds",
        help: "When the series last received any reading, in seconds since 1970.",
        value: |reading| format_seconds(reading.received_at),
    },
];

fn format_seconds(time_ms: i64) -> String {
    format!("{}.{:03}", time_ms / 1000, time_ms % 1000)
}

/// Returns the latest values in Prometheus's format, with the named levels of topics as labels.
#[cfg_attr(test, utoipa::path(get, path = "/api/series/{vhost}/{name}/metrics", tag = "documents",
    params(
        ("field" = Option<String>, Query, description = "Only this field."),
        ("topic" = Option<String>, Query, description = "An MQTT topic filter."),
    ),
    responses((status = 200, content_type = "text/plain", body = String))))]
pub(crate) async fn metrics(request: SeriesRequest) -> Reply {
    let common_labels = Labels::new("vhost", request.collections.request.shard.name.as_bytes())
        .with("collection", request.name.as_str());
    let mut response = request
        .respond(Format::Lines, move |selected, writer, _| {
            let write_family = |Metric { name, help, value }: &Metric| {
                writer.push(&format!("# HELP {name} {help}\n# TYPE {name} gauge"))?;
                selected.latest.iter().try_for_each(|reading| {
                    let mut labels = common_labels
                        .clone()
                        .with("field", &reading.field)
                        .with("topic", &reading.topic);
                    for (level, text) in selected.rules.named_levels(&reading.topic) {
                        labels = labels.with(level, text);
                    }
                    writer.push(&format!("{name}{{{labels}}} {}", value(reading)))
                })
            };
            let _stopped = METRICS.iter().try_for_each(write_family);
            Ok(())
        })
        .await?;
    let text = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    Ok(response)
}

/// A request of a caller who may read the path's collection.
pub(crate) struct SeriesRequest {
    collections: Arc<CollectionAccess>,
    name: CollectionName,
    rules: Rules,
    query: Query,
}

/// The series that a request selects with `field` and `topic`.
struct SelectedSeries<'a> {
    series: Series<'a>,
    state: series::State,
    /// The latest reading of each selected series.
    latest: Vec<LatestReading>,
    rules: &'a Rules,
    deadline: Instant,
}

impl FromRequestParts<Admin> for SeriesRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, ApiError> {
        let collections = CollectionAccess::from_request_parts(parts, admin).await?;
        let Path((_, name)) = Path::<(String, String)>::from_request_parts(parts, admin).await?;
        let name = collections.require_permission(&name, Right::Read).await?;
        let Ok(query) = Query::from_request_parts(parts, admin).await;
        if let Some(filter) = query.text("topic") {
            Pattern::without_placeholders(filter).map_err(|error| {
                ApiError::bad_request(format_args!(
                    "topic: {error}; in a URL, write + as %2B and # as %23"
                ))
            })?;
        }
        let node = &admin.node;
        let vhost = &collections.request.shard.name;
        let rules = ingest_rules::all(&node.settings, &node.catalog.read(), vhost);
        Ok(Self {
            rules: Rules::new(&rules, name.as_str()),
            collections: Arc::new(collections),
            name,
            query,
        })
    }
}

impl SeriesRequest {
    fn require_field(&self) -> Result<(), ApiError> {
        if self.query.text("field").is_none() {
            return Err(ApiError::bad_request(
                "field is missing: name a numeric field, such as field=celsius; the route /fields lists them",
            ));
        }
        Ok(())
    }

    /// Returns the validated `by` option, which groups the series.
    fn group_by(&self) -> Result<Option<String>, ApiError> {
        let mut names = vec!["topic"];
        names.extend(self.rules.level_names());
        match self.query.text("by") {
            Some(by) if !names.contains(&by) => Err(ApiError::bad_request(format_args!(
                "by: {by:?} is unknown; use {}, or name a level in the rule's topic_levels",
                names.join(", ")
            ))),
            by => Ok(by.map(str::to_owned)),
        }
    }

    /// Parses the time range and the step. A `+` that is not percent-encoded arrives as a space.
    fn range(&self) -> Result<Range, ApiError> {
        let zone = self.query.text("timezone").unwrap_or("UTC");
        let zone = time::parse_zone(&zone.replace(' ', "+"))?;
        let options = TimeOptions {
            now_ms: self.now(),
            zone: zone.clone(),
            ..TimeOptions::now()
        };
        let time = |key| {
            self.query
                .text(key)
                .map(|text| parse_time(key, text, &options))
                .transpose()
        };
        let buckets = self.query.number("buckets")?.unwrap_or(BUCKETS_DEFAULT);
        Ok(Range {
            from: time("from")?,
            to: time("to")?,
            step: self
                .query
                .text("step")
                .map(|text| Step::parse("step", text))
                .transpose()?,
            buckets_max: i64::try_from(buckets).unwrap_or(i64::MAX),
            zone,
        })
    }

    fn now(&self) -> i64 {
        let clock = &self.collections.request.node.clock;
        clock.to_calendar_ms(clock.now_ms()).cast_signed()
    }

    /// Selects the series and responds with the output of `write`, which must set any response
    /// headers before it writes.
    async fn respond(
        self,
        format: Format,
        write: impl FnOnce(
            &SelectedSeries<'_>,
            &mut ChunkWriter<'_>,
            &OnceLock<HeaderMap>,
        ) -> Result<(), ApiError>
        + Send
        + 'static,
    ) -> Reply {
        let request = &self.collections.request;
        let catch_up_deadline =
            Instant::now() + Duration::from_secs(request.node.settings.ingest_wait_seconds);
        // Wait until the sink has every message that was acknowledged before this request.
        self.collections
            .wait_for_ingest(std::slice::from_ref(&self.name))
            .await?;

        let permit = QueryPermit::acquire(&request.caller).await?;
        let stopping = request.node.stopping.subscribe();
        let deadline = permit
            .deadline
            .unwrap_or_else(|| Instant::now() + QUERY_TIME_MAX);
        let collections = Arc::clone(&self.collections);
        let headers = Arc::new(OnceLock::new());
        let names = Arc::new(Mutex::new(vec![self.name.clone()]));
        let query_headers = Arc::clone(&headers);

        let mut response = results::respond(format, move |chunks| {
            permit.spawn_query(collections, names, move || {
                let names = std::slice::from_ref(&self.name);
                // The writer repeats this permission check before it sends each chunk.
                let check = || Handle::current().block_on(check_access(&self.collections, names));
                let mut writer = ChunkWriter::new(format, chunks, &check, stopping, Some(deadline));
                let sink = self.collections.sink_for_collection(&self.name)?;
                let series = Series::new(sink.database()?, &self.name);
                write(
                    &self.select_series(series, catch_up_deadline, deadline)?,
                    &mut writer,
                    &query_headers,
                )?;
                writer.finish()
            })
        })
        .await?;
        response
            .headers_mut()
            .extend(headers.get().cloned().unwrap_or_default());
        Ok(response)
    }

    /// Replaces an error with its cause if the series wait for disk space.
    fn explain_pause(&self, error: ApiError) -> ApiError {
        let flaws = self
            .collections
            .ingest
            .flaws(&self.collections.request.shard);
        if !flaws
            .get(&self.name)
            .is_some_and(|flaws| flaws.are_series_paused)
        {
            return error;
        }
        ApiError::unavailable(format!(
            "the series of collection {} are paused, because their rollups would fill the disk: \
             add disk space, or lower the retention of the rollups",
            self.name
        ))
    }

    /// Waits until the stored readings have been aggregated, at most until `catch_up_deadline`, and
    /// selects the series that match the options `field` and `topic`.
    fn select_series<'a>(
        &'a self,
        series: Series<'a>,
        catch_up_deadline: Instant,
        deadline: Instant,
    ) -> Result<SelectedSeries<'a>, ApiError> {
        let rules = &self.rules;
        let catalog = self.collections.request.node.catalog.read();
        if rules.has_series() && !ingest_rules::supports_sensor_readings(&catalog) {
            return Err(ApiError::unavailable(
                "series begin once all nodes of the cluster are upgraded and running",
            ));
        }
        let state = series
            .wait_until_aggregated(rules.has_series(), catch_up_deadline.min(deadline))
            .map_err(|error| self.explain_pause(error.into()))?;
        let mut latest = series.latest(self.query.text("field"), deadline)?;
        if let Some(filter) = self.query.text("topic") {
            let filter = restore_plus_wildcards(filter);
            latest.retain(|reading| rules.filter_matches_series(&filter, &reading.topic));
        }
        Ok(SelectedSeries {
            series,
            state,
            latest,
            rules,
            deadline,
        })
    }
}

impl SelectedSeries<'_> {
    /// Returns the value that a topic has at the level which the ingest rules call `name`.
    fn level(&self, topic: &str, name: &str) -> Option<String> {
        self.rules
            .named_levels(topic)
            .into_iter()
            .find_map(|(level, value)| (level == name).then(|| value.to_owned()))
    }
}

/// Restores the `+` wildcards that arrived as spaces because they were not percent-encoded. The
/// wildcard still matches a level that really is a space.
fn restore_plus_wildcards(filter: &str) -> String {
    let levels = filter
        .split('/')
        .map(|level| if level == " " { "+" } else { level });
    levels.collect::<Vec<_>>().join("/")
}

/// Parses the time in the query parameter `key`.
pub(super) fn parse_time(key: &str, text: &str, options: &TimeOptions) -> Result<i64, ApiError> {
    // An invalid length of time has its own error message.
    if let Some(age) = text.strip_prefix("now-") {
        return Ok(options.now_ms - series::parse_duration(key, age.trim_start_matches('-'))?);
    }
    let mut parsed = menzil_parse::time::parse(text, options);
    // The `+` of an offset may have arrived as a space.
    if parsed.is_err()
        && let Some((local, offset)) = text.rsplit_once(' ')
    {
        parsed = menzil_parse::time::parse(&format!("{local}+{offset}"), options);
    }
    parsed.map_err(|_| {
        ApiError::bad_request(format_args!(
            "{key}: {text:?} is not a time; use ISO 8601 such as 2026-12-27T06:00:00Z, \
             milliseconds since 1970, or such as now-24h"
        ))
    })
}
