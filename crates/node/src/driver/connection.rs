//! The sending side of a connection, which any thread may use.
//!
//! The *outbound* is the protocol's encoder, which holds output until the journal has committed
//! what it depends on. A client of another cluster node, its *entry node*, arrives through a
//! *tunnel*, which may be a substream of a *trunk*, a shared connection between the nodes.
//!
//! Any thread may pass effects to a connection and flush it. A flush leaves the writing to the
//! connection's task if the socket is full. The shard or `sending` is locked before the outbound,
//! and the outbound is locked before the shard's list of waiting connections. No lock is held
//! across an await.

mod closing;
mod flush;
mod resumption;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use menzil_base::combiner::Combiner;
use menzil_base::config::Protocol;
use menzil_base::log::Field;
use menzil_base::tls::{Certificate, TlsDetails};
use menzil_base::transport::Writer;
use menzil_base::trunk::Substream;
use menzil_base::websocket::WebSocketReply;
use menzil_cluster::NodeId;
use menzil_core::{EndReason, SendBuffer};
use menzil_model::{ChannelId, ConnectionId};
use parking_lot::{ArcMutexGuard, Mutex, MutexGuard, RawMutex};
use tokio::net::TcpStream;
use tokio::sync::Notify;

pub use self::resumption::Resumption;
use super::move_request::{DetachRequest, DetachedClient, StopRequest};
use super::outbound::Outbound;
use super::shard_driver::ShardDriver;
use super::websocket::FrameBuffer;
use crate::auth::access::Identity;
use crate::driver::connection_view::ConnectionInfo;
use crate::resources::alarms::FlowControl;

/// The sending side of a connection.
pub struct ConnectionHandle {
    pub id: ConnectionId,
    pub peer: SocketAddr,
    /// The listener's protocol; see also [`ConnectionHandle::client_protocol`].
    pub protocol: Protocol,
    is_amqp1: AtomicBool,
    /// The client's host name, if `reverse_dns_lookups` has found one.
    pub peer_name: OnceLock<Box<str>>,
    /// `Some` if the client is connected to another node, and the stream is a tunnel from there.
    pub tunnel_origin: Option<Box<TunnelOrigin>>,
    /// This node only copies the client's bytes to and from the leader of its virtual host.
    pub is_forwarded: AtomicBool,
    /// The forwarded client has left its leader for a move, so only an offer can continue it.
    pub awaits_offer: AtomicBool,
    /// The client has been told that the connection is closed, so it is no longer listed.
    pub is_closed: AtomicBool,
    writer: Writer,
    outbound: Arc<Mutex<Outbound>>,
    /// The bytes that are being written to the socket.
    sending: Mutex<SocketOutput>,
    /// Lets one thread flush at a time. Other threads leave their work to it instead of waiting.
    combiner: Combiner,
    /// Set while a thread that queued output has yet to flush the connection.
    needs_flush: AtomicBool,
    /// The connection's index among the outbounds that a batch has locked. Read only with the shard
    /// locked.
    pub(super) locked_index: AtomicUsize,
    /// Whether the connection is in its shard's list of connections that wait for a commit.
    awaits_commit: AtomicBool,
    /// The socket is full; the connection's task waits until it is writable.
    pub is_write_blocked: AtomicBool,
    /// Writing failed: the peer is gone.
    pub has_write_failed: AtomicBool,
    /// Bytes that wait for the socket or a commit, as of the last flush.
    pub pending_bytes: AtomicU64,
    /// Bytes of deliveries sent since credit was last returned to the shard.
    credit_to_return: AtomicU64,
    /// The outbound has requests for the shard.
    has_requests: AtomicBool,
    /// Wakes the connection's task.
    pub wake: Notify,
    /// One of the connection's channels waits for the journal, so the socket is not read.
    pub is_read_paused: AtomicBool,
    /// The connection's state for publisher flow control.
    pub flow: FlowControl,
    notices: Mutex<Option<Box<Notices>>>,
    has_closures: AtomicBool,
    identity: Mutex<Option<Arc<Identity>>>,
    /// The user or the virtual host has changed, so permissions must be checked again.
    needs_permission_check: AtomicBool,
    shard: OnceLock<Arc<ShardDriver>>,
    /// Set when the handshake is complete, and again when a Redis client changes its user or name.
    pub info: Mutex<Option<Arc<ConnectionInfo>>>,
    /// Bytes of partly received messages. Written by the connection's task.
    pub assembling_bytes: AtomicU64,
    pub bytes_in: AtomicU64,
    pub bytes_out: AtomicU64,
    /// Successful reads from the socket, and writes to it.
    pub reads: AtomicU64,
    pub writes: AtomicU64,
}

