//! Events under `$SYS/`, which go only to the subscribers that the driver permits.
//!
//! Invariant: an event is neither retained nor written to the journal. It reaches no offline
//! session, shared subscription, queue or collection, because their readers cannot be checked.

use std::sync::Arc;

use menzil_model::QueueId;

use super::system::system_publish;
use crate::api::mqtt::viewer::ViewerId;
use crate::api::{Context, Effects, Log};
use crate::mqtt::{TopicPublish, TopicRights, TopicRoute};
use crate::shard::Shard;

/// A possible recipient of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventSubscriber {
    /// A session whose client is connected, or may continue its connection on this leader.
    Session(QueueId),
    /// A subscription through the HTTP API.
    Viewer(ViewerId),
}

impl Shard {
    /// Returns the subscribers whose filters match a topic and whose topic rules allow it, each
    /// with those rules.
    #[doc(hidden)]
    pub fn event_subscribers(
        &mut self,
        topic: &str,
    ) -> Vec<(EventSubscriber, Option<Arc<TopicRights>>)> {
        let route = self.route_system_event(topic);
        let sessions = route.sessions.iter().filter_map(|target| {
            let rights = self.queues.session(target.session_ref())?.rights.clone();
            Some((EventSubscriber::Session(target.session), rights))
        });
        let viewer_ids = self.viewers.matching_topic(topic.as_bytes());
        let viewers = viewer_ids.into_iter().filter_map(|id| {
            let rights = self.viewers.options(id)?.rights.clone();
            Some((EventSubscriber::Viewer(id), rights))
        });
        sessions.chain(viewers).collect()
    }

    /// Publishes an event to the permitted ones of its [`Shard::event_subscribers`]. Returns false
    /// if a full session missed it.
    #[doc(hidden)]
    pub fn publish_system_event(
        &mut self,
        now: u64,
        topic: &str,
        payload: &str,
        is_permitted: &dyn Fn(EventSubscriber) -> bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> bool {
        let publish = TopicPublish {
            retain: false,
            ..system_publish(topic, payload)
        };
        let mut viewer_ids = self.viewers.matching_topic(publish.topic);
        viewer_ids.retain(|id| is_permitted(EventSubscriber::Viewer(*id)));
        self.copy_mqtt_publish_to(&viewer_ids, now, &publish);

        let mut route = self.route_system_event(topic);
        route
            .sessions
            .retain(|target| is_permitted(EventSubscriber::Session(target.session)));
        let recipients = route.sessions.len();
        if recipients == 0 {
            return true;
        }
        // Like a will, a departure waits until no later leader can continue the connection.
        let after = self.resumption.closed_index();
        if after > 0 {
            self.queues
                .defer_transient_deliveries(&route, publish.qos, after);
        }

        // A client that has yet to continue its connection here would count as offline.
        let queue_qos0 = std::mem::replace(&mut self.settings.sessions.queue_qos0, true);
        let mut cx = Context { now, log, effects };
        let entries = self.enqueue_system_message(&mut cx, &publish, route);
        self.settings.sessions.queue_qos0 = queue_qos0;
        self.process_pending_work(&mut cx);
        entries == recipients
    }

    fn route_system_event(&mut self, topic: &str) -> TopicRoute {
        let mut route = self.sessions.system_route(topic);
        route.shared_queues.clear();
        route.sessions.retain(|target| {
            self.has_connected_client(target)
                || self.resumption.pending_owner_of(target.session).is_some()
        });
        self.sessions.remove_forbidden_recipients(
            &self.queues,
            topic.as_bytes(),
            &mut route.sessions,
            &mut route.shared_queues,
        );
        route
    }
}
