//! Finds stuck consumers.
//!
//! A consumer is *stuck* if it has work but has made no progress for some time, as judged by its
//! [`ProgressTracker`]. A *finding* describes a problem and suggests a fix. [`Host`] is the virtual
//! host that is being checked.

use std::cmp::Reverse;

use menzil_core::{ConsumerProgress, ConsumerView, DeliveryControl, QueueView, Shard};
use menzil_model::{ConnectionId, Map, Name, Set};
use menzil_node::monitoring::views;

use super::Host;
use super::finding::{Finding, Kind};
use super::progress::ProgressTracker;
use super::report::Report;
use super::words::{format_count, format_duration, quoted, shell_quote};

/// How long a consumer may hold a single message, with no others waiting, before it is reported. It
/// may be working on a long job.
const SINGLE_MESSAGE_SECONDS: u64 = 300;

/// The recorded progress of each consumer of a virtual host, by [`ConsumerProgress::id`].
pub(super) type ProgressTrackers = Map<u64, ProgressTracker>;

struct StuckConsumer {
    consumer: ConsumerView,
    progress: ConsumerProgress,
    seconds: u64,
}

/// Adds one finding for each queue with stuck consumers. `previous` is the progress from the
/// previous examination. Returns the updated progress, and the names of those queues.
pub(super) fn examine(
    host: &Host<'_>,
    previous: Option<&ProgressTrackers>,
    report: &mut Report,
) -> (ProgressTrackers, Set<Name>) {
    let mut trackers = ProgressTrackers::default();
    trackers.reserve(previous.map_or(0, ProgressTrackers::len));
    let mut by_queue: Map<Name, Vec<StuckConsumer>> = Map::default();
    let mut suspended_queues = Vec::new();
    for (consumer, progress) in views::consumers_with_progress(host.shard) {
        let previous_tracker = previous.and_then(|trackers| trackers.get(&progress.id));
        let tracker = ProgressTracker::with_sample(previous_tracker, &progress, host.now);
        trackers.insert(progress.id, tracker);
        if progress.is_suspended {
            report.add_lazily(
                Kind::SuspendedConsumer,
                host.audience(),
                consumer.queue.as_bytes(),
                || describe_suspended(host, &consumer, &progress),
            );
            suspended_queues.push(consumer.queue);
            continue;
        }
        let delays_other_messages = progress.queue_ready > 0 || progress.unsettled > 1;
        if let Some(seconds) = tracker.stuck_seconds(host.now)
            && (delays_other_messages || seconds >= SINGLE_MESSAGE_SECONDS)
        {
            let consumers = by_queue.entry(consumer.queue.clone()).or_default();
            consumers.push(StuckConsumer {
                consumer,
                progress,
                seconds,
            });
        }
    }

    for (connection, count) in host.shard.inspect(Shard::suspended_connections) {
        if let Some(finding) = describe_suspended_connection(host, connection, count) {
            report.add(host.audience(), finding);
        }
    }

    // Each finding describes the consumer that has been stuck longest, and counts the others.
    let sort_key = |stuck: &StuckConsumer| (Reverse(stuck.seconds), stuck.progress.id);
    let mut queues: Vec<_> = by_queue
        .into_values()
        .filter_map(|consumers| {
            let others = consumers.len() as u64 - 1;
            Some((consumers.into_iter().min_by_key(sort_key)?, others))
        })
        .collect();
    queues.sort_unstable_by_key(|(worst, _)| sort_key(worst));
    for (worst, others) in &queues {
        let describe = || describe(host, worst, *others);
        report.add_lazily(
            Kind::StuckConsumer,
            host.audience(),
            worst.consumer.queue.as_bytes(),
            describe,
        );
    }
    let names = queues.into_iter().map(|(worst, _)| worst.consumer.queue);
    (trackers, names.chain(suspended_queues).collect())
}

