//! Per-user limits on concurrent requests, so that no user can take all threads or memory.
//!
//! A request counts until its response has been read. While a request waits for the limit, it
//! closes connections of the same user whose clients have stopped reading.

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
use crate::http::request::body_memory::OF_A_USER_BYTES_MAX;

/// Whose requests count together.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    User(Name),
    /// Of the data folder, whatever users are called.
    Owner,
    /// All who come to the port of metrics.
    Scrapers,
}

/// Of one party, for as long as it has a request under way.
pub(crate) struct Quota {
    reads: Arc<Line>,
    /// Apart, for these wait for the disk, and one wants to look why.
    changes: Arc<Line>,
    pub(crate) read_requests: Arc<Semaphore>,
    pub(crate) body_bytes: Arc<Semaphore>,
    pub(crate) streams: Arc<Semaphore>,
    pub(crate) queries: Arc<Semaphore>,
    pub(crate) exports: Arc<Semaphore>,
}

impl Quota {
    pub(crate) fn of(node: &Node, party: Party) -> Arc<Self> {
        static ALL: Mutex<BTreeMap<Party, Arc<Quota>>> = Mutex::new(BTreeMap::new());
        let permits = |count| Arc::new(Semaphore::new(count));
        let stall_max = if party == Party::Scrapers {
            SCRAPER_STALL_MAX
        } else {
            Duration::from_secs(node.settings.handshake_timeout_seconds) / 3
        };
        let mut all = ALL.lock();
        all.retain(|_, quota| Arc::strong_count(quota) > 1);
        Arc::clone(all.entry(party).or_insert_with(|| {
            Arc::new(Self {
                reads: Line::new(stall_max),
                changes: Line::new(stall_max),
                read_requests: permits(1),
                streams: permits(STREAMS_MAX),
                queries: permits(QUERIES_MAX),
                exports: permits(EXPORTS_MAX),
                body_bytes: permits(OF_A_USER_BYTES_MAX),
            })
        }))
    }
}

/// Places for requests of one kind.
struct Line {
    places: Arc<Semaphore>,
    /// Long answers that are being sent.
    readers: Mutex<Vec<Weak<Reader>>>,
    /// How long a client may read nothing while another request waits for its place.
    stall_max: Duration,
}

/// The client of a long answer.
struct Reader {
    slot: Arc<Slot>,
    last_read: Mutex<Instant>,
}

impl Line {
    fn new(stall_max: Duration) -> Arc<Self> {
        Arc::new(Self {
            places: Arc::new(Semaphore::new(REQUESTS_MAX)),
            readers: Mutex::default(),
            stall_max,
        })
    }

    async fn enter(&self) -> Option<OwnedSemaphorePermit> {
        let mut permit = pin!(Arc::clone(&self.places).acquire_owned());
        loop {
            if let Ok(permit) = timeout(LOOK_EVERY, permit.as_mut()).await {
                return permit.ok();
            }
            self.evict_stalled();
        }
    }

    /// Closes one connection whose client has stopped reading, if there is one.
    fn evict_stalled(&self) {
        let mut readers = self.readers.lock();
        let stalled = readers.iter().enumerate().find_map(|(at, reader)| {
            let reader = reader.upgrade()?;
            let has_stalled = reader.last_read.lock().elapsed() >= self.stall_max;
            has_stalled.then_some((at, reader))
        });
        if let Some((at, reader)) = stalled {
            readers.remove(at);
            reader.slot.evict();
        }
    }

    fn watch(&self, reader: &Arc<Reader>) {
        let mut readers = self.readers.lock();
        readers.retain(|other| other.strong_count() > 0);
        readers.push(Arc::downgrade(reader));
    }
}

/// A request's place among those of its party. Empty until it is known who asks.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) slot: Arc<Slot>,
    held: Arc<OnceLock<Held>>,
}

struct Held {
    line: Arc<Line>,
    _permit: OwnedSemaphorePermit,
    _quota: Arc<Quota>,
}

impl Place {
    /// Of a request on the connection that has this slot.
    pub(crate) fn new(slot: &Arc<Slot>) -> Self {
        Self {
            slot: Arc::clone(slot),
            held: Arc::default(),
        }
    }

    /// Waits until one is free.
    pub(crate) async fn take(&self, quota: &Arc<Quota>, method: &Method) {
        let line = if method.is_safe() {
            &quota.reads
        } else {
            &quota.changes
        };
        if let Some(permit) = line.enter().await {
            self.held.get_or_init(|| Held {
                line: Arc::clone(line),
                _permit: permit,
                _quota: Arc::clone(quota),
            });
        }
    }

    /// An answer that is long, and whole in memory, keeps the place until its client has read it.
    pub(crate) fn keep_for(self, answer: Body) -> Body {
        if answer.size_hint().lower() <= PIECE_BYTES as u64 {
            return answer;
        }
        let reader = Arc::new(Reader {
            slot: Arc::clone(&self.slot),
            last_read: Mutex::new(Instant::now()),
        });
        if let Some(held) = self.held.get() {
            held.line.watch(&reader);
        }
        Body::new(Unread {
            answer,
            rest: Bytes::new(),
            reader,
            _place: self,
        })
    }
}

/// Hands an answer over in pieces: hyper would copy all at once, and drop it.
struct Unread {
    answer: Body,
    rest: Bytes,
    reader: Arc<Reader>,
    _place: Place,
}

impl HttpBody for Unread {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        *self.reader.last_read.lock() = Instant::now();
        if self.rest.is_empty() {
            match ready!(Pin::new(&mut self.answer).poll_frame(cx)) {
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        let count = self.rest.len().min(PIECE_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(count)))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.answer.size_hint().lower() + self.rest.len() as u64)
    }
}

const REQUESTS_MAX: usize = 16;
const STREAMS_MAX: usize = 64;
const QUERIES_MAX: usize = 4;
const EXPORTS_MAX: usize = 2;
const SCRAPER_STALL_MAX: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(100);
const PIECE_BYTES: usize = 64 << 10;
