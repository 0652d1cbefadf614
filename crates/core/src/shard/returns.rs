//! Requeueing: in slices, with delivery counts, limits and delays, and the headers that tell
//! consumers the counts.

use menzil_model::fact::{Returned, Why};
use menzil_model::table::write_value;
use menzil_model::wire::Writer;
use menzil_model::{DeliveryTag, Fact, Message, QueueId, Sequence, Table, Value};

use super::{DiscardReason, Shard};
use crate::api::{ChannelKey, Context, Refusal};
use crate::delivery::Delivery;
use crate::headers::{Reason, death};
use crate::memory::Place;
use crate::queue::{DelayedRetry, Item, Queue, RetryKind, Return};

/// Entries that become ready again at once; the rest follow in the next turn.
const READY_AT_ONCE: usize = 1000;

/// The limits of the headers that consumers add. A queue is held to half of its limit whenever it
/// reaches the whole.
const ANNOTATION_BYTES_MAX: u64 = 4 << 10;
const QUEUE_ANNOTATION_BYTES_MAX: u64 = 16 << 20;

impl DelayedRetry {
    /// How long an entry waits that came back: longer with each failure.
    fn delay(&self, failed: u16, has_failed: bool) -> Option<u64> {
        let waits = match self.kind {
            RetryKind::Disabled => false,
            RetryKind::All => true,
            RetryKind::Failed => has_failed,
            RetryKind::Returned => !has_failed,
        };
        let grown = self.min.saturating_mul(u64::from(failed.max(1)));
        waits.then(|| self.max.map_or(grown, |max| grown.min(max)))
    }
}

impl Shard {
    /// Puts a delivery back in its queue: now, or in a later slice if this turn has had its share.
    pub(super) fn requeue(&mut self, now: u64, delivery: &Delivery, has_failed: bool) {
        let (id, place) = (delivery.queue, delivery.queue_place);
        let Some(queue) = self.queues.at_mut(place, id) else {
            return;
        };
        let one = Return {
            sequence: delivery.sequence,
            has_failed,
        };
        if queue.returning.is_some() {
            queue.defer_return(one, now);
            return;
        }
        if self.over.take_return() {
            self.put_back(now, (id, place), one);
        } else {
            queue.defer_return(one, now);
            self.over.suspend(id);
        }
        self.touch_at(id, place);
    }

    /// Puts back this turn's share of a queue's requeued deliveries. False if more are left.
    pub(super) fn return_slice(&mut self, id: QueueId, place: Place) -> bool {
        while let Some(queue) = self.queues.at_mut(place, id)
            && queue.returning.is_some()
        {
            if !self.over.take_return() {
                queue.index.pack_returned();
                return false;
            }
            if let Some((one, at)) = queue.next_return() {
                self.put_back(at, (id, place), one);
            }
        }
        true
    }

    /// Puts back all requeued deliveries of a queue.
    pub(super) fn finish_returns(&mut self, id: QueueId) {
        let Some(place) = self.queues.place(&id) else {
            return;
        };
        while let Some(queue) = self.queues.at_mut(place, id)
            && let Some((one, at)) = queue.next_return()
        {
            queue.index.pack_returned();
            self.put_back(at, (id, place), one);
        }
    }

    /// Before a clean stop, so that the delivery counts are written.
    pub(super) fn finish_all_returns(&mut self) {
        for id in self.over.suspended() {
            self.finish_returns(id);
        }
    }

    fn put_back(&mut self, now: u64, (id, place): (QueueId, Place), one: Return) {
        let Some(queue) = self.queues.at_mut(place, id) else {
            return;
        };
        let is_back = if queue.settings.counts_returns {
            self.count_return(now, (id, place), one.sequence, one.has_failed)
        } else {
            queue.put_back(one.sequence)
        };
        if is_back {
            if let Some(queue) = self.queues.at_mut(place, id) {
                queue.counters.requeued += 1;
            }
            self.counters.requeued += 1;
            self.note_over(id, place);
        }
    }

    /// An entry comes back to a queue that counts. False where it left it instead.
    fn count_return(
        &mut self,
        now: u64,
        (id, place): (QueueId, Place),
        sequence: Sequence,
        has_failed: bool,
    ) -> bool {
        let Some(queue) = self.queues.at_mut(place, id) else {
            return false;
        };
        let Some(item) = queue.index.out(sequence) else {
            return false;
        };
        let failed = item.failed.saturating_add(u16::from(has_failed));
        let limit = queue.settings.delivery_limit;
        if limit.is_some_and(|limit| u64::from(failed) > limit) {
            if queue.dead_letters() {
                self.doom((id, place), sequence, Reason::DeliveryLimit);
            } else {
                self.settle((id, place), sequence, Why::DeliveryLimit);
                self.note_discard(id, DiscardReason::DeliveryLimit, 1);
            }
            return false;
        }
        let delay = queue.settings.delayed_retry.delay(failed, has_failed);
        let returned = Returned {
            sequence,
            failed,
            acquired: item.acquired.saturating_add(1),
            ready_at: delay.map(|delay| now.saturating_add(delay)),
            group: match &queue.groups {
                Some(groups) if delay.is_some() => groups.of_out(sequence),
                Some(_) | None => None,
            },
        };
        if item.durable {
            self.settle_batch.add_returned(id, returned);
        }
        queue.give_back(&returned)
    }

