//! Applies journal facts to the shard's state. This code makes no decisions and allocates no ids or
//! sequences: each fact carries them. The same code runs when a fact is created and during
//! recovery.
//!
//! A *fact* is the content of a journal record, and an *entry* is a message's place in one queue. A
//! *store* is an exchange's internal queue of delayed or retained messages. A *backlog* is an
//! internal queue of messages that wait to be written to a database.

mod insertion;

use std::sync::Arc;

use menzil_model::fact::{Origin, QueueDefinition, Range, RemovalReason};
use menzil_model::{ExchangeId, Fact, Name, QueueId, Sequence, StorePurpose};

use super::declare::auto_delete;
use super::monitoring::Monitoring;
use super::queues::{QueueRef, age};
use super::replication::resume;
use super::session::Sessions;
use super::session::deleted_users;
use super::{NO_COMMIT_WAIT, Queues, Shard, ShardSettings};
use crate::mqtt::RetainedSource;
use crate::mqtt::shared_filter_of_queue;
use crate::policy::queue_settings_with_warnings;
use crate::queue::{FlagChange, Queue, QueueFlag, RemovedEntryCounter, single_range};
use crate::statistics::Counters;

impl Shard {
    /// Applies a fact. `index` is the index of its journal record, or 0 if it has no record. During
    /// recovery the driver (the code that performs the shard's I/O) calls this with the facts of a
    /// checkpoint and then of the later records, in order.
    pub fn apply(&mut self, index: u64, fact: Fact) {
        let Fact::Group(facts) = fact else {
            self.apply_state_change(Origin { index, part: 0 }, fact);
            return;
        };
        for (part, fact) in (0..).zip(facts) {
            self.apply_state_change(Origin { index, part }, fact);
        }
    }

    /// Empties the shard, but keeps the settings that the driver has given it.
    fn reset(&mut self) {
        let is_replicated = self.queues.is_replicated;
        let has_quorum_priorities = self.queues.has_quorum_priorities;
        let feature_level = self.queues.feature_level;
        let arrival_second = self.queues.arrival_second;
        *self = Self::new(self.settings.clone());
        self.queues.arrival_second = arrival_second;
        self.queues.has_quorum_priorities = has_quorum_priorities;
        self.queues.feature_level = feature_level;
        self.queues.is_replicated = is_replicated;
    }

