//! A whole server: start, serve, stop.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use menzil_amqp::SessionConfig;
use menzil_core::ShardSettings;
use menzil_journal::{Journal, OpenError, Options, OsDisk};
use menzil_model::Name;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::alarms::{self, Alarms};
use crate::backends::Backends;
use crate::clock::{Clock, note};
use crate::config::{Anonymous, Settings, Sources};
use crate::driver::checkpointer::Call;
use crate::driver::pause::Pause;
use crate::driver::recovery::Recovery;
use crate::driver::shard_driver::ShardDriver;
use crate::driver::shards::Shards;
use crate::driver::{Node, checkpointer, commit_loop, fetcher, shards, stop_node};
use crate::events::{self, Events};
use crate::listeners::Listeners;
use crate::metrics::Metrics;
use crate::pager::Pager;
use crate::reload::reload;
use crate::scratch::ScratchFile;
use crate::systemd::notify;
use crate::tls::{self, Tls};
use crate::users::{Users, is_loopback};
use crate::{access, definitions, log, mqtt, sasl};

/// A body over this size is journaled in parts of it.
const CHUNK_BYTES: usize = 1 << 20;

/// Why a server did not start.
#[derive(Debug)]
pub struct StartError(String);

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for StartError {}

/// What a server that is ready has to say.
#[derive(Clone, Debug)]
pub struct Ready {
    /// Each listener by its setting, and where clients connect; `None` where it is off.
    pub listeners: Vec<(String, Option<SocketAddr>)>,
    /// The data folder.
    pub data_dir: PathBuf,
}

/// A server with its threads.
pub struct Server {
    node: Arc<Node>,
    runtime: Runtime,
    listeners: Listeners,
    threads: Threads,
}

struct Threads {
    commit: thread::JoinHandle<()>,
    fetchers: Vec<thread::JoinHandle<()>>,
    pager: thread::JoinHandle<()>,
    checkpointer: thread::JoinHandle<()>,
    stop_checkpointer: mpsc::Sender<Call>,
}

impl Server {
    /// Binds the listeners, recovers the data folder and starts the threads. Nobody is served
    /// before [`Server::run`]; a port that is taken leaves no half-made folder.
    pub fn start(settings: Settings) -> Result<Self, StartError> {
        let mut clock = Clock::start();
        let users = Users::new(&settings).map_err(StartError)?;
        let backends = Backends::new(&settings).map_err(StartError)?;
        let tls = Tls::new(&settings).map_err(StartError)?;
        let mut definitions = definitions::at_start::read(&settings, &users).map_err(StartError)?;
        raise_file_limit(settings.connections_max);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .thread_name("menzil")
            .build()
            .map_err(|error| StartError(format!("cannot start threads: {error}")))?;
        let listeners = runtime
            .block_on(Listeners::bind(&settings))
            .map_err(StartError)?;
        warn_about(&settings, &listeners);
        let pager = Pager::new(settings.data_dir.clone(), settings.paging_bytes_max.0);
        let mut recovery = Recovery::new(shard_settings(&settings, &pager));
        let journal = open_journal(&settings, &mut recovery)?;
        note::resume(&mut clock, &mut recovery, journal.report().last_seconds);
        let (stopping, _) = watch::channel(false);
        users.catalog.recovered(recovery.catalog.clone());
        let shards = start_shards(
            (&settings, &users),
            &clock,
            &journal,
            recovery,
            definitions.as_mut(),
        )?;
        let (call, calls) = mpsc::channel();
        let node = Arc::new(Node {
            session: Arc::new(session_config(&settings)),
            clock,
            stop_asked: tokio::sync::Notify::new(),
            refusals_logged: crate::ration::Ration::default(),
            maintenance: crate::maintenance::Maintenance::default(),
            catalog: Arc::clone(&users.catalog),
            logins: access::Logins::default(),
            rehashes: access::Rehashes::default(),
            seats: access::Seats::default(),
            users: Arc::new(users),
            journal,
            pause: Pause::new(call.clone()),
            shards,
            fetches: fetcher::Fetches::default(),
            pager,
            links: parking_lot::Mutex::default(),
            connections_accepted: AtomicU64::new(0),
            connections_refused: AtomicU64::new(0),
            mqtt_denied: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            assembling_bytes: AtomicU64::new(0),
            held_back: parking_lot::Mutex::default(),
            publisher_waits: tokio::sync::Notify::new(),
            committed: parking_lot::Mutex::new(()),
            commits: parking_lot::Condvar::new(),
            alarms: Alarms::new(&settings),
            events: Events::new(&settings),
            discards: crate::discards::Discards::default(),
            subscriber_memory: mqtt::memory::SubscriberMemory::default(),
            metrics: Metrics::default(),
            history: crate::history::History::default(),
            listening: parking_lot::Mutex::default(),
            http_sessions: crate::http::Sessions::default(),
            backends,
            tls,
            stopping,
            backups: crate::backup::Backups::new(),
            settings,
        });
        alarms::watermarks::look(&node);
        let watched = Arc::downgrade(&node);
        node.journal.on_room(move || {
            if let Some(node) = watched.upgrade() {
                node.publisher_waits.notify_one();
            }
        });
        let threads = Threads::start(&node, call, calls)
            .map_err(|error| StartError(format!("cannot start threads: {error}")))?;
        commit_start(&node);
        note::renew(&node);
        mqtt::mark_stored_sessions(&node);
        if let Err(error) = definitions::at_start::carry_out(&node, definitions) {
            threads.stop(&node);
            return Err(StartError(error));
        }
        mqtt::memory::adjust(&node);
        alarms::body_cache::adjust(&node);
        mqtt::review::at_start(&node, listeners.rules());
        warn_about_users(&node);
        Ok(Self {
            node,
            runtime,
            listeners,
            threads,
        })
    }

