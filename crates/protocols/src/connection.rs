//! The connection loop, shared by all protocols.
//!
//! Each connection is one task. It wakes for input, for room in a full socket, for its timer and
//! for a notification on its handle, but never for a message: the thread that produces output
//! writes it. A protocol supplies the decisions by implementing [`Handler`] or the smaller
//! [`FrameHandler`].
//!
//! Invariant: the shard is never locked across an await.
//!
//! The *shard* is the state of the connection's virtual host. In a cluster it runs on one node, the
//! *leader*. If the client is connected to another node, that *entry node* forwards its bytes
//! through a *tunnel*. A tunnel is *resumable* if a *relay* on the entry node keeps enough state to
//! continue on the next leader. A *move* is a planned change of leader.

mod batch;
mod blocked;
mod boundary;
mod closing;
mod entry;
mod events;
mod framed;
mod gathering;
pub(crate) mod isolation;
mod permissions;
mod pipe;
mod restoration;
mod resumable;
mod route;
mod state;
mod suspension;
mod tunnel;
mod turn;
mod virtual_host;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use menzil_base::log;
use menzil_base::login::LoginRefused;
use menzil_base::websocket::WebSocket;
use menzil_core::resume::Relay;
use menzil_node::auth::access::PermissionCache;
use menzil_node::auth::sessions::cleared_passwords;
use menzil_node::cluster::moves::ExportedConnection;
use menzil_node::cluster::state::DeferredStep;
use menzil_node::driver::connection::ShardClosure;
use tokio::time::{Instant, Sleep};

use self::closing::OrderlyClose;
use self::events::{Event, Events};

pub(crate) use batch::{LazyBatch, PermissionResult};
pub(crate) use blocked::{CloseCause, enable_keepalive};
pub(crate) use boundary::{FrameTracker, read_big_endian};
pub(crate) use closing::take_control_message;
pub(crate) use entry::accept_offer;
pub(crate) use framed::{FrameHandler, FramedState, WaitReason};
pub(crate) use permissions::{Permissions, Revocation, begin_review, end_review};
pub use restoration::ResumingClient;
pub(crate) use restoration::{OfferedClient, PendingStart, StartBarrier};
pub(crate) use resumable::{Negotiation, RestoredConnection, ResumeSource, SuspendedConnection};
pub(crate) use route::{Route, await_catalog};
pub(crate) use state::{ConnectionState, discard_uncommitted};
pub(crate) use virtual_host::{OpenFailure, describe_open_error, log_denial};

const WRITE_FAILED: &str = "writing to the socket failed";

