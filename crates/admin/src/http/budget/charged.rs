//! A response body that counts towards the node's memory budget for responses until it is sent.
//!
//! A reader is one request's account in that budget. The budget evicts the response of a slow
//! client if other requests need the memory.
//!
//! hyper does not poll a body while its client reads nothing, so an eviction drops the content
//! through a shared handle. That also works for a forwarded request, whose client is connected to
//! another node.

use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use menzil_node::inspection::reader::Reader;
use parking_lot::Mutex;

use crate::http::response::answer::CHUNK_BYTES;
use crate::http::transport::slots::Slot;

/// A body that is charged to its reader. The content is `None` after an eviction.
pub(super) struct BudgetedBody(Arc<Mutex<Option<Content>>>);

struct Content {
    body: Body,
    /// What is left of the last frame.
    unsent: Bytes,
    /// Whether the task has yielded to the runtime since the last chunk.
    has_yielded: bool,
    reader: Arc<Reader>,
}

type FramePoll = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

impl BudgetedBody {
    pub(super) fn new(body: Body, reader: Arc<Reader>) -> Self {
        Self(Arc::new(Mutex::new(Some(Content {
            body,
            unsent: Bytes::new(),
            has_yielded: true,
            reader,
        }))))
    }

    /// Lets the budget discard this body to make room. An eviction also closes the client's
    /// connection, if it is on this node.
    pub(super) fn allow_eviction(&self, slot: Weak<Slot>) {
        let shared = Arc::downgrade(&self.0);
        let evict = move || {
            let content = shared.upgrade().and_then(|shared| shared.lock().take());
            if content.is_some()
                && let Some(slot) = slot.upgrade()
            {
                slot.evict();
            }
        };
        if let Some(content) = &*self.0.lock() {
            content.reader.allow_eviction(evict);
        }
    }
}

impl Content {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> FramePoll {
        // Yield between chunks, so that encoding for a fast client does not starve other
        // connections.
        if !self.has_yielded {
            self.has_yielded = true;
            // Unlike a plain wake, this lets the runtime poll its sockets first.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }
        self.reader.record_progress();
        if self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => self.unsent = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        self.has_yielded = false;
        let chunk = self.unsent.split_to(self.unsent.len().min(2 * CHUNK_BYTES));
        // The chunk is copied, because a slice in hyper's buffer would keep the whole frame in
        // memory.
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(&chunk)))))
    }
}

impl HttpBody for BudgetedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        match &mut *self.0.lock() {
            Some(content) => content.poll_chunk(cx),
            None => Poll::Ready(Some(Err(axum::Error::new("the client is too slow")))),
        }
    }

    fn size_hint(&self) -> SizeHint {
        let bytes = self.0.lock().as_ref().and_then(|content| {
            Some(content.body.size_hint().exact()? + content.unsent.len() as u64)
        });
        bytes.map_or_default(SizeHint::with_exact)
    }
}
