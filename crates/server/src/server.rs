//! The server's life cycle: start, serve and stop.
//!
//! A server can start as a *standby*, which keeps a copy of another server's backup and serves no
//! clients until an operator *promotes* it. It can also start as a *member* of a cluster.
//! *Definitions* are the users, queues and other objects that it imports from files at its start.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use menzil_admin::definitions::{self, ConfiguredDefinitions, at_start};
use menzil_admin::http::{self, Admin};
use menzil_base::clock::{Clock, ManualTime};
use menzil_base::config::{Anonymous, Protocol, Settings, Sources};
use menzil_base::host::is_loopback;
use menzil_base::{log, systemd};
use menzil_ingest::Ingest;
use menzil_links::{Links, StaticLink};
use menzil_node::cluster::moves;
use menzil_node::driver::Node;
use menzil_node::startup::{self, Startup, Threads};
use menzil_node::tasks::spawn_tasks;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use crate::error::StartErrorKind;
use crate::listeners::Listeners;
use crate::recovery::{finish_single_server_recovery, recover_node};
use crate::reload::{Applied, reload};
use crate::signals::{Request, Signals};
use crate::{backup, member, restored, standby, trial};

/// Why a server did not start.
#[derive(Debug)]
pub struct StartError(StartErrorKind);

impl StartError {
    fn failed(message: String) -> Self {
        Self(StartErrorKind::Failed(message))
    }

