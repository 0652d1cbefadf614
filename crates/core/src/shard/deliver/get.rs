//! Handles `basic.get`. If the message is not in memory, or the client has not read earlier output,
//! the channel is blocked: its later requests wait too, so that replies keep their order. A bind
//! that replays retained messages blocks its channel in the same way.
//!
//! An *entry* is a message's place in a queue. A connection's flow-control *credit* is the number
//! of bytes that may still be added to its send buffer.

use bytes::Bytes;
use menzil_model::{ConnectionId, Name, QueueId, Sequence};

use super::message_groups::MessageGroupSearchResult;
use super::requeue::properties_for_delivery;
use super::{NO_COMMIT_WAIT, TakenEntry};
use crate::api::{ChannelKey, Context, Output, Refusal, Reply};
use crate::delivery::{BlockedRequests, ChannelBlockReason, Delivery};
use crate::memory::SlotIndex;
use crate::queue::{MessageGroupKey, MessageLoadState};
use crate::shard::clients::method_ids::NO_METHOD;
use crate::shard::monitoring::DeliveryRecipient;
use crate::shard::publish::blocked::EXEMPT_PUBLISHES_PER_GET;
use crate::shard::queues::QueueRef;
use crate::shard::{Clients, Queues, Shard};
use crate::statistics::DeliveryCounters;

/// Whether a `basic.get` can be answered now.
enum GetStatus {
    /// The queue has no message to return.
    Empty,
    /// The request waits for a disk read, for flow-control credit, or for the queue's pending work.
    MustWait,
    /// A message is in memory. It is the head, unless the queue has message groups.
    Ready {
        slot: SlotIndex,
        group_entry: Option<(Sequence, MessageGroupKey)>,
    },
}

