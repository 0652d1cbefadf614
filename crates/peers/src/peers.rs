//! A member's connections to the other members. A [`Link`] holds the state for one peer. Its two
//! *lanes* are lasting connections for replication frames, while each use of a named *service*
//! opens a connection of its own.
//!
//! One thread reads all lanes and writes their queued frames, and another accepts and authenticates
//! connections. Services and the join hook run on the caller's runtime.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::credentials::{Credentials, Peer};
use crate::files::{self, ClusterFiles};
use crate::hello::{Boot, Hello, Version};
use crate::lane::{Input, Lane};
use crate::link::Link;
use crate::refusal::Refusal;
use crate::report::Reporter;
use crate::roster::StoredRoster;
use crate::services::Hooks;
use crate::worker::Worker;
use crate::{pending, proof, socket, tls};

/// The connections between this node and the other members. Once started, it runs until `stop`.
pub struct Peers {
    pub(crate) credentials: Credentials,
    version: Mutex<Version>,
    pub(crate) acceptor: TlsAcceptor,
    pub(crate) connector: TlsConnector,
    /// The stored list of members and removed nodes.
    pub(crate) roster: Arc<StoredRoster>,
    pub(crate) hooks: Mutex<Hooks>,
    pub(crate) reporter: Arc<Reporter>,
    /// Whether any member has accepted this process.
    pub(crate) is_accepted: AtomicBool,
    /// The runtime of the thread that reads and writes the lanes.
    pub(crate) lane_runtime: Handle,
    pub(crate) started: OnceLock<RunningState>,
    /// The identity of this process, by which peers tell a restart from a copied data directory.
    boot: Boot,
    bound_at: Instant,
    /// The links by node ID. This lock is taken before `roster`.
    links: RwLock<BTreeMap<u64, Arc<Link>>>,
    listener: Mutex<Option<TcpListener>>,
    workers: Mutex<Option<Workers>>,
}

struct Workers {
    port: Worker,
    /// This keeps the thread of [`Peers::lane_runtime`] running.
    _lanes: Worker,
}

/// The state that exists only after [`Peers::start`].
pub(crate) struct RunningState {
    pub(crate) runtime: Handle,
    pub(crate) on_input: Box<dyn Fn(Vec<Input>) + Send + Sync>,
    peers: Weak<Peers>,
}

impl Peers {
    /// Binds the cluster port, loads the stored members, and counts this start.
    pub fn bind(credentials: Credentials, data_dir: &Path) -> Result<Arc<Self>, String> {
        Self::bind_as(Version::current(), credentials, data_dir)
    }

    /// As [`Peers::bind`], but announces another version.
    pub fn bind_as(
        version: Version,
        credentials: Credentials,
        data_dir: &Path,
    ) -> Result<Arc<Self>, String> {
        let files = ClusterFiles::in_data_dir(data_dir);
        if let Some(refusal) = files.read::<Refusal>(files::COPY_MARKER)? {
            return Err(format!(
                "the cluster has refused this node: {refusal}. If this directory is the original, \
                 stop the copy and delete {}",
                files.path(files::COPY_MARKER).display()
            ));
        }
        let listener = socket::listen(&credentials.peer.address)?;
        let port = Worker::start("cluster-port")?;
        let lanes = Worker::start("cluster-lanes")?;
        let peers = Self {
            version: Mutex::new(version),
            acceptor: tls::acceptor(&credentials)?,
            connector: tls::connector(&credentials)?,
            boot: Boot {
                id: u64::from_ne_bytes(proof::random()),
                starts: files.increment_start_count()?,
            },
            roster: Arc::new(StoredRoster::load(files, &credentials)?),
            credentials,
            hooks: Mutex::default(),
            reporter: Arc::default(),
            is_accepted: AtomicBool::new(false),
            lane_runtime: lanes.handle.clone(),
            started: OnceLock::new(),
            bound_at: Instant::now(),
            links: RwLock::default(),
            listener: Mutex::new(Some(listener)),
            workers: Mutex::new(Some(Workers {
                port,
                _lanes: lanes,
            })),
        };
        for member in peers.members() {
            peers.get_or_create_link(&member);
        }
        Ok(Arc::new(peers))
    }

    /// Starts to accept connections and to connect to the members. `input` is called with each
    /// batch of received frames and events. It must return quickly, because no lane is read
    /// meanwhile.
    pub fn start(
        self: &Arc<Self>,
        runtime: &Handle,
        input: impl Fn(Vec<Input>) + Send + Sync + 'static,
    ) {
        self.start_with(RunningState {
            runtime: runtime.clone(),
            on_input: Box::new(input),
            peers: Arc::downgrade(self),
        });
    }

    fn start_with(self: &Arc<Self>, started: RunningState) {
        let Some(listener) = self.listener.lock().take() else {
            return;
        };
        // The write lock ensures that each link is connected once, either here or by
        // `get_or_create_link`.
        let links = self.links.write();
        let _ = self.started.set(started);
        for link in links.values() {
            self.connect_lanes(link);
        }
        drop(links);

        if let Some(Workers { port, .. }) = &*self.workers.lock() {
            let peers = self.clone();
            let handle = move |socket, slot| peers.clone().accept(socket, slot);
            port.handle
                .spawn(pending::accept_all(listener, self.reporter.clone(), handle));
        }
    }

