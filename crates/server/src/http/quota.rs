//! What one user may have of the API at a time, so that none has all threads or all memory.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use axum::http::Method;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use menzil_model::Name;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::budget::OF_A_USER_BYTES_MAX;

/// Whose requests count together.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Party {
    User(Name),
    /// Of the data folder, whatever users are called.
    Owner,
    /// All who come to the port of metrics.
    Scrapers,
}

/// Of one party, for as long as it has a request under way.
pub(super) struct Quota {
    reads: Arc<Semaphore>,
    /// Apart, for these wait for the disk, and one wants to look why.
    changes: Arc<Semaphore>,
    pub(super) surveys: Arc<Semaphore>,
    pub(super) body_bytes: Arc<Semaphore>,
}

impl Quota {
    pub(super) fn of(party: Party) -> Arc<Self> {
        static ALL: Mutex<BTreeMap<Party, Arc<Quota>>> = Mutex::new(BTreeMap::new());
        let permits = |count| Arc::new(Semaphore::new(count));
        let mut all = ALL.lock();
        all.retain(|_, quota| Arc::strong_count(quota) > 1);
        Arc::clone(all.entry(party).or_insert_with(|| {
            Arc::new(Self {
                reads: permits(REQUESTS_MAX),
                changes: permits(REQUESTS_MAX),
                surveys: permits(1),
                body_bytes: permits(OF_A_USER_BYTES_MAX),
            })
        }))
    }
}

/// A request's place among those of its party. Empty until it is known who asks.
#[derive(Clone, Default)]
pub(super) struct Place(Arc<OnceLock<(OwnedSemaphorePermit, Arc<Quota>)>>);

impl Place {
    /// Waits until one is free.
    pub(super) async fn take(&self, quota: &Arc<Quota>, method: &Method) {
        let line = if method.is_safe() {
            &quota.reads
        } else {
            &quota.changes
        };
        if let Ok(permit) = Arc::clone(line).acquire_owned().await {
            self.0.get_or_init(|| (permit, Arc::clone(quota)));
        }
    }

    /// An answer that is long, and whole in memory, keeps the place until its client has read it.
    pub(super) fn keep_for(self, answer: Body) -> Body {
        if answer.size_hint().lower() <= PIECE_BYTES as u64 {
            return answer;
        }
        Body::new(Unread {
            answer,
            rest: Bytes::new(),
            _place: self,
        })
    }
}

/// Hands an answer over in pieces: hyper would copy all at once, and drop it.
struct Unread {
    answer: Body,
    rest: Bytes,
    _place: Place,
}

impl HttpBody for Unread {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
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
const PIECE_BYTES: usize = 64 << 10;