    /// Whether a signal stopped the server while it was a standby, or waited for the other nodes of
    /// a cluster.
    pub fn is_stop(&self) -> bool {
        matches!(
            self.0,
            StartErrorKind::StoppedAsStandby | StartErrorKind::StoppedWhileJoining
        )
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for StartError {}

/// The addresses and data directory of a server that is ready.
#[derive(Clone, Debug)]
pub struct Ready {
    /// Each listener's setting name and first address; `None` if it is off. TLS and Redis listeners
    /// are listed only when they are on.
    pub listeners: Vec<(String, Option<SocketAddr>)>,
    /// The data directory.
    pub data_dir: PathBuf,
}

/// A server with its threads.
pub struct Server {
    node: Arc<Node>,
    /// The task that stores messages as documents in a database.
    ingest: Arc<Ingest>,
    /// The shovels, federation links and MQTT bridges.
    links: Arc<Links>,
    runtime: Runtime,
    listeners: Listeners,
    threads: Threads,
    /// The signal handlers, if the start has already installed them in order to wait for other
    /// nodes or for a promotion.
    signals: Option<Signals>,
    /// The definitions that a member imports once its cluster is available.
    cluster_definitions: Option<ConfiguredDefinitions>,
    /// The store of the continuous backup, if `backup_url` is set.
    archive: Option<menzil_backup::Archive>,
    /// Whether `restore_if_empty` found no backup.
    started_empty: bool,
    /// What the start has written, which the backup does not count as clients' writes.
    backup_start: menzil_backup::Start,
}

impl Server {
    /// Binds the listeners, recovers the data directory and starts the threads. No client is served
    /// before [`Server::run`]. If a port is in use, this fails before it creates the directory.
    pub fn start(settings: Settings) -> Result<Self, StartError> {
        Self::start_or_stand_by(settings, &|_| ())
    }

    /// Starts like [`Server::start`]. If the server is a standby, `on_standby_ready` receives the
    /// address of its metrics listener when it begins to wait for its promotion.
    #[doc(hidden)]
    pub fn start_or_stand_by(
        settings: Settings,
        on_standby_ready: &dyn Fn(Option<SocketAddr>),
    ) -> Result<Self, StartError> {
        Self::open(settings, on_standby_ready, None).map_err(StartError)
    }

    /// As [`Server::start`], with timers that a test controls (ADR 0049).
    #[doc(hidden)]
    pub fn start_with_time(
        settings: Settings,
        time: &'static ManualTime,
    ) -> Result<Self, StartError> {
        Self::open(settings, &|_| (), Some(time)).map_err(StartError)
    }

    /// The node, through which a test inspects and stops the server.
    #[doc(hidden)]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Performs the start. `time` replaces the real clock in tests.
    fn open(
        settings: Settings,
        on_standby_ready: &dyn Fn(Option<SocketAddr>),
        time: Option<&'static ManualTime>,
    ) -> Result<Self, StartErrorKind> {
        let prepared = prepare_start(settings, on_standby_ready)?;
        let mut startup = prepared.startup;
        let mut definitions = prepared.definitions;

        // A member imports its definitions later, when its cluster is available.
        let is_member = startup.member.is_some();
        let cluster_definitions = definitions.take_if(|_| is_member);
        startup.topic_rules = prepared.listeners.shared_topic_rules();
        if let Some(time) = time {
            startup.clock = Clock::manual(time);
        }
        let (node, threads) = recover_node(startup, definitions.as_mut())?;

        let opened = menzil_ingest::files::open_store(&node).and_then(|store| {
            finish_single_server_recovery(&node, definitions)?;
            Ok(store)
        });
        let store = match opened {
            Ok(store) => store,
            Err(error) => {
                threads.stop(&node);
                return Err(StartErrorKind::Failed(error));
            }
        };

        // Release the memory that recovery has used, and recheck the stored sessions' permissions.
        node.unapplied_configuration
            .lock()
            .socket_errors
            .clone_from(&prepared.listeners.socket_errors);
        startup::finish(&node, prepared.listeners.topic_rules());
        warn_about_users(&node);
        let backup_start = menzil_backup::record_start(&node, prepared.directory_contents);
        Ok(Self {
            ingest: Ingest::new(&node, store),
            links: Links::new(&node, prepared.static_links),
            node,
            runtime: prepared.runtime,
            listeners: prepared.listeners,
            threads,
            signals: prepared.signals,
            cluster_definitions,
            archive: prepared.archive,
            started_empty: prepared.started_empty,
            backup_start,
        })
    }

    /// Serves until a stop is requested, then shuts down cleanly. `ready` is called once clients
    /// can connect; `sources` are read again on SIGHUP.
    pub fn run(self, sources: &Sources, ready: impl FnOnce(&Ready)) -> Result<(), StartError> {
        self.run_with_reload_hook(sources, ready, &|| {})
    }

    /// As [`run`](Self::run), and calls `after_reload` after each reload that succeeds.
    #[doc(hidden)]
    pub fn run_with_reload_hook(
        self,
        sources: &Sources,
        ready: impl FnOnce(&Ready),
        after_reload: &dyn Fn(),
    ) -> Result<(), StartError> {
        let Self {
            node,
            ingest,
            links,
            runtime,
            listeners,
            threads,
            signals,
            cluster_definitions,
            archive,
            started_empty,
            backup_start,
        } = self;
        // The block returns the path of the control socket, which is removed after the stop.
        let socket_path = runtime.block_on(async {
            let mut signals = match signals {
                Some(signals) => signals,
                None => Signals::new().map_err(StartError::failed)?,
            };
            let mut tasks = spawn_tasks(&node);
            tasks.push(tokio::spawn(Arc::clone(&ingest).run()));
            if !member::wait_for_second_voter(&node, &mut signals).await {
                // A signal has arrived before the cluster was ready for clients.
                node.begin_stop();
                return Ok(None);
            }

            let control_socket = http::Socket::bind(&node.settings.data_dir);
            tasks.push(tokio::spawn(definitions::member::run(
                Arc::clone(&node),
                cluster_definitions,
            )));
            let admin = Admin::new(&node, &ingest, &links);
            restored::report(&admin);
            if let Some(archive) = archive {
                admin.backups.monitor.update(|status| {
                    status.started_empty = started_empty;
                });
                admin.backups.monitor.histories.set_start(backup_start);
                start_backup(&admin, &ingest, archive)?;
            }
            tasks.push(tokio::spawn(admin.clone().sample_history()));
            tasks.push(tokio::spawn(admin.clone().deliver_alerts()));

            let api = http::router(&admin);
            let path = control_socket.as_ref().map(http::Socket::path);
            if let Some(socket) = control_socket {
                socket.create_symlink(&node.settings.socket_link);
                tasks.push(tokio::spawn(socket.serve(Arc::clone(&node), api.clone())));
            }

            let reloading = Reloading {
                sources,
                after_reload,
            };
            serve_clients(
                &admin,
                &api,
                listeners,
                tasks,
                &mut signals,
                reloading,
                ready,
            )
            .await;
            Ok::<_, StartError>(path)
        })?;

        if let Some(path) = socket_path {
            // If this fails, the next start removes the socket.
            let _ = http::Socket::remove(&path);
        }
        stop_threads(&node, &ingest, runtime, threads);
        Ok(())
    }
}

/// The results of the steps that precede the recovery of the journal. Most fields move to
/// [`Server`].
struct PreparedStart {
    listeners: Listeners,
    signals: Option<Signals>,
    runtime: Runtime,
    startup: Startup,
    definitions: Option<ConfiguredDefinitions>,
    /// The shovels and bridges that the settings define.
    static_links: Vec<StaticLink>,
    archive: Option<menzil_backup::Archive>,
    started_empty: bool,
    directory_contents: menzil_backup::DirectoryContents,
}

/// Validates the settings and binds the listeners. Depending on the settings, it also waits for a
/// promotion, restores a backup or joins a cluster.
fn prepare_start(
    mut settings: Settings,
    on_standby_ready: &dyn Fn(Option<SocketAddr>),
) -> Result<PreparedStart, StartErrorKind> {
    trial::prepare(&mut settings)?;
    let mut startup = Startup::new(settings)?;
    let archive = backup::open(&startup.settings)?;
    let settings = &startup.settings;
    let mut definitions = at_start::read(settings, &startup.users)?;
    // This is checked early, so that a wrong `ingest_url` leaves no data directory.
    menzil_ingest::store_of(settings)?;
    menzil_admin::alerts::check_settings(settings).map_err(|error| error.to_string())?;
    let static_links = menzil_links::static_links(settings)?;

    raise_file_limit(settings.connections_max);
    let runtime = build_runtime()?;

    let mut signals = None;
    if !settings.standby.is_empty() {
        runtime.block_on(standby::run(settings, &mut signals, on_standby_ready))?;
        // A standby may have waited for a long time, so the files that the settings name are
        // read again.
        startup = Startup::new(startup.settings)?;
        definitions = at_start::read(&startup.settings, &startup.users)?;
    }

    let settings = &startup.settings;
    let listeners = runtime.block_on(Listeners::bind(settings))?;
    warn_about_listeners(settings, &listeners);
    warn_about_platform();

    let started_empty = backup::restore_if_empty(settings, archive.as_ref())?;
    let directory_contents = backup::directory_contents(&settings.data_dir);
    // If the directory was restored from a cluster's backup, it becomes a new cluster now.
    crate::refounding::complete(settings)?;
    let peers = match member::connect(settings, &runtime, &mut signals) {
        Ok(peers) => peers,
        Err(reason) => {
            // Dropping the runtime would wait for a name lookup that hangs.
            runtime.shutdown_background();
            return Err(reason);
        }
    };
    startup.member = peers.map(|peers| (peers, runtime.handle().clone()));

    Ok(PreparedStart {
        listeners,
        signals,
        runtime,
        startup,
        definitions,
        static_links,
        archive,
        started_empty,
        directory_contents,
    })
}

fn build_runtime() -> Result<Runtime, String> {
    crate::runtime::build().map_err(|error| format!("cannot start threads: {error}"))
}

fn start_backup(
    admin: &Admin,
    ingest: &Arc<Ingest>,
    archive: menzil_backup::Archive,
) -> Result<(), StartError> {
    admin
        .backups
        .start_continuous(&admin.node, ingest, archive)
        .map_err(|error| StartError::failed(format!("cannot start threads: {error}")))
}

/// What a reload reads, and what follows it.
struct Reloading<'a> {
    sources: &'a Sources,
    after_reload: &'a dyn Fn(),
}

/// Accepts clients until a stop is requested, and then closes their connections.
async fn serve_clients(
    admin: &Admin,
    api: &axum::Router,
    listeners: Listeners,
    mut tasks: Vec<JoinHandle<()>>,
    signals: &mut Signals,
    reloading: Reloading<'_>,
    ready: impl FnOnce(&Ready),
) {
    let node = &admin.node;
    let listening = Ready {
        listeners: ready_listeners(&listeners),
        data_dir: node.settings.data_dir.clone(),
    };
    let mut serving = listeners.serve(admin, api);
    tasks.push(tokio::spawn(Arc::clone(&admin.links).run()));
    let mut is_reload_due = crate::signals::has_early_hangup();
    ready(&listening);
    systemd::notify("READY=1");

    let mut applied = Applied::at_start(&node.settings, reloading.sources);
    let signal = loop {
        let waiting = tokio::select! {
            biased;
            () = std::future::ready(()), if std::mem::take(&mut is_reload_due) => Vec::new(),
            request = signals.next() => match request {
                Request::Stop(signal) => break signal,
                Request::Reload => Vec::new(),
            },
            waiting = node.reloads.next() => waiting,
            // The stop was requested with `menzil ctl`.
            () = node.stop_requested.notified() => break "ctl",
        };
        let outcome = reload(node, &mut serving, reloading.sources, &mut applied).await;
        if outcome.is_ok() {
            (reloading.after_reload)();
        }
        for sender in waiting {
            // The client may have left.
            let _ = sender.send(outcome.clone());
        }
    };
    tasks.extend(serving.into_tasks());
    systemd::notify("STOPPING=1");
    log::info("stopping", &[("signal", &signal)]);
    shut_down(admin, tasks, signals).await;
}

/// Stops all threads, and writes the last log lines.
fn stop_threads(node: &Arc<Node>, ingest: &Ingest, runtime: Runtime, threads: Threads) {
    // The remaining connections end with the runtime. Their unsettled messages are in the journal.
    runtime.shutdown_timeout(Duration::from_secs(1));
    ingest.stop();
    threads.stop(node);

    // Write the pending log lines about discarded messages.
    node.discards.flush();
    // Audit records that could not be stored are written to the server's log instead.
    menzil_node::audit::collector::discard_deferred(node);
    log::info("stopped", &[("uptime_ms", &node.clock.uptime_ms())]);
    crate::log::flush();
}

/// Returns the entries of [`Ready::listeners`].
fn ready_listeners(listeners: &Listeners) -> Vec<(String, Option<SocketAddr>)> {
    let mut entries = Vec::new();
    for (listener, addresses) in listeners.bound_addresses() {
        let address = addresses.first().copied();
        let is_listed_when_off = !listener.is_tls && listener.protocol.names().is_listed_when_off;
        if address.is_some() || is_listed_when_off {
            entries.push((listener.name.clone(), address));
        }
    }
    entries
}

fn warn_about_platform() {
    if menzil_base::host::resources::resident_bytes().is_none() {
        log::warn(
            "memory use cannot be read from /proc, so memory_high_watermark has no effect",
            &[],
        );
    }
}

fn warn_about_users(node: &Node) {
    let settings = &node.settings;
    let allows_anonymous = |settings: &Settings| {
        settings.mqtt_anonymous_user.is_empty() && settings.mqtt_anonymous != Anonymous::Never
    };
    let listeners = settings.listeners().unwrap_or_default();
    let needs_no_users = listeners
        .iter()
        .any(|listener| allows_anonymous(&listener.settings))
        || settings.has_certificate_any_user();
    if settings.auth_backends != ["internal"] || needs_no_users {
        return;
    }
    let has_no_users = node
        .users
        .with_directory(|users| users.accounts().next().is_none());
    if has_no_users {
        log::warn(
            "nobody can log in: guest is false and there are no users; `menzil hash-password` \
             prints an entry for the settings file",
            &[],
        );
    }
}

/// Warns about listeners that remote hosts can use without TLS, without a login, or as `guest`.
fn warn_about_listeners(settings: &Settings, listeners: &Listeners) {
    for (listener, addresses) in listeners.bound_addresses() {
        let Some(address) = addresses
            .into_iter()
            .find(|address| !is_loopback(address.ip()))
        else {
            continue;
        };
        let fields: &[log::Field<'_>] = &[("listener", &listener.name), ("address", &address)];
        if listener.protocol == Protocol::Metrics {
            log::warn(
                "remote hosts can read metrics and queue names without authentication",
                fields,
            );
        } else if !listener.is_tls {
            log::warn(plaintext_warning(settings), fields);
        } else if settings.guest && !settings.loopback_users.iter().any(|user| user == "guest") {
            log::warn(
                "guest may log in from anywhere, because it is not in loopback_users",
                fields,
            );
        }
        if listener.protocol.accepts_mqtt() && listener.settings.mqtt_anonymous == Anonymous::Always
        {
            log::warn(
                "remote MQTT clients need no user name, because mqtt_anonymous is \"always\"",
                fields,
            );
        }
    }
}

/// Returns the warning for a listener that remote hosts can reach without TLS.
fn plaintext_warning(settings: &Settings) -> &'static str {
    let has_default_guest =
        settings.guest && settings.default_user == "guest" && !settings.users.contains_key("guest");
    if !has_default_guest {
        "remote hosts can connect without TLS: passwords and messages are sent unencrypted"
    } else if settings.loopback_users.iter().any(|user| user == "guest") {
        "remote hosts can connect without TLS: passwords and messages are sent unencrypted; guest \
         may still log in over loopback only"
    } else {
        "remote hosts can connect without TLS: passwords and messages are sent unencrypted; guest \
         may log in from anywhere, because it is not in loopback_users"
    }
}

/// Raises the limit on open files as far as the system allows, because each connection needs one.
fn raise_file_limit(connections_max: usize) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let allowed = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    let needed = connections_max as u64 + crate::listener::RESERVED_FILES;
    if let Some(allowed) = allowed
        && allowed < needed
    {
        log::warn(
            "the open file limit is too low for connections_max, so excess connections are refused: \
             raise it with `ulimit -n` or LimitNOFILE",
            &[("allowed", &allowed), ("needed", &needed)],
        );
    }
}

