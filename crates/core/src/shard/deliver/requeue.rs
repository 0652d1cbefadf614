//! Requeueing in bounded batches, with delivery counts, delivery limits, retry delays, and the
//! headers that report the counts to consumers.
//!
//! An entry has two counts: `acquired` is the number of its earlier deliveries, and `failed` is how
//! many of those failed. Only failures count toward the delivery limit. *Annotations* are headers
//! that an AMQP 1.0 consumer adds to a message when it returns it.

use menzil_amqp1_codec::{delivery_time_ms, with_exact_annotations, write_annotation_headers};
use menzil_model::fact::{RemovalReason, Returned};
use menzil_model::table::write_value;
use menzil_model::wire::Writer;
use menzil_model::{DeliveryTag, Fact, Message, Properties, QueueId, Sequence, Table, Value};

use super::retry_memory::RETRY_COUNT_MIN;
use crate::api::{ChannelKey, Context, Refusal};
use crate::delivery::{Delivery, Settlement};
use crate::headers::{DeadLetterReason, death};
use crate::memory::SlotIndex;
use crate::queue::{DeferredRequeue, DelayedRetry, Queue, QueueItem, RetryKind};
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::QueueRef;
use crate::shard::queues::length_limit::REQUEUES_PER_CALL;
use crate::shard::{DiscardReason, Queues, Shard};

/// The most entries that become ready after their retry delay in one call into the shard.
const RETRIES_READY_PER_CALL: usize = 1000;

/// The size limit of the headers that consumers add to one message.
const ANNOTATION_BYTES_MAX: u64 = 4 << 10;
/// The size limit of the headers that consumers add to all messages of a queue. On reaching it, the
/// queue frees the headers of messages that have left it, and accepts new headers only if that
/// frees half of the limit.
const QUEUE_ANNOTATION_BYTES_MAX: u64 = 16 << 20;

impl DelayedRetry {
    /// Returns the retry delay of a requeued entry, which grows with each failure.
    ///
    /// The result is `None` if this kind of requeue is not delayed.
    fn retry_delay_ms(&self, failure_count: u16, last_delivery_failed: bool) -> Option<u64> {
        let is_delayed = match self.kind {
            RetryKind::Disabled => false,
            RetryKind::All => true,
            RetryKind::Failed => last_delivery_failed,
            RetryKind::Returned => !last_delivery_failed,
        };
        let delay = self.min.saturating_mul(u64::from(failure_count.max(1)));
        is_delayed.then(|| self.max.map_or(delay, |max| delay.min(max)))
    }
}

/// A requeue that loses its delay is no failure, or the message would reach its delivery limit early.
fn skip_retry_delay(queue: &Queue, requeue: &mut DeferredRequeue) {
    let retry = &queue.settings.delayed_retry;
    if retry.retry_delay_ms(0, requeue.has_failed).is_some() {
        requeue.may_delay = false;
        requeue.has_failed = false;
    }
}

impl Shard {
    /// Adds headers to an unacknowledged entry. As in RabbitMQ, only quorum queues keep them.
    pub(crate) fn annotate_delivery(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tag: DeliveryTag,
        headers: &Table,
    ) -> Result<(), Refusal> {
        let Delivery {
            queue: id,
            sequence,
            ..
        } = self
            .clients
            .channels
            .get(&key)
            .and_then(|channel| channel.deliveries.get(tag))
            .ok_or(Refusal::UnknownDeliveryTag(tag))?;
        let Some(queue) = self
            .queues
            .by_id
            .get_mut(&id)
            .filter(|queue| queue.type_name() == "quorum")
        else {
            return Ok(());
        };

        let existing = queue
            .annotations_of(sequence)
            .map_or(&[][..], Table::as_bytes);
        // The replay of a dead letter trusts the `x-death` header that the broker wrote, so a
        // consumer may not replace that header.
        let merged = death::merge_tables(headers.as_bytes(), existing, Some(death::X_DEATH));
        check_annotation_limits(queue, merged.len() as u64)?;
        if !cx.log.may_grow(merged.len() as u64) {
            return Err(Refusal::NoRoom);
        }

        let headers = Table::new(merged.into()).unwrap_or_default();
        let fact = Fact::Annotated {
            queue: id,
            sequence,
            headers,
        };
        // A quorum queue is always durable.
        let durable = true;
        self.journal_without_fsync(cx.log, fact, durable);
        Ok(())
    }
}

impl Queues {
    /// Makes entries ready whose retry delay has ended.
    pub(crate) fn end_retry_delays(&mut self, now: u64, id: QueueId, slot: SlotIndex) {
        if let Some(queue) = self.by_id.get_by_slot_mut(slot, id)
            && queue.index.has_delayed_retries()
        {
            let previous_ready_count = queue.index.ready_count();
            queue.end_due_retry_delays(now, RETRIES_READY_PER_CALL);
            // Check the length limit only if a retry delay ended: other new entries are dispatched
            // before the limit applies.
            if queue.index.ready_count() > previous_ready_count {
                self.suspend_if_over_limit(id, slot);
            }
        }
    }

