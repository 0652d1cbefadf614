//! A publisher's wait for its next quota. The commit log shares the journal's capacity by giving
//! each publisher a quota. A publisher that has used up its quota is not read until it gets more.
//!
//! Only reading waits: output, timers and notifications are served meanwhile. The wait is far
//! shorter than any heartbeat timeout, so those keep running.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;

/// The pending wait, if there is one. It is boxed, so that it does not enlarge an idle task.
#[derive(Default)]
pub(super) struct QuotaWait {
    pending: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl QuotaWait {
    /// Starts the wait if the publisher has used up its quota. Returns whether a wait is pending.
    /// If so, the connection must not be read until [`QuotaWait::poll`] is ready.
    #[inline]
    pub(super) fn start_if_needed(
        &mut self,
        node: &Arc<Node>,
        connection: &Arc<ConnectionHandle>,
    ) -> bool {
        if self.pending.is_none() && connection.flow.commit_quota.must_wait() {
            self.start(Arc::clone(node), Arc::clone(connection));
        }
        self.pending.is_some()
    }

    fn start(&mut self, node: Arc<Node>, connection: Arc<ConnectionHandle>) {
        self.pending = Some(Box::pin(async move {
            if let Some(shard) = connection.shard() {
                node.log
                    .wait_for_quota(&shard.commit_progress, &connection.flow.commit_quota)
                    .await;
            }
        }));
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(wait) = &mut self.pending {
            ready!(wait.as_mut().poll(cx));
        }
        self.pending = None;
        Poll::Ready(())
    }
}