/// How far `basic.get` may exceed a connection's credit while the shard refuses new clients, as
/// before a change of leader. A client that is not reading would otherwise prevent that change.
const LOCKOUT_EXTRA_CREDIT_BYTES: i64 = 16 << 20;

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
            queue.advance_delivery_schedule(cx.now);
            // A queue is kept from expiring (it is on hold) while its application is refused
            // access. A `basic.get` shows that the application is back, unless it is an operator's
            // request, which comes from within this process.
            if !key.connection.is_in_process() {
                let is_deleted_by_expiry =
                    queue.settings.expires.is_some() && !queue.definition.auto_delete;
                if is_deleted_by_expiry {
                    self.end_hold(key.connection, id, cx.log);
                    let has_renewed = true;
                    self.record_declarer(cx.log, id, key.connection, has_renewed);
                }
                self.record_channel_user_as_reader(cx, key, id);
            }
        }

        self.expire_due_entries(cx, id);
        self.queues.schedule_queue(id);
        self.answer_basic_get(cx, key, id, no_ack);
        Ok(())
    }

    /// Answers a `basic.get` if that is possible now, and otherwise blocks the channel.
    fn answer_basic_get(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        id: QueueId,
        no_ack: bool,
    ) {
        if !no_ack && self.clients.is_channel_suspended(key) {
            return self.clients.send_get_empty(cx, &mut self.queues, key, id);
        }
        match self.prepare_basic_get(cx, key, id) {
            GetStatus::Empty => self.clients.send_get_empty(cx, &mut self.queues, key, id),
            GetStatus::MustWait => {
                self.clients
                    .block_channel(key, ChannelBlockReason::Get { queue: id, no_ack });
            }
            GetStatus::Ready { slot, group_entry } => {
                self.send_get_ok(cx, key, id, slot, group_entry, no_ack);
                self.queues.schedule_if_controlled(id);
            }
        }
    }

    /// Finds the entry that a `basic.get` returns, and requests its message from disk if necessary.
    fn prepare_basic_get(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        id: QueueId,
    ) -> GetStatus {
        let Some(slot) = self.queues.by_id.slot_of(&id) else {
            return GetStatus::Empty;
        };
        // Trimming takes several calls if the queue is far over its limit, and nothing is delivered
        // meanwhile.
        if !self.trim_to_length_limit(cx, id, slot) {
            return GetStatus::MustWait;
        }
        let Some(queue) = self.queues.by_id.get(&id) else {
            return GetStatus::Empty;
        };
        let Some(head) = queue.index.head() else {
            return GetStatus::Empty;
        };
        if !queue.allows_delivery() {
            return GetStatus::Empty;
        }

        // After a leader's crash, another channel may still hold any of the messages.
        if queue.consumers.may_have_holders() && !self.resumption.ordered_queues.admit_get(key, id)
        {
            return GetStatus::Empty;
        }

        // An expired head stays in the queue while too many dead letters are pending, but must not
        // be delivered. If full target queues block those dead letters, the wait could be long, so
        // the queue is reported as empty.
        if let Some(dead_letters) = &queue.pending_dead_letters
            && dead_letters.remaining_capacity() == 0
            && head.expires_at.is_some_and(|at| at <= cx.now)
        {
            return if dead_letters.is_blocked_by_full_targets() {
                GetStatus::Empty
            } else {
                GetStatus::MustWait
            };
        }

        // `basic.get` returns a whole message, so it uses flow-control credit as deliveries do.
        let credit_min = if self.lockout.is_active {
            -LOCKOUT_EXTRA_CREDIT_BYTES
        } else {
            0
        };
        let connection = self.clients.connections.get(&key.connection);
        if connection.is_none_or(|connection| connection.credit <= credit_min) {
            return GetStatus::MustWait;
        }

        if queue.message_groups.is_some() {
            self.prepare_get_of_group_entry(cx, id, slot)
        } else {
            self.prepare_get_of_head(cx, key, id, slot)
        }
    }

    fn prepare_get_of_group_entry(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) -> GetStatus {
        match self.find_entry_of_unassigned_group(cx, id, slot) {
            MessageGroupSearchResult::Nothing => GetStatus::Empty,
            MessageGroupSearchResult::Pending => GetStatus::MustWait,
            MessageGroupSearchResult::Entry {
                sequence, group, ..
            } => GetStatus::Ready {
                slot,
                group_entry: Some((sequence, group)),
            },
        }
    }

    fn prepare_get_of_head(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        id: QueueId,
        slot: SlotIndex,
    ) -> GetStatus {
        if self.queues.ensure_next_message_loaded(cx, id, slot) {
            return GetStatus::Ready {
                slot,
                group_entry: None,
            };
        }

        // Reserve credit, so that the connection's consumers cannot use all of it during the read.
        if let Some(queue) = self.queues.by_id.get_by_slot(slot, id)
            && let Some((head, MessageLoadState::Loading)) = queue.index.head_with_load_state()
        {
            self.clients
                .reserve_flow_credit(&self.queues, id, key, head.extent.total_bytes);
        }
        GetStatus::MustWait
    }

    /// Takes `group_entry`, or else the head, from the queue and sends it in a `basic.get-ok`.
    fn send_get_ok(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        id: QueueId,
        slot: SlotIndex,
        group_entry: Option<(Sequence, MessageGroupKey)>,
        no_ack: bool,
    ) {
        let Some(TakenEntry {
            item,
            after,
            content,
        }) = self.take_for_delivery(cx, id, slot, group_entry)
        else {
            return;
        };
        let Some(queue) = self.queues.by_id.get_by_slot(slot, id) else {
            return;
        };
        let Some(message) = content.or_else(|| queue.index.unacked_message(item.sequence).cloned())
        else {
            return;
        };

        if self.monitoring.is_tracing() {
            self.monitoring
                .trace_delivery(key, &queue.definition.name, &message, item.redelivered);
        }
        if let Some(recorder) = self.monitoring.recorder_mut()
            && let Some(connection) = self.clients.connections.get(&key.connection)
        {
            let recipient = DeliveryRecipient::for_basic_get(key, &connection.user, no_ack);
            recorder.record_delivery((id, item.sequence), &recipient, item.redelivered);
        }

        let ready_count = queue.index.ready_count();
        self.clients.charge_flow_credit(key.connection, &message);
        let Some(channel) = self.clients.channels.get_mut(&key) else {
            return;
        };
        let delivery_tag = channel.next_delivery_tag();
        if item.redelivered {
            channel.delivery_counters.redelivered += 1;
        }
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
            message_count: u32::try_from(ready_count).unwrap_or(u32::MAX),
            properties: properties_for_delivery(queue, &item, &message).map(Bytes::from),
            message,
        };
        cx.send_to_channel(key, after, output);

        if no_ack {
            self.queues
                .settle_auto_acked_entry(QueueRef { id, slot }, item.sequence);
            self.clients
                .count_basic_get(&mut self.queues, key, id, |counters| {
                    counters.get_no_ack += 1;
                });
        } else {
            self.clients
                .count_basic_get(&mut self.queues, key, id, |counters| counters.get += 1);
        }
    }

    /// Returns the bytes of the publishes that wait on the connection's blocked channels, or `None`
    /// if no channel is blocked. The I/O driver stops reading from the connection while one is.
    #[inline]
    pub fn parked_bytes(&self, connection: ConnectionId) -> Option<u64> {
        // This is called after every publish, and usually no channel is blocked.
        if self.clients.blocked_channels.is_empty() {
            return None;
        }
        self.clients.blocked_publish_bytes(connection)
    }

    /// Whether a request of the connection has begun and waits for its answer.
    #[doc(hidden)]
    pub fn has_waiting_request(&self, connection: ConnectionId) -> bool {
        self.parked_bytes(connection).is_some()
            || self.dead_letter_state.has_deferred_nack_for(connection)
    }

    /// Tries again to answer every `basic.get` that waits. Call it when a lockout has begun.
    #[doc(hidden)]
    pub fn retry_basic_gets(
        &mut self,
        now: u64,
        log: &mut dyn crate::Log,
        effects: &mut dyn crate::Effects,
    ) {
        let mut cx = Context { now, log, effects };
        self.resume_blocked_channels_if(&mut cx, |_, reason| {
            matches!(reason, ChannelBlockReason::Get { .. })
        });
        self.process_pending_work(&mut cx);
    }

    /// Resumes the channels whose `basic.get` waits for the queue `id`.
    pub(crate) fn resume_blocked_basic_gets(&mut self, cx: &mut Context<'_>, id: QueueId) {
        self.resume_blocked_channels_if(
            cx,
            |_, reason| matches!(reason, ChannelBlockReason::Get { queue, .. } if *queue == id),
        );
    }

    /// Unblocks the channels that match the predicate and executes their queued requests.
    pub(crate) fn resume_blocked_channels_if(
        &mut self,
        cx: &mut Context<'_>,
        should_resume: impl Fn(&ChannelKey, &ChannelBlockReason) -> bool,
    ) {
        let is_selected = |key: &&ChannelKey| {
            let channel = self.clients.channels.get(key);
            let blocked = channel.and_then(|channel| channel.blocked_requests.as_ref());
            blocked.is_some_and(|blocked| should_resume(key, &blocked.reason))
        };
        let keys: Vec<ChannelKey> = self
            .clients
            .blocked_channels
            .iter()
            .filter(is_selected)
            .copied()
            .collect();
        for key in keys {
            self.clients
                .blocked_channels
                .retain(|blocked| *blocked != key);
            let Some(blocked) = self
                .clients
                .channels
                .get_mut(&key)
                .and_then(|channel| channel.blocked_requests.take())
            else {
                continue;
            };

            let has_begun = !matches!(blocked.reason, ChannelBlockReason::Declaration(_));
            match blocked.reason {
                ChannelBlockReason::Get { queue, no_ack } => {
                    self.answer_basic_get(cx, key, queue, no_ack);
                }
                ChannelBlockReason::Deletion {
                    message_count,
                    nowait,
                    ..
                } => {
                    let reply = Reply::QueueDeleteOk { message_count };
                    cx.send_reply(key, nowait, self.topology_index, reply);
                }
                ChannelBlockReason::Replay(_) | ChannelBlockReason::Declaration(_) => {}
            }
            // The request that blocked the channel counts as executed only now. After a change of
            // leader, the count of executed requests determines where the client continues.
            if has_begun {
                self.count_request(cx.log, key, NO_METHOD);
            }
            for request in blocked.queued {
                self.execute_or_defer_request(cx, key, request);
            }
        }
    }
}

