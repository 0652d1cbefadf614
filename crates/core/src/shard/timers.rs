//! Timer-driven work, such as message TTL and the expiry of unused queues.
//!
//! The same timer continues any work that an earlier call into the shard left unfinished. The
//! shard's clock never goes back, so it can be ahead of the wall clock.

use menzil_model::fact::RemovalReason;
use menzil_model::{Fact, QueueId};

use super::{Queues, Shard, ShardSettings};
use crate::api::{Context, Effects, Log};
use crate::delivery::sequences_to_ranges;
use crate::headers::DeadLetterReason;
use crate::queue::{PendingDeadLetters, Queue, QueueItem};

/// The maximum number of entries or consumers that expire in one call into the shard.
pub(crate) const EXPIRED_PER_CALL: usize = 1000;
/// The number of entries that the queues of one such call may together hold for dead-lettering.
const EXPIRED_TOGETHER_MAX: usize = 32 * EXPIRED_PER_CALL;
/// How long the batches stay smaller after many timers were due together.
const SMALL_BATCHES_MS: u64 = 30_000;

/// How many messages of one queue may expire together into a dead-letter exchange.
#[derive(Debug)]
pub(crate) struct ExpiryBatch {
    pub(crate) count_max: usize,
    applies_until: u64,
}

impl ExpiryBatch {
    pub(crate) fn new() -> Self {
        Self {
            count_max: PendingDeadLetters::UNTRIED_MAX,
            applies_until: 0,
        }
    }

    /// Call it before messages may expire in `queue_count` queues.
    pub(super) fn adjust(&mut self, now: u64, queue_count: usize) {
        let count_max = EXPIRED_TOGETHER_MAX / queue_count.clamp(1, EXPIRED_PER_CALL);
        if count_max <= self.count_max || now >= self.applies_until {
            self.count_max = count_max.min(PendingDeadLetters::UNTRIED_MAX);
            self.applies_until = now + SMALL_BATCHES_MS;
        }
    }
}

impl QueueItem {
    /// Whether the entry's TTL has passed. In the millisecond of expiry a first delivery is still
    /// allowed, so that a TTL of 0 reaches a waiting consumer, but a redelivery is not.
    #[inline]
    pub(crate) fn has_expired(&self, now: u64) -> bool {
        self.expires_at
            .is_some_and(|at| at < now || (at == now && self.redelivered))
    }
}

impl Shard {
    /// Returns when [`Shard::expire`] must next be called, in milliseconds since 1970.
    ///
    /// The result is 0 if unfinished work should continue at once, and `None` if nothing is
    /// scheduled.
    pub fn deadline(&self) -> Option<u64> {
        if self.has_unfinished_work() {
            return Some(0);
        }

        let consumer_deadline = self.clients.consumer_timers.first().map(|(at, _)| *at);
        let queue_deadline = self.queues.timers.first().map(|(at, _)| *at);
        let channel_deadline = self.clients.channel_timers.first().map(|(at, _)| *at);
        queue_deadline
            .into_iter()
            .chain(consumer_deadline)
            .chain(channel_deadline)
            .chain(self.resumption.ordered_queues.deadline)
            .chain(self.queues.content_memory.page_out_retry_at())
            .chain(self.topology.cleanup_deadline())
            .chain(self.sessions.retained_deadline())
            .min()
    }

    fn has_unfinished_work(&self) -> bool {
        self.queues.pending_releases.has_pending_releases()
            || self.dead_letter_state.has_pending_work()
            || !self.queues.grown_queues.is_empty()
            || !self.streams.pending_streams.is_empty()
            || self.replays.can_advance()
            || self.is_applying_policies()
            || self.has_unclaimed_queues()
            || self.lockout.has_timers_to_restart()
    }

    /// Whether any recovered message or deduplication key would live longer if the clock went back.
    pub fn depends_on_time(&self) -> bool {
        self.sessions.retained_deadline().is_some()
            || self
                .queues
                .by_id
                .iter_with_copies(|session| session.backlog().count > 0)
                .any(|queue| queue_depends_on_time(&queue))
    }

    /// Sets how far the shard's clock is ahead of the wall clock. This is separate from the other
    /// settings because it is known only after recovery.
    pub fn set_clock_lead(&mut self, lead_ms: u64) {
        self.settings.clock_lead_ms = lead_ms;
    }

    /// Sets whether output has waited unusually long for a commit. Meanwhile, [`Shard::expire`] allows no
    /// further deliveries from a queue with a rate.
    #[doc(hidden)]
    pub fn set_commits_stalled(&mut self, have_stalled: bool) {
        self.queues.have_commits_stalled = have_stalled;
    }

    /// Runs a bounded amount of the work that is due. [`Shard::deadline`] reports whether more
    /// remains.
    pub fn expire(&mut self, now: u64, log: &mut dyn Log, effects: &mut dyn Effects) {
        let mut cx = Context { now, log, effects };
        self.topology.run_cleanup_if_due(now);
        self.apply_policies(&mut cx);
        self.delete_unclaimed_queues(&mut cx);
        self.restart_session_timers(&mut cx);
        self.run_due_queue_timers(&mut cx);
        for stream in self.streams.take_streams_to_dispatch() {
            self.queues.schedule_queue(stream);
        }
        self.time_out_consumers(&mut cx);
        self.time_out_holders(&mut cx);
        self.time_out_unacked_basic_gets(&mut cx);
        self.expire_retained(&mut cx);
        self.resume_retained_searches(&mut cx);
        for queue in self.dead_letter_state.take_unfinished_queues() {
            self.resume_blocked_basic_gets(&mut cx, queue);
            self.queues.schedule_queue(queue);
        }

        self.queues.retry_paging_out(now);
        self.advance_replays(&mut cx);
        self.process_pending_work(&mut cx);
        self.finish(cx.log);
    }

