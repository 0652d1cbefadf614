//! The leader's side of a resumable tunnel: the relay, and the substream that it currently uses.
//!
//! ```text
//!            Pause           Moved          offer without progress
//! Serving ─────────► Paused ───────► Moved ───────────────────────► Serving
//! any stage ── reset ──► Lost
//! any stage ── offer with progress ──► Resuming ── Ticket ──► Serving
//! ```
//! Invariant: each byte of input is written to one substream only, until the relay replaces all
//! unsent input at a resume. Everything that a leader has delivered reaches the relay before
//! anything from the next leader does.
//!
//! This code runs on the node that holds the client's socket. The *relay* follows the protocol and
//! keeps the input that the next leader may need. A new leader sends an *offer* to take the client
//! over. After a crash, the offer includes the *progress*, which says how much input was executed.
//! After a *move*, a planned change of leader, it does not. A *term* is a Raft term.

use std::task::{Context, Poll, Waker};

use menzil_base::trunk::{InputEnd, Substream, Trunk};
use menzil_core::resume::{Progress, Relay, RelayOutput};
use menzil_node::cluster::state::Offer;
use menzil_node::cluster::tunnel_message::TunnelMessage;

use super::End;
use super::queue::WriteQueue;
use super::wait::Expectation;
use crate::connection::ConnectionState;
use crate::connection::closing::RemainingInput;

/// While the tunnel waits for a leader, its unsent input may exceed the relay's buffer by this many
/// bytes. This leaves room for acknowledgements, which the relay does not keep.
const ACKNOWLEDGEMENT_BYTES_MAX: usize = 256 << 10;

/// The term of a tunnel that has received neither a ticket nor an offer.
const UNKNOWN_TERM: u64 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Serving,
    /// The leader gets no more input, and still sends output.
    Paused,
    /// The leader has sent all of its output.
    Moved,
    /// The substream was reset. `was_paused` says that a move had begun, so the next leader may
    /// take longer to appear.
    Lost {
        was_paused: bool,
    },
    /// The leader has not answered `Resume` yet.
    Resuming,
}

/// The leader's description of the client's login, without which no other leader can resume the
/// connection.
enum Ticket {
    Awaited,
    Granted(Vec<u8>),
    /// The leader opened the connection without a ticket, so it cannot be resumed.
    Denied,
}

/// An unanswered [`TunnelMessage::Flush`], with which a leader that closes the connection asks for
/// the input that has already reached this node.
#[derive(Default)]
struct Flush {
    /// The input to send before the answer, or `None` until it has been measured.
    input: Option<RemainingInput>,
}

pub(super) struct Upstream {
    relay: Box<dyn Relay>,
    /// The relay's output in both directions. After each call of the relay, `queue_input` empties
    /// `to_leader`.
    relay_output: RelayOutput,
    unsent: WriteQueue,
    stage: Stage,
    substream: Option<Substream>,
    /// The trunk of the dropped substream. A leader that cancels its move sends its offer there.
    former_trunk: Option<Trunk>,
    leader: u64,
    /// The highest term of a ticket or an accepted offer, or [`UNKNOWN_TERM`].
    term: u64,
    ticket: Ticket,
    /// The next leader's offer, if it has arrived before the old leader's `Moved`.
    early_offer: Option<Box<Offer>>,
    /// The control message to send just before the substream is closed.
    last_message: Option<Box<TunnelMessage>>,
    /// Whether the relay was told that the tunnel waits for a leader.
    is_relay_waiting: bool,
    has_resumed: bool,
    has_new_ticket: bool,
    flush: Option<Box<Flush>>,
}

impl Upstream {
    /// Creates the upstream of a client that the leader has just accepted. The term and the ticket
    /// are not known yet.
    pub(super) fn for_new_client(relay: Box<dyn Relay>, leader: u64, substream: Substream) -> Self {
        Self {
            stage: Stage::Serving,
            substream: Some(substream),
            ticket: Ticket::Awaited,
            ..Self::for_moved_client(relay, leader, UNKNOWN_TERM, Vec::new())
        }
    }

