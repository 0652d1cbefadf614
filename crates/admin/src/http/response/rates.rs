//! Formats counters with their rates: `"ack": 7, "ack_details": {"rate": 0.2}`, with samples
//! when options such as `lengths_age` and `lengths_incr` request them.

use std::cell::Cell;

use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;
use serde_json::Map;

use crate::history::History;
use crate::history::{Group, Key, Lengths, Reading, slope};
use crate::http::prelude::*;

/// How one request wants them.
pub(crate) struct Rates<'a> {
    history: &'a History,
    /// One moment for the whole answer, by the node's clock.
    node_ms: u64,
    /// Age and step in seconds.
    ranges: Vec<(Group, (u64, u64))>,
    has_details: bool,
    /// A day of every figure of every queue would be gigabytes.
    samples_left: Cell<usize>,
}

impl<'a> Rates<'a> {
    pub(crate) fn new(node: &Node, history: &'a History, query: &Query) -> Result<Self, ApiError> {
        let mut ranges = Vec::new();
        for (group, option) in OPTIONS {
            let age = format!("{option}_age");
            let step = format!("{option}_incr");
            let Some(range) = query.number(&age)?.zip(query.number(&step)?) else {
                continue;
            };
            if range
                .0
                .checked_div(range.1)
                .is_none_or(|count| count > SAMPLES_MAX)
            {
                let reason = format!("{age} must not exceed {SAMPLES_MAX} times {step}");
                return Err(ApiError::new(
                    StatusCode::BAD_REQUEST,
                    "invalid_range_parameters",
                    reason,
                ));
            }
            ranges.push((group, range));
        }
        Ok(Self {
            history,
            node_ms: node.clock.now_ms(),
            ranges,
            has_details: !query.flag("disable_stats") && node.settings.history_bytes_max.0 > 0,
            samples_left: Cell::new(SAMPLES_OF_AN_ANSWER),
        })
    }

    /// The moment of the answer by that shard's clock.
    pub(crate) fn now_ms(&self, shard: &ShardDriver) -> u64 {
        shard
            .marks
            .leadership()
            .map_or(self.node_ms, |one| one.time_ms(self.node_ms))
    }

    /// Adds an object's to it. As in RabbitMQ it has no `message_stats` before its first message.
    pub(crate) fn add(&self, object: &mut Value, reading: Reading) {
        let has_messages = reading
            .figures
            .iter()
            .any(|(group, _, value)| *group == Group::Messages && *value > 0);
        let (Some(object), readings) = (object.as_object_mut(), [reading]) else {
            return;
        };
        for group in [Group::Length, Group::Data, Group::Resources] {
            object.extend(self.sum(&readings, group));
        }
        if has_messages {
            object.insert(
                "message_stats".to_owned(),
                self.sum(&readings, Group::Messages).into(),
            );
        }
    }

    /// Likewise, of a virtual host, whose queues are looked at for it.
    pub(crate) fn add_of_virtual_host(&self, object: &mut Value, shard: &ShardDriver) {
        self.add(
            object,
            Reading::of_virtual_host(shard, Lengths::of(views::queues(shard))),
        );
    }

    /// One group, of objects of one kind together.
    pub(crate) fn sum(&self, readings: &[Reading], group: Group) -> Map<String, Value> {
        let keys: Vec<_> = readings.iter().map(|reading| reading.key).collect();
        let figures = readings
            .iter()
            .take(1)
            .flat_map(|first| &first.figures)
            .enumerate();
        let mut fields = Map::new();
        for (place, (_, name, _)) in figures.filter(|(_, figure)| figure.0 == group) {
            let values = readings
                .iter()
                .filter_map(|one| Some(one.figures.get(place)?.2));
            fields.insert((*name).to_owned(), values.sum::<u64>().into());
            if self.has_details {
                fields.insert(format!("{name}_details"), self.details(&keys, place, group));
            }
        }
        fields
    }

    /// The messages per second by which a queue grows; `None` if rates are off.
    pub(crate) fn growth(&self, queue: Key) -> Option<f64> {
        let ends = self.has_details.then(|| self.history.growth(queue))?;
        Some(ends.map_or(0.0, |(before, after)| slope(before, after)))
    }

    /// A figure or its rate by its path, to sort by.
    pub(crate) fn field(&self, reading: &Reading, path: &str) -> Option<Value> {
        let path = path.strip_prefix("message_stats.").unwrap_or(path);
        let of_rate = path.strip_suffix("_details.rate");
        let (place, (.., value)) = reading
            .figures
            .iter()
            .enumerate()
            .find(|(_, one)| one.1 == of_rate.unwrap_or(path))?;
        Some(match of_rate {
            Some(_) => self.history.rate(&[reading.key], place).into(),
            None => (*value).into(),
        })
    }

    #[expect(clippy::cast_precision_loss, reason = "an average")]
    fn details(&self, keys: &[Key], place: usize, group: Group) -> Value {
        let history = self.history;
        let left = self.samples_left.get();
        let rate = history.rate(keys, place);
        let Some((_, range)) = self.ranges.iter().find(|(of, _)| *of == group && left > 0) else {
            return json!({ "rate": rate });
        };
        let samples = history.samples(keys, place, *range);
        self.samples_left.set(left.saturating_sub(samples.len()));
        let ends = samples.last().zip(samples.first());
        let sum: f64 = samples.iter().map(|(_, value)| *value as f64).sum();
        let shown = samples
            .iter()
            .map(|(second, value)| json!({ "sample": value, "timestamp": second * 1000 }));
        json!({
            "rate": rate,
            "avg": sum / samples.len().max(1) as f64,
            "avg_rate": ends.map_or(0.0, |(oldest, newest)| slope(*oldest, *newest)),
            "samples": shown.collect::<Value>(),
        })
    }
}

const OPTIONS: [(Group, &str); 5] = [
    (Group::Length, "lengths"),
    (Group::Messages, "msg_rates"),
    (Group::Churn, "msg_rates"),
    (Group::Data, "data_rates"),
    (Group::Resources, "node_stats"),
];
const SAMPLES_MAX: u64 = 500;
const SAMPLES_OF_AN_ANSWER: usize = 500_000;