impl Clients {
    #[cold]
    fn blocked_publish_bytes(&self, connection: ConnectionId) -> Option<u64> {
        self.blocked_channels
            .iter()
            .filter(|key| key.connection == connection)
            .filter_map(|key| self.channels.get(key)?.blocked_requests.as_ref())
            .map(|blocked| blocked.queued_bytes)
            .reduce(|sum, bytes| sum + bytes)
    }

    pub(crate) fn block_channel(&mut self, key: ChannelKey, reason: ChannelBlockReason) {
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        channel.blocked_requests = Some(BlockedRequests {
            reason,
            queued: std::collections::VecDeque::new(),
            queued_bytes: 0,
        });
        self.blocked_channels.push(key);
    }

    fn send_get_empty(
        &mut self,
        cx: &mut Context<'_>,
        queues: &mut Queues,
        key: ChannelKey,
        id: QueueId,
    ) {
        self.count_basic_get(queues, key, id, |counters| counters.get_empty += 1);
        cx.send_to_channel(key, NO_COMMIT_WAIT, Output::Reply(Reply::GetEmpty));
    }

    /// Applies `count` to the delivery counters of the shard, the queue and the channel.
    fn count_basic_get(
        &mut self,
        queues: &mut Queues,
        key: ChannelKey,
        id: QueueId,
        count: fn(&mut DeliveryCounters),
    ) {
        // `manners` holds the shard's counts of deliveries by kind.
        count(&mut queues.counters.manners);
        if let Some(queue) = queues.by_id.get_mut(&id) {
            count(&mut queue.delivery_counters);
        }
        if let Some(channel) = self.channels.get_mut(&key) {
            count(&mut channel.delivery_counters);
            channel.exempt_publish_count = EXEMPT_PUBLISHES_PER_GET;
        }
    }
}