    /// Applies a single fact, which must not be a group. `origin` identifies the fact by the index
    /// of its record and its position in that record.
    pub(crate) fn apply_state_change(&mut self, origin: Origin, fact: Fact) {
        match fact {
            Fact::VirtualHostCreated { ref name } => {
                if resets_virtual_host(&self.name, &fact) {
                    self.reset();
                }
                self.name = name.clone();
            }
            Fact::VirtualHostDeleted => self.reset(),
            Fact::ExchangeDeclared(exchange) => {
                self.next_exchange = self.next_exchange.max(exchange.id.0 + 1);
                let id = exchange.id;
                self.queues
                    .create_internal_queues(&self.settings, &exchange);
                self.topology.declare_exchange(exchange);
                if !self.policies.is_empty() {
                    self.policy_applier().apply_policies_to_exchange(id);
                }
            }
            Fact::ExchangeDeleted { id } => self.apply_exchange_deleted(id),
            Fact::QueueDeclared(queue) => self.apply_queue_declared(queue),
            Fact::QueueDeleted { id } => {
                self.resumption.remove_queue(id);
                self.apply_queue_deleted(id);
            }
            Fact::Bound(binding) => {
                self.topology.bind(binding);
            }
            Fact::Unbound(binding) => {
                self.topology.unbind(&binding);
            }
            Fact::PolicySet(policy) => {
                self.policies.set(policy);
                self.policy_refresh.start();
            }
            Fact::PolicyCleared { name, is_operator } => {
                self.policies.remove(&name, is_operator);
                self.policy_refresh.start();
            }
            // A chunk is a part of a large body. It changes no state, because a later fact enqueues
            // the message.
            Fact::Chunk(_) => {}
            Fact::Catalogued {
                section,
                key,
                value,
            } => self.apply_metadata(&section, &key, value.as_deref()),
            Fact::Published(published) => self.queues.apply_published_message(
                &self.settings,
                &self.topology,
                &mut self.policy_refresh,
                &mut self.streams,
                origin,
                published,
            ),
            Fact::Page { queue, entries } | Fact::Copied { queue, entries } => {
                self.queues.ensure_retention_queue(
                    &self.settings,
                    &self.topology,
                    &mut self.policy_refresh,
                    queue,
                );
                self.queues.restore_index_page(origin.index, queue, entries);
            }
            Fact::Seen { queue, keys } => self.queues.apply_deduplication_keys(queue, &keys),
            Fact::Identity(identity) => self.forwarded_ids.set_source_identity(identity),
            Fact::Forwarded { link, keep, ids } => {
                self.forwarded_ids
                    .add_message_ids(origin.index, link, keep, &ids);
            }
            Fact::Settled { queue, ranges, why } => {
                if queue.is_backlog() {
                    self.ingest.apply_settlement(queue, &ranges, why);
                }
                self.queues.apply_settled_entries(
                    &mut self.monitoring,
                    &self.sessions,
                    &self.settings,
                    queue,
                    &ranges,
                    why,
                );
            }
            Fact::Delivering { queue, below } => {
                self.queues
                    .apply_delivery_watermark(origin.index, queue, below);
            }
            Fact::Returned { queue, entries } => {
                if let Some(queue) = self.queues.by_id.get_mut(&queue) {
                    for returned in &entries {
                        queue.apply_requeue(returned);
                    }
                }
                self.queues.watch_retries(queue);
            }
            // These entries wait to be dead-lettered.
            Fact::Dying { queue, why, ranges } => {
                self.queues.apply_pending_dead_letters(queue, why, &ranges);
                self.queues.watch_retries(queue);
            }
            Fact::Annotated {
                queue,
                sequence,
                headers,
            } => {
                if let Some(queue) = self.queues.by_id.get_mut(&queue) {
                    queue.add_message_annotations(sequence, headers);
                }
            }
            Fact::Session { session, change } => {
                self.resumption.apply_session_change(session, &change);
                self.apply_session_change(origin, session, change);
            }
            Fact::Retained { topic, kept } => {
                self.sessions
                    .apply_retained_message(&mut self.queues, origin, &topic, kept);
                if kept.is_some() && self.resumption.is_active() {
                    self.schedule_retained_marks(&topic, origin.index);
                }
            }
            Fact::Stream { queue, change } => {
                self.queues.apply_stream_change(origin.index, queue, change);
            }
            Fact::Group(_) => debug_assert!(false, "groups do not nest"),
            // This fact records the next free IDs, so that no ID is reused.
            Fact::Numbering { exchange, queue } => {
                self.next_exchange = self.next_exchange.max(exchange);
                self.next_queue = self.next_queue.max(queue);
            }
            Fact::QueueState { queue, next, below } => {
                self.queues.ensure_retention_queue(
                    &self.settings,
                    &self.topology,
                    &mut self.policy_refresh,
                    queue,
                );
                if let Some(queue) = self.queues.by_id.get_mut(&queue) {
                    queue.next_sequence = next.0;
                    // This fact comes from a checkpoint, so it is already committed.
                    queue
                        .watermarks
                        .set_journaled_watermark(below, NO_COMMIT_WAIT);
                }
            }
        }
    }

    fn apply_exchange_deleted(&mut self, id: ExchangeId) {
        if let Some((slot, publishes)) = self.topology.publish_counters_of(id) {
            self.monitoring
                .deleted_totals_for_slot(slot)
                .exchange_publishes += publishes;
        }
        self.topology.delete_exchange(id);
        self.transiently_bound_exchanges.remove(&id);
        self.resumption.remove_exchange(id);
        for purpose in [StorePurpose::Retention, StorePurpose::Delay] {
            self.apply_queue_deleted(QueueId::store_of(id, purpose));
        }
        self.monitoring.forget_exchange(id);
    }

