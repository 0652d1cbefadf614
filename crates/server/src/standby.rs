//! Runs a standby, which keeps a copy of another server's backup up to date and serves no clients.
//! When an operator *promotes* it, the server starts on that copy as on any restored directory.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use menzil_admin::http::Socket;
use menzil_admin::standby::{serve_metrics, serve_socket};
use menzil_backup::{Archive, RestoreOutcome, Standby, delete_downloads, format_time, is_promoted};
use menzil_base::config::{Listener, Protocol, Settings};
use menzil_base::log;
use menzil_base::systemd::notify;
use menzil_node::metadata::catalog::audit::Record;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::bind::bind;
use crate::error::StartErrorKind;
use crate::listeners::is_optional;
use crate::signals::Signals;

/// Follows the backup until the standby is promoted. `ready` receives the address of the metrics.
/// Returns the audit record of the promotion, unless that happened in an earlier run. The signal
/// handlers that this installs are left in `signals` for the server to reuse.
pub(crate) async fn run(
    settings: &Settings,
    signals: &mut Option<Signals>,
    ready: &dyn Fn(Option<SocketAddr>),
) -> Result<Option<Record>, StartErrorKind> {
    let data_dir = settings.data_dir.clone();
    if is_promoted(&data_dir) {
        delete_downloads(&data_dir);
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
    // The control socket passes promotion requests over this channel.
    let (sender, mut promotions) = mpsc::channel(1);

    // A standby serves only metrics. It has no users, so it leaves out a metrics listener that
    // needs a login, and also one that uses TLS.
    let (metrics_listeners, server_listeners): (Vec<_>, Vec<_>) =
        settings.listeners()?.into_iter().partition(|listener| {
            listener.protocol == Protocol::Metrics && !listener.is_tls && !settings.metrics_login
        });
    let mut metrics_sockets = Vec::new();
    for listener in metrics_listeners {
        metrics_sockets.extend(bind(&listener).await?);
    }
    let address = metrics_sockets
        .first()
        .and_then(|port| port.local_addr().ok());

    let socket =
        Socket::bind(&data_dir).ok_or_else(|| "a standby needs its control socket".to_owned())?;
    socket.create_symlink(&settings.socket_link);
    let socket_path = socket.path();
    tasks.spawn(serve_socket(socket, Arc::clone(&standby), sender));
    for port in metrics_sockets {
        let metrics_path = settings.metrics_path.as_str().into();
        tasks.spawn(serve_metrics(port, Arc::clone(&standby), metrics_path));
    }

    let follower = Arc::clone(&standby);
    thread::Builder::new()
        .name("standby".to_owned())
        .spawn(move || follower.follow())
        .map_err(|error| format!("cannot start threads: {error}"))?;
    ready(address);
    // This tells systemd that the service has started.
    notify("READY=1");

    // After a failed promotion, the standby waits for another request. SIGHUP is ignored.
    let outcome = loop {
        let promotion = tokio::select! {
            Some(promotion) = promotions.recv() => promotion,
            _ = stop.next(|| ()) => break Err(StartErrorKind::StoppedAsStandby),
        };
        let promoted = check_ports(&server_listeners)
            .await
            .and_then(|()| promote(&standby, &settings.cluster))
            .inspect_err(|reason| log::warn("the promotion failed", &[("why", reason)]));
        let is_promoted = promoted.is_ok();
        // The promotion stands even if the requesting command has disconnected.
        let _ = promotion.outcome.send(promoted);
        if is_promoted {
            // The downloaded files are deleted in the background, so that the start is not delayed.
            let _ = thread::Builder::new().spawn(move || delete_downloads(&data_dir));
            // The audit record names the requester, and has no virtual host or object.
            break Ok(promotion
                .requested_by
                .new_record("standby.promoted", None, b""));
        }
    };

    standby.stop();
    // The server binds the same addresses, so their listeners must be closed first.
    tasks.shutdown().await;
    let _ = Socket::remove(&socket_path);
    outcome
}

/// Checks that the listeners can be bound. A promotion cannot be undone, and a server that cannot
/// bind a port exits.
async fn check_ports(listeners: &[Listener]) -> Result<(), String> {
    for listener in listeners.iter().filter(|listener| !is_optional(listener)) {
        bind(listener).await.map_err(|reason| {
            format!("{reason}. If the original server still runs on this machine, stop it instead")
        })?;
    }
    Ok(())
}

/// Promotes the standby, blocking the thread. If the backup is of a cluster, this node founds a new
/// one at `address`.
fn promote(standby: &Standby, address: &str) -> Result<RestoreOutcome, String> {
    let found_cluster = |directory: &Path| {
        crate::refounding::mark_restored(directory).map_err(|error| error.to_string())?;
        crate::member::init(directory, address)
    };
    let restored = standby
        .promote(&found_cluster)
        .map_err(|error| error.to_string())?;
    for warning in &restored.warnings {
        log::warn("promotion", &[("warning", warning)]);
    }
    log::info(
        "standby promoted",
        &[("until", &format_time(restored.time_ms))],
    );
    Ok(restored)
}
