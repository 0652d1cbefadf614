//! Executes the actions that the MQTT session decodes from one read.
//!
//! The actions run in one *batch*, during which the shard (the state of the virtual host) is
//! locked. A *resumable* client can continue on another leader of a cluster. The shard counts the
//! publishes of such a client. That count, the client's *progress*, keeps the next leader from
//! executing a publish twice.

use std::sync::Arc;

use menzil_core::{
    Command, DepartureReason, PendingPublish, ReceiveLimits, Right, SessionRequest, TopicPublish,
    TopicRights, plain_filter,
};
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{Action, CloseReason, Fault, Login, Outgoing, Permission, Sink};
use menzil_node::driver::connection::Resumption;
use menzil_node::monitoring::system_topics::is_event_topic;

use super::Authorization;
use crate::connection::LazyBatch;

/// The journal index for output that waits for no commit.
const ALREADY_COMMITTED: u64 = 0;

/// Receives the session's actions and passes them to the shard.
pub(super) struct Executor<'a> {
    batch: LazyBatch<'a>,
    access: &'a mut Authorization,
    /// The alarms were already checked for a publish of this batch.
    has_checked_alarms: bool,
    /// Whether further publishes need no extra steps, because the alarms were checked and the
    /// client is not resumable.
    uses_fast_path: bool,
    /// Whether the next denied publish is denied for its size.
    is_oversized: bool,
    /// The limits of an accepted client, until its session is opened.
    limits: Option<ReceiveLimits>,
    outcome: Outcome,
}

/// What a batch leaves for the connection to do.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) login: Option<Box<Login>>,
    pub(super) end: Option<CloseReason>,
    /// The number of publishes that were denied.
    pub(super) denied_publishes: u64,
    /// The topic of the last publish that was denied.
    pub(super) denied_topic: bytes::Bytes,
    /// Whether that publish was denied for the size of its payload.
    pub(super) was_oversized: bool,
    /// The topic filter of the first subscription that was denied.
    pub(super) denied_filter: Option<Vec<u8>>,
}

impl<'a> Executor<'a> {
    pub(super) fn new(batch: LazyBatch<'a>, access: &'a mut Authorization) -> Self {
        Self {
            batch,
            access,
            has_checked_alarms: false,
            uses_fast_path: false,
            is_oversized: false,
            limits: None,
            outcome: Outcome::default(),
        }
    }

    /// Whether the session has closed the connection.
    pub(super) fn is_closed(&self) -> bool {
        self.outcome.end.is_some()
    }

    /// Whether the client has a session, or `mqtt_sessions_max` allows another. The shard stays
    /// locked afterwards, so that no other client can reach the limit before the session is opened.
    pub(super) fn can_open_session(&mut self, client_id: &[u8]) -> bool {
        let sessions_max = self.batch.node.settings.mqtt_sessions_max;
        if sessions_max == 0 {
            return true;
        }
        let Some((batch, _)) = self.batch.lock() else {
            return true;
        };
        let shard = batch.shard();
        shard.session_count() < sessions_max || shard.view_session(client_id).is_some()
    }

    /// Detaches the session as if the socket had closed.
    #[cold]
    pub(super) fn detach_session(&mut self) {
        self.request(SessionRequest::Leave {
            with_will: true,
            expiry: None,
        });
    }

    #[cold]
    fn explain_departure(&mut self, reason: &CloseReason) {
        let connection = self.batch.connection.id;
        if self.batch.node.settings.mqtt_presence
            && let Some(reason) = departure_reason(reason)
            && let Some((batch, _)) = self.batch.lock_without_yield()
        {
            batch.explain_departure(connection, reason);
        }
    }

    /// Unlocks the shard.
    pub(super) fn finish(self) -> Outcome {
        self.batch.finish();
        self.outcome
    }

    /// Whether the client can continue on another leader.
    fn is_resumable(&self) -> bool {
        self.batch
            .connection
            .resumption()
            .is_some_and(Resumption::is_registered)
    }

    #[inline(never)]
    fn publish_with_progress(&mut self, publish: &TopicPublish<'_>) {
        let connection = self.batch.connection;
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.publish_topic_with_progress(connection.id, publish, flush_list);
        }
    }

    /// Whether the publish only clears a retained message. Alarms do not block such a publish.
    fn clears_retained(&mut self, publish: &TopicPublish<'_>) -> bool {
        self.batch
            .lock()
            .is_some_and(|(batch, _)| batch.shard().clears_retained(publish))
    }
}