/// The protocol's part of a connection. Any method may end it by setting [`ConnectionState::end_reason`].
pub(crate) trait Handler: Send + Sync + Sized + 'static {
    /// Why the protocol session closed the connection.
    type CloseReason: Send;

    /// Whether input is still processed after writing to the socket has failed.
    const READS_AFTER_WRITE_ERROR: bool;

    /// Whether a tunnel can continue on another leader. It then needs [`Handler::new_relay`].
    const IS_RESUMABLE: bool = false;

    fn state(&mut self) -> &mut ConnectionState<Self::CloseReason>;

    /// The permission cache; `None` if the user may do everything.
    fn permission_cache(&mut self) -> Option<&mut PermissionCache>;

    /// Whether to read from the socket.
    fn wants_input(&self) -> bool;

    /// Whether input that was read has yet to be executed. An incomplete frame does not count.
    fn has_waiting_input(&self) -> bool;

    /// Tells the protocol that reading has stopped or resumed. Keep-alive timeouts must not run
    /// while reading is stopped.
    fn set_paused(&mut self, now_ms: u64, is_paused: bool);

    fn receive(&mut self, bytes: &mut [u8]);

    /// Continues with work that had to wait. Returns whether it did any.
    fn resume(&mut self) -> bool;

    /// Whether the session waits for [`Handler::authenticate`]. It gets no input meanwhile.
    fn wants_authentication(&self) -> bool;

    /// Decides on a login or on access to a virtual host.
    fn authenticate(&mut self) -> impl Future<Output = ()> + Send;

    /// Restarts the handshake's timeout, because a delay by the server must not count against it.
    fn restart_handshake_timer(&mut self, now_ms: u64);

    /// Applies changes to the user or its permissions, if there are any.
    fn review_permissions(&mut self);

    /// When the credentials expire. The loop then has the permissions reviewed.
    fn expires_at_ms(&self) -> Option<u64>;

    /// Applies the answers that the backend has given so far.
    fn on_permission_results(&mut self);

    /// Acts on [`ConnectionState::check_alarms`]. Returns whether the loop must start its round
    /// again.
    fn handle_alarms(&mut self) -> bool;

    /// Handles the shard's notice that it has closed a channel, the session or the connection.
    fn on_refusal(&mut self, _refused: ShardClosure) {}

    /// Closes the connection if its outbound has met something that it cannot send.
    fn check_outbound(&mut self) {}

    /// When [`Handler::on_timer`] is due, in the node's milliseconds.
    fn deadline_ms(&self) -> Option<u64>;

    /// Handles the timeouts that are due. This may be called before the deadline.
    fn on_timer(&mut self, now_ms: u64);

    /// Turns off rate limits when an orderly close begins, so that the input that has already
    /// arrived is executed in time.
    fn disable_rate_limits(&mut self) {}

    /// Starts the protocol's closing handshake. Its frame must follow the pending confirms.
    fn close(&mut self, cause: ServerClose<'_>);

    /// Whether the broker has sent its close, and keeps the socket open for the client's answer.
    fn awaits_close_reply(&self) -> bool {
        false
    }

    /// Releases what the connection holds in its shard. May be called more than once.
    fn leave_shard(&mut self);

    /// Queues the transport's final output, after the last output of the protocol session.
    fn before_linger(&mut self) {}

    /// In a tunnel, this is called for each byte of the head of a frame from the leader. Once
    /// [`FrameTracker::head`] is complete, it returns how many bytes of the frame follow.
    fn read_frame_head(&self, boundary: &mut FrameTracker) -> Option<usize>;

    /// Observes the client's input in a tunnel that cannot resume. The first call has no bytes.
    fn on_forwarded(&mut self, _bytes: &[u8]) {}

    /// The bytes that close a client whose connection is tunnelled to another node. `is_open` says
    /// whether that node has answered the last frame of the handshake.
    fn closing_bytes(&self, is_open: bool, text: &str) -> Vec<u8>;

    /// As [`Self::closing_bytes`], when a tunnel that cannot resume has lost its leader.
    fn failover_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        self.closing_bytes(is_open, text)
    }

    /// Creates the relay for a client that is tunnelled to another node. Returns `None` if the
    /// protocol cannot be resumed.
    fn new_relay(&self) -> Option<Box<dyn Relay>> {
        None
    }

    /// Gives up the transport's decoder, because a resumable tunnel carries the plain protocol.
    /// [`Handler::closing_bytes`] then returns plain bytes too.
    fn take_websocket(&mut self) -> Option<Box<WebSocket>> {
        None
    }

    /// What the handshake has established. `None` unless the connection is open, is not closing,
    /// and can continue on another leader.
    fn negotiation(&mut self) -> Option<Negotiation> {
        None
    }

    /// Whether all decoded input is executed or can be handed over, so that a move can begin.
    fn can_suspend(&self) -> bool {
        false
    }

    /// Stops the session after its shard's export, when all of its output is encoded. After that,
    /// [`Handler::leave_shard`] executes no command. Returns `None`, and changes nothing, if the session
    /// cannot be suspended.
    fn suspend(&mut self, _exported: &ExportedConnection) -> Option<SuspendedConnection> {
        None
    }

    fn log_end(&self, end: &ConnectionEnd<Self::CloseReason>);

    /// Ends the connection once pending output is sent, and logs the reason at that level.
    fn end(&mut self, level: Logger, reason: &str) {
        self.state().end_reason = Some(ConnectionEnd::ClosedWithReason(level, reason.to_owned()));
    }
}

