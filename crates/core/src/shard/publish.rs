//! Publishing: route the message, check each queue's limits, write one record, and confirm.
//!
//! This module is the general path, and `fast_path` handles the common case. `route` finds the
//! target queues, and `admission` decides which accept the message, using `overflow` and
//! `deduplicate`. `forwarded` recognizes messages that a link resends, and `chunks` writes large
//! bodies.
//!
//! An *entry* is a message's place in a queue, and a *link* is a shovel or a federation link.
//! Output carries the journal index that must be committed before it is sent, named `after` or
//! `index`; 0 means that it is sent at once.

mod admission;
pub(crate) mod blocked;
mod chunks;
pub(crate) mod deduplicate;
pub(crate) mod fast_path;
pub(crate) mod forwarded;
mod overflow;
pub(crate) mod route;

use std::sync::Arc;

use menzil_model::fact::Entries;
use menzil_model::{Fact, Message};

use super::session::with_mqtt_metadata;
use super::{NO_COMMIT_WAIT, Queues, Shard, ShardSettings};
use crate::api::{ChannelKey, Context, Output, PublishRef, Refusal, import};
use crate::delivery::{AnnouncedMessageIds, ChannelMode, ForwardedMessageId, RoutedPublish};
use crate::headers::encode_bcc_metadata;
use crate::memory::SlotIndex;
use crate::publish_rules as rules;
use crate::routing::Route;

pub(crate) use admission::{AdmissionChecker, AdmissionResult, PendingEntries};
pub(crate) use chunks::write_or_reuse_body_chunks;

/// The changes to the place that a message is moved from, such as the removal of its entry. They
/// are applied together with its new entries.
#[derive(Default)]
pub(crate) struct SourceChanges {
    pub(crate) facts: Vec<Fact>,
    /// Whether the facts must be written to the journal.
    pub(crate) is_durable: bool,
}

/// The new entries of a message that was moved from another queue.
struct MovedEntries {
    entries: Entries,
    /// The journal index that deliveries from the source queue wait for.
    source_index: u64,
}

impl Shard {
    /// Routes and publishes a channel's message on the general path.
    pub(crate) fn publish(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        slot: SlotIndex,
        publish: &PublishRef<'_>,
    ) -> Result<(), Refusal> {
        if publish.exchange == import::EXCHANGE.as_bytes() {
            return self.publish_import(cx, key, publish);
        }

        // Interceptors add configured properties, such as a timestamp, to each message.
        let with_new_properties;
        let intercepted_properties =
            self.settings
                .apply_publish_interceptors(cx.now, publish.properties, None);
        let publish = match intercepted_properties.as_deref() {
            None => publish,
            Some(properties) => {
                with_new_properties = PublishRef {
                    properties,
                    ..*publish
                };
                &with_new_properties
            }
        };

        let mut route = self.cached_or_new_route(key, slot, publish)?;
        self.queues.counters.published += 1;
        if self.monitoring.must_observe_publishes() {
            self.monitoring
                .observe_publish(&self.queues, &self.settings, key, publish, &route);
            if route.retains {
                self.monitoring.count_retained_growth(
                    &self.queues,
                    &self.sessions,
                    publish.total_bytes(),
                );
            }
            // A story is the recorded history of a traced message.
            self.begin_channel_story(key, publish, &mut route);
        }

        if self.queues.is_replicated {
            self.queues.is_resent_publish = self.begin_replicated_publish(key, &route);
        }
        let result = self.publish_along_route(cx, key, slot, publish, &route);
        if self.monitoring.has_recorder() {
            self.end_channel_story(key, &mut route);
        }
        if self.queues.is_resent_publish {
            // The client is resending messages after a change of leader, which the fast path cannot
            // handle. The route is not cached, so that the next publish takes the general path too.
            self.queues.is_resent_publish = false;
        } else {
            self.clients.cache_route_in_channel(key, slot, route);
        }
        result
    }