/// The entry node of a tunnelled client, and the details of the client's socket on that node.
pub struct TunnelOrigin {
    pub node: NodeId,
    /// The address that the client connected to.
    pub local_address: SocketAddr,
    pub tls: Option<TlsDetails>,
    /// The leader's state for continuing the client on another leader, if the entry node supports
    /// that.
    pub resumption: Option<Resumption>,
}

impl TunnelOrigin {
    pub fn new(node: NodeId, local_address: SocketAddr, tls: Option<TlsDetails>) -> Self {
        Self {
            node,
            local_address,
            tls,
            resumption: None,
        }
    }
}

/// Requests from other tasks to the connection's task. They are allocated on demand, because few
/// connections ever get any.
#[derive(Default)]
struct Notices {
    /// What the shard has closed. The task applies these before it reads more input.
    closures: Vec<ShardClosure>,
    /// The reason, if an operator has asked to close the connection.
    close_reason: Option<Box<str>>,
    /// The leader is about to change, and the connection cannot follow.
    closes_for_transfer: bool,
    /// Another connection takes over the MQTT session once this sender is dropped.
    takeover_request: Option<tokio::sync::oneshot::Sender<()>>,
    move_request: Option<StopRequest>,
    detach_request: Option<DetachRequest>,
    /// The answer to a detach request, until the connection's task has ended.
    detach_reply: Option<Box<(DetachRequest, DetachedClient)>>,
}

/// Output that is being written to a socket.
struct SocketOutput {
    /// Bytes of the protocol; `None` while the connection is idle.
    bytes: Option<Box<SendBuffer>>,
    /// The WebSocket frames that carry them.
    frames: Option<Box<FrameBuffer>>,
}

impl SocketOutput {
    fn pending_bytes(&self) -> usize {
        let frame_bytes = self
            .frames
            .as_ref()
            .map_or(0, |frames| frames.pending_bytes());
        self.bytes.as_ref().map_or(0, |bytes| bytes.pending_bytes()) + frame_bytes
    }

    /// Frees the buffers if nothing is pending.
    fn shrink(&mut self) {
        if self.pending_bytes() == 0 {
            self.bytes = None;
            if let Some(frames) = &mut self.frames {
                frames.shrink();
            }
        }
    }
}

/// An outbound, locked.
pub(crate) type OutboundGuard = ArcMutexGuard<RawMutex, Outbound>;

/// A channel or connection that the shard has closed.
#[derive(Clone, Copy, Debug)]
pub enum ShardClosure {
    /// The client closed the channel; this is not a refusal.
    ClosedByClient(ChannelId),
    Channel(ChannelId),
    Connection,
    /// The shard ended the connection of an MQTT session.
    Session(EndReason),
}

impl ConnectionHandle {
    pub fn new(
        id: ConnectionId,
        peer: SocketAddr,
        protocol: Protocol,
        writer: Writer,
        outbound: Outbound,
    ) -> Self {
        Self {
            id,
            peer,
            protocol,
            is_amqp1: AtomicBool::new(false),
            peer_name: OnceLock::new(),
            tunnel_origin: None,
            is_forwarded: AtomicBool::new(false),
            awaits_offer: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            writer,
            outbound: Arc::new(Mutex::new(outbound)),
            sending: Mutex::new(SocketOutput {
                bytes: None,
                frames: matches!(protocol, Protocol::MqttWs).then(Box::default),
            }),
            combiner: Combiner::default(),
            needs_flush: AtomicBool::new(false),
            locked_index: AtomicUsize::new(0),
            awaits_commit: AtomicBool::new(false),
            is_write_blocked: AtomicBool::new(false),
            has_write_failed: AtomicBool::new(false),
            pending_bytes: AtomicU64::new(0),
            credit_to_return: AtomicU64::new(0),
            has_requests: AtomicBool::new(false),
            wake: Notify::new(),
            is_read_paused: AtomicBool::new(false),
            flow: FlowControl::default(),
            notices: Mutex::default(),
            has_closures: AtomicBool::new(false),
            identity: Mutex::default(),
            needs_permission_check: AtomicBool::new(false),
            shard: OnceLock::new(),
            info: Mutex::default(),
            assembling_bytes: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
        }
    }

    /// Sets [`ConnectionHandle::tunnel_origin`]. The entry node of a resumable client adds the
    /// WebSocket frames itself.
    #[must_use]
    pub fn with_tunnel(mut self, origin: Option<Box<TunnelOrigin>>) -> Self {
        self.tunnel_origin = origin;
        if self.resumption().is_some() {
            self.sending.get_mut().frames = None;
        }
        self
    }

