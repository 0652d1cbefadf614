//! Decides whether the targets of a moved message would keep it, and discard no other for it.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_model::{Message, QueueId};

use super::{ActionStep, DryRunTotals, TransferTarget, ttl_of};
use crate::api::{Context, Effects, Log, TransferError};
use crate::delivery::RoutedPublish;
use crate::publish_rules as rules;
use crate::queue::Queue;
use crate::shard::Shard;
use crate::shard::reroute::{republish_to_queues, republished_properties};

/// What the targets of a message must meet.
#[derive(Clone, Copy, Default)]
pub(in crate::shard) struct Requirements {
    /// One target must keep the message on disk.
    pub(in crate::shard) needs_disk: bool,
    /// See [`crate::ReplayOptions::allows_full`].
    pub(in crate::shard) allows_full: bool,
    /// An MQTT session counts as keeping the message although its client's limits are unknown.
    pub(in crate::shard) allows_unknown_limits: bool,
    pub(in crate::shard) pending: DryRunTotals,
    pub(in crate::shard) step: Option<ActionStep>,
}

impl Requirements {
    pub(super) fn of_transfer(is_durable: bool, target: TransferTarget) -> Self {
        Self {
            needs_disk: is_durable && !target.allows_transient,
            step: target.step,
            ..Self::default()
        }
    }
}

/// An error, and the target that caused it.
#[derive(Clone, Copy)]
pub(in crate::shard) struct TargetError {
    pub(in crate::shard) error: TransferError,
    pub(in crate::shard) target: Option<QueueId>,
}

impl From<TransferError> for TargetError {
    fn from(error: TransferError) -> Self {
        Self {
            error,
            target: None,
        }
    }
}

impl Shard {
    /// Checks a move or copy for a dry run, and adds the message to its totals.
    #[doc(hidden)]
    pub fn check_transfer(
        &mut self,
        now: u64,
        original: (&Arc<Message>, bool),
        target: TransferTarget,
        totals: &mut DryRunTotals,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), TransferError> {
        let (message, is_durable) = original;
        let queue = self
            .queues
            .by_id
            .get(&target.queue)
            .ok_or(TransferError::TargetDeleted)?;
        let bytes = size_for_limit(queue, message);
        let mut requirements = Requirements::of_transfer(is_durable, target);
        let stays = !expires_at_once(queue, ttl_of(message));
        // The consumers of a queue may make room for each message.
        if queue.role.is_stream() || queue.consumers.has_no_consumers() {
            requirements.pending = *totals;
        }
        let properties = republished_properties(message.properties(), is_durable);
        let mut publish = republish_to_queues(vec![target.queue], Arc::clone(message), &properties);
        publish.ttl = ttl_of(message);
        self.check_targets(&Context { now, log, effects }, &mut publish, requirements)
            .map_err(|refused| refused.error)?;
        if stays {
            totals.count += 1;
            totals.bytes += bytes;
        }
        Ok(())
    }

    /// One target must keep the message. A full one is an error, or is removed from `publish`.
    pub(super) fn check_targets(
        &mut self,
        cx: &Context<'_>,
        publish: &mut RoutedPublish,
        requirements: Requirements,
    ) -> Result<(), TargetError> {
        if !requirements.allows_full
            && let Some(id) = publish
                .targets
                .iter()
                .find(|id| self.drops_on_return(**id, &publish.message))
        {
            return Err(TargetError {
                error: TransferError::TooLarge,
                target: Some(*id),
            });
        }
        let full = self.targets_without_room(cx, publish, requirements.pending);
        let mut refusal = TargetError::from(TransferError::TargetDeleted);
        if let Some(id) = full.first() {
            let too_small = full
                .iter()
                .find(|id| self.never_fits(**id, &publish.message));
            refusal = TargetError {
                error: too_small.map_or(TransferError::TargetFull, |_| TransferError::TooLarge),
                target: Some(*too_small.unwrap_or(id)),
            };
            if !requirements.allows_full {
                return Err(refusal);
            }
            publish.targets.retain(|id| !full.contains(id));
            publish.sessions.retain(|one| !full.contains(&one.session));
            publish.groups.retain(|(id, _)| !full.contains(id));
        }
        let mut outcomes = self.check_subscribers_keep(publish, requirements);
        for &id in &publish.targets {
            outcomes.push((id, self.check_queue_keeps(cx, id, publish, requirements)));
        }
        for (id, outcome) in outcomes {
            let Err(error) = outcome else {
                return self.check_retries(publish);
            };
            refusal = TargetError {
                error,
                target: Some(id),
            };
        }
        Err(refusal)
    }

