//! The entry node's end of a tunnel that can continue on another leader (ADR 0037).
//!
//! ```text
//! socket ◄──► Downstream ◄──► Upstream: Relay ◄──► substream to the current leader
//! ```
//! Invariant: while there is a leader, neither side is read again until its previous bytes have
//! been written to the other side. Control messages and offers are handled even during that wait.
//!
//! The *entry node* holds the client's socket, and the *leader* runs its virtual host. The *relay*
//! follows the protocol and keeps the input that the next leader may need. A new leader sends an
//! *offer* to take the client over, and verifies the login from the client's *ticket*. A *move* is
//! a planned change of leader.

mod downstream;
mod memory;
mod opening;
mod queue;
#[cfg(test)]
mod tests;
mod upstream;
mod wait;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use menzil_base::websocket::{GOING_AWAY, NORMAL_CLOSURE};
use menzil_node::auth::voucher;
use menzil_node::cluster::state::Registration;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use tokio::time::{Sleep, sleep, timeout};

use self::downstream::Downstream;
use self::memory::{BufferedBytes, Forwarding, MemoryUsage};
use self::upstream::{Stage, Upstream};
use self::wait::LeaderWait;
use super::closing::{self, RemainingInput};
use super::state::{CLOSED_BY_PEER, with_read_buffer};
use super::{ConnectionState, Handler, blocked, set_timer_deadline};
use crate::handover::Ticket;

pub(super) use opening::{AcceptedClient, PendingTunnel, register};
pub(crate) use opening::{MovedClient, accept_offer};

/// How long the client may take to read what is pending when this node closes it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client may take to read after the leader has closed. A direct client gets as long.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a tunnel ends.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// The leader has ended the connection.
    Closed,
    /// The client is gone, and the leader does not read the rest of its input.
    Stalled,
    /// The leader is lost, and no other can continue the connection.
    Lost,
    /// Like `Lost`, but with a more specific reason for the client.
    NotResumed(String),
    /// This node closes the client for a reason of its own.
    Forced(String),
}

struct ResumableTunnel {
    /// The tunnel's entry in this node's registry of relays, through which offers arrive.
    registration: Registration,
    /// The ID of the virtual host's Raft group when the tunnel started. A different ID later means
    /// that the virtual host was deleted and created again.
    group: u64,
    downstream: Downstream,
    upstream: Upstream,
    memory: MemoryUsage,
    /// The wait for a new leader, or `None` while a leader serves the client.
    wait: Option<LeaderWait>,
    /// The upstream's stage when `wait` was last brought up to date.
    last_seen_stage: Stage,
    /// When the client last sent something, or reading resumed.
    last_input_ms: u64,
    /// When to check next whether the client has disconnected. This is set only while input cannot
    /// be forwarded, because a socket that is not read does not report its close.
    stall_check_ms: Option<u64>,
    closing: Option<Box<PendingClose>>,
}

/// A close by this node that waits until the leader has executed and confirmed the arrived input.
struct PendingClose {
    reason: String,
    input: RemainingInput,
}

/// When the tunnel's task takes its next step.
enum NextStep {
    Immediately,
    AfterWakeup,
}

impl ResumableTunnel {
    /// Relays until the tunnel ends, and returns why it did.
    async fn run(mut self: Box<Self>, handler: &mut impl Handler) -> String {
        let state = handler.state();
        let node = Arc::clone(&state.node);
        let connection = Arc::clone(&state.connection);
        // Not every client has heartbeats, and the leader cannot probe this socket.
        let _ = blocked::enable_keepalive(&connection);
        let offer_notifier = self.registration.notifier();
        let mut timer = pin!(sleep(Duration::ZERO));
        let end = loop {
            if let Err(end) = self.apply_external_changes(state) {
                break end;
            }
            tokio::select! {
                biased;
                () = connection.wake.notified() => {}
                () = offer_notifier.notified() => {}
                end = poll_fn(|cx| self.poll(cx, state, timer.as_mut())) => break end,
            }
        };

        // If this node was closing a client that is still connected, the client gets that reason.
        let end = match self.closing.as_deref() {
            Some(close) if !self.downstream.is_disconnected() => End::Forced(close.reason.clone()),
            Some(_) | None => end,
        };

        let (flush_timeout, websocket_status) = match end {
            End::Closed => (LINGER_TIMEOUT, NORMAL_CLOSURE),
            End::Stalled | End::Lost | End::NotResumed(_) | End::Forced(_) => {
                (CLOSE_TIMEOUT, GOING_AWAY)
            }
        };
        let (mut downstream, reason) = self.close(handler, end);
        downstream.close(websocket_status);

        let state = handler.state();
        flush_last_output(downstream, state, &node, flush_timeout).await;
        reason
    }

