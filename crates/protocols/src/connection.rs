//! The connection loop, shared by all protocols.
//!
//! Each connection is one task. It wakes for input, for space in a full socket, for its timer and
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
mod handler;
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
use menzil_node::auth::sessions::cleared_passwords;
use menzil_node::cluster::state::DeferredStep;
use tokio::time::{Instant, Sleep};

use self::closing::OrderlyClose;
use self::events::{Event, Events};

pub(crate) use batch::{LazyBatch, PermissionResult};
pub(crate) use blocked::{CloseCause, enable_keepalive};
pub(crate) use boundary::{FrameTracker, read_big_endian};
pub(crate) use closing::{await_earlier_input, take_control_message};
pub(crate) use entry::accept_offer;
pub(crate) use framed::{FrameHandler, FramedState, WaitReason};
pub(crate) use handler::{ConnectionEnd, Handler, Logger, ServerClose};
pub(crate) use permissions::{Permissions, Revocation, begin_review, end_review};
pub use restoration::ResumingClient;
pub(crate) use restoration::{
    OfferedClient, PendingStart, StartBarrier, StartQueue, await_promotion,
};
pub(crate) use resumable::{Negotiation, RestoredConnection, ResumeSource, SuspendedConnection};
pub(crate) use route::{Route, await_catalog};
pub(crate) use state::{ConnectionState, discard_uncommitted};
pub(crate) use virtual_host::{OpenFailure, describe_open_error, log_denial};

const WRITE_FAILED: &str = "writing to the socket failed";

