//! The MQTT side of the connection loop, over TCP or WebSocket.
//!
//! The protocol's state machine, [`Inbound`], decodes packets into actions for the shard, which is
//! the state of the virtual host. To save memory, the state machine is stored in a compact form
//! while the connection is idle, and `expand` restores it for use. In a cluster, a *tunnelled*
//! client is connected to an *entry node*, which forwards its bytes to the leader of the virtual
//! host.

mod access;
mod admission;
mod resume;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use menzil_base::entropy::entropy;
use menzil_base::log;
use menzil_base::websocket::{NORMAL_CLOSURE, WebSocket, WebSocketEvent, WebSocketReply};
use menzil_core::resume::Relay;
use menzil_core::{ClientInFlight, Command, EndReason};
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{CloseReason, CompactInbound, Inbound, Login, MqttRelay};
use menzil_node::auth::access::PermissionCache;
use menzil_node::auth::sessions::cleared_passwords;
use menzil_node::cluster::moves::ExportedConnection;
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::connections::slot::uses_reserved_slots;
use menzil_node::driver::connection::ShardClosure;

use self::admission::ReviewCause;
use super::Authorization;
use super::Service;
use super::executor::Executor;
use super::login::Challenge;
use crate::connection::{
    self, CloseCause, ConnectionEnd, ConnectionState, FrameTracker, Handler, LazyBatch, Logger,
    Negotiation, ServerClose, SuspendedConnection, isolation,
};

/// A WebSocket close frame with a 2-byte payload, the status 1001 ("going away"). Unlike
/// DISCONNECT, it may be sent in the middle of an MQTT packet.
const GOING_AWAY_FRAME: [u8; 4] = [0x88, 2, 0x03, 0xE9];

/// One MQTT connection.
pub(super) struct Connection {
    state: ConnectionState<CloseReason>,
    websocket: Option<Box<WebSocket>>,
    /// The state of unfinished operations, or `None` while the connection is idle.
    pending: Option<Box<Pending>>,
    service: Arc<Service>,
    inbound: CompactInbound,
    access: Authorization,
    /// How many reloads of the settings had happened when the permissions were last checked.
    seen_reload_count: u32,
    /// Whether the connection has detached from its session in the shard.
    has_left_shard: bool,
    denials_logged: admission::LoggedDenials,
}

/// State that an idle connection does not need. It is boxed to keep such a connection small.
#[derive(Default)]
struct Pending {
    /// Why the WebSocket ended, and the reply. Both wait for earlier packets to be processed.
    websocket_end: Option<(String, WebSocketReply)>,
    /// The SCRAM challenge that the client must answer.
    challenge: Option<Box<Challenge>>,
    /// The login whose result `Inbound` waits for.
    login: Option<Box<Login>>,
    /// The client's unacknowledged messages, with which it rejoins its session after a leader's
    /// crash.
    in_flight: Option<Box<ClientInFlight>>,
    /// Why a WebSocket client does not count as a loopback client, although it has a loopback
    /// address. The reason is kept here if the WebSocket is decoded on the client's entry node.
    non_local_reason: Option<String>,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.websocket_end.is_none()
            && self.challenge.is_none()
            && self.login.is_none()
            && self.in_flight.is_none()
            && self.non_local_reason.is_none()
    }
}

impl Handler for Connection {
    type CloseReason = CloseReason;

    /// A client may publish and disconnect without reading.
    const READS_AFTER_WRITE_ERROR: bool = true;

    const IS_RESUMABLE: bool = true;

    fn state(&mut self) -> &mut ConnectionState<CloseReason> {
        &mut self.state
    }

    fn permission_cache(&mut self) -> Option<&mut PermissionCache> {
        self.access.permission_cache()
    }

    fn wants_input(&self) -> bool {
        self.inbound.wants_bytes()
            && (self.inbound.is_scanning_for_disconnect() || self.state.can_process_input())
    }

    fn has_waiting_input(&self) -> bool {
        !self.inbound.wants_bytes()
    }

    fn set_paused(&mut self, now_ms: u64, is_paused: bool) {
        self.inbound.expand().hold(now_ms, is_paused);
        self.inbound.compact();
    }