fn describe(host: &Host<'_>, stuck: &StuckConsumer, others: u64) -> Option<Finding> {
    let consumer = &stuck.consumer;
    let progress = &stuck.progress;
    let connection = views::connection(host.node, consumer.channel.connection)?;
    let client = connection.client_name();
    let is_link = client.as_deref().is_some_and(is_name_of_link);
    let client = quoted(client.unwrap_or_else(|| connection.handle.peer.to_string()));
    let queue = quoted(&consumer.queue);
    let time = format_duration(stuck.seconds);
    let problem = if consumer.no_ack {
        format!("has not read from its socket for {time}")
    } else {
        let unacknowledged = format_count(progress.unsettled, "message");
        format!("holds {unacknowledged} and has acknowledged none for {time}")
    };
    let waiting = match progress.queue_ready {
        0 => String::new(),
        ready => format!(", with {} waiting", format_count(ready, "message")),
    };
    let others = match others {
        0 => String::new(),
        _ => format!(
            " The same is true of {}.",
            format_count(others, "other consumer")
        ),
    };
    let text =
        format!("A consumer of queue {queue} on connection {client} {problem}{waiting}.{others}");
    let view = host
        .shard
        .inspect(|shard| shard.view_queue(consumer.queue.as_bytes()))?;
    let batch_advice = if view.limited_by == Some(DeliveryControl::MaxUnacked) {
        " If it acknowledges in batches, raise the queue's `max-unacked`, which is reached."
    } else {
        ""
    };
    let fix = if host.node.alarms.connection_state(&connection.handle.flow) == "blocked" {
        "Its connection is blocked, so its acknowledgements wait behind its publishes. Follow the \
         finding about the block, and let the application publish on a separate connection."
            .to_owned()
    } else if is_link {
        "A link acknowledges a message only once its destination has confirmed it. On the broker of \
         that destination, look for an alarm or a blocked backlog."
            .to_owned()
    } else {
        format!(
            "Check whether the application hangs or omits acknowledgements.{batch_advice} {}",
            closing_advice(consumer, &view, &connection.name())
        )
    };
    Some(Finding {
        connection: Some(connection.name()),
        ..Finding::for_queue(Kind::StuckConsumer, &consumer.queue, text, fix)
    })
}

/// Whether a connection has the name that Menzil or RabbitMQ gives to those of a link.
fn is_name_of_link(name: &str) -> bool {
    name.starts_with("Shovel ") || name.starts_with("Federation link ")
}

/// Describes a consumer that gets no deliveries because memory is short.
fn describe_suspended(
    host: &Host<'_>,
    consumer: &ConsumerView,
    progress: &ConsumerProgress,
) -> Option<Finding> {
    let connection = views::connection(host.node, consumer.channel.connection)?;
    let client = connection.client_name();
    let text = format!(
        "Consumer {} of queue {} on connection {} holds {}. Memory is near its watermark, so it \
         gets no more until it acknowledges them.",
        quoted(&consumer.tag),
        quoted(&consumer.queue),
        quoted(client.unwrap_or_else(|| connection.handle.peer.to_string())),
        format_count(progress.unsettled, "unacknowledged message"),
    );
    let view = host
        .shard
        .inspect(|shard| shard.view_queue(consumer.queue.as_bytes()))?;
    let fix = format!(
        "Make the application acknowledge its messages, and give it a low prefetch limit. {}",
        closing_advice(consumer, &view, &connection.name())
    );
    Some(Finding {
        connection: Some(connection.name()),
        ..Finding::for_queue(Kind::SuspendedConsumer, &consumer.queue, text, fix)
    })
}

/// Describes an MQTT client, or a client of `basic.get`, that gets nothing because memory is short.
fn describe_suspended_connection(host: &Host<'_>, id: ConnectionId, count: u64) -> Option<Finding> {
    let connection = views::connection(host.node, id)?;
    let client = connection.client_name();
    let text = format!(
        "Connection {} holds {}. Memory is near its watermark, so it gets no more until it \
         acknowledges them.",
        quoted(client.unwrap_or_else(|| connection.handle.peer.to_string())),
        format_count(count, "unacknowledged message"),
    );
    let fix = "Make the application acknowledge its messages.".to_owned();
    let is_mqtt = connection.protocol().contains("MQTT");
    Some(Finding {
        client_id: is_mqtt.then(|| connection.client_name()).flatten(),
        connection: Some(connection.name()),
        ..Finding::new(Kind::SuspendedConsumer, &connection.name(), text, fix)
    })
}

/// Returns advice on closing the consumer's connection, including the messages that this loses.
fn closing_advice(consumer: &ConsumerView, queue: &QueueView, connection: &str) -> String {
    if queue.definition.exclusive || queue.definition.auto_delete {
        let (kind, event) = if queue.definition.exclusive {
            ("exclusive", "its connection closes")
        } else {
            ("auto-delete", "its last consumer ends")
        };
        return format!(
            "The queue is {kind}, so it is deleted with its {} when {event}, as in a restart of \
             the application.",
            format_count(queue.ready + queue.unsettled, "message")
        );
    }
    let consequence = if queue.stream.is_some() {
        "The stream keeps its messages, and the consumer can read them again"
    } else if consumer.no_ack {
        "The messages that it was sent are then lost, because it uses automatic acknowledgement"
    } else if queue.dead_letter_route().is_some() {
        "That requeues its messages, and dead-letters those that reach a delivery limit"
    } else {
        "That requeues its messages, and drops those that reach a delivery limit"
    };
    format!(
        "To release the queue, close the connection: `menzil ctl close_connection {} stuck`. \
         {consequence}. Exclusive and auto-delete queues that only this connection uses are deleted with \
         their messages.",
        shell_quote(connection)
    )
}
