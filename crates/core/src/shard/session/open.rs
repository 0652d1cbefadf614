//! Connects clients to MQTT sessions, and handles disconnects, takeovers and the end of a session.
//!
//! The timers of an offline session run from its disconnect time, `left_at`. A *lockout* is a
//! period in which the broker refuses clients, and sessions must not expire because of it. A
//! session is *interrupted* if the broker closed its connection. A *pending* client was connected
//! to the previous leader and may still resume its connection here.

use std::collections::VecDeque;

use menzil_model::fact::{SessionChange, SessionState};
use menzil_model::{ConnectionId, Fact, QueueId};

use super::{DepartureReason, NO_WAIT, SessionSettings, Sessions, WillAction};
use crate::api::Context;
use crate::mqtt::{
    EndReason, InFlightMessage, SessionConnection, SessionOpen, SessionOutput, SessionOwner,
};
use crate::shard::queues::{QueueRef, Queues};
use crate::shard::{DiscardReason, Shard};

/// A will up to this size fits in the disk space that each session reserves for checkpoints.
pub(super) const SMALL_WILL_BYTES: u64 = 512;

impl Shard {
    /// Handles CONNECT. An existing connection with the same client identifier is closed.
    pub(super) fn open_session(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        open: &SessionOpen,
    ) {
        // The session's timer may be due without having run, above all just after a start.
        if let Some(id) = self.sessions.clients.get(&open.client_id).copied() {
            self.handle_session_timer(cx, id);
        }
        if let Some(reason) = self.reason_to_refuse_connect(cx, connection, open) {
            cx.send_to_mqtt_client(connection, NO_WAIT, SessionOutput::Ended(reason));
            return;
        }

        let cancel_notify = false;
        self.clients
            .open_connection(&self.settings, connection, open.user.clone(), cancel_notify);
        let previous = self.sessions.clients.get(&open.client_id).copied();
        // A session that replaces an old one takes no further space.
        let is_new = previous.is_none_or(|id| self.is_new_session(id));
        if let Some(id) = previous {
            self.take_over_session(cx, id, open);
        }

        // Closing the previous connection may have ended the session.
        let existing = self.sessions.clients.get(&open.client_id).copied();
        let present = existing.and_then(|id| self.queues.by_id.ref_of(id));
        let opened = match present {
            Some(session_ref) => Some((session_ref, self.resume_session(cx, session_ref, open))),
            None => self.create_session(cx, open),
        };
        let Some((session_ref, after)) = opened else {
            return;
        };

        if is_new && present.is_none() && self.queues.is_session_durable(session_ref) {
            self.record_new_session(session_ref.id, &open.user);
        }

        // The client has returned, so its session no longer needs a hold, which protects a session
        // from expiry.
        self.end_hold(connection, session_ref.id, cx.log);
        self.compact_previous_session(session_ref.slot);
        let may_resume_shared = true;
        self.set_session_topic_rules(cx, session_ref, open.rights.clone(), may_resume_shared);
        self.attach_connection(
            session_ref,
            connection,
            open.receive_max,
            open.repeats_refused,
        );
        let output = SessionOutput::Opened {
            session_present: present.is_some(),
        };
        cx.send_to_mqtt_client(connection, after.max(self.sessions.ended_index), output);
        self.record_presence(session_ref.id, Some(connection), None);
        self.start_session_deliveries(session_ref.id);
    }

    fn reason_to_refuse_connect(
        &mut self,
        cx: &Context<'_>,
        connection: ConnectionId,
        open: &SessionOpen,
    ) -> Option<EndReason> {
        let has_blocked_will = self.has_blocks() && self.has_blocked_will(connection, open);
        let sessions = &self.sessions;
        let is_refused_session = self.refuses_new_session(&open.user)
            && !sessions.clients.contains_key(&open.client_id)
            && self.settings.sessions.initial_session_state(open).expiry > 0;
        if has_blocked_will
            || is_refused_session
            || !sessions.has_disk_space_for_session(&self.queues, &self.settings.sessions, cx, open)
        {
            Some(EndReason::NoRoom)
        } else if sessions.would_take_over_bridge_session(&self.queues, open) {
            Some(EndReason::Administrative)
        } else {
            None
        }
    }

