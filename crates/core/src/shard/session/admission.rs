//! Decides which MQTT sessions and shared subscriptions accept a routed message.
//!
//! Each one that accepts it gets an *entry*, which is the message's place in its queue. *Pending*
//! entries belong to the current publish or transaction, and are accepted but not yet enqueued.

use menzil_model::QueueId;
use menzil_model::fact::Entry;

use super::Sessions;
use crate::api::Context;
use crate::delivery::RoutedPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{
    DeliveryFlags, SessionConnection, SessionOwner, SessionTarget, SharedSubscriptionGroup,
    TopicNotes,
};
use crate::publish_rules as rules;
use crate::queue::{Queue, StoredQueue};
use crate::shard::publish::{AdmissionChecker, AdmissionResult, PendingEntries};
use crate::shard::queues::{QueueRef, Queues};

impl AdmissionChecker<'_> {
    /// Decides which sessions and shared subscriptions accept a message; call it after deciding for
    /// the AMQP queues. The message is written to the journal if a queue stores it, or if it is
    /// persistent and a session or shared subscription is durable.
    pub(crate) fn admit_to_sessions(
        &mut self,
        cx: &Context<'_>,
        outgoing: &RoutedPublish,
        pending: &PendingEntries,
        admission: &mut AdmissionResult,
    ) {
        let is_stored_by_queue = admission.has_durable_entry();
        let bytes = pending.durable_bytes + outgoing.message.total_bytes();
        let needs_journal_record = outgoing.persistent
            && self.sessions.has_durable_recipient(
                self.queues,
                &outgoing.sessions,
                &outgoing.shared_queues,
            );
        let has_disk_space =
            is_stored_by_queue || rules::fits_on_disk(cx.log, needs_journal_record, bytes);
        let is_stored = is_stored_by_queue || (needs_journal_record && has_disk_space);
        let is_disk_full = needs_journal_record && !has_disk_space;

        for target in &outgoing.sessions {
            if is_disk_full && self.queues.is_session_durable(target.session_ref()) {
                admission.is_disk_full = true;
                admission.refused_by.push(target.session);
                continue;
            }
            if let Some(entry) = self.admit_to_session(cx, outgoing, pending, target, is_stored) {
                admission.entries.push(entry);
            }
        }

        for &(id, slot) in &outgoing.shared_queues {
            if is_disk_full
                && self
                    .sessions
                    .is_shared_subscription_durable(self.queues, id)
            {
                admission.is_disk_full = true;
                admission.refused_by.push(id);
            } else if let Some(entry) = self.admit_to_shared_subscription(
                cx.now,
                outgoing,
                pending,
                QueueRef { id, slot },
                is_stored,
            ) {
                admission.entries.push(entry);
            }
        }
    }

    /// Decides whether a session accepts a message. Returns `None` if the session is full, or for
    /// QoS 0 if the client is offline and such messages are not queued.
    fn admit_to_session(
        &mut self,
        cx: &Context<'_>,
        outgoing: &RoutedPublish,
        pending: &PendingEntries,
        target: &SessionTarget,
        is_stored: bool,
    ) -> Option<Entry> {
        let stored = self.queues.by_id.get_stored(target.slot, target.session)?;
        let published = TopicNotes::read(outgoing.message.notes()).unwrap_or_default();
        let qos = published.qos.min(target.options.qos());
        let is_connected =
            matches!(stored, StoredQueue::Queue(queue) if queue.has_consumer_or_mqtt_client());
        if rules::drops_while_offline(qos, is_connected, self.settings.sessions.queue_qos0) {
            self.queues.count_qos0_dropped_offline(target.session_ref());
            return None;
        }

        let flags = DeliveryFlags {
            qos,
            retain: outgoing.retain && target.options.retain_as_published(),
            was_sent_on_arrival: false,
            shared: false,
        };
        let pending_totals = pending.totals_of(target.session);
        let bytes = outgoing.message.total_bytes();
        let queue = match stored {
            StoredQueue::Queue(queue) => queue,
            StoredQueue::Offline(session) => {
                let entry = session.new_durable_entry(
                    flags,
                    cx.now,
                    outgoing.ttl,
                    pending_totals.count,
                    pending_totals.bytes + bytes,
                );
                if entry.is_some() && is_stored {
                    return entry;
                }
                // Unlike an immutable lookup, this limits the number of rebuilt sessions.
                &*self.queues.by_id.get_by_ref_mut(target.session_ref())?
            }
        };
        let client = queue.role.session()?.connection;

        // An entry's sequence contains its delivery flags. This provisional sequence shows whether
        // the entry can be sent now, which decides the flag `was_sent_on_arrival` of the final
        // sequence.
        let next = queue.sequence_for_new_message(flags.to_bits(), cx.now, pending_totals.count);
        let can_send_now = pending_totals.count == 0
            && self
                .clients
                .connection_ready_for_delivery(queue, next)
                .is_some();

        if !can_send_now && rules::is_session_full(queue, pending_totals, bytes) {
            self.refuse_for_full_session(target, client, pending_totals.count);
            return None;
        }

        let flags = DeliveryFlags {
            was_sent_on_arrival: can_send_now && qos > 0,
            ..flags
        };
        let sequence =
            queue.sequence_for_new_message(flags.to_bits(), cx.now, pending_totals.count);
        if qos == 0 {
            self.sessions.qos0.add(queue, sequence, bytes);
        }
        self.sessions.detached.count_entry(queue, bytes);

        Some(Entry {
            queue: target.session,
            sequence,
            expires_at: queue.expires_at(cx.now, outgoing.ttl),
            durable: rules::is_session_entry_durable(is_stored, qos, queue.is_durable()),
        })
    }

    /// Counts and reports a message that a full session refuses. Schedules the disconnection of its
    /// client if the settings require that.
    fn refuse_for_full_session(
        &mut self,
        target: &SessionTarget,
        client: Option<SessionConnection>,
        pending_count: u64,
    ) {
        if let Some(queue) = self
            .queues
            .by_id
            .get_by_slot_mut(target.slot, target.session)
        {
            queue.counters.refused += 1;
        }
        self.monitoring.record_session_limit_discard(
            self.queues,
            self.sessions,
            &self.settings.sessions,
            target.session,
            pending_count,
            1,
        );
        let disconnects = self.settings.sessions.limit == super::SessionLimit::Disconnect;
        if disconnects
            && let Some(client) = client
            && !self.is_spared(target, client)
        {
            self.sessions.pending_disconnects.push(client.connection);
        }
    }

    /// Whether the client is catching up, or is a bridge, which would only lose the messages that it holds.
    fn is_spared(&self, target: &SessionTarget, client: SessionConnection) -> bool {
        let Some(queue) = self.queues.by_id.get_by_slot(target.slot, target.session) else {
            return false;
        };
        let backlog_end = self.sessions.backlog_ends.get(&client.connection);
        let session = queue.role.session();
        backlog_end.is_some_and(|end| queue.next_delivery_sequence() < *end)
            || session.is_some_and(|session| session.user == SessionOwner::bridge().encode())
    }
}

impl Sessions {
    /// Whether any of these sessions or shared subscriptions is durable.
    pub(super) fn has_durable_recipient(
        &self,
        queues: &Queues,
        sessions: &[SessionTarget],
        groups: &[(QueueId, SlotIndex)],
    ) -> bool {
        sessions
            .iter()
            .any(|target| queues.is_session_durable(target.session_ref()))
            || groups
                .iter()
                .any(|(id, _)| self.is_shared_subscription_durable(queues, *id))
    }

    /// Whether a shared subscription's messages are written to the journal. A paused one outlives
    /// its members, so it stores them too.
    fn is_shared_subscription_durable(&self, queues: &Queues, id: QueueId) -> bool {
        self.shared_subscription_of(queues, id)
            .is_some_and(SharedSubscriptionGroup::is_durable)
            || queues.by_id.get(&id).is_some_and(Queue::is_paused)
    }
}
