//! How a resumable tunnel starts: with a new client, or with a direct client during a move.
//!
//! A tunnel forwards a client's traffic from its *entry node*, which holds the socket, to the
//! leader of its virtual host. A *move* is a planned change of leader. It turns the old leader into
//! the entry node of the clients that are connected directly to it.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use menzil_base::entropy::entropy;
use menzil_base::trunk::Substream;
use menzil_base::websocket::WebSocket;
use menzil_core::resume::{ClientId, Relay};
use menzil_model::Name;
use menzil_node::cluster::state::{Cluster, Offer, Registration};
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::driver::Node;
use tokio::time::timeout;

use super::ResumableTunnel;
use super::downstream::Downstream;
use super::memory::MemoryUsage;
use super::upstream::Upstream;
use crate::connection::route::EntryTunnel;
use crate::connection::{ConnectionEnd, ConnectionState, Handler};

/// How long to wait for a refusal from a leader that has accepted the tunnel. The leader may still
/// refuse the client if a move has begun.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A tunnel that has not started yet. It starts when the connection's ordinary loop has ended.
pub(crate) struct PendingTunnel {
    registration: Registration,
    origin: Origin,
}

enum Origin {
    Accepted(AcceptedClient),
    Moved(MovedClient),
}

/// A new client that a leader has accepted.
pub(crate) struct AcceptedClient {
    leader: u64,
    substream: Substream,
    /// A control message that was read while waiting for a refusal.
    first_message: Option<Vec<u8>>,
    /// The input that the leader has received with `Open`. It contains the client's password.
    recorded_handshake: Vec<u8>,
}

/// A client of this node whose virtual host is moving to another leader.
pub(crate) struct MovedClient {
    pub(crate) client: ClientId,
    /// The term of the leadership that ends.
    pub(crate) term: u64,
    /// The encoded login and handshake, with which the next leader restores the connection.
    pub(crate) ticket: Vec<u8>,
    /// The protocol state that lets the connection continue on another leader.
    pub(crate) relay: Box<dyn Relay>,
    /// Input that was not executed, without the transport's framing.
    pub(crate) input: Vec<u8>,
}

/// Adds a new client to this node's registry of relays, under a random 64-bit number.
pub(crate) fn register(cluster: &Cluster, vhost: &Name) -> Registration {
    let number = u64::try_from(entropy() >> u64::BITS).unwrap_or_default();
    cluster.relays.register(number, vhost)
}

/// Passes a new leader's offer to take over a client to that client's tunnel. If the client is not
/// on this node, the offer is dropped, which resets its substream.
pub(crate) fn accept_offer(node: &Node, client: ClientId, offer: Offer) {
    if let Some(cluster) = &node.cluster
        && cluster.local_id() == client.node
    {
        cluster.relays.deliver_offer(client.number, offer);
    }
}

impl AcceptedClient {
    /// Waits for the leader's first answer. Fails only if the leader refuses the client, in which
    /// case it has executed nothing. After any other failure the leader may have executed the
    /// input, which therefore must not go to another leader.
    pub(crate) async fn await_first_reply(
        leader: u64,
        substream: Substream,
        recorded_handshake: &[u8],
    ) -> Result<Self, String> {
        let answer = poll_fn(|cx| {
            // One byte of output is enough to show that the leader serves the client.
            let has_output = substream.poll_buffered(cx, 1).is_ready();
            match substream.poll_control(cx) {
                Poll::Pending if has_output => Poll::Ready(None),
                message @ (Poll::Pending | Poll::Ready(_)) => message,
            }
        });
        let first_message = timeout(REFUSAL_TIMEOUT, answer).await.ok().flatten();
        if let Some(TunnelMessage::Refused(reason)) =
            first_message.as_deref().and_then(TunnelMessage::decode)
        {
            return Err(reason);
        }
        Ok(Self {
            leader,
            substream,
            first_message,
            recorded_handshake: recorded_handshake.to_vec(),
        })
    }

    pub(crate) fn into_pending_tunnel(self, registration: Registration) -> Box<PendingTunnel> {
        Box::new(PendingTunnel {
            registration,
            origin: Origin::Accepted(self),
        })
    }
}

impl<R> ConnectionState<R> {
    /// Ends the connection's loop, after which its task is the entry node's end of a tunnel. This
    /// must be called after the connection's output is committed, and before the next leader can
    /// learn of the client.
    pub(crate) fn become_tunnel(&mut self, moved: MovedClient) {
        let (Some(cluster), Some(shard)) = (&self.node.cluster, self.connection.shard()) else {
            return self.abort("the connection has no virtual host in a cluster");
        };
        let connection = &self.connection;
        let registration = cluster.relays.register(moved.client.number, &shard.name);
        // The leader lists and counts the connection from now on.
        *connection.info.lock() = None;
        connection.flow.reset();
        self.release_limits();
        self.tunnel = Some(Box::new(EntryTunnel::Resumable(Box::new(PendingTunnel {
            registration,
            origin: Origin::Moved(moved),
        }))));
        // The reason is a placeholder. The tunnel supplies the real one when it ends.
        self.end_reason = Some(ConnectionEnd::Transport(String::new()));
    }
}

impl PendingTunnel {
    /// Relays until the tunnel ends, and returns why it did.
    pub(crate) async fn run(self: Box<Self>, handler: &mut impl Handler) -> String {
        let connection = &handler.state().connection;
        connection.is_forwarded.store(true, Ordering::Release);
        let Some(tunnel) = self.into_tunnel(handler) else {
            return "the connection cannot be relayed".to_owned();
        };
        tunnel.run(handler).await
    }

    /// Builds the tunnel. Returns `None` if the protocol has no relay, or if the leader's first
    /// message ends the connection.
    fn into_tunnel(self, handler: &mut impl Handler) -> Option<Box<ResumableTunnel>> {
        let Self {
            mut registration,
            origin,
        } = self;
        registration.set_client_id(handler.mqtt_client_id());
        let node = Arc::clone(&handler.state().node);
        let cluster = node.cluster.as_ref()?;
        let now_ms = node.clock.now_ms();
        let (downstream, upstream) = match origin {
            Origin::Accepted(mut accepted) => {
                let relay = handler.new_relay()?;
                // A new decoder replays the upgrade. The listener has already accepted that
                // request, so the default options accept it too.
                let websocket = handler.take_websocket().map(|_| Box::new(WebSocket::new()));
                let mut downstream = Downstream::new(websocket);
                let mut upstream =
                    Upstream::for_new_client(relay, accepted.leader, accepted.substream);
                let on_input = |bytes: &[u8]| upstream.on_handshake(now_ms, bytes);
                downstream.replay_handshake(&mut accepted.recorded_handshake, on_input);
                if let Some(message) = accepted.first_message {
                    upstream.on_message(now_ms, &message).ok()?;
                }
                (downstream, upstream)
            }
            Origin::Moved(moved) => {
                let mut upstream = Upstream::for_moved_client(
                    moved.relay,
                    cluster.local_id(),
                    moved.term,
                    moved.ticket,
                );
                upstream.on_client_input(now_ms, &moved.input);
                (Downstream::new(handler.take_websocket()), upstream)
            }
        };
        Some(Box::new(ResumableTunnel {
            group: cluster
                .group_of(registration.vhost().as_bytes())
                .map_or(0, |group| group.0),
            registration,
            last_seen_stage: upstream.stage(),
            downstream,
            upstream,
            memory: MemoryUsage::default(),
            wait: None,
            last_input_ms: now_ms,
            stall_check_ms: None,
            closing: None,
        }))
    }
}
