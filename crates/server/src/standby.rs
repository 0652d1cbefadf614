//! Runs a standby until it is promoted. The server then starts as on any restored directory.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use menzil_admin::http::Socket;
use menzil_admin::standby::{serve_metrics, serve_socket};
use menzil_backup::{Archive, Restored, Standby, is_promoted, time_text};
use menzil_base::config::{Listener, Protocol, Settings};
use menzil_base::log;
use menzil_base::systemd::notify;
use menzil_node::metadata::catalog::audit::Record;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::bind::bind;
use crate::listeners::is_optional;
use crate::signals::Signals;

/// The error of a start that a signal has ended.
pub(crate) const STOPPED: &str = "the standby has stopped";

/// Returns once the data directory is a server's. `ready` receives the address of its metrics.
/// The result is the audit record of the promotion, unless that happened in an earlier run.
pub(crate) async fn run(
    settings: &Settings,
    signals: &mut Option<Signals>,
    ready: &dyn Fn(Option<SocketAddr>),
) -> Result<Option<Record>, String> {
    let data_dir = settings.data_dir.clone();
    if is_promoted(&data_dir) {
        log::warn(
            "this standby has been promoted, and starts as a normal server: remove the setting standby",
            &[],
        );
        return Ok(None);
    }
    let standby = Archive::open(&settings.standby, &settings.backup_key_file)
        .and_then(|archive| {
            Standby::open(
                archive,
                &data_dir,
                &settings.standby_from,
                !settings.cluster.is_empty(),
            )
        })
        .map_err(|error| format!("standby: {error}"))?;
    let standby = Arc::new(standby);
    let stop = signals.insert(Signals::new()?);
    let mut tasks = JoinSet::new();
    let (sender, mut promotions) = mpsc::channel(1);
    // It has no users, and so no login for metrics.
    let (own, later): (Vec<_>, Vec<_>) = settings.listeners()?.into_iter().partition(|one| {
        one.protocol == Protocol::Metrics && !one.is_tls && !settings.metrics_login
    });
    let mut ports = Vec::new();
    for one in own {
        ports.extend(bind(&one).await?);
    }
    let address = ports.first().and_then(|port| port.local_addr().ok());
    let socket = Socket::bind(&data_dir).ok_or("a standby needs its control socket")?;
    socket.link_at(&settings.socket_link);
    let path = socket.path();
    tasks.spawn(serve_socket(socket, Arc::clone(&standby), sender));
    for port in ports {
        let path = settings.metrics_path.as_str().into();
        tasks.spawn(serve_metrics(port, Arc::clone(&standby), path));
    }
    let follower = Arc::clone(&standby);
    thread::Builder::new()
        .name("standby".to_owned())
        .spawn(move || follower.follow())
        .map_err(|error| format!("cannot start threads: {error}"))?;
    ready(address);
    notify("READY=1");
    let outcome = loop {
        let promotion = tokio::select! {
            Some(promotion) = promotions.recv() => promotion,
            _ = stop.next(|| ()) => break Err(STOPPED.to_owned()),
        };
        let promoted = check_ports(&later)
            .await
            .and_then(|()| promote(&standby, &settings.cluster))
            .inspect_err(|why| log::warn("the promotion failed", &[("why", why)]));
        let is_promoted = promoted.is_ok();
        // The promotion holds even if the command has gone.
        let _ = promotion.outcome.send(promoted);
        if is_promoted {
            // It deletes the mirrors.
            let _ = thread::Builder::new().spawn(move || menzil_backup::is_promoted(&data_dir));
            break Ok(promotion.by.record("standby.promoted", None, b""));
        }
    };
    standby.stop();
    // The server binds the same addresses, so their listeners must be closed first.
    tasks.shutdown().await;
    let _ = Socket::remove(&path);
    outcome
}

/// A promotion cannot be undone, and a server that cannot bind a port exits.
async fn check_ports(listeners: &[Listener]) -> Result<(), String> {
    for one in listeners.iter().filter(|one| !is_optional(one)) {
        bind(one).await.map_err(|why| {
            format!("{why}. If the original server still runs on this machine, stop it instead")
        })?;
    }
    Ok(())
}

/// Blocks the thread. `address` is this node's, if the backup is of a cluster.
fn promote(standby: &Standby, address: &str) -> Result<Restored, String> {
    let found = |directory: &Path| {
        crate::refounding::mark_restored(directory).map_err(|error| error.to_string())?;
        crate::member::init(directory, address)
    };
    let restored = standby.promote(&found).map_err(|error| error.to_string())?;
    for warning in &restored.warnings {
        log::warn("promotion", &[("warning", warning)]);
    }
    log::info(
        "standby promoted",
        &[("until", &time_text(restored.time_ms))],
    );
    Ok(restored)
}
