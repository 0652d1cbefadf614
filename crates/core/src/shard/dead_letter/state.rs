//! The dead-lettering work of a shard: its budget, blocked source queues and refused publishes.
//!
//! A dead letter moves from a *source* queue to *target* queues, and the source is *blocked* while
//! a full target refuses it. A *refused publish* is a message that a full queue did not accept and
//! must dead-letter. Each call into the shard does a limited amount of this work, so that it does
//! not hold the shard's lock for long.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_model::{ConnectionId, Message, QueueId, Set};

use super::deletion::Ending;
use crate::api::{ChannelKey, Context};
use crate::delivery::RoutedPublish;
use crate::shard::monitoring::Monitoring;
use crate::shard::publish::AdmissionResult;
use crate::shard::{Clients, DiscardReason, Queues, Shard};

/// The maximum number of dead letters moved in one call into the shard.
const DEAD_LETTERS_PER_CALL: u32 = 256;

/// The maximum number of message bytes dead-lettered in one call into the shard.
const DEAD_LETTER_BYTES_PER_CALL: u64 = 4 << 20;

/// The rate of dead letters while the journal is behind. Publishers wait for their commits, but nothing
/// else would slow down dead letters, and the confirms of all clients would wait behind them.
const SLOWED_BYTES_PER_MS: u64 = 16 << 10;

/// Limits on the refused publishes that wait to be dead-lettered. Further ones are dropped.
const REFUSED_PUBLISHES_MAX: usize = 4096;

const REFUSED_BYTES_MAX: u64 = 64 << 20;

/// The maximum number of source queues waiting to be woken when a target has room. Further source
/// queues rely on their retry timer.
const BLOCKED_SOURCES_MAX: usize = 1024;

/// Pending dead-lettering work, and how much of it the current call into the shard may still do.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterState {
    /// The number of messages that the current call may still dead-letter.
    messages_left: u32,
    /// The number of bytes that the current call may still dead-letter.
    bytes_left: u64,
    /// The end of what has been dead-lettered while the journal was behind, on a clock that advances by
    /// [`SLOWED_BYTES_PER_MS`] in each millisecond.
    slowed_until_bytes: u64,
    /// Queues with dead-lettering work left over for the next call into the shard.
    unfinished_queues: Vec<QueueId>,
    /// The refused publishes that wait to be dead-lettered, oldest first.
    pub(super) refused: VecDeque<RefusedPublish>,
    pub(super) refused_bytes: u64,
    /// Publisher nacks that are deferred until the dead-letter copies are written.
    deferred_nacks: BTreeMap<u64, DeferredPublisherNack>,
    next_nack_id: u64,
    /// The source queues that wait for room in a target queue.
    blocked_sources: Vec<BlockedSourceQueue>,
    /// The queues whose deletion waits for their dead letters.
    pub(super) ending_queues: BTreeMap<QueueId, Ending>,
}

/// A source queue that still holds a dead letter because a target queue refused it.
#[derive(Debug)]
struct BlockedSourceQueue {
    target: QueueId,
    source: QueueId,
    /// The bytes of room that the target queue needs before a retry. Without this check, a queue
    /// that refuses its own dead letters would trigger retries forever.
    bytes_needed: u64,
}

/// A refused publish that waits to be dead-lettered.
#[derive(Debug)]
pub(crate) struct RefusedPublish {
    /// The queue that refused the message.
    pub(crate) queue: QueueId,
    pub(crate) message: Arc<Message>,
    /// Whether the message was stored on disk before it was refused.
    pub(crate) was_durable: bool,
    /// The key in `deferred_nacks` of the nack that waits for this dead letter, if any.
    pub(super) nack_id: Option<u64>,
}

/// A publisher nack that waits until the refused message's dead-letter copies are written.
#[derive(Debug)]
struct DeferredPublisherNack {
    channel: ChannelKey,
    /// The publish sequence number.
    sequence: u64,
    /// The highest journal index of the dead-letter copies.
    commit_index: u64,
    /// The number of dead-letter copies not yet written.
    copies_left: usize,
}

