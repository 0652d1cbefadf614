//! The steps of publishing alerts and presence events that need the shard's lock.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_base::clock::system_ms;
use menzil_base::config::Protocol;
use menzil_core::viewer::ViewerId;
use menzil_core::{DepartureReason, EventSubscriber, NoticeKind, PresenceEvent, TopicRights};
use menzil_model::ConnectionId;

use super::{Batch, FlushList};
use crate::auth::access::Identity;
use crate::monitoring::presence::PresenceMessage;

impl Batch<'_> {
    /// Gives the reason for a departure in this batch.
    pub fn explain_departure(&mut self, connection: ConnectionId, reason: DepartureReason) {
        self.state.shard.explain_departure(connection, reason);
    }

    /// Queues an event, unless its session belongs to a Redis client or to the HTTP API.
    #[cold]
    pub(super) fn queue_presence_event(&mut self, event: &PresenceEvent) {
        let handle = event.connection.and_then(|id| self.find_connection(id));
        let is_mqtt = match handle {
            Some(handle) => handle.protocol != Protocol::Resp,
            None => event
                .connection
                .is_none_or(|id| !self.driver.bridges.lock().contains_key(&id)),
        };
        if !is_mqtt {
            return;
        }
        let address = handle.map(|handle| handle.peer.ip().to_canonical());
        if self
            .state
            .presence
            .push(PresenceMessage::new(event, address, system_ms()))
        {
            self.driver.presence_queued.notify_one();
        } else {
            self.node.events.count_dropped(NoticeKind::Event);
        }
    }

    pub(crate) fn next_presence_message(&mut self) -> Option<PresenceMessage> {
        self.state.presence.pop()
    }

    pub(crate) fn event_subscribers(
        &mut self,
        topic: &str,
    ) -> Vec<(EventSubscriber, Option<Arc<TopicRights>>)> {
        self.state.shard.event_subscribers(topic)
    }

    pub(crate) fn connection_identity(&self, id: ConnectionId) -> Option<Identity> {
        self.state.connections.get(&id)?.identity()
    }

    pub(crate) fn viewer_identity(&self, id: ViewerId) -> Option<Identity> {
        self.state.viewer_identities.get(&id).cloned()
    }

    /// Publishes an event to these subscribers. It counts as dropped if a full session misses it.
    pub(crate) fn publish_system_event(
        &mut self,
        topic: &str,
        payload: &str,
        permitted: &BTreeSet<EventSubscriber>,
        flush_list: &mut FlushList,
    ) {
        let is_permitted = |subscriber: EventSubscriber| permitted.contains(&subscriber);
        let (shard, mut effects, log) = self.parts(flush_list);
        let now_ms = effects.now_ms;
        if !shard.publish_system_event(now_ms, topic, payload, &is_permitted, log, &mut effects) {
            effects.node.events.count_dropped(NoticeKind::Event);
        }
    }
}
