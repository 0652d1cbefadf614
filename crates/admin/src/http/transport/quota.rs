//! Per-user limits on concurrent requests, so that no user can take all threads or memory.
//!
//! A request counts until its response has been read. While a request waits for a permit, it closes
//! connections of the same user whose clients have stopped reading.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::Method;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use menzil_model::Name;
use menzil_node::driver::Node;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::slots::Slot;
use crate::http::request::body_memory::USER_BYTES_MAX;

/// The clients whose requests share one quota.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QuotaKey {
    User(Name),
    /// The clients of the Unix socket in the data directory, who need no login. They share no quota
    /// with a named user.
    DataDirOwner,
    /// All clients of the metrics port.
    Scrapers,
}

/// The limits of one [`QuotaKey`]. A quota exists while a request refers to it.
pub(crate) struct Quota {
    /// Limits the requests with a safe method, such as `GET`.
    reads: Arc<RequestLimiter>,
    /// Changes are limited separately, so that reads still work while changes wait for the disk.
    changes: Arc<RequestLimiter>,
    /// Allows one request at a time to copy and sort the objects of virtual hosts.
    pub(crate) object_listings: Arc<Semaphore>,
    /// The memory for request bodies, with one permit for each byte.
    pub(crate) body_bytes: Arc<Semaphore>,
    /// Limits the open event streams of `/api/live`.
    pub(crate) streams: Arc<Semaphore>,
    /// Limits the running queries on collections, which store messages as JSON documents.
    pub(crate) queries: Arc<Semaphore>,
    /// Limits the running exports of documents.
    pub(crate) exports: Arc<Semaphore>,
}

impl Quota {
    /// Returns the quota for `key`, and creates it if necessary.
    pub(crate) fn get_or_create(node: &Node, key: QuotaKey) -> Arc<Self> {
        static QUOTAS: Mutex<BTreeMap<QuotaKey, Arc<Quota>>> = Mutex::new(BTreeMap::new());
        let permits = |count| Arc::new(Semaphore::new(count));
        let stall_timeout = if key == QuotaKey::Scrapers {
            SCRAPER_STALL_TIMEOUT
        } else {
            Duration::from_secs(node.settings.handshake_timeout_seconds) / STALL_TIMEOUT_DIVISOR
        };
        let mut quotas = QUOTAS.lock();
        // Remove the quotas that only this map still refers to.
        quotas.retain(|_, quota| Arc::strong_count(quota) > 1);
        Arc::clone(quotas.entry(key).or_insert_with(|| {
            Arc::new(Self {
                reads: RequestLimiter::new(stall_timeout),
                changes: RequestLimiter::new(stall_timeout),
                object_listings: permits(1),
                streams: permits(STREAMS_MAX),
                queries: permits(QUERIES_MAX),
                exports: permits(EXPORTS_MAX),
                body_bytes: permits(USER_BYTES_MAX),
            })
        }))
    }
}

/// Limits the number of concurrent requests of one kind.
struct RequestLimiter {
    permits: Arc<Semaphore>,
    /// The large responses that are being sent.
    downloads: Mutex<Vec<Weak<Download>>>,
    /// How long a client may read nothing while another request waits for a permit.
    stall_timeout: Duration,
}

/// The transfer of a large response to a client.
struct Download {
    /// The connection's slot in the connection limit of its listener. Evicting the slot closes the
    /// connection.
    slot: Arc<Slot>,
    last_read_at: Mutex<Instant>,
}

impl RequestLimiter {
    fn new(stall_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
            downloads: Mutex::default(),
            stall_timeout,
        })
    }

    /// Waits for a permit, and closes stalled connections meanwhile so that their permits are
    /// released. Returns `None` only if the semaphore is closed.
    async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        let mut permit = pin!(Arc::clone(&self.permits).acquire_owned());
        loop {
            if let Ok(permit) = timeout(STALL_CHECK_INTERVAL, permit.as_mut()).await {
                return permit.ok();
            }
            self.evict_stalled();
        }
    }

    /// Closes one connection whose client has stopped reading, if there is one.
    fn evict_stalled(&self) {
        let mut downloads = self.downloads.lock();
        let stalled = downloads.iter().enumerate().find_map(|(index, download)| {
            let download = download.upgrade()?;
            let has_stalled = download.last_read_at.lock().elapsed() >= self.stall_timeout;
            has_stalled.then_some((index, download))
        });
        if let Some((index, download)) = stalled {
            downloads.remove(index);
            download.slot.evict();
        }
    }

    /// Registers a download, so that its connection can be evicted if it stalls.
    fn register(&self, download: &Arc<Download>) {
        let mut downloads = self.downloads.lock();
        downloads.retain(|other| other.strong_count() > 0);
        downloads.push(Arc::downgrade(download));
    }
}

/// A request's share of its client's quota. It is acquired once the client is identified.
#[derive(Clone)]
pub(crate) struct RequestPermit {
    pub(crate) slot: Arc<Slot>,
    admission: Arc<OnceLock<Admission>>,
}

/// What an admitted request holds until it ends.
struct Admission {
    limiter: Arc<RequestLimiter>,
    _permit: OwnedSemaphorePermit,
    _quota: Arc<Quota>,
}

impl RequestPermit {
    /// Creates an unacquired permit for a request on the connection that has this slot.
    pub(crate) fn new(slot: &Arc<Slot>) -> Self {
        Self {
            slot: Arc::clone(slot),
            admission: Arc::default(),
        }
    }

    /// Waits until the quota admits the request.
    pub(crate) async fn acquire(&self, quota: &Arc<Quota>, method: &Method) {
        let limiter = if method.is_safe() {
            &quota.reads
        } else {
            &quota.changes
        };
        if let Some(permit) = limiter.acquire().await {
            self.admission.get_or_init(|| Admission {
                limiter: Arc::clone(limiter),
                _permit: permit,
                _quota: Arc::clone(quota),
            });
        }
    }

    /// Holds the permit until the client has read the body, if the body is large and in memory.
    pub(crate) fn hold_until_sent(self, body: Body) -> Body {
        if body.size_hint().lower() <= CHUNK_BYTES as u64 {
            return body;
        }
        let download = Arc::new(Download {
            slot: Arc::clone(&self.slot),
            last_read_at: Mutex::new(Instant::now()),
        });
        if let Some(admission) = self.admission.get() {
            admission.limiter.register(&download);
        }
        Body::new(ChunkedBody {
            body,
            unsent: Bytes::new(),
            download,
            _permit: self,
        })
    }
}

/// Passes a body to hyper in chunks. Otherwise hyper would copy all of it at once and drop the
/// permit.
struct ChunkedBody {
    body: Body,
    unsent: Bytes,
    download: Arc<Download>,
    _permit: RequestPermit,
}

impl HttpBody for ChunkedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        *self.download.last_read_at.lock() = Instant::now();
        if self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => self.unsent = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        let count = self.unsent.len().min(CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.unsent.split_to(count)))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.body.size_hint().lower() + self.unsent.len() as u64)
    }
}

const REQUESTS_MAX: usize = 16;
const STREAMS_MAX: usize = 64;
const QUERIES_MAX: usize = 4;
const EXPORTS_MAX: usize = 2;
/// A download counts as stalled after the handshake timeout divided by this number.
const STALL_TIMEOUT_DIVISOR: u32 = 3;
const SCRAPER_STALL_TIMEOUT: Duration = Duration::from_millis(500);
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 64 << 10;