/// Starts the connection's task. `initial_input` is input that was read before.
pub(crate) fn spawn<H: Handler>(mut handler: H, initial_input: &mut [u8]) {
    if let Some(recording) = &mut handler.state().recorded_handshake {
        recording.is_resumable = H::IS_RESUMABLE;
    }
    Task { handler }.spawn(initial_input);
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

/// Applies the shard's closures of channels or of the connection, and changes to the user's
/// permissions. This must precede any input.
pub(crate) fn apply_pending_changes(handler: &mut impl Handler) {
    apply_refusals(handler);
    // Credentials may have expired although their timer has not fired yet.
    review_if_expired(handler);
    handler.review_permissions();
}

/// Whether input waits for a permission lookup. The connection handles all other events meanwhile.
fn awaits_backend(handler: &mut impl Handler) -> bool {
    let needs_lookup = handler
        .permission_cache()
        .is_some_and(|cache| cache.needs_lookup());
    // A closing connection needs the answer only for input that it has already read.
    needs_lookup && (!handler.awaits_close_reply() || handler.has_waiting_input())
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
    for closure in handler.state().connection.take_closures() {
        handler.on_refusal(closure);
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
fn set_timer_deadline(timer: Pin<&mut Sleep>, due: Instant) {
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

/// Ends a connection whose stream has failed. An entry node closes a tunnel cleanly only when its
/// client has left. If a tunnel ends in any other way, the entry node has stopped or failed, so the
/// shard is told that the client did not cause the close.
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
    fn spawn(mut self, initial_input: &mut [u8]) {
        if !initial_input.is_empty() {
            receive(&mut self.handler, initial_input);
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
        drop(state.connection.take_takeover_request());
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
                // Close the tunnel cleanly. After a reset, the entry node would wait for another
                // leader.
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
        // The coalescer briefly delays reads, so that many small writes of a client are read
        // together.
        let mut coalescer = gathering::ReadCoalescer::new(std::time::Instant::now());
        let notified = pin!(connection.wake.notified());
        let timer = pin!(tokio::time::sleep_until(deadline(&mut self.handler)));
        let mut events = Events::new(&connection, notified, timer);
        let mut should_coalesce_reads = false;
        let mut should_yield = false;
        let mut has_sent_confirms = false;
        let mut closing = None;
        let mut has_move_request = false;
        if *self.handler.state().node.stopping.borrow() {
            // The node may have announced its stop before this connection was registered.
            connection.wake.notify_one();
        }

        while self.handler.state().end_reason.is_none() {
            if should_coalesce_reads {
                should_coalesce_reads = false;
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
                // A closing connection discards its held publish, so it ends as a blocked one.
                if !self.handler.awaits_close_reply() {
                    connection.flow.end_retry();
                }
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

            // This runs before the timer is set, because resuming reads changes the deadline.
            self.update_paused(&mut events);
            self.arm_timer(&mut events, closing.is_some());
            // A publisher with too many uncommitted bytes is not read until some are committed.
            events.awaits_quota = events
                .quota_wait
                .start_if_needed(&self.handler.state().node, &connection);
            match poll_fn(|cx| self.poll_event(cx, &mut events)).await {
                Event::QuotaAvailable => {}
                Event::PermissionReview => self.continue_review(),
                Event::PermissionLookup(outcome) => self.on_lookup_result(outcome),
                Event::Read(bytes) => {
                    should_coalesce_reads = self.handler.state().node.settings.gather_small_writes
                        && coalescer.after_read(bytes, std::time::Instant::now);
                }
                Event::Writable => {
                    connection.is_write_blocked.store(false, Ordering::Release);
                    self.handler.state().flush();
                }
                Event::Notified => {
                    connection.flow.allow_retry();
                    self.extend_keep_alive(&mut events);
                    self.on_notification(&mut closing);
                    should_yield = true;
                    has_move_request = connection.has_move_request();
                }
                Event::Timer => {
                    connection.flow.allow_retry();
                    self.extend_keep_alive(&mut events);
                    on_timer(&mut self.handler);
                }
            }
        }

        // A takeover must not wait for the last output.
        drop(closing);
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

    /// Restarts the keep-alive timeout while the client's entry node is silent, and once more when
    /// that node returns, because the client's heartbeats cannot arrive meanwhile.
    fn extend_keep_alive(&mut self, events: &mut Events<'_, '_>) {
        let is_silent = self.handler.state().is_entry_node_silent();
        if is_silent || events.was_entry_node_silent {
            events.was_entry_node_silent = is_silent;
            let now_ms = self.handler.state().now_ms();
            self.handler.set_paused(now_ms, events.is_paused);
        }
    }

    #[inline]
    fn arm_timer(&mut self, events: &mut Events<'_, '_>, is_closing: bool) {
        set_timer_deadline(events.timer.as_mut(), deadline(&mut self.handler));
        if is_closing {
            let interval = Duration::from_millis(closing::CHECK_INTERVAL_MS);
            set_timer_deadline(events.timer.as_mut(), Instant::now() + interval);
        }
    }

    /// Begins or completes a close that another task has requested, then applies other changes.
    fn on_notification(&mut self, closing: &mut Option<Box<OrderlyClose>>) {
        if closing.is_none() && !self.handler.awaits_close_reply() {
            *closing = OrderlyClose::begin(self.handler.state());
            if closing.as_deref().is_some_and(OrderlyClose::is_final) {
                self.handler.disable_rate_limits();
            }
        }
        // The close comes first, so that the client is told its cause and not a consequence of it.
        if self.handler.state().end_reason.is_none() {
            self.close_if_due(closing);
        }
        if self.handler.state().end_reason.is_none() {
            self.apply_notified_changes(closing.is_some());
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
    fn on_lookup_result(&mut self, outcome: Result<(), LoginRefused>) {
        let connection = &self.handler.state().connection;
        if connection.has_write_failed.load(Ordering::Acquire) {
            // `apply_notified_changes` ignores a failed write while a lookup is pending, so it must
            // run again now.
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
    fn apply_notified_changes(&mut self, is_closing: bool) {
        let handler = &mut self.handler;
        if handler.state().is_entry_node_lost() {
            return lose_socket(handler.state(), "the client's node is unreachable");
        }
        let keeps_reading = H::READS_AFTER_WRITE_ERROR || is_closing || awaits_backend(handler);
        let connection = &handler.state().connection;
        if !keeps_reading && connection.has_write_failed.load(Ordering::Acquire) {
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
        // If the user's password was cleared after the login, this protects the client's queues
        // from expiry.
        if !connection.protocol.is_mqtt() {
            cleared_passwords::after_disconnect(node, connection, None);
        }
    }
}