    /// Drops the substream and the registration, and queues the client's last message. Returns the
    /// client's side of the tunnel, which has yet to be flushed, and the reason for the log.
    fn close(mut self, handler: &impl Handler, end: End) -> (Downstream, String) {
        self.downstream.push(self.upstream.take_output());
        let reason = match end {
            End::Closed | End::Stalled => {
                let reason = match self.downstream.disconnect_reason() {
                    Some(reason) => reason.to_owned(),
                    None if end == End::Closed => "closed by the leader".to_owned(),
                    None => CLOSED_BY_PEER.to_owned(),
                };
                return (self.downstream, reason);
            }
            End::Lost => {
                let reason = lost_leader_text(self.registration.vhost());
                self.registration.count_not_resumed(&reason);
                reason
            }
            End::NotResumed(reason) => {
                self.registration.count_not_resumed(&reason);
                reason
            }
            End::Forced(reason) => reason,
        };
        let relay = self.upstream.relay();
        if !relay.is_closed() {
            self.downstream
                .push(handler.closing_bytes(relay.is_open(), &reason));
        }
        (self.downstream, reason)
    }

    /// Acts on what other tasks have changed: an offer, the cluster, a drain or a stop.
    fn apply_external_changes<R>(&mut self, state: &ConnectionState<R>) -> Result<(), End> {
        if self.closing.is_none()
            && let Some(cause) = closing::node_close_cause(state)
        {
            self.close_for_node(state, cause.text().to_owned())?;
        }
        if let Some(reason) = state.connection.take_close_request() {
            self.close_for_operator(state, reason.into())?;
        }

        let now_ms = state.now_ms();
        // Handle the leader's last messages before deciding that it is gone.
        self.upstream.drain_control(now_ms)?;
        if let Some(offer) = self.registration.take_offer() {
            if self.downstream.is_disconnected() {
                self.upstream.on_client_disconnect();
            }
            self.upstream.on_offer(now_ms, *offer)?;
        }
        self.update_leader_wait(state, now_ms)
    }

    /// Closes the client because this node stops or enters maintenance mode. If possible, the
    /// leader first executes the input that has arrived.
    fn close_for_node<R>(&mut self, state: &ConnectionState<R>, reason: String) -> Result<(), End> {
        let Some(input) = RemainingInput::for_tunnel(state) else {
            return Err(End::Forced(reason));
        };
        if self.awaits_leader() {
            let has_input = self.upstream.buffered_bytes() > 0 || !input.is_fully_read(state);
            if !has_input {
                return Err(End::Forced(reason));
            }
        }
        self.upstream.announce_close();
        self.closing = Some(Box::new(PendingClose { reason, input }));
        Ok(())
    }

    /// Closes the client at an operator's request. During a move, the next leader first executes
    /// the arrived input. Otherwise the tunnel ends at once.
    fn close_for_operator<R>(
        &mut self,
        state: &ConnectionState<R>,
        reason: String,
    ) -> Result<(), End> {
        if self.closing.is_some() {
            return Ok(());
        }
        match (self.upstream.stage(), RemainingInput::for_tunnel(state)) {
            (Stage::Paused | Stage::Moved | Stage::Lost { was_paused: true }, Some(input)) => {
                self.closing = Some(Box::new(PendingClose { reason, input }));
                Ok(())
            }
            _ => Err(End::Forced(reason)),
        }
    }

