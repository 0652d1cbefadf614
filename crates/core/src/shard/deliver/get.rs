//! `basic.get`. If the message is not in memory, or the client has not read earlier output, the
//! channel is parked: its later requests wait too, so that replies keep their order. A bind that
//! replays retained messages parks its channel in the same way.

use bytes::Bytes;
use menzil_model::{ConnectionId, Name, QueueId};

use super::message_groups::MessageGroupSearchResult;
use super::requeue::properties_for_delivery;
use crate::api::{ChannelKey, Context, Output, Refusal, Reply};
use crate::delivery::{BlockedRequests, ChannelBlockReason, Delivery};
use crate::queue::MessageLoadState;
use crate::shard::clients::method_ids::NO_METHOD;
use crate::shard::monitoring::Recipient;
use crate::shard::{Clients, Queues, Shard};
use crate::statistics::DeliveryCounters;

impl Shard {
    pub(crate) fn handle_basic_get(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        queue: &Name,
        no_ack: bool,
    ) -> Result<(), Refusal> {
        if self.clients.has_reply_consumer(queue) {
            return Err(Refusal::ReplyQueueGet(queue.clone()));
        }
        let (id, name) = self.find_accessible_queue(key, queue)?;
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            if queue.role.is_stream() {
                return Err(Refusal::StreamGet(name));
            }
            if queue.is_single_active_quorum() {
                return Err(Refusal::SingleActiveConsumer(name));
            }
            queue.unused_since = cx.now;
            // An operator who looks at messages does not replace the application.
            if !key.connection.is_in_process() {
                if queue.settings.expires.is_some() && !queue.definition.auto_delete {
                    self.end_hold(key.connection, id, cx.log);
                }
                self.note_user(key, id, true, cx.log);
            }
        }
        self.expire_due_entries(cx, id);
        self.queues.schedule_queue(id);
        self.answer_basic_get(cx, key, id, no_ack);
        Ok(())
    }

    fn answer_basic_get(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        id: QueueId,
        no_ack: bool,
    ) {
        if let Some(slot) = self.queues.by_id.slot_of(&id)
            && !self.trim_to_length_limit(cx, id, slot)
        {
            self.clients
                .block_channel(key, ChannelBlockReason::Get { queue: id, no_ack });
            return;
        }
        let has_head = self
            .queues
            .by_id
            .get(&id)
            .is_some_and(|queue| queue.index.head().is_some());
        if !has_head {
            self.clients.send_get_empty(cx, &mut self.queues, key, id);
            return;
        }
        // An expired first message must not be delivered while it awaits dead-lettering.
        match self.queues.is_expired_head_stuck(cx.now, id) {
            Some(true) => {
                self.clients.send_get_empty(cx, &mut self.queues, key, id);
                return;
            }
            Some(false) => {
                self.clients
                    .block_channel(key, ChannelBlockReason::Get { queue: id, no_ack });
                return;
            }
            None => {}
        }
        // `basic.get` returns a whole message, so it uses flow-control credit as deliveries do.
        let has_credit = self
            .clients
            .connections
            .get(&key.connection)
            .is_some_and(|c| c.credit > 0);
        if !has_credit {
            self.clients
                .block_channel(key, ChannelBlockReason::Get { queue: id, no_ack });
            return;
        }
        let Some(slot) = self.queues.by_id.slot_of(&id) else {
            return;
        };
        let is_grouped = self
            .queues
            .by_id
            .get_by_slot(slot, id)
            .is_some_and(|queue| queue.groups.is_some());
        let which = if is_grouped {
            match self.find_entry_of_unassigned_group(cx, id, slot) {
                MessageGroupSearchResult::Nothing => {
                    self.clients.send_get_empty(cx, &mut self.queues, key, id);
                    return;
                }
                MessageGroupSearchResult::Pending => {
                    self.clients
                        .block_channel(key, ChannelBlockReason::Get { queue: id, no_ack });
                    return;
                }
                MessageGroupSearchResult::Entry(sequence, group) => Some((sequence, group)),
            }
        } else if self.queues.ensure_next_message_loaded(cx, id, slot) {
            None
        } else {
            let head = self
                .queues
                .by_id
                .get_by_slot(slot, id)
                .and_then(|queue| queue.index.head_with_load_state());
            if let Some((head, MessageLoadState::Loading)) = head {
                self.clients
                    .reserve_flow_credit(&self.queues, id, key, head.extent.total_bytes);
            }
            self.clients
                .block_channel(key, ChannelBlockReason::Get { queue: id, no_ack });
            return;
        };
        let Some((item, after, content)) = self.take_for_delivery(cx, id, slot, which) else {
            return;
        };
        let Some(queue) = self.queues.by_id.get_by_slot(slot, id) else {
            return;
        };
        let held = || queue.index.unacked_message(item.sequence).cloned();
        let Some(message) = content.or_else(held) else {
            return;
        };
        if self.monitoring.is_tracing() {
            self.monitoring
                .trace_delivery(key, &queue.definition.name, &message, item.redelivered);
        }
        if let Some(recorder) = self.monitoring.recorder_mut()
            && let Some(connection) = self.clients.connections.get(&key.connection)
        {
            let to = Recipient::of_get(key, &connection.user, no_ack);
            recorder.record_delivery((id, item.sequence), &to, item.redelivered);
        }
        let ready = queue.index.ready_count();
        self.clients.charge_flow_credit(key.connection, &message);
        let Some(channel) = self.clients.channels.get_mut(&key) else {
            return;
        };
        let delivery_tag = channel.next_delivery_tag();
        channel.delivery_counters.redelivered += u64::from(item.redelivered);
        if !no_ack {
            channel.deliveries.insert(Delivery {
                tag: delivery_tag,
                queue: id,
                queue_slot: slot,
                sequence: item.sequence,
                consumer: None,
            });
            self.clients.start_basic_get_ack_timer(
                &self.queues,
                cx.now,
                key,
                id,
                delivery_tag,
                self.settings.rules.consumer_timeout_ms,
            );
        }
        let output = Output::GetOk {
            delivery_tag,
            redelivered: item.redelivered,
            message_count: u32::try_from(ready).unwrap_or(u32::MAX),
            properties: self
                .queues
                .by_id
                .get(&id)
                .and_then(|queue| properties_for_delivery(queue, &item, &message))
                .map(Bytes::from),
            message,
        };
        cx.send_to_channel(key, after, output);
        if no_ack {
            self.queues
                .settle_auto_acked_entry((id, slot), item.sequence);
            self.clients
                .count_basic_get(&mut self.queues, key, id, |manners| manners.get_no_ack += 1);
        } else {
            self.clients
                .count_basic_get(&mut self.queues, key, id, |manners| manners.get += 1);
        }
    }

    /// If any channel of the connection is parked (waiting for a `basic.get` or a replay), returns
    /// the bytes of the publishes queued on those channels. The I/O driver stops reading from the
    /// connection meanwhile.
    #[inline]
    pub fn parked_bytes(&self, connection: ConnectionId) -> Option<u64> {
        // This is called after every publish, and usually no channel is blocked.
        self.clients.parked.first()?;
        self.clients.blocked_publish_bytes(connection)
    }

    /// Resumes the channels whose `basic.get` waits for the queue `of`.
    pub(crate) fn resume_blocked_basic_gets(&mut self, cx: &mut Context<'_>, of: QueueId) {
        self.resume_blocked_channels_if(
            cx,
            |_, waiting| matches!(waiting, ChannelBlockReason::Get { queue, .. } if *queue == of),
        );
    }

    /// Unblocks the channels that match the predicate and executes their queued requests.
    pub(crate) fn resume_blocked_channels_if(
        &mut self,
        cx: &mut Context<'_>,
        goes_on: impl Fn(&ChannelKey, &ChannelBlockReason) -> bool,
    ) {
        let goes_on = |key: &&ChannelKey| {
            let channel = self.clients.channels.get(key);
            let parked = channel.and_then(|channel| channel.blocked.as_ref());
            parked.is_some_and(|parked| goes_on(key, &parked.waiting))
        };
        let keys: Vec<ChannelKey> = self
            .clients
            .parked
            .iter()
            .filter(goes_on)
            .copied()
            .collect();
        for key in keys {
            self.clients.parked.retain(|parked| *parked != key);
            let Some(parked) = self
                .clients
                .channels
                .get_mut(&key)
                .and_then(|c| c.blocked.take())
            else {
                continue;
            };
            if let ChannelBlockReason::Get { queue, no_ack } = parked.waiting {
                self.answer_basic_get(cx, key, queue, no_ack);
            }
            self.count_request(cx.log, key, NO_METHOD);
            for request in parked.queued {
                self.execute_or_defer_request(cx, key, request);
            }
        }
    }
}

