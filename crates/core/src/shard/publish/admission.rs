//! Decides which target queues accept a published message.
//!
//! This check is called *admission*. It produces the *entries*, one for each accepting queue, but
//! does not enqueue them. Two kinds of internal queue can be targets: a *store* holds an exchange's
//! delayed or retained messages, and a *backlog* holds messages for a database.

use std::sync::Arc;

use menzil_model::fact::{Chunks, Entries, Entry, Keys, MessageKey, Published};
use menzil_model::{Fact, Map, Message, Properties, QueueId, Sequence};
use smallvec::SmallVec;

use super::chunks::write_or_reuse_body_chunks;
use crate::api::Context;
use crate::delivery::RoutedPublish;
use crate::publish_rules as rules;
use crate::publish_rules::PendingTotals;
use crate::queue::{Overflow, Queue, StoredQueue};
use crate::shard::ingest::DatabaseIngestState;
use crate::shard::monitoring::Monitoring;
use crate::shard::publish::deduplicate::{
    PendingDeduplicationKeys, QueuesWithDuplicate, deduplication_keys_of,
};
use crate::shard::session::Sessions;
use crate::shard::{Clients, Queues, Shard, ShardSettings};

/// Queue entries of a publish or a transaction that are accepted but not yet enqueued.
#[derive(Debug, Default)]
pub(crate) struct PendingEntries {
    /// Whether the entries belong to a transaction. A transaction accepts several messages before
    /// enqueueing any, so `by_queue` must list all its entries to give later ones the right
    /// sequences. For a single publish it lists only the entries for queues with a length limit.
    is_transaction: bool,
    /// The bytes of the messages that must be written to the journal.
    pub(crate) durable_bytes: u64,
    by_queue: Map<QueueId, PendingQueueEntries>,
    /// The queues in `by_queue`, in the order in which they were added.
    pub(super) queue_order: SmallVec<[QueueId; 2]>,
    keys: PendingDeduplicationKeys,
    /// The journal records that already hold the chunks of the message's large body, if any.
    pub(crate) chunks: Chunks,
}

/// The pending entries of one queue.
#[derive(Debug, Default)]
struct PendingQueueEntries {
    entries: SmallVec<[PendingEntry; 1]>,
    /// The total size of the entries, as the queue's limit counts it.
    size: u64,
}

/// What a length limit needs to know about an entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingEntry {
    pub(super) sequence: Sequence,
    /// The entry's size, as the queue's limit counts it.
    pub(super) size: u64,
    pub(super) durable: bool,
}

impl PendingEntries {
    pub(crate) fn for_transaction() -> Self {
        Self {
            is_transaction: true,
            ..Self::default()
        }
    }

    pub(super) fn entries_of(&self, queue: QueueId) -> &[PendingEntry] {
        self.by_queue
            .get(&queue)
            .map_or(&[], |pending| &pending.entries)
    }

    /// Returns the number and total size of a queue's pending entries.
    pub(crate) fn totals_of(&self, queue: QueueId) -> PendingTotals {
        match self.by_queue.get(&queue) {
            Some(pending) => PendingTotals {
                count: pending.entries.len() as u64,
                bytes: pending.size,
            },
            None => PendingTotals::NONE,
        }
    }

    pub(crate) fn add(&mut self, queue: QueueId, sequence: Sequence, size: u64, durable: bool) {
        let pending = self.by_queue.entry(queue).or_default();
        if pending.entries.is_empty() {
            self.queue_order.push(queue);
        }
        pending.entries.push(PendingEntry {
            sequence,
            size,
            durable,
        });
        pending.size += size;
    }
}

/// The result of checking one message against its target queues.
#[derive(Default)]
pub(crate) struct AdmissionResult {
    /// The entries to create in the queues that accept the message.
    pub(crate) entries: Entries,
    /// The message's deduplication keys in the queues that accept it.
    pub(crate) deduplication_keys: Option<Box<Keys>>,
    /// The queues that refused the message.
    pub(crate) refused_by: Vec<QueueId>,
    /// The refusing queues that dead-letter the message.
    pub(crate) dead_lettered_by: Vec<QueueId>,
    /// Whether a refusal was caused by a full disk instead of a queue limit.
    pub(crate) is_disk_full: bool,
    /// The queues in which the message is a duplicate.
    pub(crate) duplicates: QueuesWithDuplicate,
    /// Other state changes written in the message's journal record, such as its MQTT retained state
    /// or packet identifier.
    pub(crate) accompanying_facts: Vec<Fact>,
    /// Whether the message should have become an MQTT retained message but there was no room.
    pub(crate) is_retain_refused: bool,
    /// Whether viewers (subscriptions of the HTTP API) get a copy. Like MQTT subscribers, they get
    /// none if an atomic publish is refused.
    pub(crate) has_matching_viewer: bool,
}

