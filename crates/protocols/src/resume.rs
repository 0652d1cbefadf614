//! A new leader takes over the clients of the previous one (ADR 0037).
//!
//! A client stays connected to its *entry node*, which the leader reaches over a *trunk*, a
//! multiplexed connection between nodes. *Moved* clients were handed over in a planned change of
//! leader. *Pending* clients are known only from their records in the shard, the state of the
//! virtual host. A record's *progress* says how much input was executed, and a *ticket* describes
//! the client's login.
//!
//! The leader sends an `Offer` to each client's entry node. For a pending client, the offer
//! includes the progress, and the entry node answers `Resume` with the ticket. The leader verifies
//! the ticket, and the client's listener restores the connection.
//!
//! Invariant: each client either gets a connection or is removed from the shard, within a bounded
//! time. The offer goes only to the entry node that the client's record names.

mod former_leaders;
mod idle;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use menzil_base::config::Protocol;
use menzil_base::trunk::{Substream, Trunk};
use menzil_core::resume::{ClientId, Progress};
use menzil_model::ConnectionId;
use menzil_node::auth::sessions::cleared_passwords;
use menzil_node::auth::voucher;
use menzil_node::cluster::moves::{DetachedClient, MovedClient, Promotion, set_promotion_hook};
use menzil_node::cluster::state::{Cluster, UnavailableReason};
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::former_leaders::FormerLeaders;
use crate::connection::{
    OfferedClient, PendingStart, ResumeSource, ResumingClient, StartBarrier, StartQueue,
};
use crate::handover::{MovedConnection, Ticket};
use crate::service::Services;

/// How long an entry node may be unreachable before its clients are *abandoned*, which removes
/// their records and their state from the shard.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a reachable entry node may take to answer an offer, counted from the last answer to
/// any offer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a move waits for the trunks of a node that has just become reachable.
const TRUNK_TIMEOUT: Duration = Duration::from_millis(500);
/// An entry node that returns within this time is told which of its clients were abandoned.
const RETURN_TIMEOUT: Duration = Duration::from_mins(10);

/// The offers of a move are sent in groups of this size, so that they share writes to the trunks.
const OFFERS_PER_GROUP: usize = 128;

const UNVERIFIABLE: &str = "the new leader cannot verify the connection; reconnect";

/// The takeover of one virtual host's clients after this node has become its leader.
struct Takeover {
    node: Arc<Node>,
    services: Arc<Services>,
    shard: Arc<ShardDriver>,
    /// The Raft term of this leadership.
    term: u64,
    starts: StartQueue,
    /// The uptime at which an entry node last answered an offer.
    last_answer_ms: AtomicU64,
}

/// Takes over the clients of each virtual host that this node leads, now or later.
pub(crate) fn serve(node: &Arc<Node>, cluster: &Cluster, services: Arc<Services>) {
    let former_leaders = FormerLeaders::watch(cluster);
    set_promotion_hook(node, move |node, promotion| {
        let Promotion {
            shard,
            term,
            moved_clients,
            pending_clients,
            detached_clients,
        } = promotion;
        let Some(cluster) = &node.cluster else { return };
        let lost_leader = former_leaders.take_unreachable(cluster, &shard);
        let takeover = Arc::new(Takeover {
            node: Arc::clone(node),
            services: Arc::clone(&services),
            starts: StartQueue::new(Arc::clone(node), Arc::clone(&shard)),
            last_answer_ms: AtomicU64::new(0),
            shard,
            term,
        });
        takeover.resume_pending_clients(pending_clients, lost_leader);
        takeover.restore_moved_clients(cluster, moved_clients);
        takeover.restore_in_turns(detached_clients, StartBarrier::new());
    });
}

