//! How a connection continues on a new leader (ADR 0037).
//!
//! The previous leader has either crashed or handed over in a planned *move*. The client stays
//! connected to its *entry node*, which forwards its bytes over a *substream* of a multiplexed
//! connection between nodes. A *ticket* describes the client's login. The *shard* is the state of
//! the virtual host, and its *promotion* makes it the active copy on this node.
//!
//! 1. The protocol builds its handler from a [`ResumingClient`], and adds it to the
//!    [`StartQueue`].
//! 2. The client's access to the virtual host is checked.
//! 3. After a crash, the handler restores the client's state in the shard.
//! 4. The current permissions are applied, and deliveries start.
//! 5. The connection waits for the other clients at the [`StartBarrier`], and then runs its loop.
//!
//! Invariant: the connection gets no delivery before its permissions are applied, and executes no
//! input before the barrier.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::config::Protocol;
use menzil_base::log;
use menzil_base::login::LoginRefused;
use menzil_base::transport::Stream;
use menzil_base::trunk::Substream;
use menzil_core::Command;
use menzil_core::resume::ClientId;
use menzil_model::{ConnectionId, Name};
use menzil_node::auth::access::{Identity, PermissionCheck};
use menzil_node::cluster::state::UnavailableReason;
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::connections::slot::ConnectionSlot;
use menzil_node::driver::Node;
use menzil_node::driver::connection::{ConnectionHandle, Resumption};
use menzil_node::driver::connection_view::{ClientInfo, ConnectionInfo, Handshake};
use menzil_node::driver::outbound::Outbound;
use menzil_node::driver::shard_driver::ShardDriver;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::{ConnectionState, Handler, RestoredConnection, ResumeSource, Task};
use crate::handover::Handover;

/// The longest time for which connections wait for each other.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(500);
const STARTS_PER_TURN: usize = 32;
/// How long a connection waits for its shard's promotion, which ends soon after the takeover.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long and how often a failed check of the access to the virtual host is repeated.
const ACCESS_RETRY_PERIOD: Duration = Duration::from_secs(3);
const ACCESS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A client of the previous leader, whose login is verified.
pub struct ResumingClient {
    pub(crate) node: Arc<Node>,
    pub(crate) id: ConnectionId,
    pub(crate) identity: Identity,
    /// The client's address for access checks.
    pub(crate) address: IpAddr,
    /// The handshake's parameters, in the protocol's own format.
    pub(crate) parameters: Vec<u8>,
    pub(crate) origin: ResumeSource,
    /// The client's virtual host, listener, addresses and TLS details.
    pub(crate) handover: Handover,
    pub(crate) connected_at_ms: u64,
    pub(crate) start: PendingStart,
}

/// A client that this node has offered to take over.
#[derive(Clone)]
pub(crate) struct OfferedClient {
    pub(crate) shard: Arc<ShardDriver>,
    pub(crate) client: ClientId,
    pub(crate) substream: Substream,
}

/// The steps between the creation of a restored connection and its loop.
pub(crate) struct PendingStart {
    pub(crate) offered: OfferedClient,
    pub(crate) queue: StartQueue,
    pub(crate) barrier: StartBarrier,
    /// After a crash, the entry node sends the ticket in `Resume`, and this node confirms the
    /// takeover by sending the ticket back. This field is `Some` after a crash, and `None` after a
    /// move.
    pub(crate) ticket: Option<Vec<u8>>,
    /// The input that the old leader had received but not executed before a move.
    pub(crate) input: Vec<u8>,
    /// After a move: the reason, if an operator has asked to close the connection.
    pub(crate) close_reason: Option<String>,
}

/// Starts the tasks of restored connections once their shard is promoted. Idle MQTT clients come
/// last. The queue holds at most one item for each client of the previous leader.
#[derive(Clone)]
pub(crate) struct StartQueue(mpsc::UnboundedSender<QueuedStart>);

struct QueuedStart {
    connection: Arc<ConnectionHandle>,
    start: Box<dyn FnOnce() + Send>,
}

/// Delays the input of restored connections. Each connection has a clone, and the barrier opens
/// when every clone has arrived or is dropped. Without the barrier, one client could publish an RPC
/// reply before the client that consumes the reply is restored.
#[derive(Clone)]
pub(crate) struct StartBarrier {
    /// The channel closes, and so opens the barrier, when every clone has dropped its receiver.
    sender: watch::Sender<()>,
    receiver: Option<watch::Receiver<()>>,
    deadline: Instant,
}

impl ResumingClient {
    pub(crate) fn vhost(&self) -> &Name {
        &self.handover.vhost
    }

