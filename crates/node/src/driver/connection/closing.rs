//! The methods of a [`ConnectionHandle`] for the orderly close of its connection (ADR 0043).
//!
//! A *handoff* is the connection state that a leader sends to its successor in a planned move.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::config::Protocol;
use menzil_base::trunk::Substream;
use tokio::sync::oneshot;

use super::{ConnectionHandle, Resumption};
use crate::driver::Node;

impl ConnectionHandle {
    /// Whether a handoff can take the connection to the next leader.
    pub(crate) fn can_move(&self) -> bool {
        self.protocol.is_mqtt() || self.client_protocol() == Protocol::Amqp
    }

    /// Whether the connection can continue on the next leader without a handoff.
    pub(crate) fn can_resume(&self) -> bool {
        self.resumption().is_some_and(Resumption::is_registered)
    }

    /// Asks the connection's task to close it, because it cannot continue on the next leader.
    pub fn close_for_transfer(&self) {
        self.notices
            .lock()
            .get_or_insert_default()
            .closes_for_transfer = true;
        self.wake.notify_one();
    }

    pub fn is_closing_for_transfer(&self) -> bool {
        let notices = self.notices.lock();
        notices
            .as_ref()
            .is_some_and(|notices| notices.closes_for_transfer)
    }

    /// Asks the connection's task to execute its arrived input, and then to drop the sender.
    pub(crate) fn announce_takeover(&self) -> oneshot::Receiver<()> {
        let (request, reply) = oneshot::channel();
        self.notices.lock().get_or_insert_default().takeover_request = Some(request);
        self.wake.notify_one();
        reply
    }

    pub fn take_takeover_request(&self) -> Option<oneshot::Sender<()>> {
        self.notices.lock().as_mut()?.takeover_request.take()
    }

    /// The bytes that have arrived and are not read yet. The kernel is asked, because the runtime
    /// learns of them later.
    pub fn unread_bytes(&self) -> u64 {
        if let Some(socket) = self.socket() {
            return rustix::io::ioctl_fionread(socket).unwrap_or(0);
        }
        // Count the input that the previous leader passed on without executing it.
        let moved_input_bytes = self.resumption().map_or(0, Resumption::moved_input_bytes);
        (moved_input_bytes + self.substream().map_or(0, Substream::buffered_bytes)) as u64
    }

    /// Releases the committed output, and returns whether that is all of it.
    pub(crate) fn is_output_committed(self: &Arc<Self>, node: &Node) -> bool {
        self.release_committed(node);
        self.outbound().awaited_index().is_none()
    }

    /// Completes when no output waits for a commit. Returns false if some can never be sent.
    pub async fn wait_for_output_commit(self: &Arc<Self>, node: &Node) -> bool {
        let Some(commit_progress) = self.shard().map(|shard| &shard.commit_progress) else {
            return true;
        };
        let has_ended = || {
            commit_progress
                .leadership()
                .is_some_and(|leadership| leadership.has_ended())
        };
        loop {
            // This is read before the commit index, so that a last commit is not missed.
            let is_final = has_ended() || self.has_write_failed.load(Ordering::Acquire);
            let committed = commit_progress.committed();
            self.release_committed(node);
            let awaited = self.outbound().awaited_index();
            let Some(index) = awaited.filter(|index| *index > committed) else {
                return true;
            };
            if is_final {
                return false;
            }
            node.log
                .wait_until(|| commit_progress.committed() >= index || has_ended())
                .await;
        }
    }
}
