//! The state of a node that is a member of a cluster (ADR 0030). [`crate::cluster::replication`]
//! acts on it.
//!
//! Locks are taken in this order: `storage_lock`, a shard, the replication engine, and a group's
//! next Raft entry (its proposal). The engine is never locked across a wait.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions. A *claim* is a leader's announcement of itself and its group's
//! members.

mod deferred_step;
mod drain;
mod inbox;
mod relays;
mod trunks;
mod view;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use menzil_cluster::{Engine, GroupId, Leadership, NodeId, UncommittedGauge};
use menzil_journal::OsDisk;
use menzil_model::Name;
use menzil_peers::Peers;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use deferred_step::DeferredStep;
pub(crate) use deferred_step::request_step;
pub(crate) use drain::Listener;
pub(crate) use inbox::{Inbox, StepGuard};
pub(crate) use relays::StrandedClient;
pub use relays::{Offer, Registration, Relays, WaitingClients};
pub use trunks::Trunks;
pub use view::{Outage, UnavailableReason, View};

use crate::metadata::catalog::CatalogStore;

/// How long a node serves clients without contact to the catalog's leader.
const CATALOG_TIMEOUT_MS: u64 = 10_000;
/// How long to wait before treating a node as lost, because its request can arrive before its first
/// ping marks it as alive.
const FIRST_PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The value of a timestamp whose event has not happened yet.
const NEVER: u64 = u64::MAX;

/// The cluster state that all threads of this node share.
pub struct Cluster {
    pub peers: Arc<Peers>,
    /// The shared connections that carry clients' traffic between nodes.
    pub trunks: Arc<Trunks>,
    /// The number of tunnels that end on this node. A tunnel carries a client's traffic to its
    /// leader.
    pub(crate) incoming_tunnels: AtomicUsize,
    pub(crate) drain: drain::Drain,
    /// This node's clients that can continue on another leader.
    pub relays: Arc<Relays>,
    engine: Mutex<Engine<OsDisk>>,
    pub(crate) uncommitted: UncommittedGauge,
    /// The queued input of the replication engine.
    pub(crate) inbox: Arc<Inbox>,
    pub runtime: Handle,
    catalog: Arc<CatalogStore>,
    /// The live nodes and the leaders. Watchers are also notified when the catalog or this node's
    /// shards change.
    pub view: watch::Sender<Arc<View>>,
    /// The groups that this node leads.
    pub(crate) leaderships: Mutex<BTreeMap<GroupId, Arc<Leadership>>>,
    /// The groups that this node's clients cannot use, each with the reason.
    pub outages: Mutex<BTreeMap<GroupId, Outage>>,
    /// Serializes checkpoints and reloads of replicas.
    pub(crate) storage_lock: Mutex<()>,
    /// Serializes changes of the catalog across the cluster. The catalog's leader holds it on
    /// behalf of the node that is making a change.
    pub(crate) catalog_lock: Arc<tokio::sync::Mutex<()>>,
    /// The fact index up to which this node has applied the catalog.
    pub catalog_applied: watch::Sender<u64>,
    /// The uptime at which the catalog was last known to be current, or [`NEVER`].
    pub(crate) catalog_current_ms: AtomicU64,
}

impl Cluster {
    pub(crate) fn new(
        peers: Arc<Peers>,
        runtime: Handle,
        engine: Engine<OsDisk>,
        inbox: Arc<Inbox>,
        catalog: Arc<CatalogStore>,
    ) -> Self {
        Self {
            incoming_tunnels: AtomicUsize::new(0),
            trunks: Trunks::new(&peers, &runtime),
            drain: drain::Drain::default(),
            relays: Arc::default(),
            peers,
            uncommitted: engine.uncommitted_gauge(),
            engine: Mutex::new(engine),
            inbox,
            runtime,
            catalog,
            view: watch::Sender::default(),
            leaderships: Mutex::default(),
            outages: Mutex::default(),
            storage_lock: Mutex::default(),
            catalog_lock: Arc::default(),
            catalog_applied: watch::Sender::default(),
            catalog_current_ms: AtomicU64::new(NEVER),
        }
    }

    pub fn local_id(&self) -> NodeId {
        self.peers.me().id
    }

    /// Returns a member's name, or its ID if it is unknown.
    pub(crate) fn node_name(&self, id: NodeId) -> String {
        let member = self.peers.members().into_iter().find(|peer| peer.id == id);
        member.map_or_else(|| id.to_string(), |peer| peer.name)
    }

