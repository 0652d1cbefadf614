//! Records the deliveries, settlements and removal of the queue entries of traced messages.
//!
//! A *story* is the list of steps of one traced message. An entry is *followed* while it is linked
//! to a story. Its *place* describes its queue, and its *holder* is the client that has received it
//! and not yet settled it.

use std::ops::RangeInclusive;
use std::sync::Arc;

use menzil_model::fact::{Range, RemovalReason};
use menzil_model::{ConnectionId, DeliveryTag, Name, QueueId, Sequence};

use super::TraceRecorder;
use super::record::{EntryKey, EntryRecipient, TracedEntry};
use crate::api::ChannelKey;
use crate::api::story::{Detail, PlaceKind, StepKind};
use crate::delivery::{Channel, Consumer, Delivery, Settlement};
use crate::queue::Queue;
use crate::shard::Clients;
use crate::shard::queues::Queues;

/// The recipient of a delivery.
pub(crate) struct DeliveryRecipient<'a> {
    pub(crate) connection: ConnectionId,
    pub(crate) user: &'a Name,
    pub(crate) channel: Option<ChannelKey>,
    /// The consumer tag, or how the message was asked for.
    pub(crate) detail: Detail,
    pub(crate) no_ack: bool,
    /// Whether the recipient is a shovel, a federation link or an MQTT bridge.
    pub(crate) is_link: bool,
}

impl<'a> DeliveryRecipient<'a> {
    pub(crate) fn for_consumer(consumer: &Consumer, user: &'a Name) -> Self {
        Self {
            connection: consumer.channel.connection,
            user,
            channel: Some(consumer.channel),
            detail: Detail::Consumer(consumer.tag.clone()),
            no_ack: consumer.no_ack,
            is_link: consumer.id_generator.is_some(),
        }
    }

    /// Describes the recipient of a `basic.get`.
    pub(crate) fn for_basic_get(channel: ChannelKey, user: &'a Name, no_ack: bool) -> Self {
        Self {
            connection: channel.connection,
            user,
            channel: Some(channel),
            detail: Detail::Reason("basic.get"),
            no_ack,
            is_link: false,
        }
    }

    /// A subscription of the stream protocol, which has no acknowledgements.
    pub(crate) fn for_subscription(connection: ConnectionId, user: &'a Name) -> Self {
        Self {
            connection,
            user,
            channel: None,
            detail: Detail::None,
            no_ack: false,
            is_link: false,
        }
    }
}

impl TraceRecorder {
    /// Whether a story follows one of these entries of a queue.
    #[inline]
    pub(crate) fn is_any_entry_traced(&self, queue: QueueId, range: RangeInclusive<u64>) -> bool {
        self.followed_in(queue, range).next().is_some()
    }

    #[inline]
    pub(crate) fn is_entry_traced(&self, key: EntryKey) -> bool {
        self.record.entries.contains_key(&key)
    }

    fn followed_in(
        &self,
        queue: QueueId,
        range: RangeInclusive<u64>,
    ) -> impl Iterator<Item = EntryKey> {
        let (first, last) = range.into_inner();
        let entries = self.record.entries.range((queue, Sequence(first))..);
        entries
            .map(|(key, _)| *key)
            .take_while(move |key| *key <= (queue, Sequence(last)))
    }

    /// Records the delivery of an entry, if it is followed.
    pub(crate) fn record_delivery(
        &mut self,
        key: EntryKey,
        recipient: &DeliveryRecipient<'_>,
        is_redelivered: bool,
    ) {
        let Some(mut followed) = self.record.entries.get(&key).cloned() else {
            return;
        };
        self.add_delivery(&mut followed, recipient, is_redelivered);
        // An automatic acknowledgement removes the entry, except from a stream.
        if recipient.no_ack && followed.place.kind != PlaceKind::Stream {
            self.record.untrack_entry(key);
        } else if let Some(entry) = self.record.entries.get_mut(&key) {
            *entry = followed;
        }
    }

