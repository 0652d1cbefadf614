//! A trunk is one connection between two nodes that carries many independent byte streams, called
//! [`Substream`]s (ADR 0037). Each end of a trunk has a background task.
//!
//! Any thread may write. A write to an idle trunk goes to the socket at once, on that thread.
//! Writes in quick succession are *deferred*: the trunk's task sends them together, so that they
//! share TLS records and system calls. A caller can also *cork* the trunk, which holds back small
//! writes until a guard is dropped. [`Mux`] holds the protocol state, and `window.rs` has the flow
//! control.
//!
//! Lock order: `sending`, then `state`. Nothing outside this module is called under `state`.

mod frame;
mod mux;
mod socket;
mod substream;
#[cfg(test)]
mod tests;
mod window;

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use self::mux::Mux;
use crate::combiner::Combiner;

pub use substream::{CorkGuard, InputEnd, Substream};
pub use window::limit_shared_bytes;

/// This much queued output is written at once, because waiting for more would save little.
const BATCH_BYTES: usize = 32 << 10;
/// A write is rapid if it follows the previous write within this time.
const RAPID_INTERVAL: Duration = Duration::from_micros(50);
/// The number of consecutive rapid writes at which writes are deferred.
const RAPID_WRITES_MAX: u32 = 2;
/// The capacity to which an output buffer shrinks after it has been written.
const BUFFER_CAPACITY_MAX: usize = 256 << 10;

/// One end of a trunk.
#[derive(Clone)]
pub struct Trunk(Arc<Shared>);

/// A callback that receives each substream that the other end has opened. It must not block.
type Accept = Box<dyn Fn(Substream) + Send + Sync>;

/// The transport for a trunk's output. Bytes that a write did not accept are offered again
/// unchanged.
trait Wire: Send + Sync {
    fn try_write(&self, bytes: &[u8]) -> io::Result<usize>;

    fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
}

/// The data that all clones of a [`Trunk`] share.
struct Shared {
    state: Mutex<State>,
    /// The output in progress, which belongs to the thread that is currently writing.
    sending: Mutex<Sending>,
    /// Lets one thread write at a time. Other threads do not wait: the writing thread sends their
    /// output too.
    combiner: Combiner,
    /// Wakes the trunk's task, which then writes.
    deferred: Notify,
    /// Notified when a ping is answered or the trunk fails.
    pong_received: Notify,
    accept: Accept,
}

struct State {
    mux: Mux,
    /// Whether the trunk's task has been asked to write the queued output.
    is_deferred: bool,
    /// The number of [`CorkGuard`]s that exist.
    corks: usize,
    last_write: Instant,
    /// The number of consecutive writes that each came within [`RAPID_INTERVAL`] of the last.
    rapid_writes: u32,
}

/// The output that is being written to the wire.
#[derive(Default)]
struct Sending {
    /// `None` once the trunk's task has ended, so that substreams do not keep the socket open.
    wire: Option<Arc<dyn Wire>>,
    bytes: Vec<u8>,
    written: usize,
}

