//! Metrics of streams.

use std::sync::Arc;

use menzil_core::{QueueView, StreamSummary};
use menzil_node::driver::shard_driver::ShardDriver;

use super::page::{Family, Labels, Page};

const LAG: (&str, &str) = (
    "rabbitmq_stream_consumer_max_offset_lag",
    "Messages that the slowest connected reader has not been sent yet.",
);

/// `queues` are those that the page covers, each with its virtual host.
pub(super) fn write<'a>(
    page: &mut Page<'_>,
    queues: impl Iterator<Item = (&'a Arc<ShardDriver>, &'a (Labels, QueueView))>,
) {
    let (mut streams, mut names) = (Vec::new(), Vec::new());
    for (shard, (labels, queue)) in queues {
        if let Some(stream) = queue.stream {
            streams.push((labels.clone(), stream));
            names.push((shard, &queue.definition.name));
        }
    }
    page.group(&["stream_consumer_metrics"]);
    if !page.scope.has_objects() {
        let lags = streams.iter().map(|(_, stream)| stream.lag_max);
        return page.single(LAG.0, lags.max().unwrap_or(0), LAG.1);
    }
    page.table(FAMILIES, &streams);
    page.family(
        "menzil_stream_stored_offset_lag",
        "Messages after the stored offset of a named consumer.",
    );
    for ((labels, _), (shard, name)) in streams.iter().zip(names) {
        let Some(stream) = shard.inspect(|shard| shard.view_stream(name.as_bytes())) else {
            continue;
        };
        for (consumer, offset) in &stream.offsets {
            let lag = stream
                .summary
                .next_offset
                .saturating_sub(offset.saturating_add(1));
            page.sample(&labels.clone().and("consumer", consumer.as_bytes()), lag);
        }
    }
}

#[rustfmt::skip]
const FAMILIES: &[Family<StreamSummary>] = &[
    (LAG.0, |stream| stream.lag_max, LAG.1),
    ("menzil_stream_first_offset", |stream| stream.first_offset,
        "Offset of the oldest retained message."),
    ("menzil_stream_next_offset", |stream| stream.next_offset,
        "Offset that the next message gets."),
];
