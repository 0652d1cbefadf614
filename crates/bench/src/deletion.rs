//! The scenario `delete-exchange`: it deletes an exchange with many bindings while a publisher
//! waits for confirms.

use crate::BenchError;
use crate::connection::Connection;
use crate::engine::{AmqpEngine, CountedStage, Engine, StopCondition};
use crate::flow::{Participants, connect_links, describe_load, measure_phase};
use crate::options::{ExchangeKind, Options};
use crate::progress::Progress;
use crate::report::Row;
use crate::topology::Topology;
use std::time::{Duration, Instant};

/// Measures the confirm latency on an unrelated queue. Its maximum shows how long the deletion
/// blocked other clients.
pub(crate) fn measure(options: &Options) -> Result<Vec<Row>, BenchError> {
    let to_delete = Topology::from_options(options);
    to_delete.declare(options)?;
    let row = run_with_unrelated_queue(options, &to_delete);
    let deleted = to_delete.delete(options);
    let row = row?;
    deleted?;
    Ok(vec![row])
}

fn run_with_unrelated_queue(options: &Options, to_delete: &Topology) -> Result<Row, BenchError> {
    let publisher_options = Options {
        exchange: ExchangeKind::Default,
        delay: None,
        binding_count: options.queue_count,
        name: None,
        ..options.clone()
    };
    let publisher_topology = Topology::from_options(&publisher_options);
    publisher_topology.declare(&publisher_options)?;
    let row = run(options, &publisher_options, to_delete, &publisher_topology);
    publisher_topology.delete(&publisher_options)?;
    row
}

fn run(
    options: &Options,
    publisher_options: &Options,
    to_delete: &Topology,
    publisher_topology: &Topology,
) -> Result<Row, BenchError> {
    let links = connect_links(
        publisher_options,
        publisher_topology,
        Participants::Publishers,
    )?;
    let deliveries_per_publish = 0;
    let mut engine = AmqpEngine::new(links, deliveries_per_publish, publisher_options.backlog_max);

    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    let mut connection = Connection::open(&options.target)?;
    engine.run(
        StopCondition::Elapsed(publisher_options.common.warmup),
        &mut progress,
    )?;
    let until = StopCondition::Elapsed(publisher_options.common.measured);
    let (row, deletion_time) = std::thread::scope(|scope| {
        let deletion = scope.spawn(|| {
            // Start the deletion after a quarter of the measurement, so that the publisher is under
            // way.
            std::thread::sleep(publisher_options.common.measured / 4);
            let start = Instant::now();
            to_delete.delete_exchange(&mut connection)?;
            Ok::<Duration, BenchError>(start.elapsed())
        });
        let row = measure_phase(
            &mut engine,
            publisher_options,
            until,
            CountedStage::Settled,
            &mut progress,
        );
        (row, deletion.join())
    });

    let deletion_time =
        deletion_time.map_err(|_| BenchError::Malformed("the deletion was cut short"))??;
    let row = row?;
    engine.close();
    connection.close(&[]);

    Ok(Row {
        load_description: format!(
            "{} · {} bindings deleted in {} ms",
            describe_load(publisher_options),
            options.binding_count,
            deletion_time.as_millis()
        ),
        ..row
    })
}
