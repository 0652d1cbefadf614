//! Publishing of MQTT will messages.

use menzil_model::fact::{SessionChange, Will};
use menzil_model::{Fact, QueueId};

use crate::api::{Body, Context};
use crate::mqtt::{TopicNotes, TopicPublish};
use crate::shard::Shard;
use crate::shard::queues::Queues;

impl Shard {
    /// Publishes a session's will. With `force_persistent`, which is set when the node is about to
    /// stop, durable queues store it whatever its QoS.
    pub(super) fn publish_will(
        &mut self,
        cx: &mut Context<'_>,
        session: QueueId,
        will: &Will,
        force_persistent: bool,
    ) {
        let notes = TopicNotes::read(will.message.notes()).unwrap_or_default();
        let parts: Vec<_> = will.message.body_parts().collect();
        let payload = match parts.as_slice() {
            [] => Body::Whole(&[]),
            [whole] => Body::Whole(whole),
            parts => Body::Parts(parts),
        };
        let publish = TopicPublish {
            packet_id: 0,
            qos: will.qos,
            retain: will.retain,
            topic: notes.topic,
            properties: notes.properties,
            expiry: will.expiry,
            payload,
        };
        self.queues.counters.published += 1;
        self.queues.counters.wills += 1;
        let force_persistent = force_persistent && cx.log.has_room(will.message.total_bytes());
        self.publish_without_client(cx, session, &publish, force_persistent);
    }
}

impl Queues {
    /// Returns the journal fact that removes a session's will. It shares a record with the will
    /// message, whose deliveries wait for the commit, so a crash neither loses nor repeats a will.
    pub(super) fn will_removal_fact(&self, session: QueueId) -> Option<Fact> {
        let mut state = self.by_id.get(&session)?.role.session()?.state.clone();
        state.will = None;
        let change = SessionChange::State(state);
        Some(Fact::Session { session, change })
    }
}