    /// Handles a bounded number of queues whose deadline has passed.
    fn run_due_queue_timers(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        let due: Vec<QueueId> = self
            .queues
            .timers
            .iter()
            .take_while(|(at, _)| *at <= now)
            .take(EXPIRED_PER_CALL)
            .map(|(_, id)| *id)
            .collect();
        self.queues.expiry_batch.adjust(now, due.len());
        for id in due {
            // A queue has one timer for all its deadlines, so each kind of deadline is checked.
            self.queues.end_delivery_rate_wait(now, id);
            self.handle_session_timer(cx, id);
            self.enforce_stream_age_limit(cx, id);
            let has_expired_entries = self.expire_due_entries(cx, id);
            if has_expired_entries || self.queues.has_dead_letters_or_retries(id) {
                self.queues.schedule_queue(id);
            }

            if self.queues.is_queue_expired(id, now) {
                self.expire_queue(cx, id);
            } else {
                self.queues.reset_queue_timer(id);
            }
        }
    }

    /// Expires ready entries whose TTL has passed. Returns true if any entry expired, because the
    /// queue's new first entry may then be deliverable.
    pub(crate) fn expire_due_entries(&mut self, cx: &mut Context<'_>, id: QueueId) -> bool {
        // A store is an exchange's internal queue. Its delayed messages are routed when they are
        // due, and its retained messages also have a maximum age.
        let is_delay_queue = id.is_store()
            && self
                .queues
                .by_id
                .get(&id)
                .is_some_and(Queue::holds_delayed_messages);
        if is_delay_queue {
            self.route_due_messages(cx, id);
            return false;
        }
        let has_dropped_retained =
            id.is_store() && self.drop_expired_retained_messages(cx.log, id, cx.now);
        self.expire_ready_entries(cx, id) || has_dropped_retained
    }

    /// Drops or dead-letters a bounded number of expired entries. Returns whether there were any.
    fn expire_ready_entries(&mut self, cx: &mut Context<'_>, id: QueueId) -> bool {
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return false;
        };
        if queue.next_expiry().is_none_or(|at| at > cx.now) {
            return false;
        }

        let entries_max = if queue.has_dead_letter_exchange() {
            let count_max = usize::try_from(self.queues.expired_count_max).unwrap_or(usize::MAX);
            queue
                .remaining_dead_letter_slots()
                .min(count_max)
                .min(self.queues.expiry_batch.count_max)
        } else {
            EXPIRED_PER_CALL
        };
        if entries_max == 0 {
            return false;
        }

        let expired = queue.index.expired_entries(cx.now, entries_max);
        if expired.is_empty() {
            return false;
        }
        if queue.has_dead_letter_exchange() {
            self.queues
                .mark_ready_entries_as_dead(id, expired, DeadLetterReason::Expired);
            return true;
        }

        let durable = queue.definition.durable;
        let ranges = sequences_to_ranges(expired);
        self.journal_without_fsync(
            cx.log,
            Fact::Settled {
                queue: id,
                ranges,
                why: RemovalReason::Expired,
            },
            durable,
        );
        true
    }

    /// Like [`Shard::journal_and_apply`], but does not request a disk sync. Use it for facts that
    /// no reply waits for, such as the removal of entries.
    pub(crate) fn journal_without_fsync(&mut self, log: &mut dyn Log, fact: Fact, durable: bool) {
        if durable {
            self.queues.settle_batch.write_to_journal(log);
            log.append_lazy(&fact);
        }
        // Nothing waits for this fact, so it is applied without a journal index.
        self.apply(0, fact);
    }
}

impl ShardSettings {
    /// Converts the shard's time to the wall-clock time that clients see.
    pub(crate) fn to_wall_clock(&self, at: u64) -> u64 {
        at.saturating_sub(self.clock_lead_ms)
    }
}

impl Queues {
    fn end_delivery_rate_wait(&mut self, now: u64, id: QueueId) {
        if let Some(queue) = self.by_id.get_mut(&id)
            && queue.has_controls()
        {
            // Deliveries would collect behind the waiting output, and would then be sent together.
            if self.have_commits_stalled {
                queue.postpone_delivery(now);
            } else {
                queue.advance_delivery_schedule(now);
            }
            self.schedule_queue(id);
        }
    }

    fn has_dead_letters_or_retries(&self, id: QueueId) -> bool {
        let queue = self.by_id.get(&id);
        queue.is_some_and(|queue| {
            queue.pending_dead_letters.is_some() || queue.index.has_delayed_retries()
        })
    }

    /// Whether the queue has been unused for its `x-expires` period.
    pub(super) fn is_queue_expired(&self, id: QueueId, now: u64) -> bool {
        self.by_id
            .get(&id)
            .and_then(Queue::queue_expiry)
            .is_some_and(|at| at <= now)
    }

    /// Updates the queue's deadline in the shard's timers.
    pub(crate) fn reset_queue_timer(&mut self, id: QueueId) {
        let Some(queue) = self.by_id.get_mut(&id) else {
            return;
        };
        let deadline = queue.next_timer_deadline();
        if queue.timer == deadline {
            return;
        }
        if let Some(at) = queue.timer.take() {
            self.timers.remove(&(at, id));
        }

        if let Some(at) = deadline {
            self.timers.insert((at, id));
            queue.timer = Some(at);
        }
    }
}

fn queue_depends_on_time(queue: &Queue) -> bool {
    let has_expiring_messages =
        queue.index.next_expiry().is_some() && !queue.role.is_database_ingest_queue();
    has_expiring_messages
        || queue.index.delayed_count() > 0
        || queue.durable_dedup_key_count() > 0
        || (queue.role.is_delay_or_retention_queue() && queue.index.len() > 0)
}