    /// Records the delivery of the messages at these offsets of a stream.
    #[inline(never)]
    pub(crate) fn record_stream_delivery<'a>(
        &mut self,
        stream: QueueId,
        offsets: std::ops::Range<u64>,
        find_recipient: impl Fn() -> Option<DeliveryRecipient<'a>>,
    ) {
        // The sequence of a stream entry is the offset after its message. Stream deliveries are
        // never recorded as redeliveries.
        let keys: Vec<_> = self
            .followed_in(stream, offsets.start + 1..=offsets.end)
            .collect();
        for key in keys {
            if let Some(recipient) = find_recipient() {
                self.record_delivery(key, &recipient, false);
            }
        }
    }

    /// Records that the current publish is sent to an MQTT session without being enqueued.
    pub(crate) fn record_direct_delivery(
        &mut self,
        queues: &Queues,
        session: QueueId,
        notes: &[u8],
        recipient: &DeliveryRecipient<'_>,
    ) {
        let Some(story) = self.current.as_ref().map(|publish| publish.story) else {
            return;
        };
        let topic = self.copy_topic(story, notes);
        if let Some(place) = self.describe_queue(queues, story, session, topic.as_ref()) {
            let mut followed = TracedEntry {
                story,
                place,
                recipient: None,
            };
            self.add_delivery(&mut followed, recipient, false);
        }
    }

    fn add_delivery(
        &mut self,
        followed: &mut TracedEntry,
        recipient: &DeliveryRecipient<'_>,
        is_redelivered: bool,
    ) {
        followed.recipient = Some(EntryRecipient {
            client: self.client(followed.story, recipient.connection, recipient.user),
            channel: recipient.channel,
            is_link: recipient.is_link,
        });
        let kind = if is_redelivered {
            StepKind::Redelivered
        } else {
            StepKind::Delivered
        };
        self.add_entry_step(followed, kind, recipient.detail.clone());
        if recipient.no_ack {
            self.add_acknowledgement(followed, Detail::Reason("automatic"));
        }
    }

    /// Follows an entry under another key from now on.
    pub(crate) fn change_entry_key(&mut self, from: EntryKey, to: EntryKey) {
        if let Some(followed) = self.record.untrack_entry(from) {
            self.record.track_entry(to, followed);
        }
    }

    /// Records the acknowledgements of a channel's deliveries, before they are settled.
    #[inline(never)]
    pub(crate) fn record_acknowledged_tags(&mut self, channel: &Channel, tags: &[DeliveryTag]) {
        for tag in tags {
            if self.record.entries.is_empty() {
                return;
            }
            let Some(delivery) = channel.deliveries.get(*tag) else {
                return;
            };
            self.record_acknowledgement((delivery.queue, delivery.sequence));
        }
    }

    pub(crate) fn record_acknowledgement(&mut self, key: EntryKey) {
        if let Some(followed) = self.record.untrack_entry(key) {
            self.add_acknowledgement(&followed, Detail::None);
        }
    }

    /// Records the settlement of a channel's delivery, before it takes effect.
    #[inline(never)]
    pub(crate) fn record_settlement(
        &mut self,
        queues: &Queues,
        clients: &Clients,
        delivery: &Delivery,
        verdict: Settlement,
    ) {
        let queue = queues
            .by_id
            .get_by_slot(delivery.queue_slot, delivery.queue);
        let is_stream = queue.is_some_and(|queue| queue.role.is_stream());
        // A stream's delivery has the message's offset, and its entry has the offset after that.
        let sequence = if is_stream {
            Sequence(delivery.sequence.0 + 1)
        } else {
            delivery.sequence
        };
        let key = (delivery.queue, sequence);
        let Some(mut followed) = self.record.entries.get(&key).cloned() else {
            return;
        };

        if is_stream {
            // Several consumers may hold the message, so the last recipient need not be this one.
            let channel = delivery
                .consumer
                .and_then(|recipient| {
                    clients
                        .consumers
                        .get_by_slot(recipient.slot, recipient.consumer)
                })
                .map(|consumer| consumer.channel);
            followed
                .recipient
                .take_if(|holder| holder.channel != channel);
        }

        match verdict {
            Settlement::Acknowledge => self.add_acknowledgement(&followed, Detail::None),
            Settlement::Reject => self.add_entry_step(&followed, StepKind::Rejected, Detail::None),
            Settlement::Requeue | Settlement::Fail if is_stream => return,
            Settlement::Requeue | Settlement::Fail => {
                let channel = followed.recipient.and_then(|holder| holder.channel);
                let is_closed = channel.is_some_and(|key| clients.channels.get(&key).is_none());
                return self.record_requeue(key, is_closed.then_some("the channel was closed"));
            }
        }

        let is_dead_letter =
            verdict == Settlement::Reject && queues.has_dead_letter_exchange(delivery.queue_ref());
        // A stream keeps its entry, and a dead letter continues the story, so both stay followed.
        if !is_stream && !is_dead_letter {
            self.record.untrack_entry(key);
        }
    }

    pub(crate) fn record_requeue(&mut self, key: EntryKey, reason: Option<&'static str>) {
        if let Some(entry) = self.record.entries.get_mut(&key) {
            let followed = entry.clone();
            entry.recipient = None;
            let detail = reason.map_or(Detail::None, Detail::Reason);
            self.add_entry_step(&followed, StepKind::Requeued, detail);
        }
    }

    /// Records that a range of a queue's entries is dropped.
    #[cold]
    pub(crate) fn record_drop(
        &mut self,
        queue: QueueId,
        sequences: RangeInclusive<u64>,
        reason: &'static str,
    ) {
        for key in self.followed_in(queue, sequences).collect::<Vec<_>>() {
            if let Some(followed) = self.record.untrack_entry(key) {
                self.record.add_step(
                    followed.story,
                    StepKind::Dropped,
                    Detail::Reason(reason),
                    Some(followed.place),
                    None,
                );
            }
        }
    }

    /// Records that a fact removes entries. An entry whose message moves to another queue is not
    /// found here, because recording its enqueue has already ended its tracking.
    #[inline(never)]
    pub(crate) fn record_removal(
        &mut self,
        queues: &Queues,
        queue: QueueId,
        ranges: &[Range],
        why: RemovalReason,
    ) {
        let keys: Vec<_> = ranges
            .iter()
            .flat_map(|range| self.followed_in(queue, range.first.0..=range.last.0))
            .collect();
        for key in keys {
            let Some(mut followed) = self.record.untrack_entry(key) else {
                continue;
            };
            let dead_letters = queues
                .by_id
                .get(&queue)
                .is_some_and(Queue::has_dead_letter_exchange);
            let dropped = |reason| (StepKind::Dropped, Detail::Reason(reason));
            let (kind, detail) = match (followed.place.kind, why) {
                (_, RemovalReason::Damaged) => dropped("its record is unreadable"),
                (PlaceKind::Stream | PlaceKind::Retention, _) => dropped("its retention ended"),
                (PlaceKind::Delay, RemovalReason::Purged) => dropped("it was cancelled"),
                (PlaceKind::Delay, _) => dropped("no binding matched when it was due"),
                (PlaceKind::Collection, RemovalReason::Acknowledged) => {
                    (StepKind::Stored, Detail::None)
                }
                (_, RemovalReason::Acknowledged) if followed.recipient.is_some() => {
                    self.add_acknowledgement(&followed, Detail::None);
                    continue;
                }
                (_, RemovalReason::Acknowledged) => (StepKind::Moved, Detail::None),
                (_, RemovalReason::Purged) => (StepKind::Purged, Detail::None),
                // If the dead letter had reached a queue, the entry would no longer be followed.
                (_, RemovalReason::Expired) if dead_letters => {
                    (StepKind::Expired, Detail::Reason(NO_ROUTE))
                }
                _ if dead_letters => dropped(NO_ROUTE),
                (_, RemovalReason::Expired) => (StepKind::Expired, Detail::None),
                (_, RemovalReason::Rejected) => (StepKind::Rejected, Detail::None),
                (_, RemovalReason::Overflow) => dropped("a length limit"),
                (_, RemovalReason::DeliveryLimit) => dropped("the delivery limit"),
            };
            // Of these steps, only a rejection is the act of a client.
            if kind != StepKind::Rejected {
                followed.recipient = None;
            }
            self.add_entry_step(&followed, kind, detail);
        }
    }

    fn add_acknowledgement(&mut self, followed: &TracedEntry, detail: Detail) {
        let kind = match &followed.recipient {
            Some(holder) if holder.is_link => StepKind::Forwarded,
            Some(_) | None => StepKind::Acknowledged,
        };
        self.add_entry_step(followed, kind, detail);
    }

    fn add_entry_step(&mut self, followed: &TracedEntry, kind: StepKind, detail: Detail) {
        let place = Some(Arc::clone(&followed.place));
        let client = followed
            .recipient
            .as_ref()
            .map(|holder| Arc::clone(&holder.client));
        self.record
            .add_step(followed.story, kind, detail, place, client);
    }
}

const NO_ROUTE: &str = "its dead letter has no route";