    fn receive(&mut self, bytes: &mut [u8]) {
        match self.websocket.take() {
            None => self.decode(bytes),
            Some(mut websocket) => {
                self.decode_websocket_frames(&mut websocket, bytes);
                if !self.state.is_resumable() {
                    self.websocket = Some(websocket);
                } else if let Some(reason) = websocket.non_local_reason() {
                    // In a tunnel that can continue on another leader, only the replayed handshake
                    // has WebSocket frames, and the entry node decodes the rest. The decoder is
                    // therefore dropped.
                    self.pending().non_local_reason = Some(reason.to_owned());
                }
            }
        }
        self.report_incomplete_bytes();
    }

    fn resume(&mut self) -> bool {
        if self.inbound.wants_bytes()
            && let Some((reason, reply)) = self.take_websocket_end()
        {
            self.send_websocket_replies([reply]);
            self.state.end_reason = Some(ConnectionEnd::Transport(reason));
            return true;
        }
        self.compact();
        false
    }

    fn wants_authentication(&self) -> bool {
        self.pending
            .as_ref()
            .is_some_and(|pending| pending.login.is_some())
    }

    async fn authenticate(&mut self) {
        if let Some(mut login) = self.pending().login.take() {
            self.handle_login(&mut login).await;
        }
    }

    fn restart_handshake_timer(&mut self, now_ms: u64) {
        self.inbound.expand().restart_connect_timer(now_ms);
    }

    fn review_permissions(&mut self) {
        self.review_access(ReviewCause::PossibleChange);
    }

    fn expires_at_ms(&self) -> Option<u64> {
        self.access.identity.expires_at_ms
    }

    fn on_permission_results(&mut self) {
        self.review_subscriptions();
        // `Inbound` has stopped at a packet whose permission was unknown. This call tells it that
        // the authorization backend has answered.
        self.inbound.expand().enable_permission_precheck();
        self.decode_buffered();
    }

    fn handle_alarms(&mut self) -> bool {
        // Buffered input cannot continue before the backend has answered.
        let awaits_backend = self
            .permission_cache()
            .is_some_and(|cache| cache.needs_lookup());
        if awaits_backend || self.inbound.is_scanning_for_disconnect() {
            return false;
        }
        self.update_blocked()
    }

    fn on_refusal(&mut self, closure: ShardClosure) {
        if let ShardClosure::Session(reason) = closure {
            self.in_batch(|inbound, executor| inbound.session_ended(reason, executor));
        }
    }

    fn check_outbound(&mut self) {
        let mut outbound = self.state.connection.outbound();
        let failure = outbound
            .mqtt_if_expanded()
            .and_then(|mqtt| mqtt.failure().cloned());
        drop(outbound);
        if let Some(fault) = failure {
            let now_ms = self.state.now_ms();
            self.in_batch(|inbound, executor| inbound.fail(now_ms, fault, executor));
        }
    }

    fn deadline_ms(&self) -> Option<u64> {
        /// How often a rate-limited, tunnelled connection checks whether its entry node is closing
        /// the client.
        const CHECK_INTERVAL_MS: u64 = 250;
        let mut resume_ms = self.inbound.throttled_until_ms();
        if let Some(at_ms) = &mut resume_ms
            && self.state.connection.tunnel_origin.is_some()
        {
            *at_ms = (*at_ms).min(self.state.now_ms() + CHECK_INTERVAL_MS);
        }
        let deadlines = [resume_ms, self.inbound.deadline()];
        deadlines.into_iter().flatten().min()
    }

    fn on_timer(&mut self, now_ms: u64) {
        self.in_batch(|inbound, executor| inbound.timeout(now_ms, executor));
        if self.inbound.throttled_until_ms().is_some() {
            self.check_entry_node_close();
            self.decode_buffered();
        }
        self.state.connection.on_idle(now_ms);
    }

    fn disable_rate_limits(&mut self) {
        let was_throttled = self.inbound.throttled_until_ms().is_some();
        self.inbound.expand().remove_rate_limits();
        if was_throttled {
            self.decode_buffered();
        }
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        match cause {
            ServerClose::Shutdown | ServerClose::Maintenance => {
                self.redirect_or_disconnect(ReasonCode::ShuttingDown);
            }
            ServerClose::Transfer(text) | ServerClose::BackendUnavailable(text) => {
                self.close_for_reconnect(text);
            }
            ServerClose::Operator(_) => {
                // Apply pending permission changes first, because a revoked login has a more
                // specific reason code.
                self.review_access(ReviewCause::PossibleChange);
                let reloadable = self.service.reloadable_settings();
                match reloadable.redirect {
                    Some(reason) => self.redirect(reason, &reloadable),
                    None => self.disconnect(ReasonCode::AdministrativeAction),
                }
            }
        }
    }

