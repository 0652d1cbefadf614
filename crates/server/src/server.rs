//! The server's life cycle: start, serve and stop.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use menzil_admin::definitions::{self, Parsed, at_start};
use menzil_admin::http::{self, Admin};
use menzil_base::clock::{Clock, ManualTime};
use menzil_base::config::{Anonymous, Protocol, Settings, Sources};
use menzil_base::host::is_loopback;
use menzil_base::log;
use menzil_base::systemd::notify;
use menzil_ingest::Ingest;
use menzil_links::Links;
use menzil_node::cluster::moves;
use menzil_node::driver::Node;
use menzil_node::startup::{self, Startup, Threads};
use menzil_node::tasks::spawn_tasks;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use crate::listeners::Listeners;
use crate::reload::reload;
use crate::signals::Signals;
use crate::{backup, member, standby};

/// Why a server did not start.
#[derive(Debug)]
pub struct StartError(String);

impl StartError {
    /// Whether a signal stopped the server while it was a standby, or waited for the other nodes of a
    /// cluster.
    pub fn is_stop(&self) -> bool {
        self.0 == member::STOPPED || self.0 == standby::STOPPED
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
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
    ingest: Arc<Ingest>,
    links: Arc<Links>,
    runtime: Runtime,
    listeners: Listeners,
    threads: Threads,
    /// Set if the start has waited for other nodes.
    signals: Option<Signals>,
    /// What a member imports once its cluster is available.
    definitions: Option<Parsed>,
    archive: Option<menzil_backup::Archive>,
    /// Whether `restore_if_empty` found no backup.
    started_empty: bool,
    /// Whether it is a single server whose data directory was created at this start.
    is_new: bool,
}

impl Server {
    /// Binds the listeners, recovers the data directory and starts the threads. No client is served
    /// before [`Server::run`]. A port that is in use leaves no partly created directory.
    pub fn start(settings: Settings) -> Result<Self, StartError> {
        Self::start_or_stand_by(settings, &|_| ())
    }

    /// As [`Server::start`]. `standing_by` is called, with the address of the metrics, once a standby
    /// waits for its promotion.
    #[doc(hidden)]
    pub fn start_or_stand_by(
        settings: Settings,
        standing_by: &dyn Fn(Option<SocketAddr>),
    ) -> Result<Self, StartError> {
        Self::open(settings, standing_by, None)
    }

    /// As [`Server::start`], with timers that a test controls (ADR 0049).
    #[doc(hidden)]
    pub fn start_with_time(
        settings: Settings,
        time: &'static ManualTime,
    ) -> Result<Self, StartError> {
        Self::open(settings, &|_| (), Some(time))
    }

    /// The node, through which a test inspects and stops the server.
    #[doc(hidden)]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    fn open(
        settings: Settings,
        standing_by: &dyn Fn(Option<SocketAddr>),
        time: Option<&'static ManualTime>,
    ) -> Result<Self, StartError> {
        let mut startup = Startup::new(settings).map_err(StartError)?;
        let archive = backup::open(&startup.settings).map_err(StartError)?;
        let settings = &startup.settings;
        let mut definitions = at_start::read(settings, &startup.users).map_err(StartError)?;
        // A wrong `ingest_url` must leave no data directory.
        menzil_ingest::store_of(settings).map_err(StartError)?;
        let configured = menzil_links::static_links(settings).map_err(StartError)?;
        raise_file_limit(settings.connections_max);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .thread_name("menzil")
            .build()
            .map_err(|error| StartError(format!("cannot start threads: {error}")))?;
        let mut signals = None;
        let mut promotion = None;
        if !settings.standby.is_empty() {
            promotion = runtime
                .block_on(standby::run(settings, &mut signals, standing_by))
                .map_err(StartError)?;
            // The files that the settings name may have changed meanwhile.
            startup = Startup::new(startup.settings).map_err(StartError)?;
            definitions = at_start::read(&startup.settings, &startup.users).map_err(StartError)?;
        }
        let settings = &startup.settings;
        let listeners = runtime
            .block_on(Listeners::bind(settings))
            .map_err(StartError)?;
        warn_about(settings, &listeners);
        warn_about_platform();
        let started_empty =
            backup::restore_if_empty(settings, archive.as_ref()).map_err(StartError)?;
        let is_new =
            settings.cluster.is_empty() && menzil_backup::needs_restore(&settings.data_dir);
        crate::refounding::complete(settings).map_err(StartError)?;
        let peers = match member::connect(settings, &runtime, &mut signals) {
            Ok(peers) => peers,
            Err(why) => {
                // Dropping it would wait for a name lookup that hangs.
                runtime.shutdown_background();
                return Err(StartError(why));
            }
        };
        let of_cluster = definitions.take_if(|_| peers.is_some());
        startup.member = peers.map(|peers| (peers, runtime.handle().clone()));
        startup.topic_rules = listeners.shared_rules();
        if let Some(time) = time {
            startup.clock = Clock::manual(time);
        }
        let (node, threads) = startup
            .open(|settings, users, recovered| match &mut definitions {
                Some(parsed) => at_start::check(settings, users, parsed, recovered),
                None => Ok(()),
            })
            .map_err(StartError)?;
        let complete = || {
            let store = menzil_ingest::files::open_store(&node)?;
            if node.cluster.is_none() {
                menzil_ingest::backup::finish_restore(&node)?;
                at_start::carry_out(&node, definitions)?;
            }
            Ok(store)
        };
        let store = match complete() {
            Ok(store) => store,
            Err(error) => {
                threads.stop(&node);
                return Err(StartError(error));
            }
        };
        startup::finish(&node, listeners.rules());
        warn_about_users(&node);
        if let Some(record) = promotion
            && node.is_auditing()
        {
            menzil_node::audit::collector::append(&node, None, &record);
        }
        Ok(Self {
            ingest: Ingest::new(&node, store),
            links: Links::new(&node, configured),
            node,
            runtime,
            listeners,
            threads,
            signals,
            definitions: of_cluster,
            archive,
            started_empty,
            is_new,
        })
    }

