//! `basic.get`. If the message is not in memory, or the client has not read earlier output, the
//! channel is parked: its later requests wait too, so that replies keep their order. Replays park
//! their channels in the same way.

use bytes::Bytes;
use menzil_model::{ConnectionId, Name, QueueId};

use super::Shard;
use super::groups::Found;
use super::returns::delivered_properties;
use crate::api::{ChannelKey, Context, Output, Refusal, Reply};
use crate::delivery::{Delivery, Parked, Waiting};
use crate::queue::Body;
use crate::statistics::Manners;

impl Shard {
    pub(super) fn get(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        queue: &Name,
        no_ack: bool,
    ) -> Result<(), Refusal> {
        if self.wants_replies(queue) {
            return Err(Refusal::ReplyQueueGet(queue.clone()));
        }
        let (id, name) = self.queue_for(key, queue)?;
        if let Some(queue) = self.queues.get_mut(&id) {
            if queue.stream.is_some() {
                return Err(Refusal::StreamGet(name));
            }
            if queue.is_single_active_quorum() {
                return Err(Refusal::SingleActiveConsumer(name));
            }
            queue.unused_since = cx.now;
        }
        self.expire_now(cx, id);
        self.touch(id);
        self.answer_get(cx, key, id, no_ack);
        Ok(())
    }

    fn answer_get(&mut self, cx: &mut Context<'_>, key: ChannelKey, id: QueueId, no_ack: bool) {
        if let Some(place) = self.queues.place(&id)
            && !self.trim(cx, id, place)
        {
            self.park(key, Waiting::Get { queue: id, no_ack });
            return;
        }
        let has_head = self
            .queues
            .get(&id)
            .is_some_and(|queue| queue.index.head().is_some());
        if !has_head {
            self.answer_empty(cx, key, id);
            return;
        }
        // An expired head that cannot be dead-lettered yet must not be delivered.
        match self.waits_to_expire(cx.now, id) {
            Some(true) => {
                self.answer_empty(cx, key, id);
                return;
            }
            Some(false) => {
                self.park(key, Waiting::Get { queue: id, no_ack });
                return;
            }
            None => {}
        }
        // A small request returns a whole message, so gets use connection credit as deliveries do.
        let has_credit = self
            .connections
            .get(&key.connection)
            .is_some_and(|c| c.credit > 0);
        if !has_credit {
            self.park(key, Waiting::Get { queue: id, no_ack });
            return;
        }
        let Some(place) = self.queues.place(&id) else {
            return;
        };
        let is_grouped = (self.queues.at(place, id)).is_some_and(|queue| queue.groups.is_some());
        let which = if is_grouped {
            match self.find_free(cx, id, place) {
                Found::Nothing => {
                    self.answer_empty(cx, key, id);
                    return;
                }
                Found::Waits => {
                    self.park(key, Waiting::Get { queue: id, no_ack });
                    return;
                }
                Found::Entry(sequence, group) => Some((sequence, group)),
            }
        } else if self.has_content(cx, id, place) {
            None
        } else {
            let head = self
                .queues
                .at(place, id)
                .and_then(|queue| queue.index.next());
            if let Some((head, Body::Asked)) = head {
                self.reserve_credit(id, key, head.extent.total_bytes);
            }
            self.park(key, Waiting::Get { queue: id, no_ack });
            return;
        };
        let Some((item, after, content)) = self.take_out(cx, (id, place), which) else {
            return;
        };
        let Some(queue) = self.queues.at(place, id) else {
            return;
        };
        let held = || queue.index.content_out(item.sequence).cloned();
        let Some(message) = content.or_else(held) else {
            return;
        };
        if self.watch.is_tracing {
            self.watch
                .trace_delivery(key, &queue.definition.name, &message, item.redelivered);
        }
        let ready = queue.index.ready_count();
        self.take_credit(key.connection, &message);
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        let delivery_tag = channel.next_tag();
        channel.manners.redelivered += u64::from(item.redelivered);
        if !no_ack {
            channel.deliveries.insert(Delivery {
                tag: delivery_tag,
                queue: id,
                queue_place: place,
                sequence: item.sequence,
                consumer: None,
            });
            self.watch_get(cx.now, key, (id, delivery_tag));
        }
        let output = Output::GetOk {
            delivery_tag,
            redelivered: item.redelivered,
            message_count: u32::try_from(ready).unwrap_or(u32::MAX),
            properties: (self.queues.get(&id))
                .and_then(|queue| delivered_properties(queue, &item, &message))
                .map(Bytes::from),
            message,
        };
        cx.send(key, after, output);
        if no_ack {
            self.settle_unasked((id, place), item.sequence);
            self.count_get(key, id, |manners| manners.get_no_ack += 1);
        } else {
            self.count_get(key, id, |manners| manners.get += 1);
        }
    }