    fn leave_shard(&mut self) {
        if self.has_left_shard {
            return;
        }
        self.has_left_shard = true;
        self.state.release_limits();
        let last_request = self.inbound.expand().disconnected();
        let last_command = last_request.map(|request| Command::Session {
            connection: self.state.connection.id,
            request,
        });
        self.state.leave_shard(last_command);
        self.review_after_disconnect();
        let client_id: &[u8] = self.inbound.client_id();
        // If the user's password was cleared, keep the session from expiring during the lockout.
        cleared_passwords::after_disconnect(
            &self.state.node,
            &self.state.connection,
            Some(client_id),
        );
    }

    fn before_linger(&mut self) {
        if self.websocket.as_deref().is_some_and(WebSocket::is_open) {
            self.send_websocket_replies([WebSocketReply::Close(NORMAL_CLOSURE)]);
        }
    }

    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize> {
        if self.websocket.is_some() {
            tracker.read_websocket_head()
        } else {
            super::framing::read_head(tracker)
        }
    }

    fn closing_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        if self.websocket.is_some() {
            return GOING_AWAY_FRAME.to_vec();
        }
        // A tunnelled client has no session on this node, so its state is never compacted.
        let Some(inbound) = self.inbound.as_expanded() else {
            return Vec::new();
        };
        let packet = match self.alternate_server() {
            Some(server) if is_open => inbound.encode_redirect(&server, text),
            Some(_) | None => inbound.unavailable(is_open, text),
        };
        packet.unwrap_or_default()
    }

    fn new_relay(&self) -> Option<Box<dyn Relay>> {
        Some(Box::new(MqttRelay::new(self.service.current_config())))
    }

    fn mqtt_client_id(&self) -> Bytes {
        self.inbound.client_id().clone()
    }

    fn take_websocket(&mut self) -> Option<Box<WebSocket>> {
        self.websocket.take()
    }

    fn negotiation(&mut self) -> Option<Negotiation> {
        if !self.is_ready_to_move() {
            return None;
        }
        self.describe_handshake()
    }

    fn can_suspend(&self) -> bool {
        self.is_ready_to_move()
    }

    fn suspend(&mut self, exported: &ExportedConnection) -> Option<SuspendedConnection> {
        self.suspend_session(exported)
    }

    fn log_end(&self, end: &ConnectionEnd<CloseReason>) {
        let client_id = admission::escape_for_log(self.inbound.client_id());
        let client: [log::Field<'_>; 2] = [("client_id", &client_id), ("user", self.access.user())];
        self.state.log_end(end, describe_close, &client);
    }
}

impl Connection {
    pub(super) fn new(state: ConnectionState<CloseReason>, service: Arc<Service>) -> Self {
        // A tunnelled client counts only where its socket is.
        if state.connection.tunnel_origin.is_none() {
            service.open_connections.fetch_add(1, Ordering::Relaxed);
        }
        let inbound = Inbound::new(
            service.config_for(&state.connection),
            state.connection.id,
            state.now_ms(),
        );
        Self {
            websocket: service
                .websocket
                .clone()
                .map(WebSocket::with_options)
                .map(Box::new),
            pending: None,
            inbound: CompactInbound::new(inbound),
            access: Authorization::before_login(),
            seen_reload_count: service.reload_count(),
            has_left_shard: false,
            denials_logged: admission::LoggedDenials::default(),
            state,
            service,
        }
    }

    fn pending(&mut self) -> &mut Pending {
        self.pending.get_or_insert_default()
    }

    /// Checks whether the entry node has begun to close the client (`Closing`) or has sent its last
    /// input (`Interrupt`). A rate-limited connection would not notice, because it is not read.
    fn check_entry_node_close(&mut self) {
        let message = connection::take_control_message(&self.state);
        if message == Some(TunnelMessage::Closing) {
            self.inbound.expand().remove_rate_limits();
        } else if message == Some(TunnelMessage::Interrupt) {
            self.state.interrupt();
            self.state.connection.close_for_transfer();
        }
    }

    fn take_websocket_end(&mut self) -> Option<(String, WebSocketReply)> {
        self.pending.as_mut()?.websocket_end.take()
    }

    /// Frees what the connection does not need while it waits, perhaps for a long time.
    fn compact(&mut self) {
        self.inbound.compact();
        self.pending.take_if(|pending| pending.is_empty());
        self.state.flush_list = Vec::new();
    }

