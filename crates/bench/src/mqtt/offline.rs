//! The offline scenarios: messages are published to disconnected persistent sessions, which then
//! reconnect and receive them.

use super::engine::MqttEngine;
use super::flow::{self, Payload};
use super::link::Link;
use super::names::Names;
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
    let granted = create_sessions(options, &names)?;
    let rows = run(options, &names, granted);
    if !options.keep {
        delete_sessions(options, &names)?;
    }
    rows
}

/// Creates persistent sessions, subscribes them and disconnects. Returns the lowest granted QoS.
pub(super) fn create_sessions(options: &Options, names: &Names) -> Result<u8, BenchError> {
    let mut granted = options.subscribe_qos;
    for number in 0..options.subscriber_count {
        let (mut link, _) = Link::open(options, &names.client_id('d', number), Session::Durable)?;
        let filters = flow::subscriber_filters(options, names, number);
        granted = granted.min(link.subscribe(&filters, options.subscribe_qos)?);
        link.close();
    }
    Ok(granted)
}

/// Deletes the sessions by connecting each client with a clean session.
pub(super) fn delete_sessions(options: &Options, names: &Names) -> Result<(), BenchError> {
    for number in 0..options.subscriber_count {
        let (link, _) = Link::open(options, &names.client_id('d', number), Session::Clean)?;
        link.close();
    }
    Ok(())
}

fn run(options: &Options, names: &Names, granted: u8) -> Result<Vec<Row>, BenchError> {
    let (links, window) = flow::connect_publishers(options, names, Payload::Message)?;
    // No deliveries are expected yet, so the backlog limit of 1 has no effect.
    let mut engine = MqttEngine::new(links, 0, 1)?;
    let mut progress = Progress::new("store", options.common.quiet);
    let stored = flow::measure_phase(&mut engine, options, CountedStage::Settled, &mut progress)?;
    engine.wait_for_outstanding(flow::IDLE_TIMEOUT, &mut progress)?;
    let setup = flow::describe_load(options, window, Some(granted));

    // A refused message is in no session, but an unacknowledged one may be.
    let accepted = engine.stats.published - engine.stats.nacked;
    let stored = Row {
        load_description: setup.clone(),
        scenario: format!("{}: store", options.scenario.name),
        lost: engine.lost_count(),
        items_kept: Some(accepted * options.deliveries_per_publish()),
        ..stored
    };
    engine.close();
    let drained = Row {
        load_description: setup,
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
        let id = names.client_id('d', number);
        let (mut link, connack) = Link::open(options, &id, Session::Durable)?;
        if !connack.session_present {
            return Err(BenchError::Malformed("a CONNACK without Session Present"));
        }
        link.role = flow::subscriber_role(options);
        links.push(link);
    }

    let mut engine = MqttEngine::new(links, 1, options.backlog_max)?;
    engine.drain(deliveries, IDLE_TIMEOUT, &mut progress)?;
    let reading = meter.stop()?;
    let row = Row {
        unit: "messages",
        completed: engine.stats.delivered,
        counts: engine.stats.counts(),
        lost: engine.lost_count(),
        latency: Latency::from_histogram(&engine.stats.latency),
        ..reading.row(format!("{}: drain", options.scenario.name))
    };

    // This gives the broker time to read the last acknowledgements.
    engine.run(
        StopCondition::Elapsed(Duration::from_millis(100)),
        &mut progress,
    )?;
    let surplus = engine.extra_deliveries();
    engine.close();
    if surplus > 0 {
        return Err(BenchError::Misordered(surplus));
    }
    Ok(row)
}
