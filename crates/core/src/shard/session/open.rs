//! Session lifecycle: connect, disconnect, takeover, expiry and recovery.
//!
//! The timers of an offline session, for its expiry and its delayed will, run from the disconnect
//! time `left_at`. To *renew* a session is to restart its expiry interval. A *lockout* is a period
//! in which the broker refuses clients, and sessions must not expire because of it. A session is
//! *interrupted* if the broker closed its connection. A *pending* client was connected to the
//! previous leader and may still resume its connection here.

use menzil_model::fact::{SessionChange, SessionState};
use menzil_model::{ConnectionId, Fact, QueueId};

use super::{SessionSettings, Sessions};
use crate::api::{Context, Effects, Log};
use crate::mqtt::{EndReason, SessionConnection, SessionOpen, SessionOutput, SessionOwner};
use crate::shard::queues::{QueueRef, Queues};
use crate::shard::{DiscardReason, Shard};

/// The expiry interval of a session that never expires.
pub(super) const NEVER_EXPIRES: u32 = u32::MAX;

/// A will up to this size fits in the disk space that each session reserves for checkpoints.
const SMALL_WILL_BYTES: u64 = 512;

/// Limits how often refused CONNECTs journal the state of one session.
const RENEWAL_INTERVAL_MS: u64 = 250;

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
        if !self
            .sessions
            .has_disk_room_for_session(&self.queues, &self.settings.sessions, cx, open)
        {
            cx.send_to_mqtt_client(connection, 0, SessionOutput::Ended(EndReason::NoRoom));
            return;
        }

        if self
            .sessions
            .would_take_over_bridge_session(&self.queues, open)
        {
            let ended = SessionOutput::Ended(EndReason::Administrative);
            cx.send_to_mqtt_client(connection, 0, ended);
            return;
        }

        let cancel_notify = false;
        self.clients
            .open_connection(&self.settings, connection, open.user.clone(), cancel_notify);
        if let Some(id) = self.sessions.clients.get(&open.client_id).copied() {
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
            self.take_over_session(cx, id, open.clean_start || has_other_owner);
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

        // The client has returned, so its session no longer needs protection from expiry.
        self.end_hold(connection, session_ref.id, cx.log);
        self.compact_previous_session(session_ref.slot);
        let may_resume = true;
        self.set_session_topic_rules(cx, session_ref, open.rights.clone(), may_resume);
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
        self.start_session_deliveries(session_ref.id);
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
            state.spend_flow_credit(self.sessions.qos0.withheld_flow_credit_bytes());
        }
        let bytes_max = u32::try_from(self.settings.sessions.bytes_max).unwrap_or(u32::MAX);
        if let Some(session) = self.queues.session_mut(session_ref) {
            session.in_flight_at_handoff = Vec::new();
            session.connect_count += 1;
            session.connection = Some(SessionConnection {
                connection,
                slot,
                receive_max: receive_max.max(1),
                bytes_max,
                repeats_refused,
            });
        }
    }

    pub(super) fn start_session_deliveries(&mut self, id: QueueId) {
        self.sessions
            .handle_shared_member_connect(&mut self.queues, id);
        self.queues.schedule_queue(id);
        self.queues.reset_queue_timer(id);
    }

    /// Closes the session's connection in favour of a new one. With `ends_session`, also ends the session.
    fn take_over_session(&mut self, cx: &mut Context<'_>, id: QueueId, ends_session: bool) {
        if let Some(client) = self.resumption.pending_owner_of(id) {
            self.abandon_pending_client(cx, client);
        }
        let queue = self.queues.by_id.get(&id);
        let client = queue.and_then(|queue| queue.role.session()?.connection);
        if let Some(client) = client {
            let output = SessionOutput::Ended(EndReason::TakenOver);
            cx.send_to_mqtt_client(client.connection, 0, output);
            let with_will = true;
            self.disconnect_session(cx, client.connection, with_will, None);
        }
        if ends_session && self.queues.by_id.contains_key(&id) {
            let with_will = true;
            self.end_session(cx, id, with_will);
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
        self.apply(0, fact(state));
        index
    }

    /// Handles the end of a client's connection. Without `with_will`, the will is discarded. If
    /// `expiry` is set, it replaces the session's expiry interval, unless that interval is 0.
    pub(super) fn disconnect_session(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        with_will: bool,
        expiry: Option<u32>,
    ) {
        let Some(session_ref) = self.clients.session_of(connection) else {
            return;
        };
        let is_interrupted = self.clients.is_closed_by_broker(connection);
        self.drop_connection(cx, connection);
        self.sessions.resent.remove(&connection);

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
        if !with_will {
            state.will = None;
        }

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
            self.publish_will(cx, session_ref.id, &will, is_interrupted);
        }

        if ends_session {
            // The will was handled above, so it is not published again.
            self.end_session(cx, session_ref.id, false);
        } else {
            if is_interrupted && with_will && self.lockout.pauses_sessions() {
                // As after a crash, its timers start when the client can return.
                state.left_at = None;
                self.lockout.paused_sessions.insert(session_ref.id);
            } else if is_interrupted && with_will {
                self.lockout.interrupted_sessions.insert(session_ref.id);
            }
            self.journal_session_state(cx, session_ref, state);
            self.queues.reset_queue_timer(session_ref.id);
        }
    }

    /// Deletes a session with its messages and subscriptions. With `with_will`, publishes its will.
    pub(super) fn end_session(&mut self, cx: &mut Context<'_>, id: QueueId, with_will: bool) {
        let Some(session_ref) = self.queues.by_id.ref_of(id) else {
            return;
        };
        let session = self.queues.session(session_ref);
        let will = session.and_then(|session| session.state.will.clone());
        let had_will = session.is_some_and(|session| session.had_will);
        if with_will && let Some(will) = will {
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

    /// Handles a session's timer: expires the session or publishes its delayed will.
    pub(crate) fn handle_session_timer(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(session_ref) = self.queues.by_id.ref_of(id) else {
            return;
        };
        let Some(session) = self
            .queues
            .session(session_ref)
            .filter(|session| session.connection.is_none())
        else {
            return;
        };

        let mut state = session.state.clone();
        if let Some(due_at) = session_expires_at(&state)
            && due_at <= cx.now
        {
            if state.expiry > 0 && self.lockout.prevents_expiry(id, due_at) {
                // A lockout or a hold protects the session, so the session is kept and its
                // timers are stopped.
                if self.lockout.pauses_sessions() {
                    self.lockout.paused_sessions.insert(id);
                } else if let Some(will) = state.will.take() {
                    let force_persistent = false;
                    self.publish_will(cx, id, &will, force_persistent);
                    self.journal_session_state(cx, session_ref, state.clone());
                }
                return self.set_disconnect_time(cx, id, state, None);
            }
            self.queues.counters.sessions_expired += 1;
            // The loss is reported only if the broker's maximum determined the expiry interval.
            if state.expiry >= self.settings.sessions.expiry_max {
                self.monitoring.record_backlog_discard(
                    &self.queues,
                    id,
                    DiscardReason::SessionExpiry,
                );
            }
            let with_will = true;
            self.end_session(cx, id, with_will);
            return;
        }

        if will_due_at(&state).is_some_and(|due| due <= cx.now)
            && let Some(will) = &state.will
        {
            let force_persistent = false;
            self.publish_will(cx, id, will, force_persistent);
            let without_will = SessionState {
                will: None,
                ..state.clone()
            };
            self.journal_session_state(cx, session_ref, without_will);
        }
    }

    /// Marks the sessions as offline after recovery, except those whose clients may continue.
    pub(crate) fn recover_sessions(&mut self, cx: &mut Context<'_>) {
        let mut ids: Vec<QueueId> = self.sessions.clients.values().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if self
                .queues
                .session_by_id(id)
                .is_none_or(|session| session.connection.is_some())
            {
                continue;
            }
            if self.resumption.pending_owner_of(id).is_some() {
                self.handle_shared_member_disconnect(cx, id);
            } else {
                self.mark_session_offline(cx, id);
            }
        }
        self.sessions.groups.keep_all_queued_messages();
        self.delete_unused_shared_queues(cx);
    }

    /// Starts the timers of a session whose connection ended with an earlier process or leader.
    pub(crate) fn mark_session_offline(&mut self, cx: &mut Context<'_>, id: QueueId) {
        // A disconnect time in the future means that the clock was set back.
        if let Some(session) = self.queues.session_by_id(id)
            && session.state.left_at.is_none_or(|left_at| left_at > cx.now)
        {
            let state = session.state.clone();
            self.set_disconnect_time(cx, id, state, Some(cx.now));
        }
        self.handle_shared_member_disconnect(cx, id);
        self.queues.reset_queue_timer(id);
    }

    /// During a planned change of leader, renews the sessions that would otherwise expire before
    /// their clients can log in to the new leader.
    #[doc(hidden)]
    pub fn renew_due_sessions(&mut self, now: u64, log: &mut dyn Log) {
        const LOGIN_MS: u64 = 1000;
        let ids: Vec<QueueId> = self.sessions.clients.values().copied().collect();
        for id in ids {
            if let Some(session) = self.queues.session_by_id(id)
                && session_expires_at(&session.state)
                    .is_some_and(|expires_at| expires_at <= now + LOGIN_MS)
            {
                self.renew_session(now, id, log, &mut Vec::new());
            }
        }
    }

    /// Restarts the expiry interval of an offline session. Its will stays due at the same time.
    #[doc(hidden)]
    pub fn renew_session(
        &mut self,
        now: u64,
        id: QueueId,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let Some(session) = self.queues.session_by_id(id) else {
            return;
        };
        let Some(left_at) = session.state.left_at else {
            return;
        };

        let mut state = session.state.clone();
        let mut elapsed_ms = now.saturating_sub(left_at);
        if let Some(will) = &mut state.will {
            // A will's delay is stored in whole seconds.
            elapsed_ms -= elapsed_ms % 1000;
            let seconds = u32::try_from(elapsed_ms / 1000).unwrap_or(u32::MAX);
            will.delay = will.delay.min(state.expiry).saturating_sub(seconds);
        }

        if elapsed_ms < RENEWAL_INTERVAL_MS || matches!(state.expiry, 0 | NEVER_EXPIRES) {
            return;
        }
        let left_at = Some(left_at + elapsed_ms);
        if self.lockout.interrupted_sessions.contains(&id) {
            // Its disconnect time must stay out of the journal.
            let change = SessionChange::State(SessionState { left_at, ..state });
            self.apply(
                0,
                Fact::Session {
                    session: id,
                    change,
                },
            );
        } else {
            self.set_disconnect_time(&mut Context { now, log, effects }, id, state, left_at);
        }
        self.queues.reset_queue_timer(id);
    }

    /// Whether an external backend accepted the last login to this session.
    #[doc(hidden)]
    pub fn has_external_owner(&self, id: QueueId) -> bool {
        let session = self.queues.find_session(id);
        session.is_some_and(|session| SessionOwner::is_external(&session.user))
    }

    /// Sets the time from which an offline session's timers run. `None` stops them.
    fn set_disconnect_time(
        &mut self,
        cx: &mut Context<'_>,
        session: QueueId,
        state: SessionState,
        left_at: Option<u64>,
    ) {
        self.lockout.interrupted_sessions.remove(&session);
        let will_bytes = state
            .will
            .as_ref()
            .map_or(0, |will| will.message.total_bytes());
        let change = SessionChange::State(SessionState { left_at, ..state });
        // On a full disk the time is not written now: the next checkpoint records it, or the next
        // start sets it again.
        let is_written = cx.log.has_room(will_bytes);
        self.journal_and_apply(cx, Fact::Session { session, change }, is_written);
    }
}

