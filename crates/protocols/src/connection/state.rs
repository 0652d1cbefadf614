//! The protocol-independent state of a connection: its socket, flow control and lingering close.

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
use menzil_node::driver::connection_view::{ConnectionInfo, Handshake};
use menzil_node::driver::link::ConnectionHandle;
use menzil_node::driver::shard_driver::FlushList;
use menzil_node::resources::alarms::Alarm;

use super::blocked::{self, BlockedState, CloseCause};
#[cfg(test)]
use super::isolation::planted;
use super::pipe::close_write;
use super::route::{Forwarding, Recording};
use super::{End, Logger};

/// What every connection has. `R` is the protocol's reason for closing.
pub(crate) struct ConnectionState<R> {
    pub(crate) node: Arc<Node>,
    pub(crate) link: Arc<ConnectionHandle>,
    reader: Reader,
    /// Links to flush. Kept between batches to reuse its memory.
    pub(crate) touched: FlushList,
    blocked: BlockedState,
    /// Counts against the limits of the user and the virtual host.
    pub(crate) slot: Option<ConnectionSlot>,
    /// In a cluster: the input so far, until the client is tunnelled or has opened its virtual host.
    pub(super) recording: Option<Box<Recording>>,
    /// Set with `end` if another node serves the client.
    pub(super) tunnel: Option<Box<Forwarding>>,
    /// Set to end the connection.
    pub(crate) end: Option<End<R>>,
}

thread_local! {
    /// One read buffer per thread, so that idle connections hold none.
static READ: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into_boxed_slice());
}

/// Lends the thread's read buffer.
pub(super) fn with_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    READ.with_borrow_mut(|buffer| work(buffer))
}

