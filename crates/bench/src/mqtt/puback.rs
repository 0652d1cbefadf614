//! The scenario `puback`: it measures the latency of single publishes, first without a subscriber
//! and then with an offline session that stores them.

use super::engine::MqttEngine;
use super::flow::{self, Payload};
use super::names::Names;
use super::offline;
use super::options::Options;
use crate::BenchError;
use crate::engine::{Counts, Engine, StopCondition};
use crate::meter::Meter;
use crate::progress::Progress;
use crate::report::{Latency, Row};

/// Returns a row without the session, and one with it.
pub(super) fn measure(options: &Options) -> Result<Vec<Row>, BenchError> {
    let options = Options {
        window: 1,
        subscriber_count: 1,
        ..options.clone()
    };
    let names = Names::new(options.name.as_deref());
    let without_session = run(&options, &names, "no session")?;
    offline::create_sessions(&options, &names)?;
    let with_session = run(&options, &names, "offline session");
    offline::delete_sessions(&options, &names)?;
    Ok(vec![without_session, with_session?])
}

fn run(options: &Options, names: &Names, label: &str) -> Result<Row, BenchError> {
    let messages = options.common.message_count.unwrap_or(1);
    let (links, _) = flow::connect_publishers(options, names, Payload::Message)?;
    let mut engine = MqttEngine::for_publishers(links)?;
    let mut progress = Progress::new(label, options.common.quiet);
    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let target = Counts {
        published: messages,
        confirmed: messages,
        ..Counts::default()
    };
    engine.run(StopCondition::CountsReached(target), &mut progress)?;
    let measurement = meter.stop()?;
    let row = Row {
        load_description: format!(
            "{} · QoS {} · {} B · {label}",
            flow::version_name(options),
            options.publish_qos,
            options.payload_bytes
        ),
        unit: "messages",
        completed: engine.stats.confirmed,
        counts: engine.stats.counts(),
        lost: engine.lost_count(),
        latency: Latency::from_histogram(&engine.stats.latency),
        ..measurement.row(options.scenario.name.to_owned())
    };
    engine.close();
    Ok(row)
}
