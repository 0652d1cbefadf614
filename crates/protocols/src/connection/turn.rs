//! A publisher's wait for its next turn at the journal.
//!
//! Only reading waits: output, timers and notifications are served meanwhile. The wait is far
//! shorter than any heartbeat timeout, so those keep running.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use menzil_node::driver::Node;
use menzil_node::driver::link::ConnectionHandle;

/// The wait is boxed, so that an idle task has no room for its state.
#[derive(Default)]
pub(super) struct TurnWait(Option<Pin<Box<dyn Future<Output = ()> + Send>>>);

impl TurnWait {
    /// Returns whether the connection must not be read until [`TurnWait::poll`] is ready.
    #[inline]
    pub(super) fn start_if_needed(
        &mut self,
        node: &Arc<Node>,
        link: &Arc<ConnectionHandle>,
    ) -> bool {
        if self.0.is_none() && link.flow.turn.must_wait() {
            self.start(Arc::clone(node), Arc::clone(link));
        }
        self.0.is_some()
    }

    fn start(&mut self, node: Arc<Node>, link: Arc<ConnectionHandle>) {
        self.0 = Some(Box::pin(async move {
            if let Some(shard) = link.shard() {
                node.log.wait_for_turn(&shard.marks, &link.flow.turn).await;
            }
        }));
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(wait) = &mut self.0 {
            ready!(wait.as_mut().poll(cx));
        }
        self.0 = None;
        Poll::Ready(())
    }
}
