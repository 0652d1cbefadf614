//! Entries that wait to be dead-lettered. They are no longer delivered, but in the journal they
//! still belong to this queue. They wait for their message to be read from disk, or for room in a
//! target queue that refused it. An entry that waits for a target queue is written to the journal
//! with its reason, so that it waits again after a restart. Most entries are dead-lettered at once,
//! and only that transfer is written.
//!
//! Entries that a target queue refused wait in [`RefusedMessageLists`], in the order in which they
//! became dead letters. A full target queue blocks only the later dead letters for that queue.
//!
//! The number of waiting entries is limited. Entries that expire or exceed a length limit stay
//! ready, but are not delivered, until there is room. Rejected entries are always accepted, because
//! they were already held as unacknowledged. They are not tried until there is room, because a refused
//! entry takes twice the memory.
//!
//! Each entry has two numbers of type [`Sequence`]: its position in the queue, and its *insertion
//! number*, which is its position among the dead letters.

use std::collections::{BTreeMap, VecDeque};

use menzil_model::{QueueId, Sequence};

use super::RefusedMessageLists;
use super::loop_limit::LoopLimit;
use crate::headers::DeadLetterReason;

/// The pending dead letters of one queue.
#[derive(Debug, Default)]
pub(crate) struct PendingDeadLetters {
    /// Entries for which dead-lettering has not been attempted yet, in order.
    untried: VecDeque<(Sequence, DeadLetterReason)>,
    /// The number of entries at the end of `untried` that are not yet recorded in the journal.
    unjournaled_count: usize,
    /// A limit below [`Self::UNTRIED_MAX`], because messages have expired in many queues at once.
    pub(crate) lowered_untried_max: Option<usize>,
    /// The number of the first entry in `untried`. Entries are numbered in the order of insertion.
    first_untried_number: u64,
    /// Entries that a target queue refused, keyed by their insertion number.
    refused: BTreeMap<Sequence, (Sequence, DeadLetterReason)>,
    /// For each target queue, the insertion numbers of the dead letters that it refused.
    wait_lists: RefusedMessageLists,
    /// The sequence that would continue the last range of added entries.
    next_in_range: u64,
    /// The number of ranges that have been added.
    added_range_count: u64,
    /// The generation of the topology when the first of the entries that wait for a route found none.
    unroutable_generation: u64,
    /// The earliest time for the next [`Self::retry_all_if_due`], and the pause before it.
    retry_all_at: u64,
    retry_all_pause_ms: u64,
    /// The limit for a retry loop whose messages would outgrow the disk.
    pub(crate) loop_limit: LoopLimit,
}

/// Why dead letters wait, if their target queue does not show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadLetterWait {
    /// The dead-letter exchange routes them to no queue.
    Route,
    /// Their retry loop would outgrow the disk.
    LoopLimit,
    /// A target has no room, and the queue's deletion waits for that.
    Deletion,
}

/// The next entry to dead-letter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterAttempt {
    pub(crate) sequence: Sequence,
    pub(crate) reason: DeadLetterReason,
    /// The entry's insertion number, which orders the wait lists.
    number: Sequence,
    /// For an entry that was refused before, the target queue for which it is being retried.
    retried_target: Option<QueueId>,
}

/// A placeholder target for dead letters that wait for a route or for disk space instead of a
/// queue. No queue has this ID.
const NO_QUEUE: QueueId = QueueId(0);
/// Trying all entries again reads their messages, so the pause doubles while the topology keeps changing.
const RETRY_ALL_PAUSE_MIN_MS: u64 = 1000;
const RETRY_ALL_PAUSE_MAX_MS: u64 = 180_000;

impl PendingDeadLetters {
    /// The maximum number of messages that wait for their first dead-lettering attempt. Messages
    /// that a consumer rejected may exceed it.
    pub(crate) const UNTRIED_MAX: usize = 512;

    /// Returns how many more messages may wait to be dead-lettered.
    pub(crate) fn remaining_capacity(&self) -> usize {
        self.wait_lists
            .remaining_capacity()
            .min(self.lowered_untried_max.unwrap_or(Self::UNTRIED_MAX))
            .saturating_sub(self.untried.len())
    }

    /// Lowers the number of refused dead letters at which no more ready entries are added.
    pub(crate) fn set_count_max(&mut self, count_max: u64) {
        self.wait_lists.lowered_count_max = count_max.try_into().ok();
    }

    /// Whether no dead letter can be added until a target queue accepts one that it refused
    /// earlier.
    pub(crate) fn is_blocked_by_full_targets(&self) -> bool {
        self.wait_lists.is_full()
    }