    /// Reports the bytes of incomplete packets, which count against the node's memory limit.
    fn report_incomplete_bytes(&mut self) {
        self.state
            .track_incomplete_bytes(self.inbound.assembling_bytes());
    }

    fn decode(&mut self, bytes: &[u8]) {
        let now_ms = self.state.now_ms();
        self.in_batch(|inbound, executor| inbound.receive(now_ms, bytes, &mut entropy, executor));
    }

    /// Like [`Connection::decode`] for WebSocket frames, with one batch for all of them.
    fn decode_websocket_frames(&mut self, websocket: &mut WebSocket, mut bytes: &mut [u8]) {
        let now_ms = self.state.now_ms();
        // A tunnel's first input repeats the WebSocket upgrade. The entry node has already answered
        // that input, so the replies are not sent again.
        let is_replayed = self.state.connection.tunnel_origin.is_some() && !websocket.is_open();
        let mut replies = Vec::new();
        let mut end = None;
        self.in_batch(|inbound, executor| {
            while let Some(event) = websocket.next(&mut bytes) {
                match event {
                    WebSocketEvent::Bytes(bytes) => {
                        inbound.receive(now_ms, bytes, &mut entropy, executor);
                    }
                    WebSocketEvent::Reply(_) if is_replayed => {}
                    WebSocketEvent::Reply(reply) => replies.push(reply),
                    WebSocketEvent::Close(reason, reply) => end = Some((reason, reply)),
                }
                if end.is_some() || executor.is_closed() {
                    return;
                }
            }
        });
        if end.is_some() {
            self.pending().websocket_end = end;
        }
        self.send_websocket_replies(replies);
    }

    /// Sends WebSocket handshake replies and control frames.
    fn send_websocket_replies(&mut self, replies: impl IntoIterator<Item = WebSocketReply>) {
        let mut has_output = false;
        for reply in replies {
            self.state.connection.queue_websocket_control(reply);
            has_output = true;
        }
        if has_output {
            self.state.flush();
        }
    }

