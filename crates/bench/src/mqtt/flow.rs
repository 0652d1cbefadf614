//! The MQTT flow scenarios, in which publishers and subscribers run for a set time or number of
//! messages.

use super::engine::MqttEngine;
use super::link::{Link, Role};
use super::names::{ClientKind, Names};
use super::options::Options;
use super::publisher::{Limits, Publisher, TopicCycle};
use super::subscriber::Subscriber;
use super::wire::{Connack, Publish, Session, Version};
use crate::BenchError;
use crate::engine::{CountedStage, Counts, Engine, StopCondition};
use crate::flow::even_share;
use crate::numbers::to_usize;
use crate::progress::Progress;
use crate::report::Row;
use std::time::Duration;

/// At the end of a run, missing messages count as lost after this time without progress.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn measure(options: &Options) -> Result<Vec<Row>, BenchError> {
    let names = Names::new(options.name.as_deref());
    // Subscribers connect first, so that the broker knows them before the first message.
    let (mut links, granted_qos) = connect_subscribers(options, &names)?;
    let (publishers, window) = connect_publishers(options, &names, Payload::Message)?;
    links.extend(publishers);
    let deliveries = options.deliveries_per_publish();
    let mut engine = MqttEngine::new(links, deliveries, options.backlog_max)?;

    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    if options.common.message_count.is_none() {
        engine.run(StopCondition::Elapsed(options.common.warmup), &mut progress)?;
    }
    // Every delivery counts as one operation, even if a message has several subscribers.
    let deliveries_per_operation = deliveries.min(1);
    let counted_stage = CountedStage::last_stage(deliveries_per_operation, options.publish_qos > 0);
    let row = measure_phase(&mut engine, options, counted_stage, &mut progress)?;
    engine.wait_for_outstanding(IDLE_TIMEOUT, &mut progress)?;
    let row = Row {
        load_description: describe_load(options, window, granted_qos),
        lost: engine.lost_count(),
        ..row
    };

    let duplicates = engine.extra_deliveries();
    engine.close();
    if duplicates > 0 {
        return Err(BenchError::Misordered(duplicates));
    }
    Ok(vec![row])
}

/// Measures for `--seconds`, or until all of `--messages` are complete.
pub(super) fn measure_phase(
    engine: &mut MqttEngine,
    options: &Options,
    counted_stage: CountedStage,
    progress: &mut Progress,
) -> Result<Row, BenchError> {
    let run = |engine: &mut MqttEngine| {
        let Some(published) = options.common.message_count else {
            return engine.run(StopCondition::Elapsed(options.common.measured), progress);
        };
        let target = Counts {
            published,
            ..Counts::default()
        };
        engine.run(StopCondition::CountsReached(target), progress)?;
        engine.wait_for_outstanding(IDLE_TIMEOUT, progress)
    };
    let mut row = engine.measure(&options.common, counted_stage, options.payload_bytes, run)?;
    options.scenario.name.clone_into(&mut row.scenario);
    Ok(row)
}

/// Describes the load for the report. `window` is the limit on unacknowledged publishes, and
/// `granted_qos` is the lowest QoS that the broker granted.
pub(super) fn describe_load(
    options: &Options,
    window: Option<u16>,
    granted_qos: Option<u8>,
) -> String {
    let mut parts = vec![version_name(options).to_owned()];
    parts.push(match granted_qos {
        Some(granted_qos) if granted_qos < options.subscribe_qos => {
            format!("QoS {} → {granted_qos} (granted)", options.publish_qos)
        }
        Some(granted_qos) if granted_qos != options.publish_qos => {
            format!("QoS {} → {granted_qos}", options.publish_qos)
        }
        Some(_) | None => format!("QoS {}", options.publish_qos),
    });
    parts.push(format!("{} B", options.payload_bytes));
    let publishers = options.publisher_count;
    let subscribers = options.subscriber_count;
    parts.push(format!("{publishers}→{subscribers}"));
    if options.topic_count > 1 {
        let apart = if options.apart { " shared out" } else { "" };
        parts.push(format!("{} topics{apart}", options.topic_count));
    }
    if options.filter_count > 0 {
        parts.push(format!("{} filters more", options.filter_count));
    }

    match options.group_count {
        0 => {}
        1 => parts.push("one shared group".to_owned()),
        groups => parts.push(format!("{groups} shared groups")),
    }

    parts.extend(window.map(|window| format!("window {window}")));
    parts.extend(options.rate.map(|rate| format!("{rate}/s")));
    parts.join(" · ")
}

pub(super) fn version_name(options: &Options) -> &'static str {
    match options.version {
        Version::V311 => "3.1.1",
        Version::V5 => "5.0",
    }
}

/// Connects and subscribes the subscribers. Also returns the lowest granted QoS, or `None` if there
/// are no subscribers.
fn connect_subscribers(
    options: &Options,
    names: &Names,
) -> Result<(Vec<Link>, Option<u8>), BenchError> {
    let mut links = Vec::new();
    let mut granted_qos = None;
    for number in 0..options.subscriber_count {
        let (mut link, _) = Link::open(
            options,
            &names.client_id(ClientKind::Subscriber, number),
            Session::Clean,
        )?;
        let qos = link.subscribe(
            &subscriber_filters(options, names, number),
            options.subscribe_qos,
        )?;
        granted_qos = Some(granted_qos.map_or(qos, |lowest: u8| lowest.min(qos)));
        link.role = subscriber_role(options);
        links.push(link);
    }
    Ok((links, granted_qos))
}