impl Takeover {
    /// Offers to resume each client that has a record in the shard. The clients whose entry node
    /// was `lost_leader`, the unreachable previous leader, are abandoned at once: they may already
    /// be reconnecting, and would find their exclusive queues locked.
    fn resume_pending_clients(
        self: &Arc<Self>,
        mut pending_clients: Vec<(ClientId, Progress)>,
        lost_leader: Option<u64>,
    ) {
        // The clients that have published come first, because they may be waiting for confirms.
        pending_clients.sort_by_cached_key(|(_, progress)| {
            progress
                .channels
                .iter()
                .all(|channel| channel.publishes == 0)
        });
        // The barrier delays the input of each restored connection until the others are ready.
        let barrier = StartBarrier::new();
        let mut abandoned = Vec::new();
        let mut attempts_by_node: BTreeMap<u64, JoinSet<_>> = BTreeMap::new();
        for (client, progress) in pending_clients {
            if Some(client.node) == lost_leader {
                abandoned.push(client);
                continue;
            }
            let takeover = Arc::clone(self);
            let barrier = barrier.clone();
            let attempts = attempts_by_node.entry(client.node).or_default();
            attempts.spawn(async move {
                if takeover.resume(client, progress, barrier).await.is_some() {
                    return None;
                }
                takeover.shard.abandon_clients(&takeover.node, &[client]);
                Some(client)
            });
        }
        for (entry_node, attempts) in attempts_by_node {
            tokio::spawn(Arc::clone(self).refuse_unanswered(entry_node, attempts));
        }
        self.shard.abandon_clients(&self.node, &abandoned);
        if let Some(entry_node) = lost_leader
            && !abandoned.is_empty()
        {
            self.refuse_on_return(entry_node, abandoned);
        }
    }

    /// Waits for the attempts to resume one node's clients. An attempt returns its client if it has
    /// abandoned it.
    async fn refuse_unanswered(
        self: Arc<Self>,
        entry_node: u64,
        mut attempts: JoinSet<Option<ClientId>>,
    ) {
        let mut abandoned = Vec::new();
        while let Some(attempt) = attempts.join_next().await {
            abandoned.extend(attempt.ok().flatten());
        }
        // Until their removal is committed, another leader can still resume these clients.
        if !abandoned.is_empty()
            && self
                .node
                .log
                .sync(&self.shard.commit_progress)
                .await
                .is_ok()
        {
            self.refuse_on_return(entry_node, abandoned);
        }
    }

    /// Has an unreachable entry node close its abandoned clients when it returns, because they
    /// would otherwise wait for an offer. Only an offer names a client, so each refusal follows one.
    fn refuse_on_return(&self, entry_node: u64, clients: Vec<ClientId>) {
        let Some(cluster) = &self.node.cluster else {
            return;
        };
        let trunks = Arc::clone(&cluster.trunks);
        let mut views = cluster.view.subscribe();
        let term = self.term;
        let refusal = TunnelMessage::Refused(lost_leader_text(&self.shard.name)).encode();
        tokio::spawn(timeout(RETURN_TIMEOUT, async move {
            while !views.borrow_and_update().live_nodes.contains(&entry_node) {
                views.changed().await.ok()?;
            }
            for client in clients {
                let substream = trunks.open(entry_node).await.ok()?;
                let offer = TunnelMessage::Offer {
                    client,
                    term,
                    progress: None,
                };
                substream.send_control(&offer.encode());
                substream.send_control(&refusal);
                substream.close();
            }
            Some(())
        }));
    }

    /// Offers to resume one client. Returns `None` if its entry node does not accept the offer.
    async fn resume(
        &self,
        client: ClientId,
        progress: Progress,
        mut barrier: StartBarrier,
    ) -> Option<()> {
        let cluster = self.node.cluster.as_ref()?;
        let check_alive = || {
            if cluster.view().live_nodes.contains(&client.node) {
                Ok(())
            } else {
                Err(UnavailableReason::CatchingUp)
            }
        };
        if check_alive().is_err() {
            // The other connections must not wait for a node that may never return.
            barrier.arrive();
            cluster.wait_for(NODE_TIMEOUT, check_alive).await.ok()?;
        }

        let substream = cluster.trunks.open(client.node).await.ok()?;
        let offered = self.offer(client, Some(progress), substream);
        let answer = self.await_answer(&offered.substream).await?;
        let TunnelMessage::Resume { ticket, state } = TunnelMessage::decode(&answer)? else {
            return None;
        };

        let start = PendingStart {
            offered: offered.clone(),
            queue: self.starts.clone(),
            barrier,
            ticket: Some(ticket.clone()),
            input: Vec::new(),
            close_reason: None,
        };
        let id = self.next_connection_id();
        if let Err(reason) = self.restore(id, &ticket, ResumeSource::Crash(state), start) {
            offered.refuse(&self.node, &reason);
        }
        Some(())
    }

