//! Copies bytes between a client and the node that leads its virtual host. This kind of *tunnel*
//! closes when the leader changes. `entry.rs` has the tunnel that can be resumed.
//!
//! Invariant: a socket is read only when the bytes of the previous read are written to the other
//! socket, so back-pressure reaches the sender and an idle tunnel holds no buffer.
//!
//! The *entry node* holds the client's socket, and the *leader* runs its virtual host. Before
//! either of them closes the client, the leader executes the *arrived input*, which is what had
//! reached the entry node when the close began.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use menzil_base::tls::READ_BYTES;
use menzil_base::transport::{Reader, Writer};
use menzil_model::Name;
use menzil_node::cluster::state::Cluster;
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::connection::ConnectionHandle;
use tokio::time::{Sleep, sleep, timeout};

use super::boundary::{FrameTracker, StopAt};
use super::closing::{self, RemainingInput};
use super::pipe::{Pipe, close_write};
use super::state::{CLOSED_BY_PEER, with_read_buffer};
use super::{ConnectionState, Handler, ServerClose, blocked};

/// How long a replaced leader may take to send its last output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the leader may take to finish its current frame when the tunnel is to close.
const FRAME_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the client may then take to read what is pending.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Tunnel {
    leader: u64,
    vhost: Name,
    /// The reading half of the stream to the leader. `writer` is its other half.
    reader: Reader,
    writer: Writer,
    to_leader: Pipe,
    to_client: Pipe,
    /// The position within the leader's current frame.
    tracker: FrameTracker,
    has_input_ended: bool,
    /// The leader has closed the tunnel cleanly, and all of its output was read.
    has_leader_closed: bool,
    /// The timer for checking whether the client has disconnected. It runs while the leader does
    /// not read, because the client's socket is then not read either.
    stall_timer: Option<Pin<Box<Sleep>>>,
    /// The input that is still to be forwarded, if this node is closing the client.
    last_input: Option<RemainingInput>,
    /// The input that the leader has asked for, if the leader is closing the client.
    requested_input: Option<RemainingInput>,
}

/// Why this node closes a tunnelled client itself.
enum ForcedClose {
    /// This node stops or is drained.
    Node(ServerClose<'static>),
    LostLeader,
}

/// The result of one read from the leader.
#[derive(PartialEq)]
enum LeaderOutput {
    Forwarded,
    Ended,
}

impl Tunnel {
    pub(super) fn new(leader: u64, vhost: Name, reader: Reader, writer: Writer) -> Box<Self> {
        Box::new(Self {
            leader,
            vhost,
            reader,
            writer,
            to_leader: Pipe::default(),
            to_client: Pipe::default(),
            tracker: FrameTracker::default(),
            has_input_ended: false,
            has_leader_closed: false,
            stall_timer: None,
            last_input: None,
            requested_input: None,
        })
    }

    /// Copies until the tunnel ends, and returns why it did.
    pub(super) async fn run(mut self: Box<Self>, handler: &mut impl Handler) -> String {
        let connection = Arc::clone(&handler.state().connection);
        if connection.has_unsent_output() {
            return "the client does not read the replies to its handshake".to_owned();
        }
        connection.is_forwarded.store(true, Ordering::Release);
        // Not every protocol has heartbeats, and the leader cannot probe this socket.
        let _ = blocked::enable_keepalive(&connection);
        // The call without bytes tells the protocol that forwarding begins.
        handler.on_forwarded(&[]);

        let Some(forced) = self.copy(handler).await else {
            let reason = if self.has_input_ended {
                CLOSED_BY_PEER
            } else {
                "closed by the leader"
            };
            return reason.to_owned();
        };

        let reason = match forced {
            ForcedClose::Node(cause) => cause.text().to_owned(),
            ForcedClose::LostLeader => lost_leader_text(&self.vhost),
        };

        // This node can insert its close only between two of the leader's frames.
        let _ = timeout(CLOSE_TIMEOUT, self.finish_frame(handler, &connection)).await;
        let is_between_frames = self.tracker.is_at_boundary() && self.to_client.is_empty();
        if is_between_frames && !self.tracker.is_closed {
            let close = match forced {
                ForcedClose::Node(_) => handler.closing_bytes(self.tracker.is_open, &reason),
                ForcedClose::LostLeader => handler.failover_bytes(self.tracker.is_open, &reason),
            };
            self.to_client.push(connection.writer(), &close);
            let _ = timeout(CLOSE_TIMEOUT, self.flush_to_client(&connection)).await;
        }
        reason
    }

