//! The offline scenarios: messages are published to disconnected persistent sessions, which then
//! reconnect and receive them.

use super::engine::MqttEngine;
use super::flow::{self, Payload};
use super::link::Link;
use super::names::{ClientKind, Names};
use super::options::Options;
use super::wire::Session;
use crate::BenchError;
use crate::engine::{CountedStage, Engine, StopCondition};
use crate::meter::Meter;
use crate::progress::Progress;
use crate::report::{Latency, Row};
use std::time::Duration;

/// Missing messages count as lost when the resumed sessions receive nothing for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a row for storing the messages, and one for delivering them.
pub(super) fn measure(options: &Options) -> Result<Vec<Row>, BenchError> {
    let names = Names::new(options.name.as_deref());
    let granted_qos = create_sessions(options, &names)?;
    let rows = run(options, &names, granted_qos);
    if !options.keep {
        delete_sessions(options, &names)?;
    }
    rows
}

/// Creates persistent sessions, subscribes them and disconnects. Returns the lowest granted QoS.
pub(super) fn create_sessions(options: &Options, names: &Names) -> Result<u8, BenchError> {
    let mut granted_qos = options.subscribe_qos;
    for number in 0..options.subscriber_count {
        let (mut link, _) = Link::open(
            options,
            &names.client_id(ClientKind::Persistent, number),
            Session::Durable,
        )?;
        let filters = flow::subscriber_filters(options, names, number);
        granted_qos = granted_qos.min(link.subscribe(&filters, options.subscribe_qos)?);
        link.close();
    }
    Ok(granted_qos)
}

/// Deletes the sessions by connecting each client with a clean session.
pub(super) fn delete_sessions(options: &Options, names: &Names) -> Result<(), BenchError> {
    for number in 0..options.subscriber_count {
        let (link, _) = Link::open(
            options,
            &names.client_id(ClientKind::Persistent, number),
            Session::Clean,
        )?;
        link.close();
    }
    Ok(())
}

fn run(options: &Options, names: &Names, granted_qos: u8) -> Result<Vec<Row>, BenchError> {
    let (links, window) = flow::connect_publishers(options, names, Payload::Message)?;
    let mut engine = MqttEngine::for_publishers(links)?;
    let mut progress = Progress::new("store", options.common.quiet);
    let stored = flow::measure_phase(&mut engine, options, CountedStage::Settled, &mut progress)?;
    engine.wait_for_outstanding(flow::IDLE_TIMEOUT, &mut progress)?;
    let description = flow::describe_load(options, window, Some(granted_qos));

    // Only refused messages are certain not to be stored, so all others are expected later.
    let accepted = engine.stats.published - engine.stats.nacked;
    let stored = Row {
        load_description: description.clone(),
        scenario: format!("{}: store", options.scenario.name),
        lost: engine.lost_count(),
        items_kept: Some(accepted * options.deliveries_per_publish()),
        ..stored
    };
    engine.close();
    let drained = Row {
        load_description: description,
        ..drain(options, names, accepted)?
    };
    Ok(vec![stored, drained])
}

/// Resumes the sessions, and measures the delivery of their messages.
fn drain(options: &Options, names: &Names, accepted: u64) -> Result<Row, BenchError> {
    let deliveries = accepted * options.deliveries_per_publish();
    let mut progress = Progress::new("drain", options.common.quiet);
    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let mut links = Vec::new();
    for number in 0..options.subscriber_count {
        let id = names.client_id(ClientKind::Persistent, number);
        let (mut link, connack) = Link::open(options, &id, Session::Durable)?;
        if !connack.session_present {
            return Err(BenchError::Malformed("a CONNACK without Session Present"));
        }
        link.role = flow::subscriber_role(options);
        links.push(link);
    }

    // This engine publishes nothing. `deliveries_per_publish` is 1 because an engine with the value
    // 0 does not report missing or duplicate deliveries.
    let mut engine = MqttEngine::new(links, 1, options.backlog_max)?;
    engine.drain(deliveries, IDLE_TIMEOUT, &mut progress)?;
    let measurement = meter.stop()?;
    let row = Row {
        unit: "messages",
        completed: engine.stats.delivered,
        counts: engine.stats.counts(),
        lost: engine.lost_count(),
        latency: Latency::from_histogram(&engine.stats.latency),
        ..measurement.row(format!("{}: drain", options.scenario.name))
    };

    // This gives the broker time to read the last acknowledgements.
    engine.run(
        StopCondition::Elapsed(Duration::from_millis(100)),
        &mut progress,
    )?;
    let duplicates = engine.extra_deliveries();
    engine.close();
    if duplicates > 0 {
        return Err(BenchError::Misordered(duplicates));
    }
    Ok(row)
}
