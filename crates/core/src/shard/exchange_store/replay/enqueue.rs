//! Adds the retained messages that a replay has matched to their target queues.
//!
//! A *replay* gives a new binding the messages that its exchange has retained. A message that is in
//! the journal is not written again: its new queue entry refers to the existing record.

use std::collections::BTreeMap;

use menzil_model::fact::{Chunks, Destination, Entry, Published};
use menzil_model::{Fact, QueueId};

use crate::api::{Context, Refusal};
use crate::publish_rules as rules;
use crate::queue::Overflow;
use crate::retention::{MatchedMessages, Replay, ReplayMatches};
use crate::shard::publish::{combine_into_atomic_record, write_or_reuse_body_chunks};
use crate::shard::{Queues, Shard};

/// A replay passes a block if it and the queue are no larger than this together, so that a subscriber can start.
const UNBLOCKED_QUEUE_BYTES_MAX: u64 = 1 << 20;
/// The space that a replayed entry can take in the journal, the checkpoints and their reserves.
const ENTRY_BYTES: u64 = 16;

impl Shard {
    /// Creates the binding of a completed replay, and enqueues the messages that it matched. The
    /// durable changes are one journal record.
    pub(super) fn enqueue_replayed_messages(
        &mut self,
        cx: &mut Context<'_>,
        replay: &mut Replay,
    ) -> Result<(), Refusal> {
        let binding = replay.binding.clone();
        let destination_exists = match binding.destination {
            Destination::Queue(id) => self.queues.by_id.contains_key(&id),
            Destination::Exchange(id) => self.topology.exchange_by_id(id).is_some(),
        };
        if !destination_exists {
            let [_, destination] = &replay.source_and_destination;
            return Err(Refusal::NotFound(destination.clone()));
        }
        // Another request created the same binding during the replay.
        if self.topology.has_binding(&binding) {
            return Ok(());
        }

        let mut durable_facts = Vec::new();
        let mut transient_facts = Vec::new();
        let bound = Fact::Bound(binding);
        if replay.durable {
            durable_facts.push(bound);
        } else {
            self.record_transient_binding(cx, replay.binding.source);
            transient_facts.push(bound);
        }

        let matches = std::mem::take(&mut replay.scanned_matches);
        let mut added_bytes = BTreeMap::new();
        let mut journal_bytes = 0;
        let mut new_bytes = 0;
        let mut totals = ReplayedMessageTotals::default();
        // Enqueue in delivery order: each queue's highest priority first.
        for ((queue, priority), matches) in matches.into_iter().rev() {
            totals = totals.reset_if_other_queue(queue);
            new_bytes += matches.count() * ENTRY_BYTES + matches.memory_only_bytes();
            journal_bytes += self.queues.build_replay_facts(
                cx.now,
                &mut totals,
                priority,
                matches,
                &mut durable_facts,
                &mut transient_facts,
            );
            added_bytes.insert(queue, self.queues.kept_bytes(totals));
        }
        if replay.requester.is_client() {
            self.check_replay_blocks(&added_bytes)?;
            if self.has_blocks() {
                // The queue keeps its messages on disk after the exchange has dropped them.
                new_bytes = new_bytes.max(added_bytes.values().max().map_or(0, |bytes| bytes / 2));
            }
            if let Some(reason) = self.find_shortage_for_replay(cx.log, new_bytes) {
                return Err(Refusal::BlockedReplay(reason));
            }
        }
        // This check comes last, because it allocates the space.
        let needs_journal = !durable_facts.is_empty() || journal_bytes > 0;
        if !rules::fits_on_disk(cx.log, needs_journal, journal_bytes) {
            return Err(Refusal::NoRoom);
        }

        self.monitoring.count_additions(&self.queues, &added_bytes);
        self.apply_replay_facts(cx, durable_facts, transient_facts);
        self.dispatch_replayed_entries(cx, added_bytes.into_keys());
        Ok(())
    }

    /// Refuses a large replay where a publish would wait. The replay cannot wait, because its exchange
    /// would have to retain every message meanwhile.
    fn check_replay_blocks(&mut self, added_bytes: &BTreeMap<QueueId, u64>) -> Result<(), Refusal> {
        self.monitoring
            .measure_recipients(&self.queues, added_bytes.keys().copied());
        let total_bytes: u64 = added_bytes.values().sum();
        for (&id, &bytes) in added_bytes {
            let queue = self.queues.by_id.get(&id);
            let ready_bytes = queue.map_or(0, |queue| queue.index.ready_total_bytes());
            if bytes > 0
                && ready_bytes + total_bytes > UNBLOCKED_QUEUE_BYTES_MAX
                && let Some(block) = self
                    .block_of_queue(id, bytes)
                    .or_else(|| self.block_of_quota())
            {
                return Err(Refusal::BlockedReplay(block.reason));
            }
        }
        Ok(())
    }

    /// Writes the durable facts as one journal record, and then applies the transient facts.
    fn apply_replay_facts(
        &mut self,
        cx: &mut Context<'_>,
        durable_facts: Vec<Fact>,
        transient_facts: Vec<Fact>,
    ) {
        if let Some(fact) = combine_into_atomic_record(durable_facts) {
            let durable = true;
            let index = self.journal_and_apply(cx, fact, durable);
            // The reply to the bind waits for the commit of this index.
            self.topology_index = self.topology_index.max(index);
        }
        for fact in transient_facts {
            self.apply_transient_replay(cx, fact);
        }
    }

