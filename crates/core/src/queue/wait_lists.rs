//! Messages that wait because queues refused them: delayed messages that are due, and dead letters.
//! They are held as unacknowledged without a consumer, and do not block messages for other queues.
//!
//! Each queue that refused has an ordered wait list, and a message is in the list of every queue
//! that it waits for. A later message for such a queue joins the list, even if the queue has room
//! for it. When a list's retry time arrives, or its queue has room again, its messages are tried in
//! order until one is refused. They are read from disk in batches that start at one message and
//! double while messages are accepted.
//!
//! Invariants: no wait list is empty; `retry_times` has the retry time of each list;
//! `waiting_messages` has the entries of all lists.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{QueueId, Sequence};

/// Dead letters or delayed messages that target queues refused, in one ordered wait list for each
/// target queue.
#[derive(Debug, Default)]
pub(crate) struct RefusedMessageLists {
    lists: BTreeMap<QueueId, RefusedMessageList>,
    /// The retry time of each wait list, earliest first.
    retry_times: BTreeSet<(u64, QueueId)>,
    /// Each waiting message, paired with each target queue that it waits for.
    waiting_messages: BTreeSet<(Sequence, QueueId)>,
    /// The target queues whose waiting messages are being read from disk.
    targets_being_read: Vec<QueueId>,
    /// Whether [`EXTENDED_WAITING_MESSAGES_MAX`] applies.
    pub(crate) is_extended: bool,
    /// A lower limit that the node has set, because its memory is short.
    pub(crate) lowered_count_max: Option<usize>,
}

#[derive(Debug)]
struct RefusedMessageList {
    entries: BTreeSet<Sequence>,
    retry_at: u64,
    /// The number of waiting messages to read from disk at once.
    read_batch_size: usize,
}

/// The number of refused messages, summed over all target queues, at which no more messages are
/// forwarded.
const WAITING_MESSAGES_MAX: usize = 65_536;
/// The same limit for delayed messages, while a backlog is blocked and memory is not short.
const EXTENDED_WAITING_MESSAGES_MAX: usize = 2_000_000;

/// The maximum number of refused messages for one target queue that are read from disk at once.
const READ_BATCH_MAX: usize = 256;

impl RefusedMessageLists {
    /// Returns how many more refused messages may be held, over all target queues.
    pub(crate) fn remaining_capacity(&self) -> usize {
        let count_max = if self.is_extended {
            EXTENDED_WAITING_MESSAGES_MAX
        } else {
            WAITING_MESSAGES_MAX
        };
        count_max
            .min(self.lowered_count_max.unwrap_or(usize::MAX))
            .saturating_sub(self.waiting_messages.len())
    }