    /// Requeues a delivery, or defers that if the current call into the shard has reached its limit
    /// of requeues.
    pub(crate) fn requeue(
        &mut self,
        monitoring: &mut Monitoring,
        now: u64,
        delivery: &Delivery,
        settlement: Settlement,
    ) {
        let id = delivery.queue;
        let slot = delivery.queue_slot;
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let mut requeue = DeferredRequeue {
            sequence: delivery.sequence,
            has_failed: settlement == Settlement::Fail,
            may_delay: settlement != Settlement::Release,
        };
        // Earlier requeues are still deferred, and this one must not overtake them.
        if queue.deferred_requeues.is_some() {
            // The deliveries of a suspended consumer would take even more memory as waiting retries.
            let held_count = queue.index.unsettled_count() + REQUEUES_PER_CALL as u64;
            if held_count >= self.suspension_count {
                skip_retry_delay(queue, &mut requeue);
            }
            queue.defer_requeue(requeue, now);
            return;
        }

        if self.over_limit.try_spend_requeue_budget() {
            self.requeue_entry(monitoring, now, id, slot, requeue);
        } else {
            queue.defer_requeue(requeue, now);
            self.over_limit.suspend_deliveries(id);
        }
        self.schedule_queue_at_slot(id, slot);
    }

    /// Continues a queue's deferred requeues, up to the limit for one call. Returns false if more
    /// remain.
    pub(crate) fn continue_deferred_requeues(
        &mut self,
        monitoring: &mut Monitoring,
        id: QueueId,
        slot: SlotIndex,
    ) -> bool {
        while let Some(queue) = self.by_id.get_by_slot_mut(slot, id)
            && queue.deferred_requeues.is_some()
        {
            if !self.over_limit.try_spend_requeue_budget() {
                queue.index.compact_requeued_entries();
                return false;
            }
            if let Some((requeue, requested_at)) = queue.take_next_deferred_requeue() {
                self.requeue_entry(monitoring, requested_at, id, slot, requeue);
            }
        }
        true
    }

    /// Completes all deferred requeues of a queue.
    pub(crate) fn finish_deferred_requeues(&mut self, monitoring: &mut Monitoring, id: QueueId) {
        let Some(slot) = self.by_id.slot_of(&id) else {
            return;
        };
        while let Some(queue) = self.by_id.get_by_slot_mut(slot, id)
            && let Some((requeue, requested_at)) = queue.take_next_deferred_requeue()
        {
            queue.index.compact_requeued_entries();
            self.requeue_entry(monitoring, requested_at, id, slot, requeue);
        }
    }

    fn requeue_entry(
        &mut self,
        monitoring: &mut Monitoring,
        now: u64,
        id: QueueId,
        slot: SlotIndex,
        mut requeue: DeferredRequeue,
    ) {
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let is_requeued = if queue.settings.counts_requeues {
            if queue.has_too_many_retries() {
                skip_retry_delay(queue, &mut requeue);
            }
            self.requeue_with_delivery_count(monitoring, now, id, slot, requeue)
        } else {
            queue.requeue(requeue.sequence)
        };

        if is_requeued {
            if let Some(queue) = self.by_id.get_by_slot_mut(slot, id) {
                queue.counters.requeued += 1;
            }
            self.counters.requeued += 1;
            self.suspend_if_over_limit(id, slot);
        }
    }

    /// Requeues an entry in a queue that counts deliveries. Returns false if the entry was not
    /// requeued, for example because it exceeded the delivery limit.
    fn requeue_with_delivery_count(
        &mut self,
        monitoring: &mut Monitoring,
        now: u64,
        id: QueueId,
        slot: SlotIndex,
        requeue: DeferredRequeue,
    ) -> bool {
        let DeferredRequeue {
            sequence,
            has_failed,
            may_delay,
        } = requeue;
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return false;
        };
        let Some(item) = queue.index.unacked_item(sequence) else {
            return false;
        };

        let failed = if has_failed {
            item.failed_count.saturating_add(1)
        } else {
            item.failed_count
        };
        let limit = queue.settings.delivery_limit;
        if limit.is_some_and(|limit| u64::from(failed) > limit) {
            if queue.has_dead_letter_exchange() {
                self.mark_for_dead_letter(
                    QueueRef { id, slot },
                    sequence,
                    DeadLetterReason::DeliveryLimit,
                );
            } else {
                self.discard_at_delivery_limit(monitoring, QueueRef { id, slot }, sequence);
            }
            return false;
        }

        let delay_ms = queue
            .settings
            .delayed_retry
            .retry_delay_ms(failed, has_failed);
        let ready_at = if may_delay {
            retry_time(queue, sequence, delay_ms, now)
        } else {
            None
        };
        // The entry's message group is recorded only for a delayed retry.
        let group = match &queue.message_groups {
            Some(groups) if ready_at.is_some() => groups.group_of_unacked(sequence),
            Some(_) | None => None,
        };
        let returned = Returned {
            sequence,
            failed,
            acquired: item.acquired_count.saturating_add(1),
            ready_at,
            group,
        };
        if item.durable {
            self.settle_batch.add_requeued_entry(id, returned);
        }
        if ready_at.is_some() && queue.index.delayed_count() >= RETRY_COUNT_MIN {
            self.retrying.insert(id);
        }
        queue.apply_requeue(&returned)
    }

    fn discard_at_delivery_limit(
        &mut self,
        monitoring: &mut Monitoring,
        queue: QueueRef,
        sequence: Sequence,
    ) {
        let id = queue.id;
        self.settle(queue, sequence, RemovalReason::DeliveryLimit);
        monitoring.record_discard(self, id, DiscardReason::DeliveryLimit, 1);
        if let Some(recorder) = monitoring.recorder_mut() {
            recorder.record_drop(id, sequence.0..=sequence.0, "the delivery limit");
        }
    }
}

