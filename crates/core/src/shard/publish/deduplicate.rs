//! Message deduplication in queues. Duplicates are detected before anything is written, and the
//! deduplication keys are stored in the message's record.
//!
//! A queue remembers the keys of its latest messages in two *windows*: one for durable messages and
//! one for transient messages. The *original* of a duplicate is the earlier message with the same
//! key.

use menzil_model::fact::{Keys, MessageKey};
use menzil_model::{Map, QueueId};
use smallvec::SmallVec;

use crate::delivery::RoutedPublish;
use crate::queue::deduplication_key_of;
use crate::shard::Queues;

/// The queues in which a message is a duplicate.
#[derive(Debug, Default)]
pub(crate) struct QueuesWithDuplicate {
    pub(crate) queues: SmallVec<[QueueId; 1]>,
    /// The journal index at whose commit the originals of these duplicates are on disk.
    pub(crate) commit_index: u64,
}

impl QueuesWithDuplicate {
    pub(crate) fn add(&mut self, queue: QueueId, original_index: u64) {
        self.queues.push(queue);
        self.commit_index = self.commit_index.max(original_index);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }
}

/// Deduplication keys of messages that are accepted but not yet enqueued, by queue and durability.
#[derive(Debug, Default)]
pub(crate) struct PendingDeduplicationKeys {
    by_window: Map<(QueueId, bool), DeduplicationKeyPositions>,
}

/// The keys that are about to be added to one window.
#[derive(Debug, Default)]
struct DeduplicationKeyPositions {
    /// The number of pending keys, including repeated ones.
    count: u64,
    /// The position of each key's last occurrence among the pending messages, counted from 0.
    last_position: Map<MessageKey, u64>,
}

impl PendingDeduplicationKeys {
    pub(crate) fn add(&mut self, queue: QueueId, key: MessageKey, durable: bool) {
        let positions = self.by_window.entry((queue, durable)).or_default();
        positions.last_position.insert(key, positions.count);
        positions.count += 1;
    }
}

impl Queues {
    /// Returns the message's deduplication key in a queue, if the queue deduplicates.
    pub(crate) fn deduplication_key(
        &self,
        queue: QueueId,
        publish: &RoutedPublish,
    ) -> Option<MessageKey> {
        let rule = self.by_id.get(&queue)?.settings.deduplication.as_deref()?;
        // A message that the broker moves, such as a dead letter, is never dropped as a duplicate.
        if publish.is_moved {
            return None;
        }
        deduplication_key_of(rule.header.as_ref(), publish.message.properties())
    }

    /// Returns the deduplication keys of an imported message. The message is always stored, but its
    /// keys are recorded so that a publisher's retry is dropped.
    pub(crate) fn deduplication_keys_of_import(
        &self,
        now: u64,
        publish: &RoutedPublish,
    ) -> Option<Box<Keys>> {
        let keys = publish.targets.iter().filter_map(|id| {
            let rule = self.by_id.get(id)?.settings.deduplication.as_deref()?;
            let key = deduplication_key_of(rule.header.as_ref(), publish.message.properties())?;
            Some((*id, key))
        });
        deduplication_keys_of(now, keys.collect())
    }

    /// Returns the journal index of the original if the queue has stored this key before. A durable
    /// message is never a duplicate of a transient one, because its confirm promises that it is on
    /// disk.
    pub(crate) fn find_original_of_duplicate(
        &self,
        now: u64,
        id: QueueId,
        key: MessageKey,
        durable: bool,
        pending: &PendingDeduplicationKeys,
    ) -> Option<u64> {
        let queue = self.by_id.get(&id)?;
        let rule = queue.settings.deduplication.as_deref()?;
        let find_in_window = |is_durable| {
            let pending = pending.by_window.get(&(id, is_durable));
            let pending_count = pending.map_or(0, |positions| positions.count);
            let last_position = pending.and_then(|positions| positions.last_position.get(&key));
            if last_position.is_some_and(|position| pending_count - position <= rule.size) {
                // The original is in the same transaction, whose commit is awaited anyway, so the
                // index to wait for is 0.
                return Some(0);
            }
            let window = queue
                .deduplication_windows
                .as_ref()?
                .window_for_durability(is_durable);
            // Each pending key will push one old key out of the window.
            window
                .find(key, pending_count, now, rule)
                .map(|original| original.index)
        };
        let durable_original = find_in_window(true);
        if durable || durable_original.is_some() {
            return durable_original;
        }
        find_in_window(false)
    }

    /// Updates the counters for duplicates that were not stored.
    pub(crate) fn count_duplicates(&mut self, duplicates: &QueuesWithDuplicate) {
        for id in &duplicates.queues {
            self.counters.deduplicated += 1;
            if let Some(queue) = self.by_id.get_mut(id) {
                queue.counters.deduplicated += 1;
            }
        }
    }
}

/// Builds the deduplication keys for the record of a message that is enqueued now.
pub(crate) fn deduplication_keys_of(
    now: u64,
    keys: SmallVec<[(QueueId, MessageKey); 1]>,
) -> Option<Box<Keys>> {
    if keys.is_empty() {
        return None;
    }
    Some(Box::new(Keys { at: now, of: keys }))
}
