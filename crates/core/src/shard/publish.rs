//! Publishing: route the message, check each queue's limits, write one record, and confirm.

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

impl Shard {
    pub(crate) fn publish(
        &mut self,
        cx: &mut Context<'_>,
        channel: (ChannelKey, SlotIndex),
        publish: &PublishRef<'_>,
    ) -> Result<(), Refusal> {
        if publish.exchange == import::EXCHANGE.as_bytes() {
            return self.publish_import(cx, channel.0, publish);
        }
        let changed;
        let stamped = self.settings.stamped(cx.now, publish.properties, None);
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
        let mut route = self.cached_or_new_route(channel, publish)?;
        self.queues.counters.published += 1;
        if self.monitoring.must_observe_publishes() {
            self.monitoring.observe_publish(
                &self.queues,
                &self.settings,
                channel.0,
                publish,
                &route,
            );
            self.begin_channel_story(channel.0, publish, &mut route);
        }
        if self.queues.is_replicated {
            self.queues.is_resending = self.begin_replicated_publish(channel.0, &route);
        }
        let done = self.publish_along_route(cx, channel, publish, &route);
        if self.monitoring.has_recorder() {
            self.end_channel_story(channel.0, &mut route);
        }
        if self.queues.is_resending {
            // Without a cached route, the next publish does not take the fast path either.
            self.queues.is_resending = false;
        } else {
            self.clients.cache_route_in_channel(channel, route);
        }
        done
    }

    fn publish_along_route(
        &mut self,
        cx: &mut Context<'_>,
        (key, slot): (ChannelKey, SlotIndex),
        publish: &PublishRef<'_>,
        route: &Route,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return Ok(());
        };
        // An MQTT retained message without subscribers does not count as dropped, but a mandatory
        // one is still returned.
        let is_kept = route.retains && !publish.mandatory;
        let copies = route.recipient_count().max(is_kept.into());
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
        let id = channel
            .publish_ids
            .as_deref_mut()
            .and_then(AnnouncedMessageIds::take_next_id);
        let allows_fast_path = !transactional && id.is_none() && !self.queues.is_resending;
        if let Some(after) = id.and_then(|id| self.forwarded.find_original_of_resend(id)) {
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
        let kept = match route.reply_to_properties.as_deref() {
            None => publish,
            Some(properties) => {
                changed = PublishRef {
                    properties,
                    ..*publish
                };
                &changed
            }
        };
        let is_reply = !route.replies.is_empty();
        let is_answered = is_reply
            && (transactional
                || self
                    .dispatcher()
                    .send_direct_replies_on_route(cx, kept, route));
        let unroutable = route.is_unroutable() && !is_answered;
        if unroutable && !is_kept {
            self.queues.counters.unroutable_dropped += u64::from(!publish.mandatory);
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
            self.queues.counters.unroutable_returned += 1;
            let message = Arc::new(publish.message(self.settings.chunk_bytes));
            cx.send_to_channel(key, 0, Output::Return { message });
            self.clients.count_return(key, true);
            // A `basic.return` does not identify its publish, so a shovel or federation link needs
            // a nack to know which one to resend.
            if id.is_some() {
                self.clients.count_nack(key);
                self.queues.send_confirm(cx, key, confirm, 0, false);
                return Ok(());
            }
        }
        let is_held = transactional && (publish.mandatory || !unroutable);
        if route.targets.is_empty() && route.notes.is_empty() && !is_held {
            self.queues.counters.routed += u64::from(is_answered);
            if let Some(id) = id {
                self.forwarded.remember_id(id, false, 0);
            }
            self.queues.send_confirm(cx, key, confirm, 0, true);
            if route.is_viewed {
                let message = build_queued_message(&self.settings, kept, route);
                self.show_unroutable_publish(cx.now, key, message);
            }
            return Ok(());
        }
        let is_alike = route.summary.allows_fast_path
            && !route.is_fast_path
            && route.stored_properties.is_none()
            && route.notes.is_empty()
            && !route.is_viewed;
        if allows_fast_path
            && is_alike
            && self
                .dispatcher()
                .try_publish_on_fast_path(cx, key, kept, route, confirm)
        {
            return Ok(());
        }
        let message = if unroutable && route.targets.is_empty() && !route.retains {
            publish.message(self.settings.chunk_bytes)
        } else {
            build_queued_message(&self.settings, kept, route)
        };
        let message = Arc::new(message);
        let held = RoutedPublish {
            message,
            persistent: route.persistent,
            ttl: route.ttl,
            priority: route.priority,
            targets: route.target_queues().collect(),
            sessions: route.sessions.clone(),
            groups: route.groups.clone(),
            retain: route.retains,
            is_viewed: route.is_viewed,
            replies: route.replies.clone(),
            unroutable: unroutable && publish.mandatory,
            delay: route.delay,
            is_moved: false,
        };
        self.record_if_captured(cx.now, Some(key.connection), &held);
        if transactional {
            return self
                .clients
                .buffer_publish_until_commit(&self.settings, key, held);
        }
        self.enqueue_and_confirm(cx, key, confirm, held, route.atomic, id);
        Ok(())
    }

