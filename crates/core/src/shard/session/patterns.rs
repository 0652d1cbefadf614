//! What Redis clients need in addition to an MQTT session: glob patterns and a subscriber count.
//!
//! A pattern is subscribed as a wider topic filter. Routes then omit the session for the topics
//! that none of its patterns matches, so it neither queues them nor counts as their subscriber.

use std::sync::Arc;

use menzil_model::ConnectionId;

use super::super::Shard;
use crate::mqtt::{Glob, TopicPublish};

impl Shard {
    /// Limits the wildcard subscriptions of that connection's session to topics that match one of
    /// the patterns. They are not recorded, so the session must end with its connection.
    pub fn set_session_patterns(&mut self, connection: ConnectionId, patterns: Arc<[Arc<Glob>]>) {
        let at = self.session_of(connection);
        if let Some(session) = at.and_then(|at| self.session_mut(at)) {
            session.patterns = (!patterns.is_empty()).then_some(patterns);
            self.sessions.has_rules = true;
            self.topology.forget_ways();
        }
    }

    /// The sessions and shared subscriptions that a publish will be routed to. The route is kept
    /// for [`Shard::publish_topic`], which must follow.
    pub fn count_subscribers(
        &mut self,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
    ) -> usize {
        let Some(at) = self.session_of(connection) else {
            return 0;
        };
        let route = self.topic_route(at, publish);
        let count = route.sessions.len() + route.groups.len();
        if let Some(session) = self.session_mut(at) {
            session.route = Some(route);
        }
        count
    }
}