impl Sink for Executor<'_> {
    fn action(&mut self, action: Action) {
        match action {
            Action::Authenticate(login) => self.outcome.login = Some(login),
            Action::Request(request) => self.request(request),
            Action::Publish(publish) => self.publish(&publish.borrowed()),
            Action::Send(outgoing) => {
                if let Outgoing::Accepted(accepted) = &outgoing {
                    self.limits = Some(ReceiveLimits {
                        packet_bytes_max: accepted.packet_bytes_max,
                        mount_point: accepted.mount_point.clone(),
                    });
                }
                self.batch
                    .send(|outbound| outbound.mqtt().map(|mqtt| mqtt.send(outgoing)));
            }
            Action::Denied { topic, .. } => {
                self.outcome.denied_publishes += 1;
                self.outcome.denied_topic = topic;
                self.outcome.was_oversized = std::mem::take(&mut self.is_oversized);
            }
            Action::Close { reason } => {
                self.explain_departure(&reason);
                self.outcome.end = Some(reason);
            }
        }
    }

    fn request(&mut self, request: SessionRequest) {
        let connection = self.batch.connection;
        let Some((batch, flush_list)) = self.batch.lock() else {
            return;
        };
        let opens_session = matches!(request, SessionRequest::Open(_));
        let command = Command::Session {
            connection: connection.id,
            request,
        };
        if !opens_session {
            batch.execute(command, flush_list);
            return;
        }

        batch.add_connection(connection);
        batch.execute(command, flush_list);
        // This stores the record with which a later leader resumes the client, if it is resumable.
        batch.register_client(connection);
        if let Some(limits) = self.limits.take() {
            batch.set_receive_limits(connection.id, limits);
        }
    }

    fn publish(&mut self, publish: &TopicPublish<'_>) {
        if !self.uses_fast_path {
            if !self.has_checked_alarms && !self.clears_retained(publish) {
                self.has_checked_alarms = true;
                // A publish that began before an alarm is accepted; the next read waits.
                self.batch
                    .node
                    .alarms
                    .on_publish(&self.batch.connection.flow);
            }
            if self.is_resumable() {
                return self.publish_with_progress(publish);
            }
            self.uses_fast_path = self.has_checked_alarms;
        }
        let connection = self.batch.connection;
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.publish_topic(connection.id, publish, flush_list);
        }
    }

    fn must_wait(&mut self, publish: &TopicPublish<'_>, body_bytes: u64) -> bool {
        // An unknown permission is looked up first. A denied publish continues to its refusal.
        if !self.can_answer(Right::Write, publish.topic) {
            return true;
        }
        self.access.may_publish(publish.topic)
            && self.batch.hold_if_blocked(PendingPublish::Topic {
                publish,
                body_bytes,
            })
    }

    fn must_rest_wait(&mut self, publish: &TopicPublish<'_>) -> bool {
        if self.batch.must_wait_for_space(0) {
            return true;
        }
        if !self.batch.has_blocks {
            return false;
        }
        if !self.can_answer(Right::Write, publish.topic) {
            return true;
        }
        let pending = PendingPublish::Topic {
            publish,
            body_bytes: self.batch.assembling_bytes(),
        };
        let must_wait = self.access.may_publish(publish.topic)
            && self.batch.find_block_for_rest(pending).is_some();
        if must_wait {
            self.batch.connection.flow.hold();
        }
        must_wait
    }

    /// Handles a publish that the session has dropped. It still counts as progress of a resumable
    /// client, so its answer waits until that count is committed.
    fn discard(&mut self, reason: ReasonCode, answer: Option<Outgoing>) {
        let connection_id = self.batch.connection.id;
        let mut commit_index = ALREADY_COMMITTED;
        if self.is_resumable()
            && let Some((batch, _)) = self.batch.lock()
        {
            commit_index = batch.count_discarded_publish(connection_id, reason.number());
        }
        if let Some(answer) = answer {
            self.batch.send(|outbound| {
                outbound
                    .mqtt()
                    .map(|mqtt| mqtt.send_after(commit_index, answer))
            });
        }
    }

    fn report_oversized(&mut self) {
        self.is_oversized = true;
    }

    fn may_publish(&mut self, topic: &[u8]) -> bool {
        self.access.may_publish(topic)
    }

    fn may_subscribe(&mut self, filter: &[u8]) -> Permission {
        // A shared subscription gets no events, because its members can have different rights.
        let unshared = plain_filter(filter);
        if unshared != filter && is_event_topic(&self.batch.node.settings, unshared) {
            return Permission::Denied(ReasonCode::SharedNotSupported);
        }
        let permission = self.access.may_subscribe(filter);
        if matches!(permission, Permission::Denied(_)) {
            self.outcome
                .denied_filter
                .get_or_insert_with(|| filter.to_vec());
        }
        permission
    }

    /// Whether this permission is known without asking the authorization backend.
    fn can_answer(&mut self, right: Right, text: &[u8]) -> bool {
        self.access.is_permitted(right, text).is_some()
    }

    fn rights(&mut self) -> Option<Arc<TopicRights>> {
        self.access.topic_rights.clone()
    }

    /// Returns how many of the client's publishes have been acknowledged.
    fn answered(&mut self) -> u64 {
        let answered = self
            .batch
            .with_outbound(|outbound| Some(outbound.mqtt()?.answered()));
        answered.unwrap_or(0)
    }
}

/// Returns `None` if the shard knows the reason, or if the client never had a session.
fn departure_reason(reason: &CloseReason) -> Option<DepartureReason> {
    Some(match reason {
        CloseReason::Ended(_) | CloseReason::ConnectTimeout | CloseReason::Refused(_) => {
            return None;
        }
        CloseReason::Goodbye(_) => DepartureReason::Normal,
        CloseReason::KeepAliveTimeout => DepartureReason::KeepAliveTimeout,
        CloseReason::Stopped(ReasonCode::AdministrativeAction) => DepartureReason::Administrative,
        CloseReason::Denied
        | CloseReason::Stopped(ReasonCode::NotAuthorized | ReasonCode::MaximumConnectTime)
        | CloseReason::Violated(Fault {
            reason: ReasonCode::NotAuthorized | ReasonCode::BadCredentials,
            ..
        }) => DepartureReason::NotAuthorized,
        CloseReason::Ahead
        | CloseReason::Violated(Fault {
            reason: ReasonCode::QuotaExceeded,
            ..
        }) => DepartureReason::QuotaExceeded,
        CloseReason::Violated(_) => DepartureReason::ProtocolError,
        CloseReason::Stopped(_) => DepartureReason::ServerUnavailable,
    })
}