    /// Waits for the answer to an offer, for as long as other offers are being answered.
    async fn await_answer(&self, substream: &Substream) -> Option<Vec<u8>> {
        let clock = &self.node.clock;
        let mut remaining = ANSWER_TIMEOUT;
        while !remaining.is_zero() {
            if let Ok(answer) = timeout(remaining, substream.recv_control()).await {
                self.last_answer_ms
                    .fetch_max(clock.uptime_ms(), Ordering::Relaxed);
                return answer;
            }
            let last_answer_ms = self.last_answer_ms.load(Ordering::Relaxed);
            let silence = Duration::from_millis(clock.uptime_ms().saturating_sub(last_answer_ms));
            remaining = ANSWER_TIMEOUT.saturating_sub(silence);
        }
        None
    }

    fn next_connection_id(&self) -> ConnectionId {
        let accepted_before = self
            .node
            .connections_accepted
            .fetch_add(1, Ordering::Relaxed);
        ConnectionId(accepted_before + 1)
    }

    /// Restores the connections of a planned move. They do not wait for the pending clients, whose
    /// entry nodes may be slow to answer.
    fn restore_moved_clients(self: &Arc<Self>, cluster: &Cluster, moved_clients: Vec<MovedClient>) {
        let nodes: BTreeSet<u64> = moved_clients
            .iter()
            .map(|moved_client| moved_client.client.node)
            .collect();
        for node in nodes {
            await_trunk(cluster, node);
        }
        let barrier = StartBarrier::new();
        let (idle, active): (Vec<_>, Vec<_>) = moved_clients
            .into_iter()
            .map(|moved| DetachedClient { moved, trunk: None })
            .partition(|client| {
                MovedConnection::decode(&client.moved.state).is_some_and(|moved| moved.is_idle)
            });
        self.shard
            .batch(&self.node)
            .detach_imported(idle.iter().map(|client| client.moved.connection));
        for group in active.chunks(OFFERS_PER_GROUP) {
            self.restore_group(cluster, group, &barrier);
        }
        self.restore_in_turns(idle, barrier);
    }

    fn restore_group(
        self: &Arc<Self>,
        cluster: &Cluster,
        group: &[DetachedClient],
        barrier: &StartBarrier,
    ) {
        let mut offers = Vec::with_capacity(group.len());
        let mut unreachable: BTreeMap<u64, Vec<ClientId>> = BTreeMap::new();
        let mut sent: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        for DetachedClient {
            moved: moved_client,
            trunk,
        } in group
        {
            let substream = match trunk {
                Some(trunk) => Some(trunk.open()),
                None => cluster.trunks.try_open(moved_client.client.node),
            };
            let Some(substream) = substream else {
                self.shard
                    .close_imported(&self.node, moved_client.connection);
                let client = moved_client.client;
                unreachable.entry(client.node).or_default().push(client);
                continue;
            };
            sent.entry(moved_client.client.node)
                .or_default()
                .push((moved_client.client, substream.trunk().clone()));
            // An offer without progress tells the entry node that this is a planned move.
            let offered = self.offer(moved_client.client, None, substream);
            offers.push((moved_client, offered));
        }
        for (entry_node, clients) in unreachable {
            self.refuse_on_return(entry_node, clients);
        }
        for (entry_node, clients) in sent {
            tokio::spawn(Arc::clone(self).refuse_undelivered(entry_node, clients));
        }
        for (moved_client, offered) in offers {
            if let Err(reason) = self.restore_moved(moved_client, offered.clone(), barrier.clone())
            {
                self.shard
                    .close_imported(&self.node, moved_client.connection);
                offered.refuse(&self.node, &reason);
            }
        }
    }

