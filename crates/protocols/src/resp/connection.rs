//! The Redis side of the connection loop. Each connection is served as a clean MQTT session, in
//! which a Redis channel is a topic.
//!
//! Invariant: a request stays in the input until it is answered. A request that needs a login, a
//! backend's answer or the end of an alarm stops the reading, and is then executed again.

use std::sync::Arc;

use bytes::Bytes;
use menzil_base::entropy::entropy;
use menzil_base::log;
use menzil_core::{Command, SessionRequest};
use menzil_mqtt::Secret;
use menzil_node::auth::access::PermissionCache;
use menzil_node::driver::connection::ShardClosure;
use menzil_resp::{Framer, Reply, Transaction};

use super::executor::Executor;
use crate::connection::{
    self, CloseCause, ConnectionEnd, ConnectionState, FrameTracker, Handler, LazyBatch, Logger,
    Route, ServerClose, WaitReason, await_catalog, isolation,
};
use crate::mqtt::{Authorization, Service};

/// Why a connection was closed, as the log level and the text to log.
pub(super) type CloseReason = (Logger, String);

/// One Redis connection.
pub(super) struct Connection {
    pub(super) state: ConnectionState<CloseReason>,
    pub(super) client: Client,
    /// What the buffered input is waiting for, if anything.
    pub(super) wait: Option<WaitReason<AuthRequest>>,
    /// When the timer fires next. At first this is the deadline for the login, and later it is the
    /// time to free idle buffers.
    pub(super) timer_at_ms: u64,
    /// Requests that are not answered yet; the last may be incomplete.
    input: Vec<u8>,
    framer: Framer,
}

/// The state that a client's commands read and change.
pub(super) struct Client {
    pub(super) service: Arc<Service>,
    /// The client identifier of the connection's MQTT session. It is random, so that no MQTT client
    /// can take the session over.
    pub(super) id: Bytes,
    /// The name that was set with `CLIENT SETNAME`.
    pub(super) name: Bytes,
    pub(super) access: Authorization,
    pub(super) has_session: bool,
    /// Whether the client is logged in. This is false before the first login and after `RESET`.
    pub(super) is_logged_in: bool,
    /// Whether an anonymous login was refused, so that the client must send `AUTH`.
    pub(super) must_authenticate: bool,
    /// The outcome of the login that the first buffered request was waiting for. An error is the
    /// reply to that request.
    pub(super) login_result: Option<Result<(), String>>,
    pub(super) has_logged_denial: bool,
    /// The transaction that `MULTI` has opened.
    pub(super) transaction: Option<Transaction>,
}

/// A decision that the input waits for.
pub(super) enum AuthRequest {
    /// A login with a user name and password, or an anonymous login if they are `None`.
    Login(Option<(Bytes, Secret)>),
    /// The client has not logged in in time. The client may stay only as an anonymous client.
    LoginTimeout,
    /// It is not known yet which node serves the client.
    FindLeader,
}

impl Handler for Connection {
    type CloseReason = CloseReason;

    const READS_AFTER_WRITE_ERROR: bool = false;

    fn state(&mut self) -> &mut ConnectionState<CloseReason> {
        &mut self.state
    }

    fn permission_cache(&mut self) -> Option<&mut PermissionCache> {
        self.client.access.permission_cache()
    }

    fn wants_input(&self) -> bool {
        self.wait.is_none() && self.state.can_process_input()
    }

    fn has_waiting_input(&self) -> bool {
        self.wait.is_some()
    }

    /// Does nothing, because the protocol has no heartbeat timeout to suspend.
    fn set_paused(&mut self, _now_ms: u64, _is_paused: bool) {}

    fn receive(&mut self, bytes: &mut [u8]) {
        self.input.extend_from_slice(bytes);
        if self.state.needs_route() {
            self.wait = Some(WaitReason::Auth(AuthRequest::FindLeader));
        } else {
            self.execute();
        }
    }

    fn resume(&mut self) -> bool {
        let may_continue = matches!(&self.wait, Some(wait) if wait.can_resume(&self.state));
        if may_continue {
            self.execute_buffered();
        }
        may_continue
    }

