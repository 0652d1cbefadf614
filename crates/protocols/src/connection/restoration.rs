//! How a connection continues on a new leader (ADR 0037).
//!
//! ```text
//! Arrival ─► the protocol's handler ─► access ─► rejoin (after a crash) ─► review ─► credit ─►
//! barrier ─► the connection loop
//! ```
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
use menzil_node::cluster::state::Unavailable;
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::connections::slot::ConnectionSlot;
use menzil_node::driver::Node;
use menzil_node::driver::connection_view::{ClientInfo, ConnectionInfo, Handshake};
use menzil_node::driver::link::{ConnectionHandle, Resumption};
use menzil_node::driver::outbound::Outbound;
use menzil_node::driver::shard_driver::ShardDriver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::{ConnectionState, Handler, Origin, Restored, Task};
use crate::handover::Handover;

/// The longest time for which connections wait for each other.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(500);
/// A promotion ends soon after it has passed on its clients.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long and how often a failed check of the access to the virtual host is repeated.
const ACCESS_RETRY_PERIOD: Duration = Duration::from_secs(3);
const ACCESS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A client of the previous leader, whose login is verified.
pub struct Arrival {
    pub(crate) node: Arc<Node>,
    pub(crate) id: ConnectionId,
    pub(crate) identity: Identity,
    /// As in [`super::Negotiation`].
    pub(crate) address: IpAddr,
    /// As in [`super::Negotiation`].
    pub(crate) parameters: Vec<u8>,
    pub(crate) origin: Origin,
    pub(crate) handover: Handover,
    pub(crate) connected_at_ms: u64,
    pub(crate) start: Start,
}

/// A client that this node has offered to take over.
#[derive(Clone)]
pub(crate) struct Offered {
    pub(crate) shard: Arc<ShardDriver>,
    pub(crate) client: ClientId,
    pub(crate) substream: Substream,
}

/// The steps between the creation of a restored connection and its loop.
pub(crate) struct Start {
    pub(crate) offered: Offered,
    pub(crate) barrier: StartBarrier,
    /// After a crash: the entry node gets it back as the answer to `Resume`.
    pub(crate) ticket: Option<Vec<u8>>,
    /// After a move: what the old leader did not execute.
    pub(crate) input: Vec<u8>,
    /// After a move: the reason, if an operator has asked to close the connection.
    pub(crate) closing: Option<String>,
}

/// Holds back input until every clone has arrived or is dropped. A request could otherwise be
/// answered before the consumer of its reply exists.
#[derive(Clone)]
pub(crate) struct StartBarrier {
    all: watch::Sender<()>,
    own: Option<watch::Receiver<()>>,
    deadline: Instant,
}

impl Arrival {
    pub(crate) fn vhost(&self) -> &Name {
        &self.handover.vhost
    }

    /// Registers and lists the connection. No limit applies, and no event is raised.
    pub(crate) fn into_state<R>(
        mut self,
        protocol: Protocol,
        outbound: Outbound,
        handshake: Handshake,
    ) -> (ConnectionState<R>, Start) {
        let input = std::mem::take(&mut self.start.input);
        let node = &self.node;
        let offered = &self.start.offered;
        let mut entry = self.handover.entry;
        let info = ConnectionInfo {
            at_ms: self.connected_at_ms,
            local: entry.local,
            user: self.identity.name.clone(),
            handshake,
        };
        entry.resumption = Some(Resumption::continued(offered.client, info.at_ms, input));
        let (reader, writer) = Stream::Tunnel(offered.substream.clone()).into_split();
        let names = (self.id, self.handover.peer, protocol);
        let link =
            ConnectionHandle::new(names, writer, outbound).with_tunnel(Some(Box::new(entry)));
        let slot = ConnectionSlot::resume(node, &link, &self.identity, &offered.shard);
        link.set_identity(self.identity);
        *link.opened.lock() = Some(Arc::new(info));
        let mut state = ConnectionState::new(node, link, reader, &self.handover.listener);
        state.slot = Some(slot);
        state.recording = None;
        // It did not connect during an alarm, so it takes no place that is reserved for consumers.
        state.unblock();
        if node.settings.reverse_dns_lookups {
            crate::reverse_dns::look_up(&state.link);
        }
        (state, self.start)
    }
}

impl Offered {
    /// Has the entry node close the client with the reason. A deposed leader decides nothing.
    pub(crate) fn refuse(&self, node: &Node, why: &str) {
        if self.shard.marks.is_over() {
            return self.substream.reset();
        }
        self.shard.abandon_clients(node, &[self.client]);
        let refusal = TunnelMessage::Refused(why.to_owned());
        self.substream.send_control(&refusal.encode());
        self.substream.close();
        if node.refusal_log_limiter.take(node.clock.uptime_ms()) {
            log::warn(
                "a connection cannot continue after a change of leader, and is closed",
                &[("virtual_host", &self.shard.name), ("why", &why)],
            );
        }
    }
}