impl DeadLetterState {
    /// Drops the deferred publisher nacks of a closed channel.
    pub(crate) fn drop_deferred_nacks(&mut self, channel: ChannelKey) {
        self.deferred_nacks
            .retain(|_, nack| nack.channel != channel);
    }

    /// Whether a nack for the connection waits for dead-letter copies.
    pub(crate) fn has_deferred_nack_for(&self, connection: ConnectionId) -> bool {
        self.deferred_nacks
            .values()
            .any(|nack| nack.channel.connection == connection)
    }

    /// Iterates over the refused publishes that wait to be dead-lettered.
    pub(crate) fn refused_publishes(&self) -> impl Iterator<Item = &RefusedPublish> {
        self.refused.iter()
    }

    /// Whether any queue or refused publish has work left for the next call into the shard.
    pub(crate) fn has_pending_work(&self) -> bool {
        !self.unfinished_queues.is_empty() || !self.refused.is_empty()
    }

    /// Whether the queue has dead-lettering work left for the next call into the shard.
    pub(crate) fn has_unfinished_work(&self, id: QueueId) -> bool {
        self.unfinished_queues.contains(&id)
    }

    pub(super) fn has_work_budget(&self) -> bool {
        self.messages_left > 0 && self.bytes_left > 0
    }

    pub(super) fn charge_work_budget(&mut self, message: &Message) {
        self.messages_left = self.messages_left.saturating_sub(1);
        self.bytes_left = self.bytes_left.saturating_sub(message.total_bytes());
    }

    /// Whether dead letters must wait, because they have used up their rate and the journal is behind.
    pub(super) fn must_wait_for_journal(&self, cx: &Context<'_>) -> bool {
        self.slowed_until_bytes > (cx.now + 1).saturating_mul(SLOWED_BYTES_PER_MS)
            && cx.log.is_behind()
    }

    pub(super) fn charge_slowed_rate(&mut self, now: u64, message: &Message) {
        let start = now.saturating_mul(SLOWED_BYTES_PER_MS);
        self.slowed_until_bytes = self
            .slowed_until_bytes
            .max(start)
            .saturating_add(message.total_bytes());
    }

    /// Resets how many messages and bytes may be dead-lettered, for a new call into the shard.
    pub(crate) fn reset_work_budget(&mut self) {
        self.messages_left = DEAD_LETTERS_PER_CALL;
        self.bytes_left = DEAD_LETTER_BYTES_PER_CALL;
    }

    /// Schedules the queue's remaining dead-lettering for the next call into the shard.
    pub(crate) fn defer_queue_work(&mut self, id: QueueId) {
        if !self.unfinished_queues.contains(&id) {
            self.unfinished_queues.push(id);
        }
    }

    /// Makes `source` retry its refused messages when the queue `target` has room for
    /// `bytes_needed` bytes.
    pub(crate) fn wait_for_target_capacity(
        &mut self,
        target: QueueId,
        source: QueueId,
        bytes_needed: u64,
    ) {
        let blocked_sources = &mut self.blocked_sources;
        let is_known = blocked_sources
            .iter()
            .any(|blocked| blocked.target == target && blocked.source == source);
        if blocked_sources.len() < BLOCKED_SOURCES_MAX && !is_known {
            blocked_sources.push(BlockedSourceQueue {
                target,
                source,
                bytes_needed,
            });
        }
    }

