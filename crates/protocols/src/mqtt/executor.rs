//! Carries out what a connection's input asks for, as the protocol session comes upon it.
//!
//! As with AMQP the shard is taken with the first request and held until the end of the read.

use std::sync::Arc;

use menzil_core::{Command, Right, SessionRequest, TopicPublish, TopicRights};
use menzil_mqtt::{Action, CloseReason, Login, Outgoing, Permission, Sink};
use menzil_node::driver::Node;
use menzil_node::driver::link::Link;
use menzil_node::driver::shard_driver::{Batch, Touched};

use super::authorization::Authorization;

/// See the module.
pub(super) struct Executor<'a> {
    node: &'a Node,
    link: &'a Arc<Link>,
    authorization: &'a mut Authorization,
    batch: Option<Batch<'a>>,
    said_something: bool,
    /// Its publishes need not look at the alarms any more.
    is_past_alarms: bool,
    done: Done,
}

/// What is left when it is through.
#[derive(Default)]
pub(super) struct Done {
    pub(super) touched: Touched,
    pub(super) login: Option<Box<Login>>,
    pub(super) end: Option<CloseReason>,
    /// Publishes that were denied, and the topic of the last.
    pub(super) denied: u64,
    pub(super) denied_topic: bytes::Bytes,
    /// Of the first subscription that was denied.
    pub(super) denied_filter: Option<Vec<u8>>,
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        node: &'a Node,
        link: &'a Arc<Link>,
        authorization: &'a mut Authorization,
        touched: Touched,
    ) -> Self {
        Self {
            node,
            link,
            authorization,
            batch: None,
            said_something: false,
            is_past_alarms: false,
            done: Done {
                touched,
                ..Done::default()
            },
        }
    }

    /// Whether nothing that still comes matters.
    pub(super) fn is_over(&self) -> bool {
        self.done.end.is_some()
    }

    /// Whether that client has a session, or there may be one more. The shard is held from here
    /// on, so that no other takes the place.
    pub(super) fn has_place_for(&mut self, client_id: &[u8]) -> bool {
        let most = self.node.settings.mqtt_sessions_max;
        most == 0
            || self.batch().is_none_or(|(batch, _)| {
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

    /// Lets the shard go.
    pub(super) fn finish(self) -> Done {
        let Self {
            batch, mut done, ..
        } = self;
        drop(batch);
        if self.said_something && self.link.touch() {
            done.touched.push(Arc::clone(self.link));
        }
        done
    }

    /// The shard, from now on held; with what the link has sent given back to it.
    fn batch(&mut self) -> Option<(&mut Batch<'a>, &mut Touched)> {
        let touched = &mut self.done.touched;
        if self.batch.is_none() {
            let mut batch = self.link.shard()?.batch_of(self.node, self.link);
            batch.give_back(self.link, touched);
            self.batch = Some(batch);
        }
        self.batch.as_mut().map(|batch| (batch, touched))
    }

    /// Who only takes retained messages away is no publisher to the alarms.
    fn makes_room(&mut self, publish: &TopicPublish<'_>) -> bool {
        self.batch()
            .is_some_and(|(batch, _)| batch.shard().clears_retained(publish))
    }

    fn send(&mut self, outgoing: Outgoing) {
        self.said_something = true;
        match &mut self.batch {
            Some(batch) => {
                let outbound = batch.outbound(self.link, &mut self.done.touched);
                if let Some(outbound) = outbound.and_then(|outbound| outbound.mqtt()) {
                    outbound.send(outgoing);
                }
            }
            None => {
                if let Some(outbound) = self.link.outbound().mqtt() {
                    outbound.send(outgoing);
                }
            }
        }
    }
}

impl Sink for Executor<'_> {
    fn action(&mut self, action: Action) {
        match action {
            Action::Authenticate(login) => self.done.login = Some(login),
            Action::Request(request) => self.request(request),
            Action::Publish(publish) => self.publish(&publish.borrowed()),
            Action::Send(outgoing) => self.send(outgoing),
            Action::Denied { topic, .. } => {
                self.done.denied += 1;
                self.done.denied_topic = topic;
            }
            Action::Close { reason } => self.done.end = Some(reason),
        }
    }

    fn request(&mut self, request: SessionRequest) {
        let link = self.link;
        let connection = link.id;
        let Some((batch, touched)) = self.batch() else {
            return;
        };
        if let SessionRequest::Open(_) = &request {
            batch.enter(link);
        }
        let command = Command::Session {
            connection,
            request,
        };
        batch.execute(command, touched);
    }

    fn publish(&mut self, publish: &TopicPublish<'_>) {
        if !self.is_past_alarms && !self.makes_room(publish) {
            self.is_past_alarms = true;
            // What was begun before an alarm is taken; the next read waits.
            self.node.alarms.catch(&self.link.flow);
        }
        let link = self.link;
        if let Some((batch, touched)) = self.batch() {
            batch.publish_topic(link.id, publish, touched);
        }
    }

    fn may_publish(&mut self, topic: &[u8]) -> bool {
        self.authorization.may_publish(topic)
    }

    fn may_subscribe(&mut self, filter: &[u8]) -> Permission {
        let permission = self.authorization.may_subscribe(filter);
        if matches!(permission, Permission::Denied(_)) {
            self.done
                .denied_filter
                .get_or_insert_with(|| filter.to_vec());
        }
        permission
    }

    fn can_answer(&mut self, right: Right, text: &[u8]) -> bool {
        self.authorization.is_permitted(right, text).is_some()
    }

    fn rights(&mut self) -> Option<Arc<TopicRights>> {
        self.authorization.topics()
    }

    fn answered(&mut self) -> u64 {
        if let Some(batch) = &mut self.batch {
            let outbound = batch.outbound(self.link, &mut self.done.touched);
            let outbound = outbound.and_then(|outbound| outbound.mqtt());
            return outbound.map_or(0, |outbound| outbound.answered());
        }
        let mut outbound = self.link.outbound();
        outbound.mqtt().map_or(0, |outbound| outbound.answered())
    }
}