    /// Attaches an open connection to a session.
    pub(super) fn attach_connection(
        &mut self,
        session_ref: QueueRef,
        connection: ConnectionId,
        receive_max: u16,
        repeats_refused: bool,
    ) {
        let Some(slot) = self.clients.connections.slot_of(&connection) else {
            return;
        };
        if let Some(state) = self.clients.connections.get_by_slot_mut(slot, connection) {
            state.session = Some(session_ref);
            state.withheld_credit = self.clients.withheld_credit.of_sessions;
        }
        let session_bytes_max = u32::try_from(self.settings.sessions.bytes_max).unwrap_or(u32::MAX);
        let bytes_max = match self.settings.rules.in_flight_bytes_max {
            Some(limit) => limit.get().min(session_bytes_max),
            None => session_bytes_max,
        };
        if let Some(session) = self.queues.session_mut(session_ref) {
            session.in_flight_at_handoff = Vec::new();
            session.connect_count += 1;
            session.connection = Some(SessionConnection {
                connection,
                slot,
                receive_max: receive_max.max(1),
                in_flight_max: receive_max.max(1),
                bytes_max,
                repeats_refused,
            });
        }
        if self.settings.sessions.limit == super::SessionLimit::Disconnect
            && let Some(queue) = self.queues.by_id.get(&session_ref.id)
            && self.is_fuller_than(queue, 50)
        {
            let end = queue.sequence_for_new_message(0, 0, 0);
            self.sessions.backlog_ends.insert(connection, end);
        }
    }

    pub(super) fn start_session_deliveries(&mut self, id: QueueId) {
        self.sessions
            .handle_shared_member_connect(&mut self.queues, id);
        self.queues.schedule_queue(id);
        self.queues.reset_queue_timer(id);
    }

    /// Closes the session's connection in favour of a new one. The session ends too if the new
    /// client asks for a clean start or is another user.
    fn take_over_session(&mut self, cx: &mut Context<'_>, id: QueueId, open: &SessionOpen) {
        // Another user must not get messages that were queued under the owner's permissions.
        let session = self.queues.session_by_id(id);
        let has_other_owner =
            session.is_some_and(|session| !SessionOwner::is_same(&session.user, &open.user));
        if has_other_owner {
            self.monitoring.record_backlog_discard(
                &self.queues,
                id,
                DiscardReason::SessionReplaced,
            );
        }

        if let Some(client) = self.resumption.pending_owner_of(id) {
            self.abandon_pending_client(cx, client);
        }
        let queue = self.queues.by_id.get(&id);
        let client = queue.and_then(|queue| queue.role.session()?.connection);
        let ends_session = open.clean_start || has_other_owner;
        if let Some(client) = client {
            let reason = if ends_session {
                DepartureReason::Discarded
            } else {
                DepartureReason::TakenOver
            };
            let output = SessionOutput::Ended(EndReason::TakenOver);
            cx.send_to_mqtt_client(client.connection, NO_WAIT, output);
            self.disconnect_session(cx, client.connection, reason, WillAction::Publish, None);
        }

        if ends_session && self.queues.by_id.contains_key(&id) {
            self.end_session(cx, id, WillAction::Publish);
        }
    }

    /// Resumes a session. Returns the journal index that the CONNACK waits for.
    fn resume_session(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        open: &SessionOpen,
    ) -> u64 {
        let state = self.settings.sessions.initial_session_state(open);
        self.record_session_return(session_ref.id);
        self.queues.recheck_queued_messages(session_ref);
        self.journal_session_state(cx, session_ref, state)
    }

    /// Creates a session. Returns it with the journal index that the CONNACK waits for.
    fn create_session(
        &mut self,
        cx: &mut Context<'_>,
        open: &SessionOpen,
    ) -> Option<(QueueRef, u64)> {
        let state = self.settings.sessions.initial_session_state(open);
        let id = QueueId(self.next_queue);
        let durable = state.expiry > 0;
        let opened = SessionChange::Opened {
            client_id: open.client_id.clone(),
            user: open.user.clone(),
            durable,
        };
        // If the session ends with its connection, only its will must survive a crash.
        let is_written = durable || state.will.is_some();
        let changes = [opened, SessionChange::State(state)];
        let facts = changes.map(|change| Fact::Session {
            session: id,
            change,
        });
        let after = self.journal_and_apply(cx, Fact::Group(facts.to_vec()), is_written);
        let slot = self.queues.by_id.slot_of(&id)?;
        Some((QueueRef { id, slot }, after))
    }