    /// Serves until it is asked to stop, and does so cleanly. `ready` is called once clients can
    /// connect; `sources` are those of the settings, which SIGHUP reads again.
    pub fn run(self, sources: &Sources, ready: impl FnOnce(&Ready)) -> Result<(), StartError> {
        let Self {
            node,
            runtime,
            listeners,
            threads,
        } = self;
        let socket = runtime.block_on(async {
            let mut stop = Signals::new()?;
            let statistics = crate::http::Socket::bind(&node.settings.data_dir);
            let mut tasks = background_tasks(&node);
            tasks.push(tokio::spawn(tls::watch(Arc::clone(&node))));
            tasks.push(tokio::spawn(crate::history::sample_loop(Arc::clone(&node))));
            let api = crate::http::router(&node);
            let path = statistics.as_ref().map(crate::http::Socket::path);
            if let Some(statistics) = statistics {
                tasks.push(tokio::spawn(
                    statistics.serve(Arc::clone(&node), api.clone()),
                ));
            }
            let listening = Ready {
                listeners: listeners
                    .each()
                    .filter(|(name, address, _)| address.is_some() || !node.settings.is_tls(name))
                    .map(|(name, address, _)| (name.to_owned(), address))
                    .collect(),
                data_dir: node.settings.data_dir.clone(),
            };
            let services = listeners.serve(&node, &api, &mut tasks);
            ready(&listening);
            notify("READY=1");
            let signal = tokio::select! {
                signal = stop.next(|| reload(&node, &services, sources)) => signal,
                () = node.stop_asked.notified() => "ctl",
            };
            notify("STOPPING=1");
            log::info("stopping", &[("signal", &signal)]);
            tokio::select! {
                () = stop_serving(&node, tasks) => {}
                signal = stop.next(|| ()) => {
                    let left = node.links.lock().len();
                    log::warn(
                        "second signal: connections are cut off",
                        &[("signal", &signal), ("connections", &left)],
                    );
                }
            }
            Ok::<_, StartError>(path)
        })?;
        if let Some(path) = socket {
            // What is left of it is removed at the next start.
            let _ = crate::http::Socket::remove(&path);
        }
        // Connections that did not go by themselves go with the runtime; what they held
        // unsettled is in the journal.
        runtime.shutdown_timeout(Duration::from_secs(1));
        threads.stop(&node);
        node.discards.flush();
        log::info("stopped", &[("uptime_ms", &node.clock.uptime_ms())]);
        log::flush();
        Ok(())
    }
}

/// New virtual hosts are there once their first facts are on disk.
fn commit_start(node: &Node) {
    if node.journal.is_overdrawn() {
        log::warn(
            "the disk is full: if the start waits here, free some space",
            &[],
        );
    }
    for shard in node.shards.all() {
        node.wait_appended(shard.id);
    }
}