    /// Creates the connection's state and registers it with the node. The client was already
    /// connected, so no connection limit applies and no `connection.created` event is raised.
    pub(crate) fn into_state<R>(
        mut self,
        protocol: Protocol,
        outbound: Outbound,
        handshake: Handshake,
    ) -> (ConnectionState<R>, PendingStart) {
        let input = std::mem::take(&mut self.start.input);
        let node = &self.node;
        let offered = &self.start.offered;
        let mut entry_node = self.handover.entry_node;
        let info = ConnectionInfo {
            connected_at_ms: self.connected_at_ms,
            local_address: entry_node.local_address,
            user: self.identity.name.clone(),
            handshake,
        };
        entry_node.resumption = Some(Resumption::from_previous_leader(
            offered.client,
            info.connected_at_ms,
            input,
        ));
        let (reader, writer) = Stream::Tunnel(offered.substream.clone()).into_split();
        let connection =
            ConnectionHandle::new(self.id, self.handover.peer, protocol, writer, outbound)
                .with_tunnel(Some(Box::new(entry_node)));
        let slot = ConnectionSlot::resume(node, &connection, &self.identity, &offered.shard);
        connection.set_identity(self.identity);
        *connection.info.lock() = Some(Arc::new(info));

        let mut state = ConnectionState::new(node, connection, reader, &self.handover.listener);
        state.slot = Some(slot);
        // The handshake is over, so no input needs to be recorded for another node.
        state.recorded_handshake = None;
        // A client that connects during an alarm may be closed to make room for consumers. This
        // client was already connected, so it does not count as such a client.
        state.unblock();
        if node.settings.reverse_dns_lookups {
            crate::reverse_dns::look_up(&state.connection);
        }
        (state, self.start)
    }
}

impl OfferedClient {
    /// Tells the entry node to close the client. If this node has lost its leadership, it only
    /// resets the substream and leaves the decision to the next leader.
    pub(crate) fn refuse(&self, node: &Node, reason: &str) {
        if self.shard.commit_progress.has_ended() {
            return self.substream.reset();
        }
        self.shard.abandon_clients(node, &[self.client]);
        let refusal = TunnelMessage::Refused(reason.to_owned());
        self.substream.send_control(&refusal.encode());
        self.substream.close();
        if node.refusal_log_limiter.try_acquire(node.clock.uptime_ms()) {
            log::warn(
                "a connection cannot continue after a change of leader, and is closed",
                &[("virtual_host", &self.shard.name), ("why", &reason)],
            );
        }
    }
}

impl PendingStart {
    /// Queues the connection's task. A moved connection is in its shard when this returns.
    pub(crate) fn spawn(self, handler: impl RestoredConnection) {
        let mut task = Task { handler };
        let state = task.handler.state();
        let is_move = self.ticket.is_none();
        if is_move {
            self.offered
                .shard
                .batch(&state.node)
                .attach(&state.connection, &mut state.flush_list);
        }
        let queue = self.queue.clone();
        let connection = Arc::clone(&state.connection);
        let start = Box::new(move || self.start(task));
        // This fails only while the runtime shuts down.
        let _ = queue.0.send(QueuedStart { connection, start });
    }

    fn start(mut self, mut task: Task<impl RestoredConnection>) {
        let state = task.handler.state();
        let node = Arc::clone(&state.node);
        let connection = Arc::clone(&state.connection);
        tokio::spawn(async move {
            if let Err(reason) = self.prepare(&mut task.handler, &node, &connection).await {
                return self.abort(&mut task.handler, &node, &connection, &reason);
            }
            self.barrier.wait().await;
            if let Some(reason) = &self.close_reason {
                connection.close(reason);
            }
            // Marking the connection as not paused restarts its heartbeat timeout, so that the wait
            // does not count against it. The task then starts without any initial input.
            task.handler.set_paused(node.clock.now_ms(), false);
            task.spawn(&mut []);
        });
    }

    /// Removes a connection that cannot continue from its shard, and refuses the client.
    fn abort(
        &self,
        handler: &mut impl RestoredConnection,
        node: &Arc<Node>,
        connection: &ConnectionHandle,
        reason: &str,
    ) {
        // Tell the shard that the broker causes this close, so that no delivery counts as failed.
        self.offered.shard.batch(node).interrupt(connection.id);
        if connection.protocol.is_mqtt() {
            // This removes a will message that the client may no longer publish.
            super::apply_pending_changes(handler);
        }
        handler.leave_shard();

        let has_lost_leadership = self.offered.shard.commit_progress.has_ended();
        if has_lost_leadership {
            // The next leader may still take the client over.
            connection.mark_moved();
        }
        self.offered.refuse(node, reason);
    }

    /// Checks the client's access, rejoins the shard after a crash, applies the permissions and
    /// grants delivery credit. An error is the text that the refused client gets.
    async fn prepare(
        &mut self,
        handler: &mut impl RestoredConnection,
        node: &Node,
        connection: &Arc<ConnectionHandle>,
    ) -> Result<(), String> {
        let shard = &self.offered.shard;
        check_access(node, connection, &shard.name).await?;
        let ticket = self.ticket.take();
        if let Some(ticket) = ticket
            && let Some(resumption) = connection.resumption()
        {
            handler.rejoin().await?;
            resumption.set_ticket(ticket);
        }
        apply_current_permissions(handler)
            .await
            .map_err(LoginRefused::retry_text)?;

        // Reporting all output as written gives the connection its full credit for deliveries.
        let credit = Command::Drained {
            connection: connection.id,
            bytes: u64::MAX,
        };
        let state = handler.state();
        shard.batch(node).execute(credit, &mut state.flush_list);
        state.flush();
        Ok(())
    }
}