    /// Records a session's expiry, will and disconnect time. Returns the journal index, or 0 if
    /// nothing is written.
    pub(super) fn journal_session_state(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        state: SessionState,
    ) -> u64 {
        let had_will = self
            .queues
            .session(session_ref)
            .is_some_and(|session| session.state.will.is_some());
        let is_written =
            self.queues.is_session_durable(session_ref) || state.will.is_some() || had_will;
        let fact = |state| Fact::Session {
            session: session_ref.id,
            change: SessionChange::State(state),
        };
        if !self.lockout.interrupted_sessions.contains(&session_ref.id) {
            return self.journal_and_apply(cx, fact(state), is_written);
        }

        // The broker closed this client's connection. The disconnect time stays out of the journal,
        // so that the session's timers start again after a restart.
        let stored = SessionState {
            left_at: None,
            ..state.clone()
        };
        let index = self.journal_and_apply(cx, fact(stored), is_written);
        // The real disconnect time is set only in memory. The index 0 marks a fact that is not
        // written.
        self.apply(0, fact(state));
        index
    }

    /// Handles the end of a client's connection. If `expiry` is set, it replaces the session's
    /// expiry interval, unless that interval is 0.
    pub(super) fn disconnect_session(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        reason: DepartureReason,
        will_action: WillAction,
        expiry: Option<u32>,
    ) {
        let Some(session_ref) = self.clients.session_of(connection) else {
            return;
        };
        self.record_presence(session_ref.id, Some(connection), Some(reason));
        let is_interrupted = self.clients.is_closed_by_broker(connection);
        self.drop_connection(cx, connection);
        self.sessions.resent.remove(&connection);
        self.sessions.backlog_ends.remove(&connection);

        let expiry_max = self.settings.sessions.expiry_max;
        let Some(session) = self.queues.session_mut(session_ref) else {
            return;
        };
        session.connection = None;
        session.route = None;
        let in_flight = session.in_flight.take_all();
        let mut state = session.state.clone();
        state.left_at = Some(cx.now);
        if let Some(expiry) = expiry
            && state.expiry > 0
        {
            state.expiry = expiry.min(expiry_max);
        }
        if will_action == WillAction::Discard {
            state.will = None;
        }

        self.requeue_in_flight(session_ref, &in_flight);

        let ends_session = state.expiry == 0;
        let is_will_due = state.will.as_ref().is_some_and(|will| will.delay == 0);
        let will = if is_will_due || ends_session {
            state.will.take()
        } else {
            None
        };
        self.handle_shared_member_disconnect(cx, session_ref.id);
        if let Some(will) = will {
            // Publish the will before journaling its removal, or a crash in between would lose it.
            // The will of an interrupted session is persistent whatever its QoS.
            self.publish_will(cx, session_ref.id, &will, is_interrupted);
        }

        if ends_session {
            // The will was handled above, so it is not published again.
            self.end_session(cx, session_ref.id, WillAction::Discard);
        } else {
            if is_interrupted && will_action == WillAction::Publish {
                self.mark_session_interrupted(session_ref.id, &mut state);
            }
            self.journal_session_state(cx, session_ref, state);
            self.queues.reset_queue_timer(session_ref.id);
            self.record_session_departure(session_ref.id);
        }
    }

    /// Makes the unacknowledged messages of a disconnected client ready again.
    fn requeue_in_flight(&mut self, session_ref: QueueRef, in_flight: &VecDeque<InFlightMessage>) {
        // A reservation is a packet identifier without a message, so it has nothing to requeue.
        let sent = in_flight
            .iter()
            .filter(|message| !message.is_reservation())
            .map(|message| message.sequence);
        if let Some(queue) = self.queues.by_id.get_by_ref_mut(session_ref) {
            for sequence in sent.clone() {
                queue.requeue(sequence);
            }
            queue.index.compact_requeued_entries();
        }
        self.record_session_requeues(session_ref.id, sent);
    }

