//! Executes and counts the packets of a *resumable* MQTT client, whose connection can continue on
//! another leader (ADR 0037). The publishes of other clients do not pass through this module.
//!
//! The replicated log has a *record* of each resumable client. The record includes the client's
//! *progress*, which is the number of its packets that were executed. The *entry node* is the node
//! that has the client's socket.
//!
//! After a leader crashes, the entry node resends the packets that the progress does not include. A
//! stored message is not delivered twice, because its deliveries wait for the commit that also
//! holds the progress. For a message that is not stored, the QoS decides. QoS 2 deliveries wait for
//! that commit too, resent QoS 1 messages are marked as duplicates, and resent QoS 0 messages are
//! dropped.

use bytes::Bytes;
use menzil_model::ConnectionId;

use super::{NO_WAIT, Sessions};
use crate::api::{Body, ChannelKey, DeliveryRef, DeliveryRun, Effect, Effects, Log};
use crate::mqtt::{SessionOutput, TopicDelivery, TopicPublish, TopicRoute, Verdict};
use crate::shard::Shard;
use crate::shard::queues::{QueueRef, Queues};

/// Reason codes of PUBACK and PUBREC (MQTT 5.0 §3.4.2.1).
const NO_MATCHING_SUBSCRIBERS: u8 = 0x10;
pub(super) const QUOTA_EXCEEDED: u8 = 0x97;

/// The input that a resumed client's entry node sends again, and that has not arrived yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ResentInput {
    /// The number of publishes that an earlier leader received without durable effect.
    pub(super) publishes: u64,
    /// The number of SUBSCRIBE and UNSUBSCRIBE packets that were executed, but not answered.
    pub(super) requests: u64,
}

impl Shard {
    /// Handles a PUBLISH of a resumable client like [`Shard::publish_topic`], and counts it.
    /// Deliveries with QoS 2, or with QoS 0 and the retain flag, wait for the journal index
    /// `after`. That index must not be committed before the current batch of commands.
    #[doc(hidden)]
    pub fn publish_topic_with_progress(
        &mut self,
        now: u64,
        connection: ConnectionId,
        after: u64,
        publish: &TopicPublish<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let Some(session_ref) = self.clients.session_of(connection) else {
            return;
        };
        let must_record_progress = publish.qos > 0 || publish.retain;
        let is_resent = self
            .sessions
            .take_resent(connection, |remaining| &mut remaining.publishes);
        if !must_record_progress {
            self.queues.has_transient_messages = true;
            // A resent QoS 0 message is dropped, because it may already have been delivered. The
            // exception is a message that is stored: its deliveries waited for a commit that did
            // not happen, so it is published again.
            if !is_resent || self.with_route(session_ref, publish, Queues::stores_every_message) {
                self.publish_topic(now, connection, publish, log, effects);
            }
            return self
                .clients
                .count_session_publish(connection, must_record_progress, None);
        }

        let mut deferred = DeferredEffects::new(effects, NO_WAIT);
        if publish.qos != 1 {
            deferred.after = after;
            self.with_route(session_ref, publish, |queues, route| {
                queues.defer_transient_deliveries(route, publish.qos, after);
            });
        }

        let index_before = self.next_retained_mark();
        if publish.qos == 1 && is_resent {
            self.publish_as_duplicate(now, connection, publish, log, &mut deferred);
        } else {
            self.publish_topic(now, connection, publish, log, &mut deferred);
        }
        if publish.retain {
            self.record_own_retained(log, session_ref, publish.topic, index_before);
        }
        let code = match deferred.verdict {
            Verdict::Accepted => None,
            Verdict::NoMatch => Some(NO_MATCHING_SUBSCRIBERS),
            Verdict::Full => Some(QUOTA_EXCEEDED),
        };
        self.clients
            .count_session_publish(connection, must_record_progress, code);
    }

    /// Counts a PUBLISH of a resumable client that the protocol layer has discarded with the reason
    /// code `code`. Any answer to the packet must wait for the commit of this batch.
    #[doc(hidden)]
    pub fn count_discarded_publish(&mut self, connection: ConnectionId, code: u8) {
        self.sessions
            .take_resent(connection, |remaining| &mut remaining.publishes);
        let code = if code == 0 { None } else { Some(code) };
        let must_record_progress = true;
        self.clients
            .count_session_publish(connection, must_record_progress, code);
    }

    /// Counts a SUBSCRIBE or UNSUBSCRIBE. Returns whether an earlier leader has executed it.
    pub(super) fn count_subscription_request(&mut self, connection: ConnectionId) -> bool {
        self.clients.count_session_request(connection);
        self.sessions
            .take_resent(connection, |remaining| &mut remaining.requests)
    }