    /// Serves until a stop is requested, then shuts down cleanly. `ready` is called once clients
    /// can connect; `sources` are read again on SIGHUP.
    pub fn run(self, sources: &Sources, ready: impl FnOnce(&Ready)) -> Result<(), StartError> {
        let Self {
            node,
            ingest,
            links,
            runtime,
            listeners,
            threads,
            signals,
            definitions,
            archive,
            started_empty,
            is_new,
        } = self;
        let socket = runtime.block_on(async {
            let mut stop = signals.map_or_else(Signals::new, Ok).map_err(StartError)?;
            let mut tasks = spawn_tasks(&node);
            tasks.push(tokio::spawn(Arc::clone(&ingest).run()));
            if !member::wait_for_second_voter(&node, &mut stop).await {
                node.begin_stop();
                return Ok(None);
            }
            let statistics = http::Socket::bind(&node.settings.data_dir);
            tasks.push(tokio::spawn(definitions::member::run(
                Arc::clone(&node),
                definitions,
            )));
            let admin = Admin::new(&node, &ingest, &links);
            if let Some(archive) = archive {
                admin.backups.monitor.update(|status| {
                    status.started_empty = started_empty;
                    status.is_new = is_new;
                });
                admin
                    .backups
                    .upload(&node, &ingest, archive)
                    .map_err(|error| StartError(format!("cannot start threads: {error}")))?;
            }
            tasks.push(tokio::spawn(admin.clone().sample_history()));
            let api = http::router(&admin);
            let path = statistics.as_ref().map(http::Socket::path);
            if let Some(statistics) = statistics {
                statistics.link_at(&node.settings.socket_link);
                tasks.push(tokio::spawn(
                    statistics.serve(Arc::clone(&node), api.clone()),
                ));
            }
            let listening = Ready {
                listeners: listeners
                    .each()
                    .map(|(listener, addresses)| (listener, addresses.first().copied()))
                    .filter(|(listener, address)| {
                        let is_listed = listener.protocol.names().is_listed_when_off;
                        address.is_some() || !listener.is_tls && is_listed
                    })
                    .map(|(listener, address)| (listener.name.clone(), address))
                    .collect(),
                data_dir: node.settings.data_dir.clone(),
            };
            let services = listeners.serve(&admin, &api, &mut tasks);
            tasks.push(tokio::spawn(Arc::clone(&links).run()));
            ready(&listening);
            notify("READY=1");
            let signal = tokio::select! {
                signal = stop.next(|| reload(&node, &services, sources)) => signal,
                () = node.stop_requested.notified() => "ctl",
            };
            notify("STOPPING=1");
            log::info("stopping", &[("signal", &signal)]);
            tokio::select! {
                () = stop_serving(&admin, tasks) => {}
                signal = stop.next(|| ()) => {
                    let left = node.connections.lock().len();
                    log::warn(
                        "second signal received: closing connections immediately",
                        &[("signal", &signal), ("connections", &left)],
                    );
                }
            }
            Ok::<_, StartError>(path)
        })?;
        if let Some(path) = socket {
            // What is left of it is removed at the next start.
            let _ = http::Socket::remove(&path);
        }
        // Connections that did not go by themselves go with the runtime; what they held
        // unsettled is in the journal.
        runtime.shutdown_timeout(Duration::from_secs(1));
        ingest.stop();
        threads.stop(&node);
        node.discards.flush();
        menzil_node::audit::collector::discard_deferred(&node);
        log::info("stopped", &[("uptime_ms", &node.clock.uptime_ms())]);
        crate::log::flush();
        Ok(())
    }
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
    let is_without_users = settings.mqtt_anonymous_user.is_empty()
        && settings.mqtt_anonymous != Anonymous::Never
        || settings.has_certificate_any_user();
    if settings.auth_backends == ["internal"]
        && !is_without_users
        && node.users.look(|all| all.accounts().next().is_none())
    {
        log::warn(
            "nobody can log in: guest is false and there are no users; `menzil hash-password` \
             prints an entry for the settings file",
            &[],
        );
    }
}

