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
use super::{Queues, Shard, ShardSettings};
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
        // Add the properties, such as a timestamp, that the server is configured to stamp on
        // messages.
        let changed;
        let stamped = self
            .settings
            .apply_publish_interceptors(cx.now, publish.properties, None);
        let publish = match stamped.as_deref() {
            None => publish,
            Some(properties) => {
                changed = PublishRef {
                    properties,
                    ..*publish
                };
                &changed
            }
        };
        let mut route = self.cached_or_new_route(key, slot, publish)?;
        self.queues.counters.published += 1;
        if self.monitoring.must_observe_publishes() {
            self.monitoring
                .observe_publish(&self.queues, &self.settings, key, publish, &route);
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
        let mut copies = route.recipient_count();
        if is_retained {
            copies = copies.max(1);
        }
        channel.publishes.count_publish(copies, publish.mandatory);
        self.topology
            .count_publish(route.exchange, copies, publish.mandatory);
        let confirm = match &mut channel.mode {
            ChannelMode::Confirm { last } => {
                *last += 1;
                Some(*last)
            }
            ChannelMode::Plain | ChannelMode::Transaction(_) => None,
        };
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
            .and_then(|forwarded_id| self.forwarded.find_original_of_resend(forwarded_id))
        {
            self.queues.counters.deduplicated += 1;
            self.queues.send_confirm(cx, key, confirm, after, true);
            return Ok(());
        }

        if allows_fast_path
            && route.is_fast_path
            && self
                .dispatcher()
                .try_publish_on_fast_path(cx, key, publish, route, confirm)
        {
            return Ok(());
        }

        let changed;
        let rewritten = match route.reply_to_properties.as_deref() {
            None => publish,
            Some(properties) => {
                changed = PublishRef {
                    properties,
                    ..*publish
                };
                &changed
            }
        };
        let reaches_reply_consumer = if route.reply_addresses.is_empty() {
            false
        } else if transactional {
            // The commit sends the replies.
            true
        } else {
            self.dispatcher()
                .send_direct_replies_on_route(cx, rewritten, route)
        };

        let unroutable = route.is_unroutable() && !reaches_reply_consumer;
        if unroutable && !is_retained {
            if !publish.mandatory {
                self.queues.counters.unroutable_dropped += 1;
            }
            self.monitoring.record_unroutable(
                &self.clients,
                &self.topology,
                &self.settings,
                cx.now,
                key,
                publish,
            );
        }

        if unroutable && publish.mandatory && !transactional {
            self.return_unroutable(cx, key, publish);
            // A `basic.return` does not identify its publish, so a shovel or federation link needs
            // a nack to know which one to resend.
            if forwarded_id.is_some() {
                self.clients.count_nack(key);
                self.queues.send_confirm(cx, key, confirm, 0, false);
                return Ok(());
            }
        }

        let waits_for_commit = transactional && (publish.mandatory || !unroutable);
        // There is nothing to store if the route has no queues and no MQTT metadata (`notes`).
        if route.targets.is_empty() && route.notes.is_empty() && !waits_for_commit {
            if reaches_reply_consumer {
                self.queues.counters.routed += 1;
            }
            if let Some(forwarded_id) = forwarded_id {
                self.forwarded.remember_id(forwarded_id, false, 0);
            }
            self.queues.send_confirm(cx, key, confirm, 0, true);
            if route.has_viewers {
                let message = build_queued_message(&self.settings, rewritten, route);
                self.copy_unroutable_to_viewers(cx.now, key, message);
            }
            return Ok(());
        }

        // Now that direct reply-to is handled, the message may qualify for the fast path after all.
        let fits_fast_path = route.summary.allows_fast_path
            && !route.is_fast_path
            && route.stored_properties.is_none()
            && route.notes.is_empty()
            && !route.has_viewers;
        if allows_fast_path
            && fits_fast_path
            && self
                .dispatcher()
                .try_publish_on_fast_path(cx, key, rewritten, route, confirm)
        {
            return Ok(());
        }

        // This message is kept only to be returned at the commit, so it stays as it was published.
        let message = if unroutable && route.targets.is_empty() && !route.retains {
            publish.message(self.settings.chunk_bytes)
        } else {
            build_queued_message(&self.settings, rewritten, route)
        };
        let routed = routed_publish(Arc::new(message), route, unroutable && publish.mandatory);
        self.record_if_captured(cx.now, Some(key.connection), &routed);
        if transactional {
            return self
                .clients
                .buffer_publish_until_commit(&self.settings, key, routed);
        }
        self.enqueue_and_confirm(cx, key, confirm, routed, route.atomic, forwarded_id);
        Ok(())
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
        cx.send_to_channel(key, 0, Output::Return { message });
        self.clients.count_return(key, true);
    }

    /// Enqueues a message and confirms it. A message from a shovel or federation link (one with an
    /// `id`) enters all queues or none, because it is resent after a refusal.
    fn enqueue_and_confirm(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        confirm: Option<u64>,
        publish: RoutedPublish,
        is_atomic: bool,
        id: Option<ForwardedMessageId>,
    ) {
        let mut pending = PendingEntries::default();
        let mut admission = self.admission_checker().check_admission(
            cx,
            &publish,
            is_atomic || id.is_some(),
            &mut pending,
        );
        if confirm.is_some() && admission.is_refused() {
            admission.remove_ingest_queue_entries();
        }
        if admission.reaches_a_queue() {
            self.queues.counters.routed += 1;
        }

        if !admission.is_refused() {
            let is_written = admission.needs_journal_record();
            if is_written && let Some(id) = id {
                admission.accompanying_facts.push(id.to_fact());
            }
            let index = self.enqueue_message(
                cx,
                publish.message,
                admission,
                &pending,
                SourceChanges::default(),
            );
            if let Some(id) = id {
                self.forwarded.remember_id(id, is_written, index);
            }
            return self.queues.send_confirm(cx, key, confirm, index, true);
        }

        self.queues.counters.refused += 1;
        if confirm.is_some() {
            self.clients.count_nack(key);
        }
        if id.is_some() && !admission.is_disk_full {
            for queue in &admission.refused_by {
                if let Some(queue) = self.queues.by_id.get_mut(queue) {
                    queue.counters.refused_of_links += 1;
                }
            }
        }

        self.clients
            .send_rejection_reason(cx, &self.queues, key, confirm, &admission);
        let dead_lettering_queues = admission.dead_lettered_by.clone();
        let message = Arc::clone(&publish.message);
        // The queues that accepted the message still get it. The nack follows once that record and
        // any dead letters are committed.
        let index = self.enqueue_message(
            cx,
            publish.message,
            admission,
            &pending,
            SourceChanges::default(),
        );
        self.schedule_refused_publish(cx, key, confirm, index, &dead_lettering_queues, &message);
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
        let after = admission.duplicates.commit_index;
        if !admission.is_accepted() {
            let index = self.journal_and_apply_atomically(cx, source.facts, source.is_durable);
            return rules::confirm_commit_index(index, after);
        }

        let entries = &admission.entries;
        for entry in entries {
            self.queues.schedule_queue(entry.queue);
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

        let dropped = self
            .queues
            .build_overflow_drop_records(&self.clients, pending);
        // Companions are further facts that belong in the message's record. The message is the
        // record's first part, at position 0.
        let (published, companions) = admission.into_facts(cx, message, pending.chunks, 0);
        if dropped.is_empty() && source.facts.is_empty() && companions.is_empty() {
            return rules::confirm_commit_index(
                self.journal_and_apply(cx, published, durable),
                after,
            );
        }
        if !durable {
            self.journal_and_apply(cx, published, false);

            // Deliveries from the target queue wait until the message's removal from its source
            // queue is committed.
            let mut last = 0;
            if let Some(fact) = combine_into_atomic_record(source.facts) {
                last = self.journal_and_apply(cx, fact, source.is_durable);
            }

            for (fact, is_durable) in dropped {
                last = self.journal_and_apply(cx, fact, is_durable).max(last);
            }
            self.queues.hold_deliveries_until_commit(moved, last);
            return rules::confirm_commit_index(0, after);
        }

        let mut group =
            Vec::with_capacity(1 + companions.len() + source.facts.len() + dropped.len());
        group.push(published);
        group.extend(companions);
        group.extend(source.facts);
        group.extend(dropped.into_iter().map(|(fact, _)| fact));
        let index = self.journal_and_apply(cx, Fact::Group(group), true);
        self.queues.hold_deliveries_until_commit(moved, index);
        rules::confirm_commit_index(index, after)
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
        facts
            .iter()
            .filter_map(|fact| {
                let Fact::Settled { queue, .. } = fact else {
                    return None;
                };
                Some(
                    self.by_id
                        .get(queue)?
                        .commit_wait
                        .commit_index_for_transient(),
                )
            })
            .max()
            .unwrap_or_default()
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
    with_mqtt_metadata(message, &route.notes)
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
        delay: route.delay,
        is_moved: false,
    }
}