fn warn_about_users(node: &Node) {
    if node.settings.auth_backends == ["internal"]
        && node.users.look(|all| all.accounts().next().is_none())
    {
        log::warn(
            "nobody can log in: guest is false and there are no users; `menzil hash-password` \
             makes an entry for the settings file",
            &[],
        );
    }
}

/// Says what the settings make of who can log in from where.
fn warn_about(settings: &Settings, listeners: &Listeners) {
    for (listener, address, of_mqtt) in listeners.each() {
        let Some(address) = address.filter(|address| !is_loopback(address.ip())) else {
            continue;
        };
        let fields: &[log::Field<'_>] = &[("listener", &listener), ("address", &address)];
        if listener.starts_with("metrics") {
            log::warn(
                "other machines can read metrics, and names of queues, without a login",
                fields,
            );
        } else if !settings.is_tls(listener) {
            log::warn(exposed(settings), fields);
        } else if settings.guest && !settings.loopback_users.iter().any(|user| user == "guest") {
            log::warn(
                "guest may log in from anywhere, for loopback_users does not name it",
                fields,
            );
        }
        if of_mqtt.is_some_and(|own| own.mqtt_anonymous == Anonymous::Always) {
            log::warn(
                "MQTT clients of other machines need no user name, for mqtt_anonymous is \"always\"",
                fields,
            );
        }
    }
}

/// What it means to be reached from other machines.
fn exposed(settings: &Settings) -> &'static str {
    let guest = settings.guest && !settings.users.contains_key("guest");
    if !guest {
        "other machines can connect, and there is no TLS: passwords and messages can be read on \
         the way"
    } else if settings.loopback_users.iter().any(|user| user == "guest") {
        "other machines can connect, and there is no TLS: passwords and messages can be read on \
         the way; guest may still log in over loopback only"
    } else {
        "other machines can connect, and there is no TLS: passwords and messages can be read on \
         the way; guest may log in from anywhere, for loopback_users does not name it"
    }
}

/// Once, at the start; whose folder it is decides.
fn warn_about_folder(path: &Path) {
    use std::os::unix::fs::PermissionsExt as _;
    let Ok(metadata) = std::fs::metadata(path) else {
        return;
    };
    let mode = metadata.permissions().mode() & 0o777;
    if mode & OTHERS != 0 {
        log::warn(
            "other users of this machine may look into the data folder, where messages lie: \
             `chmod -R go= DIR` keeps them out",
            &[
                ("data_dir", &path.display()),
                ("mode", &format!("{mode:03o}")),
            ],
        );
    }
}

const OTHERS: u32 = 0o007;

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
            "fewer files may be open than connections_max needs: connections past that wait; \
             raise it with `ulimit -n` or LimitNOFILE",
            &[("allowed", &allowed), ("needed", &needed)],
        );
    }
}

/// Segments, sockets of the process itself.
const OTHER_FILES: u64 = 128;

/// A chunk fits into a segment, with company.
pub(crate) fn chunk_bytes(settings: &Settings) -> usize {
    let quarter = usize::try_from(settings.segment_bytes.0 / 4).unwrap_or(CHUNK_BYTES);
    quarter.min(CHUNK_BYTES)
}

fn shard_settings(settings: &Settings, pager: &Arc<Pager>) -> ShardSettings {
    let scratch = ScratchFile::new(settings.data_dir.clone()).with_pager(pager);
    ShardSettings {
        content_bytes_max: settings.body_cache_bytes.0,
        index_page_entries: settings.index_page_entries,
        index_bytes_max: settings.index_bytes_max.0,
        scratch: Some(Arc::new(scratch)),
        event_virtual_host: events::virtual_host(settings),
        nanoseconds: Some(crate::clock::nanoseconds),
        credit_bytes: settings.delivery_credit_bytes.0,
        transaction_bytes_max: settings.tx_bytes_max.0,
        dead_letter_counts_client_headers: settings.dead_letter_counts_client_headers,
        chunk_bytes: chunk_bytes(settings),
        sessions: mqtt::session_settings(settings),
        ..ShardSettings::default()
    }
}

