//! Metrics of streams.

use std::sync::Arc;

use menzil_core::{QueueView, StreamSummary};
use menzil_node::driver::shard_driver::ShardDriver;

use super::page::{Family, Labels, MetricsWriter};
use crate::stream_lag::{self, ConsumerLag};

const GROUP: &str = "stream_consumer_metrics";

const LAG_NAME: &str = "rabbitmq_stream_consumer_max_offset_lag";
const LAG_HELP: &str = "Messages that the slowest connected reader has not been sent yet.";

pub(super) fn write_largest_lag(writer: &mut MetricsWriter<'_>, lag: u64) {
    writer
        .begin_group(&[GROUP])
        .write_scalar(LAG_NAME, lag, LAG_HELP);
}

/// Writes the metrics of the streams among `queues`, each of which comes with its virtual host.
pub(super) fn write<'a>(
    writer: &mut MetricsWriter<'_>,
    queues: impl Iterator<Item = (&'a Arc<ShardDriver>, &'a (Labels, QueueView))>,
) {
    let mut streams = Vec::new();
    let mut names = Vec::new();
    for (shard, (labels, queue)) in queues {
        if let Some(stream) = queue.stream {
            streams.push((labels.clone(), stream));
            names.push((shard, &queue.definition.name));
        }
    }
    writer.begin_group(&[GROUP]);
    writer.write_per_object(FAMILIES, &streams);
    // The consumers' lags need reads of the stream's index, so they are computed only on request.
    if !writer.scope.includes_any_group(&[GROUP]) {
        return;
    }
    let mut consumers = Vec::new();
    for ((labels, _), (shard, name)) in streams.iter().zip(names) {
        for lag in stream_lag::consumer_lags(shard, name.as_bytes()) {
            consumers.push((labels.clone().with("consumer", lag.name.as_bytes()), lag));
        }
    }
    writer.write_per_object(CONSUMER_FAMILIES, &consumers);
    writer.begin_family(
        "menzil_stream_consumer_lag_seconds",
        "Age of the oldest retained message that a named consumer has not processed.",
    );
    for (labels, lag) in &consumers {
        if let Some(seconds) = lag.seconds {
            writer.write_sample(labels, seconds);
        }
    }
}

#[rustfmt::skip]
const CONSUMER_FAMILIES: &[Family<ConsumerLag>] = &[
    ("menzil_stream_stored_offset_lag", |lag| lag.messages + lag.missed,
        "Messages after the stored offset of a named consumer."),
    ("menzil_stream_consumer_lag_messages", |lag| lag.messages,
        "Retained messages that a named consumer has not processed."),
    ("menzil_stream_consumer_missed_messages", |lag| lag.missed,
        "Messages after the stored offset of a named consumer that are no longer retained."),
];

#[rustfmt::skip]
const FAMILIES: &[Family<StreamSummary>] = &[
    (LAG_NAME, |stream| stream.lag_max, LAG_HELP),
    ("menzil_stream_first_offset", |stream| stream.first_offset,
        "Offset of the oldest retained message."),
    ("menzil_stream_next_offset", |stream| stream.next_offset,
        "Offset that the next message gets."),
];
