//! Messages that wait because queues refused them: delayed messages that are due, and dead letters.
//! They are held as unacknowledged without a consumer, and do not block messages for other queues.
//!
//! Each queue that refused has an ordered wait list, and a message is in the list of every queue
//! that it waits for. A later message for such a queue joins the list, even if the queue has room
//! for it. When a list's retry time arrives, or its queue has room again, its messages are tried in
//! order until one is refused. They are read from disk in batches that start at one message and
//! double while messages are accepted.
//!
//! Invariants: no wait list is empty; `times` has the retry time of each list; `waits` has the
//! entries of all lists.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{QueueId, Sequence};

/// Dead letters or delayed messages that target queues refused, in one ordered wait list for each
/// target queue.
#[derive(Debug, Default)]
pub(crate) struct RefusedMessageLists {
    lists: BTreeMap<QueueId, RefusedMessageList>,
    /// The retry time of each wait list, earliest first.
    times: BTreeSet<(u64, QueueId)>,
    /// Each waiting message, paired with each target queue that it waits for.
    waits: BTreeSet<(Sequence, QueueId)>,
    /// The target queues whose waiting messages are being read from disk.
    loading: Vec<QueueId>,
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
const COUNT_MAX: usize = 65_536;

/// The maximum number of refused messages for one target queue that are read from disk at once.
const READ_BATCH_MAX: usize = 256;

impl RefusedMessageLists {
    /// Returns how many more refused messages may be held, over all target queues.
    pub(crate) fn remaining_capacity(&self) -> usize {
        COUNT_MAX.saturating_sub(self.waits.len())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.remaining_capacity() == 0
    }

    /// Returns the target queues that a message must wait for if it has to reach all of `targets`
    /// or none. If an earlier message waits for any target, these are all targets with waiting
    /// messages; otherwise there are none.
    pub(crate) fn blocking_target_queues(
        &self,
        sequence: Sequence,
        targets: &[QueueId],
    ) -> Vec<QueueId> {
        if !targets
            .iter()
            .any(|target| self.has_earlier_waiting_message(*target, sequence))
        {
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

    /// Makes the message wait for exactly these target queues; an empty slice removes it. A queue
    /// that had no waiting messages is retried at `retry_at`.
    pub(crate) fn set_queues_to_wait_for(
        &mut self,
        sequence: Sequence,
        queues: &[QueueId],
        retry_at: u64,
    ) {
        let message_waits = (sequence, QueueId(0))..=(sequence, QueueId(u64::MAX));
        let obsolete: Vec<QueueId> = self
            .waits
            .range(message_waits)
            .map(|(_, target)| *target)
            .filter(|target| !queues.contains(target))
            .collect();
        for target in obsolete {
            self.remove(target, sequence);
        }

        for target in queues {
            let list = self.lists.entry(*target).or_insert_with(|| {
                self.times.insert((retry_at, *target));
                RefusedMessageList {
                    entries: BTreeSet::new(),
                    retry_at,
                    read_batch_size: 1,
                }
            });
            list.entries.insert(sequence);
            self.waits.insert((sequence, *target));
        }
    }

    /// Removes a message from one wait list. The list has made progress, so its next disk read may
    /// be twice as large.
    fn remove(&mut self, target: QueueId, sequence: Sequence) {
        self.waits.remove(&(sequence, target));
        let Some(list) = self.lists.get_mut(&target) else {
            return;
        };
        list.entries.remove(&sequence);
        list.read_batch_size = (2 * list.read_batch_size).min(READ_BATCH_MAX);
        if list.entries.is_empty() {
            self.times.remove(&(list.retry_at, target));
            self.lists.remove(&target);
        } else {
            // Retry this target queue now: its next waiting message may have been blocked only by
            // the removed one.
            self.retry_target_queue_now(target);
        }
    }

    /// Returns a target queue whose retry is due, with the first message that waits for it.
    pub(crate) fn next_due_retry(&self, now: u64) -> Option<(QueueId, Sequence)> {
        let (at, target) = self.times.first().filter(|(at, _)| *at <= now)?;
        let list = self.lists.get(target)?;
        debug_assert_eq!(list.retry_at, *at, "`times` disagrees with the wait list");
        Some((*target, *list.entries.first()?))
    }

    /// Returns the earliest retry time.
    pub(crate) fn next_retry_at(&self) -> Option<u64> {
        self.times.first().map(|(at, _)| *at)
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
        if !self.loading.contains(&target) {
            self.loading.push(target);
        }
    }

    /// Whether a refused message is being read from disk to be offered to its target queue again.
    pub(crate) fn is_reading_from_disk(&self) -> bool {
        !self.loading.is_empty()
    }

    /// Schedules an immediate retry for the target queues whose waiting messages were being read
    /// from disk.
    pub(crate) fn record_disk_read_completed(&mut self) {
        for target in std::mem::take(&mut self.loading) {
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
            self.times.remove(&(list.retry_at, target));
            self.times.insert((retry_at, target));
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
        overdue: &mut RefusedMessageLists,
        now: u64,
        accepts: impl Fn(QueueId, u64) -> bool,
    ) -> Vec<u64> {
        let mut taken = Vec::new();
        while let Some((target, sequence)) = overdue.next_due_retry(now) {
            if accepts(target, sequence.0) {
                taken.push(sequence.0);
                overdue.set_queues_to_wait_for(sequence, &[], 0);
            } else {
                overdue.postpone_retry(target, now + 10);
            }
        }
        taken
    }

    #[test]
    fn each_queue_has_its_own_ordered_wait_list() {
        let mut overdue = RefusedMessageLists::default();
        for sequence in [5, 1, 3] {
            overdue.set_queues_to_wait_for(Sequence(sequence), &[A], 10);
            overdue.set_queues_to_wait_for(Sequence(sequence + 1), &[B], 10);
        }
        assert_eq!(overdue.next_retry_at(), Some(10));
        assert!(retry_all_due_messages(&mut overdue, 9, |_, _| true).is_empty());
        assert_eq!(
            retry_all_due_messages(&mut overdue, 10, |target, _| target == B),
            [2, 4, 6]
        );
        assert_eq!(overdue.next_retry_at(), Some(20));
        overdue.retry_target_queue_now(B);
        overdue.retry_target_queue_now(A);
        assert_eq!(
            retry_all_due_messages(&mut overdue, 11, |_, sequence| sequence < 4),
            [1, 3]
        );
        assert_eq!(overdue.remaining_capacity(), COUNT_MAX - 1);
        overdue.set_queues_to_wait_for(Sequence(5), &[], 0);
        assert_eq!(
            (overdue.next_retry_at(), overdue.remaining_capacity()),
            (None, COUNT_MAX)
        );
    }

    #[test]
    fn read_batches_grow_while_messages_are_accepted() {
        let mut overdue = RefusedMessageLists::default();
        for sequence in 0..100 {
            overdue.set_queues_to_wait_for(Sequence(sequence), &[A], 10);
        }
        let mut runs = Vec::new();
        for sequence in 0..4 {
            runs.push(overdue.entries_to_read_from_disk(A).len());
            overdue.set_queues_to_wait_for(Sequence(sequence), &[], 0);
        }
        assert_eq!(runs, [1, 2, 4, 8]);
        assert_eq!(overdue.postpone_retry(A, 20).len(), 16);
        assert_eq!(overdue.entries_to_read_from_disk(A), [Sequence(4)]);
        overdue.record_disk_read_started(A, 30);
        assert_eq!(overdue.next_due_retry(29), None);
        overdue.record_disk_read_completed();
        assert_eq!(overdue.next_due_retry(0), Some((A, Sequence(4))));
    }
}