    /// Resumes or ends a publisher that is not being read. Returns whether it changed anything.
    fn update_blocked(&mut self) -> bool {
        let state = &mut self.state;
        let service = &self.service;
        let cause = state.check_alarms(|| {
            let open = service.open_connections.load(Ordering::Relaxed);
            uses_reserved_slots(open as u64, service.connections_max as u64)
        });
        let has_write_failed = state.connection.has_write_failed.load(Ordering::Acquire);
        if has_write_failed && let Some(socket) = state.connection.socket() {
            // Input that has already arrived is still read, and then the stream ends.
            let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Read);
        }
        match cause {
            Some(CloseCause::Limit(_)) => self.disconnect(ReasonCode::ServerBusy),
            Some(CloseCause::PeerGone) => self.scan_for_disconnect(),
            // The output can never drain, so the input would otherwise stay paused forever.
            None if has_write_failed && state.is_outbox_full() => self.scan_for_disconnect(),
            None if self.inbound.is_blocked() && state.can_process_input() => {
                self.inbound.expand().unblock();
                self.decode_buffered();
                self.state.connection.flow.end_retry();
            }
            None => return false,
        }
        true
    }

    /// Searches the remaining input of a peer that is gone for a DISCONNECT, which decides whether
    /// its will is published.
    fn scan_for_disconnect(&mut self) {
        self.state.unblock();
        self.inbound.expand().scan_for_disconnect();
        self.decode_buffered();
    }

    /// Continues with buffered input, under the current permissions.
    fn decode_buffered(&mut self) {
        connection::apply_pending_changes(self);
        self.decode(&[]);
        self.report_incomplete_bytes();
    }

    fn disconnect(&mut self, reason: ReasonCode) {
        let now_ms = self.state.now_ms();
        self.in_batch(|inbound, executor| inbound.close(now_ms, reason, executor));
    }

    /// Runs `work` with an executor for its actions, then flushes the affected connections.
    fn in_batch(&mut self, work: impl FnOnce(&mut Inbound, &mut Executor<'_>)) {
        let node = &self.state.node;
        let connection = &self.state.connection;
        let batch = LazyBatch::new(node, connection, &mut self.state.flush_list);
        let inbound = self.inbound.expand();
        inbound.set_alarm(node.alarms.is_past_watermark());
        if batch.has_blocks {
            inbound.check_routes();
        }
        let mut executor = Executor::new(batch, &mut self.access);
        if !isolation::run_catching_panic(connection, || work(inbound, &mut executor)) {
            // `Inbound` cannot be trusted after a panic, so its last request is discarded and the
            // session is detached directly.
            let _ = inbound.disconnected();
            executor.detach_session();
            self.state.end_reason = Some(ConnectionEnd::Aborted("internal error".to_owned()));
        }

        let outcome = executor.finish();
        if inbound.is_blocked() {
            // `Inbound` has stopped at a publish, so register the connection as a blocked
            // publisher.
            node.alarms.on_publish(&connection.flow);
        }
        if outcome.login.is_some() {
            self.pending.get_or_insert_default().login = outcome.login;
        }
        if let Some(reason) = outcome.end {
            self.state.end_reason = Some(ConnectionEnd::Closed(reason));
        }

        node.flush(&mut self.state.flush_list);
        if let Some(shard) = connection.shard() {
            *shard.mqtt_received.lock() += inbound.take_traffic();
        }
        if let Some(filter) = &outcome.denied_filter {
            self.log_denied_subscription(filter);
        }
        if outcome.denied_publishes > 0 {
            self.log_denied_publish(
                outcome.denied_publishes,
                &outcome.denied_topic,
                outcome.was_oversized,
            );
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.state.connection.tunnel_origin.is_none() {
            self.service
                .open_connections
                .fetch_sub(1, Ordering::Relaxed);
        }
    }
}

fn describe_close(reason: &CloseReason) -> (Logger, String) {
    let description = match reason {
        CloseReason::Goodbye(_) => return (log::debug, "closed by the client".to_owned()),
        // Refused logins and limits have their own, rate-limited lines.
        CloseReason::Refused(
            reason @ (ReasonCode::BadCredentials
            | ReasonCode::NotAuthorized
            | ReasonCode::ServerBusy
            | ReasonCode::ServerUnavailable
            | ReasonCode::ConnectionRateExceeded),
        ) => return (log::debug, format!("refused: {reason:?}")),
        CloseReason::Violated(fault) if fault.reason == ReasonCode::QuotaExceeded => {
            &format!("refused: {fault}")
        }
        CloseReason::Violated(fault) => &format!("protocol violation: {fault}"),
        CloseReason::Refused(reason) => &format!("refused: {reason:?}"),
        CloseReason::Ended(EndReason::NoRoom) => {
            "refused: no space for the session or will, or the will's recipients are blocked"
        }
        CloseReason::Ended(EndReason::TakenOver) => "session taken over by another connection",
        CloseReason::Ended(EndReason::TooManyAtOnce) => {
            "the client has exceeded the Receive Maximum"
        }
        CloseReason::Ended(EndReason::WrongAck) => {
            "an acknowledgement does not match its message's QoS"
        }
        CloseReason::Ended(EndReason::LimitReached) => {
            "the session is full, and mqtt_session_limit is disconnect"
        }
        CloseReason::Ended(EndReason::Administrative) => "an operator has ended the session",
        CloseReason::Ended(EndReason::UserDeleted) => "the session's user was deleted",
        CloseReason::Stopped(reason) => &format!("closed by the server: {reason:?}"),
        CloseReason::ConnectTimeout => "timed out waiting for CONNECT",
        CloseReason::KeepAliveTimeout => "keep-alive timed out",
        CloseReason::Denied => "a publish was denied or refused",
        CloseReason::Ahead => "the client sent too much data without waiting for a reply",
    };
    (log::info, description.to_owned())
}

#[cfg(test)]
mod tests {
    use menzil_node::driver::connection::ConnectionHandle;
    use menzil_node::driver::connection_view::ConnectionInfo;
    use menzil_node::driver::outbound::Outbound;

    use super::*;

    /// `docs/internals/idle-connections.md` lists all allocations of an idle connection.
    #[test]
    fn an_idle_connection_is_small() {
        let sizes = [
            // Tokio adds 96 bytes, and rounds up to a multiple of 128.
            ("task", connection::task_bytes::<Connection>(), 672),
            ("handle", size_of::<ConnectionHandle>(), 352),
            ("outbound", size_of::<Outbound>(), 48),
            ("listing", size_of::<ConnectionInfo>(), 144),
        ];
        for (name, bytes, bytes_max) in sizes {
            assert!(bytes <= bytes_max, "the {name} has grown to {bytes} bytes");
        }
    }
}
