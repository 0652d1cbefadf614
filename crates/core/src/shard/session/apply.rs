//! Applies journal facts to MQTT sessions and retained messages.
//!
//! A *fact* is the content of a journal record. The same code applies it during normal operation
//! and during recovery, so nothing here makes a decision. A session is identified by the id of its
//! queue.
//!
//! A *suspended* subscription stays in its session but receives no messages. It is *forbidden* if
//! its client has lost the permission to read it.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{Origin, QueueDefinition, RetainedRecord, SessionChange, SessionState};
use menzil_model::{Name, QueueId, Sequence, Table};

use super::expiry::{session_expires_at, will_due_at};
use super::{SessionLimit, SessionSettings, Sessions};
use crate::mqtt::{
    Options, RetainedDeliveryCursor, Session, Subscriber, SubscriptionSettings, split_shared_filter,
};
use crate::queue::{Overflow, Queue, QueueItem, Settings};
use crate::shard::queues::{QueueRef, Queues};
use crate::shard::{Shard, ShardRules};
use crate::topology::Topology;

impl Shard {
    /// Applies one change to the session `id`. `origin` is the journal location of the fact.
    pub(crate) fn apply_session_change(
        &mut self,
        origin: Origin,
        id: QueueId,
        change: SessionChange,
    ) {
        match change {
            SessionChange::Opened {
                client_id,
                user,
                durable,
            } => self.apply_session_opened(id, client_id, user, durable),
            SessionChange::Ended => {
                let existed =
                    self.sessions
                        .apply_session_ended(&mut self.queues, &mut self.topology, id);
                if existed {
                    self.apply_queue_deleted(id);
                }
            }
            SessionChange::State(state) => self.apply_session_state(id, state),
            SessionChange::Subscribed(subscription) => {
                let subscribed = SubscriptionSettings {
                    options: Options(subscription.options),
                    id: subscription.id,
                };
                self.sessions.apply_subscription_added(
                    &mut self.queues,
                    &mut self.topology,
                    id,
                    &subscription.filter,
                    subscribed,
                );
            }
            SessionChange::Unsubscribed { filter } => self.apply_unsubscribe(id, &filter),
            SessionChange::PacketReceived { packet_id } => {
                if let Some(session) = self.queues.session_by_id(id) {
                    // The map holds the journal index of the received QoS 2 message, where 0 means
                    // "not in the journal". A message that is restored from a checkpoint has index
                    // 0 but is committed, so store at least 1.
                    session
                        .awaiting_pubrel
                        .insert(packet_id, origin.index.max(1));
                }
            }
            SessionChange::PacketReleased { packet_id } => {
                if let Some(session) = self.queues.session_by_id(id) {
                    session.awaiting_pubrel.remove(&packet_id);
                }
            }
            SessionChange::DeliveryReceived { sequence } => {
                // The client has answered a QoS 2 delivery with PUBREC.
                if let Some(session) = self.queues.session_by_id(id) {
                    session.awaiting_pubcomp.insert(sequence);
                }
            }
            SessionChange::Lent { group, entries } => {
                // The shared subscription `group` has assigned these entries to the session.
                self.queues.apply_assignment_to_member(id, group, &entries);
            }
            SessionChange::GivenBack { entries } => {
                self.queues
                    .apply_return_to_shared_queue(origin, id, &entries);
            }
            SessionChange::RetainedBehind {
                filter,
                options,
                topic,
            } => {
                // The subscription has yet to receive the retained messages that follow `topic`.
                if let Some(session) = self.queues.session_by_id(id) {
                    let cursor = RetainedDeliveryCursor {
                        options: Options(options),
                        resume_after: topic,
                    };
                    session.retained_cursors.insert(filter, cursor);
                }
            }
            // Packet identifiers are derived from sequences, and `shifts` are the offsets that are
            // added to them.
            SessionChange::Renumbered { shifts } => {
                if let Some(session) = self.queues.session_by_id(id) {
                    session
                        .in_flight
                        .set_packet_id_offsets(shifts, origin.index);
                }
            }
            SessionChange::RetainedCame { filter } => {
                // All retained messages for the subscription have been queued.
                if let Some(session) = self.queues.session_by_id(id) {
                    session.stop_sending_retained(&filter);
                }
            }
        }
    }

    fn apply_session_state(&mut self, id: QueueId, state: SessionState) {
        if let Some(session) = self.queues.session_by_id(id) {
            let deadlines = [session_expires_at(&state), will_due_at(&state)];
            session.due_at = deadlines.into_iter().flatten().min();
            let has_new_exchange = session.state.exchange != state.exchange;
            session.had_will |= state.will.is_some();
            session.state = state;
            if has_new_exchange {
                self.topology.invalidate_routes();
            }
        }
    }

    fn apply_unsubscribe(&mut self, id: QueueId, filter: &Bytes) {
        let Some(session) = self.queues.session_by_id(id) else {
            return;
        };
        let was_subscribed = session.unsubscribe(filter);
        if was_subscribed {
            self.sessions
                .remove_subscription(&mut self.topology, id, filter);
        }
    }

    /// Creates a session, or changes the user who owns it if it exists.
    fn apply_session_opened(&mut self, id: QueueId, client_id: Bytes, user: Name, durable: bool) {
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            if let Some(session) = queue.role.session_mut() {
                session.user = user;
            }
            return;
        }