    pub(crate) fn len(&self) -> usize {
        self.untried.len() + self.refused.len()
    }

    /// Returns the insertion number that the next entry will get.
    pub(crate) fn end_number(&self) -> u64 {
        self.first_untried_number + self.untried.len() as u64
    }

    /// Whether an entry with a lower insertion number waits only for its first attempt.
    pub(crate) fn can_try_any_before(&self, number: u64) -> bool {
        self.first_untried_number < number && !self.untried.is_empty() && !self.wait_lists.is_full()
    }

    pub(crate) fn are_all_untried(&self) -> bool {
        self.refused.is_empty()
    }

    pub(crate) fn push(&mut self, sequence: Sequence, reason: DeadLetterReason) {
        self.push_untried(sequence, reason);
        self.unjournaled_count += 1;
        // Retry the dead letters that wait for a route or for disk space: no event signals either,
        // and they must go before this one.
        self.wait_lists.retry_target_queue_now(NO_QUEUE);
    }

    /// Adds an entry that the journal already records as waiting to be dead-lettered.
    pub(crate) fn push_already_journaled(&mut self, sequence: Sequence, reason: DeadLetterReason) {
        debug_assert_eq!(
            self.unjournaled_count, 0,
            "those that are written come first"
        );
        self.push_untried(sequence, reason);
    }

    fn push_untried(&mut self, sequence: Sequence, reason: DeadLetterReason) {
        self.added_range_count += u64::from(sequence.0 != self.next_in_range);
        self.next_in_range = sequence.0.wrapping_add(1);
        self.untried.push_back((sequence, reason));
    }

    /// Estimates the number of ranges in which a checkpoint lists the entries. A target that takes only some of
    /// them splits a range, and so does a change of the reason.
    pub(crate) fn range_count(&self) -> u64 {
        let count = self.len() as u64;
        count.min(self.added_range_count + count / 16)
    }