    /// Passes a [`Fact::Catalogued`], which sets or removes one key in a named section of metadata,
    /// to the parts of the shard that store their state in such facts.
    fn apply_metadata(&mut self, section: &Name, key: &[Name], value: Option<&[u8]>) {
        if resume::is_resume_section(section) {
            return self.apply_resume_fact(value.unwrap_or_default());
        }
        if let Some(change) = FlagChange::from_metadata(section, key, value) {
            return match change.flag {
                QueueFlag::Paused => self.apply_pause_change(change.queue, change.is_set),
                QueueFlag::Ending => self.apply_ending_change(change.queue, change.is_set),
            };
        }
        if let Some((source, topic)) = RetainedSource::from_metadata(section, key, value) {
            return self.sessions.retained.set_source(topic, source);
        }
        self.audit.apply(section, key, value);
        self.lockout.apply(section, key, value);
        if age::is_arrival_times_section(section) {
            return self.queues.restore_arrival_times(value.unwrap_or_default());
        }

        let transiently_bound =
            auto_delete::parse_transient_binding_marker(&self.topology, section, key);
        self.transiently_bound_exchanges.extend(transiently_bound);
        if let Some(number) = deleted_users::parse_user_deletion_marker(section, value) {
            self.users_deleted_through = number;
        }
    }

    /// Creates the declared queue, unless it exists. Only an ordinary queue gets a name in the
    /// topology; a backlog and the queue of an MQTT shared subscription do not.
    fn apply_queue_declared(&mut self, mut definition: QueueDefinition) {
        let id = definition.id;
        if self.queues.by_id.contains_key(&id) {
            return;
        }
        self.next_queue = self.next_queue.max(id.number() + 1);
        if id.is_backlog() {
            self.ingest.register_ingest_queue(&definition);
            let page_entries = self.settings.index_page_entries;
            let page_budget = Arc::clone(&self.queues.page_budget);
            let queue = Queue::new(definition, Arc::default(), page_entries, page_budget);
            self.queues.add_queue(queue);
            return;
        }

        let shared_filter = shared_filter_of_queue(&definition);
        if let Some(filter) = &shared_filter {
            definition.arguments = self.settings.sessions.shared_queue_arguments(filter);
        }
        let settings = Arc::new(queue_settings_with_warnings(
            &definition,
            &self.policies,
            self.monitoring.warnings_mut(),
        ));
        let page_entries = self.settings.index_page_entries;
        let page_budget = Arc::clone(&self.queues.page_budget);
        if let Some(filter) = shared_filter {
            let queue = Queue::for_shared_subscription(
                definition,
                settings,
                filter.clone(),
                page_entries,
                page_budget,
            );
            self.sessions.apply_shared_queue_declared(
                &mut self.queues,
                &mut self.topology,
                queue,
                &filter,
            );
            return;
        }

        self.topology
            .declare_queue_name(definition.name.clone(), id);
        let queue = Queue::new(definition, settings, page_entries, page_budget);
        self.queues.add_queue(queue);
    }

    pub(crate) fn apply_queue_deleted(&mut self, id: QueueId) {
        if let Some((slot, queue)) = self.queues.by_id.get_with_slot(&id) {
            self.monitoring
                .deleted_totals_for_slot(slot)
                .add_queue_counters(queue);
        }
        let Some(mut queue) = self.queues.by_id.remove(&id) else {
            return;
        };
        self.loss_counter.on_queue_deleted(&queue);
        self.topology.delete_queue(id);
        self.ingest.unregister_ingest_queue(id);
        self.lockout.remove_queue(id);
        if let Some(filter) = queue.role.shared_subscription_filter() {
            self.sessions
                .apply_shared_queue_deleted(&mut self.topology, &queue.definition, filter);
        }

        if let Some(session) = queue.role.session_mut() {
            // The entries that shared subscriptions assigned to this MQTT session are removed with
            // it.
            for (_, shared_entry) in std::mem::take(&mut session.shared_assignments) {
                self.queues
                    .settle_in_shared_queue(shared_entry, RemovalReason::Purged);
            }
            self.queues.forget_removed_deliveries(id);
        }
        self.queues.over_limit.forget_queue(id);
        self.queues.stop_watching_retries(id);
        self.monitoring.forget_queue(id);
        if let Some(deadline) = queue.timer {
            self.queues.timers.remove(&(deadline, id));
        }

        self.queues
            .content_memory
            .remove_queue(queue.memory, |id| self.queues.by_id.contains_key(id));
        queue.index.clear(&mut RemovedEntryCounter {
            count: 0,
            releases: &mut self.queues.pending_releases,
        });
    }
}