fn session_config(settings: &Settings) -> SessionConfig {
    SessionConfig {
        product: settings.product.clone(),
        mechanisms: sasl::offered(settings, false),
        channel_max: settings.channel_max,
        frame_bytes_max: settings.frame_max.as_u32(),
        heartbeat_seconds: settings.heartbeat_seconds,
        message_bytes_max: settings.message_bytes_max.0,
        assembling_bytes_max: settings.assembling_bytes_per_connection.0,
        chunk_bytes: chunk_bytes(settings),
        handshake_ms: settings.handshake_timeout_seconds.saturating_mul(1000),
        ..SessionConfig::default()
    }
}

fn journal_options(settings: &Settings) -> Options {
    Options {
        segment_bytes: settings.segment_bytes.0,
        record_bytes_max: RECORD_BYTES_MAX,
        // Publishers wait unread past `journal_pending_bytes_max`; what was read is never
        // refused for it.
        pending_bytes_max: u64::MAX,
        checkpoint_reserve_bytes: (settings.segment_bytes.0 / 8).min(1 << 20),
        log_reserve_bytes: (settings.segment_bytes.0 / 8).min(8 << 20),
        evacuation_reserve_bytes: (settings.segment_bytes.0 / 8).min(8 << 20),
        clock: crate::clock::system_seconds,
        ..Options::default()
    }
}

const RECORD_BYTES_MAX: u64 = 512 << 20;

fn open_journal(
    settings: &Settings,
    recovery: &mut Recovery,
) -> Result<Journal<OsDisk>, StartError> {
    let path = &settings.data_dir;
    let error =
        |what: &dyn fmt::Display| StartError(format!("data folder {}: {what}", path.display()));
    if path.join(menzil_journal::backup::MANIFEST).exists() {
        return Err(error(
            &"it is a backup, or a restore that was cut off: `menzil restore` makes a data folder",
        ));
    }
    if let Some(foreign) = foreign_file(path) {
        return Err(error(&format_args!(
            "it holds {foreign:?} and no journal: set data_dir to an empty folder, or a new one"
        )));
    }
    let disk = OsDisk::new(path).map_err(|e| {
        error(&format_args!(
            "cannot open it: {e}; set data_dir to a folder that can be written"
        ))
    })?;
    warn_about_folder(path);
    Journal::open(disk, journal_options(settings), recovery).map_err(|e| {
        if matches!(e, OpenError::Locked) {
            return error(
                &"another server runs on it: stop that one, or set data_dir to another folder",
            );
        }
        let advice = format_advice(path, &e).unwrap_or_else(|| next_step(&e).to_owned());
        let command_end = format!(" {}`", path.display());
        error(&format!("{e}{advice}").replace(" DIR`", &command_end))
    })
}

/// What to do about an error whose own text does not say so.
fn next_step(error: &OpenError) -> &'static str {
    if let OpenError::Io { error, .. } = error
        && error.kind() == io::ErrorKind::PermissionDenied
    {
        "; give it to the user that runs the server: `chown -R USER DIR`"
    } else if matches!(error, OpenError::NewerFormat { .. }) {
        "; start the newer Menzil that wrote it, or run `menzil restore` on a backup from before \
         the upgrade"
    } else if matches!(error, OpenError::Full) {
        "; free some space, see `df -h DIR`"
    } else if error.to_string().contains("`menzil ") {
        ""
    } else {
        "; correct that, then check it with `menzil journal verify DIR`"
    }
}

/// Something in a folder without a journal that Menzil would not have put there: the folder is
/// somebody else's.
fn foreign_file(path: &Path) -> Option<String> {
    let mut foreign = None;
    for entry in std::fs::read_dir(path).ok()?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == "format" {
            return None;
        }
        // A first start that was cut off leaves some of these.
        let is_ours = menzil_journal::is_own_name(&name) || name.starts_with("menzil");
        if !is_ours && name != "lost+found" && !name.starts_with('.') {
            foreign = Some(name);
        }
    }
    foreign
}

/// What to do about a folder without a `format` file that can be read, to follow the error.
pub fn format_advice(data_dir: &Path, error: &OpenError) -> Option<String> {
    let OpenError::Format { .. } = error else {
        return None;
    };
    let dir = data_dir.display();
    Some(format!(
        "; if Menzil made this folder and its format file was deleted or damaged, put it back: \
         `echo menzil journal 3 > {dir}/format`; if not, name another folder"
    ))
}

