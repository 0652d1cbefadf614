//! The MQTT scenarios with many clients: idle connections, offline sessions and a reconnection
//! storm.
//!
//! A letter in each client identifier tells the kind of client: `i` for idle, `d` for a durable
//! session, and `c` for the initial check.

use super::connector::{self, Outcome, Plan};
use super::flow;
use super::link::Link;
use super::names::Names;
use super::options::Options;
use super::wire::Session;
use crate::BenchError;
use crate::idle::raise_open_file_limit;
use crate::meter::Meter;
use crate::progress::Progress;
use crate::report::{Latency, Row};
use std::io::ErrorKind;
use std::net::TcpStream;
use std::time::Duration;

/// The time that the broker gets to finish its pending work before its memory is read.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Opens connections and keeps them until the end.
pub(super) fn measure_connections(options: &Options) -> Result<Vec<Row>, BenchError> {
    let names = Names::new(options.name.as_deref());
    let total = options.connection_count;
    raise_open_file_limit(total)?;
    probe(options, &names)?;
    let mut progress = Progress::new(options.scenario.name, options.common.quiet);

    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let plan = Plan {
        clients: total,
        client_id: &|number| names.client_id('i', number),
        session: Session::Clean,
        filters: &|number| {
            let first = number * options.filter_count;
            let numbers = first..first + options.filter_count;
            numbers.map(|topic| names.topic(topic)).collect()
        },
        stays_connected: true,
        expects_session: false,
    };

    let outcome = connector::run(options, plan, &mut progress)?;
    let reading = meter.stop()?.with_idle_memory(SETTLE_TIME)?;
    // Connections that the broker has closed meanwhile count as lost.
    let ended = outcome
        .open_connections
        .iter()
        .filter(|stream| has_ended(stream));
    let ended = crate::numbers::to_u64(ended.count());
    Ok(vec![Row {
        items_kept: Some(outcome.done),
        lost: Some(outcome.refused + ended),
        ..row(
            options,
            &outcome,
            "connections",
            reading.row(options.scenario.name.to_owned()),
        )
    }])
}

/// Creates persistent sessions that subscribe and disconnect.
pub(super) fn measure_sessions(options: &Options) -> Result<Vec<Row>, BenchError> {
    let names = Names::new(options.name.as_deref());
    // These clients disconnect at once, so a fixed limit of open files is enough.
    raise_open_file_limit(1000)?;
    probe(options, &names)?;
    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let outcome = create_sessions(options, &names, options.session_count, false, &mut progress)?;
    let reading = meter.stop()?.with_idle_memory(SETTLE_TIME)?;
    let row = Row {
        items_kept: Some(outcome.done),
        lost: Some(outcome.refused),
        ..row(
            options,
            &outcome,
            "sessions",
            reading.row(options.scenario.name.to_owned()),
        )
    };
    if !options.keep {
        delete_sessions(options, &names, options.session_count, &mut progress)?;
    }
    Ok(vec![row])
}

/// Drops the connections of all clients, and measures how they resume their sessions.
pub(super) fn measure_reconnects(options: &Options) -> Result<Vec<Row>, BenchError> {
    let names = Names::new(options.name.as_deref());
    let total = options.connection_count;
    raise_open_file_limit(total)?;
    probe(options, &names)?;
    let mut progress = Progress::new("connect", options.common.quiet);
    let unpaced = Options {
        ramp: None,
        ..options.clone()
    };

    let before = create_sessions(&unpaced, &names, total, true, &mut progress)?;
    if before.refused > 0 {
        return Err(BenchError::Usage(format!(
            "{} of {total} clients were refused before the storm; check the broker's \
             connection limit",
            before.refused
        )));
    }

    // Close all sockets without a DISCONNECT, as in a network failure.
    drop(before.open_connections);
    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let plan = Plan {
        clients: total,
        client_id: &|number| names.client_id('d', number),
        session: Session::Durable,
        filters: &|_| Vec::new(),
        stays_connected: true,
        expects_session: true,
    };

    let outcome = connector::run(options, plan, &mut progress)?;
    let reading = meter.stop()?;
    let row = Row {
        lost: Some(outcome.refused),
        ..row(
            options,
            &outcome,
            "connections",
            reading.row(options.scenario.name.to_owned()),
        )
    };
    drop(outcome.open_connections);
    if !options.keep {
        delete_sessions(options, &names, total, &mut progress)?;
    }
    Ok(vec![row])
}

/// Checks that the broker accepts one client. Otherwise a wrong address or password would show only
/// as refused clients.
fn probe(options: &Options, names: &Names) -> Result<(), BenchError> {
    let (link, _) = Link::open(options, &names.client_id('c', 0), Session::Clean)?;
    link.close();
    Ok(())
}

/// Creates a persistent session with subscriptions for each client.
fn create_sessions(
    options: &Options,
    names: &Names,
    clients: u64,
    stays_connected: bool,
    progress: &mut Progress,
) -> Result<Outcome, BenchError> {
    let filters = |number| {
        let mut filters: Vec<String> = (0..options.filter_count)
            .map(|index| names.non_matching_filter(number * options.filter_count + index))
            .collect();
        filters.push(names.topic(number));
        filters
    };
    let plan = Plan {
        clients,
        client_id: &|number| names.client_id('d', number),
        session: Session::Durable,
        filters: &filters,
        stays_connected,
        expects_session: false,
    };
    connector::run(options, plan, progress)
}

/// Deletes the sessions by connecting each client with a clean session.
fn delete_sessions(
    options: &Options,
    names: &Names,
    clients: u64,
    progress: &mut Progress,
) -> Result<(), BenchError> {
    let unpaced = Options {
        ramp: None,
        ..options.clone()
    };
    let plan = Plan {
        clients,
        client_id: &|number| names.client_id('d', number),
        session: Session::Clean,
        filters: &|_| Vec::new(),
        stays_connected: false,
        expects_session: false,
    };
    connector::run(&unpaced, plan, progress).map(drop)
}

/// Completes a row of the report with the outcome of the connections.
fn row(options: &Options, outcome: &Outcome, unit: &'static str, row: Row) -> Row {
    let mut parts = vec![flow::version_name(options).to_owned()];
    match options.filter_count {
        0 => {}
        1 => parts.push("1 filter".to_owned()),
        filters => parts.push(format!("{filters} filters")),
    }
    parts.extend(options.ramp.map(|ramp| format!("{ramp}/s")));
    parts.extend(
        outcome
            .last_refusal_code
            .map(|code| format!("refused with code 0x{code:02X}")),
    );
    Row {
        load_description: parts.join(" · "),
        unit,
        completed: outcome.done,
        latency: Latency::from_histogram(&outcome.latency),
        ..row
    }
}

fn has_ended(stream: &TcpStream) -> bool {
    match stream.peek(&mut [0]) {
        Ok(0) => true,
        Ok(_) => false,
        Err(error) => error.kind() != ErrorKind::WouldBlock,
    }
}
