//! Follower mode: a shard that applies the committed facts of a leader and decides nothing.
//!
//! A *fact* is the content of a journal record. The journal keeps a record for as long as queue
//! entries or retained messages refer to it. [`Shard::for_each_reference`] lists those references
//! as *runs*, each of which is a first index and a number of consecutive records.
//!
//! A follower stores every journal record with a reference count of zero, and derives the counts by
//! applying the facts. Invariant: after [`Shard::finish_following`] has returned false, the counts
//! reported to the log equal those of [`Shard::for_each_reference`].

use menzil_model::fact::{Chunks, Origin};
use menzil_model::{Fact, QueueId};

use crate::api::Log;
use crate::shard::apply::resets_virtual_host;
use crate::shard::declare::policy::policy_refresh_batch_size;
use crate::shard::{Queues, Shard};

impl Shard {
    /// Makes a recovered shard a replication follower. Call it once, after the last
    /// [`Shard::apply`] and after [`Shard::for_each_reference`]. [`Shard::start`] promotes it to
    /// leader.
    pub fn start_following(&mut self) {
        self.queues.pending_releases.enable_reference_release();
    }

    /// Applies a journal fact that the leader committed, and reports to `log` the references to
    /// journal records that it creates. Appends nothing.
    pub fn follow(&mut self, index: u64, fact: Fact, log: &mut dyn Log) {
        let Fact::Group(facts) = fact else {
            self.apply_replicated_change(Origin { index, part: 0 }, fact, log);
            return;
        };
        for (part, fact) in (0..).zip(facts) {
            self.apply_replicated_change(Origin { index, part }, fact, log);
        }
    }

    /// Applies one part of a fact, after updating the reference counts that the part affects.
    /// `Published` adds entries for a new message. `Copied` and `Page` add entries for messages
    /// that are already in the journal.
    fn apply_replicated_change(&mut self, origin: Origin, fact: Fact, log: &mut dyn Log) {
        if let Fact::Published(published) = &fact {
            if published.entries.iter().any(|entry| entry.durable) {
                let count = u32::try_from(published.entries.len()).unwrap_or(u32::MAX);
                add_journal_references(log, origin.index, published.extent.chunks, count);
            }
        } else if let Fact::Copied { queue, entries } | Fact::Page { queue, entries } = &fact {
            self.queues.ensure_retention_queue(
                &self.settings,
                &self.topology,
                &mut self.policy_refresh,
                *queue,
            );
            if self.queues.by_id.contains_key(queue) {
                entries.for_each_reference(&mut |first, count| log.retain_run(first, count));
            }
        } else if let Fact::Retained {
            kept: Some(retained),
            ..
        } = &fact
        {
            let is_in_same_record = retained.origin.index == 0;
            let index = if is_in_same_record {
                origin.index
            } else {
                retained.origin.index
            };
            add_journal_references(log, index, retained.extent.chunks, 1);
        } else if let Fact::Returned { queue, .. } | Fact::Dying { queue, .. } = &fact {
            // These facts record requeued messages and pending dead letters.
            self.queues.compact_queue_on_follower(*queue);
        } else if resets_virtual_host(&self.name, &fact) {
            // The fact empties the shard, so release all its references first.
            self.for_each_reference(&mut |first, count, _| log.release_run(first, count));
            while self.finish_following(log) {}
            self.apply_state_change(origin, fact);
            self.start_following();
            return;
        }
        self.apply_state_change(origin, fact);
    }

    /// Tells `log` about a bounded number of records that are no longer needed, and does a
    /// follower's housekeeping. Call it after each batch of [`Shard::follow`] calls, and again
    /// while it returns true.
    pub fn finish_following(&mut self, log: &mut dyn Log) -> bool {
        self.topology.run_cleanup();
        // The time passed below is 0, because it does not matter here: promotion to leader restarts
        // each queue's `x-expires`.
        let count = policy_refresh_batch_size(&self.policies);
        self.policy_applier().refresh_object_settings(0, count);
        // `start` processes every queue, so a follower need not track which ones changed.
        self.queues.scheduled_queues.clear();
        // Only the leader reports discards and warnings, so the follower drops them.
        self.take_discards();
        self.take_warnings();
        self.queues
            .pending_releases
            .release_next_batch(log, &self.queues.page_budget);
        self.queues.pending_releases.has_pending_releases()
            || self.topology.has_pending_cleanup()
            || !self.policy_refresh.is_up_to_date()
    }

    /// Drops a shard that is no longer needed, without writing anything. Its paged-out messages are
    /// freed at once, and its queue indexes unless a checkpoint snapshot still shares them.
    pub fn discard(self) {
        drop(self);
    }
}

impl Queues {
    /// Frees the memory that earlier requeues and dead letters left behind in a follower's queue. A
    /// leader does that when it delivers from the queue.
    fn compact_queue_on_follower(&mut self, id: QueueId) {
        let Some(queue) = self.by_id.get_mut(&id) else {
            return;
        };
        queue.prune_settled_dead_letters();
        if queue.message_groups.is_none() {
            queue.index.compact_requeued_entries();
        }
    }
}

/// Adds `count` references to a message's record and to each chunk of its body.
fn add_journal_references(log: &mut dyn Log, index: u64, chunks: Chunks, count: u32) {
    log.retain(index, count);
    for chunk in chunks.indexes() {
        log.retain(chunk, count);
    }
}