    fn dispatch_replayed_entries(
        &mut self,
        cx: &mut Context<'_>,
        queues: impl Iterator<Item = QueueId>,
    ) {
        for queue in queues {
            // Consumers take replayed entries before the length limit drops the excess.
            if let Some(slot) = self.queues.by_id.slot_of(&queue) {
                self.dispatch(cx, queue, slot);
                self.queues.suspend_if_over_limit(queue, slot);
            }
            self.queues.schedule_queue(queue);
        }
    }

    /// Applies the replay of a transient binding or message. A transient message that enters a
    /// quorum queue gets its own journal record, and the reply to the bind waits for it.
    fn apply_transient_replay(&mut self, cx: &mut Context<'_>, mut fact: Fact) {
        let mut durable = false;
        if let Fact::Published(published) = &mut fact
            && let Some(message) = &published.message
            && published.entries.iter().any(|entry| entry.durable)
        {
            let reusable_chunks = Chunks::default();
            let reference_count = 1;
            published.extent =
                write_or_reuse_body_chunks(cx, message, reusable_chunks, reference_count);
            durable = true;
        }
        let index = self.journal_and_apply(cx, fact, durable);
        self.topology_index = self.topology_index.max(index);
    }
}

impl Queues {
    /// Estimates how much of a replay stays in its queue, whose length limit may drop the rest.
    fn kept_bytes(&self, totals: ReplayedMessageTotals) -> u64 {
        let settings = match self.by_id.get(&totals.queue) {
            Some(queue) if !queue.has_dead_letter_exchange() => &queue.settings,
            Some(_) | None => return totals.total_bytes,
        };
        let average_bytes = totals.total_bytes.div_ceil(totals.count.max(1));
        let by_length = settings
            .length_max
            .map(|count| count.saturating_mul(average_bytes));
        by_length
            .into_iter()
            .chain(settings.bytes_max)
            .fold(totals.total_bytes, u64::min)
    }

    /// Builds the journal facts that enqueue one queue's replayed entries. Returns the bytes to be
    /// written.
    fn build_replay_facts(
        &mut self,
        now: u64,
        totals: &mut ReplayedMessageTotals,
        priority: u8,
        mut matches: ReplayMatches,
        durable_facts: &mut Vec<Fact>,
        transient_facts: &mut Vec<Fact>,
    ) -> u64 {
        let id = totals.queue;
        let Some(queue) = self.by_id.get_mut(&id) else {
            return 0;
        };
        // A queue that rejects publishes when it is full gets only the matches that fit.
        if queue.settings.overflow != Overflow::DropHead {
            let count = queue.index.ready_count() + totals.count;
            let bytes = queue.index.ready_bytes() + totals.body_bytes;
            let count_max = remaining_capacity(queue.settings.length_max, count);
            let bytes_max = remaining_capacity(queue.settings.bytes_max, bytes);
            queue.counters.refused += matches.truncate(count_max, bytes_max, &self.page_budget);
        }

        let mut next_sequence = queue.sequence_for_new_message(priority, now, totals.count);
        totals.count += matches.count();
        let mut journal_bytes = 0;
        for batch in matches.into_encoded_matches() {
            match batch {
                MatchedMessages::Stored(page, count) => {
                    // A page is an encoded batch of entries, numbered from 1. Renumber them to
                    // start at `next_sequence`.
                    let entries = page.load_encoded_entries().shifted(next_sequence.0 - 1);
                    next_sequence.0 += count;
                    journal_bytes += entries.as_bytes().len() as u64;
                    let summary = entries.summary();
                    totals.body_bytes += summary.body_bytes;
                    totals.total_bytes += summary.total_bytes;
                    let fact = Fact::Copied { queue: id, entries };
                    if queue.is_durable() {
                        durable_facts.push(fact);
                    } else {
                        transient_facts.push(fact);
                    }
                }
                // These messages are only in memory, so each is published with its content.
                // `apply_transient_replay` journals those that get a durable entry.
                MatchedMessages::MemoryOnly(messages) => {
                    for matched in messages {
                        totals.body_bytes += matched.extent.body_bytes;
                        totals.total_bytes += matched.extent.total_bytes;
                        let durable = queue.settings.persists_all_messages();
                        if durable {
                            journal_bytes += matched.extent.total_bytes;
                        }
                        let entry = Entry {
                            queue: id,
                            sequence: next_sequence,
                            expires_at: matched.expires_at,
                            durable,
                        };
                        next_sequence.0 += 1;
                        transient_facts.push(Fact::Published(Published {
                            message: Some(matched.message),
                            extent: matched.extent,
                            entries: std::iter::once(entry).collect(),
                            keys: None,
                        }));
                    }
                }
            }
        }
        journal_bytes
    }
}

/// The count and size of the replayed messages that one queue has accepted so far.
#[derive(Clone, Copy, Debug)]
struct ReplayedMessageTotals {
    queue: QueueId,
    count: u64,
    body_bytes: u64,
    total_bytes: u64,
}

impl Default for ReplayedMessageTotals {
    fn default() -> Self {
        Self {
            queue: QueueId(0),
            count: 0,
            body_bytes: 0,
            total_bytes: 0,
        }
    }
}

impl ReplayedMessageTotals {
    /// Keeps the totals for the same queue, and resets them for a different one.
    fn reset_if_other_queue(self, queue: QueueId) -> Self {
        if self.queue == queue {
            return self;
        }
        Self {
            queue,
            ..Self::default()
        }
    }
}

/// Returns how much of an optional limit is unused.
fn remaining_capacity(limit: Option<u64>, used: u64) -> u64 {
    limit.map_or(u64::MAX, |limit| limit.saturating_sub(used))
}