    /// Publishes a routed message: returns it, sends it as a direct reply, buffers it in a
    /// transaction or enqueues it.
    fn publish_along_route(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        slot: SlotIndex,
        publish: &PublishRef<'_>,
        route: &Route,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return Ok(());
        };
        // An MQTT retained message without subscribers does not count as dropped, but a mandatory
        // one is still returned.
        let is_retained = route.retains && !publish.mandatory;
        let mut recipient_count = route.recipient_count();
        if is_retained {
            recipient_count = recipient_count.max(1);
        }
        channel
            .publishes
            .count_publish(recipient_count, publish.mandatory);
        self.topology
            .count_publish(route.exchange, recipient_count, publish.mandatory);

        let confirm_sequence = take_confirm_sequence(&mut channel.mode);
        let transactional = matches!(channel.mode, ChannelMode::Transaction(_));
        let forwarded_id = channel
            .publish_ids
            .as_deref_mut()
            .and_then(AnnouncedMessageIds::take_next_id);
        let allows_fast_path =
            !transactional && forwarded_id.is_none() && !self.queues.is_resent_publish;

        // A link has resent a message that is already stored. Confirm it when the original is
        // committed.
        if let Some(after) = forwarded_id
            .and_then(|forwarded_id| self.forwarded_ids.find_original_of_resend(forwarded_id))
        {
            self.queues.counters.deduplicated += 1;
            self.queues
                .send_publish_ack(cx, key, confirm_sequence, after);
            return Ok(());
        }

        if allows_fast_path
            && route.is_fast_path
            && self
                .dispatcher()
                .try_publish_on_fast_path(cx, key, publish, route, confirm_sequence)
        {
            return Ok(());
        }

        let with_new_properties;
        let rewritten = match route.reply_to_properties.as_deref() {
            None => publish,
            Some(properties) => {
                with_new_properties = PublishRef {
                    properties,
                    ..*publish
                };
                &with_new_properties
            }
        };
        let reaches_reply_consumer = if route.reply_addresses.is_empty() {
            false
        } else if transactional {
            // The replies are sent when the transaction commits.
            true
        } else {
            self.dispatcher()
                .send_direct_replies_on_route(cx, rewritten, route)
        };

        let unroutable = route.is_unroutable() && !reaches_reply_consumer;
        if unroutable && !is_retained {
            self.count_unroutable_publish(cx.now, key, publish);
        }

        if unroutable && publish.mandatory && !transactional {
            self.return_unroutable(cx, key, publish);
            // A `basic.return` does not identify its publish, so a shovel or federation link needs
            // a nack to know which one to resend.
            if forwarded_id.is_some() {
                self.clients.count_nack(key);
                let accepted = false;
                self.queues
                    .send_confirm(cx, key, confirm_sequence, NO_COMMIT_WAIT, accepted);
                return Ok(());
            }
        }

        let waits_for_tx_commit = transactional && (publish.mandatory || !unroutable);
        // MQTT metadata means that sessions may get the message, or that it may be retained.
        let has_mqtt_metadata = !route.mqtt_metadata.is_empty();
        let has_nothing_to_store = route.targets.is_empty() && !has_mqtt_metadata;
        if has_nothing_to_store && !waits_for_tx_commit {
            if reaches_reply_consumer {
                self.queues.counters.routed += 1;
            }
            if let Some(forwarded_id) = forwarded_id {
                let is_journaled = false;
                self.forwarded_ids
                    .remember_id(forwarded_id, is_journaled, NO_COMMIT_WAIT);
            }
            self.queues
                .send_publish_ack(cx, key, confirm_sequence, NO_COMMIT_WAIT);
            // Viewers (subscriptions of the HTTP API) get a copy, but do not count as recipients.
            if route.has_viewers {
                let message = build_queued_message(&self.settings, rewritten, route);
                self.copy_unroutable_to_viewers(cx.now, key, message);
            }
            return Ok(());
        }

        if allows_fast_path
            && fits_fast_path_after_replies(route)
            && self.dispatcher().try_publish_on_fast_path(
                cx,
                key,
                rewritten,
                route,
                confirm_sequence,
            )
        {
            return Ok(());
        }