    /// If the queue has room now, wakes the source queues whose messages it refused.
    pub(crate) fn wake_blocked_source_queues(&mut self, queues: &mut Queues, id: QueueId) {
        let queue = queues.by_id.get(&id);
        let fits = |bytes| queue.is_none_or(|queue| !queue.would_exceed_length_limit(1, bytes));
        let woken: Vec<QueueId> = self
            .blocked_sources
            .extract_if(.., |blocked| {
                blocked.target == id && fits(blocked.bytes_needed)
            })
            .map(|blocked| blocked.source)
            .collect();
        for source in woken {
            let Some(queue) = queues.by_id.get_mut(&source) else {
                continue;
            };

            if let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut() {
                pending_letters.retry_target_queue_now(id);
            }
            // Delayed messages that are due may wait for the same target.
            if let Some(wait_lists) = queue.refused_messages.as_deref_mut() {
                wait_lists.retry_target_queue_now(id);
            }
            queues.schedule_queue(source);
        }
    }

    /// Whether any source queue waits for room in a queue that refused its messages.
    pub(crate) fn has_blocked_source_queues(&self) -> bool {
        !self.blocked_sources.is_empty()
    }

    /// Counts one dead-letter copy of a refused publish as written, and sends the nack after the
    /// last copy. `index` is the copy's journal index, or 0 if it has no record.
    pub(super) fn complete_dead_letter_copy(
        &mut self,
        cx: &mut Context<'_>,
        queues: &mut Queues,
        nack_id: Option<u64>,
        index: u64,
    ) {
        let Some(id) = nack_id else {
            return;
        };
        let Some(nack) = self.deferred_nacks.get_mut(&id) else {
            return;
        };
        nack.commit_index = nack.commit_index.max(index);
        nack.copies_left = nack.copies_left.saturating_sub(1);
        if nack.copies_left == 0
            && let Some(nack) = self.deferred_nacks.remove(&id)
        {
            queues.send_confirm(
                cx,
                nack.channel,
                Some(nack.sequence),
                nack.commit_index,
                false,
            );
        }
    }

    /// Checks the invariants of dead-lettering; for tests.
    pub(crate) fn check_invariants(&self, queues: &Queues, clients: &Clients) {
        self.check_refused_publishes();
        self.check_deferred_nacks(clients);
        self.check_queue_lists();
        Self::check_pending_entries(queues);
    }

    fn check_refused_publishes(&self) {
        let bytes: u64 = self
            .refused
            .iter()
            .map(|refused| refused.message.total_bytes())
            .sum();
        assert_eq!(
            self.refused_bytes, bytes,
            "the size of the refused publishes is wrong"
        );
        assert!(
            self.refused.len() <= REFUSED_PUBLISHES_MAX && bytes <= REFUSED_BYTES_MAX,
            "the refused publishes exceed their limit"
        );
    }

    fn check_deferred_nacks(&self, clients: &Clients) {
        let mut copies: BTreeMap<u64, usize> = BTreeMap::new();
        for id in self.refused.iter().filter_map(|refused| refused.nack_id) {
            assert!(
                id < self.next_nack_id,
                "a copy refers to an unassigned nack"
            );
            *copies.entry(id).or_default() += 1;
        }

        for (id, nack) in &self.deferred_nacks {
            assert_eq!(
                copies.get(id),
                Some(&nack.copies_left),
                "a held nack waits for the wrong number of copies"
            );
            assert!(
                clients.channels.contains_key(&nack.channel),
                "a nack is held for a closed channel"
            );
        }
    }

    fn check_queue_lists(&self) {
        // `blocked_sources` and `unfinished_queues` may name deleted queues, which are skipped
        // later.
        let blocked: Set<_> = self
            .blocked_sources
            .iter()
            .map(|blocked| (blocked.target, blocked.source))
            .collect();
        assert_eq!(
            blocked.len(),
            self.blocked_sources.len(),
            "a source queue waits twice for the same queue"
        );
        assert!(
            blocked.len() <= BLOCKED_SOURCES_MAX,
            "too many source queues wait"
        );
        let unfinished_queues: Set<_> = self.unfinished_queues.iter().collect();
        assert_eq!(
            unfinished_queues.len(),
            self.unfinished_queues.len(),
            "a queue is scheduled twice for the next call"
        );
    }

