//! A connection's socket as its own task has it, of any protocol: reading, whether to read on,
//! and going away so that the peer gets the last word.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use menzil_base::log;
use menzil_base::tls::READ_BYTES;
use menzil_model::Name;
use menzil_node::alarms::Alarm;
use menzil_node::driver::Node;
use menzil_node::driver::connection_view::{Opened, Terms};
use menzil_node::driver::link::Link;
use menzil_node::driver::shard_driver::Touched;
use tokio::io::{AsyncRead as _, Interest, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;
use tokio::time::{Instant, Sleep};

use crate::connection::blocked::{self, BlockedState};

/// See the module.
pub(crate) struct ConnectionState {
    pub(crate) node: Arc<Node>,
    pub(crate) link: Arc<Link>,
    reader: OwnedReadHalf,
    /// Kept between batches for its memory.
    pub(crate) touched: Touched,
    pub(crate) blocked: BlockedState,
}

thread_local! {
    /// Bytes on their way from a socket into a session. One per thread, so that ten thousand
    /// idle connections hold none.
    static READ: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into_boxed_slice());
}

/// Lends the thread's read buffer.
pub(crate) fn with_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    READ.with_borrow_mut(|buffer| work(buffer))
}

/// Moves the timer forward only when it must ring earlier: one that rings early costs less
/// than moving it with every batch.
pub(crate) fn arm(timer: Pin<&mut Sleep>, deadline: Instant) {
    if deadline < timer.deadline() || timer.is_elapsed() {
        timer.reset(deadline);
    }
}

impl ConnectionState {
    /// The node knows the link from now on, until this is dropped.
    pub(crate) fn new(node: &Arc<Node>, link: Link, reader: OwnedReadHalf) -> Self {
        let link = Arc::new(link);
        node.links.lock().insert(link.id, Arc::clone(&link));
        Self {
            node: Arc::clone(node),
            link,
            reader,
            touched: Touched::new(),
            blocked: BlockedState::new(node),
        }
    }

    /// The client is let in: operators see the connection from now on.
    pub(crate) fn show(&self, user: Name, terms: Terms) {
        if let Ok(local) = self.link.socket().local_addr() {
            let at_ms = menzil_base::clock::system_ms();
            let is_new = self.link.opened.get().is_none();
            self.link.opened.get_or_init(|| {
                Arc::new(Opened {
                    at_ms,
                    local,
                    user,
                    terms,
                })
            });
            if is_new {
                self.node.metrics.opened.fetch_add(1, Ordering::Relaxed);
                self.node
                    .raise_of_connection("connection.created", &self.link);
            }
        }
    }

