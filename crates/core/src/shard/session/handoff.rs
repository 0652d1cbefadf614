//! MQTT sessions and shared subscriptions in a planned change of leader.
//!
//! The old leader sends the state that is not in the journal to its successor, as one
//! [`MovedSession`] for each session. This module builds that state and restores it.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::{ConnectionId, Message, QueueId, Sequence, Set};

use super::Sessions;
use crate::api::Context;
use crate::mqtt::{DeliveryFlags, InFlightWindow, Session, SharedSubscriptionGroup};
use crate::queue::{HandoffEntry, Placement, Queue};
use crate::shard::Shard;
use crate::shard::replication::handoff::{MovedSession, MovedSessionClient};

impl MovedSession {
    /// Copies the state of a session that the next leader cannot read from the journal.
    pub(crate) fn from_session(session: &Session) -> Self {
        let Session {
            rights,
            revoked_below,
            // This flag is not needed, because the next leader checks the permissions again before
            // it delivers.
            defers_discards: _,
            had_will,
            connection,
            shared_assignments,
            last_shared_queue,
            retained_cursors,
            retained_subscription_ids,
            in_flight,
            in_flight_at_handoff,
            awaiting_pubrel,
            awaiting_pubcomp,
            qos0_barrier,
            dropped_offline,
            connect_count: _,
            // The journal has the following five fields.
            client_id: _,
            user: _,
            state: _,
            subscriptions: _,
            due_at: _,
            // A Redis client does not move, and the route is only a cache.
            redis_patterns: _,
            route: _,
        } = session;
        Self {
            client: connection.map(|client| MovedSessionClient {
                receive_max: client.receive_max,
                repeats_refused: client.repeats_refused,
                rights: rights.as_deref().cloned(),
            }),
            revoked_below: *revoked_below,
            had_will: *had_will,
            shared_assignments: shared_assignments.clone(),
            last_shared_queue: *last_shared_queue,
            retained_cursors: retained_cursors.clone(),
            retained_subscription_ids: retained_subscription_ids.clone(),
            in_flight: in_flight
                .iter()
                .map(|message| (message.sequence, message.is_released))
                .chain(
                    in_flight_at_handoff
                        .iter()
                        .map(|sequence| (*sequence, false)),
                )
                .collect(),
            packet_id_offsets: in_flight.packet_id_offsets().to_vec(),
            awaiting_pubrel: awaiting_pubrel
                .iter()
                .map(|(id, index)| (*id, *index > 0))
                .collect(),
            awaiting_pubcomp: awaiting_pubcomp.clone(),
            qos0_barrier: *qos0_barrier,
            dropped_offline: *dropped_offline,
        }
    }

    /// Returns the entries in flight, without those that only reserve a packet identifier. Returns
    /// `None` if two entries have the same identifier.
    pub(crate) fn sent_entries(&self) -> Option<Vec<Sequence>> {
        // A temporary window computes the identifiers. The arguments 0 and `false` are placeholders
        // for a journal index and a PUBREL flag, which do not affect the identifiers.
        let mut window = InFlightWindow::default();
        let mut used = Set::default();
        window.set_packet_id_offsets(self.packet_id_offsets.clone(), 0);
        let mut sent = Vec::new();
        for &sequence in self.in_flight.keys() {
            let packet_id = if let Some(reserved) = window.restore_reservation(sequence, false) {
                reserved
            } else {
                sent.push(sequence);
                window.packet_id_of(sequence)
            };
            if !used.insert(packet_id) {
                return None;
            }
        }
        Some(sent)
    }
}

impl Sessions {
    /// Returns the filter of each shared subscription, and its members in round-robin order.
    pub(crate) fn shared_rotations(&self) -> Vec<(Bytes, Vec<QueueId>)> {
        let rotations = self.groups.iter().map(|(filter, group)| {
            let members = group.connected_members().map(|(id, _)| id);
            (filter.clone(), members.collect())
        });
        rotations.collect()
    }
}