    fn check_pending_entries(queues: &Queues) {
        for queue in queues.by_id.values() {
            let Some(pending_letters) = queue.pending_dead_letters.as_deref() else {
                continue;
            };

            // The entry may be gone: its journal record was damaged, or a later record settled it.
            for (sequence, _) in pending_letters.journaled_entries() {
                assert!(
                    queue.index.is_unacked(sequence) || !queue.index.has_ready_or_unacked(sequence),
                    "a pending dead letter of queue {} is ready for delivery",
                    queue.definition.name
                );
            }
        }
    }

    /// Schedules dead-lettering of a dead letter or delayed message that target queues refused.
    pub(crate) fn schedule_refused_republish(
        &mut self,
        queues: &mut Queues,
        monitoring: &mut Monitoring,
        admission: &AdmissionResult,
        publish: &RoutedPublish,
        nack_id: Option<u64>,
    ) {
        self.schedule_dead_letter_copies(
            queues,
            monitoring,
            &admission.dead_lettered_by,
            &publish.message,
            publish.persistent,
            nack_id,
        );
    }

    /// Schedules a refused message for the dead-letter exchange of each queue in `refused_by`. The
    /// deferred publisher nack `nack_id`, if any, waits for these dead letters.
    pub(crate) fn schedule_dead_letter_copies(
        &mut self,
        queues: &mut Queues,
        monitoring: &mut Monitoring,
        refused_by: &[QueueId],
        message: &Arc<Message>,
        was_durable: bool,
        nack_id: Option<u64>,
    ) {
        for &queue in refused_by {
            let bytes = self.refused_bytes + message.total_bytes();
            if self.refused.len() >= REFUSED_PUBLISHES_MAX || bytes > REFUSED_BYTES_MAX {
                queues.counters.dead_letters_dropped += 1;
                monitoring.record_discard(queues, queue, DiscardReason::DeadLetterBacklog, 1);
                continue;
            }
            self.refused_bytes = bytes;
            self.refused.push_back(RefusedPublish {
                queue,
                message: Arc::clone(message),
                was_durable,
                nack_id,
            });
            if let Some(nack) = nack_id.and_then(|id| self.deferred_nacks.get_mut(&id)) {
                nack.copies_left += 1;
            }
        }
    }

    /// Takes the queues whose dead-lettering the previous call into the shard left unfinished.
    pub(crate) fn take_unfinished_queues(&mut self) -> Vec<QueueId> {
        std::mem::take(&mut self.unfinished_queues)
    }
}

impl Shard {
    /// Schedules dead-lettering of a publish that the queues in `refused_by` refused. In confirm
    /// mode, the nack for `sequence` is sent once the journal index `commit_index` and all copies
    /// are committed.
    pub(crate) fn schedule_refused_publish(
        &mut self,
        cx: &mut Context<'_>,
        channel: ChannelKey,
        sequence: Option<u64>,
        commit_index: u64,
        refused_by: &[QueueId],
        message: &Arc<Message>,
    ) {
        let state = &mut self.dead_letter_state;
        let mut nack_id = None;
        if let Some(sequence) = sequence {
            let id = state.next_nack_id;
            state.next_nack_id += 1;
            // The count starts with one extra copy, which is completed below. That sends the nack
            // even if no copy could be scheduled.
            state.deferred_nacks.insert(
                id,
                DeferredPublisherNack {
                    channel,
                    sequence,
                    commit_index,
                    copies_left: 1,
                },
            );
            nack_id = Some(id);
        }

        // The message comes straight from its publisher.
        let was_durable = false;
        state.schedule_dead_letter_copies(
            &mut self.queues,
            &mut self.monitoring,
            refused_by,
            message,
            was_durable,
            nack_id,
        );
        state.complete_dead_letter_copy(cx, &mut self.queues, nack_id, 0);
    }
}