impl Start {
    /// Starts the connection's task. A moved connection is in its shard when this returns.
    pub(crate) fn spawn(mut self, handler: impl Restored) {
        let mut task = Task(handler);
        let state = task.0.state();
        let node = Arc::clone(&state.node);
        let link = Arc::clone(&state.link);
        if self.ticket.is_none() {
            self.offered.shard.batch(&node).add_connection(&link);
        }
        tokio::spawn(async move {
            if let Err(why) = self.prepare(&mut task.0, &node, &link).await {
                self.offered.shard.batch(&node).interrupt(link.id);
                if link.protocol.is_mqtt() {
                    // Removes a will that the client may no longer publish.
                    super::catch_up(&mut task.0);
                }
                task.0.leave();
                if self.offered.shard.marks.is_over() {
                    link.hand_on();
                }
                return self.offered.refuse(&node, &why);
            }
            self.barrier.wait().await;
            if let Some(reason) = &self.closing {
                link.close(reason);
            }
            // The wait does not count against the client's heartbeats.
            task.0.set_paused(node.clock.now_ms(), false);
            task.spawn(&mut []);
        });
    }

    async fn prepare(
        &mut self,
        handler: &mut impl Restored,
        node: &Node,
        link: &Arc<ConnectionHandle>,
    ) -> Result<(), String> {
        let shard = &self.offered.shard;
        await_promotion(node, shard).await;
        check_access(node, link, &shard.name).await?;
        if let Some((ticket, resumption)) = self.ticket.take().zip(link.resumption()) {
            handler.rejoin().await?;
            resumption.set_ticket(ticket);
        }
        review(handler).await.map_err(LoginRefused::retry_text)?;
        let connection = link.id;
        let bytes = u64::MAX;
        let state = handler.state();
        shard
            .batch(node)
            .execute(Command::Drained { connection, bytes }, &mut state.touched);
        state.flush();
        Ok(())
    }
}

impl StartBarrier {
    pub(crate) fn new() -> Self {
        let (all, own) = watch::channel(());
        Self {
            all,
            own: Some(own),
            deadline: Instant::now() + BARRIER_TIMEOUT,
        }
    }

    /// The others no longer wait for this one.
    pub(crate) fn arrive(&mut self) {
        self.own = None;
    }

    async fn wait(&mut self) {
        self.arrive();
        let _ = timeout_at(self.deadline, self.all.closed()).await;
    }
}

/// Commits and disk reads reach a shard only once the node lists it.
async fn await_promotion(node: &Node, shard: &ShardDriver) {
    let Some((cluster, leadership)) = node.cluster.as_ref().zip(shard.marks.leadership()) else {
        return;
    };
    let is_listed = || {
        let is_done = node.shards.of_group(leadership.group).is_some() || leadership.is_over();
        is_done.then_some(()).ok_or(Unavailable::CatchingUp)
    };
    let _ = cluster.wait_for(PROMOTION_TIMEOUT, is_listed).await;
}

/// Checks the access to the virtual host, as for a new login.
async fn check_access(node: &Node, link: &ConnectionHandle, vhost: &Name) -> Result<(), String> {
    let opened = link.opened.lock().clone();
    let (identity, opened) = link
        .identity()
        .zip(opened)
        .ok_or("the connection has ended")?;
    let client_id = match &opened.handshake.client {
        ClientInfo::Id(client_id) => Some(client_id.as_ref()),
        ClientInfo::Properties(_) | ClientInfo::Container(..) => None,
    };
    let ask = PermissionCheck {
        client_id,
        ..PermissionCheck::virtual_host(vhost.as_bytes())
    };
    let mut answer = identity.may(&node.users, ask).await;
    let retry_until = Instant::now() + ACCESS_RETRY_PERIOD;
    while answer.is_none() && Instant::now() < retry_until {
        sleep(ACCESS_RETRY_INTERVAL).await;
        answer = identity.may(&node.users, ask).await;
    }
    match answer {
        Some(true) => Ok(()),
        Some(false) => Err(format!(
            "access to vhost '{vhost}' refused for user '{}'",
            identity.name
        )),
        None => Err("an authentication backend is unavailable, try again later".to_owned()),
    }
}

/// Applies the current permissions, including those for which a backend must be asked.
async fn review(handler: &mut impl Handler) -> Result<(), LoginRefused> {
    handler.state().link.request_permission_check();
    super::catch_up(handler);
    while let Some(guard) = handler.guard() {
        guard.require_review();
        if !guard.has_unknown() {
            break;
        }
        guard.look_up().await?;
        handler.on_permissions_known();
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
        assert!(waited.is_ok() && !silent.all.is_closed());
    }
}