/// Completes the recovered shards and says what was recovered.
fn start_shards(
    (settings, users): (&Settings, &Users),
    clock: &Clock,
    journal: &Journal<OsDisk>,
    mut recovery: Recovery,
    definitions: Option<&mut definitions::Parsed>,
) -> Result<Shards, StartError> {
    let mut configured = Vec::new();
    for name in &settings.virtual_hosts {
        let name = Name::new(name.as_bytes())
            .ok_or_else(|| StartError(format!("virtual host name {name:?} is too long")))?;
        configured.push(name);
    }
    let quarantined = recovery.quarantined();
    let mut shards = Vec::new();
    let recovered = recovery.finish(&configured);
    for (text, name) in settings.virtual_hosts.iter().zip(&configured) {
        if recovered.iter().any(|one| one.is_new && one.name == *name) {
            crate::catalog::check_new_name("virtual_hosts", text).map_err(StartError)?;
        }
    }
    if let Some(parsed) = definitions {
        definitions::at_start::check(settings, users, parsed, &recovered).map_err(StartError)?;
    }
    let took_ms = clock.uptime_ms();
    for one in &recovered {
        let (mut run, mut needed, mut found) = ((0, 0, 0), 0, 0);
        one.shard.needs(&mut |first, count, references| {
            let (of, records, each) = run;
            if each == references && of + records == first {
                run.1 += count;
                return;
            }
            needed += records;
            found += journal.need(one.id, of, records, each);
            run = (first, count, references);
        });
        let (first, count, references) = run;
        needed += count;
        found += journal.need(one.id, first, count, references);
        if found < needed {
            log::error(
                "records that queues need are missing; `menzil journal verify` names them",
                &[("virtual_host", &one.name), ("records", &(needed - found))],
            );
        }
    }
    journal.needs_known();
    for mut one in recovered {
        one.shard.start(
            clock.now_ms(),
            &one.name,
            &mut crate::driver::ShardLog::new(journal, one.id),
        );
        let objects = one.shard.summary();
        log::info(
            if one.is_new {
                "virtual host created"
            } else {
                "virtual host recovered"
            },
            &[
                ("name", &one.name),
                ("exchanges", &objects.exchanges),
                ("queues", &objects.queues),
                ("bindings", &objects.bindings),
                ("messages", &objects.messages),
            ],
        );
        let driver = ShardDriver::new(one.id, one.name.clone(), one.shard, journal.marks(one.id));
        driver.describe(recovery.catalog.vhost(one.name.as_bytes()));
        shards.push(Arc::new(driver));
    }
    let report = journal.report();
    log::info(
        "data folder recovered",
        &[
            ("data_dir", &settings.data_dir.display()),
            ("virtual_hosts", &shards.len()),
            ("segments", &report.segments),
            ("checkpoints", &report.checkpoints.len()),
            ("records_replayed", &report.records),
            ("quarantined", &quarantined),
            ("checkpoints_damaged", &report.checkpoints_damaged.len()),
            ("took_ms", &took_ms),
        ],
    );
    if let Some(torn) = &report.torn {
        log::info(
            "the last write before the crash was cut off",
            &[("what", torn)],
        );
    }
    for name in &report.checkpoints_damaged {
        log::warn(
            "a checkpoint is damaged; the log from the one before it, or from its start, was replayed",
            &[("file", name)],
        );
    }
    for warning in journal.warnings() {
        log::warn("check the data directory", &[("what", warning)]);
    }
    for damage in &report.harmless {
        log::warn("damage that cost no record", &[("what", damage)]);
    }
    Ok(Shards::new(shards, recovery.vacant, recovery.settings))
}

impl Threads {
    fn start(
        node: &Arc<Node>,
        stop_checkpointer: mpsc::Sender<Call>,
        calls: mpsc::Receiver<Call>,
    ) -> io::Result<Self> {
        let spawn = |name: &str, work: Box<dyn FnOnce(Arc<Node>) + Send>| {
            let node = Arc::clone(node);
            thread::Builder::new().name(name.to_owned()).spawn(move || {
                let _watched = StopsWithoutIt;
                work(node);
            })
        };
        Ok(Self {
            commit: spawn("journal", Box::new(|node| commit_loop(&node)))?,
            fetchers: (0..node.settings.read_threads)
                .map(|_| spawn("reader", Box::new(|node| fetcher::fetch_loop(&node))))
                .collect::<io::Result<_>>()?,
            pager: spawn("pager", Box::new(|node| node.write_paged()))?,
            checkpointer: spawn(
                "checkpoint",
                Box::new(move |node| checkpointer::checkpoint_loop(&node, &calls)),
            )?,
            stop_checkpointer,
        })
    }