    /// Publishes a message that the previous leader may have delivered. Unless the message is
    /// stored, its deliveries are marked as duplicates.
    #[cold]
    fn publish_as_duplicate(
        &mut self,
        now: u64,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        // A payload in parts keeps the message off the fast path, which cannot mark entries as
        // duplicates.
        let parts = match publish.payload {
            Body::Whole(body) => body
                .chunks(self.settings.chunk_bytes.max(1))
                .map(Bytes::copy_from_slice)
                .collect(),
            Body::Parts(parts) => parts.to_vec(),
        };
        let in_parts = TopicPublish {
            payload: Body::Parts(&parts),
            ..*publish
        };
        self.queues.is_resent_publish = true;
        self.publish_topic(now, connection, &in_parts, log, effects);
        self.queues.is_resent_publish = false;
    }

    /// Calls `action` with the route of a publish, and caches the route for that publish.
    fn with_route<T>(
        &mut self,
        session_ref: QueueRef,
        publish: &TopicPublish<'_>,
        action: impl FnOnce(&mut Queues, &TopicRoute) -> T,
    ) -> T {
        let route = self.cached_or_new_topic_route(session_ref, publish);
        let result = action(&mut self.queues, &route);
        if let Some(session) = self.queues.session_mut(session_ref) {
            session.route = Some(route);
        }
        result
    }
}

impl Sessions {
    /// Counts down one of a connection's numbers of resent packets. Returns false if it is 0.
    fn take_resent(
        &mut self,
        connection: ConnectionId,
        counter: impl FnOnce(&mut ResentInput) -> &mut u64,
    ) -> bool {
        let Some(resent) = self.resent.get_mut(&connection) else {
            return false;
        };
        let remaining = counter(resent);
        let is_resent = *remaining > 0;
        *remaining = remaining.saturating_sub(1);
        if *resent == ResentInput::default() {
            self.resent.remove(&connection);
        }
        is_resent
    }
}

impl Queues {
    /// Whether even a QoS 0 message on this route is written to the journal.
    fn stores_every_message(&mut self, route: &TopicRoute) -> bool {
        route.queues.iter().any(|id| {
            let queue = self.by_id.get(id);
            // A backlog is a queue that feeds a database, and it stores every message.
            id.is_backlog() || queue.is_some_and(|queue| queue.settings.persists_all_messages())
        })
    }

    /// Delays the deliveries to recipients that get no durable entry until `after` is committed.
    pub(super) fn defer_transient_deliveries(&mut self, route: &TopicRoute, qos: u8, after: u64) {
        for target in &route.sessions {
            if let Some(queue) = self.by_id.get_by_slot_mut(target.slot, target.session)
                && !(queue.is_durable() && qos.min(target.options.qos()) > 0)
            {
                queue.commit_wait.wait_for_enqueue_commit(after);
            }
        }
        for id in &route.queues {
            if let Some(queue) = self.by_id.get_mut(id)
                && !(queue.is_durable() && qos > 0)
            {
                queue.commit_wait.wait_for_enqueue_commit(after);
            }
        }
        for (id, slot) in &route.shared_queues {
            if let Some(queue) = self.by_id.get_by_slot_mut(*slot, *id) {
                queue.commit_wait.wait_for_enqueue_commit(after);
            }
        }
    }
}

/// A wrapper for the output of one publish. It makes every MQTT delivery wait for the commit of the
/// journal index `after`, and records the result that is sent to the publisher.
pub(super) struct DeferredEffects<'a> {
    effects: &'a mut dyn Effects,
    after: u64,
    verdict: Verdict,
}

impl<'a> DeferredEffects<'a> {
    pub(super) fn new(effects: &'a mut dyn Effects, after: u64) -> Self {
        Self {
            effects,
            after,
            verdict: Verdict::Accepted,
        }
    }
}

impl Effects for DeferredEffects<'_> {
    fn effect(&mut self, effect: Effect) {
        if let Effect::Session {
            output: SessionOutput::Published { verdict, .. },
            ..
        } = effect
        {
            self.verdict = verdict;
        }
        self.effects.effect(effect);
    }

    fn deliver(&mut self, delivery: &DeliveryRef<'_>) {
        self.effects.deliver(delivery);
    }

    fn deliver_run(&mut self, run: &DeliveryRun<'_>) {
        self.effects.deliver_run(run);
    }

    fn link_message_bytes_max(&mut self, link: ChannelKey) -> Option<u64> {
        self.effects.link_message_bytes_max(link)
    }

    fn deliver_copy(&mut self, copy: &TopicDelivery<'_>) {
        let after = copy.after.max(self.after);
        self.effects.deliver_copy(&TopicDelivery { after, ..*copy });
    }

    fn confirm(&mut self, to: ChannelKey, after: u64, sequence: u64, accepted: bool) {
        self.effects.confirm(to, after, sequence, accepted);
    }
}