        // A message that is kept only to be returned at `tx.commit` stays as it was published.
        let is_only_returned = unroutable && route.targets.is_empty() && !route.retains;
        let message = if is_only_returned {
            publish.message(self.settings.chunk_bytes)
        } else {
            build_queued_message(&self.settings, rewritten, route)
        };
        let routed = routed_publish(Arc::new(message), route, unroutable && publish.mandatory);
        // A message that reaches only a queue for unroutable messages is reported as unroutable.
        self.record_if_captured(cx.now, Some(key.connection), &routed);
        if transactional {
            return self
                .clients
                .buffer_publish_until_commit(&self.settings, key, routed);
        }
        self.enqueue_and_confirm(
            cx,
            key,
            confirm_sequence,
            routed,
            route.atomic,
            forwarded_id,
        );
        Ok(())
    }

    fn count_unroutable_publish(&mut self, now: u64, key: ChannelKey, publish: &PublishRef<'_>) {
        if !publish.mandatory {
            self.queues.counters.unroutable_dropped += 1;
        }
        self.monitoring.record_unroutable(
            &self.clients,
            &self.topology,
            &self.settings,
            now,
            key,
            publish,
        );
    }

    /// Sends a mandatory message back to its publisher with `basic.return`.
    fn return_unroutable(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        publish: &PublishRef<'_>,
    ) {
        self.queues.counters.unroutable_returned += 1;
        let message = Arc::new(publish.message(self.settings.chunk_bytes));
        cx.send_to_channel(key, NO_COMMIT_WAIT, Output::Return { message });
        let returns_last_publish = true;
        self.clients.count_return(key, returns_last_publish);
    }

    /// Enqueues a message and confirms it. A message from a link, which has a `forwarded_id`,
    /// enters all queues or none, because it is resent after a refusal.
    fn enqueue_and_confirm(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        confirm_sequence: Option<u64>,
        publish: RoutedPublish,
        is_atomic: bool,
        forwarded_id: Option<ForwardedMessageId>,
    ) {
        let mut pending = PendingEntries::default();
        let mut admission = self.admission_checker().check_admission(
            cx,
            &publish,
            is_atomic || forwarded_id.is_some(),
            &mut pending,
        );
        if confirm_sequence.is_some() && admission.is_refused() {
            // The publisher will retry after the nack, so this attempt must not reach a database.
            admission.remove_ingest_queue_entries();
        }
        if admission.reaches_a_queue() {
            self.queues.counters.routed += 1;
        }

        if !admission.is_refused() {
            let is_journaled = admission.needs_journal_record();
            if is_journaled && let Some(forwarded_id) = forwarded_id {
                admission.accompanying_facts.push(forwarded_id.to_fact());
            }
            let index = self.enqueue_message(
                cx,
                publish.message,
                admission,
                &pending,
                SourceChanges::default(),
            );
            if let Some(forwarded_id) = forwarded_id {
                self.forwarded_ids
                    .remember_id(forwarded_id, is_journaled, index);
            }
            return self
                .queues
                .send_publish_ack(cx, key, confirm_sequence, index);
        }

        self.queues.counters.refused += 1;
        if confirm_sequence.is_some() {
            self.clients.count_nack(key);
        }
        if forwarded_id.is_some() && !admission.is_disk_full {
            self.queues.count_refusals_of_link(&admission);
        }

        self.enqueue_and_nack(
            cx,
            key,
            confirm_sequence,
            publish.message,
            admission,
            &pending,
        );
    }

    /// Enqueues a refused message in the queues that did accept it. The nack follows once that
    /// record and any dead letters are committed.
    fn enqueue_and_nack(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        confirm_sequence: Option<u64>,
        message: Arc<Message>,
        admission: AdmissionResult,
        pending: &PendingEntries,
    ) {
        self.clients
            .send_rejection_reason(cx, &self.queues, key, confirm_sequence, &admission);
        let dead_lettering_queues = admission.dead_lettered_by.clone();
        let refused_message = Arc::clone(&message);
        let index = self.enqueue_message(cx, message, admission, pending, SourceChanges::default());
        self.schedule_refused_publish(
            cx,
            key,
            confirm_sequence,
            index,
            &dead_lettering_queues,
            &refused_message,
        );
    }

    /// Enqueues the message in all accepting queues with one record. The record also holds the
    /// entries that length limits drop, and the changes to the message's source. Returns the
    /// journal index to wait for.
    pub(crate) fn enqueue_message(
        &mut self,
        cx: &mut Context<'_>,
        message: Arc<Message>,
        admission: AdmissionResult,
        pending: &PendingEntries,
        source: SourceChanges,
    ) -> u64 {
        if self.monitoring.has_recorder() {
            self.record_enqueue(&message, &admission, &source.facts);
        }
        if admission.has_matching_viewer {
            self.copy_message_to_viewers(cx.now, &message);
        }
        self.queues.count_duplicates(&admission.duplicates);
        let original_index = admission.duplicates.commit_index;
        if !admission.is_accepted() {
            let index = self.journal_and_apply_atomically(cx, source.facts, source.is_durable);
            return rules::confirm_commit_index(index, original_index);
        }

        let entries = &admission.entries;
        self.budget.spend_on_recipients(entries.len());
        if self.monitoring.measures_growth() {
            self.budget.spend_on_measurements(entries.len());
        }
        for entry in entries {
            self.queues.schedule_queue_of_new_entry(cx.now, entry);
        }
        self.queues.count_delayed_messages(entries);
        let durable = admission.needs_journal_record();
        let moved = if source.facts.is_empty() {
            None
        } else {
            Some(MovedEntries {
                entries: entries.clone(),
                source_index: self.queues.source_queue_commit_index(&source.facts),
            })
        };

        let overflow_drops = self
            .queues
            .build_overflow_drop_records(&self.clients, pending);
        let position_in_record = 0;
        let (published, accompanying_facts) =
            admission.into_facts(cx, message, pending.chunks, position_in_record);
        let is_only_fact =
            overflow_drops.is_empty() && source.facts.is_empty() && accompanying_facts.is_empty();
        if is_only_fact {
            return rules::confirm_commit_index(
                self.journal_and_apply(cx, published, durable),
                original_index,
            );
        }
        if !durable {
            self.journal_and_apply(cx, published, durable);

            // Deliveries from the target queue wait until the message's removal from its source
            // queue is committed.
            let mut last_index = 0;
            if let Some(fact) = combine_into_atomic_record(source.facts) {
                last_index = self.journal_and_apply(cx, fact, source.is_durable);
            }

            for (fact, is_durable) in overflow_drops {
                last_index = self.journal_and_apply(cx, fact, is_durable).max(last_index);
            }
            self.queues.hold_deliveries_until_commit(moved, last_index);
            return rules::confirm_commit_index(NO_COMMIT_WAIT, original_index);
        }

        let mut group = Vec::with_capacity(
            1 + accompanying_facts.len() + source.facts.len() + overflow_drops.len(),
        );
        group.push(published);
        group.extend(accompanying_facts);
        group.extend(source.facts);
        group.extend(overflow_drops.into_iter().map(|(fact, _)| fact));
        let index = self.journal_and_apply(cx, Fact::Group(group), durable);
        self.queues.hold_deliveries_until_commit(moved, index);
        rules::confirm_commit_index(index, original_index)
    }

    /// Writes the changes to a message's source as one journal record, applies them, and returns
    /// the index to wait for. A single change only removes entries, which no reply waits for, so
    /// the result is then 0.
    fn journal_and_apply_atomically(
        &mut self,
        cx: &mut Context<'_>,
        mut facts: Vec<Fact>,
        durable: bool,
    ) -> u64 {
        match facts.pop() {
            None => 0,
            Some(fact) if facts.is_empty() => {
                self.journal_without_fsync(cx.log, fact, durable);
                0
            }
            Some(last) => {
                facts.push(last);
                self.journal_and_apply(cx, Fact::Group(facts), durable)
            }
        }
    }
}