    /// Adds headers to an unsettled entry. As in RabbitMQ, only quorum queues keep them.
    pub(super) fn annotate(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tag: DeliveryTag,
        headers: &Table,
    ) -> Result<(), Refusal> {
        let delivery = self
            .channels
            .get(&key)
            .and_then(|channel| channel.deliveries.get(tag));
        let Delivery {
            queue: id,
            sequence,
            ..
        } = delivery.ok_or(Refusal::UnknownDeliveryTag(tag))?;
        let Some(queue) = self
            .queues
            .get_mut(&id)
            .filter(|queue| queue.type_name() == "quorum")
        else {
            return Ok(());
        };
        let before = queue
            .annotations_of(sequence)
            .map_or(&[][..], Table::as_bytes);
        let merged = death::merged(headers.as_bytes(), before, None);
        if merged.len() as u64 > ANNOTATION_BYTES_MAX {
            return Err(Refusal::LimitReached {
                what: "annotation bytes of a message",
                limit: ANNOTATION_BYTES_MAX,
            });
        }
        if queue.annotation_bytes() > QUEUE_ANNOTATION_BYTES_MAX {
            queue.sweep_annotations();
            if queue.annotation_bytes() > QUEUE_ANNOTATION_BYTES_MAX / 2 {
                return Err(Refusal::LimitReached {
                    what: "annotation bytes of a queue",
                    limit: QUEUE_ANNOTATION_BYTES_MAX / 2,
                });
            }
        }
        if !cx.log.may_grow(merged.len() as u64) {
            return Err(Refusal::NoRoom);
        }
        let headers = Table::new(merged.into()).unwrap_or_default();
        self.record_lazy(
            cx.log,
            Fact::Annotated {
                queue: id,
                sequence,
                headers,
            },
            true,
        );
        Ok(())
    }

    /// Makes entries ready whose delay is over.
    pub(super) fn end_delays(&mut self, now: u64, id: QueueId, place: Place) {
        if let Some(queue) = self.queues.at_mut(place, id)
            && queue.index.has_delayed()
        {
            let before = queue.index.ready_count();
            queue.end_delays(now, READY_AT_ONCE);
            // What came otherwise goes to who waits for it before a limit is looked at.
            if queue.index.ready_count() > before {
                self.note_over(id, place);
            }
        }
    }
}

/// The properties of an entry that came back, with how often it did. `None` where it did not, or
/// nobody counts.
#[inline]
pub(super) fn counted_properties(item: &Item, message: &Message) -> Option<Vec<u8>> {
    (item.acquired > 0).then(|| with_counts(item, message, None))
}

/// As [`counted_properties`], with the headers that consumers have added.
#[inline]
pub(super) fn delivered_properties(
    queue: &Queue,
    item: &Item,
    message: &Message,
) -> Option<Vec<u8>> {
    (item.acquired > 0).then(|| with_counts(item, message, queue.annotations_of(item.sequence)))
}

/// The message of an entry with the headers that consumers have added, if there are any.
pub(super) fn annotated(queue: &Queue, sequence: Sequence, message: &Message) -> Option<Message> {
    let properties = death::with_headers(
        message.properties(),
        queue.annotations_of(sequence)?.as_bytes(),
    );
    let changed = || {
        death::with_envelope(
            message,
            message.exchange(),
            message.routing_key(),
            &properties,
        )
    };
    death::fits(&properties).then(|| changed().with_notes(message.notes()))
}

#[cold]
fn with_counts(item: &Item, message: &Message, annotations: Option<&Table>) -> Vec<u8> {
    let mut ours = Vec::new();
    let mut put = |name: &str, count: u16| {
        ours.put_short_string(name.as_bytes());
        write_value(&mut ours, Value::I64(count.into()));
    };
    put("x-acquired-count", item.acquired);
    if item.failed > 0 {
        put("x-delivery-count", item.failed);
    }
    ours.put(annotations.map_or(&[][..], Table::as_bytes));
    death::with_headers(message.properties(), &ours)
}