impl<R> ConnectionState<R> {
    /// Registers the link with the node until this is dropped.
    pub(crate) fn new(
        node: &Arc<Node>,
        link: ConnectionHandle,
        reader: Reader,
        listener: &str,
    ) -> Self {
        let link = Arc::new(link);
        node.add_connection(&link);
        menzil_node::resources::monitor::make_room_for_connection(node);
        if link.tunnel_origin.is_some() {
            // The entry node may have been lost before the link was registered.
            link.wake.notify_one();
        }
        Self {
            recording: node
                .cluster
                .is_some()
                .then(|| Box::new(Recording::new(listener))),
            tunnel: None,
            node: Arc::clone(node),
            link,
            reader,
            touched: FlushList::new(),
            blocked: BlockedState::new(node),
            slot: None,
            end: None,
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.node.clock.now_ms()
    }

    /// Ends the connection without sending anything more.
    pub(crate) fn abort(&mut self, why: &str) {
        self.end = Some(End::Aborted(why.to_owned()));
    }

    /// The handshake is complete: the connection appears in listings and events. A later call
    /// changes what they show.
    pub(crate) fn set_open(&self, user: Name, handshake: Handshake) {
        let Ok(local) = self.link.local() else {
            return;
        };
        let since_ms = self.link.opened.lock().as_ref().map(|opened| opened.at_ms);
        let ticket_ms = self.link.resumption().map(|one| one.connected_at_ms);
        let at_ms = since_ms
            .or(ticket_ms)
            .unwrap_or_else(menzil_base::clock::system_ms);
        let opened = Arc::new(ConnectionInfo {
            at_ms,
            local,
            user,
            handshake,
        });
        *self.link.opened.lock() = Some(opened);
        if since_ms.is_none() {
            self.node.metrics.opened.fetch_add(1, Ordering::Relaxed);
            self.node
                .raise_connection_event("connection.created", &self.link);
        }
    }

    /// Reads once into the buffer. An error says why the peer is gone.
    pub(super) fn poll_read<'b>(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &'b mut [u8],
    ) -> Poll<Result<&'b mut [u8], String>> {
        // Input behind a blocked publish stays in memory, where no consumer can free it.
        let most = if self.node.alarms.is_past_watermark() {
            ALARM_READ_BYTES
        } else {
            READ_BYTES
        };
        let resumption = self.link.resumption();
        let read = match resumption.and_then(|one| one.read_moved_input(buffer.get_mut(..most)?)) {
            Some(count) => Poll::Ready(Ok(count)),
            None => self.reader.poll_read(cx, self.link.writer(), most, buffer),
        };
        let count = ready!(read).map_err(|error| error.to_string())?;
        if count == 0 {
            return Poll::Ready(Err(CLOSED_BY_PEER.to_owned()));
        }
        #[cfg(test)]
        planted::panic_if_planted(&planted::IN_READ, &self.link);
        self.link
            .bytes_in
            .fetch_add(count as u64, Ordering::Relaxed);
        self.link.reads.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(Ok(buffer.get_mut(..count).unwrap_or_default()))
    }

    /// Reads until `input` has that many bytes, the peer is gone, the deadline has passed or the
    /// node closes its connections. The handler that follows acts on all but the first.
    pub(crate) async fn read_ahead(&mut self, input: &mut Vec<u8>, count: usize, deadline_ms: u64) {
        let node = Arc::clone(&self.node);
        let link = Arc::clone(&self.link);
        while input.len() < count && !*node.stopping.borrow() {
            let read = poll_fn(|cx| {
                with_buffer(|buffer| {
                    self.poll_read(cx, buffer)
                        .map_ok(|bytes| input.extend_from_slice(bytes))
                })
            });
            tokio::select! {
                read = read => if let Err(why) = read {
                    return self.abort(&why);
                },
                // A client that arrives during maintenance is not woken, so it is told the reason.
                () = link.wake.notified() => if node.maintenance.closes_connections() {
                    return link.wake.notify_one();
                },
                () = tokio::time::sleep_until(node.clock.instant(deadline_ms).into()) => return,
            }
        }
    }

    /// When alarms need the timer to fire. That frees an idle connection's buffers, which may be
    /// what keeps memory above the watermark.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.blocked.deadline().or_else(|| {
            let is_short = self.node.alarms.is_raised(Alarm::Memory);
            is_short.then(|| self.now_ms() + REST_EVERY_MS)
        })
    }

    /// Tracks whether an alarm blocks the connection, and returns why it must end, if it must.
    /// `is_near_limit` checks a connection limit of the protocol's own.
    pub(crate) fn check_alarms(
        &mut self,
        is_near_limit: impl FnOnce() -> bool,
    ) -> Option<CloseCause> {
        self.blocked.check(&self.node, &self.link, || {
            is_near_limit() || self.slot.as_ref().is_some_and(ConnectionSlot::is_crowded)
        })
    }

    /// The socket is read again although an alarm is active.
    pub(crate) fn unblock(&mut self) {
        self.blocked.end(&self.link);
    }

    /// False while flow control or an alarm holds back input.
    pub(crate) fn has_room(&self) -> bool {
        let link = &self.link;
        if self.is_outbox_full() || link.parked.load(Ordering::Acquire) {
            return false;
        }
        if !link.flow.publisher.load(Ordering::Relaxed) {
            return true;
        }
        self.node.alarms.blocked_reason(&link.flow).is_none()
            && !link.flow.is_throttled()
            && !self.node.pause_if_journal_behind(link)
    }

    /// Whether the peer must read some output before more of its input is processed.
    pub(crate) fn is_outbox_full(&self) -> bool {
        self.link.pending_bytes.load(Ordering::Acquire) > self.node.outbox_bytes_max()
    }

    /// Writes this connection's output, and that of the connections that it has affected.
    pub(crate) fn flush(&mut self) {
        self.touched.push(Arc::clone(&self.link));
        self.node.flush(&mut self.touched);
    }

    /// Records how many bytes of incomplete messages this connection holds, and aborts it if that
    /// takes the node's total over its limit.
    pub(crate) fn count_assembling(&mut self, bytes: u64) {
        let before = self.link.assembling_bytes.load(Ordering::Relaxed);
        self.link.assembling_bytes.store(bytes, Ordering::Relaxed);
        let all = &self.node.assembling_bytes;
        if bytes < before {
            all.fetch_sub(before - bytes, Ordering::Relaxed);
        } else if bytes > before {
            let now = all.fetch_add(bytes - before, Ordering::Relaxed) + (bytes - before);
            if now > self.node.settings.assembling_bytes_per_node.0 {
                log::warn(
                    "connection dropped: incomplete messages on this node exceed \
                     assembling_bytes_per_node",
                    &self.link.fields(&[]),
                );
                self.interrupt();
                self.abort("not enough memory for its message");
            }
        }
    }

    /// Frees the connection's slot and its share of the memory for incomplete messages.
    pub(crate) fn release_limits(&mut self) {
        self.slot = None;
        self.count_assembling(0);
    }

    /// Call it before the broker closes the connection. See [`menzil_core::Shard::interrupt`].
    pub(crate) fn interrupt(&self) {
        if let Some(shard) = self.link.shard() {
            shard.batch(&self.node).interrupt(self.link.id);
        }
    }

    /// As [`Self::interrupt`], for a login that is no longer valid. A client whose token has expired
    /// can return with a new one; the queues of any other are put on hold.
    pub(crate) fn revoke(&self, has_expired: bool) {
        self.interrupt();
        if !has_expired {
            self.hold_queues();
        }
    }

    /// See [`menzil_core::Shard::hold_queues_of`].
    pub(crate) fn hold_queues(&self) {
        if let Some(shard) = self.link.shard() {
            shard.batch(&self.node).hold_queues_of(self.link.id);
        }
    }

    /// Detaches from the shard, then runs the connection's last command, whose reply is discarded.
    pub(crate) fn leave_shard(&mut self, last: Option<Command>) {
        let Some(shard) = self.link.shard() else {
            return;
        };
        let mut batch = shard.batch(&self.node);
        batch.remove_connection(self.link.id);
        if let Some(command) = last {
            batch.execute(command, &mut self.touched);
        }
        drop(batch);
        self.node.flush(&mut self.touched);
    }

    /// Logs why the connection ended. `client` are the fields that identify its client.
    pub(crate) fn log_end(
        &self,
        end: &End<R>,
        describe: impl FnOnce(&R) -> (Logger, String),
        client: &[log::Field<'_>],
    ) {
        let (level, why): (Logger, _) = match end {
            End::Closed(reason) => describe(reason),
            End::Described(level, why) => (*level, why.clone()),
            End::Transport(why) | End::Aborted(why) => (log::debug, why.clone()),
        };
        let mut fields = self.link.fields(client);
        fields.push(("why", &why));
        level("disconnected", &fields);
    }

    /// Sends pending output, shuts down the write side and discards input for a moment. Closing a
    /// socket with unread input resets it, and the peer would lose what it has not read yet.
    pub(super) async fn linger(&mut self) {
        let link = Arc::clone(&self.link);
        link.flush(&self.node);
        let node = Arc::clone(&self.node);
        let sent = async {
            while link.has_unsent() && !link.broken.load(Ordering::Acquire) {
                if link.shard().is_some_and(|shard| shard.marks.is_over()) {
                    discard_uncommitted(&node, &link);
                }
                let writable = poll_fn(|cx| link.writer().poll_write_ready(cx));
                tokio::select! {
                    _ = writable, if link.blocked.load(Ordering::Acquire) => {
                        link.blocked.store(false, Ordering::Release);
                        link.flush(&node);
                    }
                    () = link.wake.notified() => {}
                    () = tokio::time::sleep(LINGER_POLL_INTERVAL) => {}
                }
            }
        };
        let _ = tokio::time::timeout(LINGER_MAX, sent).await;
        if !close_write(link.writer()) {
            return;
        }
        let rest = poll_fn(|cx| self.poll_discard(cx));
        let _ = tokio::time::timeout(DISCARD_MAX, rest).await;
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_buffer(|buffer| {
            loop {
                match ready!(self.reader.poll_read_raw(cx, self.link.writer(), buffer)) {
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
        self.count_assembling(0);
        let node = &self.node;
        let link = &self.link;
        if let Some(substream) = link.substream() {
            // The link may live on for a while, in a list of its shard.
            substream.reset();
        }
        blocked::report(node, link);
        node.remove_connection(link);
        if link.opened.lock().is_some() {
            node.metrics.closed.fetch_add(1, Ordering::Relaxed);
            node.raise_connection_event("connection.closed", link);
        }
    }
}

/// Sends what is committed, and drops what still waits. The connection must be closing.
pub(crate) fn discard_uncommitted(node: &Node, link: &Arc<ConnectionHandle>) {
    link.release_committed(node);
    link.outbound().discard_waiting();
    link.flush(node);
}

pub(super) const CLOSED_BY_PEER: &str = "closed by the peer";
const ALARM_READ_BYTES: usize = 2048;
const REST_EVERY_MS: u64 = 2000;
const LINGER_MAX: Duration = Duration::from_secs(30);
const DISCARD_MAX: Duration = Duration::from_secs(1);
const LINGER_POLL_INTERVAL: Duration = Duration::from_millis(50);
