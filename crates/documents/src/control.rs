//! Lets the broker stop a running query, and limits the memory that all queries hold together.
//!
//! A query runs on one thread from start to end. Its [`QueryControl`] is stored in a thread-local
//! variable, so the database code behind [`crate::sink::Sink`] can check it without a parameter.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use crate::Error;

/// How often a waiting query checks whether it was stopped.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A query may always reserve this much memory, so that small queries work during a memory alarm.
const GUARANTEED_BYTES: u64 = 8 << 20;

/// The memory that all queries of this process hold.
static TOTAL_RESERVED_BYTES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static CURRENT: RefCell<Option<QueryControl>> = const { RefCell::new(None) };
}

/// A handle on one query. The default has no user and no limit.
#[derive(Clone, Default)]
pub struct QueryControl(Arc<State>);

#[derive(Default)]
struct State {
    user: Option<Arc<str>>,
    is_stopped: AtomicBool,
    reserved_bytes: AtomicU64,
    /// The limit on [`TOTAL_RESERVED_BYTES`] that `update_memory_limit` last computed for this
    /// query. It is ignored for the broker's own reads, which have no user.
    shared_bytes_max: AtomicU64,
}

/// Memory that a query holds until this is dropped.
pub(crate) struct MemoryReservation {
    control: QueryControl,
    bytes: u64,
}

impl QueryControl {
    /// Creates the handle for a query of `user`.
    pub fn new(user: &str) -> Self {
        Self(Arc::new(State {
            user: Some(user.into()),
            ..State::default()
        }))
    }

    /// Runs the query on this thread.
    pub fn run<T>(&self, query: impl FnOnce() -> T) -> T {
        /// Restores the thread's previous handle, even if the query panics.
        struct Restore(Option<QueryControl>);
        impl Drop for Restore {
            fn drop(&mut self) {
                CURRENT.set(self.0.take());
            }
        }
        let _restore = Restore(CURRENT.replace(Some(self.clone())));
        query()
    }

    /// Makes the query fail at its next check.
    pub fn stop(&self) {
        self.0.is_stopped.store(true, Relaxed);
    }

    /// Updates the memory limit from the process's current use and its high watermark. All queries
    /// together may hold half of the watermark, but may not take the process above it.
    pub fn update_memory_limit(&self, used_bytes: u64, watermark_bytes: u64) {
        // `used_bytes` includes the memory of queries, so that memory is added back.
        let available = TOTAL_RESERVED_BYTES
            .load(Relaxed)
            .saturating_add(watermark_bytes);
        let bytes_max = available
            .saturating_sub(used_bytes)
            .min(watermark_bytes / 2);
        self.0.shared_bytes_max.store(bytes_max, Relaxed);
    }

    pub(crate) fn current() -> Self {
        CURRENT.with_borrow(Clone::clone).unwrap_or_default()
    }

    /// The user who runs the query, or `None` for the broker's own reads.
    pub(crate) fn user(&self) -> Option<Arc<str>> {
        self.0.user.clone()
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.0.is_stopped.load(Relaxed)
    }

    pub(crate) fn check_not_stopped(&self) -> Result<(), Error> {
        if self.is_stopped() {
            return Err(Error::Unavailable("the query was stopped".to_owned()));
        }
        Ok(())
    }
}

impl MemoryReservation {
    /// Creates an empty reservation for the query that runs on this thread.
    pub(crate) fn new() -> Self {
        Self {
            control: QueryControl::current(),
            bytes: 0,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds to the reservation, and fails if the limit is exceeded. The bytes stay reserved even
    /// then, until the reservation is dropped.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Error> {
        let state = &self.control.0;
        let bytes = bytes as u64;
        if bytes == 0 {
            return Ok(());
        }
        self.bytes += bytes;
        let query_bytes = state.reserved_bytes.fetch_add(bytes, Relaxed) + bytes;
        let total_bytes = TOTAL_RESERVED_BYTES.fetch_add(bytes, Relaxed) + bytes;
        let is_limited = state.user.is_some() && query_bytes > GUARANTEED_BYTES;
        if is_limited && total_bytes > state.shared_bytes_max.load(Relaxed) {
            return Err(Error::Unavailable(format!(
                "the query needs more than {} MiB of memory, and too little is free below \
                 memory_high_watermark; narrow the query, try again later, or raise that setting",
                GUARANTEED_BYTES >> 20
            )));
        }
        Ok(())
    }

    pub(crate) fn shrink(&mut self, bytes: usize) {
        self.release(self.bytes.min(bytes as u64));
    }

    fn release(&mut self, bytes: u64) {
        if bytes > 0 {
            self.bytes -= bytes;
            self.control.0.reserved_bytes.fetch_sub(bytes, Relaxed);
            TOTAL_RESERVED_BYTES.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}
