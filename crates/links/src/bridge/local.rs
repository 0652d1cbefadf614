//! The MQTT session that a bridge has on this broker, in which outgoing messages wait.
//!
//! As in mosquitto, every connection sends the retained messages of the bridge's `topic` lines with
//! the direction `out`. The retained messages of a `both` line could overwrite newer values on the
//! other broker, so they are sent only if that broker may have missed retained messages.

use std::sync::Arc;

use bytes::Bytes;
use menzil_base::log;
use menzil_core::{Body, Filter, Options, SessionRequest, TopicPublish};
use menzil_mqtt::codec::RetainHandling;
use menzil_node::client::Session;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;

use super::backpressure::Backpressure;
use super::topic::Route;
use super::{Bridge, Direction};
use crate::status::Link;

/// What a bridge knows of its local session from one connection to the next.
pub(super) struct LocalSession<'a> {
    pub(super) bridge: &'a Bridge,
    pub(super) node: &'a Arc<Node>,
    shard: &'a Arc<ShardDriver>,
    /// Whether the other broker may lack retained messages that the session will not deliver by
    /// itself.
    pub(super) needs_retained_sync: bool,
    /// Whether the session was created after the bridge last subscribed on the other broker.
    pub(super) is_new: bool,
    /// Whether the next connection waits before it sends the retained messages. This is set if the
    /// last connection ended quickly with an unanswered message. Repeated failures would otherwise
    /// add the retained messages to the session at every attempt.
    pub(super) delays_retained: bool,
    /// The session's count of the QoS 0 messages that it dropped without a connection.
    dropped_offline: u64,
    pub(super) backpressure: Backpressure<'a>,
}

impl<'a> LocalSession<'a> {
    pub(super) fn new(
        bridge: &'a Bridge,
        link: &'a Link,
        node: &'a Arc<Node>,
        shard: &'a Arc<ShardDriver>,
    ) -> Self {
        Self {
            bridge,
            node,
            shard,
            needs_retained_sync: false,
            is_new: false,
            delays_retained: false,
            dropped_offline: 0,
            backpressure: Backpressure::new(shard, link, bridge),
        }
    }

    /// Opens the session, with the subscriptions of the current settings and no others.
    pub(super) fn open(&mut self, receive_max: u16) -> Session {
        let bridge = self.bridge;
        let client_id = bridge.local_client_id.as_bytes();
        let mut stored_subscriptions = self
            .shard
            .inspect(|shard| shard.view_subscriptions(client_id, usize::MAX));
        if bridge.is_locally_clean {
            stored_subscriptions = None;
        }
        self.is_new |= stored_subscriptions.is_none();
        let mut old_filters: Vec<Bytes> = stored_subscriptions
            .into_iter()
            .flatten()
            .map(|subscription| subscription.filter)
            .collect();

        let session = Session::open(
            Arc::clone(self.node),
            Arc::clone(self.shard),
            Bytes::copy_from_slice(client_id),
            bridge.is_locally_clean,
            receive_max,
        );

        let summary = self.shard.inspect(|shard| shard.view_session(client_id));
        let dropped = summary.map_or(0, |summary| summary.dropped_offline);
        let routes = || bridge.routes(Direction::Out);
        let has_filter = |route: &Route, filter: &Bytes| route.filter.as_bytes() == filter;
        let has_new_route =
            routes().any(|route| !old_filters.iter().any(|filter| has_filter(route, filter)));
        // The other broker may have missed retained messages if the session has dropped any, or if
        // a `topic` line is new.
        self.needs_retained_sync |= dropped != self.dropped_offline || has_new_route;
        self.dropped_offline = dropped;

        old_filters.retain(|filter| !routes().any(|route| has_filter(route, filter)));
        if !old_filters.is_empty() {
            session.send([SessionRequest::Unsubscribe {
                packet_id: 1,
                filters: old_filters,
            }]);
        }
        // These subscriptions send no retained messages. `send_retained` does that later.
        subscribe(&session, routes(), RetainHandling::Keep);
        session
    }

    /// Reports the messages that end with a clean session, before its connection is dropped.
    pub(super) fn report_discarded_backlog(&self, link: &Link) {
        if !self.bridge.is_locally_clean {
            return;
        }
        let client_id = self.bridge.local_client_id.as_bytes();
        let summary = self.shard.inspect(|shard| shard.view_session(client_id));
        let count = summary.map_or(0, |summary| summary.ready + summary.in_flight);
        if count > 0 {
            let reason = format!(
                "dropped {count} unacknowledged outgoing messages with the clean session: set local_cleansession to false to keep them"
            );
            link.log(
                log::warn,
                "a bridge has discarded its backlog",
                Some(("why", &reason)),
            );
            link.status.lock().dropped += count;
        }
    }

    /// Queues the retained messages in the session, by subscribing again.
    pub(super) fn send_retained(&mut self, session: &Session) {
        let needs_sync = std::mem::take(&mut self.needs_retained_sync);
        let routes = self
            .bridge
            .routes(Direction::Out)
            .filter(|route| needs_sync || !route.is_two_way);
        subscribe(session, routes, RetainHandling::Send);
    }

    /// Publishes the bridge's state on this broker: `1` if it is connected, and `0` if not.
    pub(super) fn publish_state(&self, session: &Session, state: &[u8]) {
        if let Some(topic) = &self.bridge.state_topic {
            session.publish(&TopicPublish {
                packet_id: 0,
                qos: 0,
                retain: true,
                topic: topic.name.as_bytes(),
                properties: &[],
                expiry: None,
                payload: Body::Whole(state),
            });
        }
    }
}

fn subscribe<'a>(
    session: &Session,
    routes: impl Iterator<Item = &'a Route>,
    handling: RetainHandling,
) {
    let filter = |route: &Route| Filter {
        filter: route.filter.clone().into(),
        // Retain Handling is in bits 4 and 5 of the options, and the QoS in bits 0 and 1.
        options: Options(Options::BRIDGE.0 | (handling as u8) << 4 | route.qos.number()),
        refused: None,
    };
    let filters: Vec<_> = routes.map(filter).collect();
    if !filters.is_empty() {
        session.send([SessionRequest::Subscribe {
            packet_id: 1,
            id: 0,
            filters,
        }]);
    }
}