        self.next_queue = self.next_queue.max(id.0 + 1);
        let definition = QueueDefinition {
            id,
            name: Name::empty(),
            durable,
            exclusive: false,
            auto_delete: false,
            arguments: Table::empty(),
        };
        let settings = self.sessions.queue_settings.get_or_insert_with(|| {
            Arc::new(self.settings.sessions.queue_settings(&self.settings.rules))
        });
        let queue = Queue::for_mqtt_session(
            definition,
            Arc::clone(settings),
            Session::new(client_id.clone(), user),
            self.settings.index_page_entries,
            Arc::clone(&self.queues.page_budget),
        );
        self.queues.add_queue(queue);
        self.sessions.clients.insert(client_id, id);
    }
}

impl SessionSettings {
    /// Returns the settings of a session's queue.
    pub(super) fn queue_settings(&self, rules: &ShardRules) -> Settings {
        Settings {
            length_max: Some(self.messages_max),
            bytes_max: Some(self.bytes_max),
            counts_payloads: rules.sessions_count_payloads,
            overflow: match self.limit {
                SessionLimit::DropOldest => Overflow::DropHead,
                SessionLimit::DropNewest | SessionLimit::Disconnect => Overflow::RejectPublish,
            },
            ..Settings::default()
        }
    }
}

impl Sessions {
    /// Sets the retained message of a topic, or deletes it if `retained` is `None`.
    pub(crate) fn apply_retained_message(
        &mut self,
        queues: &mut Queues,
        origin: Origin,
        topic: &Bytes,
        mut retained: Option<RetainedRecord>,
    ) {
        // An index of 0 means that the message is in the same record as this fact.
        if let Some(retained) = &mut retained
            && retained.origin.index == 0
        {
            retained.origin.index = origin.index;
        }

        let previous = match retained {
            Some(retained) => {
                if let Some(expires_at) = retained.expires_at {
                    self.retained_expiry.insert((expires_at, topic.clone()));
                }
                self.retained_bytes += retained.extent.total_bytes;
                self.retained.set(topic, retained)
            }
            None => self.retained.remove_topic(topic),
        };
        if let Some(previous) = previous {
            self.retained_bytes -= previous.extent.total_bytes;
            let new_expiry = retained.and_then(|retained| retained.expires_at);
            if let Some(expires_at) = previous.expires_at
                && new_expiry != Some(expires_at)
            {
                self.retained_expiry.remove(&(expires_at, topic.clone()));
            }
            queues
                .pending_releases
                .add_removed_entry(&item_for_retained_message(&previous));
        }
    }

    /// Removes a session's subscriptions and client identifier, but not its queue. Returns false
    /// if there is no such session.
    fn apply_session_ended(
        &mut self,
        queues: &mut Queues,
        topology: &mut Topology,
        id: QueueId,
    ) -> bool {
        let Some(session) = queues.session_by_id(id) else {
            return false;
        };
        let client_id = session.client_id.clone();
        let subscriptions = std::mem::take(&mut session.subscriptions);
        for filter in subscriptions.filters() {
            self.remove_subscription(topology, id, filter);
        }
        if self.clients.get(&client_id) == Some(&id) {
            self.clients.remove(&client_id);
        }
        self.qos0.remove_queue(id);
        self.receive_limits.remove(&id);
        self.marks.remove_session(id);
        true
    }

    fn apply_subscription_added(
        &mut self,
        queues: &mut Queues,
        topology: &mut Topology,
        id: QueueId,
        filter: &Bytes,
        subscribed: SubscriptionSettings,
    ) {
        let Some(slot) = queues.by_id.slot_of(&id) else {
            return;
        };
        let Some(queue) = queues.by_id.get_by_slot_mut(slot, id) else {
            return;
        };

        let end = queue.sequence_after_last_entry();
        let Some(session) = queue.role.session_mut() else {
            return;
        };
        session.subscriptions.insert(filter.clone(), subscribed);
        if split_shared_filter(filter).is_some() {
            self.apply_shared_membership(queues, QueueRef { id, slot }, filter);
        } else if subscribed.options.is_suspended() {
            session.stop_sending_retained(filter);
            if subscribed.options.is_forbidden() {
                // The entries that are already queued must be checked before they are delivered.
                session.revoked_below = end;
            }
            self.tree.unsubscribe(filter, id);
        } else {
            let subscriber = Subscriber {
                session: id,
                slot,
                options: subscribed.options,
            };
            self.tree.subscribe(filter, subscriber);
        }
        topology.invalidate_routes();
    }

    fn remove_subscription(&mut self, topology: &mut Topology, id: QueueId, filter: &[u8]) {
        if split_shared_filter(filter).is_none() {
            self.tree.unsubscribe(filter, id);
        } else {
            self.groups.remove_member(filter, id);
        }
        topology.invalidate_routes();
    }
}

impl Queues {
    pub(super) fn session_by_id(&mut self, id: QueueId) -> Option<&mut Session> {
        self.by_id.get_mut(&id)?.role.session_mut()
    }
}

/// Represents a retained message as a queue entry that references the message's journal record.
pub(super) fn item_for_retained_message(retained: &RetainedRecord) -> QueueItem {
    QueueItem {
        sequence: Sequence(0),
        origin: retained.origin,
        extent: retained.extent,
        expires_at: retained.expires_at,
        durable: true,
        must_stay_decoded: false,
        redelivered: false,
        failed_count: 0,
        acquired_count: 0,
    }
}
