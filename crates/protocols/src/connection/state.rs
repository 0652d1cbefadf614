//! The protocol-independent state of a connection: its socket, flow control and lingering close.
//!
//! The *shard* is the state of the connection's virtual host. In a cluster, one node leads each
//! virtual host. A client that connects to another node, its *entry node*, is *tunnelled*: its
//! bytes are forwarded to the leader.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use menzil_base::log;
use menzil_base::tls::READ_BYTES;
use menzil_base::transport::Reader;
use menzil_core::Command;
use menzil_model::Name;
use menzil_node::connections::slot::ConnectionSlot;
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use menzil_node::driver::connection_view::{ConnectionInfo, Handshake};
use menzil_node::driver::shard_driver::FlushList;
use menzil_node::resources::alarms::Alarm;

use super::blocked::{self, BlockedState, CloseCause};
#[cfg(test)]
use super::isolation::planted;
use super::pipe::{close_write, has_kernel_backlog};
use super::route::{EntryTunnel, RecordedHandshake};
use super::{ConnectionEnd, Logger};

/// What every connection has. `R` is the protocol's reason for closing.
pub(crate) struct ConnectionState<R> {
    pub(crate) node: Arc<Node>,
    pub(crate) connection: Arc<ConnectionHandle>,
    reader: Reader,
    /// The connections to flush. The list is kept between batches to reuse its memory.
    pub(crate) flush_list: FlushList,
    blocked: BlockedState,
    /// Whether the protocol keeps a throttled client from sending, so that its input can be read.
    pub(crate) is_throttled_by_credit: bool,
    /// The connection's share of the connection limits of its user and its virtual host.
    pub(crate) slot: Option<ConnectionSlot>,
    /// The input of the handshake, which a leader on another node would replay. It is kept only in
    /// a cluster, until the client is tunnelled or has opened its virtual host.
    pub(super) recorded_handshake: Option<Box<RecordedHandshake>>,
    /// The tunnel to run after the connection loop, if another node serves the client.
    pub(super) tunnel: Option<Box<EntryTunnel>>,
    /// Why the connection ends. Setting this field stops the connection loop.
    pub(crate) end_reason: Option<ConnectionEnd<R>>,
}

thread_local! {
    /// One read buffer per thread, so that idle connections hold none.
    static READ_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into_boxed_slice());
}

/// Lends the thread's read buffer.
pub(super) fn with_read_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    READ_BUFFER.with_borrow_mut(|buffer| work(buffer))
}

