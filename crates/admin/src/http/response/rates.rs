//! Formats counters with their rates: `"ack": 7, "ack_details": {"rate": 0.2}`, with samples
//! when options such as `lengths_age` and `lengths_incr` request them.
//!
//! [`ObjectMetrics`] has the current counters of one object. Each counter belongs to a group, such
//! as queue lengths or message counts. The history stores past values under the object's key and
//! the counter's index.

use std::cell::Cell;

use menzil_node::driver::shard_driver::ShardDriver;
use serde_json::Map;

use crate::history::History;
use crate::history::{Key, MetricGroup, ObjectMetrics, slope};
use crate::http::prelude::*;

/// Formats rates and samples with the options of one request.
pub(crate) struct Rates<'a> {
    history: &'a History,
    /// The node's current time. It is read once, so that all parts of the response use the same
    /// time.
    node_ms: u64,
    ranges: Vec<SampleRange>,
    /// Whether the `_details` objects with rates are included.
    has_details: bool,
    /// Limits the samples in the response. One day of samples for every counter of every queue
    /// would take gigabytes.
    samples_left: Cell<usize>,
}

/// The samples that a request asks for in one group of counters.
struct SampleRange {
    group: MetricGroup,
    age_seconds: u64,
    step_seconds: u64,
}

impl<'a> Rates<'a> {
    pub(crate) fn new(node: &Node, history: &'a History, query: &Query) -> Result<Self, ApiError> {
        let mut ranges = Vec::new();
        for (group, option) in OPTIONS {
            let age_option = format!("{option}_age");
            let step_option = format!("{option}_incr");
            let (Some(age_seconds), Some(step_seconds)) =
                (query.number(&age_option)?, query.number(&step_option)?)
            else {
                continue;
            };
            if step_seconds == 0 || age_seconds / step_seconds > SAMPLES_MAX {
                let reason =
                    format!("{age_option} must not exceed {SAMPLES_MAX} times {step_option}");
                return Err(ApiError::new(
                    StatusCode::BAD_REQUEST,
                    "invalid_range_parameters",
                    reason,
                ));
            }
            ranges.push(SampleRange {
                group,
                age_seconds,
                step_seconds,
            });
        }
        Ok(Self {
            history,
            node_ms: node.clock.now_ms(),
            ranges,
            has_details: !query.flag("disable_stats") && node.settings.history_bytes_max.0 > 0,
            samples_left: Cell::new(RESPONSE_SAMPLES_MAX),
        })
    }

    /// Returns the time of the response by the clock of a virtual host. In a cluster, that clock
    /// can differ from the node's.
    pub(crate) fn now_ms(&self, shard: &ShardDriver) -> u64 {
        shard
            .commit_progress
            .leadership()
            .map_or(self.node_ms, |leadership| leadership.time_ms(self.node_ms))
    }

    /// Adds counters and rates to an object. As in RabbitMQ, `message_stats` is absent until the
    /// first message.
    pub(crate) fn add_fields(&self, object: &mut Value, metrics: ObjectMetrics) {
        let has_messages = metrics
            .values
            .iter()
            .any(|(group, _, value)| *group == MetricGroup::Messages && *value > 0);
        let Some(object) = object.as_object_mut() else {
            return;
        };
        let objects = [metrics];
        for group in [
            MetricGroup::Length,
            MetricGroup::Data,
            MetricGroup::Resources,
        ] {
            object.extend(self.sum(&objects, group));
        }
        if has_messages {
            object.insert(
                "message_stats".to_owned(),
                self.sum(&objects, MetricGroup::Messages).into(),
            );
        }
    }

    /// Adds the counters and rates of a virtual host. Blocks the thread.
    pub(crate) fn add_vhost_fields(&self, object: &mut Value, shard: &ShardDriver) {
        self.add_fields(
            object,
            ObjectMetrics::from_vhost(shard, &shard.queue_totals()),
        );
    }

    /// Sums one group of counters over objects of the same kind.
    pub(crate) fn sum(&self, objects: &[ObjectMetrics], group: MetricGroup) -> Map<String, Value> {
        let keys: Vec<_> = objects.iter().map(|metrics| metrics.key).collect();
        let mut fields = Map::new();
        let Some(first) = objects.first() else {
            return fields;
        };
        for (index, (counter_group, name, _)) in first.values.iter().enumerate() {
            if *counter_group != group {
                continue;
            }
            let values = objects
                .iter()
                .filter_map(|metrics| metrics.values.get(index))
                .map(|(.., value)| *value);
            fields.insert((*name).to_owned(), values.sum::<u64>().into());
            if self.has_details {
                fields.insert(format!("{name}_details"), self.details(&keys, index, group));
            }
        }
        fields
    }

    /// Returns the messages per second by which a queue grows; `None` if rates are off.
    pub(crate) fn growth(&self, queue: Key) -> Option<f64> {
        if !self.has_details {
            return None;
        }
        let boundary_samples = self.history.growth(queue);
        Some(boundary_samples.map_or(0.0, |(before, after)| slope(before, after)))
    }

    /// Returns the counter or rate at a path, for sorting.
    pub(crate) fn field(&self, metrics: &ObjectMetrics, path: &str) -> Option<Value> {
        let path = path.strip_prefix("message_stats.").unwrap_or(path);
        let is_rate = path.ends_with("_details.rate");
        let counter_name = path.strip_suffix("_details.rate").unwrap_or(path);
        let index = metrics
            .values
            .iter()
            .position(|(_, name, _)| *name == counter_name)?;
        if is_rate {
            return Some(self.history.rate(&[metrics.key], index).into());
        }
        let (.., value) = metrics.values.get(index)?;
        Some((*value).into())
    }

    /// Returns the `_details` object of the counter at `index`, summed over the objects in `keys`.
    /// It has samples only if they were requested and the response's limit is not used up.
    #[expect(clippy::cast_precision_loss, reason = "an average")]
    fn details(&self, keys: &[Key], index: usize, group: MetricGroup) -> Value {
        let history = self.history;
        let samples_left = self.samples_left.get();
        let rate = history.rate(keys, index);
        let range = match self.ranges.iter().find(|range| range.group == group) {
            Some(range) if samples_left > 0 => range,
            _ => return json!({ "rate": rate }),
        };
        let samples = history.samples(keys, index, range.age_seconds, range.step_seconds);
        self.samples_left
            .set(samples_left.saturating_sub(samples.len()));

        let average_rate = match (samples.last(), samples.first()) {
            (Some(oldest), Some(newest)) => slope(*oldest, *newest),
            _ => 0.0,
        };
        let sum: f64 = samples.iter().map(|(_, value)| *value as f64).sum();
        let sample_objects = samples
            .iter()
            .map(|(second, value)| json!({ "sample": value, "timestamp": second * 1000 }));
        json!({
            "rate": rate,
            "avg": sum / samples.len().max(1) as f64,
            "avg_rate": average_rate,
            "samples": sample_objects.collect::<Value>(),
        })
    }
}

/// The prefix of the options `…_age` and `…_incr` that request the samples of each group.
const OPTIONS: [(MetricGroup, &str); 5] = [
    (MetricGroup::Length, "lengths"),
    (MetricGroup::Messages, "msg_rates"),
    (MetricGroup::Churn, "msg_rates"),
    (MetricGroup::Data, "data_rates"),
    (MetricGroup::Resources, "node_stats"),
];
const SAMPLES_MAX: u64 = 500;
const RESPONSE_SAMPLES_MAX: usize = 500_000;
