//! The memory budget of the requests that read messages for an operator.
//!
//! Each request has a [`Reader`]. A *turn* is its permission to load messages once. It ends the
//! turn by stating how many bytes it *keeps* in memory. It keeps nothing while it waits for a turn,
//! so readers cannot block each other for ever. A *share* is the memory allowed to one user. The
//! response to a slow client can be *evicted*: it is ended to free its memory.
//!
//! Invariant: all readers together keep at most two shares, plus what two turns have loaded. What
//! one user keeps never makes another user wait. A response that has the only copy of its messages
//! cannot be evicted, so such responses have a separate limit of the same size.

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

/// How often a waiting reader looks for a response that is overdue.
const EVICTION_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The ledger grants at most this many turns at a time.
const TURNS_MAX: usize = 2;

/// The accounts of all readers. It is global, because nodes in one process share its memory.
static LEDGER: Mutex<Ledger> = Mutex::new(Ledger::new());

/// One thread for each turn. glibc keeps freed memory in the arena of the thread that allocated it,
/// so reading on any thread would multiply the budget by the number of arenas.
static THREADS: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    Builder::new_current_thread()
        .max_blocking_threads(TURNS_MAX)
        .thread_name("reader")
        .build()
        .ok()
});

/// One request's part of the budget. Dropping it returns its turn and its bytes.
pub struct Reader {
    node: Arc<Node>,
    user: Name,
    /// The key of this reader's account in the ledger.
    number: u64,
    created_at: Instant,
    granted: Arc<Notify>,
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
        let granted = Arc::new(Notify::new());
        let user = User {
            name: identity.name.clone(),
            is_data_dir_owner: identity.is_data_dir_owner,
        };
        Self {
            node: Arc::clone(node),
            user: identity.name.clone(),
            number: LEDGER.lock().open(user, Arc::clone(&granted)),
            created_at: Instant::now(),
            granted,
        }
    }

    pub fn age(&self) -> Duration {
        self.created_at.elapsed()
    }

    /// Waits for a turn, unless the reader already has one. The caller must first drop the messages
    /// of its previous turn.
    pub async fn acquire_permit(&self) -> Result<(), ShutdownError> {
        let watermark = self.node.alarms.usage().memory_limit;
        let share = (watermark / SHARES_PER_WATERMARK).clamp(SHARE_BYTES_MIN, SHARE_BYTES_MAX);
        LEDGER.lock().enqueue(self.number, share);
        while !*self.node.stopping.borrow() {
            let verdict = LEDGER.lock().decide(self.number, Instant::now());
            match verdict {
                ReadDecision::Read => return Ok(()),
                ReadDecision::Evict(evict) => evict(),
                ReadDecision::Wait => {
                    let _ = timeout(EVICTION_CHECK_INTERVAL, self.granted.notified()).await;
                }
            }
        }
        Err(ShutdownError)
    }

    /// Ends the reader's turn, if it has one, and records that it keeps `bytes` in memory.
    pub fn finish_read(&self, bytes: u64) {
        LEDGER.lock().finish_read(self.number, bytes);
    }

    /// Charges a chunk that was produced outside a turn.
    pub fn charge_chunk(self: Arc<Self>, bytes: u64) -> ChunkCharge {
        LEDGER.lock().add_chunk(self.number, bytes);
        ChunkCharge {
            reader: self,
            bytes,
        }
    }

    /// Moves the reader to the limit for responses that have the only copy of their messages.
    /// Returns false if that limit is reached.
    pub fn admit_as_sole_copy(&self) -> bool {
        LEDGER.lock().admit_as_sole_copy(self.number)
    }

    /// Ends a turn in which nothing was loaded. Without a turn it does nothing.
    pub fn release_permit(&self) {
        let mut ledger = LEDGER.lock();
        if ledger.has_permit(self.number) {
            ledger.finish_read(self.number, 0);
        }
    }

    /// Records that the client has read a piece of the response.
    pub fn record_progress(&self) {
        LEDGER.lock().record_progress(self.number);
    }

    /// Lets a waiting reader call `evict` if this reader's client is too slow. It must free the memory.
    pub fn allow_eviction(&self, evict: impl FnOnce() + Send + 'static) {
        let user = self.user.clone();
        let evict = Box::new(move || {
            log::warn(
                "HTTP response ended because its client is slow and other requests wait for its memory",
                &[("user", &user)],
            );
            evict();
        });
        LEDGER.lock().allow_eviction(self.number, evict);
    }
}

/// Runs blocking work like [`tokio::task::spawn_blocking`]. If the reader has a turn, the work runs
/// on the dedicated reader threads.
pub fn spawn_blocking<T: Send + 'static>(
    reader: Option<Arc<Reader>>,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let current = Handle::current();
    let reader = reader.filter(|reader| LEDGER.lock().has_permit(reader.number));
    let threads = if reader.is_some()
        && let Some(runtime) = THREADS.as_ref()
    {
        runtime.handle().clone()
    } else {
        current.clone()
    };
    threads.spawn_blocking(move || {
        // The turn lasts as long as the work, even if the request is cancelled.
        let _reader = reader;
        // The work uses the caller's runtime, because the reader runtime has no timers or I/O.
        let _entered = current.enter();
        work()
    })
}

impl Drop for ChunkCharge {
    fn drop(&mut self) {
        LEDGER.lock().remove_chunk(self.reader.number, self.bytes);
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        LEDGER.lock().close(self.number);
    }
}
