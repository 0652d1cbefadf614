//! Lets a queue move the dead letters that it has accepted before it is deleted.
//!
//! A consumer can reject a message and then disconnect or delete the queue, before that message has been read
//! from disk. The queue then remains for as long as its [`EndingKind`] says. Nothing is routed to it meanwhile,
//! because that would be confirmed and then deleted.

use menzil_model::{Name, QueueId};

use crate::api::{ChannelKey, Context, Warning};
use crate::delivery::ChannelBlockReason;
use crate::queue::{Queue, QueueFlag};
use crate::shard::replication::resume::PENDING_OWNER;
use crate::shard::{DiscardReason, Shard};

/// A deletion that waits for dead letters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ending {
    kind: EndingKind,
    /// The insertion number of the first dead letter that does not delay the deletion.
    end_number: u64,
    began_at: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndingKind {
    /// The queue remains until all dead letters have left, including the messages whose TTL ended first. A client
    /// can keep it meanwhile.
    AutoDelete,
    /// The same after `x-expires`.
    Expired,
    /// Nobody can use the queue's name, so each dead letter is tried once, and passes any block.
    Exclusive,
    /// A client waits for the reply to `queue.delete`, so each dead letter is tried once.
    Requested,
}

impl EndingKind {
    fn can_be_cancelled(self) -> bool {
        matches!(self, Self::AutoDelete | Self::Expired)
    }
}

impl Ending {
    fn new(kind: EndingKind, now: u64) -> Self {
        Self {
            kind,
            end_number: u64::MAX,
            began_at: now,
        }
    }

    fn has_untried_letters(self, queue: &Queue) -> bool {
        let pending_letters = queue.pending_dead_letters.as_deref();
        // The deliveries of a closed connection can still reach their delivery limit.
        queue.deferred_requeue_count() > 0
            || pending_letters.is_some_and(|letters| letters.can_try_any_before(self.end_number))
    }
}

impl Shard {
    /// Whether any queue is still trying its dead letters before its deletion. A handoff does not carry that state.
    #[doc(hidden)]
    pub fn has_deferred_deletions(&self) -> bool {
        let ending_queues = &self.dead_letter_state.ending_queues;
        ending_queues.iter().any(|(id, ending)| {
            let queue = self.queues.by_id.get(id);
            // An expiry begins again by itself.
            ending.kind != EndingKind::Expired
                && queue.is_some_and(|queue| ending.has_untried_letters(queue))
        })
    }

