//! The node's table of MQTT subscriptions that HTTP clients poll.
//!
//! Each subscription has a viewer, which buffers copies of the matching messages of one virtual
//! host without being an MQTT session.
//!
//! Invariant: a subscription leaves the table when this node no longer leads its virtual host, or
//! when nobody has asked for its messages for [`IDLE_MAX`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use menzil_core::TopicRights;
use menzil_core::viewer::{ViewedMessage, ViewedMessages, ViewerOptions};
use menzil_node::driver::shard_driver::Viewer;
use parking_lot::Mutex;

use super::retained::RetainedCursor;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, not_found_with_reason};
use crate::http::transport::quota::Quota;

/// The open subscriptions, by identifier.
static SUBSCRIPTIONS: Mutex<BTreeMap<String, Arc<Subscription>>> = Mutex::new(BTreeMap::new());

pub(super) struct Subscription {
    /// The quota of the user who subscribed. All requests of a user share one quota, so comparing
    /// pointers tells whether a request is from the same user.
    owner_quota: Arc<Quota>,
    viewer: Viewer,
    pub(super) options: ViewerOptions,
    retained: Mutex<PrefetchedRetained>,
    polled_at: Mutex<Instant>,
}

/// The retained messages for the next poll. They are read one poll in advance, so that a newer
/// message on a topic is returned after the topic's retained message.
#[derive(Default)]
struct PrefetchedRetained {
    cursor: RetainedCursor,
    batch: Vec<ViewedMessage>,
}

impl Subscription {
    /// Starts to collect messages. Fails with 503 if there are too many subscriptions. Blocks the
    /// thread.
    pub(super) fn start(
        request: &VhostRequest,
        id: &str,
        options: ViewerOptions,
    ) -> Result<(), ApiError> {
        let subscription = Arc::new(Self {
            owner_quota: Arc::clone(&request.caller.quota),
            viewer: Viewer::open(
                &request.node,
                Arc::clone(&request.shard),
                request.caller.identity.clone(),
                options.clone(),
            ),
            options,
            retained: Mutex::default(),
            polled_at: Mutex::new(Instant::now()),
        });
        subscription.register(id)?;
        tokio::spawn(end_when_inactive(id.to_owned()));
        // Read the retained messages for the first poll. There is no previous batch to return.
        subscription
            .advance_retained(&request.node, &subscription.options)
            .inspect_err(|_| Self::end(id))?;
        Ok(())
    }

    /// Returns the subscription. Fails with 404 unless it belongs to the caller and to the
    /// request's virtual host.
    pub(super) fn find(request: &VhostRequest, id: &str) -> Result<Arc<Self>, ApiError> {
        let found = SUBSCRIPTIONS.lock().get(id).cloned();
        found
            .filter(|subscription| Arc::ptr_eq(&subscription.owner_quota, &request.caller.quota))
            .filter(|subscription| Arc::ptr_eq(subscription.viewer.shard(), &request.shard))
            .ok_or_else(ended_error)
    }

    /// Takes the messages that `rights`, the caller's current topic restrictions, allow. `None`
    /// means that there are no restrictions. Blocks the thread.
    pub(super) fn poll(
        &self,
        node: &Node,
        rights: Option<Arc<TopicRights>>,
    ) -> Result<ViewedMessages, ApiError> {
        *self.polled_at.lock() = Instant::now();
        let live = self
            .viewer
            .take_messages(node, rights.clone())
            .ok_or_else(ended_error)?;
        let options = ViewerOptions {
            rights,
            ..self.options.clone()
        };
        let mut messages = self.advance_retained(node, &options)?;
        messages.extend(live.messages);
        // The permissions may have been narrowed since the messages were buffered.
        messages.retain(|message| options.may_read(message.notes().topic));
        Ok(ViewedMessages {
            messages,
            dropped: live.dropped,
        })
    }

    pub(super) fn end(id: &str) {
        // Dropping a viewer locks its shard, which must not happen while the table is locked.
        let removed = SUBSCRIPTIONS.lock().remove(id);
        drop(removed);
    }

    fn register(self: &Arc<Self>, id: &str) -> Result<(), ApiError> {
        let mut subscriptions = SUBSCRIPTIONS.lock();
        let same_user = subscriptions
            .values()
            .filter(|subscription| Arc::ptr_eq(&subscription.owner_quota, &self.owner_quota));
        if same_user.count() >= PER_USER_MAX || subscriptions.len() >= PER_NODE_MAX {
            return Err(ApiError::unavailable(format_args!(
                "a user may have {PER_USER_MAX} subscriptions over HTTP, and a node \
                 {PER_NODE_MAX}: delete one, or close some console tabs"
            )));
        }
        subscriptions.insert(id.to_owned(), Arc::clone(self));
        Ok(())
    }

    /// Reads the next batch of retained messages, and returns the previous one.
    fn advance_retained(
        &self,
        node: &Node,
        options: &ViewerOptions,
    ) -> Result<Vec<ViewedMessage>, ApiError> {
        if !options.wants_retained {
            return Ok(Vec::new());
        }
        let mut retained = self.retained.lock();
        let next = retained
            .cursor
            .next_batch(node, self.viewer.shard(), options)?;
        Ok(std::mem::replace(&mut retained.batch, next))
    }

    fn is_active(&self) -> bool {
        self.polled_at.lock().elapsed() < IDLE_MAX && !self.viewer.shard().is_deleted()
    }
}

/// Waits until a subscription is idle or its virtual host is gone, and then ends it.
async fn end_when_inactive(id: String) {
    let is_active = || {
        SUBSCRIPTIONS
            .lock()
            .get(&id)
            .is_some_and(|subscription| subscription.is_active())
    };
    while is_active() {
        tokio::time::sleep(CHECK_PERIOD).await;
    }
    Subscription::end(&id);
}

fn ended_error() -> ApiError {
    not_found_with_reason(
        "the subscription has ended, because it was idle or the virtual host's leader changed: \
         subscribe again",
    )
}

const IDLE_MAX: Duration = Duration::from_secs(15);
const CHECK_PERIOD: Duration = Duration::from_millis(500);
const PER_USER_MAX: usize = 8;
const PER_NODE_MAX: usize = 32;