    /// Locks the replication engine. Hold the lock briefly, because all replication waits for it.
    pub fn engine(&self) -> MutexGuard<'_, Engine<OsDisk>> {
        self.engine.lock()
    }

    /// Locks the replication engine, or returns `None` if it is already locked.
    pub(crate) fn try_engine(&self) -> Option<MutexGuard<'_, Engine<OsDisk>>> {
        self.engine.try_lock()
    }

    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.borrow())
    }

    /// Returns this node's leadership of the group, or `None` if it does not lead the group.
    pub fn leadership(&self, group: GroupId) -> Option<Arc<Leadership>> {
        self.leaderships.lock().get(&group).cloned()
    }

    /// The group of a virtual host.
    pub fn group_of(&self, vhost: &[u8]) -> Option<GroupId> {
        let catalog = self.catalog.read();
        catalog.groups.get([vhost]).map(|group| GroupId(group.id))
    }

    /// The node that serves a virtual host now. If that is this node, it has the shard.
    pub fn leader_of(&self, vhost: &[u8]) -> Result<NodeId, UnavailableReason> {
        let group = self
            .group_of(vhost)
            .ok_or(UnavailableReason::NoVirtualHost)?;
        self.leader_of_group(group, || Some(Name::truncated_from(vhost)))
    }

    /// Whether the tunnels to and from a node are lost. They outlast a short time in which the node
    /// counts as down, because its trunks do.
    pub fn is_node_lost(&self, node: NodeId) -> bool {
        !self.view().live_nodes.contains(&node) && !self.trunks.is_connected(node)
    }

    /// Whether `leader` [is lost](Self::is_node_lost), or another node leads the virtual host.
    pub fn has_leader_changed(&self, vhost: &[u8], leader: NodeId) -> bool {
        let view = self.view();
        let claim = self
            .group_of(vhost)
            .and_then(|group| view.claims.get(&group));
        self.is_node_lost(leader) || claim.is_some_and(|claim| claim.leader != leader)
    }

    pub fn catalog_leader(&self) -> Result<NodeId, UnavailableReason> {
        self.leader_of_group(GroupId::CATALOG, || None)
    }

    /// Returns the group's leader. This node counts only while it admits clients. `vhost` supplies
    /// the name for the error.
    fn leader_of_group(
        &self,
        group: GroupId,
        vhost: impl FnOnce() -> Option<Name>,
    ) -> Result<NodeId, UnavailableReason> {
        let view = self.view();
        let leader = view.claims.get(&group).map(|claim| claim.leader);
        let is_serving = || {
            self.leadership(group)
                .is_some_and(|leadership| leadership.admits_clients())
        };
        match leader {
            Some(leader) if leader != self.local_id() || is_serving() => Ok(leader),
            Some(_) | None => Err(UnavailableReason::NoLeader {
                vhost: vhost(),
                reachable: view.live_nodes.len(),
                nodes: self.peers.members().len(),
            }),
        }
    }

    /// Calls `find` whenever the view changes, until it succeeds or the time is up. A virtual host
    /// that does not exist is not waited for.
    pub async fn wait_for<T>(
        &self,
        time_limit: Duration,
        find: impl Fn() -> Result<T, UnavailableReason>,
    ) -> Result<T, UnavailableReason> {
        let mut view = self.view.subscribe();
        let deadline = tokio::time::Instant::now() + time_limit;
        loop {
            let found = find();
            if matches!(found, Ok(_) | Err(UnavailableReason::NoVirtualHost)) {
                return found;
            }
            if tokio::time::timeout_at(deadline, view.changed())
                .await
                .is_err()
            {
                return found;
            }
        }
    }

    /// Runs `work`, and returns `None` instead of its result if `node` becomes unreachable first.
    pub fn while_alive<T, F: Future<Output = Option<T>>>(
        &self,
        node: NodeId,
        work: F,
    ) -> impl Future<Output = Option<T>> + use<T, F> {
        let mut view = self.view.subscribe();
        let lost = async move {
            tokio::time::sleep(FIRST_PING_TIMEOUT).await;
            drop(view.wait_for(|view| !view.live_nodes.contains(&node)).await);
        };
        async move {
            tokio::select! {
                done = work => done,
                () = lost => None,
            }
        }
    }

    /// Asks those of the nodes that are reachable, at the same time, and returns the answers that
    /// came in time. This node is not asked.
    pub async fn query_nodes<A: DeserializeOwned + Send + 'static>(
        &self,
        nodes: &[NodeId],
        service: &'static str,
        request: &(impl Serialize + Sync),
        time_limit: Duration,
    ) -> BTreeMap<NodeId, A> {
        let request = Arc::new(serde_json::to_value(request).unwrap_or_default());
        let mut calls = JoinSet::new();
        for &id in nodes.iter().filter(|id| **id != self.local_id()) {
            let peers = Arc::clone(&self.peers);
            let request = Arc::clone(&request);
            let mut view = self.view.subscribe();
            calls.spawn(async move {
                let lost = async {
                    view.wait_for(|view| !view.live_nodes.contains(&id))
                        .await
                        .is_ok()
                };
                tokio::select! {
                    biased;
                    _ = tokio::time::timeout(time_limit, lost) => None,
                    answer = peers.call::<_, A>(id, service, &*request) => Some((id, answer.ok()?)),
                }
            });
        }
        let mut answers = BTreeMap::new();
        while let Some(answer) = calls.join_next().await {
            if let Ok(Some((id, answer))) = answer {
                answers.insert(id, answer);
            }
        }
        answers
    }

    /// Whether users and permissions are recent enough to serve clients.
    pub fn check_catalog_current(&self, uptime_ms: u64) -> Result<(), UnavailableReason> {
        let current_ms = self.catalog_current_ms.load(Ordering::Acquire);
        if current_ms != NEVER && uptime_ms <= current_ms + CATALOG_TIMEOUT_MS {
            return Ok(());
        }
        // A missing leader is the more useful error, so it is reported first.
        self.catalog_leader()?;
        Err(UnavailableReason::CatchingUp)
    }

    /// Runs a future on the runtime, from a thread outside of it. `None` once the server has
    /// stopped.
    pub fn block_on<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = std::sync::mpsc::channel();
        self.runtime.spawn(async move { sender.send(work.await) });
        receiver.recv().ok()
    }

    /// Wakes the callers of [`Cluster::wait_for`].
    pub(crate) fn notify_view_changed(&self) {
        self.view.send_modify(|_| ());
    }
}