    /// Removes all messages, and keeps the limits.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            is_extended: self.is_extended,
            lowered_count_max: self.lowered_count_max,
            ..Self::default()
        };
    }

    pub(crate) fn is_full(&self) -> bool {
        self.remaining_capacity() == 0
    }

    /// Returns the target queues that a message must wait for if it has to reach all of `targets`
    /// or none. If an earlier message waits for any target, the result has every target with
    /// waiting messages. Otherwise the result is empty.
    pub(crate) fn blocking_target_queues(
        &self,
        sequence: Sequence,
        targets: &[QueueId],
    ) -> Vec<QueueId> {
        let is_blocked = targets
            .iter()
            .any(|target| self.has_earlier_waiting_message(*target, sequence));
        if !is_blocked {
            return Vec::new();
        }
        targets
            .iter()
            .filter(|target| self.lists.contains_key(target))
            .copied()
            .collect()
    }

    /// Whether a message before `sequence` is waiting for room in `target`.
    pub(crate) fn has_earlier_waiting_message(&self, target: QueueId, sequence: Sequence) -> bool {
        let first = self
            .lists
            .get(&target)
            .and_then(|list| list.entries.first());
        first.is_some_and(|first| *first < sequence)
    }

    /// Returns the target queues that the message waits for.
    pub(crate) fn awaited_queues(&self, sequence: Sequence) -> impl Iterator<Item = QueueId> {
        let pairs_of_message = (sequence, QueueId(0))..=(sequence, QueueId(u64::MAX));
        self.waiting_messages
            .range(pairs_of_message)
            .map(|(_, target)| *target)
    }

    /// Makes the message wait for exactly these target queues; an empty slice removes it. A queue
    /// that had no waiting messages is retried at `retry_at`.
    pub(crate) fn set_queues_to_wait_for(
        &mut self,
        sequence: Sequence,
        queues: &[QueueId],
        retry_at: u64,
    ) {
        let obsolete: Vec<QueueId> = self
            .awaited_queues(sequence)
            .filter(|target| !queues.contains(target))
            .collect();
        for target in obsolete {
            self.remove(target, sequence);
        }

        for target in queues {
            let list = self.lists.entry(*target).or_insert_with(|| {
                self.retry_times.insert((retry_at, *target));
                RefusedMessageList {
                    entries: BTreeSet::new(),
                    retry_at,
                    read_batch_size: 1,
                }
            });
            list.entries.insert(sequence);
            self.waiting_messages.insert((sequence, *target));
        }
    }

    /// Removes a message from one wait list. The list has made progress, so its next disk read may
    /// be twice as large.
    fn remove(&mut self, target: QueueId, sequence: Sequence) {
        self.waiting_messages.remove(&(sequence, target));
        let Some(list) = self.lists.get_mut(&target) else {
            return;
        };
        list.entries.remove(&sequence);
        list.read_batch_size = (2 * list.read_batch_size).min(READ_BATCH_MAX);
        if list.entries.is_empty() {
            self.retry_times.remove(&(list.retry_at, target));
            self.lists.remove(&target);
        } else {
            // Retry this target queue now: its next waiting message may have been blocked only by
            // the removed one.
            self.retry_target_queue_now(target);
        }
    }

    /// Returns a target queue whose retry is due, with the first message that waits for it.
    pub(crate) fn next_due_retry(&self, now: u64) -> Option<(QueueId, Sequence)> {
        let (retry_at, target) = self
            .retry_times
            .first()
            .filter(|(retry_at, _)| *retry_at <= now)?;
        let list = self.lists.get(target)?;
        debug_assert_eq!(
            list.retry_at, *retry_at,
            "`retry_times` disagrees with the wait list"
        );
        Some((*target, *list.entries.first()?))
    }

    /// Returns the earliest retry time.
    pub(crate) fn next_retry_at(&self) -> Option<u64> {
        self.retry_times.first().map(|(retry_at, _)| *retry_at)
    }

    /// Postpones the retry for `target`, which refused its first waiting message
    /// again. Returns the entries whose messages may have been read into memory.
    pub(crate) fn postpone_retry(&mut self, target: QueueId, retry_at: u64) -> Vec<Sequence> {
        let loaded = self.entries_to_read_from_disk(target);
        self.set_retry_time(target, retry_at);
        if let Some(list) = self.lists.get_mut(&target) {
            list.read_batch_size = 1;
        }
        loaded
    }

    /// Returns the next batch of entries that wait for `target`, to be read from disk.
    pub(crate) fn entries_to_read_from_disk(&self, target: QueueId) -> Vec<Sequence> {
        let Some(list) = self.lists.get(&target) else {
            return Vec::new();
        };
        list.entries
            .iter()
            .copied()
            .take(list.read_batch_size)
            .collect()
    }

    /// Records that the first message waiting for `target` is being read from disk. It
    /// is retried when the read completes, or at `retry_at`.
    pub(crate) fn record_disk_read_started(&mut self, target: QueueId, retry_at: u64) {
        self.set_retry_time(target, retry_at);
        if !self.targets_being_read.contains(&target) {
            self.targets_being_read.push(target);
        }
    }

    /// Whether a refused message is being read from disk to be offered to its target queue again.
    pub(crate) fn is_reading_from_disk(&self) -> bool {
        !self.targets_being_read.is_empty()
    }

    /// Schedules an immediate retry for the target queues whose waiting messages were being read
    /// from disk.
    pub(crate) fn record_disk_read_completed(&mut self) {
        for target in std::mem::take(&mut self.targets_being_read) {
            self.retry_target_queue_now(target);
        }
    }

    /// Schedules an immediate retry of the messages that wait for `target`, because it
    /// has room again.
    pub(crate) fn retry_target_queue_now(&mut self, target: QueueId) {
        self.set_retry_time(target, 0);
    }

    fn set_retry_time(&mut self, target: QueueId, retry_at: u64) {
        if let Some(list) = self.lists.get_mut(&target) {
            self.retry_times.remove(&(list.retry_at, target));
            self.retry_times.insert((retry_at, target));
            list.retry_at = retry_at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: QueueId = QueueId(1);
    const B: QueueId = QueueId(2);

    /// Tries every due message and returns the accepted ones.
    fn retry_all_due_messages(
        lists: &mut RefusedMessageLists,
        now: u64,
        accepts: impl Fn(QueueId, u64) -> bool,
    ) -> Vec<u64> {
        let mut accepted = Vec::new();
        while let Some((target, sequence)) = lists.next_due_retry(now) {
            if accepts(target, sequence.0) {
                accepted.push(sequence.0);
                lists.set_queues_to_wait_for(sequence, &[], 0);
            } else {
                lists.postpone_retry(target, now + 10);
            }
        }
        accepted
    }

    #[test]
    fn each_queue_has_its_own_ordered_wait_list() {
        let mut lists = RefusedMessageLists::default();
        for sequence in [5, 1, 3] {
            lists.set_queues_to_wait_for(Sequence(sequence), &[A], 10);
            lists.set_queues_to_wait_for(Sequence(sequence + 1), &[B], 10);
        }
        assert_eq!(lists.next_retry_at(), Some(10));
        assert!(retry_all_due_messages(&mut lists, 9, |_, _| true).is_empty());
        assert_eq!(
            retry_all_due_messages(&mut lists, 10, |target, _| target == B),
            [2, 4, 6]
        );
        assert_eq!(lists.next_retry_at(), Some(20));
        lists.retry_target_queue_now(B);
        lists.retry_target_queue_now(A);
        assert_eq!(
            retry_all_due_messages(&mut lists, 11, |_, sequence| sequence < 4),
            [1, 3]
        );
        assert_eq!(lists.remaining_capacity(), WAITING_MESSAGES_MAX - 1);
        lists.set_queues_to_wait_for(Sequence(5), &[], 0);
        assert_eq!(
            (lists.next_retry_at(), lists.remaining_capacity()),
            (None, WAITING_MESSAGES_MAX)
        );
    }

    #[test]
    fn read_batches_grow_while_messages_are_accepted() {
        let mut lists = RefusedMessageLists::default();
        for sequence in 0..100 {
            lists.set_queues_to_wait_for(Sequence(sequence), &[A], 10);
        }
        let mut batch_sizes = Vec::new();
        for sequence in 0..4 {
            batch_sizes.push(lists.entries_to_read_from_disk(A).len());
            lists.set_queues_to_wait_for(Sequence(sequence), &[], 0);
        }
        assert_eq!(batch_sizes, [1, 2, 4, 8]);
        assert_eq!(lists.postpone_retry(A, 20).len(), 16);
        assert_eq!(lists.entries_to_read_from_disk(A), [Sequence(4)]);
        lists.record_disk_read_started(A, 30);
        assert_eq!(lists.next_due_retry(29), None);
        lists.record_disk_read_completed();
        assert_eq!(lists.next_due_retry(0), Some((A, Sequence(4))));
    }
}
