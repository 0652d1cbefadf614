//! Dead-letters a delivery that the HTTP destination of a shovel has refused.
//!
//! Invariant: unlike `basic.reject`, this never discards a message. Either one record moves it to a
//! target that keeps it, or it stays unacknowledged.

use std::sync::Arc;

use menzil_model::fact::{Ranges, RemovalReason};
use menzil_model::{DeliveryTag, Fact, Message};

use super::DeadLetterRoute;
use crate::api::{ChannelKey, Context, DeadLetterError, Effects, Log, TransferError};
use crate::delivery::Delivery;
use crate::headers::DeadLetterReason;
use crate::queue::single_range;
use crate::shard::Shard;
use crate::shard::deliver::requeue::with_annotations;
use crate::shard::operator::destination::{CheckedMessage, MessageSource, TargetRequirements};
use crate::shard::publish::{PendingEntries, SourceChanges};

impl Shard {
    /// Dead-letters the delivery `tag` if a target is certain to keep it. The caller supplies the
    /// delivered `message`, because the queue may no longer have it in memory. The tag must still
    /// be acknowledged, which then has no effect.
    #[doc(hidden)]
    pub fn dead_letter_delivery(
        &mut self,
        now: u64,
        key: ChannelKey,
        tag: DeliveryTag,
        message: &Message,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), DeadLetterError> {
        let mut cx = Context { now, log, effects };
        let channel = self.clients.channels.get(&key);
        let delivery = channel
            .and_then(|channel| channel.deliveries.get(tag))
            .ok_or(DeadLetterError::NotHeld)?;
        let checked = self.check_dead_letter(&cx, &delivery, message)?;
        let stored = self.store_dead_letter(&mut cx, key, &delivery, &checked);
        self.process_pending_work(&mut cx);
        stored
    }

    /// Routes the dead letter, and checks its targets as for an operator's move.
    fn check_dead_letter(
        &mut self,
        cx: &Context<'_>,
        delivery: &Delivery,
        message: &Message,
    ) -> Result<CheckedMessage, DeadLetterError> {
        let id = delivery.queue;
        let queue = self.queues.by_id.get(&id).ok_or(DeadLetterError::NotHeld)?;
        if queue.role.is_stream() {
            return Err(DeadLetterError::Stream);
        }
        if !queue.has_dead_letter_exchange() {
            return Err(DeadLetterError::NoExchange);
        }
        let item = queue.index.unacked_item(delivery.sequence);
        let is_durable = item.ok_or(DeadLetterError::NotHeld)?.durable;
        let annotated = with_annotations(queue, delivery.sequence, message);
        let message = annotated.as_ref().unwrap_or(message);

        let reason = DeadLetterReason::Rejected;
        let route = self.with_router(|router, targets| {
            router.route_dead_letter(cx, id, reason, message, is_durable, targets)
        });
        let DeadLetterRoute::Queues { publish, .. } = route else {
            return Err(DeadLetterError::Unroutable);
        };
        if publish.targets.contains(&id) {
            return Err(DeadLetterError::Cycle);
        }
        let adds_copies = publish.targets.len() > 1;
        let blocked = publish.targets.iter().copied().find(|&target| {
            self.holds_back_forwarded(target)
                || (adds_copies && self.quota_holds_back_copies(target))
        });
        if let Some(target) = blocked {
            self.record_waiting_dead_letter(id, target);
            return Err(DeadLetterError::Blocked);
        }
        let requirements = TargetRequirements {
            is_durable,
            ..TargetRequirements::default()
        };
        self.check_targets(cx, MessageSource::Copy(Some(id)), publish, requirements)
            .map_err(|refused| DeadLetterError::Target(refused.error))
    }

    fn store_dead_letter(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        delivery: &Delivery,
        checked: &CheckedMessage,
    ) -> Result<(), DeadLetterError> {
        let id = delivery.queue;
        let queue = self.queues.by_id.get(&id).ok_or(DeadLetterError::NotHeld)?;
        let removal = SourceChanges {
            facts: vec![Fact::Settled {
                queue: id,
                ranges: Ranges::from_slice(&[single_range(delivery.sequence)]),
                why: RemovalReason::Rejected,
            }],
            is_durable: queue.index.is_unacked_and_durable(delivery.sequence),
        };
        let mut pending = PendingEntries::default();
        pending.chunks = self.body_chunks_of_dead_letter(queue, delivery.sequence);

        let publish = checked.publish();
        let atomic = true;
        let admission = self.admit_dead_letter(cx, publish, atomic, &mut pending);
        if admission.is_disk_full {
            return Err(DeadLetterError::Target(TransferError::DiskFull));
        }
        if admission.is_refused() || admission.entries.is_empty() {
            return Err(DeadLetterError::Target(TransferError::TargetFull));
        }
        self.release_delivery(key, delivery);
        let message = Arc::clone(&publish.message);
        self.enqueue_dead_letter(cx, id, message, admission, &pending, removal);
        Ok(())
    }

    /// Frees the prefetch capacity and the message group of a delivery, and keeps its tag valid.
    fn release_delivery(&mut self, key: ChannelKey, delivery: &Delivery) {
        if let Some(channel) = self.clients.channels.get_mut(&key) {
            channel
                .deliveries
                .take_leaving_placeholders(|other| other.tag == delivery.tag);
        }
        if let Some(slot) = self.clients.channel_slot(key) {
            self.clients
                .release_prefetch(&mut self.queues, key, slot, delivery);
        }
        if let Some(queue) = self.queues.by_id.get_mut(&delivery.queue) {
            queue.settle_in_message_group(delivery.sequence);
        }
    }
}