    /// If a target queue has refused earlier dead letters, returns the pending ones that are not
    /// yet in the journal. The caller must write them to it.
    pub(crate) fn take_unjournaled_if_refused(
        &mut self,
    ) -> impl Iterator<Item = (Sequence, DeadLetterReason)> + '_ {
        let journaled = if self.refused.is_empty() {
            self.untried.len()
        } else {
            self.mark_all_journaled()
        };
        self.untried.range(journaled..).copied()
    }

    /// Returns the pending dead letters that are not yet in the journal. The caller must write them
    /// to it.
    pub(crate) fn take_entries_to_journal(
        &mut self,
    ) -> impl Iterator<Item = (Sequence, DeadLetterReason)> + '_ {
        let journaled = self.mark_all_journaled();
        self.untried.range(journaled..).copied()
    }

    /// Marks all entries as journaled. Returns how many of `untried` already were.
    fn mark_all_journaled(&mut self) -> usize {
        let journaled = self.journaled_count();
        self.unjournaled_count = 0;
        journaled
    }

    /// Returns how many entries at the front of `untried` are recorded in the journal.
    fn journaled_count(&self) -> usize {
        self.untried.len().saturating_sub(self.unjournaled_count)
    }

    /// After recovery, forgets the pending dead letters whose entries are no longer in the queue.
    /// All of them are in the journal at that point.
    pub(crate) fn retain(&mut self, is_in_queue: impl Fn(Sequence) -> bool) {
        self.untried.retain(|(sequence, _)| is_in_queue(*sequence));
    }

    /// Iterates in order over the entries that the journal records as waiting to be dead-lettered.
    pub(crate) fn journaled_entries(
        &self,
    ) -> impl Iterator<Item = (Sequence, DeadLetterReason)> + '_ {
        let journaled = self.journaled_count();
        self.refused
            .values()
            .chain(self.untried.range(..journaled))
            .copied()
    }

    /// Iterates over the entries that follow [`PendingDeadLetters::journaled_entries`].
    pub(crate) fn unjournaled_entries(
        &self,
    ) -> impl Iterator<Item = (Sequence, DeadLetterReason)> + '_ {
        let journaled = self.journaled_count();
        self.untried.range(journaled..).copied()
    }

    /// Returns the next entry to dead-letter. Entries that a target queue refused earlier come
    /// first.
    pub(crate) fn next_attempt(&self, now: u64) -> Option<DeadLetterAttempt> {
        let (retried_target, number, entry) = match self.wait_lists.next_due_retry(now) {
            Some((target, number)) => (Some(target), number, self.refused.get(&number)),
            None if self.wait_lists.is_reading_from_disk() || !self.can_try_more() => {
                return None;
            }
            None => (
                None,
                Sequence(self.first_untried_number),
                self.untried.front(),
            ),
        };
        entry.map(|&(sequence, reason)| DeadLetterAttempt {
            sequence,
            reason,
            number,
            retried_target,
        })
    }

    /// Whether another entry may be tried. In a limited retry loop, the messages on a later round must be found
    /// behind all that wait for their first, unless memory is short.
    fn can_try_more(&self) -> bool {
        !self.wait_lists.is_full()
            || (self.loop_limit.has_applied() && self.wait_lists.lowered_count_max.is_none())
    }

    /// Returns the target queues that this dead letter must wait for to stay in order. The result
    /// is empty unless an earlier dead letter waits for one of `targets`.
    pub(crate) fn blocking_target_queues(
        &self,
        attempt: DeadLetterAttempt,
        targets: &[QueueId],
    ) -> Vec<QueueId> {
        self.wait_lists
            .blocking_target_queues(attempt.number, targets)
    }

    /// Removes the entry of a finished attempt.
    pub(crate) fn remove(&mut self, attempt: DeadLetterAttempt) {
        if attempt.retried_target.is_some() {
            self.refused.remove(&attempt.number);
            // An empty list of queues removes the entry from all wait lists, so the retry time is
            // unused.
            self.wait_lists
                .set_queues_to_wait_for(attempt.number, &[], 0);
        } else {
            self.pop_untried_entry();
        }
    }

    fn pop_untried_entry(&mut self) {
        self.untried.pop_front();
        self.unjournaled_count = self.unjournaled_count.min(self.untried.len());
        self.first_untried_number += 1;
    }

    /// Whether the journal does not yet record that this entry waits to be dead-lettered.
    pub(crate) fn is_missing_from_journal(&self, attempt: DeadLetterAttempt) -> bool {
        attempt.retried_target.is_none() && self.unjournaled_count == self.untried.len()
    }

    /// Makes a dead letter wait for `targets`, or for a route or disk space if
    /// `targets` is empty, with a retry at time `retry_at`. Returns the entries whose messages need
    /// not stay in memory.
    pub(crate) fn postpone_attempt(
        &mut self,
        attempt: DeadLetterAttempt,
        targets: &[QueueId],
        retry_at: u64,
    ) -> Vec<Sequence> {
        let targets = if targets.is_empty() {
            &[NO_QUEUE]
        } else {
            targets
        };
        self.wait_lists
            .set_queues_to_wait_for(attempt.number, targets, retry_at);
        match attempt.retried_target {
            // The queue that was being retried has refused again, so its whole list waits.
            Some(target) if targets.contains(&target) => {
                let numbers = self.wait_lists.postpone_retry(target, retry_at);
                return self.sequences_of_refused(&numbers);
            }
            // The entry now waits only for other queues, and is already in `refused`.
            Some(_) => {}
            None => {
                let entry = (attempt.sequence, attempt.reason);
                self.refused.insert(attempt.number, entry);
                self.pop_untried_entry();
            }
        }
        vec![attempt.sequence]
    }

    /// Returns this dead letter and the following ones whose messages should be read from disk with
    /// it.
    pub(crate) fn entries_to_read_from_disk(&self, attempt: DeadLetterAttempt) -> Vec<Sequence> {
        match attempt.retried_target {
            Some(target) => {
                self.sequences_of_refused(&self.wait_lists.entries_to_read_from_disk(target))
            }
            None => self
                .untried
                .iter()
                .take(Self::UNTRIED_MAX)
                .map(|(sequence, _)| *sequence)
                .collect(),
        }
    }

    fn sequences_of_refused(&self, numbers: &[Sequence]) -> Vec<Sequence> {
        numbers
            .iter()
            .filter_map(|number| self.refused.get(number))
            .map(|(sequence, _)| *sequence)
            .collect()
    }

    /// Records that the dead letter's message is being read from disk. Returns true if the dead
    /// letters for another target queue may be retried meanwhile.
    pub(crate) fn record_disk_read_started(
        &mut self,
        attempt: DeadLetterAttempt,
        retry_at: u64,
    ) -> bool {
        if let Some(target) = attempt.retried_target {
            self.wait_lists.record_disk_read_started(target, retry_at);
        }
        attempt.retried_target.is_some()
    }

    /// Call it before entries are tried with this generation of the topology.
    pub(crate) fn begin_attempts(&mut self, generation: u64) {
        if !self.has_unroutable_before(Sequence(u64::MAX)) {
            self.unroutable_generation = generation;
        }
    }

    /// Tries all entries again if the topology has changed since one found no route. Only the first of those
    /// is retried otherwise, although later ones can have other routes.
    pub(crate) fn retry_all_if_due(&mut self, generation: u64, now: u64) {
        if generation > self.unroutable_generation && now >= self.retry_all_at {
            self.retry_all_pause_ms =
                (2 * self.retry_all_pause_ms).clamp(RETRY_ALL_PAUSE_MIN_MS, RETRY_ALL_PAUSE_MAX_MS);
            self.retry_all_at = now + self.retry_all_pause_ms;
            self.retry_all(generation);
        }
    }

    /// Whether an earlier entry that found no route may by now have one to the targets of this attempt.
    /// `routes_generation` is that of the last change to the routes to those targets.
    pub(crate) fn may_overtake(&self, attempt: DeadLetterAttempt, routes_generation: u64) -> bool {
        routes_generation > self.unroutable_generation && self.has_unroutable_before(attempt.number)
    }

    /// Makes all entries untried again, in their order.
    pub(crate) fn retry_all(&mut self, generation: u64) {
        self.unroutable_generation = generation;
        self.wait_lists.clear();
        for entry in std::mem::take(&mut self.refused).into_values().rev() {
            self.untried.push_front(entry);
            self.first_untried_number -= 1;
        }
    }

    /// `waits_for_route` says whether the queue keeps the dead letters that have no route.
    pub(crate) fn wait_reason(&self, waits_for_route: bool) -> Option<DeadLetterWait> {
        if waits_for_route && self.has_unroutable_before(Sequence(u64::MAX)) {
            Some(DeadLetterWait::Route)
        } else {
            self.loop_limit
                .has_applied()
                .then_some(DeadLetterWait::LoopLimit)
        }
    }

    fn has_unroutable_before(&self, number: Sequence) -> bool {
        self.wait_lists
            .has_earlier_waiting_message(NO_QUEUE, number)
    }

    /// Schedules an immediate retry of the refused dead letters that waited for a disk read.
    pub(crate) fn record_disk_read_completed(&mut self) {
        self.wait_lists.record_disk_read_completed();
    }

    /// Returns when refused dead letters are next retried, in milliseconds since 1970.
    pub(crate) fn next_retry_at(&self) -> Option<u64> {
        self.wait_lists.next_retry_at()
    }

    /// Schedules an immediate retry of the dead letters for `target`, because it has
    /// room again.
    pub(crate) fn retry_target_queue_now(&mut self, target: QueueId) {
        self.wait_lists.retry_target_queue_now(target);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every due entry and returns the accepted ones. Entries below 50 go to queue 1, the
    /// others to queue 2.
    fn attempt_all_dead_letters(
        pending: &mut PendingDeadLetters,
        now: u64,
        has_room: impl Fn(u64) -> bool,
    ) -> Vec<u64> {
        let mut taken = Vec::new();
        while let Some(attempt) = pending.next_attempt(now) {
            let target = [QueueId(1 + attempt.sequence.0 / 50)];
            if pending.blocking_target_queues(attempt, &target).is_empty()
                && has_room(attempt.sequence.0)
            {
                taken.push(attempt.sequence.0);
                pending.remove(attempt);
            } else {
                pending.postpone_attempt(attempt, &target, now + 10);
            }
        }
        taken
    }

    fn with_expired_entries(count: u64) -> PendingDeadLetters {
        let mut pending = PendingDeadLetters::default();
        for sequence in 0..count {
            pending.push(Sequence(sequence), DeadLetterReason::Expired);
        }
        pending
    }

    #[test]
    fn refused_entries_are_retried_first() {
        for rounds in 0..8 {
            let mut pending = with_expired_entries(100);
            for round in 0..rounds {
                assert!(attempt_all_dead_letters(&mut pending, round * 10, |_| false).is_empty());
            }
            let expected: Vec<u64> = (0..100).collect();
            assert_eq!(
                attempt_all_dead_letters(&mut pending, rounds * 10, |_| true),
                expected
            );
            assert_eq!(pending.len(), 0);
        }
    }

    #[test]
    fn a_full_queue_does_not_block_other_targets() {
        let mut pending = with_expired_entries(100);
        let taken = attempt_all_dead_letters(&mut pending, 0, |sequence| sequence > 0);
        assert_eq!(taken, (50..100).collect::<Vec<u64>>());
        assert_eq!(pending.len(), 50);
        assert_eq!(
            attempt_all_dead_letters(&mut pending, 1000, |_| true),
            (0..50).collect::<Vec<u64>>()
        );
    }
}
