//! The backlog scenarios: they store messages, measure the broker's memory, and then drain, purge
//! or delete the queues.

use crate::BenchError;
use crate::connection::Connection;
use crate::engine::{AmqpEngine, CountedStage, Counts, StopCondition};
use crate::flow::{Participants, connect_links, describe_load, measure_phase, with_topology};
use crate::meter::Meter;
use crate::options::Options;
use crate::progress::Progress;
use crate::report::Row;
use crate::scenario::AfterStore;
use crate::topology::Topology;
use crate::wire::{self, id};
use std::time::Duration;

/// The time that the broker gets to finish its pending work before its memory is read.
const IDLE_DELAY: Duration = Duration::from_millis(500);

/// Returns a row for storing the backlog, and one for draining or purging it.
pub(crate) fn measure(options: &Options, after_store: AfterStore) -> Result<Vec<Row>, BenchError> {
    with_topology(options, |topology| run(options, topology, after_store))
}

fn run(
    options: &Options,
    topology: &Topology,
    after_store: AfterStore,
) -> Result<Vec<Row>, BenchError> {
    let mut rows = Vec::new();
    let mut queued = options.common.message_count.unwrap_or(0);
    if !options.existing {
        let stored = store(options, topology, queued)?;
        queued = stored.counts.confirmed;
        rows.push(stored);
    }
    match after_store {
        // `with_topology` deletes the queues.
        AfterStore::Delete => {}
        AfterStore::Drain => rows.push(drain(options, topology, queued)?),
        AfterStore::Purge => rows.push(purge(options, topology)?),
    }
    Ok(rows)
}

/// Publishes `messages` with confirms while no consumer is connected, and measures the broker's
/// memory growth.
fn store(options: &Options, topology: &Topology, messages: u64) -> Result<Row, BenchError> {
    let links = connect_links(options, topology, Participants::Publishers)?;
    let deliveries_per_publish = 0;
    let mut engine = AmqpEngine::new(links, deliveries_per_publish, options.backlog_max);
    let mut progress = Progress::new("store", options.common.quiet);
    let until = StopCondition::CountsReached(Counts {
        published: messages,
        confirmed: messages,
        ..Counts::default()
    });

    // `measure_phase` has its own meter for the rate. This second meter runs until the connections
    // are closed, so that their buffers do not count as memory of the backlog.
    let meter = Meter::start(options)?;
    let row = measure_phase(
        &mut engine,
        options,
        until,
        CountedStage::Settled,
        &mut progress,
    )?;
    engine.close();
    let usage = meter
        .stop()?
        .with_idle_memory(IDLE_DELAY)?
        .row(String::new());

    Ok(Row {
        scenario: format!("{}: store", options.scenario.name),
        items_kept: Some(row.completed),
        broker: usage.broker,
        data_dir_size: usage.data_dir_size,
        device_written_bytes: usage.device_written_bytes,
        ..row
    })
}

/// Consumes the `queued` messages from every queue that has a copy of them.
fn drain(options: &Options, topology: &Topology, queued: u64) -> Result<Row, BenchError> {
    let copies = if options.exchange.routes_to_all_queues() {
        topology.queue_count()
    } else {
        1
    };
    let links = connect_links(options, topology, Participants::Consumers)?;
    let mut engine = AmqpEngine::new(links, copies, options.backlog_max);
    let mut progress = Progress::new("drain", options.common.quiet);
    let until = StopCondition::CountsReached(Counts {
        delivered: queued * copies,
        ..Counts::default()
    });
    let counted_stage = CountedStage::Delivered(copies);
    let row = measure_phase(&mut engine, options, until, counted_stage, &mut progress)?;
    engine.close();
    Ok(row)
}

fn purge(options: &Options, topology: &Topology) -> Result<Row, BenchError> {
    let mut connection = Connection::open(&options.target)?;
    let mut purged = 0;
    let meter = Meter::start(options)?;
    for index in 0..topology.queue_count() {
        let reply = connection.call(id::QUEUE_PURGE, id::QUEUE_PURGE_OK, |out| {
            out.extend_from_slice(wire::RESERVED);
            wire::put_short_string(out, &topology.queue(index));
            out.push(wire::NO_FLAGS);
        })?;
        purged += u64::from(wire::FieldReader(&reply).u32().unwrap_or_default());
    }
    let measurement = meter.stop()?;
    connection.close(&[]);
    Ok(Row {
        load_description: describe_load(options),
        unit: "messages",
        completed: purged,
        ..measurement.row(options.scenario.name.to_owned())
    })
}