    fn answer_empty(&mut self, cx: &mut Context<'_>, key: ChannelKey, id: QueueId) {
        self.count_get(key, id, |manners| manners.get_empty += 1);
        cx.reply(key, false, 0, Reply::GetEmpty);
    }

    fn count_get(&mut self, key: ChannelKey, id: QueueId, count: fn(&mut Manners)) {
        count(&mut self.counters.manners);
        if let Some(queue) = self.queues.get_mut(&id) {
            count(&mut queue.manners);
        }
        if let Some(channel) = self.channels.get_mut(&key) {
            count(&mut channel.manners);
        }
    }

    /// Returns `Some` if the head has expired but the pending dead letters are at their limit. The
    /// value is true if they are blocked, so that the wait may be long.
    fn waits_to_expire(&self, now: u64, id: QueueId) -> Option<bool> {
        let queue = self.queues.get(&id)?;
        let is_over = |at: u64| at <= now;
        let dying = queue.dying.as_deref().filter(|dying| dying.room() == 0)?;
        let is_expired = queue.index.head()?.expires_at.is_some_and(is_over);
        is_expired.then(|| dying.is_stuck())
    }

    pub(super) fn park(&mut self, key: ChannelKey, waiting: Waiting) {
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        channel.parked = Some(Parked {
            waiting,
            behind: std::collections::VecDeque::new(),
            behind_bytes: 0,
        });
        self.parked.push(key);
    }

    /// If the connection has parked channels, returns the bytes of the publishes queued on them.
    /// The driver stops reading from the connection meanwhile.
    pub fn parked_bytes(&self, connection: ConnectionId) -> Option<u64> {
        self.parked
            .iter()
            .filter(|key| key.connection == connection)
            .filter_map(|key| self.channels.get(key)?.parked.as_ref())
            .map(|parked| parked.behind_bytes)
            .reduce(|sum, bytes| sum + bytes)
    }

    /// Resumes the channels whose `basic.get` waits for the queue `of`.
    pub(super) fn resume_parked(&mut self, cx: &mut Context<'_>, of: QueueId) {
        self.resume(
            cx,
            |_, waiting| matches!(waiting, Waiting::Get { queue, .. } if *queue == of),
        );
    }

    /// Resumes a connection's parked gets after it regains credit.
    pub(super) fn resume_connection(&mut self, cx: &mut Context<'_>, connection: ConnectionId) {
        self.resume(cx, |key, waiting| {
            key.connection == connection && matches!(waiting, Waiting::Get { .. })
        });
    }

    /// Unparks the channels that match the predicate and executes their queued requests.
    pub(super) fn resume(
        &mut self,
        cx: &mut Context<'_>,
        goes_on: impl Fn(&ChannelKey, &Waiting) -> bool,
    ) {
        let goes_on = |key: &&ChannelKey| {
            let channel = self.channels.get(key);
            let parked = channel.and_then(|channel| channel.parked.as_ref());
            parked.is_some_and(|parked| goes_on(key, &parked.waiting))
        };
        let keys: Vec<ChannelKey> = self.parked.iter().filter(goes_on).copied().collect();
        for key in keys {
            self.parked.retain(|parked| *parked != key);
            let Some(parked) = self.channels.get_mut(&key).and_then(|c| c.parked.take()) else {
                continue;
            };
            if let Waiting::Get { queue, no_ack } = parked.waiting {
                self.answer_get(cx, key, queue, no_ack);
            }
            for request in parked.behind {
                self.request(cx, key, request);
            }
        }
    }
}