impl Queues {
    fn count_refusals_of_link(&mut self, admission: &AdmissionResult) {
        for id in &admission.refused_by {
            if let Some(queue) = self.by_id.get_mut(id) {
                queue.counters.refused_of_links += 1;
            }
        }
    }

    /// Sends a positive publisher confirm; see [`Self::send_confirm`].
    #[inline]
    fn send_publish_ack(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        sequence: Option<u64>,
        after: u64,
    ) {
        let accepted = true;
        self.send_confirm(cx, key, sequence, after, accepted);
    }

    /// Sends a publisher confirm, or a nack if `accepted` is false, once the journal index `after`
    /// is committed. `sequence` is `None` if the channel is not in confirm mode, and nothing is
    /// sent then.
    #[inline]
    pub(crate) fn send_confirm(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        sequence: Option<u64>,
        after: u64,
        accepted: bool,
    ) {
        let Some(sequence) = sequence else { return };
        if accepted {
            self.counters.confirmed += 1;
        } else {
            self.counters.nacked += 1;
        }
        cx.effects.confirm(key, after, sequence, accepted);
    }

    /// Whether durable queues write the message to the journal.
    pub(crate) fn is_persistent(&self, publish: &RoutedPublish) -> bool {
        let mut queues = publish.targets.iter().filter_map(|id| self.by_id.get(id));
        rules::is_persistent(publish.persistent, || {
            queues.any(|queue| queue.settings.persists_all_messages())
        })
    }

