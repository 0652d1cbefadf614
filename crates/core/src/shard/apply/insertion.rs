//! Applies the facts that add entries to queues.
//!
//! A *fact* is the content of a journal record, and an *entry* is a message's place in one queue. A
//! *store* is an exchange's internal queue of delayed or retained messages.

use std::sync::Arc;

use menzil_model::fact::{Keys, Origin, Packed, Published, SeenKey};
use menzil_model::{Message, QueueId};

use crate::publish_rules as rules;
use crate::queue::{DeduplicationEntry, MessageMemory, Queue, QueueItem, QueueRole};
use crate::shard::declare::policy::PolicyRefresh;
use crate::shard::queues::NewlyRetainedMessage;
use crate::shard::{NO_COMMIT_WAIT, Queues, ShardSettings};
use crate::stream::Streams;
use crate::topology::Topology;

/// One of the queues that a published message enters.
struct PublishTarget<'a> {
    queue: QueueId,
    /// The message's deduplication keys, for all of its queues.
    keys: Option<&'a Keys>,
    is_message_journaled: bool,
    /// Whether the message enters no other queue.
    is_only: bool,
    /// Whether this is the last of the message's queues.
    is_last: bool,
}

impl Queues {
    /// Adds the entries of a published message to their queues.
    pub(super) fn apply_published_message(
        &mut self,
        settings: &ShardSettings,
        topology: &Topology,
        policy_refresh: &mut PolicyRefresh,
        streams: &mut Streams,
        origin: Origin,
        published: Published,
    ) {
        let Published {
            mut message,
            extent,
            entries,
            keys,
        } = published;
        let is_journaled = rules::is_journaled(&entries);
        // An origin is the message's location in the journal. The default means that it has none.
        let origin = if is_journaled {
            origin
        } else {
            Origin::default()
        };
        let last_position = entries.len().saturating_sub(1);
        for (position, entry) in entries.iter().enumerate() {
            let item = QueueItem::from_entry(entry, origin, extent);
            if entry.queue.is_store() {
                self.ensure_retention_queue(settings, topology, policy_refresh, entry.queue);
            }
            let target = PublishTarget {
                queue: entry.queue,
                keys: keys.as_deref(),
                is_message_journaled: is_journaled,
                is_only: last_position == 0,
                is_last: position == last_position,
            };
            self.apply_published_entry(settings, streams, &target, item, &mut message);
        }
    }

    /// Adds the entry of a published message to one queue.
    #[inline]
    fn apply_published_entry(
        &mut self,
        settings: &ShardSettings,
        streams: &mut Streams,
        target: &PublishTarget<'_>,
        mut item: QueueItem,
        message: &mut Option<Arc<Message>>,
    ) {
        // A lookup by slot also compares the ID, so the default slot finds no queue.
        let slot = self.by_id.slot_of(&target.queue).unwrap_or_default();
        if let Some(session) = self.by_id.offline_dormant_mut(slot, target.queue)
            && session.append(&item, self.arrival_second)
        {
            return;
        }
        let Some(queue) = self.by_id.get_by_slot_mut(slot, target.queue) else {
            // The queue no longer exists, so release the entry's reference to the journal record.
            self.pending_releases.add_removed_entry(&item);
            return;
        };

        if self.is_replicated {
            queue.keep_transient_entry_decoded(&mut item);
            self.has_transient_messages |= !item.durable;
            if self.is_resent_publish && !target.is_message_journaled {
                mark_possible_duplicate(queue, &mut item);
            }
        }

        if let Some(keys) = target.keys
            && let Some(key) = keys.in_queue(target.queue)
        {
            record_key_of_entry(queue, &item, SeenKey { key, at: keys.at });
        }

        if queue.role.is_stream() {
            streams.apply_stream_append(
                self,
                settings,
                target.queue,
                item,
                message.as_ref(),
                target.is_only,
            );
            return;
        }

        queue.record_arrival(self.arrival_second);
        // The last queue takes the message, which saves a reference count update.
        let content = if target.is_last {
            message.take()
        } else {
            message.clone()
        };

        insert_entry(
            queue,
            &mut self.content_memory,
            &mut self.newly_retained,
            item,
            content,
        );
    }

