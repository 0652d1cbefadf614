//! Applies journal facts to MQTT sessions and retained messages.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{Extent, Kept, Origin, QueueDefinition, SessionChange};
use menzil_model::{Name, QueueId, Sequence, Table};

use super::super::queues::Queues;
use super::super::{Shard, ShardSettings};
use super::Sessions;
use super::open::{session_expires_at, will_due_at};
use crate::mqtt::{
    Options, RetainedDeliveryCursor, Session, Subscriber, SubscriptionSettings, split_shared_filter,
};
use crate::queue::{Overflow, Queue, QueueItem, Settings};
use crate::topology::Topology;

impl Shard {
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
            } => self.sessions.apply_session_opened(
                &mut self.queues,
                &self.settings,
                &mut self.next_queue,
                id,
                (client_id, user),
                durable,
            ),
            SessionChange::Ended => {
                if self
                    .sessions
                    .apply_session_ended(&mut self.queues, &mut self.topology, id)
                {
                    self.apply_queue_deleted(id);
                }
            }
            SessionChange::State(state) => {
                if let Some(session) = self.queues.session_by_id(id) {
                    let due = [session_expires_at(&state), will_due_at(&state)];
                    session.due_at = due.into_iter().flatten().min();
                    let has_moved = session.state.exchange != state.exchange;
                    session.had_will |= state.will.is_some();
                    session.state = state;
                    if has_moved {
                        self.topology.invalidate_routes();
                    }
                }
            }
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
            SessionChange::Unsubscribed { filter } => {
                let is_gone = self
                    .queues
                    .session_by_id(id)
                    .is_some_and(|s| s.unsubscribe(&filter));
                if is_gone {
                    self.sessions
                        .remove_subscription(&mut self.topology, id, &filter);
                }
            }
            SessionChange::PacketReceived { packet_id } => {
                if let Some(session) = self.queues.session_by_id(id) {
                    // The map holds the journal index of the received QoS 2 message, where 0 means
                    // "not in the journal". One restored from a checkpoint has index 0 but is
                    // committed, so store at least 1.
                    session.received.insert(packet_id, origin.index.max(1));
                }
            }
            SessionChange::PacketReleased { packet_id } => {
                if let Some(session) = self.queues.session_by_id(id) {
                    session.received.remove(&packet_id);
                }
            }
            SessionChange::DeliveryReceived { sequence } => {
                if let Some(session) = self.queues.session_by_id(id) {
                    session.released.insert(sequence);
                }
            }
            SessionChange::Lent { group, entries } => {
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
                if let Some(session) = self.queues.session_by_id(id) {
                    let options = Options(options);
                    let behind = topic;
                    session.retained_cursors.insert(
                        filter,
                        RetainedDeliveryCursor {
                            options,
                            resume_after: behind,
                        },
                    );
                }
            }
            SessionChange::Renumbered { shifts } => {
                if let Some(session) = self.queues.session_by_id(id) {
                    session
                        .in_flight
                        .set_packet_id_offsets(shifts, origin.index);
                }
            }
            SessionChange::RetainedCame { filter } => {
                if let Some(session) = self.queues.session_by_id(id) {
                    session.stop_sending_retained(&filter);
                }
            }
        }
    }
}

impl Sessions {
    pub(crate) fn apply_retained_message(
        &mut self,
        queues: &mut Queues,
        origin: Origin,
        topic: &Bytes,
        kept: Option<Kept>,
    ) {
        let kept = kept.map(|kept| Kept {
            origin: if kept.origin.index == 0 {
                Origin {
                    index: origin.index,
                    part: kept.origin.part,
                }
            } else {
                kept.origin
            },
            ..kept
        });
        let before = match kept {
            Some(kept) => {
                if let Some(at) = kept.expires_at {
                    self.retained_expiry.insert((at, topic.clone()));
                }
                self.retained_bytes += kept.extent.total_bytes;
                self.retained.set(topic, kept)
            }
            None => self.retained.remove_topic(topic),
        };
        if let Some(before) = before {
            self.retained_bytes -= before.extent.total_bytes;
            let ends = before
                .expires_at
                .filter(|at| kept.and_then(|kept| kept.expires_at) != Some(*at));
            if let Some(at) = ends {
                self.retained_expiry.remove(&(at, topic.clone()));
            }
            queues
                .releases
                .add_removed_entry(&item_for_retained_message(&before));
        }
    }
}

impl Queues {
    pub(super) fn session_by_id(&mut self, id: QueueId) -> Option<&mut Session> {
        self.by_id.get_mut(&id)?.role.session_mut()
    }
}

impl Sessions {
    fn apply_session_opened(
        &mut self,
        queues: &mut Queues,
        settings: &ShardSettings,
        next_queue: &mut u64,
        id: QueueId,
        (client_id, user): (Bytes, Name),
        durable: bool,
    ) {
        if let Some(queue) = queues.by_id.get_mut(&id) {
            if let Some(session) = queue.role.session_mut() {
                session.user = user;
            }
            return;
        }
        *next_queue = (*next_queue).max(id.0 + 1);
        let definition = QueueDefinition {
            id,
            name: Name::empty(),
            durable,
            exclusive: false,
            auto_delete: false,
            arguments: Table::empty(),
        };
        let rules = &settings.sessions;
        let limits = || Settings {
            length_max: Some(rules.messages_max),
            bytes_max: Some(rules.bytes_max),
            overflow: match rules.limit {
                super::SessionLimit::DropOldest => Overflow::DropHead,
                super::SessionLimit::DropNewest | super::SessionLimit::Disconnect => {
                    Overflow::RejectPublish
                }
            },
            ..Settings::default()
        };
        let limits = Arc::clone(self.queue_settings.get_or_insert_with(|| limits().into()));
        let session = Session::new(client_id.clone(), user);
        let entries = settings.index_page_entries;
        let page_budget = Arc::clone(&queues.page_budget);
        let queue = Queue::for_mqtt_session(definition, limits, session, entries, page_budget);
        queues.add_queue(queue);
        self.clients.insert(client_id, id);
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
        let end = queue.sequence_for_new_message(0, 0, 0);
        let Some(session) = queue.role.session_mut() else {
            return;
        };
        session.subscriptions.insert(filter.clone(), subscribed);
        if split_shared_filter(filter).is_some() {
            self.apply_shared_membership(queues, (id, slot), filter);
        } else if subscribed.options.is_suspended() {
            session.stop_sending_retained(filter);
            if subscribed.options.is_forbidden() {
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

/// Represents a retained message as a queue entry that references the message's journal record.
pub(super) fn item_for_retained_message(kept: &Kept) -> QueueItem {
    QueueItem {
        sequence: Sequence(0),
        origin: kept.origin,
        extent: Extent { ..kept.extent },
        expires_at: kept.expires_at,
        durable: true,
        stays_unpacked: false,
        redelivered: false,
        failed: 0,
        acquired: 0,
    }
}