/// Says what the settings make of who can log in from where.
fn warn_about(settings: &Settings, listeners: &Listeners) {
    for (listener, addresses) in listeners.each() {
        let Some(address) = addresses.into_iter().find(|one| !is_loopback(one.ip())) else {
            continue;
        };
        let fields: &[log::Field<'_>] = &[("listener", &listener.name), ("address", &address)];
        if listener.protocol == Protocol::Metrics {
            log::warn(
                "remote hosts can read metrics and queue names without authentication",
                fields,
            );
        } else if !listener.is_tls {
            log::warn(exposed(settings), fields);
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

/// What it means to be reached from other machines.
fn exposed(settings: &Settings) -> &'static str {
    let guest =
        settings.guest && settings.default_user == "guest" && !settings.users.contains_key("guest");
    if !guest {
        "remote hosts can connect without TLS: passwords and messages are sent unencrypted"
    } else if settings.loopback_users.iter().any(|user| user == "guest") {
        "remote hosts can connect without TLS: passwords and messages are sent unencrypted; guest \
         may still log in over loopback only"
    } else {
        "remote hosts can connect without TLS: passwords and messages are sent unencrypted; guest \
         may log in from anywhere, because it is not in loopback_users"
    }
}

/// As many open files as the system allows, for each connection is one.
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
    let needed = connections_max as u64 + OTHER_FILES;
    if let Some(allowed) = allowed.filter(|allowed| *allowed < needed) {
        log::warn(
            "the open file limit is too low for connections_max, so excess connections will wait: \
             raise it with `ulimit -n` or LimitNOFILE",
            &[("allowed", &allowed), ("needed", &needed)],
        );
    }
}

/// Segments, sockets of the process itself.
const OTHER_FILES: u64 = 128;

/// Hands the leaderships over and closes the connections, each within a time limit.
async fn stop_serving(admin: &Admin, tasks: Vec<JoinHandle<()>>) {
    let node = &admin.node;
    menzil_node::monitoring::traces::review_before_stop(node).await;
    if node.keeps_connections() {
        moves::interrupt_in_process_clients(node);
        admin.links.stop().await;
        moves::hand_over(node).await;
        node.interrupt_clients();
        node.begin_stop();
    } else {
        node.interrupt_clients();
        admin.links.stop().await;
        node.begin_stop();
        // First, so that the clients find a leader when they reconnect to another node.
        moves::hand_over(node).await;
    }
    for task in tasks {
        let _ = task.await;
    }
    let left = node.connections.lock().len();
    if left > 0 {
        log::info(
            "waiting for clients to answer connection.close; send a second signal to stop \
             immediately",
            &[
                ("connections", &left),
                ("seconds_at_most", &node.settings.stop_seconds),
            ],
        );
    }
    let waiting = async {
        while !node.connections.lock().is_empty() {
            tokio::time::sleep(STOP_LOOK_EVERY).await;
        }
        node.http_connections.closed().await;
    };
    let patience = Duration::from_secs(node.settings.stop_seconds);
    if tokio::time::timeout(patience, waiting).await.is_err() {
        let left = node.connections.lock().len();
        log::warn(
            "connections did not close in time",
            &[
                ("connections", &left),
                ("http_connections", &node.http_connections.receiver_count()),
            ],
        );
    }
    if let Some(cluster) = &node.cluster {
        cluster.trunks.flush(TRUNKS_TIMEOUT).await;
    }
    admin.backups.finish().await;
}

/// How long other nodes may take to receive the last output of their clients.
const TRUNKS_TIMEOUT: Duration = Duration::from_secs(2);
const STOP_LOOK_EVERY: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_said_of_guest_is_what_holds() {
        let mut settings = Settings::default();
        assert!(exposed(&settings).contains("over loopback only"));
        settings.loopback_users.clear();
        assert!(exposed(&settings).contains("from anywhere"));
        settings.guest = false;
        assert!(!exposed(&settings).contains("guest"));
    }
}
