//! Keeps a leader that was replaced, and does not know it yet, from giving one sequence of messages
//! to two consumers.
//!
//! A client that resumes on the new leader looks like a lost connection to the old one, which may
//! still reach other consumers. The old leader can commit nothing, so it is *fenced* by making its
//! deliveries wait for a new fact.
//!
//! Invariant: after a resumable client has lost a consumer or a channel, the affected queues with a
//! single active consumer or message groups deliver nothing until that batch of commands is
//! committed.

use menzil_model::{ConnectionId, QueueId};

use super::change::ResumeChange;
use crate::api::resume::Progress;
use crate::api::{ChannelKey, Log};
use crate::shard::Shard;

impl Shard {
    /// Makes the next deliveries of an ordered queue wait for a commit, if the connection that is
    /// leaving it could continue on another leader.
    pub(crate) fn fence_queue(&mut self, log: &mut dyn Log, connection: ConnectionId, id: QueueId) {
        if let Some(client) = self.resumable_client_id(connection)
            && let Some(queue) = self.queues.by_id.get_mut(&id)
            && queue.consumers.is_ordered()
        {
            // This fact changes nothing. It is committed together with the rest of its batch, which
            // removes the client's record if the connection is closing.
            let change = ResumeChange::Progress(client, Progress::default());
            let index = self.resumption.record_change(log, change);
            // If the table is stopped, the fact that stopped it has removed the record.
            let index = index.max(self.resumption.report_after_index);
            queue.commit_wait.wait_for_enqueue_commit(index);
        }
    }

    /// Fences the queues from which a closing channel holds deliveries that have no consumer, or
    /// that came from an earlier leader.
    pub(crate) fn fence_held_queues(&mut self, log: &mut dyn Log, key: ChannelKey) {
        if self.tracked_client(key.connection).is_some()
            && let Some(channel) = self.clients.channels.get(&key)
        {
            let mut ids = self.queues_held_without_consumer(channel);
            ids.extend(self.resumption.ordered_queues.held_by(key));
            for id in ids {
                self.fence_queue(log, key.connection, id);
            }
        }
    }
}