    /// The client's host name if it is known, and otherwise its address.
    pub fn peer_host(&self) -> String {
        self.peer_name
            .get()
            .map_or_else(|| self.peer.ip().to_string(), ToString::to_string)
    }

    /// The log fields that identify the connection, followed by `more`.
    pub fn log_fields<'a>(&'a self, more: &[Field<'a>]) -> Vec<Field<'a>> {
        let identity: [Field<'_>; 2] = [("connection", &self.id), ("peer", &self.peer)];
        [&identity, more].concat()
    }

    /// The client's protocol. An AMQP listener serves both AMQP 0-9-1 and AMQP 1.0.
    pub fn client_protocol(&self) -> Protocol {
        if self.is_amqp1.load(Ordering::Relaxed) {
            Protocol::Amqp1
        } else {
            self.protocol
        }
    }

    /// Switches to AMQP 1.0 at the client's request. Nothing must have been sent yet.
    pub fn switch_to_amqp1(&self, endpoint: menzil_amqp1::Endpoint) {
        *self.outbound.lock() = Outbound::Amqp1(Box::new(endpoint));
        self.is_amqp1.store(true, Ordering::Relaxed);
    }

    pub fn outbound(&self) -> MutexGuard<'_, Outbound> {
        self.outbound.lock()
    }

    /// As [`ConnectionHandle::outbound`], but the guard does not borrow the connection.
    pub(crate) fn lock_outbound_owned(&self) -> OutboundGuard {
        self.outbound.lock_arc()
    }

    /// Returns the client's socket, or `None` if the client came through a trunk.
    pub fn socket(&self) -> Option<&TcpStream> {
        self.writer.socket()
    }

    /// Returns the client's substream, if the client came through a trunk.
    pub fn substream(&self) -> Option<&Substream> {
        self.writer.substream()
    }

    /// The writing half. Only a forwarded connection, whose bytes bypass the outbound, writes to
    /// it.
    #[inline]
    pub fn writer(&self) -> &Writer {
        &self.writer
    }

    /// The address that the client connected to. A Unix socket has the loopback address with port 0.
    pub fn local_address(&self) -> std::io::Result<SocketAddr> {
        if let Some(origin) = &self.tunnel_origin {
            return Ok(origin.local_address);
        }
        let socket = self.socket().ok_or(std::io::ErrorKind::NotConnected)?;
        let address = SocketAddr::try_from(rustix::net::getsockname(socket)?);
        Ok(address.unwrap_or_else(|_| (Ipv4Addr::LOCALHOST, 0).into()))
    }

    /// The result of the client's TLS handshake.
    pub fn tls(&self) -> Option<&TlsDetails> {
        match &self.tunnel_origin {
            Some(origin) => origin.tls.as_ref(),
            None => Some(&self.writer.record_layer()?.details),
        }
    }

    /// The client's verified certificate.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.tls()?.peer_certificate.as_ref()
    }

    /// The authenticated user.
    pub fn identity(&self) -> Option<Identity> {
        self.identity.lock().as_deref().cloned()
    }

    /// Sets the authenticated user, at login and at each re-authentication.
    pub fn set_identity(&self, identity: impl Into<Arc<Identity>>) {
        *self.identity.lock() = Some(identity.into());
        self.needs_permission_check.store(true, Ordering::Release);
    }