impl<R> ConnectionState<R> {
    /// Registers the connection with the node until the state is dropped.
    pub(crate) fn new(
        node: &Arc<Node>,
        connection: ConnectionHandle,
        reader: Reader,
        listener: &str,
    ) -> Self {
        let connection = Arc::new(connection);
        node.add_connection(&connection);
        menzil_node::resources::monitor::make_room_for_connection(node);
        if connection.tunnel_origin.is_some() {
            // The entry node may have been lost before the connection was registered, so wake the
            // connection loop to check for that.
            connection.wake.notify_one();
        }
        Self {
            recorded_handshake: node
                .cluster
                .is_some()
                .then(|| Box::new(RecordedHandshake::new(listener))),
            tunnel: None,
            node: Arc::clone(node),
            connection,
            reader,
            flush_list: FlushList::new(),
            blocked: BlockedState::New,
            is_throttled_by_credit: false,
            slot: None,
            end_reason: None,
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.node.clock.now_ms()
    }

    /// Ends the connection without sending anything more.
    pub(crate) fn abort(&mut self, reason: &str) {
        self.end_reason = Some(ConnectionEnd::Aborted(reason.to_owned()));
    }

    /// Marks the handshake as complete, so that the connection appears in listings and events. A
    /// later call changes what they show.
    pub(crate) fn set_open(&self, user: Name, handshake: Handshake) {
        let Ok(local_address) = self.connection.local_address() else {
            return;
        };
        let previous_open_ms = self
            .connection
            .info
            .lock()
            .as_ref()
            .map(|info| info.connected_at_ms);
        let first_leader_open_ms = self
            .connection
            .resumption()
            .map(|resumption| resumption.connected_at_ms);
        // Keep the time of the first call, or the time that a resumable client was first seen.
        let at_ms = previous_open_ms
            .or(first_leader_open_ms)
            .unwrap_or_else(menzil_base::clock::system_ms);
        let info = Arc::new(ConnectionInfo {
            connected_at_ms: at_ms,
            local_address,
            user,
            handshake,
        });
        *self.connection.info.lock() = Some(info);
        if previous_open_ms.is_none() {
            self.node
                .metrics
                .connections_opened
                .fetch_add(1, Ordering::Relaxed);
            self.node
                .raise_connection_event("connection.created", &self.connection);
        }
    }

    /// Reads once into the buffer. An error says why the peer is gone.
    pub(super) fn poll_read<'b>(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &'b mut [u8],
    ) -> Poll<Result<&'b mut [u8], String>> {
        // Reads are small during an alarm, because input behind a blocked publish stays in memory,
        // where no consumer can free it.
        let bytes_max = if self.node.alarms.is_past_watermark() || self.is_starting_during_block() {
            ALARM_READ_BYTES
        } else {
            READ_BYTES
        };
        // Input that the previous leader did not execute is read before any new input.
        let read = if let Some(resumption) = self.connection.resumption()
            && let Some(limited) = buffer.get_mut(..bytes_max)
            && let Some(count) = resumption.read_moved_input(limited)
        {
            Poll::Ready(Ok(count))
        } else {
            self.reader
                .poll_read(cx, self.connection.writer(), bytes_max, buffer)
        };
        let count = ready!(read).map_err(|error| error.to_string())?;
        if count == 0 {
            return Poll::Ready(Err(CLOSED_BY_PEER.to_owned()));
        }
        #[cfg(test)]
        planted::panic_if_planted(&planted::IN_READ, &self.connection);
        self.connection
            .bytes_in
            .fetch_add(count as u64, Ordering::Relaxed);
        self.connection.reads.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(Ok(buffer.get_mut(..count).unwrap_or_default()))
    }

    /// Whether these are the first reads of a client that has connected while a backlog is blocked.
    /// It may be one of very many that each publish into that backlog.
    fn is_starting_during_block(&self) -> bool {
        self.blocked == BlockedState::New
            && self.connection.shard().is_some()
            && self.connection.bytes_in.load(Ordering::Relaxed) < READ_BYTES as u64
    }

    /// Reads until `input` has `count` bytes. Returns early if the peer is gone, the deadline has
    /// passed or the node closes its connections; the protocol's handler then deals with that.
    pub(crate) async fn read_ahead(&mut self, input: &mut Vec<u8>, count: usize, deadline_ms: u64) {
        let node = Arc::clone(&self.node);
        let connection = Arc::clone(&self.connection);
        while input.len() < count && !*node.stopping.borrow() {
            let read = poll_fn(|cx| {
                with_read_buffer(|buffer| {
                    self.poll_read(cx, buffer)
                        .map_ok(|bytes| input.extend_from_slice(bytes))
                })
            });
            tokio::select! {
                read = read => if let Err(reason) = read {
                    return self.abort(&reason);
                },
                // When maintenance closes the connections, pass the notification on to the
                // connection loop. A client that connects later is not notified, so it continues to
                // its handshake and is told the reason there.
                () = connection.wake.notified() => if node.maintenance.closes_connections() {
                    return connection.wake.notify_one();
                },
                () = tokio::time::sleep_until(node.clock.instant_at(deadline_ms).into()) => return,
            }
        }
    }

    /// Returns when the timer must fire because of an alarm. The timer frees an idle connection's
    /// buffers, which may be what keeps memory above the watermark.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        if let Some(at_ms) = self.blocked.deadline() {
            return Some(at_ms);
        }
        if self.node.alarms.is_raised(Alarm::Memory) {
            return Some(self.now_ms() + ALARM_FREE_BUFFERS_INTERVAL_MS);
        }
        None
    }

    /// Tracks whether the connection is blocked, and returns why it must end, if it must.
    /// `is_near_limit` checks a connection limit of the protocol's own.
    pub(crate) fn check_alarms(
        &mut self,
        is_near_limit: impl FnOnce() -> bool,
    ) -> Option<CloseCause> {
        self.blocked.check(&self.node, &self.connection, || {
            is_near_limit()
                || self
                    .slot
                    .as_ref()
                    .is_some_and(ConnectionSlot::is_near_limit)
        })
    }

    /// Stops tracking the connection as blocked by an alarm, even if the alarm is still active.
    pub(crate) fn unblock(&mut self) {
        self.blocked.unblock(&self.node, &self.connection);
    }

    /// Whether more input may be processed. This is false while flow control or an alarm holds it
    /// back.
    pub(crate) fn can_process_input(&self) -> bool {
        let connection = &self.connection;
        // Reading is paused while a request of the connection waits for the journal.
        if self.is_outbox_full() || connection.is_read_paused.load(Ordering::Acquire) {
            return false;
        }
        if !connection.flow.is_publisher.load(Ordering::Relaxed) {
            return true;
        }
        self.node.alarms.blocked_reason(&connection.flow).is_none()
            && !connection.flow.awaits_retry()
            && (!connection.flow.is_throttled()
                || (self.is_throttled_by_credit && !connection.flow.is_far_beyond_rate()))
            && !self.node.pause_if_journal_behind(connection)
            && !connection
                .shard()
                .is_some_and(|shard| shard.pauses_publisher(connection))
    }

    /// Whether the peer must read some output before more of its input is processed.
    pub(crate) fn is_outbox_full(&self) -> bool {
        self.connection.pending_bytes.load(Ordering::Acquire) > self.node.outbox_bytes_max()
    }

    /// Writes this connection's output, and that of the connections that it has affected.
    pub(crate) fn flush(&mut self) {
        self.flush_list.push(Arc::clone(&self.connection));
        self.node.flush(&mut self.flush_list);
    }

    /// Records how many bytes of incomplete messages this connection holds, and aborts it if that
    /// takes the node's total over its limit.
    pub(crate) fn track_incomplete_bytes(&mut self, bytes: u64) {
        let previous_bytes = self.connection.assembling_bytes.load(Ordering::Relaxed);
        self.connection
            .assembling_bytes
            .store(bytes, Ordering::Relaxed);
        let node_bytes = &self.node.assembling_bytes;
        if bytes < previous_bytes {
            node_bytes.fetch_sub(previous_bytes - bytes, Ordering::Relaxed);
        } else if bytes > previous_bytes {
            let added = bytes - previous_bytes;
            let total = node_bytes.fetch_add(added, Ordering::Relaxed) + added;
            if total > self.node.settings.assembling_bytes_per_node.0 {
                log::warn(
                    "connection dropped: incomplete messages on this node exceed \
                     assembling_bytes_per_node",
                    &self.connection.log_fields(&[]),
                );
                self.interrupt();
                self.abort("not enough memory for its message");
            }
        }
    }

    /// Frees the connection's slot and its share of the memory for incomplete messages.
    pub(crate) fn release_limits(&mut self) {
        self.slot = None;
        self.node.alarms.release_held_bytes(&self.connection.flow);
        self.track_incomplete_bytes(0);
    }

    /// Tells the shard that the broker is about to close the connection, so that its unacknowledged
    /// deliveries do not count as failed. See [`menzil_core::Shard::interrupt`].
    pub(crate) fn interrupt(&self) {
        if let Some(shard) = self.connection.shard() {
            shard.batch(&self.node).interrupt(self.connection.id);
        }
    }

    /// Tells the shard that the connection is closed because its login is no longer valid. A client
    /// whose token has expired can return with a new one. In every other case,
    /// [`Self::hold_queues`] protects the client's queues.
    pub(crate) fn revoke(&self, has_expired: bool) {
        self.interrupt();
        if !has_expired {
            self.hold_queues();
        }
    }

    /// Puts the queues that the connection consumes from on hold, so that they are kept while the
    /// client cannot connect. See [`menzil_core::Shard::hold_connection_queues`].
    pub(crate) fn hold_queues(&self) {
        if let Some(shard) = self.connection.shard() {
            shard
                .batch(&self.node)
                .hold_connection_queues(self.connection.id);
        }
    }

    /// Detaches from the shard, then runs the connection's last command, whose reply is discarded.
    pub(crate) fn leave_shard(&mut self, last_command: Option<Command>) {
        let Some(shard) = self.connection.shard() else {
            return;
        };
        let mut batch = shard.batch(&self.node);
        batch.remove_connection(self.connection.id);
        if let Some(command) = last_command {
            batch.execute(command, &mut self.flush_list);
        }
        drop(batch);
        self.node.flush(&mut self.flush_list);
    }

    /// Logs why the connection ended. `client_fields` identify its client.
    pub(crate) fn log_end(
        &self,
        end: &ConnectionEnd<R>,
        describe: impl FnOnce(&R) -> (Logger, String),
        client_fields: &[log::Field<'_>],
    ) {
        let (logger, description): (Logger, _) = match end {
            ConnectionEnd::Closed(reason) => describe(reason),
            ConnectionEnd::ClosedWithReason(logger, description) => (*logger, description.clone()),
            ConnectionEnd::Transport(description) | ConnectionEnd::Aborted(description) => {
                (log::debug, description.clone())
            }
        };
        let mut fields = self.connection.log_fields(client_fields);
        fields.push(("why", &description));
        logger("disconnected", &fields);
    }

    /// Sends pending output, shuts down the write side and discards input for a moment. Closing a
    /// socket with unread input resets it, and the peer would lose what it has not read yet.
    pub(super) async fn linger(&mut self) {
        let connection = Arc::clone(&self.connection);
        connection.flush(&self.node);
        let node = Arc::clone(&self.node);
        let sent = send_remaining_output(&node, &connection);
        let started_at = tokio::time::Instant::now();
        let _ = tokio::time::timeout(LINGER_TIMEOUT, sent).await;

        // Input for a dropped socket also resets it, so a slow reader gets the remaining time.
        let mut time_limit = DISCARD_TIMEOUT;
        if has_kernel_backlog(connection.writer()) {
            time_limit += LINGER_TIMEOUT.saturating_sub(started_at.elapsed());
        }
        if !close_write(connection.writer()) {
            return;
        }
        let peer_closed = poll_fn(|cx| self.poll_discard(cx));
        let _ = tokio::time::timeout(time_limit, peer_closed).await;
    }

    /// Reads and discards input until the peer closes the connection.
    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_read_buffer(|buffer| {
            loop {
                let read = self
                    .reader
                    .poll_read_raw(cx, self.connection.writer(), buffer);
                match ready!(read) {
                    Ok(1..) => {}
                    Ok(0) | Err(_) => return Poll::Ready(()),
                }
            }
        })
    }
}

