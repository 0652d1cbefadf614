//! The memory budget of the requests that read messages for an operator.
//!
//! Each request has a [`Reader`], which repeats three steps: it waits for a *permit*, loads some
//! messages, and returns the permit with the number of bytes that it now keeps in memory. It keeps
//! nothing while it waits, so readers cannot deadlock.
//!
//! A *share* is the memory allowed to one user. If a client reads its response too slowly while
//! other requests wait, the response is *evicted*: it is ended to free its memory. A response that
//! has the only copy of its messages cannot be evicted, so such responses have a separate budget of
//! the same size.
//!
//! Invariant: all readers together keep at most two shares, plus what was loaded under two permits.
//! The memory of one user alone never makes another user wait.

mod ledger;

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_model::Name;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::ledger::{Ledger, ReadDecision, User};
use crate::auth::access::Identity;
use crate::driver::Node;

/// A user's share is this fraction of the memory watermark, within these bounds.
const SHARES_PER_WATERMARK: u64 = 8;
const SHARE_BYTES_MIN: u64 = 16 << 20;
const SHARE_BYTES_MAX: u64 = 128 << 20;

/// How often a waiting reader looks for a response that it can evict.
const EVICTION_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The ledger grants at most this many permits at a time.
const PERMITS_MAX: usize = 2;

/// The accounts of all readers. It is global, because nodes in one process share its memory.
static LEDGER: Mutex<Ledger> = Mutex::new(Ledger::new());

/// One thread for each permit. glibc keeps freed memory in the arena of the thread that allocated
/// it, so reading on any thread would multiply the budget by the number of arenas.
static READER_RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    Builder::new_current_thread()
        .max_blocking_threads(PERMITS_MAX)
        .thread_name("reader")
        .build()
        .ok()
});

/// One request's part of the budget. Dropping it releases its permit and its bytes.
pub struct Reader {
    node: Arc<Node>,
    user: Name,
    account_id: u64,
    created_at: Instant,
    permit_granted: Arc<Notify>,
}

/// Counts a chunk of a response towards its reader until it is dropped.
pub struct ChunkCharge {
    reader: Arc<Reader>,
    bytes: u64,
}

/// The node began to stop while a reader waited.
#[derive(Debug)]
pub struct ShutdownError;

impl Reader {
    pub fn new(node: &Arc<Node>, identity: &Identity) -> Self {
        let permit_granted = Arc::new(Notify::new());
        let user = User {
            name: identity.name.clone(),
            is_data_dir_owner: identity.is_data_dir_owner,
        };
        Self {
            node: Arc::clone(node),
            user: identity.name.clone(),
            account_id: LEDGER.lock().open(user, Arc::clone(&permit_granted)),
            created_at: Instant::now(),
            permit_granted,
        }
    }

    pub fn age(&self) -> Duration {
        self.created_at.elapsed()
    }

    /// Waits for a permit, unless the reader already has one. The caller must first drop the
    /// messages of its previous permit.
    pub async fn acquire_permit(&self) -> Result<(), ShutdownError> {
        let watermark = self.node.alarms.usage().memory_limit;
        let share = (watermark / SHARES_PER_WATERMARK).clamp(SHARE_BYTES_MIN, SHARE_BYTES_MAX);
        LEDGER.lock().enqueue(self.account_id, share);
        while !*self.node.stopping.borrow() {
            let decision = LEDGER.lock().decide(self.account_id, Instant::now());
            match decision {
                ReadDecision::Read => return Ok(()),
                ReadDecision::Evict(evict) => evict(),
                ReadDecision::Wait => {
                    let _ = timeout(EVICTION_CHECK_INTERVAL, self.permit_granted.notified()).await;
                }
            }
        }
        Err(ShutdownError)
    }

    /// Releases the reader's permit, if it has one, and records that it keeps `bytes` in memory.
    pub fn finish_read(&self, bytes: u64) {
        LEDGER.lock().finish_read(self.account_id, bytes);
    }

    /// Charges a chunk that was produced without a permit.
    pub fn charge_chunk(self: Arc<Self>, bytes: u64) -> ChunkCharge {
        LEDGER.lock().add_chunk(self.account_id, bytes);
        ChunkCharge {
            reader: self,
            bytes,
        }
    }

    /// Moves the reader to the limit for responses that have the only copy of their messages.
    /// Returns false if that limit is reached.
    pub fn admit_as_sole_copy(&self) -> bool {
        LEDGER.lock().admit_as_sole_copy(self.account_id)
    }

    /// Releases a permit under which nothing was loaded. It does nothing if the reader has no
    /// permit.
    pub fn release_permit(&self) {
        let mut ledger = LEDGER.lock();
        if ledger.has_permit(self.account_id) {
            ledger.finish_read(self.account_id, 0);
        }
    }

    /// Records that the client has read a piece of the response.
    pub fn record_progress(&self) {
        LEDGER.lock().record_progress(self.account_id);
    }

    /// Lets a waiting reader call `evict` if this reader's client is too slow. It must free the
    /// memory.
    pub fn allow_eviction(&self, evict: impl FnOnce() + Send + 'static) {
        let user = self.user.clone();
        let evict = Box::new(move || {
            log::warn(
                "HTTP response ended because its client is slow and other requests wait for its memory",
                &[("user", &user)],
            );
            evict();
        });
        LEDGER.lock().allow_eviction(self.account_id, evict);
    }
}

/// Runs blocking work like [`tokio::task::spawn_blocking`]. If the reader has a permit, the work
/// runs on the dedicated reader threads.
pub fn spawn_blocking<T: Send + 'static>(
    reader: Option<Arc<Reader>>,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let current = Handle::current();
    let reader = reader.filter(|reader| LEDGER.lock().has_permit(reader.account_id));
    let threads = if reader.is_some()
        && let Some(runtime) = READER_RUNTIME.as_ref()
    {
        runtime.handle().clone()
    } else {
        current.clone()
    };
    threads.spawn_blocking(move || {
        // The permit lasts as long as the work, even if the request is cancelled.
        let _reader = reader;
        // The work uses the caller's runtime, because the reader runtime has no timers or I/O.
        let _entered = current.enter();
        work()
    })
}

impl Drop for ChunkCharge {
    fn drop(&mut self) {
        LEDGER
            .lock()
            .remove_chunk(self.reader.account_id, self.bytes);
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        LEDGER.lock().close(self.account_id);
    }
}