    /// Creates the upstream of a client that this node has served as the leader of `term`.
    pub(super) fn for_moved_client(
        relay: Box<dyn Relay>,
        leader: u64,
        term: u64,
        ticket: Vec<u8>,
    ) -> Self {
        Self {
            relay,
            relay_output: RelayOutput::default(),
            unsent: WriteQueue::default(),
            stage: Stage::Moved,
            substream: None,
            former_trunk: None,
            leader,
            term,
            ticket: Ticket::Granted(ticket),
            early_offer: None,
            last_message: None,
            is_relay_waiting: false,
            has_resumed: false,
            has_new_ticket: true,
            flush: None,
        }
    }

    pub(super) fn relay(&self) -> &dyn Relay {
        &*self.relay
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    pub(super) fn leader(&self) -> u64 {
        self.leader
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.relay.buffered_bytes() + self.unsent.len()
    }

    /// The bytes for the client.
    pub(super) fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.relay_output.to_client)
    }

    /// The input that waits for room in the substream, or for the next leader.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.len()
    }

    /// The ticket, if it has changed since the last call.
    pub(super) fn take_new_ticket(&mut self) -> Option<&[u8]> {
        let is_new = std::mem::take(&mut self.has_new_ticket);
        match &self.ticket {
            Ticket::Granted(ticket) if is_new => Some(ticket),
            Ticket::Granted(_) | Ticket::Awaited | Ticket::Denied => None,
        }
    }

    pub(super) fn on_client_disconnect(&mut self) {
        self.relay.on_client_disconnected();
    }

    /// Whether a new leader has taken over since the last call.
    pub(super) fn take_resumed(&mut self) -> bool {
        std::mem::take(&mut self.has_resumed)
    }

    /// Compares the tunnel's leader with this node's view of the cluster, which may be older than
    /// an offer. `is_alive` says whether that leader is reachable, and `claim` is the leader and
    /// the term in the view. Returns whether the leader is replaced, and which event a waiting
    /// client can expect.
    pub(super) fn compare_with_view(
        &self,
        is_alive: bool,
        claim: Option<(u64, u64)>,
    ) -> (bool, Expectation) {
        // A leader that is elected again keeps its tunnels, or else resets them. Until a reset, and
        // while the term is unknown, only another node therefore counts as a later leader.
        let ignores_term = self.term == UNKNOWN_TERM || !matches!(self.stage, Stage::Lost { .. });
        let later_term = match claim {
            Some((leader, _)) if ignores_term && leader == self.leader => None,
            Some((_, term)) if term > self.term => Some(term),
            Some(_) | None => None,
        };
        let is_same_leader = is_alive && claim == Some((self.leader, self.term));
        let expectation = if self.early_offer.is_some() {
            Expectation::Move
        } else {
            match (self.stage, later_term) {
                (Stage::Paused | Stage::Moved | Stage::Lost { was_paused: true }, None)
                    if is_same_leader =>
                {
                    if self.former_trunk.as_ref().is_some_and(Trunk::has_failed) {
                        Expectation::Move
                    } else {
                        Expectation::Handoff
                    }
                }
                (Stage::Moved | Stage::Lost { was_paused: true }, Some(_)) => Expectation::Move,
                (_, Some(term)) => Expectation::LaterLeader(term),
                (Stage::Paused | Stage::Moved, None) if is_alive => Expectation::Move,
                (Stage::Lost { was_paused: false }, None) if is_same_leader => {
                    Expectation::SameLeader
                }
                (_, None) => Expectation::Unknown,
            }
        };
        let is_replaced = !is_alive || later_term.is_some();
        (is_replaced, expectation)
    }

    /// Returns the tunnel's term if its leader has no way to tell it that the client is closed.
    /// `is_alive` says whether that leader is reachable.
    pub(super) fn stranded_term(&self, is_alive: bool, expectation: Expectation) -> Option<u64> {
        let is_stranded = match self.stage {
            Stage::Serving | Stage::Paused | Stage::Resuming => !is_alive,
            Stage::Moved => expectation != Expectation::Handoff,
            Stage::Lost { .. } => true,
        };
        (is_stranded && self.term != UNKNOWN_TERM).then_some(self.term)
    }

    /// Tells the relay whether the tunnel waits for a leader. The substream of a replaced leader
    /// stays in use, because this node's view of the cluster may change back, and `Moved` may still
    /// be on its way.
    pub(super) fn set_leader_replaced(
        &mut self,
        now_ms: u64,
        is_replaced: bool,
    ) -> Result<(), End> {
        let is_waiting = is_replaced || !self.leader_accepts_input();
        let is_moving = matches!(self.stage, Stage::Paused | Stage::Moved);
        if is_waiting && !is_moving {
            // Without a usable ticket, waiting is pointless, so the tunnel ends here.
            self.ticket_for_resume()?;
        }
        if self.is_relay_waiting != is_waiting {
            self.is_relay_waiting = is_waiting;
            self.relay
                .set_waiting(now_ms, is_waiting, &mut self.relay_output);
            self.queue_input();
        }
        Ok(())
    }

    pub(super) fn wants_input(&self) -> bool {
        let unsent_max = if self.is_relay_waiting {
            self.relay.buffered_bytes() + ACKNOWLEDGEMENT_BYTES_MAX
        } else {
            0
        };
        self.relay.wants_input() && self.unsent.len() <= unsent_max
    }

    pub(super) fn on_client_input(&mut self, now_ms: u64, bytes: &[u8]) {
        self.relay_output.to_leader.reserve(bytes.len());
        self.relay
            .on_client_input(now_ms, bytes, &mut self.relay_output);
        self.queue_input();
    }

    /// Shows the relay the input of the handshake. The relay's output is discarded, because the
    /// leader has already received that input with `Open`.
    pub(super) fn on_handshake(&mut self, now_ms: u64, bytes: &[u8]) {
        self.relay
            .on_client_input(now_ms, bytes, &mut RelayOutput::default());
    }

    pub(super) fn on_timer(&mut self, now_ms: u64) {
        self.relay.on_timer(now_ms, &mut self.relay_output);
        self.queue_input();
    }

    /// Writes as much unsent input as the leader accepts. Returns whether all of it is written.
    pub(super) fn poll_send(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.leader_accepts_input() {
            return false;
        }
        let Some(substream) = &self.substream else {
            return false;
        };
        let write = |slices: &[std::io::IoSlice<'_>]| substream.try_write(slices);
        let sent = self
            .unsent
            .poll_flush(cx, write, |cx| substream.poll_write_ready(cx));
        // A write fails only after a reset, which `poll_control` reports.
        matches!(sent, Poll::Ready(Ok(())))
    }

    /// Writes unsent input, and closes this direction of the substream once none is left.
    pub(super) fn poll_send_and_close(&mut self, cx: &mut Context<'_>) {
        let is_sent = self.poll_send(cx);
        // A relay that waits for a leader may still hold input back.
        if !is_sent || self.is_relay_waiting {
            return;
        }
        if let Some(message) = &self.last_message {
            self.send_control(message);
        }
        if let Some(substream) = &self.substream {
            substream.close();
        }
    }

    /// As [`Upstream::poll_send_and_close`], for the last input of a client that this node closes.
    pub(super) fn poll_interrupt(&mut self, cx: &mut Context<'_>) {
        self.last_message
            .get_or_insert_with(|| Box::new(TunnelMessage::Interrupt));
        self.poll_send_and_close(cx);
    }

    /// Tells the leader that this node has begun to close the client.
    pub(super) fn announce_close(&self) {
        if self.leader_accepts_input()
            && let Some(substream) = &self.substream
        {
            substream.send_control(&TunnelMessage::Closing.encode());
        }
    }

    pub(super) fn is_flushing(&self) -> bool {
        self.flush.is_some()
    }

    /// Answers [`TunnelMessage::Flush`] once the arrived input is sent, or cannot be.
    pub(super) fn answer_flush<R>(&mut self, state: &ConnectionState<R>) {
        let Some(flush) = &mut self.flush else {
            return;
        };
        let input = flush
            .input
            .get_or_insert_with(|| RemainingInput::for_flush(state));
        let is_sent = input.is_fully_read(state) && self.unsent_bytes() == 0;
        if is_sent || !self.leader_accepts_input() {
            self.flush = None;
            self.send_control(&TunnelMessage::Flushed);
        }
    }

    /// Whether [`Upstream::poll_interrupt`] has begun to end the input.
    pub(super) fn is_interrupted(&self) -> bool {
        self.last_message.is_some()
    }

    /// Gives the relay one read from the leader. Returns whether there was one.
    pub(super) fn poll_output(
        &mut self,
        cx: &mut Context<'_>,
        now_ms: u64,
        buffer: &mut [u8],
    ) -> bool {
        let Some(substream) = &self.substream else {
            return false;
        };
        // The substream's end is reported by `poll_control`.
        let Poll::Ready(Ok(count @ 1..)) = substream.poll_read(cx, buffer) else {
            return false;
        };
        self.on_output(now_ms, buffer.get(..count).unwrap_or_default());
        true
    }

    /// Handles the control messages that have arrived, and the end of the substream.
    pub(super) fn poll_control(&mut self, cx: &mut Context<'_>, now_ms: u64) -> Result<(), End> {
        while let Some(substream) = &self.substream
            && let Poll::Ready(next) = substream.poll_control(cx)
        {
            match next {
                Some(message) => self.on_message(now_ms, &message)?,
                None => self.on_substream_end(now_ms)?,
            }
        }
        // A leader sends the ticket before the reply that opens the connection. If the connection
        // is open without a ticket, it cannot be resumed, so the relay need not keep any input.
        if matches!(self.ticket, Ticket::Awaited) && self.relay.is_open() {
            self.ticket = Ticket::Denied;
            self.relay.switch_to_passthrough();
        }
        Ok(())
    }

    /// Handles the control messages that have arrived, without registering a waker. The caller must
    /// therefore call [`Upstream::poll_control`] before the task waits.
    pub(super) fn drain_control(&mut self, now_ms: u64) -> Result<(), End> {
        self.poll_control(&mut Context::from_waker(Waker::noop()), now_ms)
    }

    pub(super) fn on_message(&mut self, now_ms: u64, message: &[u8]) -> Result<(), End> {
        match TunnelMessage::decode(message).ok_or(End::Lost)? {
            TunnelMessage::Progress(progress) => self.relay.on_progress(&progress),
            TunnelMessage::Ticket { term, ticket } => self.on_ticket(term, ticket),
            TunnelMessage::Flush => self.flush = Some(Box::default()),
            TunnelMessage::Pause => {
                self.stage = Stage::Paused;
                self.send_control(&TunnelMessage::Paused);
            }
            TunnelMessage::Moved => {
                self.drain_and_drop_substream(now_ms);
                self.stage = Stage::Moved;
                if let Some(offer) = self.early_offer.take() {
                    self.on_offer(now_ms, *offer)?;
                }
            }
            TunnelMessage::Refused(reason) => {
                self.drain_and_drop_substream(now_ms);
                return Err(End::NotResumed(reason));
            }
            TunnelMessage::Open { .. }
            | TunnelMessage::Accepted
            | TunnelMessage::Paused
            | TunnelMessage::Interrupt
            | TunnelMessage::Closing
            | TunnelMessage::Flushed
            | TunnelMessage::Offer { .. }
            | TunnelMessage::Resume { .. } => return Err(End::Lost),
        }
        Ok(())
    }

    /// Stores a ticket. A new leader also sends one to confirm that the client has resumed.
    fn on_ticket(&mut self, term: u64, ticket: Vec<u8>) {
        self.term = self.term.max(term);
        if !matches!(self.ticket, Ticket::Denied) {
            self.ticket = Ticket::Granted(ticket);
            self.has_new_ticket = true;
        }
        if self.stage == Stage::Resuming {
            self.stage = Stage::Serving;
            self.has_resumed = true;
        }
    }

    /// Handles the end of the substream. After a reset, a tunnel with a ticket waits for an offer.
    fn on_substream_end(&mut self, now_ms: u64) -> Result<(), End> {
        if self.drain_and_drop_substream(now_ms) == Some(InputEnd::Closed) {
            return Err(End::Closed);
        }
        self.ticket_for_resume()?;
        if self.early_offer.is_some() {
            // The offer assumes that the client gets all of the old leader's output, but the reset
            // may have discarded some.
            return Err(End::Lost);
        }
        let was_paused = self.stage == Stage::Paused;
        self.stage = Stage::Lost { was_paused };
        self.unsent = WriteQueue::default();
        Ok(())
    }

    /// Handles a leader's offer to take over. An outdated offer is dropped, which resets its
    /// substream.
    pub(super) fn on_offer(&mut self, now_ms: u64, mut offer: Offer) -> Result<(), End> {
        let term = self
            .early_offer
            .as_ref()
            .map_or(self.term, |early| early.term);
        let cancels_move = offer.term == self.term
            && offer.progress.is_none()
            && self.early_offer.is_none()
            && matches!(self.stage, Stage::Paused | Stage::Moved);
        if offer.term <= term && !cancels_move {
            return Ok(());
        }
        self.early_offer = None;
        match offer.progress.take() {
            Some(progress) => return self.resume(now_ms, offer, &progress),
            None if self.stage == Stage::Moved => {
                self.switch_leader(offer, Stage::Serving);
                self.has_resumed = true;
            }
            None if self.substream.is_some() => self.early_offer = Some(Box::new(offer)),
            None => return Err(End::Lost),
        }
        Ok(())
    }

    /// Continues on the leader that made the offer, after a crash of the previous one.
    fn resume(&mut self, now_ms: u64, offer: Offer, progress: &Progress) -> Result<(), End> {
        // Nothing arrives after the reset, so the output and the control messages that the relay
        // gets from the old leader end at the same point.
        if let Some(substream) = &self.substream {
            substream.reset();
        }
        self.drain_control(now_ms)?;
        let ticket = self.ticket_for_resume()?.to_vec();
        let state = self
            .relay
            .resume(now_ms, progress, &mut self.relay_output)
            .map_err(End::NotResumed)?;
        self.unsent = WriteQueue::default();
        self.is_relay_waiting = false;
        self.switch_leader(offer, Stage::Resuming);
        self.queue_input();
        self.send_control(&TunnelMessage::Resume { ticket, state });
        Ok(())
    }

    fn switch_leader(&mut self, offer: Offer, stage: Stage) {
        self.leader = offer.leader;
        self.term = offer.term;
        self.stage = stage;
        self.substream = Some(offer.substream);
        self.former_trunk = None;
        self.flush = None;
    }

    pub(super) fn can_resume(&self) -> bool {
        self.ticket_for_resume().is_ok()
    }

    /// Returns the ticket if the connection can be resumed, and otherwise the reason why the tunnel
    /// ends.
    fn ticket_for_resume(&self) -> Result<&[u8], End> {
        if self.relay.is_closed() {
            return Err(End::Closed);
        }
        match &self.ticket {
            Ticket::Granted(ticket) if self.relay.is_open() => Ok(ticket),
            Ticket::Granted(_) | Ticket::Awaited | Ticket::Denied => Err(End::Lost),
        }
    }

    /// Drops the substream and returns how it ended. The relay first gets all output that has
    /// arrived, whether or not the client reads.
    fn drain_and_drop_substream(&mut self, now_ms: u64) -> Option<InputEnd> {
        let substream = self.substream.take()?;
        self.former_trunk = Some(substream.trunk().clone());
        let input_end = substream.input_end();
        self.on_output(now_ms, &substream.take_buffered());
        input_end
    }

    fn on_output(&mut self, now_ms: u64, bytes: &[u8]) {
        self.relay_output.to_client.reserve(bytes.len());
        self.relay
            .on_leader_output(now_ms, bytes, &mut self.relay_output);
        self.queue_input();
    }

    /// Moves the relay's bytes for the leader to `unsent`.
    fn queue_input(&mut self) {
        let bytes = std::mem::take(&mut self.relay_output.to_leader);
        // After a reset only a resume can follow, for which the relay has kept what is needed.
        if !matches!(self.stage, Stage::Lost { .. }) {
            self.unsent.push(bytes);
        }
    }

    fn leader_accepts_input(&self) -> bool {
        matches!(self.stage, Stage::Serving | Stage::Resuming)
    }

    fn send_control(&self, message: &TunnelMessage) {
        if let Some(substream) = &self.substream {
            substream.send_control(&message.encode());
        }
    }
}
