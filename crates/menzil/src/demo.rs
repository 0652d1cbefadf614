//! `menzil demo`: a temporary broker with example traffic.
//!
//! Invariant: it reads no configuration file and no `MENZIL_*` variable, so it cannot open real
//! data.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use menzil_server::config::{self, Flag, Sources};
use menzil_server::{Ready, Server};
use rustix::process::{self, Signal};
use tokio::signal::unix::{SignalKind, signal};

use crate::{Failure, print};

/// The objects that the traffic uses. Every queue, stream and collection has a size limit. The
/// streams get few messages, so that the slow consumer's queue is the one that grows fastest.
const DEFINITIONS: &str = include_str!("demo/definitions.json");
const DEFAULT_PORTS: [(&str, u16); 5] = [
    ("amqp", 5672),
    ("mqtt", 1883),
    ("stream", 5552),
    ("http", 15672),
    ("metrics", 15692),
];

#[derive(Debug, Args)]
pub(crate) struct DemoArguments {
    /// Do not use the default ports, even if they are free
    #[arg(long)]
    free_ports: bool,
}

/// How the listeners get their ports.
#[derive(Clone, Copy)]
enum Ports {
    DefaultIfFree,
    ChosenBySystem,
}

pub(crate) fn run(arguments: &DemoArguments) -> Result<(), Failure> {
    let forward_signal = catch_signals()
        .map_err(|error| Failure::new(format!("cannot listen for signals: {error}")))?;
    let directory = create_directory().map_err(|error| {
        Failure::new(format!(
            "cannot create a temporary directory: {error}; set TMPDIR to a writable directory"
        ))
    })?;
    let ports = if arguments.free_ports {
        Ports::ChosenBySystem
    } else {
        Ports::DefaultIfFree
    };
    // Another process can take a default port between the check and the start. The second attempt
    // therefore lets the system choose all ports.
    let (server, sources) = start_server(directory.path(), ports)
        .or_else(|_| start_server(directory.path(), Ports::ChosenBySystem))?;
    let served = server.run(&sources, |ready| {
        std::thread::spawn(forward_signal);
        start_traffic(ready);
    });
    served.map_err(Failure::new)?;
    directory.close().map_err(Failure::new)?;
    print("\nThe demo has stopped, and its data is deleted.\n");
    Ok(())
}

fn create_directory() -> io::Result<tempfile::TempDir> {
    let directory = tempfile::Builder::new().prefix("menzil-demo-").tempdir()?;
    std::fs::write(directory.path().join("definitions.json"), DEFINITIONS)?;
    Ok(directory)
}

/// Catches the signals that would end the process without deleting the temporary directory: SIGHUP,
/// and SIGINT or SIGTERM before the server is ready.
///
/// The returned function waits for such a signal, and then stops the server with SIGTERM.
fn catch_signals() -> io::Result<impl FnOnce() + Send> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let context = runtime.enter();
    let mut hangup = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    drop(context);
    Ok(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = hangup.recv() => {}
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        // A process may always signal itself.
        let _ = process::kill_process(process::getpid(), Signal::TERM);
    })
}

fn start_server(directory: &Path, ports: Ports) -> Result<(Server, Sources), Failure> {
    let flag = |key: &str, text: String| Flag {
        place: "menzil demo".to_owned(),
        key: key.to_owned(),
        text,
    };
    let path = |name| directory.join(name).display().to_string();
    let mut flags = vec![
        flag("data_dir", path("data")),
        flag("definitions", path("definitions.json")),
        // The example traffic has deliberate faults, whose warnings would fill the terminal.
        flag("log_level", "error".to_owned()),
    ];
    flags.extend(DEFAULT_PORTS.map(|(key, port)| {
        let port = match ports {
            Ports::DefaultIfFree if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() => port,
            Ports::DefaultIfFree | Ports::ChosenBySystem => 0,
        };
        flag(key, format!("127.0.0.1:{port}"))
    }));
    let sources = Sources {
        flags,
        ..Sources::default()
    };
    let settings = config::load(&sources).map_err(Failure::new)?;
    menzil_server::log::init(&settings).map_err(Failure::new)?;
    Ok((Server::start(settings).map_err(Failure::new)?, sources))
}

/// Starts the traffic and prints the addresses.
fn start_traffic(ready: &Ready) {
    let address = |name: &str| -> Option<SocketAddr> {
        ready.listeners.iter().find(|(key, _)| key == name)?.1
    };
    let addresses = ["amqp", "mqtt", "stream", "http"].map(address);
    let [Some(amqp), Some(mqtt), Some(stream), Some(http)] = addresses else {
        return;
    };
    let client = menzil_ctl::client_for_data_dir(&ready.data_dir, Duration::from_mins(1));
    menzil_bench::demo::start(amqp, mqtt, move || {
        // Restore the objects that the traffic needs. This fails if the user has declared a queue
        // with other arguments, and the traffic generator then tries again.
        let _ = client.control("import", None, DEFINITIONS.as_bytes());
    });
    print(&format!(
        "Menzil is running with example traffic.

  Console   http://{http}/
  Login     guest / guest
  AMQP      amqp://guest:guest@{amqp}/%2F
  MQTT      mqtt://{mqtt}
  Streams   rabbitmq-stream://guest:guest@{stream}/%2F
  Data      {}

Press Ctrl-C to stop it and delete its data.
",
        ready.data_dir.display()
    ));
}