impl Queues {
    /// Removes one unacknowledged entry that a client has settled. The change is applied
    /// immediately, and written to the journal in a batch before the next fact.
    pub(crate) fn settle(
        &mut self,
        queue_ref: QueueRef,
        sequence: Sequence,
        reason: RemovalReason,
    ) {
        if self.settle_entry(queue_ref, sequence, reason) {
            self.settle_batch.add(queue_ref.id, sequence, reason);
        }
    }

    /// Settles one entry that is delivered in automatic acknowledgement mode.
    pub(crate) fn settle_auto_acked_entry(&mut self, queue_ref: QueueRef, sequence: Sequence) {
        if self.settle_entry(queue_ref, sequence, RemovalReason::Acknowledged) {
            self.settle_batch.add_auto_ack(queue_ref.id, sequence);
        }
    }

    /// Removes an unacknowledged entry. Returns whether the removal must be written to the journal.
    fn settle_entry(
        &mut self,
        queue_ref: QueueRef,
        sequence: Sequence,
        reason: RemovalReason,
    ) -> bool {
        let Some(queue) = self.by_id.get_by_ref_mut(queue_ref) else {
            return false;
        };
        let Some(durable) =
            queue
                .index
                .settle(sequence, &mut self.pending_releases, &mut self.message_pool)
        else {
            return false;
        };
        queue.settle_in_message_group(sequence);
        let may_allow_delivery = queue.waits_for_settlements();
        match reason {
            RemovalReason::Acknowledged => {
                queue.counters.acknowledged += 1;
                self.counters.acknowledged += 1;
            }
            RemovalReason::DeliveryLimit => {
                queue.counters.limited += 1;
                self.counters.limited += 1;
            }
            RemovalReason::Rejected
            | RemovalReason::Expired
            | RemovalReason::Overflow
            | RemovalReason::Purged
            | RemovalReason::Damaged => {
                queue.counters.rejected += 1;
                self.counters.rejected += 1;
            }
        }

        if may_allow_delivery {
            self.schedule_queue_at_slot(queue_ref.id, queue_ref.slot);
        }
        durable
    }

    fn apply_delivery_watermark(&mut self, index: u64, queue: QueueId, below: Sequence) {
        let Some(queue) = self.by_id.get_mut(&queue) else {
            return;
        };
        queue.watermarks.set_journaled_watermark(below, index);
    }

