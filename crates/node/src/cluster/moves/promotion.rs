//! Starts the shard of a new leader, from a handoff or else from the progress that the log records
//! for each client.
//!
//! A *handoff* holds the transient messages and connection state that the previous leader sent in a
//! planned move. *Promotion* is the moment at which an elected node starts to serve.
//!
//! Invariant: a handoff is used at most once, and only by the leadership that directly follows the
//! log for which it was made.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::{GroupId, Leadership, NodeId};
use menzil_core::{Log, Shard};
use menzil_model::{ConnectionId, Name};

use super::status::MoveStatus;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::move_state::{Handoff, MovedClient, Promotion, PromotionHook, ShardState};
use crate::driver::shard_driver::ShardDriver;
use crate::feature_level;

/// How long a handoff waits for the next leader's promotion.
pub(super) const PROMOTION_TIMEOUT: Duration = Duration::from_mins(1);
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A guard for a handoff that waits for this node's promotion. Dropping it discards the handoff.
pub(super) struct StoredHandoff<'a> {
    node: &'a Node,
    group: GroupId,
    term: u64,
}

/// Stores a handoff for this node's promotion, unless one of the same or a later term is stored.
pub(super) fn store_handoff(node: &Node, group: GroupId, handoff: Handoff) -> StoredHandoff<'_> {
    let term = handoff.position.term;
    let mut handoffs = node.moves.handoffs.lock();
    if handoffs
        .get(&group)
        .is_none_or(|other| other.position.term < term)
    {
        handoffs.insert(group, handoff);
    }
    StoredHandoff { node, group, term }
}