    /// Closes the port and the lanes, and drops the hooks. Open streams continue.
    pub fn stop(&self) {
        let workers = self.workers.lock().take();
        drop(workers);
        self.listener.lock().take();
        let _dropped_after_unlocking = std::mem::take(&mut *self.hooks.lock());
    }

    /// This node.
    pub fn me(&self) -> &Peer {
        &self.credentials.peer
    }

    /// This node's credentials.
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Returns the members that were last set or stored. A new cluster has only this node.
    pub fn members(&self) -> Vec<Peer> {
        self.roster.lock().members.clone()
    }

    /// Replaces the members and adds to the removed nodes. A change is synced before this returns.
    pub fn set_members(&self, mut members: Vec<Peer>, removed: Vec<u64>) {
        let mut roster = self.roster.lock();
        let mut newly_removed = Vec::new();
        for id in removed {
            let is_new = roster.removed.insert(id);
            if is_new {
                newly_removed.push(id);
            }
        }
        members.retain(|member| !roster.removed.contains(&member.id));
        let previous_members = std::mem::replace(&mut roster.members, members.clone());
        drop(roster);

        for id in &newly_removed {
            if let Some(link) = self.links.write().remove(id) {
                link.remove();
            }
        }
        for member in members
            .iter()
            .filter(|member| !previous_members.contains(member))
        {
            if let Some(link) = self.get_or_create_link(member) {
                link.state.lock().peer.clone_from(member);
            }
        }
        if previous_members != members || !newly_removed.is_empty() {
            self.roster.store();
        }
    }

    /// Writes or queues a frame without blocking. Frames of one lane arrive in order. A frame is
    /// dropped while the lane is disconnected, or if 64 MiB are already queued.
    pub fn send(&self, to: u64, lane: Lane, frame: Vec<u8>) {
        if let Some(link) = self.links.read().get(&to) {
            link.outboxes.get(lane).push(frame);
        }
    }

    /// Whether both lanes to that node are connected.
    pub fn is_connected(&self, id: u64) -> bool {
        self.link(id).is_some_and(|link| {
            link.outboxes.control.is_connected() && link.outboxes.entries.is_connected()
        })
    }

    /// Whether that node's port refuses connections, which shows that its process is not running.
    pub fn is_port_closed(&self, id: u64) -> bool {
        self.link(id)
            .is_some_and(|link| link.state.lock().is_port_closed)
    }

    /// The version in that node's last accepted hello, or this node's own.
    pub fn version_of(&self, id: u64) -> Option<Version> {
        if id == self.me().id {
            return Some(self.version());
        }
        let (_, version) = self.link(id)?.state.lock().process.clone()?;
        Some(version)
    }

    /// Raises the oldest protocol version that this node accepts from other nodes. Fails with this
    /// node's version if it does not support `protocol_min` itself.
    pub fn require_protocol(&self, protocol_min: u32) -> Result<(), Version> {
        let mut version = self.version.lock();
        if version.protocol_max < protocol_min {
            return Err(version.clone());
        }
        version.protocol_min = version.protocol_min.max(protocol_min);
        Ok(())
    }

    pub(crate) fn version(&self) -> Version {
        self.version.lock().clone()
    }

    pub(crate) fn hello(&self) -> Hello {
        Hello {
            peer: self.credentials.peer(),
            version: self.version(),
            boot: self.boot,
            uptime_ms: self.uptime_ms(),
        }
    }

    pub(crate) fn uptime_ms(&self) -> u64 {
        u64::try_from(self.bound_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Passes received frames and events to the callback given to [`Peers::start`].
    pub(crate) fn dispatch_input(&self, inputs: Vec<Input>) {
        if let Some(started) = self.started.get() {
            (started.on_input)(inputs);
        }
    }

    pub(crate) fn link(&self, id: u64) -> Option<Arc<Link>> {
        self.links.read().get(&id).cloned()
    }

    /// Returns the link to the peer, creating it if needed. Returns `None` for this node and for a
    /// removed one.
    pub(crate) fn get_or_create_link(&self, peer: &Peer) -> Option<Arc<Link>> {
        if let Some(link) = self.link(peer.id) {
            return Some(link);
        }
        let mut links = self.links.write();
        if peer.id == self.me().id || self.roster.lock().removed.contains(&peer.id) {
            return None;
        }
        let link = links.entry(peer.id).or_insert_with(|| {
            let link = Arc::new(Link::new(peer.clone()));
            self.connect_lanes(&link);
            link
        });
        Some(link.clone())
    }

    /// Spawns the tasks that keep a link's lanes connected. It does nothing before the start.
    fn connect_lanes(&self, link: &Arc<Link>) {
        if let Some(started) = self.started.get()
            && let Some(peers) = started.peers.upgrade()
        {
            for lane in [Lane::Control, Lane::Entries] {
                let peers = peers.clone();
                let link = link.clone();
                self.lane_runtime.spawn(async move {
                    link.run_until_removed(Box::pin(peers.keep_connected(&link, lane)))
                        .await;
                });
            }
        }
    }
}
