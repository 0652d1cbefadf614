//! Adds the retained messages that a replay has matched to their target queues.

use menzil_model::fact::{Chunks, Destination, Entry, Published};
use menzil_model::{Fact, QueueId};

use crate::api::{Context, Refusal};
use crate::publish_rules as rules;
use crate::queue::Overflow;
use crate::retention::{MatchedMessages, Replay, ReplayMatches};
use crate::shard::publish::write_or_reuse_body_chunks;
use crate::shard::{Queues, Shard};

impl Shard {
    pub(super) fn enqueue_replayed_messages(
        &mut self,
        cx: &mut Context<'_>,
        replay: &mut Replay,
    ) -> Result<(), Refusal> {
        let binding = replay.binding.clone();
        let is_there = match binding.destination {
            Destination::Queue(id) => self.queues.by_id.contains_key(&id),
            Destination::Exchange(id) => self.topology.exchange_by_id(id).is_some(),
        };
        if !is_there {
            let [_, destination] = &replay.ends;
            return Err(Refusal::NotFound(destination.clone()));
        }
        if self.topology.has_binding(&binding) {
            return Ok(());
        }
        let mut written = Vec::new();
        let mut volatile = Vec::new();
        if !replay.durable {
            self.record_transient_binding(cx, binding.source);
        }
        let bound = Fact::Bound(binding);
        if replay.durable {
            written.push(bound);
        } else {
            volatile.push(bound);
        }
        let found = std::mem::take(&mut replay.found);
        let mut queues: Vec<QueueId> = found.keys().map(|(queue, _)| *queue).collect();
        queues.dedup();
        let mut bytes = 0;
        let mut ahead = ReplayedMessageTotals::default();
        // Enqueue in delivery order: each queue's highest priority first.
        for ((queue, class), found) in found.into_iter().rev() {
            ahead = ahead.reset_if_other_queue(queue);
            bytes += self.queues.build_replay_records(
                cx.now,
                &mut ahead,
                class,
                found,
                &mut written,
                &mut volatile,
            );
        }
        if !rules::fits_on_disk(cx.log, !written.is_empty() || bytes > 0, bytes) {
            return Err(Refusal::NoRoom);
        }
        let written = match written.len() {
            0 | 1 => written.pop(),
            _ => Some(Fact::Group(written)),
        };
        if let Some(fact) = written {
            let index = self.journal_and_apply(cx, fact, true);
            self.topology_index = self.topology_index.max(index);
        }
        for fact in volatile {
            self.apply_transient_replay(cx, fact);
        }
        for queue in queues {
            // Consumers take replayed entries before the length limit drops the excess.
            if let Some(slot) = self.queues.by_id.slot_of(&queue) {
                self.dispatch(cx, queue, slot);
                self.queues.suspend_if_over_limit(queue, slot);
            }
            self.queues.schedule_queue(queue);
        }
        Ok(())
    }

    /// Applies the replay of a transient binding or message. A transient message that enters a
    /// quorum queue gets its own journal record, and the reply to the bind waits for it.
    fn apply_transient_replay(&mut self, cx: &mut Context<'_>, mut fact: Fact) {
        let mut durable = false;
        if let Fact::Published(published) = &mut fact
            && let Some(message) = &published.message
            && published.entries.iter().any(|entry| entry.durable)
        {
            published.extent = write_or_reuse_body_chunks(cx, message, Chunks::default(), 1);
            durable = true;
        }
        let index = self.journal_and_apply(cx, fact, durable);
        self.topology_index = self.topology_index.max(index);
    }
}

impl Queues {
    /// Builds the journal facts that enqueue one queue's replayed entries. Returns the bytes to be
    /// written.
    fn build_replay_records(
        &mut self,
        now: u64,
        ahead: &mut ReplayedMessageTotals,
        class: u8,
        mut found: ReplayMatches,
        written: &mut Vec<Fact>,
        volatile: &mut Vec<Fact>,
    ) -> u64 {
        let id = ahead.queue;
        let Some(queue) = self.by_id.get_mut(&id) else {
            return 0;
        };
        if queue.settings.overflow != Overflow::DropHead {
            let room =
                |max: Option<u64>, used| max.map_or(u64::MAX, |max: u64| max.saturating_sub(used));
            let count = queue.index.ready_count() + ahead.count;
            let count = room(queue.settings.length_max, count);
            let bytes = queue.index.ready_bytes() + ahead.body_bytes;
            let bytes = room(queue.settings.bytes_max, bytes);
            queue.counters.refused += found.truncate(count, bytes, &self.page_budget);
        }
        let mut next = queue.sequence_for_new_message(class, now, ahead.count);
        ahead.count += found.count();
        let mut bytes = 0;
        for piece in found.into_encoded_matches() {
            match piece {
                MatchedMessages::Stored(page, count) => {
                    let entries = page.load_encoded_entries().shifted(next.0 - 1);
                    next.0 += count;
                    bytes += entries.as_bytes().len() as u64;
                    ahead.body_bytes += entries.summary().body_bytes;
                    let fact = Fact::Copied { queue: id, entries };
                    if queue.is_durable() {
                        written.push(fact);
                    } else {
                        volatile.push(fact);
                    }
                }
                MatchedMessages::Volatile(messages) => {
                    for one in messages {
                        ahead.body_bytes += one.extent.body_bytes;
                        let durable = queue.settings.persists_all_messages();
                        bytes += if durable { one.extent.total_bytes } else { 0 };
                        let entry = Entry {
                            queue: id,
                            sequence: next,
                            expires_at: one.expires_at,
                            durable,
                        };
                        next.0 += 1;
                        volatile.push(Fact::Published(Published {
                            message: Some(one.message),
                            extent: one.extent,
                            entries: std::iter::once(entry).collect(),
                            keys: None,
                        }));
                    }
                }
            }
        }
        bytes
    }
}

/// The count and size of the replayed messages that one queue has accepted so far.
#[derive(Clone, Copy, Debug)]
struct ReplayedMessageTotals {
    queue: QueueId,
    count: u64,
    body_bytes: u64,
}

impl Default for ReplayedMessageTotals {
    fn default() -> Self {
        Self {
            queue: QueueId(0),
            count: 0,
            body_bytes: 0,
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