/// Performs an orderly stop. A second stop signal abandons it.
async fn shut_down(admin: &Admin, tasks: Vec<JoinHandle<()>>, signals: &mut Signals) {
    tokio::select! {
        () = stop_serving(admin, tasks) => {}
        signal = signals.wait_for_stop() => {
            let remaining = admin.node.connections.lock().len();
            log::warn(
                "second signal received: closing connections immediately",
                &[("signal", &signal), ("connections", &remaining)],
            );
        }
    }
}

/// Transfers the leadership of this node's virtual hosts to other nodes, and closes the
/// connections.
///
/// Clients are *interrupted* before they are closed. This tells their virtual hosts that the broker
/// caused the close, so that unacknowledged deliveries do not count as failed.
async fn stop_serving(admin: &Admin, tasks: Vec<JoinHandle<()>>) {
    let node = &admin.node;
    // Record which message traces have ended while the node still accepts changes.
    menzil_node::monitoring::traces::persist_end_times(node).await;
    await_deferred_deletions(node).await;
    if node.keeps_connections() {
        // Connections can stay open when their virtual host gets a new leader, so the leadership is
        // transferred before clients are closed. In-process clients, such as shovels, are stopped
        // first.
        moves::interrupt_in_process_clients(node);
        admin.links.stop().await;
        moves::transfer_leaderships(node).await;
        node.interrupt_clients();
        node.begin_stop();
    } else {
        node.interrupt_clients();
        admin.links.stop().await;
        node.begin_stop();
        // Transfer the leadership before the wait below, so that reconnecting clients find a
        // leader.
        moves::transfer_leaderships(node).await;
    }
    for task in tasks {
        let _ = task.await;
    }

    wait_for_connections(node).await;
    // Closing the connections has ended their exclusive queues.
    await_deferred_deletions(node).await;
    if let Some(cluster) = &node.cluster {
        // A *trunk* is a connection between two nodes. It carries the traffic of clients that are
        // connected through other nodes.
        cluster.trunks.flush(TRUNKS_TIMEOUT).await;
    }
    admin.backups.finish().await;
}

