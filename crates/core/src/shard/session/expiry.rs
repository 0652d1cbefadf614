//! The timers of offline MQTT sessions: session expiry and delayed wills.
//!
//! Both timers run from the disconnect time, `left_at`. To *renew* a session is to restart its
//! expiry interval. A *lockout* is a period in which the broker refuses clients, and sessions must
//! not expire because of it. A session is *interrupted* if the broker closed its connection. A
//! *pending* client was connected to the previous leader and may still resume its connection here.

use menzil_model::fact::{SessionChange, SessionState};
use menzil_model::{Fact, QueueId};

use super::WillAction;
use crate::api::{Context, Effects, Log};
use crate::shard::queues::QueueRef;
use crate::shard::{DiscardReason, Shard};

/// The expiry interval of a session that never expires.
pub(super) const NEVER_EXPIRES: u32 = u32::MAX;

/// The minimum time between two renewals of a session. A refused CONNECT can renew the session, and
/// each renewal can write a journal record.
const RENEWAL_INTERVAL_MS: u64 = 250;

/// The time that a client is given to log in to a new leader.
const LOGIN_MS: u64 = 1000;

impl Shard {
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

        let state = session.state.clone();
        if let Some(due_at) = session_expires_at(&state)
            && due_at <= cx.now
        {
            if state.expiry > 0 && self.lockout.prevents_expiry(id, due_at) {
                self.postpone_session_expiry(cx, session_ref, state);
            } else {
                self.expire_session(cx, id, &state);
            }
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

    /// Stops the timers of a session that is due to expire, but is protected from expiry.
    fn postpone_session_expiry(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        mut state: SessionState,
    ) {
        let id = session_ref.id;
        // A lockout postpones the will too. Otherwise only this session is protected from expiry,
        // and its will is published now.
        if self.lockout.pauses_sessions() {
            self.lockout.paused_sessions.insert(id);
        } else if let Some(will) = state.will.take() {
            let force_persistent = false;
            self.publish_will(cx, id, &will, force_persistent);
            self.journal_session_state(cx, session_ref, state.clone());
        }
        self.set_disconnect_time(cx, id, state, None);
    }

    fn expire_session(&mut self, cx: &mut Context<'_>, id: QueueId, state: &SessionState) {
        self.queues.counters.sessions_expired += 1;
        // The loss of the queued messages is reported only if the broker's maximum determined the
        // expiry interval.
        if state.expiry >= self.settings.sessions.expiry_max {
            self.monitoring
                .record_backlog_discard(&self.queues, id, DiscardReason::SessionExpiry);
        }
        self.end_session(cx, id, WillAction::Publish);
    }

    /// Marks the sessions as offline after recovery, except those whose clients are pending.
    pub(crate) fn recover_sessions(&mut self, cx: &mut Context<'_>) {
        let mut ids: Vec<QueueId> = self.sessions.clients.values().copied().collect();
        ids.sort_unstable();
        for id in ids {
            let session = self.queues.session_by_id(id);
            let Some(session) = session.filter(|session| session.connection.is_none()) else {
                continue;
            };
            let was_connected = session.state.left_at.is_none();
            if self.resumption.pending_owner_of(id).is_some() {
                self.handle_shared_member_disconnect(cx, id);
                self.queues.reset_queue_timer(id);
            } else {
                if was_connected {
                    self.record_lost_client(id);
                }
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
            // The disconnect time of an interrupted session stays out of the journal, so that its
            // timers start again after a restart. The index 0 marks a fact that is not written.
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