    /// Starts or ends the wait for a leader, according to this node's view of the cluster. Fails if
    /// the wait has lasted too long or the connection cannot be resumed.
    fn update_leader_wait<R>(
        &mut self,
        state: &ConnectionState<R>,
        now_ms: u64,
    ) -> Result<(), End> {
        let node = &state.node;
        let cluster = node.cluster.as_ref().ok_or(End::Lost)?;
        self.last_seen_stage = self.upstream.stage();
        // This precedes the reading of the view, so that no later change of it is missed.
        let awaits_offer = self.last_seen_stage == Stage::Moved;
        state
            .connection
            .awaits_offer
            .store(awaits_offer, Ordering::SeqCst);
        let vhost = self.registration.vhost();
        let view = cluster.view();
        let group = cluster
            .group_of(vhost.as_bytes())
            .filter(|group| group.0 == self.group);
        // A claim is a node's announcement that it leads the group in a certain term.
        let claim = group.and_then(|group| view.claims.get(&group));
        let leader = self.upstream.leader();
        let is_alive = if self.upstream.can_resume() {
            view.live_nodes.contains(&leader)
        } else {
            // This client cannot wait for another leader, so it stays with a silent one.
            !cluster.is_node_lost(leader)
        };
        let (is_replaced, expectation) = self
            .upstream
            .compare_with_view(is_alive, claim.map(|claim| (claim.leader, claim.term)));

        let is_waiting = is_replaced || self.last_seen_stage != Stage::Serving;
        if is_waiting && group.is_none() {
            return Err(End::Forced(format!("vhost '{vhost}' is deleted")));
        }
        if is_waiting && let Some(reason) = self.registration.close_reason() {
            self.close_for_operator(state, reason.into())?;
        }
        self.upstream.set_leader_replaced(now_ms, is_replaced)?;
        if self.upstream.take_resumed() {
            self.registration.count_resumed(now_ms);
            self.wait = None;
            // The new leader gets the whole interval to read the client's input.
            if let Some(at_ms) = &mut self.stall_check_ms {
                *at_ms = now_ms + stall_interval_ms(node);
            }
        }

        self.registration.set_waiting(is_waiting);
        if !is_waiting {
            self.wait = None;
            return Ok(());
        }
        let stranded_term = self.upstream.stranded_term(is_alive, expectation);
        self.registration.set_stranded(stranded_term);
        if stranded_term.is_some() && self.registration.is_dropped() {
            return Err(End::Lost);
        }
        let limit_ms = node.settings.cluster_leader_wait_seconds * 1000;
        let wait = self.wait.get_or_insert_with(|| LeaderWait::new(now_ms));
        wait.observe(self.registration.waiting_clients());
        if wait.is_over(now_ms, expectation, limit_ms) {
            return Err(End::Lost);
        }
        Ok(())
    }

    fn forwarding(&self) -> Forwarding {
        if self.awaits_leader() {
            Forwarding::AwaitsLeader
        } else if self.upstream.unsent_bytes() > 0 {
            Forwarding::HasUnsentInput
        } else {
            Forwarding::Complete
        }
    }

    fn awaits_leader(&self) -> bool {
        self.wait.is_some()
    }