    /// Refuses the moved clients whose offers are lost with their trunks.
    async fn refuse_undelivered(self: Arc<Self>, entry_node: u64, sent: Vec<(ClientId, Trunk)>) {
        let Some(cluster) = &self.node.cluster else {
            return;
        };
        cluster.trunks.flush_node(entry_node).await;
        let lost: Vec<_> = sent
            .into_iter()
            .filter(|(_, trunk)| trunk.has_failed())
            .map(|(client, _)| client)
            .collect();
        if !lost.is_empty() {
            self.refuse_on_return(entry_node, lost);
        }
    }

    fn restore_moved(
        &self,
        client: &MovedClient,
        offered: OfferedClient,
        barrier: StartBarrier,
    ) -> Result<(), String> {
        let moved = MovedConnection::decode(&client.state).ok_or(UNVERIFIABLE)?;
        let start = PendingStart {
            offered,
            queue: self.starts.clone(),
            barrier,
            ticket: None,
            input: moved.input,
            close_reason: moved.close_reason,
        };
        let origin = ResumeSource::Move(moved.state);
        self.restore(client.connection, &moved.ticket, origin, start)
    }

    /// Sends the entry node the offer to take over a client.
    fn offer(
        &self,
        client: ClientId,
        progress: Option<Progress>,
        substream: Substream,
    ) -> OfferedClient {
        let offer = TunnelMessage::Offer {
            client,
            term: self.term,
            progress,
        };
        substream.send_control(&offer.encode());
        OfferedClient {
            shard: Arc::clone(&self.shard),
            client,
            substream,
        }
    }

    /// Verifies the ticket, and has its listener create the connection. An error is the text that
    /// the refused client gets.
    fn restore(
        &self,
        id: ConnectionId,
        ticket: &[u8],
        origin: ResumeSource,
        start: PendingStart,
    ) -> Result<(), String> {
        let ticket = Ticket::decode(ticket).ok_or(UNVERIFIABLE)?;
        if ticket.client != start.offered.client || ticket.handover.vhost != self.shard.name {
            return Err(UNVERIFIABLE.to_owned());
        }

        let listener = &ticket.handover.listener;
        let (_, service) = self
            .services
            .iter()
            .find(|(name, _)| name == listener)
            .ok_or_else(|| format!("the new leader has no listener named {listener}"))?;
        let protocol = if ticket.is_mqtt {
            Protocol::Mqtt
        } else {
            Protocol::Amqp
        };
        // The voucher records the login, so that this node can verify it without the password.
        let identity = voucher::redeem(&self.node, &ticket.voucher, ticket.address, protocol)
            .map_err(|error| error.to_string())?;
        // Tell the shard if the user's password was cleared after this login.
        cleared_passwords::before_resume(&self.node, &self.shard, id, &identity);
        Arc::clone(service).restore(ResumingClient {
            node: Arc::clone(&self.node),
            id,
            identity,
            address: ticket.address,
            parameters: ticket.parameters,
            origin,
            handover: ticket.handover,
            connected_at_ms: ticket.connected_at_ms,
            start,
        })
    }
}

/// Waits for a trunk to the node. This blocks the thread if the node is reachable and has no trunk
/// yet.
fn await_trunk(cluster: &Cluster, node: u64) {
    if cluster.view().live_nodes.contains(&node) && cluster.trunks.try_open(node).is_none() {
        let trunks = Arc::clone(&cluster.trunks);
        cluster.block_on(async move { timeout(TRUNK_TIMEOUT, trunks.open(node)).await.is_ok() });
    }
}