    /// Called when a queue deletes itself. Returns true if [`Self::finish_deferred_deletion`] will do that.
    pub(crate) fn try_defer_deletion(&mut self, now: u64, id: QueueId) -> bool {
        if self.ending_kind(id) == Some(EndingKind::Requested) {
            return true;
        }
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return false;
        };
        if !queue.consumers.has_no_consumers() || queue.role.shared_subscription_filter().is_some()
        {
            return false;
        }
        if queue.definition.auto_delete && !queue.definition.exclusive {
            let must_wait = queue.owes_dead_letters(now);
            if must_wait && !queue.is_ending {
                self.begin_ending(id, Ending::new(EndingKind::AutoDelete, now));
            }
            return must_wait;
        }
        let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut() else {
            return false;
        };
        pending_letters.retry_all(self.topology.generation());
        if queue.definition.exclusive {
            queue.owner.get_or_insert(PENDING_OWNER);
        }
        self.begin_ending(id, Ending::new(EndingKind::Exclusive, now));
        true
    }

    /// Called when `x-expires` has passed. Returns true if [`Self::finish_deferred_deletion`] will delete the queue.
    pub(crate) fn try_defer_expiry(&mut self, now: u64, id: QueueId) -> bool {
        let must_wait = self.queues.by_id.get(&id).is_some_and(|queue| {
            let lease_end = queue.lease_end();
            lease_end.is_some_and(|end| queue.owes_dead_letters(end))
        });
        if must_wait {
            self.begin_ending(id, Ending::new(EndingKind::Expired, now));
        }
        must_wait
    }

    /// Called for `queue.delete`. Returns true if the reply follows later, because the client may
    /// just have rejected messages. Dead letters that already wait for a target do not delay it.
    pub(crate) fn try_defer_requested_deletion(
        &mut self,
        now: u64,
        key: ChannelKey,
        id: QueueId,
        nowait: bool,
    ) -> bool {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return false;
        };
        let Some(pending_letters) = queue.pending_dead_letters.as_deref() else {
            return false;
        };
        // An operator's request expects its reply at once.
        if !pending_letters.are_all_untried() || key.connection.is_in_process() {
            return false;
        }
        let ending = Ending {
            kind: EndingKind::Requested,
            began_at: now,
            end_number: pending_letters.end_number(),
        };
        let reason = ChannelBlockReason::Deletion {
            queue: id,
            message_count: u32::try_from(queue.message_count()).unwrap_or(u32::MAX),
            nowait,
        };
        self.clients.block_channel(key, reason);
        self.begin_ending(id, ending);
        true
    }

    fn begin_ending(&mut self, id: QueueId, ending: Ending) {
        self.dead_letter_state.ending_queues.insert(id, ending);
        self.set_ending(id, true);
        self.queues.schedule_queue(id);
    }

    fn set_ending(&mut self, id: QueueId, is_ending: bool) {
        self.topology.set_queue_closed(id, is_ending);
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            queue.is_ending = is_ending;
        }
    }

    pub(crate) fn is_ending(&self, id: QueueId) -> bool {
        self.ending_kind(id).is_some()
    }

    fn ending_kind(&self, id: QueueId) -> Option<EndingKind> {
        let ending = self.dead_letter_state.ending_queues.get(&id)?;
        Some(ending.kind)
    }

    /// Returns the named queue if it is ending and no client can keep it.
    pub(crate) fn queue_being_deleted(&self, name: &Name) -> Option<QueueId> {
        let id = self.topology.queue(name.as_bytes())?;
        let kind = self.ending_kind(id)?;
        (!kind.can_be_cancelled()).then_some(id)
    }

    /// Makes a declaration wait if its name still belongs to a queue that is being deleted.
    pub(crate) fn block_until_deleted(&mut self, key: ChannelKey, name: &Name) {
        let channel = self.clients.channels.get(&key);
        if channel.is_some_and(|channel| channel.blocked_requests.is_none())
            && let Some(id) = self.queue_being_deleted(name)
        {
            self.clients
                .block_channel(key, ChannelBlockReason::Declaration(id));
        }
    }

    /// Whether the queue's dead letters must not wait for a block, because they would be deleted meanwhile.
    pub(super) fn passes_blocks_before_deletion(&self, id: QueueId) -> bool {
        self.ending_kind(id) == Some(EndingKind::Exclusive)
    }

    /// Deletes the queue if its deletion was deferred and need not wait any longer.
    #[inline]
    pub(crate) fn finish_deferred_deletion(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(&ending) = self.dead_letter_state.ending_queues.get(&id) else {
            return;
        };
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        let (is_kept, must_wait) = match ending.kind {
            EndingKind::AutoDelete => (
                queue.is_paused() || !queue.consumers.has_no_consumers(),
                queue.owes_dead_letters(ending.began_at),
            ),
            EndingKind::Expired => match queue.lease_end() {
                Some(end) => (end > cx.now, queue.owes_dead_letters(end)),
                None => (true, false),
            },
            EndingKind::Exclusive | EndingKind::Requested => {
                (false, ending.has_untried_letters(queue))
            }
        };
        if is_kept {
            self.cancel_deferred_deletion(cx, id);
        } else if !must_wait {
            self.delete_queue_now(cx, id);
        } else if ending.kind.can_be_cancelled() {
            self.store_ending(cx, id);
        }
    }

    /// Stores that a queue is ending once a dead letter has been refused. By then, its dead letters are stored too,
    /// and the wait can be long.
    fn store_ending(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        let pending_letters = queue.pending_dead_letters.as_deref();
        if !queue.is_ending_stored
            && queue.is_durable()
            && pending_letters.is_some_and(|letters| !letters.are_all_untried())
            && !self.is_below_feature_level_3()
            && cx.log.may_grow(0)
        {
            let durable = true;
            self.journal_and_apply(cx, QueueFlag::Ending.to_fact(id, true), durable);
        }
    }

    pub(crate) fn apply_ending_change(&mut self, id: QueueId, is_ending: bool) {
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            queue.is_ending_stored = is_ending;
        }
        self.set_ending(id, is_ending);
    }

    /// Continues a stored deletion after a restart or a change of leader.
    pub(crate) fn resume_deferred_deletion(&mut self, now: u64, id: QueueId) {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        let kind = if queue.definition.auto_delete {
            EndingKind::AutoDelete
        } else {
            EndingKind::Expired
        };
        self.begin_ending(id, Ending::new(kind, now));
    }

    /// Keeps a queue that would have deleted itself, because it was declared again, consumed from or paused.
    pub(crate) fn cancel_deferred_deletion(&mut self, cx: &mut Context<'_>, id: QueueId) {
        if !self
            .ending_kind(id)
            .is_some_and(EndingKind::can_be_cancelled)
        {
            return;
        }
        self.dead_letter_state.ending_queues.remove(&id);
        if self
            .queues
            .by_id
            .get(&id)
            .is_some_and(|queue| queue.is_ending_stored)
        {
            let durable = true;
            self.journal_and_apply(cx, QueueFlag::Ending.to_fact(id, false), durable);
        } else {
            self.set_ending(id, false);
        }
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            queue.unused_since = cx.now;
        }
        self.queues.reset_queue_timer(id);
    }

    /// Reports the dead letters that are about to be deleted with their queue.
    pub(crate) fn discard_dead_letters(&mut self, id: QueueId) {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        if self.queues.is_replicated
            && queue.has_dead_letter_exchange()
            && queue.index.begins_with_recovered_delivery()
        {
            self.monitoring
                .warnings_mut()
                .add(Warning::DeletedWithEarlierDeliveries {
                    queue: queue.definition.name.clone(),
                    count: queue.index.len(),
                });
        }
        let count = queue.pending_dead_letter_count();
        if count > 0 {
            self.queues.counters.dead_letters_dropped += count;
            self.monitoring.record_discard(
                &self.queues,
                id,
                DiscardReason::DeadLetterDeleted,
                count,
            );
        }
    }

    /// Answers the clients that wait for a deletion that has now happened.
    pub(crate) fn end_deferred_deletion(&mut self, cx: &mut Context<'_>, id: QueueId) {
        if self.dead_letter_state.ending_queues.remove(&id).is_some() {
            self.resume_blocked_channels_if(cx, |_, reason| match reason {
                ChannelBlockReason::Deletion { queue, .. }
                | ChannelBlockReason::Declaration(queue) => *queue == id,
                ChannelBlockReason::Get { .. } | ChannelBlockReason::Replay(_) => false,
            });
        }
    }
}