    /// The targets that are full for this message now.
    pub(in crate::shard) fn targets_without_room(
        &mut self,
        cx: &Context<'_>,
        publish: &RoutedPublish,
        pending: DryRunTotals,
    ) -> BTreeSet<QueueId> {
        let mut full = self.full_subscribers(publish);
        full.extend(
            publish
                .targets
                .iter()
                .filter(|id| self.is_target_full(**id, &publish.message, pending)),
        );
        // A single target must keep the message, which is the stricter check.
        if publish.targets.len() + publish.sessions.len() + publish.groups.len() > 1 {
            full.extend(
                publish
                    .targets
                    .iter()
                    .filter(|id| self.expires_into_full_queue(cx, **id, publish)),
            );
        }
        full
    }

    /// Whether the queue would drop the message for its size if a consumer returned it. A queue
    /// with a limit of 0 is meant to keep nothing.
    fn drops_on_return(&self, id: QueueId, message: &Message) -> bool {
        self.never_fits(id, message)
            && self.queues.by_id.get(&id).is_some_and(|queue| {
                !queue.role.is_stream()
                    && queue.drops_head_on_overflow()
                    && queue.settings.length_max != Some(0)
                    && queue.settings.bytes_max != Some(0)
            })
    }

    fn never_fits(&self, id: QueueId, message: &Message) -> bool {
        self.queues.by_id.get(&id).is_some_and(|queue| {
            queue
                .settings
                .bytes_max
                .is_some_and(|limit| size_for_limit(queue, message) > limit)
        })
    }

    /// Refuses the message if a target would drop one when its waiting retries become ready.
    fn check_retries(&self, publish: &RoutedPublish) -> Result<(), TargetError> {
        for queue in publish
            .targets
            .iter()
            .filter_map(|id| self.queues.by_id.get(id))
        {
            let returning = with_returning(queue, (0, 0));
            // A queue with a limit of 0 is meant to keep nothing.
            if returning.0 > 0
                && queue.settings.length_max != Some(0)
                && rules::exceeds_limit(queue, returning, size_for_limit(queue, &publish.message))
            {
                return Err(TargetError {
                    error: TransferError::TargetBusy,
                    target: Some(queue.definition.id),
                });
            }
        }
        Ok(())
    }