impl AdmissionResult {
    /// Whether the publisher gets a nack.
    pub(crate) fn is_refused(&self) -> bool {
        !self.refused_by.is_empty() || self.is_retain_refused
    }

    /// Whether the message, or a state change that accompanies it, must be written to the journal.
    pub(crate) fn needs_journal_record(&self) -> bool {
        self.has_durable_entry() || !self.accompanying_facts.is_empty()
    }

    /// Whether any entry is durable, so that the entries can read the message from the journal.
    pub(crate) fn has_durable_entry(&self) -> bool {
        rules::is_journaled(&self.entries)
    }

    /// Whether the publish changes anything: it creates a queue entry or changes MQTT state. If
    /// only some queues accept the message, both this and [`Self::is_refused`] are true.
    pub(crate) fn is_accepted(&self) -> bool {
        !self.entries.is_empty() || !self.accompanying_facts.is_empty()
    }

    /// Builds the journal fact for the published message, which will be at position `part` in its
    /// record, and returns it with the accompanying facts. `chunks` are the existing records of a
    /// large body; if empty, they are written now.
    pub(crate) fn into_facts(
        mut self,
        cx: &mut Context<'_>,
        message: Arc<Message>,
        chunks: Chunks,
        part: usize,
    ) -> (Fact, Vec<Fact>) {
        // If the message is written, each entry holds one reference to its chunks. An MQTT retained
        // message holds one more reference, and its fact must also record where the message is
        // stored.
        let mut references = if self.has_durable_entry() {
            self.entries.len()
        } else {
            0
        };
        let retained = self.accompanying_facts.iter_mut().find_map(|fact| {
            let Fact::Retained { kept, .. } = fact else {
                return None;
            };
            kept.as_mut()
        });
        if retained.is_some() {
            references += 1;
        }

        let extent = write_or_reuse_body_chunks(cx, &message, chunks, references);
        if let Some(retained) = retained {
            retained.extent = extent;
            retained.origin.part = u32::try_from(part).unwrap_or(u32::MAX);
        }
        let published = Fact::Published(Published {
            message: Some(message),
            extent,
            entries: self.entries,
            keys: self.deduplication_keys,
        });
        (published, self.accompanying_facts)
    }

    /// Whether a queue accepts the message or already has it, not counting exchanges that retain or
    /// delay it.
    pub(crate) fn reaches_a_queue(&self) -> bool {
        let mut entries = self.entries.iter();
        !self.duplicates.is_empty() || entries.any(|entry| !entry.queue.is_store())
    }
}

/// The parts of a shard that decide which recipients accept a message.
pub(crate) struct AdmissionChecker<'a> {
    pub(crate) queues: &'a mut Queues,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) monitoring: &'a mut Monitoring,
    pub(crate) clients: &'a Clients,
    pub(crate) ingest: &'a DatabaseIngestState,
    pub(crate) settings: &'a ShardSettings,
}

impl Shard {
    #[inline]
    pub(crate) fn admission_checker(&mut self) -> AdmissionChecker<'_> {
        AdmissionChecker {
            queues: &mut self.queues,
            sessions: &mut self.sessions,
            monitoring: &mut self.monitoring,
            clients: &self.clients,
            ingest: &self.ingest,
            settings: &self.settings,
        }
    }
}

