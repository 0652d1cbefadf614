//! The common part of protocols that execute their input frame by frame: waiting, timeouts and
//! permission review. Such a protocol implements [`FrameHandler`] instead of [`Handler`].
//!
//! Invariant: a frame stays in the input until it is executed. One that needs a backend's answer
//! or the end of an alarm stops the reading, and is then executed again.
//!
//! A *shard* is the state of a virtual host, and a *backend* is an external source of permissions,
//! such as an LDAP server. A client is *forwarded* if another node leads its virtual host.

use menzil_core::Command;
use menzil_node::auth::access::PermissionCache;

use super::{
    ConnectionEnd, ConnectionState, FrameTracker, Handler, Permissions, Revocation, ServerClose,
    apply_pending_changes,
};

/// How often an idle connection without heartbeats frees its buffers.
const FREE_BUFFERS_INTERVAL_MS: u64 = 60_000;

/// The protocol-specific part of a connection that executes its input frame by frame.
pub(crate) trait FrameHandler: Send + Sync + Sized + 'static {
    /// The protocol's description of why a connection was closed.
    type CloseReason: Send;
    /// A request whose answer takes time: a login, or the opening of a virtual host.
    type AuthRequest: Send;

    /// Returns the state that all connections have, and the state that this module manages.
    fn parts(
        &self,
    ) -> (
        &ConnectionState<Self::CloseReason>,
        &FramedState<Self::AuthRequest>,
    );

    fn parts_mut(
        &mut self,
    ) -> (
        &mut ConnectionState<Self::CloseReason>,
        &mut FramedState<Self::AuthRequest>,
    );

    fn framed(&self) -> &FramedState<Self::AuthRequest> {
        let (_, framed) = self.parts();
        framed
    }

    fn framed_mut(&mut self) -> &mut FramedState<Self::AuthRequest> {
        let (_, framed) = self.parts_mut();
        framed
    }

    /// Whether the handshake is complete and the connection has not ended.
    fn is_open(&self) -> bool;

    /// Marks the connection as ended. Returns whether it was open.
    fn mark_ended(&mut self) -> bool;

    /// Executes the complete frames of [`FramedState::input`], and sets [`FramedState::wait`] if
    /// a frame cannot be executed yet.
    fn execute_input(&mut self);

    /// Executes new input, after any that is buffered.
    fn on_input(&mut self, bytes: &[u8]) {
        self.framed_mut().input.extend_from_slice(bytes);
        self.execute_input();
    }

    /// Receives what was read from the socket, which a transport may decode in place.
    fn on_read(&mut self, bytes: &mut [u8]) {
        self.on_input(bytes);
    }

    /// Decides on a login or on the opening of a virtual host, and replies to the client.
    fn handle_auth_request(
        &mut self,
        request: Self::AuthRequest,
    ) -> impl Future<Output = ()> + Send;

    /// Applies changed permissions to what the connection holds in its shard.
    fn apply_permissions(&mut self) {
        let (state, framed) = self.parts_mut();
        framed.permissions.apply(state);
    }

    /// Closes a connection whose login is no longer valid.
    fn on_revocation(&mut self, revocation: Revocation);

    /// The time that a client has for its handshake.
    fn handshake_timeout_seconds(&self) -> u64 {
        let (state, _) = self.parts();
        state.node.settings.handshake_timeout_seconds
    }

    /// The interval of the client's heartbeats, or 0 if it sends none.
    fn heartbeat_seconds(&self) -> u64;

    /// An open connection times out after this time without input; 0 turns that off.
    fn silence_seconds_max(&self) -> u64 {
        2 * self.heartbeat_seconds()
    }

    /// When the server must send its next heartbeat.
    fn heartbeat_due_ms(&self) -> Option<u64>;

    /// Closes a connection whose handshake or heartbeats have timed out.
    fn on_timeout(&mut self);

    /// Frees the protocol's own buffers when the timer fires.
    fn free_buffers(&mut self) {}

    /// Reacts to resource alarms. Returns whether the connection loop must restart its iteration.
    fn handle_alarms(&mut self) -> bool;

    /// Handles what the shard has left in the connection's output state, such as a failure to send.
    fn check_outbound(&mut self) {}

    /// Starts the protocol's closing handshake.
    fn close(&mut self, cause: ServerClose<'_>);

    /// Finds the length of a frame that another node sends to a forwarded client. See
    /// [`Handler::read_frame_head`].
    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize>;

    /// Observes input that is forwarded to the leader of the virtual host.
    fn on_forwarded(&mut self, _bytes: &[u8]) {}

    /// Returns the bytes that close a forwarded client. See [`Handler::closing_bytes`].
    fn closing_bytes(&self, is_open: bool, text: &str) -> Vec<u8>;

    /// Returns the bytes that close a forwarded client whose leader is lost.
    fn failover_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        self.closing_bytes(is_open, text)
    }

    fn log_end(&self, end: &ConnectionEnd<Self::CloseReason>);
}