    /// Loads a block of encoded entries into a queue. `index` is the journal index of the fact that
    /// holds them.
    pub(super) fn restore_index_page(&mut self, index: u64, queue: QueueId, entries: Packed) {
        let Some(queue) = self.by_id.get_mut(&queue) else {
            return;
        };
        if self.is_replicated {
            queue.commit_wait.wait_for_enqueue_commit(index);
            self.has_transient_messages |= !queue.is_durable();
        }
        queue.record_arrival(self.arrival_second);
        let summary = entries.summary();
        if !queue.holds_delayed_messages() {
            queue.advance_sequence_past(summary.last);
        }

        if let Some(session) = queue.role.session_mut() {
            // A new QoS 0 message must not overtake the restored entries.
            session.qos0_barrier = session.qos0_barrier.max(summary.last);
        }
        if let Some(stream) = queue.role.stream_mut() {
            // The sequence of a stream entry is the offset that follows its last message.
            stream.last_entry_offset = summary.last.0.saturating_sub(1);
            stream.last_change_index = index;
            stream.last_copy_index = index;
        }
        queue.counters.entered += summary.count;
        if let Some(groups) = &mut queue.message_groups {
            for entry in entries.entries() {
                groups.record_insert(entry.sequence);
            }
        }
        queue.index.load_entries_from_checkpoint(entries, summary);
    }

    /// Restores a queue's deduplication keys, which are durable and already committed.
    pub(super) fn apply_deduplication_keys(&mut self, queue: QueueId, keys: &[SeenKey]) {
        let Some(queue) = self.by_id.get_mut(&queue) else {
            return;
        };
        for &SeenKey { key, at } in keys {
            queue.record_deduplication_key(
                DeduplicationEntry {
                    key,
                    arrived_at: at,
                    index: NO_COMMIT_WAIT,
                },
                true,
            );
        }
    }
}

/// Inserts a new entry into a queue that is not a stream. If the queue is a store that is being
/// replayed to a new binding, the message is also added to `newly_retained`, so that the replay
/// sees it.
#[inline]
fn insert_entry(
    queue: &mut Queue,
    content_memory: &mut MessageMemory,
    newly_retained: &mut Vec<NewlyRetainedMessage>,
    item: QueueItem,
    content: Option<Arc<Message>>,
) {
    queue.advance_sequence_past(item.sequence);
    queue.counters.entered += 1;

    let memory_limit = if queue.holds_delayed_messages() && item.is_on_disk() {
        queue.make_room_for_delayed_message(item.sequence)
    } else {
        content_memory.memory_limit_for_entry(queue, &item, queue.has_consumer_or_mqtt_client())
    };
    if let Some(session) = queue.role.session_mut() {
        session.record_enqueued_message(item.sequence);
    }

    if queue.is_being_replayed()
        && let Some(message) = &content
    {
        newly_retained.push(NewlyRetainedMessage {
            store: queue.definition.id,
            item,
            message: Arc::clone(message),
        });
    }
    queue.index.insert(item, content, memory_limit);
    if let Some(groups) = &mut queue.message_groups {
        groups.record_insert(item.sequence);
    }
}

/// Records the deduplication key of a new entry. The confirm of a duplicate waits for the entry's
/// commit only if the entry is durable.
fn record_key_of_entry(queue: &mut Queue, item: &QueueItem, seen: SeenKey) {
    let key_entry = DeduplicationEntry {
        key: seen.key,
        arrived_at: seen.at,
        index: if item.durable {
            item.origin.index
        } else {
            NO_COMMIT_WAIT
        },
    };
    queue.record_deduplication_key(key_entry, item.durable);
}

/// Flags an entry as redelivered because its publisher is resending after a change of leader.
fn mark_possible_duplicate(queue: &Queue, item: &mut QueueItem) {
    if matches!(queue.role, QueueRole::Classic | QueueRole::Session(_)) {
        item.redelivered = true;
        // The compact encoding of new entries cannot hold the redelivered flag.
        item.must_stay_decoded = true;
    }
}