impl Queues {
    /// Returns `Some` if the queue's first message has expired but too many dead letters are
    /// pending to add it. The value is true if a full target queue blocks those, so that the wait
    /// may be long.
    fn is_expired_head_stuck(&self, now: u64, id: QueueId) -> Option<bool> {
        let queue = self.by_id.get(&id)?;
        let is_over = |at: u64| at <= now;
        let pending_letters = queue
            .pending_dead_letters
            .as_deref()
            .filter(|pending_letters| pending_letters.remaining_capacity() == 0)?;
        let is_expired = queue.index.head()?.expires_at.is_some_and(is_over);
        is_expired.then(|| pending_letters.is_blocked_by_full_targets())
    }
}

impl Clients {
    #[cold]
    fn blocked_publish_bytes(&self, connection: ConnectionId) -> Option<u64> {
        self.parked
            .iter()
            .filter(|key| key.connection == connection)
            .filter_map(|key| self.channels.get(key)?.blocked.as_ref())
            .map(|parked| parked.queued_bytes)
            .reduce(|sum, bytes| sum + bytes)
    }

    pub(crate) fn block_channel(&mut self, key: ChannelKey, waiting: ChannelBlockReason) {
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        channel.blocked = Some(BlockedRequests {
            waiting,
            queued: std::collections::VecDeque::new(),
            queued_bytes: 0,
        });
        self.parked.push(key);
    }

    fn send_get_empty(
        &mut self,
        cx: &mut Context<'_>,
        queues: &mut Queues,
        key: ChannelKey,
        id: QueueId,
    ) {
        self.count_basic_get(queues, key, id, |manners| manners.get_empty += 1);
        cx.send_reply(key, false, 0, Reply::GetEmpty);
    }

    fn count_basic_get(
        &mut self,
        queues: &mut Queues,
        key: ChannelKey,
        id: QueueId,
        count: fn(&mut DeliveryCounters),
    ) {
        count(&mut queues.counters.manners);
        if let Some(queue) = queues.by_id.get_mut(&id) {
            count(&mut queue.delivery_counters);
        }
        if let Some(channel) = self.channels.get_mut(&key) {
            count(&mut channel.delivery_counters);
        }
    }
}