/// The state that every [`FrameHandler`] has. `A` is its [`FrameHandler::AuthRequest`].
pub(crate) struct FramedState<A> {
    /// Frames that are not executed yet; the last may be incomplete.
    pub(crate) input: Vec<u8>,
    pub(crate) wait: Option<WaitReason<A>>,
    pub(crate) permissions: Permissions,
    /// The start of the handshake or, on an open connection, the time of the last input.
    timeout_start_ms: u64,
    /// Whether the broker has stopped reading an open connection, which suspends its timeout.
    is_paused: bool,
}

/// Why no input is processed.
pub(crate) enum WaitReason<A> {
    /// This request has yet to be answered by [`FrameHandler::handle_auth_request`].
    Auth(A),
    /// A backend has yet to decide on a permission.
    Permissions,
    /// Flow control holds the input back, because of an alarm, a backlog in the journal, or output
    /// that the client has not read.
    FlowControl,
    /// The commands have used up the shard's budget of work, so other tasks run first.
    Yield,
}

impl<A> WaitReason<A> {
    /// Whether the input can continue. The loop has looked up all pending permissions before it
    /// calls this through [`Handler::resume`].
    pub(crate) fn can_resume<R>(&self, state: &ConnectionState<R>) -> bool {
        match self {
            Self::Permissions | Self::Yield => true,
            Self::FlowControl => state.can_process_input(),
            Self::Auth(_) => false,
        }
    }
}

impl<A> FramedState<A> {
    /// Creates the state for a handshake that began at `started_at_ms`.
    pub(crate) fn new(started_at_ms: u64) -> Self {
        Self {
            input: Vec::new(),
            wait: None,
            permissions: Permissions::default(),
            timeout_start_ms: started_at_ms,
            is_paused: false,
        }
    }
}

impl<P: FrameHandler> Handler for P {
    type CloseReason = P::CloseReason;

    const READS_AFTER_WRITE_ERROR: bool = false;

    fn state(&mut self) -> &mut ConnectionState<P::CloseReason> {
        let (state, _) = self.parts_mut();
        state
    }

    fn permission_cache(&mut self) -> Option<&mut PermissionCache> {
        self.framed_mut().permissions.cache.as_deref_mut()
    }

    fn wants_input(&self) -> bool {
        let (state, framed) = self.parts();
        framed.wait.is_none() && state.can_process_input()
    }

    fn has_waiting_input(&self) -> bool {
        self.framed().wait.is_some()
    }

    fn set_paused(&mut self, now_ms: u64, is_paused: bool) {
        self.framed_mut().is_paused = is_paused && self.is_open();
        restart_idle_timer(self, now_ms);
    }

    fn receive(&mut self, bytes: &mut [u8]) {
        let now_ms = self.state().now_ms();
        restart_idle_timer(self, now_ms);
        self.on_read(bytes);
    }