    fn wants_authentication(&self) -> bool {
        matches!(self.wait, Some(WaitReason::Auth(_)))
    }

    async fn authenticate(&mut self) {
        if self.state.needs_route() && !self.route_here().await {
            return;
        }
        match self.wait.take() {
            Some(WaitReason::Auth(AuthRequest::FindLeader)) => self.execute_buffered(),
            Some(WaitReason::Auth(AuthRequest::Login(credentials))) => {
                self.log_in_and_continue(credentials).await;
            }
            // The only other request is `LoginTimeout`.
            _ => self.log_in_anonymously_or_close().await,
        }
    }

    fn restart_handshake_timer(&mut self, now_ms: u64) {
        self.timer_at_ms = now_ms.saturating_add(self.client.service.config.connect_ms);
    }

    fn review_permissions(&mut self) {
        self.review_access();
    }

    fn expires_at_ms(&self) -> Option<u64> {
        self.client.access.identity.expires_at_ms
    }

    fn on_permission_results(&mut self) {
        self.review_session();
    }

    fn handle_alarms(&mut self) -> bool {
        let is_near_protocol_limit = || false;
        match self.state.check_alarms(is_near_protocol_limit) {
            Some(CloseCause::Limit(text)) => {
                self.end(log::info, text);
            }
            Some(CloseCause::PeerGone) => self.state.abort("closed by the peer while blocked"),
            None => return false,
        }
        true
    }

    fn on_refusal(&mut self, closure: ShardClosure) {
        if let ShardClosure::Session(reason) = closure {
            self.end(log::info, &format!("session ended: {reason:?}"));
        }
    }

    fn deadline_ms(&self) -> Option<u64> {
        Some(self.timer_at_ms)
    }

    fn on_timer(&mut self, now_ms: u64) {
        if now_ms < self.timer_at_ms {
            return;
        }
        self.timer_at_ms = now_ms + FREE_BUFFERS_INTERVAL_MS;
        if !self.client.is_logged_in && self.wait.is_none() {
            self.wait = Some(WaitReason::Auth(AuthRequest::LoginTimeout));
        }
        self.state.connection.on_idle(now_ms);
        // The protocol has no heartbeat, so it needs TCP keep-alive. That is enabled each time,
        // because the end of an alarm turns it off.
        let _ = connection::enable_keepalive(&self.state.connection);
    }

    /// Ends the connection. The protocol has no closing handshake. An error is sent only if the
    /// leader changes or a backend is unavailable, because clients take any error for the reply to
    /// a request.
    fn close(&mut self, cause: ServerClose<'_>) {
        let reason = match cause {
            ServerClose::Shutdown => "shutdown",
            ServerClose::Maintenance => "maintenance",
            ServerClose::Operator(reason) => reason,
            ServerClose::Transfer(text) | ServerClose::BackendUnavailable(text) => {
                return self.end_with_temporary_error(text);
            }
        };
        self.end(log::info, &format!("closed by the server: {reason}"));
    }

    fn leave_shard(&mut self) {
        self.state.release_limits();
        if self.client.has_session {
            self.client.has_session = false;
            let request = SessionRequest::Leave {
                with_will: false,
                expiry: None,
            };
            self.state.leave_shard(Some(Command::Session {
                connection: self.state.connection.id,
                request,
            }));
        }
    }

    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize> {
        super::framing::read_head(tracker)
    }

    fn closing_bytes(&self, _is_open: bool, text: &str) -> Vec<u8> {
        format!("-{}\r\n", temporary_error(text)).into_bytes()
    }

    fn log_end(&self, end: &ConnectionEnd<CloseReason>) {
        let user = self.client.access.user();
        self.state.log_end(end, Clone::clone, &[("user", user)]);
    }
}