impl Shard {
    /// Restores a session. The entries of its queue and of its shared subscriptions must already be
    /// imported. `owner` is the client's connection. Without one, the session is offline and the
    /// entries that were in flight are ready again.
    pub(crate) fn import_session(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        mut moved: MovedSession,
        owner: Option<ConnectionId>,
    ) {
        let Some(session_ref) = self.queues.by_id.ref_of(id) else {
            return;
        };
        let Some(queue) = self.queues.by_id.get_by_ref_mut(session_ref) else {
            return;
        };
        if queue.role.session().is_none() {
            return;
        }
        let client = moved.client.take();
        Self::restore_session_state(queue, moved, owner);
        self.schedule_retained_mark_if_behind(session_ref);

        if let Some(connection) = owner
            && let Some(client) = client
        {
            let may_resume_shared = true;
            self.set_session_topic_rules(
                cx,
                session_ref,
                client.rights.map(Arc::new),
                may_resume_shared,
            );
            self.attach_connection(
                session_ref,
                connection,
                client.receive_max,
                client.repeats_refused,
            );
        }
    }

    /// Copies the moved state into the session of `queue`, and restores its messages in flight.
    fn restore_session_state(queue: &mut Queue, moved: MovedSession, owner: Option<ConnectionId>) {
        let Some(session) = queue.role.session_mut() else {
            return;
        };
        let index = &queue.index;
        session.revoked_below = moved.revoked_below;
        session.had_will |= moved.had_will;
        session.shared_assignments = moved.shared_assignments;
        session.last_shared_queue = moved.last_shared_queue;
        session.retained_cursors = moved.retained_cursors;
        session.retained_subscription_ids = moved.retained_subscription_ids;

        // The map holds journal indexes, with 0 for a message that is not in the journal. The whole
        // log is committed, so 1 can stand for any other index.
        session.awaiting_pubrel = moved
            .awaiting_pubrel
            .into_iter()
            .map(|(id, is_journaled)| (id, u64::from(is_journaled)))
            .collect();
        session.awaiting_pubcomp = moved.awaiting_pubcomp;
        session.qos0_barrier = moved.qos0_barrier;
        session.dropped_offline = moved.dropped_offline;
        session
            .in_flight
            .set_packet_id_offsets(moved.packet_id_offsets, 0);
        for (sequence, is_released) in moved.in_flight {
            if let Some(item) = index.unacked_item(sequence) {
                session
                    .in_flight
                    .record_sent(sequence, item.extent.total_bytes, is_released);
            } else if owner.is_some() {
                // An entry without a message only reserves a packet identifier that the client
                // still holds.
                session.in_flight.restore_reservation(sequence, is_released);
            } else if index.find_ready_entry(sequence).is_some() {
                // The connection did not move, but its client may still resume with this entry in
                // flight.
                session.in_flight_at_handoff.push(sequence);
                if is_released {
                    session.awaiting_pubcomp.insert(sequence);
                }
            }
        }
    }

    /// Restores the result of [`Sessions::shared_rotations`], for the members that are attached.
    pub(crate) fn import_shared_rotations(&mut self, rotations: Vec<(Bytes, Vec<QueueId>)>) {
        for (filter, members) in rotations {
            for id in members {
                let is_member = self.queues.session_by_id(id).is_some_and(|session| {
                    session.connection.is_some() && session.subscriptions.get(&filter).is_some()
                });
                if is_member {
                    self.sessions.groups.mark_member_connected(&filter, id);
                }
            }
        }
    }

    /// Counts the QoS 0 messages among a queue's imported entries against their memory limit.
    pub(crate) fn count_imported_qos0(
        &mut self,
        id: QueueId,
        entries: &[HandoffEntry],
        messages: &[Arc<Message>],
    ) {
        if entries.iter().all(|entry| entry.message_position.is_none()) {
            return;
        }
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        let group = self.sessions.shared_subscription_of(&self.queues, id);
        if group.is_none() && queue.role.session().is_none() {
            return;
        }
        let is_all_qos0 = group.is_some_and(SharedSubscriptionGroup::is_connected_and_all_qos0);
        for entry in entries
            .iter()
            .filter(|entry| entry.placement == Placement::Ready)
        {
            if let Some(message) = entry
                .message_position
                .and_then(|position| messages.get(position))
                && (is_all_qos0 || DeliveryFlags::from_sequence(entry.sequence).qos == 0)
            {
                self.sessions
                    .qos0
                    .add(queue, entry.sequence, message.total_bytes());
            }
        }
    }
}
