//! Runs a standby, which keeps a copy of another server's backup up to date and serves no clients.
//! When an operator *promotes* it, the server starts on that copy as on any restored directory.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use menzil_admin::http::Socket;
use menzil_admin::standby::{PromotionRequest, serve_metrics, serve_socket};
use menzil_backup::{
    Archive, Error, PromotionOptions, Receipt, RestoreCause, RestoreOutcome, Standby,
    StandbyOptions, delete_downloads, format_time, is_promoted,
};
use menzil_base::config::{Listener, Protocol, Settings};
use menzil_base::{log, systemd};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::bind::bind_tcp;
use crate::error::StartErrorKind;
use crate::listeners::is_optional;
use crate::signals::Signals;

/// Keeps the copy of the backup up to date until the standby is promoted. Returns at once if it
/// was promoted before this start.
///
/// `ready` receives the address of the metrics listener. The signal handlers that this function
/// installs are left in `signals` for the server to reuse.
pub(crate) async fn run(
    settings: &Settings,
    signals: &mut Option<Signals>,
    ready: &dyn Fn(Option<SocketAddr>),
) -> Result<(), StartErrorKind> {
    let data_dir = settings.data_dir.clone();
    if is_promoted(&data_dir) {
        delete_downloads(&data_dir);
        log::warn(
            "this standby has been promoted, and starts as a normal server: remove the setting standby",
            &[],
        );
        return Ok(());
    }

    let standby = Arc::new(open_standby(settings)?);
    let signals = signals.insert(Signals::new()?);
    let mut tasks = JoinSet::new();
    // The control socket passes promotion requests over this channel.
    let (sender, mut promotions) = mpsc::channel(1);

    let (metrics_listeners, server_listeners): (Vec<_>, Vec<_>) = settings
        .listeners()?
        .into_iter()
        .partition(|listener| is_served_by_standby(listener, settings));
    let metrics_sockets = bind_all(&metrics_listeners).await?;
    let address = metrics_sockets
        .first()
        .and_then(|metrics_socket| metrics_socket.local_addr().ok());

    let control_socket =
        Socket::bind(&data_dir).ok_or_else(|| "a standby needs its control socket".to_owned())?;
    control_socket.create_symlink(&settings.socket_link);
    let socket_path = control_socket.path();
    tasks.spawn(serve_socket(control_socket, Arc::clone(&standby), sender));
    for socket in metrics_sockets {
        let metrics_path = settings.metrics_path.as_str().into();
        tasks.spawn(serve_metrics(socket, Arc::clone(&standby), metrics_path));
    }

    spawn_follower(Arc::clone(&standby))?;
    ready(address);
    systemd::notify("READY=1");

    let outcome = wait_for_promotion(
        &standby,
        settings,
        &server_listeners,
        &mut promotions,
        signals,
    )
    .await;

    standby.stop();
    // The server binds the same addresses, so their listeners must be closed first.
    tasks.shutdown().await;
    let _ = Socket::remove(&socket_path);
    outcome
}

fn open_standby(settings: &Settings) -> Result<Standby, String> {
    let options = StandbyOptions {
        from: Some(settings.standby_from.clone()).filter(|id| !id.is_empty()),
        has_cluster_address: !settings.cluster.is_empty(),
        poll_max: Duration::from_millis(settings.standby_poll_ms_max),
    };
    Archive::open(&settings.standby, &settings.backup_key_file)
        .and_then(|archive| Standby::open(&archive, &settings.data_dir, options))
        .map_err(|error| format!("standby: {error}"))
}

/// A standby serves only metrics, and only without TLS. It has no users, so it cannot check a
/// login.
fn is_served_by_standby(listener: &Listener, settings: &Settings) -> bool {
    listener.protocol == Protocol::Metrics && !listener.is_tls && !settings.metrics_login
}

async fn bind_all(listeners: &[Listener]) -> Result<Vec<TcpListener>, String> {
    let mut sockets = Vec::new();
    for listener in listeners {
        sockets.extend(bind_tcp(listener).await?);
    }
    Ok(sockets)
}

/// Starts the thread that keeps the copy of the backup up to date.
fn spawn_follower(standby: Arc<Standby>) -> Result<(), String> {
    thread::Builder::new()
        .name("standby".to_owned())
        .spawn(move || standby.follow())
        .map_err(|error| format!("cannot start threads: {error}"))?;
    Ok(())
}

/// Handles promotion requests until one succeeds or a signal stops the standby.
async fn wait_for_promotion(
    standby: &Standby,
    settings: &Settings,
    server_listeners: &[Listener],
    promotions: &mut mpsc::Receiver<PromotionRequest>,
    signals: &mut Signals,
) -> Result<(), StartErrorKind> {
    loop {
        let promotion = tokio::select! {
            Some(promotion) = promotions.recv() => promotion,
            _ = signals.wait_for_stop() => return Err(StartErrorKind::StoppedAsStandby),
        };
        let receipt = Receipt {
            actor: promotion.requested_by,
            cause: RestoreCause::Promotion,
            source: &settings.standby,
        };
        let promoted = check_ports(server_listeners)
            .await
            .and_then(|()| {
                promote(standby, &promotion.options, &receipt, &settings.cluster)
                    .map_err(|error| error.to_string())
            })
            .inspect_err(|reason| log::warn("the promotion failed", &[("why", reason)]));
        let is_promoted = promoted.is_ok();
        // The promotion stands even if the requesting command has disconnected.
        let _ = promotion.outcome.send(promoted);
        if is_promoted {
            // The downloaded files are deleted in the background, so that the start is not delayed.
            let data_dir = settings.data_dir.clone();
            let _ = thread::Builder::new().spawn(move || delete_downloads(&data_dir));
            return Ok(());
        }
    }
}

/// Checks that the listeners can be bound. A promotion cannot be undone, and a server that cannot
/// bind a port exits.
async fn check_ports(listeners: &[Listener]) -> Result<(), String> {
    for listener in listeners.iter().filter(|listener| !is_optional(listener)) {
        bind_tcp(listener).await.map_err(|reason| {
            format!("{reason}. If the original server still runs on this machine, stop it instead")
        })?;
    }
    Ok(())
}

/// Promotes the standby, blocking the thread. If the backup was taken from a cluster, this node
/// creates a new cluster at `address`.
fn promote(
    standby: &Standby,
    options: &PromotionOptions,
    receipt: &Receipt<'_>,
    address: &str,
) -> Result<RestoreOutcome, Error> {
    let prepare = |directory: &Path, outcome: &RestoreOutcome| {
        receipt.write(directory, outcome)?;
        if !outcome.is_member {
            return Ok(());
        }
        crate::refounding::mark_restored(directory)?;
        crate::member::init(directory, address).map_err(Error::Other)
    };
    let restored = standby.promote(options, &prepare)?;
    for warning in &restored.warnings {
        log::warn("promotion", &[("warning", warning)]);
    }
    log::info(
        "standby promoted",
        &[("until", &format_time(restored.time_ms))],
    );
    Ok(restored)
}