/// Returns when a requeued entry becomes ready, or `None` if it is ready at once.
fn retry_time(queue: &Queue, sequence: Sequence, delay_ms: Option<u64>, now: u64) -> Option<u64> {
    // A delivery time in the consumer's annotations overrides the queue's retry delay. A time
    // that has passed is ignored, because it may remain from an earlier requeue.
    match queue.annotations_of(sequence).and_then(delivery_time_ms) {
        Some(delivery_time) if delivery_time > now => Some(delivery_time),
        Some(_) | None => delay_ms.map(|delay_ms| now.saturating_add(delay_ms)),
    }
}

/// Checks that one message of the queue may have `annotation_bytes` of annotations. If the queue is
/// over its limit, this first frees the annotations of messages that have left it.
fn check_annotation_limits(queue: &mut Queue, annotation_bytes: u64) -> Result<(), Refusal> {
    if annotation_bytes > ANNOTATION_BYTES_MAX {
        return Err(Refusal::LimitReached {
            what: "annotation bytes of a message",
            limit: ANNOTATION_BYTES_MAX,
        });
    }

    if queue.annotation_bytes() > QUEUE_ANNOTATION_BYTES_MAX {
        queue.remove_stale_annotations();
        if queue.annotation_bytes() > QUEUE_ANNOTATION_BYTES_MAX / 2 {
            return Err(Refusal::LimitReached {
                what: "annotation bytes of a queue",
                limit: QUEUE_ANNOTATION_BYTES_MAX / 2,
            });
        }
    }
    Ok(())
}

/// Returns the properties with delivery count headers, or `None` if the entry was never requeued or
/// its queue does not count deliveries.
#[inline]
pub(crate) fn properties_with_delivery_count(
    item: &QueueItem,
    message: &Message,
) -> Option<Vec<u8>> {
    (item.acquired_count > 0).then(|| with_delivery_count_headers(item, message, None))
}

/// Returns a delivery's properties, with delivery counts and headers that consumers added.
///
/// Returns `None` if the stored properties can be sent unchanged.
#[inline]
pub(crate) fn properties_for_delivery(
    queue: &Queue,
    item: &QueueItem,
    message: &Message,
) -> Option<Vec<u8>> {
    (item.acquired_count > 0)
        .then(|| with_delivery_count_headers(item, message, queue.annotations_of(item.sequence)))
}

/// Returns an entry's message with the headers that consumers have added. Returns `None` if there
/// are none, or if the resulting properties would not fit in a frame.
pub(crate) fn with_annotations(
    queue: &Queue,
    sequence: Sequence,
    message: &Message,
) -> Option<Message> {
    let properties = annotated_properties(message, Vec::new(), queue.annotations_of(sequence)?);
    if !death::fits_in_frame(&properties) {
        return None;
    }
    let annotated = death::with_routing_and_properties(
        message,
        message.exchange(),
        message.routing_key(),
        &properties,
    );
    Some(annotated.with_notes(message.notes()))
}

#[cold]
fn with_delivery_count_headers(
    item: &QueueItem,
    message: &Message,
    annotations: Option<&Table>,
) -> Vec<u8> {
    let mut headers = Vec::new();
    write_count_header(&mut headers, "x-acquired-count", item.acquired_count);
    // A count that a client has written is overwritten, so that it is not mistaken for the queue's.
    if item.failed_count > 0 || has_delivery_count_header(message, annotations) {
        write_count_header(&mut headers, "x-delivery-count", item.failed_count);
    }

    match annotations {
        Some(annotations) => annotated_properties(message, headers, annotations),
        None => death::with_headers(message.properties(), &headers),
    }
}

/// The properties of a message with more headers, and with the annotations that consumers added.
fn annotated_properties(message: &Message, mut headers: Vec<u8>, annotations: &Table) -> Vec<u8> {
    write_annotation_headers(annotations, &mut headers);
    let properties = death::with_headers(message.properties(), &headers);
    with_exact_annotations(properties, annotations)
}

fn write_count_header(headers: &mut Vec<u8>, name: &str, count: u16) {
    headers.put_short_string(name.as_bytes());
    write_value(headers, Value::I64(count.into()));
}

fn has_delivery_count_header(message: &Message, annotations: Option<&Table>) -> bool {
    Properties::of_stored(message.properties())
        .header_fields()
        .chain(annotations.into_iter().flat_map(Table::fields))
        .any(|(name, _)| name == b"x-delivery-count")
}