    fn poll<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &mut ConnectionState<R>,
        mut timer: Pin<&mut Sleep>,
    ) -> Poll<End> {
        loop {
            match self.step(cx, state, timer.as_mut()) {
                Ok(NextStep::Immediately) => {}
                Ok(NextStep::AfterWakeup) => return Poll::Pending,
                Err(end) => return Poll::Ready(end),
            }
        }
    }

    /// Forwards at most one read in each direction, so that neither starves the other, and handles
    /// the timer.
    fn step<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &mut ConnectionState<R>,
        mut timer: Pin<&mut Sleep>,
    ) -> Result<NextStep, End> {
        let now_ms = state.now_ms();
        self.upstream.poll_control(cx, now_ms)?;
        if let Some(PendingClose { reason, input }) = self.closing.as_deref()
            && input.has_timed_out(state)
        {
            closing::log_input_timeout(state);
            return Err(End::Forced(reason.clone()));
        }
        if let Some(ticket) = self.upstream.take_new_ticket() {
            let user = Ticket::decode(ticket).and_then(|ticket| voucher::user(&ticket.voucher));
            self.registration.set_user(user);
        }
        if self.upstream.stage() != self.last_seen_stage {
            self.update_leader_wait(state, now_ms)?;
        }

        let has_read_output = self.forward_output(cx, state, now_ms);
        let has_read_input = self.forward_input(cx, state, now_ms);
        self.report_delayed_input();
        let buffered_bytes = BufferedBytes {
            input: self.upstream.buffered_bytes(),
            output: self.downstream.buffered_bytes(),
        };
        let forwarding = self.forwarding();
        self.memory.set_buffered_bytes(
            &state.node,
            &mut self.registration,
            buffered_bytes,
            forwarding,
            now_ms,
        )?;

        if self
            .deadline_ms(now_ms)
            .is_some_and(|deadline_ms| deadline_ms <= now_ms)
        {
            self.on_timer(state, now_ms)?;
            // The timer's output is sent at the next step. Other tasks run first.
            cx.waker().wake_by_ref();
            return Ok(NextStep::AfterWakeup);
        }
        if has_read_output || has_read_input {
            return Ok(NextStep::Immediately);
        }
        let Some(deadline_ms) = self.deadline_ms(now_ms) else {
            return Ok(NextStep::AfterWakeup);
        };
        set_timer_deadline(
            timer.as_mut(),
            state.node.clock.instant_at(deadline_ms).into(),
        );
        match timer.poll(cx) {
            Poll::Ready(()) => Ok(NextStep::Immediately),
            Poll::Pending => Ok(NextStep::AfterWakeup),
        }
    }

    /// Makes the client's next connection wait while this one holds input during a move. If the
    /// client has left, that lasts until the next leader has executed the input and ends the tunnel.
    /// Nothing waits after a crash, because no leader may ever resume this connection.
    fn report_delayed_input(&mut self) {
        let has_left = self.downstream.is_disconnected();
        match self.upstream.stage() {
            Stage::Paused | Stage::Moved | Stage::Resuming => {
                let has_input = has_left || self.upstream.buffered_bytes() > 0;
                self.registration.set_delayed_input(has_input);
            }
            // A wait that began during a move continues.
            Stage::Serving if has_left && !self.awaits_leader() => {}
            Stage::Serving | Stage::Lost { .. } => self.registration.set_delayed_input(false),
        }
    }

    /// Forwards one read from the leader. Returns whether there was one.
    fn forward_output<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &ConnectionState<R>,
        now_ms: u64,
    ) -> bool {
        self.downstream.push(self.upstream.take_output());
        if self.downstream.poll_flush(cx, state).is_pending() {
            return false;
        }
        let has_read = with_read_buffer(|buffer| self.upstream.poll_output(cx, now_ms, buffer));
        if !has_read {
            return false;
        }
        self.downstream.push(self.upstream.take_output());
        let _ = self.downstream.poll_flush(cx, state);
        true
    }

    /// Forwards one read from the client, or its close. Returns whether there was one.
    fn forward_input<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &mut ConnectionState<R>,
        now_ms: u64,
    ) -> bool {
        if self.downstream.is_disconnected() {
            self.forward_last_input(cx, state, now_ms);
            return false;
        }
        self.upstream.poll_send(cx);
        self.upstream.answer_flush(state);
        if let Some(PendingClose { input, .. }) = self.closing.as_deref()
            && (self.upstream.is_interrupted() || input.is_fully_read(state))
        {
            self.upstream.poll_interrupt(cx);
            return false;
        }

        let has_buffer_space = self.upstream.wants_input() && self.downstream.has_reply_capacity();
        if !has_buffer_space || !self.memory.allows_read(now_ms, self.awaits_leader()) {
            self.stall_check_ms
                .get_or_insert_with(|| now_ms + stall_interval_ms(&state.node));
            return false;
        }
        if self.stall_check_ms.is_some() {
            self.stall_check_ms = None;
            self.last_input_ms = now_ms;
        }

        let upstream = &mut self.upstream;
        let on_input = |bytes: &[u8]| upstream.on_client_input(now_ms, bytes);
        let Poll::Ready(count) = self.downstream.poll_read(cx, state, on_input) else {
            return false;
        };
        self.last_input_ms = now_ms;
        self.memory.record_read(count, now_ms);
        self.downstream.push_reply(self.upstream.take_output());
        self.upstream.poll_send(cx);
        true
    }

    /// Sends the remaining input of a client that has disconnected, and then its close. The stall
    /// check is postponed for as long as the leader keeps reading.
    fn forward_last_input<R>(
        &mut self,
        cx: &mut Context<'_>,
        state: &ConnectionState<R>,
        now_ms: u64,
    ) {
        let unsent_before = self.upstream.unsent_bytes();
        self.upstream.poll_send_and_close(cx);
        self.upstream.answer_flush(state);

        let unsent = self.upstream.unsent_bytes();
        if unsent == 0 {
            self.stall_check_ms = None;
        } else if unsent != unsent_before || self.stall_check_ms.is_none() {
            self.stall_check_ms = Some(now_ms + stall_interval_ms(&state.node));
        }
    }

    /// Returns the earliest of the tunnel's deadlines.
    fn deadline_ms(&self, now_ms: u64) -> Option<u64> {
        let is_closing = self.closing.is_some() || self.upstream.is_flushing();
        let deadlines = [
            self.upstream.relay().deadline_ms(),
            self.wait.as_ref().map(LeaderWait::deadline_ms),
            self.stall_check_ms,
            self.memory.deadline_ms(now_ms),
            is_closing.then_some(now_ms + closing::CHECK_INTERVAL_MS),
            self.downstream.deadline_ms(now_ms),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Runs the relay's timer, detects a client that has gone, and checks the wait for a leader.
    fn on_timer<R>(&mut self, state: &ConnectionState<R>, now_ms: u64) -> Result<(), End> {
        self.upstream.on_timer(now_ms);
        if self.stall_check_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            // While the tunnel waits for a leader, it stays open even if the client is gone, so
            // that the next leader gets the unread input.
            if !self.awaits_leader() && self.is_client_gone(state) {
                return Err(End::Stalled);
            }
            self.stall_check_ms = Some(now_ms + stall_interval_ms(&state.node));
        }
        let Some(wait) = &self.wait else {
            return Ok(());
        };
        // No leader watches the client's heartbeats now.
        let silent_ms = now_ms.saturating_sub(self.last_input_ms.max(wait.started_at_ms()));
        let limit_ms = self.upstream.relay().idle_timeout_ms();
        let is_reading = self.stall_check_ms.is_none();
        if is_reading && limit_ms.is_some_and(|limit_ms| silent_ms > limit_ms) {
            self.downstream.abandon(
                &state.connection,
                "the client fell silent during a leader change",
            );
        }
        self.update_leader_wait(state, now_ms)
    }

    fn is_client_gone<R>(&self, state: &ConnectionState<R>) -> bool {
        self.downstream.is_disconnected() || blocked::has_peer_closed(&state.connection)
    }
}

/// Writes the client's last output. This gives up after `flush_timeout`, or soon after the node has
/// begun to stop.
async fn flush_last_output<R>(
    mut downstream: Downstream,
    state: &mut ConnectionState<R>,
    node: &Node,
    flush_timeout: Duration,
) {
    let flushed = timeout(
        flush_timeout,
        poll_fn(move |cx| downstream.poll_flush(cx, state)),
    );
    let stopped = async {
        node.stopped().await;
        sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        _ = flushed => {}
        () = stopped => {}
    }
}

fn stall_interval_ms(node: &Node) -> u64 {
    node.settings.blocked_linger_seconds.max(1) * 1000
}
