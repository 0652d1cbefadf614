//! Flow control of AMQP 1.0 links: their credit, and the flow state that they are sent.
//!
//! The shard represents each link as a channel with at most one consumer. A link's credit is stored
//! as `tag_max`, the highest delivery tag that the channel may use.

use menzil_model::QueueId;

use crate::api::{ChannelKey, Context, LinkOutput, Object, Refusal};
use crate::delivery::Channel;
use crate::shard::clients::method_ids::NO_METHOD;
use crate::shard::dead_letter::DeadLetterState;
use crate::shard::{Clients, NO_COMMIT_WAIT, Queues, Shard};
use crate::stream::Streams;

/// The messages that a queue has available for one consumer.
#[derive(Default)]
struct AvailableMessages {
    available: u64,
    /// Whether the consumer would get a message after a disk read or once its socket drains.
    has_more: bool,
    /// Whether this consumer is the active one; `None` unless the queue has a single active
    /// consumer.
    is_active: Option<bool>,
}

impl Shard {
    /// Applies a `flow` frame, which allows `credit` further deliveries. If the link has a queue,
    /// the answer is sent after that queue has delivered what it can.
    pub(super) fn set_link_credit(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        credit: u32,
        is_drain_requested: bool,
        is_echo_requested: bool,
    ) {
        let Some(Channel {
            amqp1_link: Some(link),
            last_tag,
            ..
        }) = self.clients.channel_mut(key)
        else {
            return;
        };
        link.tag_max = *last_tag + u64::from(credit);
        link.is_drain_requested = is_drain_requested;
        link.is_echo_requested |= is_echo_requested;
        let bytes_max = cx.effects.link_message_bytes_max(key);
        link.message_bytes_max = bytes_max.filter(|bytes| *bytes < u64::MAX);
        let Some((id, _)) = link.queue else {
            self.clients.send_flow_state(
                cx,
                &self.queues,
                &self.streams,
                &self.dead_letter_state,
                key,
            );
            return;
        };

        if is_drain_requested || is_echo_requested || self.has_single_active_consumer(id) {
            self.links.waiting.entry(id).or_default().insert(key);
        }
        self.queues.schedule_queue(id);
    }

    fn has_single_active_consumer(&self, id: QueueId) -> bool {
        self.queues
            .by_id
            .get(&id)
            .is_some_and(|queue| queue.consumers.is_single_active_consumer())
    }

    /// Notifies the AMQP 1.0 links that wait on a queue, after it has delivered or been deleted.
    #[inline(never)]
    pub(crate) fn notify_waiting_links(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(mut keys) = self.links.waiting.remove(&id) else {
            return;
        };
        keys.retain(|key| {
            if self.queues.by_id.contains_key(&id) {
                return self.clients.send_flow_state(
                    cx,
                    &self.queues,
                    &self.streams,
                    &self.dead_letter_state,
                    *key,
                );
            }

            if let Some((_, name)) = self
                .clients
                .link_mut(*key)
                .and_then(|link| link.queue.take())
            {
                self.refuse_request(cx, *key, Refusal::NotFound(Object::Queue(name)), NO_METHOD);
            }
            false
        });
        if !keys.is_empty() {
            self.links.waiting.insert(id, keys);
        }
    }
}

impl Clients {
    /// Sends a link its flow state if needed. Returns whether the link still waits for changes.
    fn send_flow_state(
        &mut self,
        cx: &mut Context<'_>,
        queues: &Queues,
        streams: &Streams,
        dead_letter_state: &DeadLetterState,
        key: ChannelKey,
    ) -> bool {
        let messages = self
            .messages_available_to_link(queues, streams, dead_letter_state, key)
            .unwrap_or_default();
        let Some(Channel {
            amqp1_link: Some(link),
            last_tag,
            ..
        }) = self.channel_mut(key)
        else {
            return false;
        };

        let is_drained =
            link.is_drain_requested && (!messages.has_more || link.tag_max <= *last_tag);
        if is_drained {
            link.tag_max = *last_tag;
            link.is_drain_requested = false;
        }
        // Whether the consumer is active is reported only when it changes.
        let mut is_active = None;
        let has_single_active_consumer = messages.is_active.is_some();
        let has_activity_changed =
            has_single_active_consumer && messages.is_active != link.is_active;
        if has_activity_changed {
            link.is_active = messages.is_active;
            is_active = messages.is_active;
        }

        let must_echo = link.is_echo_requested && !link.is_drain_requested;
        link.is_echo_requested = false;
        if is_drained || must_echo || has_activity_changed {
            cx.send_to_amqp1_link(
                key,
                NO_COMMIT_WAIT,
                LinkOutput::Flow {
                    available: messages.available,
                    is_drained,
                    is_active,
                },
            );
        }
        link.is_drain_requested || has_single_active_consumer
    }

    /// Returns what the queue has available for the link's consumer, or `None` if the link has no
    /// consumer.
    fn messages_available_to_link(
        &self,
        queues: &Queues,
        streams: &Streams,
        dead_letter_state: &DeadLetterState,
        key: ChannelKey,
    ) -> Option<AvailableMessages> {
        let id = *self.channels.get(&key)?.consumers.values().next()?;
        let consumer = self.consumers.get(&id)?;
        let queue = queues.by_id.get(&consumer.queue)?;
        let readers = streams.readers.get(&consumer.queue);
        if let Some(reader) = readers.and_then(|readers| readers.get(&id)) {
            let available = queue
                .stream_end_offset()
                .saturating_sub(reader.cursor.next_offset);
            return Some(AvailableMessages {
                available,
                has_more: available > 0,
                is_active: None,
            });
        }

        let is_first = queue
            .consumers
            .eligible_consumers()
            .front()
            .is_some_and(|recipient| recipient.consumer == id);
        let is_active = queue
            .consumers
            .is_single_active_consumer()
            .then_some(is_first);
        let available = if is_active == Some(false) {
            0
        } else {
            queue.message_count()
        };

        let has_pending_work = || {
            queue.index.is_reading_from_disk()
                || queues.over_limit.is_suspended(consumer.queue)
                || dead_letter_state.has_unfinished_work(consumer.queue)
        };
        // Ready messages in message groups that are assigned to other consumers are not available
        // to this one.
        let is_assigned_to_others = queue.message_groups.is_some()
            && self.can_accept_delivery(consumer)
            && !has_pending_work();
        // A drain must not wait for a pause or a limit to end.
        let may_deliver = queue.allows_delivery() && !consumer.is_suspended();
        Some(AvailableMessages {
            available,
            has_more: available > 0 && may_deliver && !is_assigned_to_others,
            is_active,
        })
    }
}