impl StoredHandoff<'_> {
    /// Adds the connections to the handoff, unless it has been used.
    pub(super) fn set_clients(&self, clients: Vec<MovedClient>) {
        if let Some(handoff) = self.node.moves.handoffs.lock().get_mut(&self.group)
            && handoff.position.term == self.term
        {
            handoff.clients = clients;
        }
    }

    /// Completes when this node has used the handoff, another node leads, or the time is up.
    pub(super) async fn wait_until_obsolete(&self, cluster: &Cluster) {
        let mut changes = cluster.view.subscribe();
        let local_id = cluster.local_id();
        let is_replaced = || {
            let view = cluster.view();
            let claim = view.claims.get(&self.group);
            claim.is_some_and(|claim| claim.term > self.term && claim.leader != local_id)
        };
        let is_stored = || self.is_in(&self.node.moves.handoffs.lock());
        let obsolete = async {
            while is_stored() && !is_replaced() {
                if changes.changed().await.is_err() {
                    break;
                }
            }
        };
        let _ = tokio::time::timeout(PROMOTION_TIMEOUT, self.node.until_stopped(obsolete)).await;
    }

    /// Keeps the old leader's copy until the next leader has started, because that node may ask for
    /// it. `recipient` is the node that has acknowledged the handoff.
    pub(super) async fn keep_for_next_leader(self, cluster: &Cluster, recipient: Option<NodeId>) {
        self.wait_until_obsolete(cluster).await;
        if !self.node.has_feature_level(feature_level::RELEASE_0_4) {
            return;
        }
        let leader_without_handoff = || {
            let leader = cluster.view().claims.get(&self.group)?.leader;
            let is_stored = self.is_in(&self.node.moves.handoffs.lock());
            (is_stored && Some(leader) != recipient).then_some(leader)
        };
        let started = async {
            while let Some(leader) = leader_without_handoff() {
                let status = MoveStatus::query(self.node, cluster).await;
                if status.has_started(leader, self.group) {
                    break;
                }
                tokio::time::sleep(START_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(PROMOTION_TIMEOUT, self.node.until_stopped(started)).await;
    }

    fn is_in(&self, handoffs: &BTreeMap<GroupId, Handoff>) -> bool {
        handoffs
            .get(&self.group)
            .is_some_and(|handoff| handoff.position.term == self.term)
    }
}

impl Drop for StoredHandoff<'_> {
    fn drop(&mut self) {
        let mut handoffs = self.node.moves.handoffs.lock();
        if !self.is_in(&handoffs) {
            return;
        }
        // A handoff can be large, so it is freed after the lock is released.
        let unused = handoffs.remove(&self.group);
        drop(handoffs);
        drop(unused);
    }
}

/// Starts the shard of a new leader. Returns the moved clients if it has imported a handoff.
pub(crate) fn start_shard(
    node: &Node,
    name: &Name,
    leadership: &Leadership,
    shard: &mut Shard,
    now_ms: u64,
    log: &mut dyn Log,
) -> Option<Vec<MovedClient>> {
    let limits = node.vhost_settings.borrow().session_limits;
    shard.set_session_limits(limits);
    let handoff = node.moves.handoffs.lock().remove(&leadership.group);
    let Some(handoff) = handoff.filter(|handoff| handoff.position == leadership.previous_log_end)
    else {
        shard.start(now_ms, name, log);
        return None;
    };

    let mut clients = handoff.clients;
    let ids = assign_connection_ids(node, &mut clients);

    let state = match handoff.shard {
        ShardState::Decoded(state) => Ok(*state),
        ShardState::Encoded(bytes) => menzil_core::Handoff::decode(&bytes),
    };
    let imported = match state {
        Ok(state) => shard.start_after_move(now_ms, name, state, &ids, log),
        Err(reason) => {
            shard.start(now_ms, name, log);
            Err(reason)
        }
    };
    shard.renew_due_sessions(now_ms, log);

    if let Err(reason) = &imported {
        log::error(
            "cannot import the state of the previous leader; continuing as after its crash",
            &[("virtual_host", name), ("why", reason)],
        );
    }
    imported.ok().map(|()| clients)
}

/// Gives the moved connections new IDs, because IDs are local to a node. Maps old IDs to new ones.
fn assign_connection_ids(
    node: &Node,
    clients: &mut [MovedClient],
) -> BTreeMap<ConnectionId, ConnectionId> {
    let mut ids = BTreeMap::new();
    for client in clients {
        let id = ConnectionId(node.connections_accepted.fetch_add(1, Ordering::Relaxed) + 1);
        ids.insert(client.connection, id);
        client.connection = id;
    }
    ids
}

/// Sets the function that creates the connections of a new leader's clients. The hook is also
/// called for the shards that have already started.
///
/// The hook runs before the shard serves anything else, and changes of the catalog wait for it. It
/// must therefore only add the moved connections to the shard, and leave all other work to tasks.
pub fn set_promotion_hook(
    node: &Arc<Node>,
    hook: impl Fn(&Arc<Node>, Promotion) + Send + Sync + 'static,
) {
    let Some(cluster) = &node.cluster else { return };
    let node = Arc::clone(node);
    cluster.runtime.spawn_blocking(move || {
        let mut hook_guard = node.moves.hook.write();
        if *node.stopping.borrow() {
            return;
        }
        let hook = hook_guard.insert(Box::new(hook));
        for shard in node.shards.all() {
            run_promotion_hook(&node, hook, &shard, Vec::new());
        }
        drop(hook_guard);
        node.moves.has_hook.store(true, Ordering::Release);
    });
}

/// Passes a new leader's clients to the hook.
pub(crate) fn run_promotion_hook(
    node: &Arc<Node>,
    hook: &PromotionHook,
    shard: &Arc<ShardDriver>,
    moved: Vec<MovedClient>,
) {
    let Some(cluster) = &node.cluster else { return };
    let Some(leadership) = shard.commit_progress.leadership() else {
        return;
    };
    let promotion = Promotion {
        shard: Arc::clone(shard),
        term: leadership.term,
        moved_clients: moved,
        pending_clients: shard.inspect(Shard::pending_clients),
        detached_clients: Vec::new(),
    };
    // The hook spawns tasks, so it needs the runtime's context.
    let _context = cluster.runtime.enter();
    hook(node, promotion);
}

/// Reports that the previous leader's transient messages, if it had any, are lost.
pub(crate) fn report_transient_loss(node: &Node, name: &Name, term: u64) {
    log::warn(
        "transient messages may have been lost with the previous leader; only persistent messages \
         in durable queues survive the failure of a node",
        &[("virtual_host", name), ("term", &term)],
    );
    count_transient_loss(node, name, term);
}

/// Raises the event and increases the metrics for a loss of transient messages.
pub(super) fn count_transient_loss(node: &Node, name: &Name, term: u64) {
    node.events
        .raise("vhost.transient_loss", &[("name", name), ("term", &term)]);
    node.moves.counters.lock().transient_losses += 1;
    let mut losses = node.moves.transient_losses.lock();
    losses.retain(|name, _| node.has_vhost(name.as_bytes()));
    *losses.entry(name.clone()).or_default() += 1;
}
