//! The MQTT scenarios with many clients: idle connections, offline sessions and a reconnection
//! storm, in which all clients lose their connections together and then reconnect.

use super::connector::{self, Outcome, Plan};
use super::flow;
use super::link::Link;
use super::names::{ClientKind, Names};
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
const IDLE_DELAY: Duration = Duration::from_secs(1);

/// What a client does once it has created its session.
#[derive(Clone, Copy)]
enum AfterSubscribe {
    StayConnected,
    Disconnect,
}

/// Opens connections and keeps them until the end.
pub(super) fn measure_connections(options: &Options) -> Result<Vec<Row>, BenchError> {
    let names = Names::new(options.name.as_deref());
    let total = options.connection_count;
    raise_open_file_limit(total)?;
    check_login(options, &names)?;
    let mut progress = Progress::new(options.scenario.name, options.common.quiet);

    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let plan = Plan {
        clients: total,
        client_id: &|number| names.client_id(ClientKind::Idle, number),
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
    let measurement = meter.stop()?.with_idle_memory(IDLE_DELAY)?;
    // Connections that the broker has closed meanwhile count as lost.
    let closed = outcome
        .open_connections
        .iter()
        .filter(|stream| is_closed(stream));
    let closed = crate::numbers::to_u64(closed.count());
    Ok(vec![Row {
        items_kept: Some(outcome.done),
        lost: Some(outcome.refused + closed),
        ..complete_row(
            options,
            &outcome,
            "connections",
            measurement.row(options.scenario.name.to_owned()),
        )
    }])
}

/// Creates persistent sessions that subscribe and disconnect.
pub(super) fn measure_sessions(options: &Options) -> Result<Vec<Row>, BenchError> {
    let names = Names::new(options.name.as_deref());
    // These clients disconnect at once, so a fixed limit of open files is enough.
    raise_open_file_limit(1000)?;
    check_login(options, &names)?;
    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let outcome = create_sessions(
        options,
        &names,
        options.session_count,
        AfterSubscribe::Disconnect,
        &mut progress,
    )?;
    let measurement = meter.stop()?.with_idle_memory(IDLE_DELAY)?;
    let row = Row {
        items_kept: Some(outcome.done),
        lost: Some(outcome.refused),
        ..complete_row(
            options,
            &outcome,
            "sessions",
            measurement.row(options.scenario.name.to_owned()),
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
    check_login(options, &names)?;
    connect_and_drop_clients(options, &names)?;

    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    let meter = Meter::start_for_broker(options.common.pid, options.common.data_dir.as_deref())?;
    let plan = Plan {
        clients: total,
        client_id: &|number| names.client_id(ClientKind::Persistent, number),
        session: Session::Durable,
        filters: &|_| Vec::new(),
        stays_connected: true,
        expects_session: true,
    };

    let outcome = connector::run(options, plan, &mut progress)?;
    let measurement = meter.stop()?;
    let row = Row {
        lost: Some(outcome.refused),
        ..complete_row(
            options,
            &outcome,
            "connections",
            measurement.row(options.scenario.name.to_owned()),
        )
    };
    drop(outcome.open_connections);
    if !options.keep {
        delete_sessions(options, &names, total, &mut progress)?;
    }
    Ok(vec![row])
}

/// Connects every client with a persistent session, and then drops all connections together.
fn connect_and_drop_clients(options: &Options, names: &Names) -> Result<(), BenchError> {
    let total = options.connection_count;
    let mut progress = Progress::new("connect", options.common.quiet);
    let without_rate_limit = Options {
        ramp: None,
        ..options.clone()
    };
    let outcome = create_sessions(
        &without_rate_limit,
        names,
        total,
        AfterSubscribe::StayConnected,
        &mut progress,
    )?;
    if outcome.refused > 0 {
        return Err(BenchError::Usage(format!(
            "{} of {total} clients were refused before the storm; check the broker's \
             connection limit",
            outcome.refused
        )));
    }

    // Close all sockets without a DISCONNECT, as in a network failure.
    drop(outcome.open_connections);
    Ok(())
}

/// Checks that the broker accepts one client. Otherwise a wrong address or password would show only
/// as refused clients.
fn check_login(options: &Options, names: &Names) -> Result<(), BenchError> {
    let (link, _) = Link::open(
        options,
        &names.client_id(ClientKind::Probe, 0),
        Session::Clean,
    )?;
    link.close();
    Ok(())
}

/// Creates a persistent session with subscriptions for each client.
fn create_sessions(
    options: &Options,
    names: &Names,
    clients: u64,
    after_subscribe: AfterSubscribe,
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
        client_id: &|number| names.client_id(ClientKind::Persistent, number),
        session: Session::Durable,
        filters: &filters,
        stays_connected: matches!(after_subscribe, AfterSubscribe::StayConnected),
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
    let without_rate_limit = Options {
        ramp: None,
        ..options.clone()
    };
    let plan = Plan {
        clients,
        client_id: &|number| names.client_id(ClientKind::Persistent, number),
        session: Session::Clean,
        filters: &|_| Vec::new(),
        stays_connected: false,
        expects_session: false,
    };
    connector::run(&without_rate_limit, plan, progress).map(drop)
}

/// Completes a row of the report with the outcome of the connections.
fn complete_row(options: &Options, outcome: &Outcome, unit: &'static str, row: Row) -> Row {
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

fn is_closed(stream: &TcpStream) -> bool {
    match stream.peek(&mut [0]) {
        Ok(0) => true,
        Ok(_) => false,
        Err(error) => error.kind() != ErrorKind::WouldBlock,
    }
}
