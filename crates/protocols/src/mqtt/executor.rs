//! Executes the actions that the MQTT session decodes from one read.

use std::sync::Arc;

use menzil_core::{Command, ReceiveLimits, Right, SessionRequest, TopicPublish, TopicRights};
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{Action, CloseReason, Login, Outgoing, Permission, Sink};
use menzil_node::driver::link::Resumption;

use super::Authorization;
use crate::connection::LazyBatch;

pub(super) struct Executor<'a> {
    batch: LazyBatch<'a>,
    access: &'a mut Authorization,
    /// The alarms were already checked for a publish of this batch.
    is_past_alarms: bool,
    /// The same, and the client has no record whose progress must be counted.
    is_plain: bool,
    /// The limits of an accepted client, until its session is opened.
    limits: Option<ReceiveLimits>,
    done: Done,
}

/// What a batch leaves for the connection to do.
#[derive(Default)]
pub(super) struct Done {
    pub(super) login: Option<Box<Login>>,
    pub(super) end: Option<CloseReason>,
    /// Publishes that were denied, and the topic of the last.
    pub(super) denied: u64,
    pub(super) denied_topic: bytes::Bytes,
    /// Of the first subscription that was denied.
    pub(super) denied_filter: Option<Vec<u8>>,
}

impl<'a> Executor<'a> {
    pub(super) fn new(batch: LazyBatch<'a>, access: &'a mut Authorization) -> Self {
        Self {
            batch,
            access,
            is_past_alarms: false,
            is_plain: false,
            limits: None,
            done: Done::default(),
        }
    }

    /// Whether the session has closed the connection.
    pub(super) fn is_over(&self) -> bool {
        self.done.end.is_some()
    }

    /// Whether the client has a session or the limit allows another. The shard stays locked, so
    /// that no other client takes the last one.
    pub(super) fn has_place_for(&mut self, client_id: &[u8]) -> bool {
        let most = self.batch.node.settings.mqtt_sessions_max;
        most == 0
            || self.batch.lock().is_none_or(|(batch, _)| {
                let shard = batch.shard();
                shard.session_count() < most || shard.view_session(client_id).is_some()
            })
    }

    /// Detaches the session as if the socket had closed.
    #[cold]
    pub(super) fn abandon(&mut self) {
        self.request(SessionRequest::Leave {
            with_will: true,
            expiry: None,
        });
    }

    /// Unlocks the shard.
    pub(super) fn finish(self) -> Done {
        self.batch.finish();
        self.done
    }

    /// Whether the client can continue on another leader.
    fn has_record(&self) -> bool {
        self.batch
            .link
            .resumption()
            .is_some_and(Resumption::is_registered)
    }

    #[inline(never)]
    fn publish_with_progress(&mut self, publish: &TopicPublish<'_>) {
        let link = self.batch.link;
        if let Some((batch, touched)) = self.batch.lock() {
            batch.publish_topic_with_progress(link.id, publish, touched);
        }
    }

    /// Alarms do not block a client that only clears retained messages.
    fn makes_room(&mut self, publish: &TopicPublish<'_>) -> bool {
        self.batch
            .lock()
            .is_some_and(|(batch, _)| batch.shard().clears_retained(publish))
    }
}

impl Sink for Executor<'_> {
    fn action(&mut self, action: Action) {
        match action {
            Action::Authenticate(login) => self.done.login = Some(login),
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
                    .send(|out| out.mqtt().map(|mqtt| mqtt.send(outgoing)));
            }
            Action::Denied { topic, .. } => {
                self.done.denied += 1;
                self.done.denied_topic = topic;
            }
            Action::Close { reason } => self.done.end = Some(reason),
        }
    }

    fn request(&mut self, request: SessionRequest) {
        let link = self.batch.link;
        let connection = link.id;
        let Some((batch, touched)) = self.batch.lock() else {
            return;
        };
        let command = |request| Command::Session {
            connection,
            request,
        };
        if let SessionRequest::Open(_) = &request {
            batch.add_connection(link);
            batch.execute(command(request), touched);
            batch.register_client(link);
            if let Some(limits) = self.limits.take() {
                batch.set_receive_limits(connection, limits);
            }
        } else {
            batch.execute(command(request), touched);
        }
    }

    fn publish(&mut self, publish: &TopicPublish<'_>) {
        if !self.is_plain {
            if !self.is_past_alarms && !self.makes_room(publish) {
                self.is_past_alarms = true;
                // A publish that began before an alarm is accepted; the next read waits.
                self.batch.node.alarms.on_publish(&self.batch.link.flow);
            }
            if self.has_record() {
                return self.publish_with_progress(publish);
            }
            self.is_plain = self.is_past_alarms;
        }
        let link = self.batch.link;
        if let Some((batch, touched)) = self.batch.lock() {
            batch.publish_topic(link.id, publish, touched);
        }
    }

    fn discard(&mut self, reason: ReasonCode, answer: Option<Outgoing>) {
        let connection = self.batch.link.id;
        let mut after = 0;
        if self.has_record()
            && let Some((batch, _)) = self.batch.lock()
        {
            after = batch.count_discarded_publish(connection, reason.number());
        }
        if let Some(answer) = answer {
            self.batch
                .send(|out| out.mqtt().map(|mqtt| mqtt.send_after(after, answer)));
        }
    }

    fn may_publish(&mut self, topic: &[u8]) -> bool {
        self.access.may_publish(topic)
    }

    fn may_subscribe(&mut self, filter: &[u8]) -> Permission {
        let permission = self.access.may_subscribe(filter);
        if matches!(permission, Permission::Denied(_)) {
            self.done
                .denied_filter
                .get_or_insert_with(|| filter.to_vec());
        }
        permission
    }

    fn can_answer(&mut self, right: Right, text: &[u8]) -> bool {
        self.access.is_permitted(right, text).is_some()
    }

    fn rights(&mut self) -> Option<Arc<TopicRights>> {
        self.access.topics.clone()
    }

    fn answered(&mut self) -> u64 {
        let answered = self
            .batch
            .outbound(|outbound| Some(outbound.mqtt()?.answered()));
        answered.unwrap_or(0)
    }
}
