//! What Redis clients need in addition to an MQTT session: glob patterns and a subscriber count.
//!
//! A pattern is subscribed as a wider topic filter. Routes then omit the session for the topics
//! that none of its patterns matches, so it neither queues them nor counts as their subscriber.

use std::sync::Arc;

use menzil_model::ConnectionId;
use menzil_model::mqtt::topic_to_channel;

use crate::budget::CpuBudget;
use crate::mqtt::{Glob, SessionTarget, TopicPublish, TopicRoute};
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::Queues;
use crate::shard::{DiscardReason, Shard};

/// The CPU time, in steps of [`crate::budget`], that one session's Redis glob patterns may always
/// use for a message. It is about the cost of a delivery.
const GUARANTEED_STEPS: u64 = 1024;

/// The CPU cost of comparing a topic with a glob's literal prefix, in steps of [`crate::budget`].
const PREFIX_STEPS: u64 = 8;

impl Shard {
    /// Limits the wildcard subscriptions of that connection's session to topics that match one of
    /// the patterns. Patterns are not written to the journal, so the session must end with its
    /// connection.
    pub fn set_session_patterns(&mut self, connection: ConnectionId, patterns: Arc<[Arc<Glob>]>) {
        if let Some(session_ref) = self.clients.session_of(connection)
            && let Some(session) = self.queues.session_mut(session_ref)
        {
            session.redis_patterns = (!patterns.is_empty()).then_some(patterns);
            self.sessions.has_redis_patterns = true;
            self.topology.invalidate_routes();
        }
    }

    /// Counts the sessions that are subscribed to the topic without a wildcard, for `PUBSUB
    /// NUMSUB`.
    #[doc(hidden)]
    pub fn count_exact_subscribers(&self, topic: &[u8]) -> usize {
        self.sessions.tree.session_count_of(topic)
    }

    /// Counts the sessions and shared subscriptions that a publish will be routed to. The route is
    /// cached for [`Shard::publish_topic`], which must follow.
    pub fn count_subscribers(
        &mut self,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
    ) -> usize {
        let Some(session_ref) = self.clients.session_of(connection) else {
            return 0;
        };
        let route = self.cached_or_new_topic_route(session_ref, publish);
        let count = route.sessions.len() + route.shared_queues.len();
        if let Some(session) = self.queues.session_mut(session_ref) {
            session.route = Some(route);
        }
        count
    }
}

impl Queues {
    /// Like [`Self::apply_glob_filters`], but within the shard's CPU budget. If the budget is too
    /// small for the patterns of all sessions, each session that needs more than an equal share of
    /// the budget misses the message.
    #[inline(never)]
    pub(super) fn apply_glob_filters_in_budget(
        &mut self,
        budget: &mut CpuBudget,
        monitoring: &mut Monitoring,
        topic: &[u8],
        route: &mut TopicRoute,
    ) {
        let channel = topic_to_channel(topic);
        let steps_of = |target: &SessionTarget| {
            let session = self.session_unless_offline_dormant(target.session_ref());
            session.map_or(0, |session| session.pattern_matching_cost(&channel))
        };

        let mut costly_sessions = 0;
        let mut costly_steps = 0;
        for target in &route.sessions {
            let steps = steps_of(target);
            if steps > GUARANTEED_STEPS {
                costly_sessions += 1;
                costly_steps += steps;
            }
        }

        if costly_steps > budget.remaining_steps() {
            let steps_per_session =
                (budget.remaining_steps() / costly_sessions).max(GUARANTEED_STEPS);
            // The result depends on the remaining budget, so the route must not be cached.
            route.is_single_use = true;
            route.sessions.retain(|target| {
                let fits = steps_of(target) <= steps_per_session;
                if !fits {
                    monitoring.record_discard(self, target.session, DiscardReason::PatternWork, 1);
                }
                fits
            });
        }
        let steps = self.apply_glob_filters(topic, route);
        budget.spend(steps);
    }

    /// Removes from a route the sessions whose Redis glob patterns exclude the topic. Returns the
    /// CPU time used, in steps of [`crate::budget`].
    pub(super) fn apply_glob_filters(&self, topic: &[u8], route: &mut TopicRoute) -> u64 {
        let channel = topic_to_channel(topic);
        let mut total_steps = 0;
        route.sessions.retain(|target| {
            let Some(session) = self.session_unless_offline_dormant(target.session_ref()) else {
                return true;
            };
            let pattern_count = session.redis_patterns.as_deref().map_or(0, <[_]>::len) as u64;
            let steps = session.pattern_matching_cost(&channel) + pattern_count * PREFIX_STEPS;
            let is_match = session.redis_patterns_match(topic, &channel);
            total_steps += steps;
            // Count this CPU time again for each message: the Redis connection repeats the matching
            // to tell its client which patterns matched.
            if is_match {
                route.pattern_matching_cost += steps;
            }
            is_match
        });
        total_steps
    }
}
