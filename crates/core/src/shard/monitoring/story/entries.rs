//! Records the deliveries, settlements and removal of the queue entries of traced messages.
//!
//! A *story* is the list of steps of one traced message. An entry is *tracked* while it is linked
//! to a story. Its *place* describes its queue, and its *recipient* is the client that has received
//! it and not yet settled it.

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
    /// Whether a story tracks one of these entries of a queue.
    #[inline]
    pub(crate) fn is_any_entry_traced(&self, queue: QueueId, range: RangeInclusive<u64>) -> bool {
        self.tracked_entries_in(queue, range).next().is_some()
    }

    #[inline]
    pub(crate) fn is_entry_traced(&self, key: EntryKey) -> bool {
        self.store.entries.contains_key(&key)
    }

    fn tracked_entries_in(
        &self,
        queue: QueueId,
        range: RangeInclusive<u64>,
    ) -> impl Iterator<Item = EntryKey> {
        let (first, last) = range.into_inner();
        let entries = self.store.entries.range((queue, Sequence(first))..);
        entries
            .map(|(key, _)| *key)
            .take_while(move |key| *key <= (queue, Sequence(last)))
    }

    /// Records the delivery of an entry, if it is tracked.
    pub(crate) fn record_delivery(
        &mut self,
        key: EntryKey,
        recipient: &DeliveryRecipient<'_>,
        is_redelivered: bool,
    ) {
        let Some(mut tracked_entry) = self.store.entries.get(&key).cloned() else {
            return;
        };
        self.add_delivery(&mut tracked_entry, recipient, is_redelivered);
        // An automatic acknowledgement removes the entry, except from a stream.
        if recipient.no_ack && tracked_entry.place.kind != PlaceKind::Stream {
            self.store.untrack_entry(key);
        } else if let Some(entry) = self.store.entries.get_mut(&key) {
            *entry = tracked_entry;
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
        let is_redelivered = false;
        // The sequence of a stream entry is the offset after its message.
        let keys: Vec<_> = self
            .tracked_entries_in(stream, offsets.start + 1..=offsets.end)
            .collect();
        for key in keys {
            if let Some(recipient) = find_recipient() {
                self.record_delivery(key, &recipient, is_redelivered);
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
        let Some(story) = self.current_publish.as_ref().map(|publish| publish.story) else {
            return;
        };
        let topic = self.copy_topic(story, notes);
        if let Some(place) = self.describe_queue(queues, story, session, topic.as_ref()) {
            let mut tracked_entry = TracedEntry {
                story,
                place,
                recipient: None,
            };
            let is_redelivered = false;
            self.add_delivery(&mut tracked_entry, recipient, is_redelivered);
        }
    }

    fn add_delivery(
        &mut self,
        tracked_entry: &mut TracedEntry,
        recipient: &DeliveryRecipient<'_>,
        is_redelivered: bool,
    ) {
        tracked_entry.recipient = Some(EntryRecipient {
            client: self.describe_client(tracked_entry.story, recipient.connection, recipient.user),
            channel: recipient.channel,
            is_link: recipient.is_link,
        });
        let kind = if is_redelivered {
            StepKind::Redelivered
        } else {
            StepKind::Delivered
        };
        self.add_entry_step(tracked_entry, kind, recipient.detail.clone());
        if recipient.no_ack {
            self.add_acknowledgement(tracked_entry, Detail::Reason("automatic"));
        }
    }

    /// Tracks an entry under another key from now on.
    pub(crate) fn change_entry_key(&mut self, from: EntryKey, to: EntryKey) {
        if let Some(tracked_entry) = self.store.untrack_entry(from) {
            self.store.track_entry(to, tracked_entry);
        }
    }

    /// Records the acknowledgements of a channel's deliveries, before they are settled.
    #[inline(never)]
    pub(crate) fn record_acknowledged_tags(&mut self, channel: &Channel, tags: &[DeliveryTag]) {
        for tag in tags {
            if self.store.entries.is_empty() {
                return;
            }
            let Some(delivery) = channel.deliveries.get(*tag) else {
                return;
            };
            self.record_acknowledgement((delivery.queue, delivery.sequence));
        }
    }

    pub(crate) fn record_acknowledgement(&mut self, key: EntryKey) {
        if let Some(tracked_entry) = self.store.untrack_entry(key) {
            self.add_acknowledgement(&tracked_entry, Detail::None);
        }
    }

    /// Records the settlement of a channel's delivery, before it takes effect.
    #[inline(never)]
    pub(crate) fn record_settlement(
        &mut self,
        queues: &Queues,
        clients: &Clients,
        delivery: &Delivery,
        settlement: Settlement,
    ) {
        let queue = queues
            .by_id
            .get_by_slot(delivery.queue_slot, delivery.queue);
        let is_stream = queue.is_some_and(|queue| queue.role.is_stream());
        // A stream's delivery has the message's offset, whereas the entry's sequence is that offset
        // plus one.
        let sequence = if is_stream {
            Sequence(delivery.sequence.0 + 1)
        } else {
            delivery.sequence
        };
        let key = (delivery.queue, sequence);
        let Some(mut tracked_entry) = self.store.entries.get(&key).cloned() else {
            return;
        };

        if is_stream {
            // Several consumers may hold the message, so the last recipient may not be the consumer
            // that is settling it.
            let channel = consumer_channel(clients, delivery);
            tracked_entry
                .recipient
                .take_if(|recipient| recipient.channel != channel);
        }

        match settlement {
            Settlement::Acknowledge => self.add_acknowledgement(&tracked_entry, Detail::None),
            Settlement::Reject => {
                self.add_entry_step(&tracked_entry, StepKind::Rejected, Detail::None);
            }
            Settlement::Requeue | Settlement::Fail | Settlement::Release if is_stream => return,
            Settlement::Requeue | Settlement::Fail | Settlement::Release => {
                let channel = tracked_entry
                    .recipient
                    .and_then(|recipient| recipient.channel);
                let is_closed = channel.is_some_and(|key| clients.channels.get(&key).is_none());
                return self.record_requeue(key, is_closed.then_some("the channel was closed"));
            }
        }

        let is_dead_letter = settlement == Settlement::Reject
            && queues.has_dead_letter_exchange(delivery.queue_ref());
        // A stream keeps its entry, and a dead letter continues the story, so both stay tracked.
        if !is_stream && !is_dead_letter {
            self.store.untrack_entry(key);
        }
    }

    pub(crate) fn record_requeue(&mut self, key: EntryKey, reason: Option<&'static str>) {
        if let Some(entry) = self.store.entries.get_mut(&key) {
            let tracked_entry = entry.clone();
            entry.recipient = None;
            let detail = reason.map_or(Detail::None, Detail::Reason);
            self.add_entry_step(&tracked_entry, StepKind::Requeued, detail);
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
        for key in self
            .tracked_entries_in(queue, sequences)
            .collect::<Vec<_>>()
        {
            if let Some(tracked_entry) = self.store.untrack_entry(key) {
                self.store.add_step(
                    tracked_entry.story,
                    StepKind::Dropped,
                    Detail::Reason(reason),
                    Some(tracked_entry.place),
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
            .flat_map(|range| self.tracked_entries_in(queue, range.first.0..=range.last.0))
            .collect();
        for key in keys {
            let Some(mut tracked_entry) = self.store.untrack_entry(key) else {
                continue;
            };
            let has_dead_letter_exchange = queues
                .by_id
                .get(&queue)
                .is_some_and(Queue::has_dead_letter_exchange);
            let dropped = |reason| (StepKind::Dropped, Detail::Reason(reason));
            let (kind, detail) = match (tracked_entry.place.kind, why) {
                (_, RemovalReason::Damaged) => dropped("its record is unreadable"),
                (PlaceKind::Stream | PlaceKind::Retention, _) => dropped("its retention ended"),
                (PlaceKind::Delay, RemovalReason::Purged) => dropped("it was cancelled"),
                (PlaceKind::Delay, _) => dropped("no binding matched when it was due"),
                (PlaceKind::Collection, RemovalReason::Acknowledged) => {
                    (StepKind::Stored, Detail::None)
                }
                (_, RemovalReason::Acknowledged) if tracked_entry.recipient.is_some() => {
                    self.add_acknowledgement(&tracked_entry, Detail::None);
                    continue;
                }
                (_, RemovalReason::Acknowledged) => (StepKind::Moved, Detail::None),
                (_, RemovalReason::Purged) => (StepKind::Purged, Detail::None),
                // If the dead letter had reached a queue, the entry would no longer be tracked.
                (_, RemovalReason::Expired) if has_dead_letter_exchange => {
                    (StepKind::Expired, Detail::Reason(DEAD_LETTER_UNROUTABLE))
                }
                _ if has_dead_letter_exchange => dropped(DEAD_LETTER_UNROUTABLE),
                (_, RemovalReason::Expired) => (StepKind::Expired, Detail::None),
                (_, RemovalReason::Rejected) => (StepKind::Rejected, Detail::None),
                (_, RemovalReason::Overflow) => dropped("a length limit"),
                (_, RemovalReason::DeliveryLimit) => dropped("the delivery limit"),
            };
            // Of these steps, only a rejection is the act of a client.
            if kind != StepKind::Rejected {
                tracked_entry.recipient = None;
            }
            self.add_entry_step(&tracked_entry, kind, detail);
        }
    }

    fn add_acknowledgement(&mut self, tracked_entry: &TracedEntry, detail: Detail) {
        let kind = match &tracked_entry.recipient {
            Some(recipient) if recipient.is_link => StepKind::Forwarded,
            Some(_) | None => StepKind::Acknowledged,
        };
        self.add_entry_step(tracked_entry, kind, detail);
    }

    fn add_entry_step(&mut self, tracked_entry: &TracedEntry, kind: StepKind, detail: Detail) {
        let place = Some(Arc::clone(&tracked_entry.place));
        let client = tracked_entry
            .recipient
            .as_ref()
            .map(|recipient| Arc::clone(&recipient.client));
        self.store
            .add_step(tracked_entry.story, kind, detail, place, client);
    }
}

/// Returns the channel of the delivery's consumer, unless the consumer has been cancelled.
fn consumer_channel(clients: &Clients, delivery: &Delivery) -> Option<ChannelKey> {
    let recipient = delivery.consumer?;
    let consumer = clients
        .consumers
        .get_by_slot(recipient.slot, recipient.consumer)?;
    Some(consumer.channel)
}

const DEAD_LETTER_UNROUTABLE: &str = "its dead letter has no route";