impl StartQueue {
    pub(crate) fn new(node: Arc<Node>, shard: Arc<ShardDriver>) -> Self {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let queue = Self(sender);
        tokio::spawn(async move {
            await_promotion(&node, &shard).await;
            let mut starts = Vec::new();
            while receiver.recv_many(&mut starts, usize::MAX).await > 0 {
                start_in_turns(std::mem::take(&mut starts)).await;
            }
        });
        queue
    }
}

async fn start_in_turns(mut starts: Vec<QueuedStart>) {
    starts.sort_by_cached_key(|QueuedStart { connection, .. }| {
        connection.protocol.is_mqtt() && connection.unread_bytes() == 0
    });
    for (index, queued) in starts.into_iter().enumerate() {
        (queued.start)();
        if (index + 1).is_multiple_of(STARTS_PER_TURN) {
            // The connections that have started are served before more of them start.
            tokio::task::yield_now().await;
        }
    }
}

impl StartBarrier {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = watch::channel(());
        Self {
            sender,
            receiver: Some(receiver),
            deadline: Instant::now() + BARRIER_TIMEOUT,
        }
    }

    /// Lets the other connections start without waiting for this one.
    pub(crate) fn arrive(&mut self) {
        self.receiver = None;
    }

    pub(crate) async fn wait(&mut self) {
        self.arrive();
        if Instant::now() < self.deadline {
            let _ = timeout_at(self.deadline, self.sender.closed()).await;
        }
    }
}

/// Waits until the node lists the shard, because the results of commits and disk reads reach only
/// listed shards.
pub(crate) async fn await_promotion(node: &Node, shard: &ShardDriver) {
    let (Some(cluster), Some(leadership)) = (&node.cluster, shard.commit_progress.leadership())
    else {
        return;
    };
    let check_listed = || {
        let is_done =
            node.shards.get_by_group(leadership.group).is_some() || leadership.is_log_closed();
        if is_done {
            Ok(())
        } else {
            Err(UnavailableReason::CatchingUp)
        }
    };
    let _ = cluster.wait_for(PROMOTION_TIMEOUT, check_listed).await;
}

/// Checks the access to the virtual host, as for a new login.
async fn check_access(
    node: &Node,
    connection: &ConnectionHandle,
    vhost: &Name,
) -> Result<(), String> {
    let info = connection.info.lock().clone();
    let (Some(identity), Some(info)) = (connection.identity(), info) else {
        return Err("the connection has ended".to_owned());
    };
    let client_id = match &info.handshake.client {
        ClientInfo::Id(client_id) => Some(client_id.as_ref()),
        ClientInfo::Properties(_) | ClientInfo::Container(..) => None,
    };
    let check = PermissionCheck {
        client_id,
        ..PermissionCheck::virtual_host(vhost.as_bytes())
    };
    // The answer is `None` while the authorization backend is unavailable.
    let mut answer = identity.is_permitted(&node.users, check).await;
    let retry_until = Instant::now() + ACCESS_RETRY_PERIOD;
    while answer.is_none() && Instant::now() < retry_until {
        sleep(ACCESS_RETRY_INTERVAL).await;
        answer = identity.is_permitted(&node.users, check).await;
    }
    match answer {
        Some(true) => Ok(()),
        Some(false) => Err(format!(
            // The shovels and federation links of released brokers depend on the wording "refused
            // for user".
            "access to vhost '{vhost}' refused for user '{}'",
            identity.name
        )),
        None => Err("an authentication backend is unavailable, try again later".to_owned()),
    }
}

/// Applies the current permissions, including those for which a backend must be asked.
async fn apply_current_permissions(handler: &mut impl Handler) -> Result<(), LoginRefused> {
    handler.state().connection.request_permission_check();
    super::apply_pending_changes(handler);
    while let Some(cache) = handler.permission_cache() {
        // Include the checks of existing consumers and subscriptions in the next lookup.
        cache.require_review_lookups();
        if !cache.needs_lookup() {
            break;
        }
        cache.look_up().await?;
        handler.on_permission_results();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn the_barrier_opens_when_all_have_arrived_or_are_gone() {
        let mut first = StartBarrier::new();
        first.deadline += Duration::from_hours(1);
        let mut second = first.clone();
        let refused = first.clone();
        let cx = &mut Context::from_waker(Waker::noop());
        let mut waiting = pin!(first.wait());
        assert!(waiting.as_mut().poll(cx).is_pending());
        drop(refused);
        assert!(waiting.as_mut().poll(cx).is_pending());
        second.arrive();
        assert!(waiting.as_mut().poll(cx).is_ready());
    }

    #[tokio::test]
    async fn the_barrier_opens_at_its_deadline() {
        let silent = StartBarrier::new();
        let mut other = silent.clone();
        other.deadline = Instant::now();
        let waited = tokio::time::timeout(Duration::from_mins(1), other.wait()).await;
        assert!(waited.is_ok() && !silent.sender.is_closed());
    }
}