    /// Returns the journal index that deliveries of transient entries wait for in the queues from
    /// which `facts` remove entries. A message may have entered such a queue by an earlier move
    /// that is not committed yet, so its next queue must wait for the same index.
    fn source_queue_commit_index(&self, facts: &[Fact]) -> u64 {
        let mut index = NO_COMMIT_WAIT;
        for fact in facts {
            if let Fact::Settled { queue, .. } = fact
                && let Some(queue) = self.by_id.get(queue)
            {
                index = index.max(queue.commit_wait.commit_index_for_transient());
            }
        }
        index
    }

    /// Makes deliveries of entries that were moved from another queue wait until the journal record
    /// of the move, at `index`, is committed. `index` is 0 if the move was not written.
    fn hold_deliveries_until_commit(&mut self, moved: Option<MovedEntries>, index: u64) {
        let Some(MovedEntries {
            entries,
            source_index,
        }) = moved
        else {
            return;
        };

        for entry in entries {
            if let Some(queue) = self.by_id.get_mut(&entry.queue) {
                queue
                    .commit_wait
                    .wait_for_queue_move_commit(entry.durable, index.max(source_index));
            }
        }
    }
}

/// Assigns the number of the channel's next publisher confirm, if it is in confirm mode.
#[inline]
fn take_confirm_sequence(mode: &mut ChannelMode) -> Option<u64> {
    match mode {
        ChannelMode::Confirm { last } => {
            *last += 1;
            Some(*last)
        }
        ChannelMode::Plain | ChannelMode::Transaction(_) => None,
    }
}

/// Whether a route that could not take the fast path can take it once direct reply-to is handled.
#[inline]
fn fits_fast_path_after_replies(route: &Route) -> bool {
    route.summary.allows_fast_path
        && !route.is_fast_path
        && route.stored_properties.is_none()
        && route.mqtt_metadata.is_empty()
        && !route.has_viewers
}

/// Combines state changes into one journal fact, so that they take effect atomically.
pub(crate) fn combine_into_atomic_record(mut facts: Vec<Fact>) -> Option<Fact> {
    match facts.len() {
        0 | 1 => facts.pop(),
        2.. => Some(Fact::Group(facts)),
    }
}

/// Builds the message as queues store it, with the `BCC` header moved to its internal metadata.
pub(crate) fn build_queued_message(
    settings: &ShardSettings,
    publish: &PublishRef<'_>,
    route: &Route,
) -> Message {
    let chunk_bytes = settings.chunk_bytes;
    let message = match route.stored_properties.as_deref() {
        None => publish.message(chunk_bytes),
        Some(stripped) => publish
            .message_with_properties(stripped, chunk_bytes)
            .with_notes(&encode_bcc_metadata(publish.properties)),
    };
    with_mqtt_metadata(message, &route.mqtt_metadata)
}

/// Combines a message with its route. `unroutable` says whether it is returned to its publisher.
#[inline]
fn routed_publish(message: Arc<Message>, route: &Route, unroutable: bool) -> RoutedPublish {
    RoutedPublish {
        message,
        persistent: route.persistent,
        ttl: route.ttl,
        priority: route.priority,
        targets: route.target_queues().collect(),
        sessions: route.sessions.clone(),
        shared_queues: route.shared_queues.clone(),
        retain: route.retains,
        has_viewers: route.has_viewers,
        reply_addresses: route.reply_addresses.clone(),
        unroutable,
        delay_ms: route.delay,
        is_moved: false,
    }
}