pub(super) fn subscriber_role(options: &Options) -> Role {
    Role::Subscriber(Subscriber {
        version: options.version,
        has_timestamps: options.stamped,
    })
}

/// Returns a subscriber's topic filters: first those that match nothing, then those for its topics.
pub(super) fn subscriber_filters(options: &Options, names: &Names, number: u64) -> Vec<String> {
    let mut filters: Vec<String> = (0..options.filter_count)
        .map(|index| names.non_matching_filter(number * options.filter_count + index))
        .collect();
    // With `--apart`, the subscribers divide the topics among themselves.
    let matching = if options.apart {
        let step = to_usize(options.subscriber_count);
        let numbers = (number..options.topic_count).step_by(step);
        numbers.map(|topic| names.topic(topic)).collect()
    } else if options.topic_count > 1 {
        vec![names.all_topics_filter()]
    } else {
        vec![names.topic(0)]
    };
    filters.extend(
        matching
            .into_iter()
            .map(|filter| match options.group_count {
                0 => filter,
                groups => names.shared_filter(number % groups, &filter),
            }),
    );
    filters
}

/// What publishers send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Payload {
    Message,
    /// A retained message to each topic once.
    Retained,
    /// An empty retained message to each topic, which deletes the stored one.
    Clear,
}

/// Connects the publishers. For QoS 1 and 2, also returns the limit on unacknowledged publishes,
/// which is the lower of `--window` and the broker's Receive Maximum.
pub(super) fn connect_publishers(
    options: &Options,
    names: &Names,
    payload: Payload,
) -> Result<(Vec<Link>, Option<u16>), BenchError> {
    let mut links = Vec::new();
    let mut window = options.window;
    for number in 0..options.publisher_count {
        let (mut link, connack) = Link::open(
            options,
            &names.client_id(ClientKind::Publisher, number),
            Session::Clean,
        )?;
        check_limits(options, connack)?;
        window = window.min(connack.receive_max);
        link.role = Role::Publisher(Box::new(create_publisher(
            options, names, payload, number, window,
        )));
        links.push(link);
    }
    Ok((links, (options.publish_qos > 0).then_some(window)))
}

fn check_limits(options: &Options, connack: Connack) -> Result<(), BenchError> {
    if options.publish_qos > connack.qos_max {
        return Err(BenchError::Usage(format!(
            "the broker's maximum QoS is {}; use --pub-qos {0}",
            connack.qos_max
        )));
    }
    Ok(())
}

/// Creates publisher `number` with its share of the messages.
fn create_publisher(
    options: &Options,
    names: &Names,
    payload: Payload,
    number: u64,
    window: u16,
) -> Publisher {
    let retained = payload != Payload::Message;
    let topics = if retained {
        options.retained_count
    } else {
        options.topic_count
    };
    let total = if retained {
        Some(options.retained_count)
    } else {
        options.common.message_count
    };

    let publishers = options.publisher_count;
    let topic = names.topic(0);
    let message = Publish {
        version: options.version,
        topic: &topic,
        qos: options.publish_qos,
        retain: retained,
        payload_bytes: match payload {
            Payload::Clear => 0,
            Payload::Message | Payload::Retained => options.payload_bytes,
        },
    };

    // Publishers start at evenly spaced topics. For retained messages each starts where the
    // previous one ends, so that every topic is written exactly once.
    let cycle = TopicCycle {
        first: if retained {
            (0..number)
                .map(|earlier| even_share(topics, earlier, publishers))
                .sum()
        } else {
            number * topics / publishers
        },
        topics,
    };

    let limits = Limits {
        window,
        rate: options.rate.map(|rate| (rate, publishers)),
        messages: total.map(|total| even_share(total, number, publishers)),
    };
    Publisher::new(message, cycle, limits, options.stamped)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Options {
        Options::from_args(&crate::cli::split_arguments(line)).unwrap()
    }

    #[test]
    fn every_subscriber_has_the_filters_it_needs() {
        let names = Names::new(Some("x"));
        let filters_for = |line: &str, number| subscriber_filters(&parse(line), &names, number);
        assert_eq!(filters_for("", 0), ["bench/x/000/000/000"]);
        assert_eq!(filters_for("--topics 2", 0), ["bench/x/#"]);
        assert_eq!(
            filters_for("--topics 5 --subscribers 2 --apart", 1),
            ["bench/x/000/000/001", "bench/x/000/000/003"]
        );
        assert_eq!(
            filters_for("--subscribers 4 --shared 2", 3),
            ["$share/x1/bench/x/000/000/000"]
        );
        assert_eq!(filters_for("--filters 10", 0).len(), 11);
    }

    #[test]
    fn the_load_is_told_in_words() {
        assert_eq!(
            describe_load(&parse("--scenario qos2"), Some(20), Some(1)),
            "3.1.1 · QoS 2 → 1 (granted) · 100 B · 1→1 · window 20"
        );
        assert_eq!(
            describe_load(&parse("--scenario shared"), Some(20), Some(1)),
            "5.0 · QoS 1 · 100 B · 1→10 · one shared group · window 20"
        );
    }
}