    /// Copies in both directions. Returns the reason if this node must close the client itself.
    async fn copy(&mut self, handler: &mut impl Handler) -> Option<ForcedClose> {
        let state = handler.state();
        let node = Arc::clone(&state.node);
        let connection = Arc::clone(&state.connection);
        let cluster = node.cluster.as_ref()?;
        loop {
            if cluster.has_leader_changed(self.vhost.as_bytes(), self.leader) {
                let finished = self.finish_output(cluster, handler, &connection);
                let _ = Box::pin(timeout(OUTPUT_TIMEOUT, finished)).await;
                break;
            }
            if let Some(cause) = closing::node_close_cause(handler.state()) {
                Box::pin(self.finish_input(handler, &connection)).await;
                return Some(ForcedClose::Node(cause));
            }
            tokio::select! {
                () = poll_fn(|cx| self.poll_copy(cx, handler, &connection)) => break,
                () = connection.wake.notified() => {}
                () = node.stopped() => {}
            }
        }
        if self.has_input_ended || self.has_leader_closed {
            return None;
        }
        Some(ForcedClose::LostLeader)
    }

    /// Copies until a replaced leader has closed or is unreachable. This node can learn of the next
    /// leader before it has read the last confirms.
    async fn finish_output(
        &mut self,
        cluster: &Cluster,
        handler: &mut impl Handler,
        connection: &ConnectionHandle,
    ) {
        let interval = Duration::from_millis(closing::CHECK_INTERVAL_MS);
        loop {
            let is_alive = cluster.view().live_nodes.contains(&self.leader);
            let copied = poll_fn(|cx| self.poll_copy(cx, handler, connection));
            if timeout(interval, copied).await.is_ok() || !is_alive {
                return;
            }
        }
    }

    /// Copies until the leader has executed and confirmed the input that has arrived.
    async fn finish_input(&mut self, handler: &mut impl Handler, connection: &ConnectionHandle) {
        if let Some(substream) = self.writer.substream() {
            self.last_input = RemainingInput::for_tunnel(handler.state());
            if self.last_input.is_some() {
                substream.send_control(&TunnelMessage::Closing.encode());
            }
        }
        let interval = Duration::from_millis(closing::CHECK_INTERVAL_MS);
        while let Some(input) = &self.last_input {
            if input.has_timed_out(handler.state()) {
                return closing::log_input_timeout(handler.state());
            }
            let copied = poll_fn(|cx| self.poll_copy(cx, handler, connection));
            if timeout(interval, copied).await.is_ok() {
                return;
            }
        }
    }

    /// Ready when the leader has closed, or the client has left a stalled tunnel. The directions
    /// take turns, so that neither starves the other.
    fn poll_copy(
        &mut self,
        cx: &mut Context<'_>,
        handler: &mut impl Handler,
        connection: &ConnectionHandle,
    ) -> Poll<()> {
        self.poll_control(cx, handler.state());
        loop {
            let sent = self.poll_forward_input(cx, handler);
            // A pending read may still have consumed part of a TLS record, so check again.
            self.answer_flush(handler.state());
            match self.poll_forward_output(cx, handler, connection, StopAt::EndOfBytes) {
                Poll::Ready(LeaderOutput::Ended) => return Poll::Ready(()),
                Poll::Pending if sent.is_pending() => return self.poll_stall(cx, handler.state()),
                Poll::Ready(LeaderOutput::Forwarded) | Poll::Pending => {}
            }
        }
    }

    /// Handles the leader's control messages, of which only `Flush` concerns this kind of tunnel.
    /// The leader sends `Flush` to ask for the arrived input before it closes the client.
    fn poll_control<R>(&mut self, cx: &mut Context<'_>, state: &ConnectionState<R>) {
        while let Some(substream) = self.writer.substream()
            && let Poll::Ready(Some(message)) = substream.poll_control(cx)
        {
            if TunnelMessage::decode(&message) == Some(TunnelMessage::Flush) {
                self.requested_input = Some(RemainingInput::for_flush(state));
            }
        }
    }