    /// Reads once into the buffer. An error says why the peer is gone.
    pub(crate) fn poll_read<'b>(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &'b mut [u8],
    ) -> Poll<Result<&'b mut [u8], String>> {
        // What lies behind a publish that is blocked stays in memory, where no consumer frees it.
        let most = if self.node.alarms.is_past_watermark() {
            ALARM_READ_BYTES
        } else {
            READ_BYTES
        };
        let read = if let Some(records) = self.link.records() {
            records.poll_read(cx, &mut self.reader, most, buffer)
        } else {
            let mut read = ReadBuf::new(buffer.get_mut(..most).unwrap_or_default());
            Pin::new(&mut self.reader)
                .poll_read(cx, &mut read)
                .map_ok(|()| read.filled().len())
        };
        let count = ready!(read).map_err(|error| error.to_string())?;
        if count == 0 {
            return Poll::Ready(Err("closed by the peer".to_owned()));
        }
        #[cfg(test)]
        super::isolation::planted::panic_if_planted(
            &super::isolation::planted::IN_READ,
            &self.link,
        );
        self.link
            .bytes_in
            .fetch_add(count as u64, Ordering::Relaxed);
        Poll::Ready(Ok(buffer.get_mut(..count).unwrap_or_default()))
    }

    /// Whether the peer has closed its side, even if bytes are still unread.
    pub(crate) fn has_peer_closed(&self) -> bool {
        let ready = pin!(self.reader.ready(Interest::READABLE));
        match ready.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(ready)) => ready.is_read_closed(),
            Poll::Ready(Err(_)) => true,
            Poll::Pending => false,
        }
    }

    /// When alarms want the task's timer to ring. That frees an idle connection's buffers, which
    /// may be what keeps memory over its watermark.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.blocked.deadline().or_else(|| {
            let is_short = self.node.alarms.is_raised(Alarm::Memory);
            is_short.then(|| self.node.clock.now_ms() + REST_EVERY_MS)
        })
    }

    /// False while what is read could not be taken further.
    pub(crate) fn has_room(&self) -> bool {
        let link = &self.link;
        if self.is_outbox_full() || link.parked.load(Ordering::Acquire) {
            return false;
        }
        if !link.flow.publisher.load(Ordering::Relaxed) {
            return true;
        }
        self.node.alarms.blocks(&link.flow).is_none()
            && !link.flow.is_slowed()
            && !self.node.hold_back(link)
    }

    /// Whether the peer is to take some output before it may ask for more.
    pub(crate) fn is_outbox_full(&self) -> bool {
        self.link.pending_bytes.load(Ordering::Acquire) > self.node.outbox_bytes_max()
    }

    /// Writes what it has to, and what others have through what it did.
    pub(crate) fn flush(&mut self) {
        self.touched.push(Arc::clone(&self.link));
        self.node.flush(&mut self.touched);
    }

    /// Keeps the sum of half-received messages of all connections bounded, of which this one has
    /// so many bytes. False where it is to be dropped.
    pub(crate) fn count_assembling(&mut self, bytes: u64) -> bool {
        let before = self.link.assembling_bytes.load(Ordering::Relaxed);
        self.link.assembling_bytes.store(bytes, Ordering::Relaxed);
        let all = &self.node.assembling_bytes;
        if bytes < before {
            all.fetch_sub(before - bytes, Ordering::Relaxed);
        } else if bytes > before {
            let now = all.fetch_add(bytes - before, Ordering::Relaxed) + (bytes - before);
            if now > self.node.settings.assembling_bytes_per_node.0 {
                log::warn(
                    "connection dropped: half-received messages of all connections are over \
                     assembling_bytes_per_node",
                    &[("connection", &self.link.id), ("peer", &self.link.peer)],
                );
                return false;
            }
        }
        true
    }

    /// Sends what is left, closes our side, and reads on for a moment: a socket that is closed
    /// with unread bytes in it takes back what the peer has not read yet.
    pub(crate) async fn linger(&mut self) {
        let link = Arc::clone(&self.link);
        link.flush(&self.node);
        let sent = async {
            while link.has_unsent() && !link.broken.load(Ordering::Acquire) {
                tokio::select! {
                    _ = link.socket().writable(), if link.blocked.load(Ordering::Acquire) => {
                        link.blocked.store(false, Ordering::Release);
                        link.flush(&self.node);
                    }
                    () = link.wake.notified() => {}
                    () = tokio::time::sleep(LOOK_EVERY) => {}
                }
            }
        };
        let _ = tokio::time::timeout(LINGER_MAX, sent).await;
        let socket = link.socket().as_ref();
        if let Some(records) = link.records() {
            records.close(socket);
        }
        if rustix::net::shutdown(socket, rustix::net::Shutdown::Write).is_err() {
            return;
        }
        let rest = poll_fn(|cx| self.poll_discard(cx));
        let _ = tokio::time::timeout(DISCARD_MAX, rest).await;
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_buffer(|buffer| {
            loop {
                let mut read = ReadBuf::new(buffer);
                match ready!(Pin::new(&mut self.reader).poll_read(cx, &mut read)) {
                    Ok(()) if !read.filled().is_empty() => {}
                    Ok(()) | Err(_) => return Poll::Ready(()),
                }
            }
        })
    }
}

impl Drop for ConnectionState {
    /// However the task ends, by a panic or with the runtime too, nobody keeps anything of it.
    fn drop(&mut self) {
        self.count_assembling(0);
        let (node, link) = (&self.node, &self.link);
        blocked::report(node, link);
        node.remove_link(link);
        if link.opened.get().is_some() {
            node.metrics.closed.fetch_add(1, Ordering::Relaxed);
            node.raise_of_connection("connection.closed", link);
        }
    }
}

const ALARM_READ_BYTES: usize = 2048;
const REST_EVERY_MS: u64 = 2000;
const LINGER_MAX: Duration = Duration::from_secs(30);
const DISCARD_MAX: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(50);
