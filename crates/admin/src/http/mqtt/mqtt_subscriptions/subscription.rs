//! The open subscriptions, each with a task that reads its session.
//!
//! Invariant: a session ends when its subscription leaves the table, and a subscription leaves the
//! table when its session ends or nobody has asked for its messages for [`IDLE_MAX`].

use std::collections::BTreeMap;
use std::time::Duration;

use menzil_core::{SessionOutput, TopicRights};
use menzil_node::client::Session;
use menzil_node::driver::shard_driver::ShardDriver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::buffer::{Buffer, MqttMessage};
use crate::http::prelude::*;
use crate::http::request::change::{Change, missing};
use crate::http::transport::quota::Quota;

/// By client identifier.
static ALL: Mutex<BTreeMap<String, Arc<Subscription>>> = Mutex::new(BTreeMap::new());

type Rights = Option<Arc<TopicRights>>;

pub(super) struct Subscription {
    /// Identifies the user, who has one quota for as long as anything refers to it.
    owner: Arc<Quota>,
    shard: Arc<ShardDriver>,
    pub(super) filters: Vec<String>,
    pub(super) buffer: Arc<Mutex<Buffer>>,
    /// Each value keeps the task running, and dropping the sender ends it.
    pub(super) rights: watch::Sender<Rights>,
}

impl Subscription {
    /// Starts to collect the messages of a session that has subscribed. 503 at a limit.
    pub(super) fn start(
        change: &Change,
        (id, session): (String, Session),
        filters: Vec<String>,
        truncate: u64,
    ) -> Result<(), ApiError> {
        let (mut all, owner) = (ALL.lock(), Arc::clone(&change.caller.quota));
        let own = all.values().filter(|one| Arc::ptr_eq(&one.owner, &owner));
        if own.count() >= OF_A_USER_MAX || all.len() >= OF_A_NODE_MAX {
            return Err(ApiError::unavailable(format_args!(
                "a user may have {OF_A_USER_MAX} subscriptions over HTTP, and a node \
                 {OF_A_NODE_MAX}: delete one, or close some console tabs"
            )));
        }
        let ((rights, renewals), buffer) = (watch::channel(None), Arc::default());
        let subscription = Self {
            owner,
            shard: Arc::clone(&change.shard),
            filters,
            buffer: Arc::clone(&buffer),
            rights,
        };
        all.insert(id.clone(), Arc::new(subscription));
        tokio::spawn(async move {
            collect(session, renewals, &buffer, truncate).await;
            Self::end(&id);
        });
        Ok(())
    }

    /// 404 unless it is the caller's, in the request's virtual host.
    pub(super) fn find(change: &Change, id: &str) -> Result<Arc<Self>, ApiError> {
        let found = ALL.lock().get(id).cloned().filter(|one| {
            Arc::ptr_eq(&one.owner, &change.caller.quota) && Arc::ptr_eq(&one.shard, &change.shard)
        });
        found.ok_or_else(|| {
            missing(
                "the subscription has ended, because it was idle, its session was deleted or the \
                 virtual host's leader changed: subscribe again",
            )
        })
    }

    pub(super) fn end(id: &str) {
        let removed = ALL.lock().remove(id);
        drop(removed);
    }
}

async fn collect(
    mut session: Session,
    mut renewals: watch::Receiver<Rights>,
    buffer: &Mutex<Buffer>,
    truncate: u64,
) {
    let mut idle = std::pin::pin!(sleep(IDLE_MAX));
    loop {
        tokio::select! {
            biased;
            renewed = renewals.changed() => {
                if renewed.is_err() {
                    return;
                }
                let rights = renewals.borrow_and_update().clone();
                session.set_rights(rights);
                idle.as_mut().reset(Instant::now() + IDLE_MAX);
            }
            () = &mut idle => return,
            output = session.next() => {
                // The only other output of a QoS 0 subscriber is the end of its session.
                let Ok(SessionOutput::Copy(copy)) = output else {
                    return;
                };
                let message = MqttMessage::of(&copy, truncate);
                buffer.lock().push(message);
            }
        }
    }
}

const IDLE_MAX: Duration = Duration::from_secs(15);
const OF_A_USER_MAX: usize = 8;
const OF_A_NODE_MAX: usize = 32;
