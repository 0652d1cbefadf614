//! The churn scenarios: they repeatedly create and remove a connection, channel, queue or binding,
//! and wait for each reply.

use crate::BenchError;
use crate::connection::Connection;
use crate::histogram::Histogram;
use crate::meter::Meter;
use crate::numbers::to_nanos;
use crate::options::{ExchangeKind, Options};
use crate::progress::Progress;
use crate::report::{Latency, Row};
use crate::scenario::ChurnResource;
use crate::topology::Topology;
use crate::wire::{self, id};
use std::time::Instant;

/// Runs the scenario. A creation and its removal count as one operation.
pub(crate) fn measure(options: &Options, resource: ChurnResource) -> Result<Vec<Row>, BenchError> {
    let topology = Topology::from_options(options);
    if resource == ChurnResource::Bindings {
        topology.declare(options)?;
    }
    let row = run(options, &topology, resource);
    let deleted = match resource {
        ChurnResource::Bindings | ChurnResource::Queues => topology.delete(options),
        ChurnResource::Connections | ChurnResource::Channels => Ok(()),
    };
    let row = row?;
    deleted?;
    Ok(vec![row])
}

fn run(options: &Options, topology: &Topology, resource: ChurnResource) -> Result<Row, BenchError> {
    let mut connection = Connection::open(&options.target)?;
    let mut histogram = Histogram::new();
    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    let mut done = 0;
    let meter = Meter::start(options)?;
    let start = Instant::now();
    let is_finished = |done| match options.common.message_count {
        Some(total) => done >= total,
        None => start.elapsed() >= options.common.measured,
    };
    while !is_finished(done) {
        let operation_start = Instant::now();
        match resource {
            ChurnResource::Connections => Connection::open(&options.target)?.close(&[]),
            ChurnResource::Channels => {
                // Channel 1 is already open, so channel 2 is used.
                connection.open_channel(2)?;
                connection.close_channel(2)?;
            }
            ChurnResource::Queues => declare_and_delete_queue(&mut connection, topology)?,
            ChurnResource::Bindings => {
                topology.bind_non_matching(&mut connection, done..done + 1)?;
                topology.unbind_non_matching(&mut connection, done)?;
            }
        }
        histogram.record(to_nanos(operation_start.elapsed()), 1);
        done += 1;
        progress.show_count(done, options.common.message_count, resource.name());
    }

    let measurement = meter.stop()?;
    progress.end();
    connection.close(&[]);
    let exchange = match options.exchange {
        ExchangeKind::Default => String::new(),
        kind @ (ExchangeKind::Direct
        | ExchangeKind::Fanout
        | ExchangeKind::Topic
        | ExchangeKind::Headers) => format!("{} exchange", kind.name()),
    };

    Ok(Row {
        load_description: exchange,
        unit: resource.name(),
        completed: done,
        latency: Latency::from_histogram(&histogram),
        ..measurement.row(options.scenario.name.to_owned())
    })
}

fn declare_and_delete_queue(
    connection: &mut Connection,
    topology: &Topology,
) -> Result<(), BenchError> {
    let name = topology.queue(0);
    connection.call(id::QUEUE_DECLARE, id::QUEUE_DECLARE_OK, |out| {
        topology.put_declare(out, &name);
    })?;
    connection.call(id::QUEUE_DELETE, id::QUEUE_DELETE_OK, |out| {
        out.extend_from_slice(wire::RESERVED);
        wire::put_short_string(out, &name);
        out.push(wire::NO_FLAGS);
    })?;
    Ok(())
}