    fn mark_session_interrupted(&mut self, id: QueueId, state: &mut SessionState) {
        if self.lockout.pauses_sessions() {
            // As after a crash, the session's timers start when the client can return.
            state.left_at = None;
            self.lockout.paused_sessions.insert(id);
        } else {
            self.lockout.interrupted_sessions.insert(id);
        }
    }

    /// Deletes a session with its messages and subscriptions.
    pub(super) fn end_session(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        will_action: WillAction,
    ) {
        let Some(session_ref) = self.queues.by_id.ref_of(id) else {
            return;
        };
        self.forget_new_session(id);
        if self.resumption.pending_owner_of(id).is_some() {
            self.record_lost_client(id);
        }
        let session = self.queues.session(session_ref);
        let will = session.and_then(|session| session.state.will.clone());
        let had_will = session.is_some_and(|session| session.had_will);
        if will_action == WillAction::Publish
            && let Some(will) = will
        {
            let force_persistent = false;
            self.publish_will(cx, id, &will, force_persistent);
        }

        // No other member may get an entry that was sent with QoS 2 (MQTT-4.8.2-5).
        self.return_to_shared_queues(cx, session_ref, |flags, was_sent, _| {
            !was_sent || flags.qos == 1
        });
        let has_shared_subscription = !self.queues.shared_filters_of_session(id).is_empty();
        let is_written = self.queues.is_session_durable(session_ref) || had_will;
        let fact = Fact::Session {
            session: id,
            change: SessionChange::Ended,
        };
        let index = self.journal_and_apply(cx, fact, is_written);
        self.sessions.ended_index = self.sessions.ended_index.max(index);
        if has_shared_subscription {
            self.delete_unused_shared_queues(cx);
        }
    }

    /// Whether an external backend accepted the last login to this session.
    #[doc(hidden)]
    pub fn has_external_owner(&self, id: QueueId) -> bool {
        let session = self.queues.find_session(id);
        session.is_some_and(|session| SessionOwner::is_external(&session.user))
    }
}

impl Queues {
    /// Makes a resumed session check each queued message before its delivery, if the client has
    /// lost the permission for a subscription. Checkpoints do not record which messages predate the
    /// loss of permission (`revoked_below`), so any queued message may be forbidden.
    pub(super) fn recheck_queued_messages(&mut self, session_ref: QueueRef) {
        let Some(queue) = self.by_id.get_by_ref_mut(session_ref) else {
            return;
        };
        let end = queue.sequence_after_last_entry();
        if let Some(session) = queue.role.session_mut()
            && session.subscriptions.has_forbidden_subscription()
        {
            session.revoked_below = end;
        }
    }
}

impl Sessions {
    /// Whether this CONNECT would take over the session of an MQTT bridge. The server normally
    /// refuses such a client first, with a reason; this check covers a bridge that started since.
    fn would_take_over_bridge_session(&self, queues: &Queues, open: &SessionOpen) -> bool {
        let queue = self.queue_of_client(queues, &open.client_id);
        let session = queue.and_then(|queue| queue.role.session());
        session.is_some_and(|session| {
            session.user != open.user && session.user == SessionOwner::bridge().encode()
        })
    }

    /// Whether the disk has room for this CONNECT. On a full disk a client may resume its session
    /// to drain or end it, but anything that would enlarge checkpoints is refused.
    fn has_disk_space_for_session(
        &self,
        queues: &Queues,
        settings: &SessionSettings,
        cx: &Context<'_>,
        open: &SessionOpen,
    ) -> bool {
        let will_bytes = open.will.as_ref().map(|will| will.message.total_bytes());
        let existing = self.queue_of_client(queues, &open.client_id);
        let needs_no_space = if existing.is_some_and(|queue| queue.definition.durable) {
            will_bytes.is_none_or(|bytes| bytes <= SMALL_WILL_BYTES)
        } else {
            will_bytes.is_none() && open.expiry.min(settings.expiry_max) == 0
        };
        needs_no_space
            || cx
                .log
                .may_grow(open.client_id.len() as u64 + will_bytes.unwrap_or(0))
    }
}

impl SessionSettings {
    fn initial_session_state(&self, open: &SessionOpen) -> SessionState {
        SessionState {
            expiry: open.expiry.min(self.expiry_max),
            left_at: None,
            will: open.will.clone(),
            exchange: open.exchange.clone(),
        }
    }
}