/// How a connection ends.
#[derive(Debug)]
pub(crate) enum ConnectionEnd<R> {
    /// The protocol session closed it. Pending output is still sent.
    Closed(R),
    /// Like `Closed`, but with the log level and the text of the reason.
    ClosedWithReason(Logger, String),
    /// The transport (WebSocket) closed it. Pending output is still sent.
    Transport(String),
    /// The peer is gone or is dropped. It gets no closing frame, and no time to read.
    Aborted(String),
}

/// The log function of a level, such as [`log::info`].
pub(crate) type Logger = fn(&str, &[log::Field<'_>]);

/// Why the server closes a healthy connection.
#[derive(Clone, Copy)]
pub(crate) enum ServerClose<'a> {
    Shutdown,
    Maintenance,
    /// An operator has closed the connection with this reason.
    Operator(&'a str),
    /// The connection cannot follow its virtual host to the next leader, and should reconnect.
    Transfer(&'a str),
    /// The authorization backend is unavailable, so the client should reconnect.
    BackendUnavailable(&'a str),
}

impl<'a> ServerClose<'a> {
    /// The reason in RabbitMQ's words.
    pub(crate) fn text(self) -> &'a str {
        match self {
            Self::Shutdown => "broker forced connection closure with reason 'shutdown'",
            Self::Maintenance => menzil_node::connections::maintenance::CLOSE_TEXT,
            Self::Operator(reason) | Self::Transfer(reason) | Self::BackendUnavailable(reason) => {
                reason
            }
        }
    }
}

/// Starts the connection's task. `first` is input that was read before.
pub(crate) fn spawn<H: Handler>(mut handler: H, first: &mut [u8]) {
    if let Some(recording) = &mut handler.state().recorded_handshake {
        recording.is_resumable = H::IS_RESUMABLE;
    }
    Task { handler }.spawn(first);
}

/// The size of the future that [`spawn`] starts.
#[cfg(test)]
pub(crate) fn task_bytes<H: Handler>() -> usize {
    fn size_of_result<A, F>(_: fn(A) -> F) -> usize {
        size_of::<F>()
    }
    size_of_result(Task::<H>::into_future)
}

/// Waits for a login check while timers keep running; `None` if the connection ends first. The
/// wait is the server's delay, so it does not count against the handshake timeout.
pub(crate) async fn await_login<T>(
    handler: &mut impl Handler,
    is_renewal: bool,
    mut login: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    while handler.state().end_reason.is_none() {
        tokio::select! {
            verdict = login.as_mut() => return Some(verdict),
            () = tokio::time::sleep_until(deadline(handler)) => {}
        }
        let state = handler.state();
        if !is_renewal && blocked::has_peer_closed(&state.connection) {
            state.abort(state::CLOSED_BY_PEER);
        } else {
            let now_ms = state.now_ms();
            handler.restart_handshake_timer(now_ms);
            on_timer(handler);
        }
    }
    None
}

/// Applies what other tasks have decided about the connection. This must precede any input.
pub(crate) fn apply_pending_changes(handler: &mut impl Handler) {
    apply_refusals(handler);
    // Input may be ready before the timer is.
    review_if_expired(handler);
    handler.review_permissions();
}

/// Whether input waits for a permission lookup. The connection handles all other events meanwhile.
fn awaits_backend(handler: &mut impl Handler) -> bool {
    handler
        .permission_cache()
        .is_some_and(|cache| cache.needs_lookup())
        && (!handler.awaits_close_reply() || handler.has_waiting_input())
}

fn review_if_expired(handler: &mut impl Handler) {
    if let Some(at_ms) = handler.expires_at_ms()
        && at_ms <= handler.state().now_ms()
        && handler.state().end_reason.is_none()
    {
        handler.state().connection.request_permission_check();
        handler.review_permissions();
    }
}

fn apply_refusals(handler: &mut impl Handler) {
    for refused in handler.state().connection.take_closures() {
        handler.on_refusal(refused);
    }
}

/// Passes input to the protocol, under the current permissions.
pub(crate) fn receive(handler: &mut impl Handler, bytes: &mut [u8]) {
    apply_pending_changes(handler);
    handler.state().record_handshake_input(bytes);
    if handler.state().end_reason.is_some() {
        return;
    }
    let clock = handler.state().node.clock;
    if let Some(cache) = handler.permission_cache() {
        cache.trim(clock.now_ms());
    }
    // Replication is deferred until the whole read is processed, and then advanced once.
    let step = DeferredStep::begin();
    handler.receive(bytes);
    step.finish(handler.state().node.cluster.as_ref());
}

/// Returns the earliest time at which the connection's timer is needed.
fn deadline(handler: &mut impl Handler) -> Instant {
    let protocol_ms = handler.deadline_ms().unwrap_or(u64::MAX);
    let expiry_ms = handler.expires_at_ms().unwrap_or(u64::MAX);
    let state = handler.state();
    let alarm_ms = state.deadline_ms().unwrap_or(u64::MAX);
    let at_ms = protocol_ms.min(expiry_ms).min(alarm_ms);
    state.node.clock.instant_at(at_ms).into()
}

/// Sets the timer to `due`, unless it is already set to fire earlier. An early firing costs less
/// than resetting the timer for every batch.
fn arm(timer: Pin<&mut Sleep>, due: Instant) {
    if due < timer.deadline() || timer.is_elapsed() {
        timer.reset(due);
    }
}

fn on_timer(handler: &mut impl Handler) {
    let now_ms = handler.state().now_ms();
    review_if_expired(handler);
    handler.on_timer(now_ms);
    handler.state().flush();
}

/// Ends a connection whose stream has failed. An entry node closes a tunnel in order only when its
/// client has left, so any other end was caused by that node's stop or failure.
fn lose_socket<R>(state: &mut ConnectionState<R>, reason: &str) {
    if state.connection.tunnel_origin.is_some() && !state.connection.writer().is_closed_by_peer() {
        state.interrupt();
    }
    state.abort(reason);
}

/// Owns a handler, and makes it leave its shard however the task ends.
struct Task<H: Handler> {
    handler: H,
}

impl<H: Handler> Task<H> {
    fn spawn(mut self, first: &mut [u8]) {
        if !first.is_empty() {
            receive(&mut self.handler, first);
        }
        tokio::spawn(self.into_future());
    }

    #[expect(
        clippy::manual_async_fn,
        reason = "the future of an `async fn` would store the task twice"
    )]
    fn into_future(mut self) -> impl Future<Output = ()> + Send {
        async move { isolation::run_isolated(pin!(self.serve())).await }
    }

    /// Leaves the shard, runs the tunnel if there is one, sends the last output and logs the end.
    async fn finish(&mut self, mut end: ConnectionEnd<H::CloseReason>) {
        let is_closed_by_entry = closing::is_closed_by_entry(self.handler.state());
        if is_closed_by_entry {
            self.handler.state().interrupt();
        }
        self.handler.leave_shard();
        let state = self.handler.state();
        suspension::await_last_commit(&state.node, &state.connection).await;

        if let Some(tunnel) = self.handler.state().tunnel.take() {
            end = ConnectionEnd::Transport(Box::pin(tunnel.run(&mut self.handler)).await);
            self.handler.state().linger().await;
        } else if is_closed_by_entry || !matches!(end, ConnectionEnd::Aborted(_)) {
            closing::send_confirms(&mut self.handler).await;
            if !is_closed_by_entry {
                self.handler.before_linger();
            }
            self.handler.state().linger().await;
        } else {
            if !blocked::has_peer_closed(&self.handler.state().connection) {
                closing::send_confirms(&mut self.handler).await;
            }
            if self.handler.state().is_resumable() {
                // After a reset, the entry node would wait for another leader.
                pipe::close_write(self.handler.state().connection.writer());
            }
        }
        self.handler.log_end(&end);
    }

    /// Runs the connection until it ends. Each round finishes pending work, then awaits one event.
    async fn serve(&mut self) {
        log::debug(
            "connected",
            &self.handler.state().connection.log_fields(&[]),
        );
        let connection = Arc::clone(&self.handler.state().connection);
        // Gathering briefly delays reads, so that many small writes of a client are read together.
        let mut gathering = gathering::ReadCoalescer::new(std::time::Instant::now());
        let woken = pin!(connection.wake.notified());
        let timer = pin!(tokio::time::sleep_until(deadline(&mut self.handler)));
        let mut events = Events::new(&connection, woken, timer);
        let mut should_gather = false;
        let mut should_yield = false;
        let mut has_sent_confirms = false;
        let mut closing = None;
        let mut has_move_request = false;
        if *self.handler.state().node.stopping.borrow() {
            // The node may have announced its stop before this connection was registered.
            connection.wake.notify_one();
        }

        while self.handler.state().end_reason.is_none() {
            if should_gather {
                should_gather = false;
                Box::pin(gathering::wait_for_more_input(connection.writer())).await;
            }
            if should_yield {
                should_yield = false;
                // A long backlog takes many rounds; other tasks run in between.
                tokio::task::yield_now().await;
            }

            // Rare waits are boxed, so that their state does not enlarge an idle task.
            if self.handler.wants_authentication() {
                Box::pin(self.handler.authenticate()).await;
                self.handler.state().release_admission();
                continue;
            }
            if closing.is_some() && self.close_if_due(&mut closing) {
                continue;
            }
            if self.handler.awaits_close_reply() && !has_sent_confirms {
                has_sent_confirms = true;
                Box::pin(closing::send_confirms(&mut self.handler)).await;
            }
            if self.handler.handle_alarms() {
                continue;
            }
            if !awaits_backend(&mut self.handler) && self.handler.resume() {
                should_yield = true;
                continue;
            }
            if has_move_request
                && closing.is_none()
                && suspension::can_answer_move_request(&mut self.handler)
            {
                has_move_request = false;
                events.unregister();
                Box::pin(suspension::answer_move_request(&mut self.handler)).await;
                continue;
            }

            // This precedes the timer, because resuming changes the deadline.
            self.update_paused(&mut events);
            self.arm_timer(&mut events, closing.is_some());
            // A publisher may have to wait for its turn at the journal before it is read again.
            events.awaits_quota = events
                .quota_wait
                .start_if_needed(&self.handler.state().node, &connection);
            match poll_fn(|cx| self.poll_event(cx, &mut events)).await {
                Event::QuotaAvailable => {}
                Event::PermissionReview => self.continue_review(),
                Event::PermissionLookup(outcome) => self.after_lookup(outcome),
                Event::Read(bytes) => {
                    should_gather = self.handler.state().node.settings.gather_small_writes
                        && gathering.after_read(bytes, std::time::Instant::now);
                }
                Event::Writable => {
                    connection.is_write_blocked.store(false, Ordering::Release);
                    self.handler.state().flush();
                }
                Event::Notified => {
                    self.on_notification(&mut closing);
                    should_yield = true;
                    has_move_request = connection.has_move_request();
                }
                Event::Timer => on_timer(&mut self.handler),
            }
        }

        // A registered waiter would take a notification that the closing steps wait for.
        events.unregister();
        let end = self.handler.state().end_reason.take();
        let Some(finish) = end.map(|end| Box::pin(self.finish(end))) else {
            return;
        };
        finish.await;
    }

    /// Pauses or resumes reading, depending on whether the protocol can take input.
    #[inline]
    fn update_paused(&mut self, events: &mut Events<'_, '_>) {
        let is_paused = awaits_backend(&mut self.handler) || !self.handler.wants_input();
        if is_paused != events.is_paused {
            events.is_paused = is_paused;
            let now_ms = self.handler.state().now_ms();
            self.handler.set_paused(now_ms, is_paused);
        }
    }

    #[inline]
    fn arm_timer(&mut self, events: &mut Events<'_, '_>, is_closing: bool) {
        arm(events.timer.as_mut(), deadline(&mut self.handler));
        if is_closing {
            let interval = Duration::from_millis(closing::CHECK_INTERVAL_MS);
            arm(events.timer.as_mut(), Instant::now() + interval);
        }
    }

    /// Begins or completes a close that another task has requested, then applies other changes.
    fn on_notification(&mut self, closing: &mut Option<Box<OrderlyClose>>) {
        if closing.is_none() && !self.handler.awaits_close_reply() {
            *closing = OrderlyClose::begin(self.handler.state());
            if closing.is_some() {
                self.handler.disable_rate_limits();
            }
        }
        // The close comes first, so that the client is told its cause and not a consequence of it.
        if self.handler.state().end_reason.is_none() {
            self.close_if_due(closing);
        }
        if self.handler.state().end_reason.is_none() {
            self.on_wake(closing.is_some());
        }
    }

    #[inline]
    fn poll_event(&mut self, cx: &mut Context<'_>, events: &mut Events<'_, '_>) -> Poll<Event> {
        if let Some(cache) = self.handler.permission_cache()
            && cache.poll_review(cx).is_ready()
        {
            return Poll::Ready(Event::PermissionReview);
        }
        if awaits_backend(&mut self.handler)
            && let Some(cache) = self.handler.permission_cache()
            && let Poll::Ready(outcome) = cache.poll_missing_answers(cx)
        {
            return Poll::Ready(Event::PermissionLookup(outcome));
        }
        events.poll(cx, |cx| self.poll_read(cx))
    }

    /// Applies the backend's answers to a check of changed permissions.
    fn continue_review(&mut self) {
        apply_pending_changes(&mut self.handler);
        if self.handler.state().end_reason.is_none() {
            self.handler.on_permission_results();
        }
    }

    /// Applies the backend's answers. If the lookup failed, this closes the connection, because its
    /// input can be neither executed nor denied.
    fn after_lookup(&mut self, outcome: Result<(), LoginRefused>) {
        let connection = &self.handler.state().connection;
        if connection.has_write_failed.load(Ordering::Acquire) {
            // `on_wake` ignores a failed write while a lookup is pending, so it must run again now.
            connection.wake.notify_one();
        }
        match outcome {
            Ok(()) => self.handler.on_permission_results(),
            Err(reason) => {
                self.handler.state().interrupt();
                apply_refusals(&mut self.handler);
                self.handler
                    .close(ServerClose::BackendUnavailable(reason.retry_text()));
            }
        }
    }

    /// Completes a close that no longer waits for input. Returns whether it did.
    fn close_if_due(&mut self, closing: &mut Option<Box<OrderlyClose>>) -> bool {
        let Some(due) = closing.take_if(|closing| closing.can_complete(&mut self.handler)) else {
            return false;
        };
        due.complete(&mut self.handler);
        let state = self.handler.state();
        if state.connection.has_write_failed.load(Ordering::Acquire) && state.end_reason.is_none() {
            state.abort(WRITE_FAILED);
        }
        true
    }

    /// Reads and processes input. Returns how many bytes.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        state::with_read_buffer(|buffer| {
            Poll::Ready(match ready!(self.handler.state().poll_read(cx, buffer)) {
                Ok(bytes) => {
                    receive(&mut self.handler, bytes);
                    bytes.len()
                }
                Err(reason) => {
                    lose_socket(self.handler.state(), &reason);
                    0
                }
            })
        })
    }

    /// Applies the changes that other tasks have made to the connection, and flushes its output.
    fn on_wake(&mut self, is_closing: bool) {
        let handler = &mut self.handler;
        if handler.state().is_entry_node_lost() {
            return lose_socket(handler.state(), "the client's node is unreachable");
        }
        let keeps_reading = H::READS_AFTER_WRITE_ERROR || is_closing || awaits_backend(handler);
        if !keeps_reading
            && handler
                .state()
                .connection
                .has_write_failed
                .load(Ordering::Acquire)
        {
            return lose_socket(handler.state(), WRITE_FAILED);
        }
        apply_refusals(handler);
        handler.review_permissions();
        handler.check_outbound();
        handler.state().flush();
    }
}

impl<H: Handler> Drop for Task<H> {
    /// Also runs after a panic and when the runtime shuts down.
    fn drop(&mut self) {
        self.handler.leave_shard();
        let ConnectionState {
            node, connection, ..
        } = self.handler.state();
        if !connection.protocol.is_mqtt() {
            cleared_passwords::after_disconnect(node, connection, None);
        }
    }
}