impl Trunk {
    /// Creates a trunk from a node to itself, and the task that the caller must run. `accept` gets
    /// the other end of each substream. Dropping the task fails the trunk.
    pub fn in_process<A: Fn(Substream) + Send + Sync + 'static>(
        accept: A,
    ) -> (Self, impl Future<Output = ()> + Send + use<A>) {
        // The opening end never receives a new substream, so its callback is `drop`. Each end
        // writes directly to the other.
        let opening_end = Self::new(true, Box::new(drop));
        let accepting_end = Self::new(false, Box::new(accept));
        let opening_task = opening_end.attach(Arc::new(Arc::downgrade(&accepting_end.0)));
        let accepting_task = accepting_end.attach(Arc::new(Arc::downgrade(&opening_end.0)));
        let task = async move {
            tokio::select! {
                _ = opening_task.write_deferred() => {}
                _ = accepting_task.write_deferred() => {}
            }
        };
        (opening_end, task)
    }

    /// Opens a substream. It is reset from the start if the trunk has failed.
    pub fn open(&self) -> Substream {
        Substream::new(self.clone(), self.update(Mux::open))
    }

    /// Whether the trunk has failed, which has reset its substreams.
    pub fn has_failed(&self) -> bool {
        self.0.state.lock().mux.has_failed()
    }

    /// Completes when the other end has received all that was written so far, or the trunk fails.
    pub async fn flush(&self) {
        let ping = self.update(Mux::ping);
        loop {
            let mut pong_received = pin!(self.0.pong_received.notified());
            // Register before the check, so that a pong between the check and the wait is not
            // missed.
            pong_received.as_mut().enable();
            if self.0.state.lock().mux.is_ping_finished(ping) {
                return;
            }
            pong_received.await;
        }
    }

    /// Creates one end. Exactly one of the two ends must use the odd substream identifiers.
    fn new(uses_odd_ids: bool, accept: Accept) -> Self {
        Self(Arc::new(Shared {
            state: Mutex::new(State {
                mux: Mux::new(uses_odd_ids),
                is_deferred: false,
                corks: 0,
                last_write: Instant::now(),
                rapid_writes: 0,
            }),
            sending: Mutex::default(),
            combiner: Combiner::default(),
            deferred: Notify::new(),
            pong_received: Notify::new(),
            accept,
        }))
    }

    /// Directs the output to `wire`, and returns the task that performs the deferred writes.
    fn attach(&self, wire: Arc<dyn Wire>) -> Task {
        self.0.sending.lock().wire = Some(Arc::clone(&wire));
        let trunk = self.clone();
        Task { trunk, wire }
    }

    /// Runs `work` on the multiplexer under the lock. After unlocking, it wakes the tasks that
    /// became ready, and writes any new output unless that is deferred or corked.
    fn update<T>(&self, work: impl FnOnce(&mut Mux) -> T) -> T {
        let mut state = self.0.state.lock();
        let previous_end = state.mux.output.end_position();
        let result = work(&mut state.mux);
        let has_new_output = state.mux.output.end_position() > previous_end;
        let should_write = has_new_output && state.should_write_now(&self.0.deferred);
        let wakers = state.mux.take_wakers();
        drop(state);

        wakers.into_iter().for_each(Waker::wake);
        if should_write {
            self.write();
        }
        result
    }

    /// Processes bytes that have arrived from the other end.
    fn receive(&self, bytes: &[u8]) -> io::Result<()> {
        let received = self.update(|mux| mux.receive(bytes))?;
        for id in received.opened {
            (self.0.accept)(Substream::new(self.clone(), id));
        }
        if received.has_pong {
            self.0.pong_received.notify_waiters();
        }
        Ok(())
    }

    /// Writes the queued output, or leaves it to the thread that is already writing or to the
    /// trunk's task.
    fn write(&self) {
        self.0
            .combiner
            .run_or_delegate(|| self.write_once(), || self.defer());
    }

    /// Writes the output that is queued now. If the socket is full, the trunk's task writes the
    /// rest.
    fn write_once(&self) {
        let sending = &mut *self.0.sending.lock();
        // Finish any partial write first. Then exchange the emptied buffer for the queued output,
        // and write that output.
        let written = self.write_remaining(sending).and_then(|()| {
            self.0.state.lock().mux.output.swap(&mut sending.bytes);
            self.write_remaining(sending)
        });
        match written {
            Ok(()) => {}
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                self.defer();
            }
            Err(_) => self.fail(),
        }
    }

    /// Writes the remaining bytes of `sending`. After an error, the unwritten bytes stay there.
    fn write_remaining(&self, sending: &mut Sending) -> io::Result<()> {
        let wire = sending.wire.as_ref().ok_or(ErrorKind::NotConnected)?;
        while let Some(rest) = sending.bytes.get(sending.written..)
            && !rest.is_empty()
        {
            let count = wire.try_write(rest)?;
            sending.written += count;
            self.0.state.lock().last_write = Instant::now();
            self.update(|mux| mux.record_sent(count));
        }
        sending.written = 0;
        sending.bytes.clear();
        sending.bytes.shrink_to(BUFFER_CAPACITY_MAX);
        Ok(())
    }

    fn defer(&self) {
        self.0.state.lock().defer(&self.0.deferred);
    }

    fn fail(&self) {
        self.update(Mux::fail);
        self.0.deferred.notify_one();
        self.0.pong_received.notify_waiters();
    }
}

impl State {
    /// Decides whether the caller must write the queue now. If not, the trunk's task or a
    /// [`CorkGuard`] will write it.
    fn should_write_now(&mut self, deferred: &Notify) -> bool {
        if self.mux.output.pending_bytes() >= BATCH_BYTES {
            return true;
        }
        if self.is_deferred || self.corks > 0 {
            return false;
        }

        let is_rapid = self.last_write.elapsed() < RAPID_INTERVAL;
        self.rapid_writes = if is_rapid {
            self.rapid_writes.saturating_add(1)
        } else {
            0
        };
        if self.rapid_writes >= RAPID_WRITES_MAX {
            self.defer(deferred);
        }
        !self.is_deferred
    }

    /// Leaves the next write to the trunk's task.
    fn defer(&mut self, deferred: &Notify) {
        if !self.is_deferred {
            self.is_deferred = true;
            deferred.notify_one();
        }
    }
}

/// The writing part of a trunk's task. Dropping it fails the trunk.
struct Task {
    trunk: Trunk,
    wire: Arc<dyn Wire>,
}

impl Task {
    /// Writes the deferred output, until the trunk fails.
    async fn write_deferred(&self) -> io::Error {
        while !self.trunk.has_failed() {
            self.trunk.0.deferred.notified().await;
            // Yield, so that other tasks can add their output to this write.
            tokio::task::yield_now().await;
            if let Err(error) = poll_fn(|cx| self.wire.poll_write_ready(cx)).await {
                return error;
            }
            self.trunk.0.state.lock().is_deferred = false;
            self.trunk.write();
        }
        io::Error::other("writing to the connection failed")
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.trunk.fail();
        *self.trunk.0.sending.lock() = Sending::default();
    }
}

/// The other end of an in-process trunk.
impl Wire for Weak<Shared> {
    fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let other = Trunk(self.upgrade().ok_or(ErrorKind::NotConnected)?);
        other.receive(bytes).map(|()| bytes.len())
    }

    fn poll_write_ready(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