impl AdmissionChecker<'_> {
    /// Checks which targets accept the message. No entry is enqueued yet.
    ///
    /// With `atomic`, a refusal by one queue removes the entries of all queues. The accepted
    /// entries are added to `pending`, where later checks need them.
    pub(crate) fn check_admission(
        &mut self,
        cx: &mut Context<'_>,
        publish: &RoutedPublish,
        atomic: bool,
        pending: &mut PendingEntries,
    ) -> AdmissionResult {
        let mut admission = AdmissionResult::default();
        let durable_bytes = pending.durable_bytes + publish.message.total_bytes();
        let mut keys = self.admit_to_queues(cx, publish, durable_bytes, pending, &mut admission);

        if !admission.refused_by.is_empty() && atomic {
            admission.entries.clear();
            keys.clear();
        } else {
            admission.has_matching_viewer = publish.has_viewers;
            self.admit_to_sessions(cx, publish, pending, &mut admission);
            self.sessions.admit_retained_message(
                self.monitoring,
                &self.settings.sessions,
                cx,
                publish,
                durable_bytes,
                &mut admission,
            );
        }

        if admission.needs_journal_record() {
            pending.durable_bytes = durable_bytes;
        }
        self.add_pending_entries(&admission, publish, pending);
        admission.deduplication_keys = deduplication_keys_of(cx.now, keys);
        admission
    }

    /// Adds each target queue's decision to `admission`. Returns the message's deduplication keys
    /// in the queues that accept it.
    #[inline]
    fn admit_to_queues(
        &mut self,
        cx: &Context<'_>,
        publish: &RoutedPublish,
        durable_bytes: u64,
        pending: &mut PendingEntries,
        admission: &mut AdmissionResult,
    ) -> SmallVec<[(QueueId, MessageKey); 1]> {
        let mut keys = SmallVec::new();
        let persistent = self.queues.is_persistent(publish);
        for id in &publish.targets {
            if id.is_backlog() {
                self.check_ingest_queue_accepts(
                    cx,
                    *id,
                    publish,
                    pending,
                    durable_bytes,
                    admission,
                );
                continue;
            }
            let Some(queue) = self.queues.by_id.get(id) else {
                // The queue was deleted after the message was routed, which can happen in a
                // transaction. Refuse, so that the loss is not silent.
                if !id.is_store() {
                    admission.refused_by.push(*id);
                }
                continue;
            };

            // A delayed message is stored on disk regardless of its delivery mode.
            let durable =
                rules::is_entry_durable(queue, persistent || queue.holds_delayed_messages());
            let key = self.queues.deduplication_key(*id, publish);
            let original_index = key.and_then(|key| {
                self.queues
                    .find_original_of_duplicate(cx.now, *id, key, durable, &pending.keys)
            });
            if let Some(index) = original_index {
                // A duplicate was already accepted, so the limits below must not refuse it.
                admission.duplicates.add(*id, index);
                continue;
            }

            let overflow = queue.settings.overflow;
            let is_full = overflow != Overflow::DropHead
                && self
                    .queues
                    .is_queue_full(self.clients, *id, pending, &publish.message);
            let is_disk_full = !is_full && !rules::fits_on_disk(cx.log, durable, durable_bytes);
            if is_full || is_disk_full {
                admission.is_disk_full |= is_disk_full;
                admission.refused_by.push(*id);
                if is_full && overflow == Overflow::RejectPublishDeadLetter {
                    admission.dead_lettered_by.push(*id);
                }
                self.count_refusal(*id, is_disk_full);
                continue;
            }
            let Some(queue) = self.queues.by_id.get(id) else {
                continue;
            };

            let entry = new_entry(cx.now, queue, publish, pending, durable);
            admission.entries.push(entry);
            if let Some(key) = key {
                keys.push((*id, key));
                if pending.is_transaction {
                    pending.keys.add(*id, key, durable);
                }
            }
        }
        keys
    }

    fn count_refusal(&mut self, id: QueueId, is_disk_full: bool) {
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            queue.counters.refused += 1;
            if is_disk_full {
                queue.counters.refused_for_disk += 1;
            }
        }
    }

    /// Adds the accepted entries that a transaction or a length limit must know of to `pending`.
    #[inline]
    fn add_pending_entries(
        &self,
        admission: &AdmissionResult,
        publish: &RoutedPublish,
        pending: &mut PendingEntries,
    ) {
        for entry in &admission.entries {
            let slot = self.queues.by_id.slot_of(&entry.queue).unwrap_or_default();
            let size = match self.queues.by_id.get_stored(slot, entry.queue) {
                Some(StoredQueue::Queue(queue))
                    if pending.is_transaction || queue.has_length_limit() =>
                {
                    Some(queue.message_size_for_limit(&publish.message))
                }
                Some(StoredQueue::Offline(session)) => {
                    let size = if session.settings.counts_payloads {
                        publish.message.body_bytes()
                    } else {
                        publish.message.total_bytes()
                    };
                    (pending.is_transaction || session.would_exceed_length_limit(1, size))
                        .then_some(size)
                }
                Some(StoredQueue::Queue(_)) | None => None,
            };
            if let Some(size) = size {
                pending.add(entry.queue, entry.sequence, size, entry.durable);
            }
        }
    }
}

/// Builds the entry that places a message in a queue, behind the queue's pending entries.
#[inline]
fn new_entry(
    now: u64,
    queue: &Queue,
    publish: &RoutedPublish,
    pending: &PendingEntries,
    durable: bool,
) -> Entry {
    let id = queue.definition.id;
    let mut offset = pending.entries_of(id).len() as u64;
    // A delayed message is ordered by its due time, and its TTL starts only then.
    let (ordering_time, ttl) = if queue.holds_delayed_messages() {
        offset += queue.delay_counter_offset(now);
        (now.saturating_add(publish.delay_ms), None)
    } else {
        (now, publish.ttl)
    };

    let has_priority = || Properties::stored_has_priority(publish.message.properties());
    let priority = queue
        .order
        .effective_priority(publish.priority, has_priority);
    Entry {
        queue: id,
        sequence: queue.sequence_for_new_message(priority, ordering_time, offset),
        expires_at: queue.expires_at(now, ttl),
        durable,
    }
}