    /// Answers [`TunnelMessage::Flush`] once the arrived input is sent.
    fn answer_flush<R>(&mut self, state: &ConnectionState<R>) {
        if let Some(input) = &self.requested_input
            && self.to_leader.is_empty()
            && input.is_fully_read(state)
            && let Some(substream) = self.writer.substream()
        {
            substream.send_control(&TunnelMessage::Flushed.encode());
            self.requested_input = None;
        }
    }

    /// Forwards one read from the client, or its close.
    fn poll_forward_input(&mut self, cx: &mut Context<'_>, handler: &mut impl Handler) -> Poll<()> {
        ready!(self.to_leader.poll_flush(cx, &self.writer));
        self.answer_flush(handler.state());
        self.stall_timer = None;
        if self.has_input_ended {
            return Poll::Pending;
        }
        if let Some(input) = &self.last_input
            && let Some(substream) = self.writer.substream()
            && input.is_fully_read(handler.state())
        {
            // `Interrupt` tells the leader that this node, and not the client, ends the input.
            substream.send_control(&TunnelMessage::Interrupt.encode());
            self.end_input();
            return Poll::Ready(());
        }
        with_read_buffer(|buffer| {
            match ready!(handler.state().poll_read(cx, buffer)) {
                Ok(bytes) => {
                    self.to_leader.push(&self.writer, bytes);
                    handler.on_forwarded(bytes);
                }
                Err(_) => self.end_input(),
            }
            Poll::Ready(())
        })
    }

    /// Tells the leader that the client's input has ended.
    fn end_input(&mut self) {
        self.has_input_ended = true;
        close_write(&self.writer);
    }

    /// Forwards one read from the leader.
    fn poll_forward_output(
        &mut self,
        cx: &mut Context<'_>,
        handler: &impl Handler,
        connection: &ConnectionHandle,
        stop_at: StopAt,
    ) -> Poll<LeaderOutput> {
        ready!(self.to_client.poll_flush(cx, connection.writer()));
        with_read_buffer(|buffer| {
            let count = ready!(self.reader.poll_read(cx, &self.writer, READ_BYTES, buffer));
            let bytes = buffer.get(..count.unwrap_or(0)).unwrap_or_default();
            self.has_leader_closed = bytes.is_empty() && self.writer.is_closed_by_peer();
            let read_head = |tracker: &mut FrameTracker| handler.read_frame_head(tracker);
            let consumed = self.tracker.advance(read_head, bytes, stop_at);
            self.to_client.push(
                connection.writer(),
                bytes.get(..consumed).unwrap_or_default(),
            );
            connection
                .bytes_out
                .fetch_add(consumed as u64, Ordering::Relaxed);
            if bytes.is_empty() {
                Poll::Ready(LeaderOutput::Ended)
            } else {
                Poll::Ready(LeaderOutput::Forwarded)
            }
        })
    }

    /// Ready when the client has disconnected while the leader does not read.
    fn poll_stall<R>(&mut self, cx: &mut Context<'_>, state: &ConnectionState<R>) -> Poll<()> {
        let interval = Duration::from_secs(state.node.settings.blocked_linger_seconds.max(1));
        while !self.to_leader.is_empty() {
            let timer = self
                .stall_timer
                .get_or_insert_with(|| Box::pin(sleep(interval)));
            ready!(timer.as_mut().poll(cx));
            self.stall_timer = None;
            if blocked::has_peer_closed(&state.connection) {
                self.has_input_ended = true;
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    /// Sends the client the rest of the current frame, if the leader supplies it.
    async fn finish_frame(&mut self, handler: &impl Handler, connection: &ConnectionHandle) {
        loop {
            self.flush_to_client(connection).await;
            if self.tracker.is_at_boundary() {
                return;
            }
            let read = poll_fn(|cx| {
                self.poll_forward_output(cx, handler, connection, StopAt::FrameBoundary)
            });
            if timeout(FRAME_TIMEOUT, read).await != Ok(LeaderOutput::Forwarded) {
                return;
            }
        }
    }

    async fn flush_to_client(&mut self, connection: &ConnectionHandle) {
        poll_fn(|cx| self.to_client.poll_flush(cx, connection.writer())).await;
    }
}