    /// In order: no more reads, a last checkpoint, then the journal is closed.
    fn stop(self, node: &Node) {
        node.journal.limit_waiting(STOP_TRIES);
        node.fetches.close();
        for fetcher in self.fetchers {
            join(fetcher);
        }
        node.pager.stop();
        join(self.pager);
        // One that is gone has stopped the node.
        let _ = self.stop_checkpointer.send(Call::Stop);
        join(self.checkpointer);
        for shard in node.shards.all() {
            shard.stop(node);
        }
        checkpointer::checkpoint_all(node);
        node.journal.close();
        join(self.commit);
    }
}

/// A node without one of its threads would wait for it for ever.
struct StopsWithoutIt;

impl Drop for StopsWithoutIt {
    fn drop(&mut self) {
        if thread::panicking() {
            stop_node("a thread failed: this is a bug, please report it");
        }
    }
}

/// A thread of ours that panicked has said so itself.
fn join(thread: thread::JoinHandle<()>) {
    let _ = thread.join();
}

fn background_tasks(node: &Arc<Node>) -> Vec<JoinHandle<()>> {
    let mut tasks = vec![tokio::spawn(shards::tend(Arc::clone(node)))];
    if node.settings.password_rehash {
        tasks.push(tokio::spawn(access::rehash_loop(Arc::clone(node))));
    }
    tasks.push(tokio::spawn(alarms::journal::watch(Arc::clone(node))));
    tasks.push(tokio::spawn(alarms::watermarks::watch(Arc::clone(node))));
    tasks.push(tokio::spawn(note::renew_loop(Arc::clone(node))));
    tasks.push(tokio::spawn(events::announce_loop(Arc::clone(node))));
    tasks.push(tokio::spawn(crate::discards::warn_loop(Arc::clone(node))));
    tasks
}

/// Connections say goodbye, a bounded time long.
async fn stop_serving(node: &Node, tasks: Vec<JoinHandle<()>>) {
    node.stopping.send_replace(true);
    for task in tasks {
        let _ = task.await;
    }
    let left = node.links.lock().len();
    if left > 0 {
        log::info(
            "waiting for clients to answer connection.close; a second signal ends it",
            &[
                ("connections", &left),
                ("seconds_at_most", &node.settings.stop_seconds),
            ],
        );
    }
    let waiting = async {
        while !node.links.lock().is_empty() {
            tokio::time::sleep(STOP_LOOK_EVERY).await;
        }
    };
    let patience = Duration::from_secs(node.settings.stop_seconds);
    if tokio::time::timeout(patience, waiting).await.is_err() {
        let left = node.links.lock().len();
        log::warn(
            "connections did not close in time",
            &[("connections", &left)],
        );
    }
    node.backups.finish().await;
}

/// The signals that ask a server to stop, or to reload.
struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    hangup: tokio::signal::unix::Signal,
}

impl Signals {
    fn new() -> Result<Self, StartError> {
        use tokio::signal::unix::{SignalKind, signal};
        let error = |error: io::Error| StartError(format!("cannot listen for signals: {error}"));
        Ok(Self {
            terminate: signal(SignalKind::terminate()).map_err(error)?,
            interrupt: signal(SignalKind::interrupt()).map_err(error)?,
            hangup: signal(SignalKind::hangup()).map_err(error)?,
        })
    }

    /// The next that asks to stop.
    async fn next(&mut self, on_hangup: impl Fn()) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return "SIGTERM",
                _ = self.interrupt.recv() => return "SIGINT",
                Some(()) = self.hangup.recv() => on_hangup(),
            }
        }
    }
}

/// The socket's path in a data folder.
pub fn stats_socket(data_dir: &Path) -> PathBuf {
    data_dir.join("menzil.sock")
}

/// Five seconds of waiting for space. What is not written by then was never acknowledged.
const STOP_TRIES: u32 = 20;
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