    /// Enqueues a message and confirms it. A message from a shovel or federation link (one with an
    /// `id`) enters all queues or none, because it is resent after a refusal.
    fn enqueue_and_confirm(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        confirm: Option<u64>,
        held: RoutedPublish,
        is_atomic: bool,
        id: Option<ForwardedMessageId>,
    ) {
        let mut pending = PendingEntries::default();
        let mut admission = self.admission_checker().check_admission(
            cx,
            &held,
            is_atomic || id.is_some(),
            &mut pending,
        );
        if confirm.is_some() && admission.is_refused() {
            admission.remove_ingest_queue_entries();
        }
        self.queues.counters.routed += u64::from(admission.reaches_a_queue());
        let nothing = (Vec::new(), false);
        if !admission.is_refused() {
            let is_written = admission.needs_journal_record();
            if let (Some(id), true) = (id, is_written) {
                admission.companions.push(id.to_journal_record());
            }
            let index = self.enqueue_message(cx, held.message, admission, &pending, nothing);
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
        let by = admission.dead_letters.clone();
        let message = Arc::clone(&held.message);
        let index = self.enqueue_message(cx, held.message, admission, &pending, nothing);
        self.dead_letter_state.schedule_refused_publish(
            cx,
            &mut self.queues,
            &mut self.monitoring,
            (key, confirm),
            index,
            (&by, &message),
        );
    }

    /// Enqueues the message in all accepting queues with one record. The record also holds the
    /// entries that length limits drop, and the facts in `also`. Returns the journal index to wait
    /// for.
    pub(crate) fn enqueue_message(
        &mut self,
        cx: &mut Context<'_>,
        message: Arc<Message>,
        admission: AdmissionResult,
        pending: &PendingEntries,
        (also, is_also_durable): (Vec<Fact>, bool),
    ) -> u64 {
        if self.monitoring.has_recorder() {
            self.record_enqueue(&message, &admission, &also);
        }
        if admission.is_viewed {
            self.show_message(cx.now, &message);
        }
        self.queues.count_duplicates(&admission.duplicates);
        let after = admission.duplicates.after;
        if !admission.is_accepted() {
            let index = self.journal_and_apply_atomically(cx, also, is_also_durable);
            return rules::confirm_waits_for(index, after);
        }
        let entries = &admission.entries;
        for entry in entries {
            self.queues.schedule_queue(entry.queue);
        }
        self.queues.count_delayed_messages(entries);
        let durable = admission.needs_journal_record();
        let moved = (!also.is_empty()).then(|| {
            (
                entries.clone(),
                self.queues.source_queue_commit_index(&also),
            )
        });
        let dropped = self
            .queues
            .build_overflow_drop_records(&self.clients, pending);
        let (published, companions) =
            admission.into_journal_records(cx, message, pending.chunks, 0);
        if dropped.is_empty() && also.is_empty() && companions.is_empty() {
            return rules::confirm_waits_for(self.journal_and_apply(cx, published, durable), after);
        }
        if !durable {
            self.journal_and_apply(cx, published, false);
            // Deliveries from the target queue wait until the message's removal from its source
            // queue is committed.
            let mut last = combine_into_atomic_record(also)
                .map_or(0, |fact| self.journal_and_apply(cx, fact, is_also_durable));
            for (fact, is_durable) in dropped {
                last = self.journal_and_apply(cx, fact, is_durable).max(last);
            }
            self.queues.hold_deliveries_until_commit(moved, last);
            return rules::confirm_waits_for(0, after);
        }
        let mut group = Vec::with_capacity(1 + companions.len() + also.len() + dropped.len());
        group.push(published);
        group.extend(companions);
        group.extend(also);
        group.extend(dropped.into_iter().map(|(fact, _)| fact));
        let index = self.journal_and_apply(cx, Fact::Group(group), true);
        self.queues.hold_deliveries_until_commit(moved, index);
        rules::confirm_waits_for(index, after)
    }

    /// Writes state changes as one journal record and applies them. A single change only removes
    /// entries, so no reply waits for its commit and 0 is returned.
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
    pub(crate) fn is_persistent(&self, held: &RoutedPublish) -> bool {
        let mut queues = held.targets.iter().filter_map(|id| self.by_id.get(id));
        rules::is_persistent(held.persistent, || {
            queues.any(|queue| queue.settings.persists_all_messages())
        })
    }

    /// Returns the journal index that must be committed before the transient entries that `facts`
    /// remove may be delivered, since they may have come from another queue, as dead letters do.
    fn source_queue_commit_index(&self, facts: &[Fact]) -> u64 {
        facts
            .iter()
            .filter_map(|fact| {
                let Fact::Settled { queue, .. } = fact else {
                    return None;
                };
                Some(self.by_id.get(queue)?.moved.commit_index_for_transient())
            })
            .max()
            .unwrap_or_default()
    }

    /// Makes deliveries of entries that were moved from another queue wait until the journal record
    /// of the move, at `index`, is committed. `index` is 0 if the move was not written.
    fn hold_deliveries_until_commit(&mut self, moved: Option<(Entries, u64)>, index: u64) {
        let Some((entries, earlier)) = moved else {
            return;
        };
        for entry in entries {
            if let Some(queue) = self.by_id.get_mut(&entry.queue) {
                queue
                    .moved
                    .wait_for_queue_move_commit(entry.durable, index.max(earlier));
            }
        }
    }
}

/// Combines state changes into one journal fact, so that they take effect atomically.
fn combine_into_atomic_record(mut facts: Vec<Fact>) -> Option<Fact> {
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
