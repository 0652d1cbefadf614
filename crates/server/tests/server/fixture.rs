//! A whole server in the test's process, with its own directory, ports and time.
//!
//! Invariant: a method that starts the node or changes its time returns only after the timers that
//! fire have done their work.

mod http;
mod mqtt;
mod port;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock, Once, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use menzil_base::clock::{ManualTime, system_ms};
use menzil_node::driver::Node;
use menzil_server::config::{Flag, Sources, load};
use menzil_server::{Server, member};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use tempfile::TempDir;
use tokio::runtime::{Handle, RuntimeMetrics};

pub(crate) use http::Api;
pub(crate) use mqtt::MqttClient;
use port::Port;

pub(crate) const MILLISECOND: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The real time after which a wait fails the test.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Every node's time begins at the same whole minute, so that timers have the same phase in each run.
static START_MS: LazyLock<u64> = LazyLock::new(|| system_ms() / 60_000 * 60_000);

/// A node that is stopped when it is dropped. Its directory, ports and time survive a restart.
pub(crate) struct TestNode {
    directory: TempDir,
    sources: Sources,
    time: &'static ManualTime,
    amqp: Port,
    mqtt: Port,
    http: Port,
    cluster: Port,
    running: Option<Running>,
}

struct Running {
    node: Arc<Node>,
    runtime: RuntimeMetrics,
    thread: JoinHandle<()>,
}

impl TestNode {
    /// A node that has not started yet.
    pub(crate) fn new() -> Self {
        let mut node = Self {
            directory: TempDir::new().unwrap(),
            sources: Sources::default(),
            time: ManualTime::starting_at(*START_MS),
            amqp: Port::reserve(),
            mqtt: Port::reserve(),
            http: Port::reserve(),
            cluster: Port::reserve(),
            running: None,
        };
        node.set("data_dir", node.directory.path().display().to_string());
        node.set("amqp", node.amqp.address.to_string());
        node.set("mqtt", node.mqtt.address.to_string());
        node.set("http", node.http.address.to_string());
        node.set("stream", "off");
        node.set("metrics", "off");
        node.set("segment_bytes", "4MiB");
        node
    }

    pub(crate) fn started() -> Self {
        let mut node = Self::new();
        node.start();
        node
    }

    /// Changes a setting for the next start, as `--set` does.
    pub(crate) fn set(&mut self, key: &str, text: impl Into<String>) {
        self.sources.flags.push(Flag {
            place: format!("--set {key}"),
            key: key.to_owned(),
            text: text.into(),
        });
    }

    pub(crate) fn start(&mut self) {
        keep_default_signal_actions();
        let sources = self.sources.clone();
        let server = Server::start_with_time(load(&sources).unwrap(), self.time).unwrap();
        let node = Arc::clone(server.node());
        let (sender, ready) = mpsc::channel();
        let thread = thread::spawn(move || {
            server
                .run(&sources, |_| {
                    sender.send(Handle::current().metrics()).unwrap();
                })
                .unwrap();
        });
        let runtime = ready.recv_timeout(TIMEOUT).unwrap();
        self.running = Some(Running {
            node,
            runtime,
            thread,
        });
        self.settle();
    }

    /// Starts the node as the first member of a new cluster.
    pub(crate) fn found_cluster(&mut self) {
        let address = self.cluster.address.to_string();
        member::init(self.directory.path(), &address).unwrap();
        self.set("cluster", address);
        self.start();
    }

    /// Starts the node as a new member of another node's cluster.
    pub(crate) fn join(&mut self, member: &Self) {
        let reply = member.api().post("cluster/tokens", &json!({}));
        self.set("cluster", self.cluster.address.to_string());
        self.set("cluster_join", reply["token"].as_str().unwrap());
        self.start();
    }

    /// Stops the node as SIGTERM does.
    pub(crate) fn stop(&mut self) {
        let Running {
            node,
            runtime,
            thread,
        } = self.running.take().unwrap();
        drop(runtime);
        node.stop_requested.notify_one();
        wait_until("the server has stopped", || thread.is_finished());
        thread.join().unwrap();
        // The last owner of the journal unlocks the directory.
        let journal = Arc::clone(&node.journal);
        drop(node);
        wait_until("the node is freed", || Arc::strong_count(&journal) == 1);
    }

    /// Moves the time forward in one step, so a periodic task runs at most once. The node may be
    /// stopped.
    pub(crate) fn advance(&self, step: Duration) {
        self.change_time(|time| time.advance(step));
    }

    /// Keeps all timers from firing, also after a restart. The node still serves clients.
    pub(crate) fn hold_timers(&self) {
        self.change_time(|time| time.set_timers_paused(true));
    }

    pub(crate) fn release_timers(&self) {
        self.change_time(|time| time.set_timers_paused(false));
    }

    /// Waits until no task can run and no timer's round is in progress.
    pub(crate) fn settle(&self) {
        let Some(Running { runtime, .. }) = &self.running else {
            return;
        };
        wait_until("the timers have done their work", || {
            // A worker's count is odd while it is parked. If the counts do not change, no task ran
            // while the other conditions were read.
            let counts = park_counts(runtime);
            counts.iter().all(|count| count % 2 == 1)
                && !self.time.has_timer_work()
                && runtime.global_queue_depth() == 0
                && counts == park_counts(runtime)
        });
    }

    /// The state of the running node, for what no client can see or do.
    pub(crate) fn state(&self) -> &Node {
        &self.running.as_ref().unwrap().node
    }

    /// The HTTP API, as an administrator.
    pub(crate) fn api(&self) -> Api {
        self.api_as("guest")
    }

    /// The HTTP API, as a user whose password is its name.
    pub(crate) fn api_as(&self, user: &str) -> Api {
        Api::new(self.http.address, user)
    }

    pub(crate) fn amqp_uri(&self) -> String {
        format!("amqp://guest:guest@{}", self.amqp.address)
    }

    fn change_time(&self, change: impl FnOnce(&ManualTime)) {
        // A task that has yet to set its timer would otherwise count from the new time.
        self.settle();
        change(self.time);
        if let Some(running) = &self.running {
            // Each connection then sets its timer again.
            running.node.wake_connections();
        }
        self.settle();
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        let Some(running) = &self.running else { return };
        if thread::panicking() {
            // A second panic, or a node that loses its files, would end the other tests too.
            self.directory.disable_cleanup(true);
            running.node.stop_requested.notify_one();
        } else {
            self.stop();
        }
    }
}

/// Waits for work that no timer starts, such as a delivery. The time of the nodes does not move.
#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out waiting until {what}"
        );
        thread::sleep(MILLISECOND.max(started.elapsed() / 10));
    }
}

fn park_counts(runtime: &RuntimeMetrics) -> Vec<u64> {
    (0..runtime.num_workers())
        .map(|worker| runtime.worker_park_unpark_count(worker))
        .collect()
}

/// A server handles these signals, so they would otherwise not end the test program.
fn keep_default_signal_actions() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        for signal in [SIGINT, SIGTERM] {
            let always = Arc::new(AtomicBool::new(true));
            signal_hook::flag::register_conditional_default(signal, always).unwrap();
        }
    });
}