    fn resume(&mut self) -> bool {
        let (state, framed) = self.parts();
        let may_continue = matches!(&framed.wait, Some(wait) if wait.can_resume(state));
        if may_continue {
            continue_after_wait(self);
        }
        may_continue
    }

    fn wants_authentication(&self) -> bool {
        matches!(self.framed().wait, Some(WaitReason::Auth(_)))
    }

    async fn authenticate(&mut self) {
        if let Some(WaitReason::Auth(request)) = self.framed_mut().wait.take() {
            self.handle_auth_request(request).await;
            let now_ms = self.state().now_ms();
            self.restart_handshake_timer(now_ms);
        }
        continue_after_wait(self);
    }

    fn restart_handshake_timer(&mut self, now_ms: u64) {
        self.framed_mut().timeout_start_ms = now_ms;
    }

    fn review_permissions(&mut self) {
        let (state, framed) = self.parts_mut();
        if state.connection.shard().is_some() && state.connection.take_permission_check() {
            match framed.permissions.reload(state) {
                Ok(()) => self.apply_permissions(),
                Err(revocation) => self.on_revocation(revocation),
            }
        }
    }

    fn expires_at_ms(&self) -> Option<u64> {
        self.framed().permissions.expires_at_ms
    }

    fn on_permission_results(&mut self) {
        self.apply_permissions();
    }

    fn handle_alarms(&mut self) -> bool {
        FrameHandler::handle_alarms(self)
    }

    fn check_outbound(&mut self) {
        FrameHandler::check_outbound(self);
    }

    fn deadline_ms(&self) -> Option<u64> {
        let (state, _) = self.parts();
        let free_buffers_ms = state.now_ms() + FREE_BUFFERS_INTERVAL_MS;
        let deadlines = [
            timeout_at_ms(self),
            self.heartbeat_due_ms(),
            Some(free_buffers_ms),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn on_timer(&mut self, now_ms: u64) {
        if timeout_at_ms(self).is_some_and(|at_ms| at_ms <= now_ms) {
            return self.on_timeout();
        }
        self.framed_mut().input.shrink_to_fit();
        self.free_buffers();
        self.state().connection.on_idle(now_ms);
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        FrameHandler::close(self, cause);
    }

    fn leave_shard(&mut self) {
        self.state().release_limits();
        if self.mark_ended() {
            let close = Command::ConnectionClosed {
                connection: self.state().connection.id,
            };
            self.state().leave_shard(Some(close));
        }
    }

    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize> {
        FrameHandler::read_frame_head(self, tracker)
    }

    fn on_forwarded(&mut self, bytes: &[u8]) {
        FrameHandler::on_forwarded(self, bytes);
    }

    fn closing_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        FrameHandler::closing_bytes(self, is_open, text)
    }

    fn failover_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        FrameHandler::failover_bytes(self, is_open, text)
    }

    fn log_end(&self, end: &ConnectionEnd<P::CloseReason>) {
        FrameHandler::log_end(self, end);
    }
}

/// Executes the waiting input under the current permissions.
fn continue_after_wait(handler: &mut impl FrameHandler) {
    handler.framed_mut().wait = None;
    apply_pending_changes(handler);
    if handler.state().end_reason.is_none() {
        handler.execute_input();
    }
}

/// Restarts the idle timeout of an open connection. The handshake's timeout is not extended.
fn restart_idle_timer(handler: &mut impl FrameHandler, now_ms: u64) {
    if handler.is_open() {
        handler.framed_mut().timeout_start_ms = now_ms;
    }
}

/// When the handshake or the client's heartbeats time out.
fn timeout_at_ms(handler: &impl FrameHandler) -> Option<u64> {
    let framed = handler.framed();
    let seconds = if handler.is_open() {
        handler.silence_seconds_max()
    } else {
        handler.handshake_timeout_seconds()
    };
    if seconds == 0 || framed.is_paused {
        return None;
    }
    Some(
        framed
            .timeout_start_ms
            .saturating_add(seconds.saturating_mul(1000)),
    )
}