    /// A stream is never full, because being at its retention limit is its normal state.
    fn is_target_full(&self, id: QueueId, message: &Message, pending: DryRunTotals) -> bool {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return false;
        };
        if let Some(collection) = self.ingest.ingest_rules_of_queue(id) {
            return queue.index.len() >= collection.backlog_max;
        }
        let mut earlier = (pending.count, pending.bytes);
        if queue.consumers.has_no_consumers() {
            earlier = with_returning(queue, earlier);
        }
        !queue.role.is_stream()
            && rules::exceeds_limit(queue, earlier, size_for_limit(queue, message))
            && !self.delivers_at_once(queue)
    }

    fn expires_into_full_queue(
        &mut self,
        cx: &Context<'_>,
        id: QueueId,
        publish: &RoutedPublish,
    ) -> bool {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return false;
        };
        if !expires_at_once(queue, ttl_of(&publish.message)) || self.delivers_at_once(queue) {
            return false;
        }
        // Earlier messages may still wait to be dead-lettered.
        let pending = DryRunTotals {
            count: queue.index.ready_count(),
            bytes: queue.ready_size_for_limit(),
        };
        self.targets_on_expiry(cx, id, &publish.message)
            .into_iter()
            .any(|target| self.is_target_full(target, &publish.message, pending))
    }

    /// With message groups, an idle consumer may be unable to take the message.
    fn delivers_at_once(&self, queue: &Queue) -> bool {
        let id = queue.definition.id;
        queue.groups.is_none() && self.queues.immediate_consumer_capacity(&self.clients, id) > 0
    }

    fn check_queue_keeps(
        &mut self,
        cx: &Context<'_>,
        id: QueueId,
        publish: &RoutedPublish,
        requirements: Requirements,
    ) -> Result<(), TransferError> {
        let Requirements {
            needs_disk,
            allows_full,
            pending,
            step,
            ..
        } = requirements;
        let queue = self
            .queues
            .by_id
            .get(&id)
            .ok_or(TransferError::TargetDeleted)?;
        if !allows_full && let Some(bytes_max) = stream_bytes_max(queue) {
            let stored =
                pending.bytes + step.map_or(0, |step| self.actions.stream_bytes(step, queue));
            // A stream always keeps its newest message.
            if stored > 0 && stored + publish.message.total_bytes() > bytes_max {
                return Err(TransferError::StreamFull);
            }
        }
        if needs_disk && !queue.is_durable() {
            return Err(TransferError::WouldBeTransient);
        }
        if self.drops_on_return(id, &publish.message) {
            return Err(TransferError::TooLarge);
        }
        if expires_at_once(queue, publish.ttl) && !self.delivers_at_once(queue) {
            return self.check_dead_letter_kept(cx, id, &publish.message, needs_disk);
        }
        Ok(())
    }

    /// The message must be kept when it expires in the queue. Every dead-letter queue needs room
    /// for it and for the messages before it, which may still wait to be dead-lettered.
    fn check_dead_letter_kept(
        &mut self,
        cx: &Context<'_>,
        id: QueueId,
        message: &Message,
        needs_disk: bool,
    ) -> Result<(), TransferError> {
        let targets = self.targets_on_expiry(cx, id, message);
        let earlier = self.queues.by_id.get(&id).map_or((0, 0), |queue| {
            (queue.index.len(), queue.ready_size_for_limit())
        });
        let queues = targets
            .iter()
            .filter_map(|target| self.queues.by_id.get(target));
        if !queues.clone().any(|queue| {
            (queue.is_durable() || !needs_disk)
                && !expires_at_once(queue, None)
                && stream_bytes_max(queue).is_none()
        }) {
            return Err(TransferError::WouldExpire);
        }
        let mut outcome = Ok(());
        for queue in queues.filter(|queue| !queue.role.is_stream()) {
            let bytes = size_for_limit(queue, message);
            if rules::exceeds_limit(queue, with_returning(queue, earlier), bytes) {
                if queue.consumers.has_no_consumers() || rules::exceeds_limit(queue, (0, 0), bytes)
                {
                    return Err(TransferError::WouldExpire);
                }
                outcome = Err(TransferError::TargetBusy);
            }
        }
        outcome
    }
}

/// Adds the entries that wait for a retry, if the queue would drop others for them.
fn with_returning(queue: &Queue, pending: (u64, u64)) -> (u64, u64) {
    let count = queue.index.delayed_count();
    if count == 0 || queue.role.is_stream() || !queue.drops_head_on_overflow() {
        return pending;
    }
    (
        pending.0 + count,
        pending.1 + queue.index.delayed_body_bytes(),
    )
}

fn stream_bytes_max(queue: &Queue) -> Option<u64> {
    queue.settings.stream?.bytes_max
}

pub(in crate::shard) fn expires_at_once(queue: &Queue, ttl: Option<u64>) -> bool {
    !queue.role.is_stream() && (ttl == Some(0) || queue.settings.message_ttl == Some(0))
}

fn size_for_limit(queue: &Queue, message: &Message) -> u64 {
    if queue.role.is_stream() {
        message.total_bytes()
    } else {
        queue.message_size_for_limit(message)
    }
}