impl Queues {
    /// Makes a resumed session with a suspended subscription check each queued message before its
    /// delivery. Checkpoints do not record which messages predate the loss of permission
    /// (`revoked_below`), so any of them may.
    pub(super) fn recheck_queued_messages(&mut self, session_ref: QueueRef) {
        let Some(queue) = self.by_id.get_by_ref_mut(session_ref) else {
            return;
        };
        // The next sequence, taken without flags, time or pending entries, is above every entry
        // that is in the queue now.
        let end = queue.sequence_for_new_message(0, 0, 0);
        if let Some(session) = queue.role.session_mut()
            && session.subscriptions.has_suspended_subscription()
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
    fn has_disk_room_for_session(
        &self,
        queues: &Queues,
        settings: &SessionSettings,
        cx: &Context<'_>,
        open: &SessionOpen,
    ) -> bool {
        let will_bytes = open.will.as_ref().map(|will| will.message.total_bytes());
        let existing = self.queue_of_client(queues, &open.client_id);
        let needs_no_room = if existing.is_some_and(|queue| queue.definition.durable) {
            will_bytes.is_none_or(|bytes| bytes <= SMALL_WILL_BYTES)
        } else {
            will_bytes.is_none() && open.expiry.min(settings.expiry_max) == 0
        };
        needs_no_room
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

/// Returns when an offline session expires.
pub(super) fn session_expires_at(state: &SessionState) -> Option<u64> {
    if state.expiry == NEVER_EXPIRES {
        return None;
    }
    Some(state.left_at? + u64::from(state.expiry) * 1000)
}

/// Returns when an offline session's will is due.
pub(super) fn will_due_at(state: &SessionState) -> Option<u64> {
    let will = state.will.as_ref()?;
    Some(state.left_at? + u64::from(will.delay) * 1000)
}
