//! The scenarios that measure the memory of idle connections, queues and bindings.

use crate::BenchError;
use crate::connection::Connection;
use crate::meter::Meter;
use crate::options::Options;
use crate::progress::Progress;
use crate::report::Row;
use crate::scenario::DeclaredResource;
use crate::topology::Topology;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::time::Duration;

/// The time that the broker gets to finish its pending work before its memory is read.
const IDLE_DELAY: Duration = Duration::from_secs(1);

/// Opens connections with one channel each, one after the other, and keeps them until the end.
pub(crate) fn measure_connections(options: &Options) -> Result<Vec<Row>, BenchError> {
    let total = options.connection_count.unwrap_or(1);
    raise_open_file_limit(total)?;
    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    let mut connections = Vec::new();
    let meter = Meter::start(options)?;
    for done in 0..total {
        connections.push(Connection::open(&options.target)?);
        progress.show_count(done + 1, Some(total), "connections");
    }

    let measurement = meter.stop()?.with_idle_memory(IDLE_DELAY)?;
    progress.end();
    // The measurement is valid only if the broker has kept all connections.
    connections.iter().try_for_each(Connection::check_open)?;
    Ok(vec![Row {
        load_description: "a channel each".to_owned(),
        unit: "connections",
        completed: total,
        items_kept: Some(total),
        ..measurement.row(options.scenario.name.to_owned())
    }])
}

/// Declares the topology with pipelined requests, and deletes it again unless `--keep` is set.
pub(crate) fn measure_declarations(
    options: &Options,
    counted: DeclaredResource,
) -> Result<Vec<Row>, BenchError> {
    let topology = Topology::from_options(options);
    let mut connection = Connection::open(&options.target)?;
    let meter = Meter::start(options)?;
    let declared = topology.declare_on(&mut connection);
    let measurement = meter.stop()?.with_idle_memory(IDLE_DELAY)?;
    drop(connection);
    let deleted = if options.keep && declared.is_ok() {
        Ok(())
    } else {
        topology.delete(options)
    };
    declared?;
    deleted?;
    let (unit, done) = match counted {
        DeclaredResource::Queues => ("queues", options.queue_count),
        DeclaredResource::Bindings => ("bindings", options.binding_count),
    };
    Ok(vec![Row {
        load_description: format!("durable, {} exchange", options.exchange.name()),
        unit,
        completed: done,
        items_kept: Some(done),
        ..measurement.row(options.scenario.name.to_owned())
    }])
}

/// Raises this process's limit of open files for `count` connections, or fails if it cannot.
pub(crate) fn raise_open_file_limit(count: u64) -> Result<(), BenchError> {
    // Leave a margin for the other files of the process.
    let wanted = count + 64;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    let raised = limit.maximum.map_or(wanted, |maximum| wanted.min(maximum));
    if raised < wanted {
        return Err(BenchError::Usage(format!(
            "{count} connections need {wanted} open files, but the limit is {raised}; \
             lower --connections or raise the limit (ulimit -Hn)"
        )));
    }
    Ok(setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(raised),
            maximum: limit.maximum,
        },
    )?)
}