    /// Removes the entries in `ranges` from a queue, and counts them under `reason`.
    fn apply_settled_entries(
        &mut self,
        monitoring: &mut Monitoring,
        sessions: &Sessions,
        settings: &ShardSettings,
        queue: QueueId,
        ranges: &[Range],
        reason: RemovalReason,
    ) {
        if let Some(recorder) = monitoring.recorder_mut() {
            recorder.record_removal(self, queue, ranges, reason);
        }
        let Some(queue) = self.by_id.get_mut(&queue) else {
            return;
        };

        let mut removed = RemovedEntryCounter {
            count: 0,
            releases: &mut self.pending_releases,
        };
        queue.index.remove_sequence_ranges(ranges, &mut removed);
        let id = queue.definition.id;
        let truncated_count = advance_stream_start(queue, ranges);
        let count = truncated_count.unwrap_or(removed.count);
        let is_stream_truncation = truncated_count.is_some();
        let is_excluded_from_totals =
            is_stream_truncation || !counts_in_shard_totals(queue, reason);

        let session = queue.role.session_mut();
        let shared_entries = session.map(|session| session.forget_removed_entries(ranges));
        if let Some(groups) = &mut queue.message_groups {
            groups.remove_entries_in_ranges(ranges);
        }
        let is_mqtt_queue =
            shared_entries.is_some() || queue.role.shared_subscription_filter().is_some();
        let is_session_limit = reason == RemovalReason::Overflow && is_mqtt_queue;
        let shard_count = if is_excluded_from_totals { 0 } else { count };
        count_removals(queue, &mut self.counters, reason, count, shard_count);
        if is_session_limit {
            // The 0 says that no accepted entry is still waiting to be enqueued.
            monitoring.record_session_limit_discard(
                self,
                sessions,
                &settings.sessions,
                id,
                0,
                count,
            );
        }

        // An entry that an MQTT shared subscription assigned to the session must also leave the
        // subscription's queue.
        for (sequence, shared) in shared_entries.unwrap_or_default() {
            if let Some(recorder) = monitoring.recorder_mut() {
                let range = single_range(shared.group_sequence);
                recorder.record_removal(self, shared.group, &[range], reason);
            }
            self.settle_shared_entry(id, sequence, reason);
        }
    }
}

/// If the ranges remove the beginning of a stream, advances its first offset and returns the number
/// of removed messages. That can exceed the number of entries, because an entry can hold a batch.
fn advance_stream_start(queue: &mut Queue, ranges: &[Range]) -> Option<u64> {
    let stream = queue.role.stream_mut()?;
    let [range] = ranges else {
        return None;
    };
    if range.first != Sequence(0) {
        return None;
    }
    let count = range.last.0.saturating_sub(stream.first_offset);
    stream.first_offset += count;
    Some(count)
}

/// Whether the shard's totals count a removal. The totals describe deliveries to clients and lost
/// messages. They therefore exclude messages that leave a store, and messages that leave a backlog
/// because the database has stored them.
fn counts_in_shard_totals(queue: &Queue, reason: RemovalReason) -> bool {
    let is_ingested =
        queue.role.is_database_ingest_queue() && reason == RemovalReason::Acknowledged;
    !queue.role.is_delay_or_retention_queue() && !is_ingested
}

/// Whether applying this journal fact clears all state of the virtual host named `current`.
pub(crate) fn resets_virtual_host(current: &Name, fact: &Fact) -> bool {
    // A journal repair may have lost the record of a virtual host's deletion. A new virtual host
    // with another name must not inherit the old state.
    let is_other_host = |name: &Name| !current.is_empty() && current != name;
    matches!(fact, Fact::VirtualHostDeleted)
        || matches!(fact, Fact::VirtualHostCreated { name } if is_other_host(name))
}

/// Adds removed entries to the queue's and the shard's counters for `reason`.
fn count_removals(
    queue: &mut Queue,
    shard: &mut Counters,
    reason: RemovalReason,
    queue_count: u64,
    shard_count: u64,
) {
    let queue = &mut queue.counters;
    let (queue_counter, shard_counter) = match reason {
        RemovalReason::Acknowledged => (&mut queue.acknowledged, &mut shard.acknowledged),
        RemovalReason::Rejected => (&mut queue.rejected, &mut shard.rejected),
        RemovalReason::Expired => (&mut queue.expired, &mut shard.expired),
        RemovalReason::Overflow => (&mut queue.overflowed, &mut shard.overflowed),
        RemovalReason::DeliveryLimit => (&mut queue.limited, &mut shard.limited),
        RemovalReason::Damaged => (&mut queue.damaged, &mut shard.damaged),
        RemovalReason::Purged => {
            // The shard does not count purged entries.
            queue.purged += queue_count;
            return;
        }
    };
    *queue_counter += queue_count;
    *shard_counter += shard_count;
}