impl Connection {
    pub(super) fn new(state: ConnectionState<CloseReason>, service: Arc<Service>) -> Self {
        Self {
            timer_at_ms: state.now_ms().saturating_add(service.config.connect_ms),
            client: Client {
                service,
                id: format!("redis-{:016x}", entropy() >> 64).into(),
                name: Bytes::new(),
                access: Authorization::before_login(),
                has_session: false,
                is_logged_in: false,
                must_authenticate: false,
                login_result: None,
                has_logged_denial: false,
                transaction: None,
            },
            state,
            wait: None,
            input: Vec::new(),
            framer: Framer::default(),
        }
    }

    /// Ends the connection with an error that makes the client connect again.
    pub(super) fn close_for_reconnect(&mut self, text: &str) {
        connection::discard_uncommitted(&self.state.node, &self.state.connection);
        self.end_with_temporary_error(text);
    }

    fn end_with_temporary_error(&mut self, text: &str) {
        self.leave_shard();
        if let Some(outbound) = self.state.connection.outbound().resp() {
            outbound.reply(Reply::Error(&temporary_error(text)));
        }
        self.end(log::debug, text);
    }

    /// Returns whether this node serves the client. Otherwise the client has been forwarded to the
    /// leader of the virtual host, or closed.
    async fn route_here(&mut self) -> bool {
        let route = match await_catalog(&self.state.node, &self.state.connection).await {
            Ok(()) => self.state.route(&self.client.service.vhost).await,
            Err(reason) => Route::Refused(reason),
        };
        match route {
            Route::Local => return true,
            Route::Tunnel => self.input = Vec::new(),
            Route::Refused(reason) => self.close_for_reconnect(&reason),
        }
        false
    }

    /// Logs in, and then executes the request that was waiting for the login.
    async fn log_in_and_continue(&mut self, credentials: Option<(Bytes, Secret)>) {
        let has_credentials = credentials.is_some();
        let result = self.log_in(credentials).await;
        // An anonymous login may have been tried only to raise the size limit for a large request.
        // That request could be an `AUTH`, so the anonymous login must not count as the result of
        // the request.
        self.client.login_result = match result {
            Some(Ok(())) if !has_credentials => None,
            other => other,
        };
        self.execute_buffered();
        // Let other tasks run, because one read may hold thousands of logins.
        tokio::task::yield_now().await;
    }

    async fn log_in_anonymously_or_close(&mut self) {
        if let Some(Err(_)) = self.log_in(None).await {
            self.end(log::info, "timed out waiting for AUTH");
        }
    }

    /// Continues after a wait, under the current permissions.
    fn execute_buffered(&mut self) {
        connection::apply_pending_changes(self);
        if self.state.end_reason.is_none() {
            self.execute();
        }
    }

    /// Answers the complete requests of the input in one batch.
    fn execute(&mut self) {
        let node = &self.state.node;
        let connection = &self.state.connection;
        let previous_name = self.client.name.clone();
        let batch = LazyBatch::new(node, connection, &mut self.state.flush_list);
        let mut executor = Executor::new(batch, &mut self.client);
        let mut consumed_bytes = 0;
        let work = || consumed_bytes = executor.run(&mut self.framer, &self.input);
        // A panic in the protocol code ends only this connection.
        let has_panicked = !isolation::run_catching_panic(connection, work);
        let (wait, end) = executor.finish();
        node.flush(&mut self.state.flush_list);

        self.wait = wait;
        self.state.end_reason = end.map(ConnectionEnd::Closed);
        if has_panicked {
            self.state.abort("internal error");
        }
        if consumed_bytes > 0 {
            self.input = self.input.split_off(consumed_bytes);
        }
        let transaction = self.client.transaction.as_ref();
        let buffered_bytes = self.input.len() + transaction.map_or(0, Transaction::bytes);
        self.state.track_incomplete_bytes(buffered_bytes as u64);
        if self.client.name != previous_name {
            self.update_listing();
        }
    }
}

/// Formats a `LOADING` error, which Redis clients take for a server that is restarting.
fn temporary_error(text: &str) -> String {
    format!("LOADING {}", text.replace(['\r', '\n'], " "))
}

pub(super) const NOAUTH: &str = "NOAUTH Authentication required.";
const FREE_BUFFERS_INTERVAL_MS: u64 = 60_000;