    /// Makes the connection check its permissions again before it processes more input.
    pub fn request_permission_check(&self) {
        self.needs_permission_check.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    pub fn needs_permission_check(&self) -> bool {
        self.needs_permission_check.load(Ordering::Acquire)
    }

    pub fn take_permission_check(&self) -> bool {
        self.needs_permission_check() && self.needs_permission_check.swap(false, Ordering::AcqRel)
    }

    /// The shard of the virtual host that the connection opened.
    pub fn shard(&self) -> Option<&Arc<ShardDriver>> {
        self.shard.get()
    }

    /// Sets the connection's shard. Call it once, before the shard learns of the connection.
    pub(crate) fn set_shard(&self, shard: Arc<ShardDriver>) {
        // The shard cannot be set already, because the protocol lets a client open only one virtual
        // host.
        let _ = self.shard.set(shard);
    }

    /// Asks the connection's task to close it on behalf of an operator.
    pub fn close(&self, reason: &str) {
        self.notices.lock().get_or_insert_default().close_reason = Some(reason.into());
        self.wake.notify_one();
    }

    pub fn take_close_request(&self) -> Option<Box<str>> {
        self.notices.lock().as_mut()?.close_reason.take()
    }

    /// Asks the connection's task to take part in a planned change of leader.
    pub(crate) fn request_move(&self, request: StopRequest) {
        self.notices.lock().get_or_insert_default().move_request = Some(request);
        self.wake.notify_one();
    }

    pub fn take_move_request(&self) -> Option<StopRequest> {
        self.notices.lock().as_mut()?.move_request.take()
    }

    pub(crate) fn request_detach(&self, request: DetachRequest) {
        self.notices.lock().get_or_insert_default().detach_request = Some(request);
        self.wake.notify_one();
    }

    pub fn take_detach_request(&self) -> Option<DetachRequest> {
        self.notices.lock().as_mut()?.detach_request.take()
    }

    pub fn set_detach_reply(&self, request: DetachRequest, client: DetachedClient) {
        self.notices.lock().get_or_insert_default().detach_reply =
            Some(Box::new((request, client)));
    }

    /// Sends the reply of [`Self::set_detach_reply`], if there is one. The node must have forgotten
    /// this handle, because a cancelled move restores the connection under the same ID.
    pub fn send_detach_reply(&self) {
        let mut notices = self.notices.lock();
        if let Some(reply) = notices
            .as_mut()
            .and_then(|notices| notices.detach_reply.take())
        {
            let (request, client) = *reply;
            // This fails only while the runtime shuts down.
            let _ = request.send(client);
        }
    }

    /// Whether no input waits to be read, and no output waits for a commit or for the socket.
    pub fn is_quiet(&self) -> bool {
        self.unread_bytes() == 0
            && !self.has_unsent_output()
            && !self.awaits_commit.load(Ordering::Acquire)
            && self.outbound().awaited_index().is_none()
    }

    /// Marks the connection for flushing. Returns false if another thread will flush it anyway.
    pub fn mark_for_flush(&self) -> bool {
        !self.needs_flush.swap(true, Ordering::AcqRel)
    }

    /// Whether any output is unsent. Unlike `pending_bytes`, this includes output that another
    /// thread is writing. Do not call it within a batch.
    pub fn has_unsent_output(&self) -> bool {
        let sending = self.sending.lock();
        sending.pending_bytes() + self.outbound.lock().pending_bytes() > 0
    }

    /// Whether at least `bytes_min` bytes of deliveries were sent since credit was last returned.
    pub(crate) fn has_credit_to_return(&self, bytes_min: u64) -> bool {
        self.credit_to_return.load(Ordering::Relaxed) >= bytes_min.max(1)
    }

    /// Takes the byte count of the sent deliveries, which the caller returns to the shard as credit
    /// for further deliveries. Returns 0 if the count is below `bytes_min`.
    pub(crate) fn take_delivery_credit(&self, bytes_min: u64) -> u64 {
        if self.credit_to_return.load(Ordering::Relaxed) < bytes_min.max(1) {
            return 0;
        }
        self.credit_to_return.swap(0, Ordering::AcqRel)
    }

    /// Returns whether the outbound has requests for the shard, and clears that flag. The caller
    /// must then execute the result of [`Outbound::take_requests`].
    pub(crate) fn take_requests_flag(&self) -> bool {
        self.has_requests.load(Ordering::Relaxed) && self.has_requests.swap(false, Ordering::AcqRel)
    }

    /// Tells the connection's task that the shard has closed a channel or the connection.
    pub(crate) fn push_closure(&self, closure: ShardClosure) {
        self.notices
            .lock()
            .get_or_insert_default()
            .closures
            .push(closure);
        self.has_closures.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    pub fn take_closures(&self) -> Vec<ShardClosure> {
        if !self.has_closures.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        std::mem::take(&mut self.notices.lock().get_or_insert_default().closures)
    }

    /// Records that the connection was removed from the list of those that wait for a commit.
    pub(crate) fn clear_awaits_commit(&self) {
        self.awaits_commit.store(false, Ordering::Release);
    }

    /// Queues a WebSocket handshake reply or control frame for the next flush. Do not call it
    /// within a batch: that would lock `sending` after an outbound.
    pub fn queue_websocket_control(&self, control: WebSocketReply) {
        if let Some(frames) = &mut self.sending.lock().frames {
            frames.queue_control(control);
        }
    }

    /// Sends a heartbeat if one is due, and frees the buffers of an idle connection.
    pub fn on_idle(&self, now_ms: u64) {
        self.outbound.lock().on_idle(now_ms);
        if let Some(mut sending) = self.sending.try_lock() {
            sending.shrink();
        }
    }
}
