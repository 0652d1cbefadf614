//! The scenarios that store retained messages, measure the broker's memory, and can read them back
//! with a wildcard subscription.

use super::engine::MqttEngine;
use super::flow::{self, Payload};
use super::link::Link;
use super::names::{ClientKind, Names};
use super::options::Options;
use super::scenario::AfterStore;
use super::wire::Session;
use crate::BenchError;
use crate::engine::{Counts, Engine, StopCondition};
use crate::meter::Meter;
use crate::numbers::to_u64;
use crate::progress::Progress;
use crate::report::{Latency, Row};
use std::time::Duration;

/// The time that the broker gets to finish its pending work before its memory is read.
const IDLE_DELAY: Duration = Duration::from_millis(500);
/// Missing messages count as lost when the subscriber receives nothing for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a row for storing the messages, and one for reading them if the scenario does so.
pub(super) fn measure(options: &Options, after_store: AfterStore) -> Result<Vec<Row>, BenchError> {
    let names = Names::new(options.name.as_deref());
    let mut rows = vec![publish(options, &names, Payload::Retained)?];
    if after_store == AfterStore::Read {
        rows.push(read(options, &names)?);
    }
    if !options.keep {
        publish(options, &names, Payload::Clear)?;
    }
    Ok(rows)
}

fn publish(options: &Options, names: &Names, payload: Payload) -> Result<Row, BenchError> {
    let total = options.retained_count;
    let (links, window) = flow::connect_publishers(options, names, payload)?;
    let mut engine = MqttEngine::for_publishers(links)?;
    let label = if payload == Payload::Clear {
        "clear"
    } else {
        "set"
    };

    let mut progress = Progress::new(label, options.common.quiet);
    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let target = Counts {
        published: total,
        confirmed: if options.publish_qos > 0 { total } else { 0 },
        ..Counts::default()
    };
    engine.run(StopCondition::CountsReached(target), &mut progress)?;
    engine.wait_for_outstanding(flow::IDLE_TIMEOUT, &mut progress)?;
    let counts = engine.stats.counts();
    let latency = Latency::from_histogram(&engine.stats.latency);
    let lost = engine.lost_count();
    let measurement = meter.stop()?;
    engine.close();

    Ok(Row {
        load_description: describe_load(options, window),
        unit: "topics",
        completed: counts.published - counts.nacked,
        counts,
        latency,
        lost,
        items_kept: Some(total),
        body_bytes: Some(total * to_u64(options.payload_bytes)),
        ..measurement
            .with_idle_memory(IDLE_DELAY)?
            .row(format!("{}: set", options.scenario.name))
    })
}

fn read(options: &Options, names: &Names) -> Result<Row, BenchError> {
    let (mut link, _) = Link::open(
        options,
        &names.client_id(ClientKind::Subscriber, 0),
        Session::Clean,
    )?;
    let mut progress = Progress::new("read", options.common.quiet);
    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    link.role = flow::subscriber_role(options);
    // The SUBACK is not awaited, because retained messages may arrive before it.
    link.queue_subscribe(&names.all_topics_filter(), options.subscribe_qos);
    let deliveries_per_publish = 1;
    let unused_backlog_max = 1;
    let mut engine = MqttEngine::new(vec![link], deliveries_per_publish, unused_backlog_max)?;
    engine.drain(options.retained_count, IDLE_TIMEOUT, &mut progress)?;
    let measurement = meter.stop()?;
    let row = Row {
        load_description: format!(
            "{}, by QoS {}",
            describe_load(options, None),
            options.subscribe_qos
        ),
        unit: "messages",
        completed: engine.stats.delivered,
        counts: engine.stats.counts(),
        lost: engine.lost_count(),
        ..measurement.row(format!("{}: read", options.scenario.name))
    };
    engine.close();
    Ok(row)
}

fn describe_load(options: &Options, window: Option<u16>) -> String {
    let mut parts = vec![
        flow::version_name(options).to_owned(),
        format!("QoS {}", options.publish_qos),
        format!("{} B", options.payload_bytes),
    ];
    parts.extend(window.map(|window| format!("window {window}")));
    parts.join(" · ")
}