impl<R> Drop for ConnectionState<R> {
    /// Also runs after a panic and when the runtime shuts down.
    fn drop(&mut self) {
        self.track_incomplete_bytes(0);
        let node = &self.node;
        let connection = &self.connection;
        if let Some(substream) = connection.substream() {
            // The shard may keep the connection's handle after this state is dropped, so the tunnel
            // is reset explicitly.
            substream.reset();
        }
        node.alarms.release_held_bytes(&connection.flow);
        blocked::report_closed_while_blocked(node, connection);
        node.remove_connection(connection);
        connection.send_detach_reply();
        if connection.info.lock().is_some() {
            node.metrics
                .connections_closed
                .fetch_add(1, Ordering::Relaxed);
            node.raise_connection_event("connection.closed", connection);
        }
    }
}

/// Waits until all output of a closing connection is written, or writing has failed.
async fn send_remaining_output(node: &Node, connection: &Arc<ConnectionHandle>) {
    while connection.has_unsent_output() && !connection.has_write_failed.load(Ordering::Acquire) {
        if connection
            .shard()
            .is_some_and(|shard| shard.commit_progress.has_ended())
        {
            // The shard will commit nothing more, so this output could never be sent.
            discard_uncommitted(node, connection);
        }
        let writable = poll_fn(|cx| connection.writer().poll_write_ready(cx));
        tokio::select! {
            _ = writable, if connection.is_write_blocked.load(Ordering::Acquire) => {
                connection.is_write_blocked.store(false, Ordering::Release);
                connection.flush(node);
            }
            () = connection.wake.notified() => {}
            () = tokio::time::sleep(LINGER_POLL_INTERVAL) => {}
        }
    }
}

/// Sends the output whose journal records are committed, and drops the output that still waits for
/// a commit. The connection must be closing.
pub(crate) fn discard_uncommitted(node: &Node, connection: &Arc<ConnectionHandle>) {
    connection.release_committed(node);
    connection.outbound().discard_waiting();
    connection.flush(node);
}

pub(super) const CLOSED_BY_PEER: &str = "closed by the peer";
const ALARM_READ_BYTES: usize = 2048;
const ALARM_FREE_BUFFERS_INTERVAL_MS: u64 = 2000;
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
const LINGER_POLL_INTERVAL: Duration = Duration::from_millis(50);