async fn await_deferred_deletions(node: &Node) {
    for shard in node.shards.all().collect::<Vec<_>>() {
        if !shard.await_deferred_deletions(node).await {
            log::warn(
                "stopping while the queue of a client that has left still has dead letters, which may be lost",
                &[("virtual_host", &shard.name)],
            );
        }
    }
}

/// Waits up to `stop_seconds` for all connections to close.
async fn wait_for_connections(node: &Node) {
    let remaining = node.connections.lock().len();
    if remaining > 0 {
        log::info(
            "waiting for clients to answer connection.close; send a second signal to stop \
             immediately",
            &[
                ("connections", &remaining),
                ("seconds_at_most", &node.settings.stop_seconds),
            ],
        );
    }
    let waiting = async {
        while !node.connections.lock().is_empty() {
            tokio::time::sleep(STOP_CHECK_INTERVAL).await;
        }
        node.http_connections.closed().await;
    };
    let timeout = Duration::from_secs(node.settings.stop_seconds);
    if tokio::time::timeout(timeout, waiting).await.is_err() {
        let remaining = node.connections.lock().len();
        log::warn(
            "connections did not close in time",
            &[
                ("connections", &remaining),
                ("http_connections", &node.http_connections.receiver_count()),
            ],
        );
    }
}

/// How long other nodes may take to receive the last output of their clients.
const TRUNKS_TIMEOUT: Duration = Duration::from_secs(2);
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_says_where_guest_may_log_in() {
        let mut settings = Settings::default();
        assert!(plaintext_warning(&settings).contains("over loopback only"));
        settings.loopback_users.clear();
        assert!(plaintext_warning(&settings).contains("from anywhere"));
        settings.guest = false;
        assert!(!plaintext_warning(&settings).contains("guest"));
    }
}
