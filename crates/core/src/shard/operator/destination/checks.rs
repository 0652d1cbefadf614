//! Decides whether a message that an operator moves, copies, replays or imports is stored.
//!
//! A *target* is a queue, stream or MQTT session that the message is routed to. The `verdict`
//! module predicts what each target would do with the message, and this module combines those
//! predictions with the operator's options.
//!
//! Invariant: only this module creates a [`CheckedMessage`], and storing a message requires one, so no
//! caller can skip the checks.

use std::collections::BTreeSet;

use menzil_model::QueueId;

use super::verdict::{Prediction, TargetOutcome};
use super::{ActionStep, DryRunTotals, MessageSource, ttl_of};
use crate::api::{Context, TransferError};
use crate::delivery::RoutedPublish;
use crate::queue::{Overflow, Queue};
use crate::shard::{ReplayOptions, Shard};

/// The conditions that the targets of a message must meet.
#[derive(Clone, Copy, Default)]
pub(crate) struct TargetRequirements {
    /// Whether the original is on disk.
    pub(crate) is_durable: bool,
    /// The checks that the operator has relaxed.
    pub(crate) options: ReplayOptions,
    /// What the earlier messages of a dry run would have added to the target.
    pub(crate) dry_run_totals: DryRunTotals,
    /// The operator's action that the message belongs to, if any.
    pub(crate) step: Option<ActionStep>,
    /// Whether the action has already waited for busy consumers without success.
    pub(crate) has_waited_for_consumers: bool,
    /// Whether the message is replayed because it had no route.
    pub(crate) is_captured: bool,
    /// The queue that is being replayed. The message must not be routed to it, but may return to it
    /// as a dead letter.
    pub(crate) replayed_queue: Option<QueueId>,
}

impl TargetRequirements {
    /// Whether at least one target must keep the message on disk.
    pub(crate) fn requires_durable_target(&self) -> bool {
        self.is_durable && !self.options.allows_transient
    }
}

/// A message in the form in which it will be stored, with the targets that were accepted.
pub(crate) struct CheckedMessage {
    publish: RoutedPublish,
    pub(super) requirements: TargetRequirements,
    /// The targets, and the queues to which they dead-letter the message at once.
    pub(super) reached_queues: BTreeSet<QueueId>,
    /// The targets that were left out, or that may drop this message or another one to make room.
    pub(crate) lossy_targets: BTreeSet<QueueId>,
}

impl CheckedMessage {
    pub(crate) fn publish(&self) -> &RoutedPublish {
        &self.publish
    }
}

/// An error, and the target that caused it.
#[derive(Clone, Copy)]
pub(crate) struct TargetError {
    pub(crate) error: TransferError,
    pub(crate) target: Option<QueueId>,
}

impl TargetError {
    fn new(target: QueueId, error: TransferError) -> Self {
        Self {
            error,
            target: Some(target),
        }
    }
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
    /// Prepares the message, and accepts it if one target keeps it and none refuses it.
    pub(crate) fn check_targets(
        &mut self,
        cx: &Context<'_>,
        source: MessageSource<'_>,
        mut publish: RoutedPublish,
        requirements: TargetRequirements,
    ) -> Result<CheckedMessage, TargetError> {
        publish.message = self.transferred_message(source, publish.message);
        publish.ttl = ttl_of(&publish.message);
        let predictions = self.predict_outcomes(cx, source, &publish, requirements);
        let options = requirements.options;
        // With `allows_full`, the full targets are left out.
        let skipped: BTreeSet<QueueId> = predictions
            .iter()
            .filter(|prediction| {
                options.allows_full && prediction.outcome.is_err_and(TransferError::is_full)
            })
            .map(|prediction| prediction.target)
            .collect();
        let mut is_kept = false;
        // The error to report if no target keeps the message. The initial value applies if there is
        // no target at all.
        let mut error_if_not_kept = TargetError::from(TransferError::TargetDeleted);
        let mut refusals = Vec::new();
        let mut reached = BTreeSet::new();
        let mut missed = BTreeSet::new();
        for Prediction {
            target,
            final_target,
            outcome,
        } in predictions
        {
            if skipped.contains(&target) {
                missed.extend([target, final_target]);
                if let Err(error) = outcome {
                    error_if_not_kept = TargetError::new(target, error);
                }
                continue;
            }
            reached.extend([target, final_target]);
            match outcome {
                Err(error) if !self.is_overridden(target, error, requirements) => {
                    refusals.push(TargetError::new(target, error));
                }
                // This target does not refuse the message, but cannot be relied on to keep it.
                Ok(
                    TargetOutcome::AcceptedAsExtraCopy(error) | TargetOutcome::MayBeDropped(error),
                ) if !options.allows_discard => {
                    // Prefer to report `WouldBeTransient`, because the option that overrides it is
                    // the least harmful.
                    if error_if_not_kept.error != TransferError::WouldBeTransient {
                        error_if_not_kept = TargetError::new(final_target, error);
                    }
                }
                // The target keeps the message, or the operator has accepted the risk that it does
                // not.
                Ok(_) | Err(_) => is_kept = true,
            }
            if matches!(outcome, Ok(TargetOutcome::MayBeDropped(_)) | Err(_)) {
                missed.insert(final_target);
            }
        }

        // Report permanent errors first. Otherwise the caller would wait for a message that can
        // never be stored, and block later ones.
        refusals.sort_by_key(|refusal| (refusal.error.is_temporary(), refusal.error.is_busy()));
        if !is_kept {
            refusals.push(error_if_not_kept);
        }
        if let Some(&refusal) = refusals.first() {
            return Err(refusal);
        }
        publish.targets.retain(|id| !skipped.contains(id));
        publish
            .sessions
            .retain(|target| !skipped.contains(&target.session));
        publish
            .shared_queues
            .retain(|(id, _)| !skipped.contains(id));
        Ok(CheckedMessage {
            publish,
            requirements,
            reached_queues: reached,
            lossy_targets: missed,
        })
    }

    /// Whether the operator's options allow the message to be stored despite this error.
    ///
    /// `allows_discard` overrides every error except a deleted target, an oversized message, busy
    /// consumers that have not been waited for, and a full queue that rejects publishes.
    fn is_overridden(
        &self,
        id: QueueId,
        error: TransferError,
        requirements: TargetRequirements,
    ) -> bool {
        requirements.options.allows_discard
            && !matches!(
                error,
                TransferError::TargetDeleted | TransferError::TooLarge
            )
            && (requirements.has_waited_for_consumers || !error.is_busy())
            && !self.rejects_publish(id, error)
    }

    /// Whether the queue would refuse an ordinary publisher too.
    fn rejects_publish(&self, id: QueueId, error: TransferError) -> bool {
        let rejects = |queue: &Queue| queue.settings.overflow != Overflow::DropHead;
        error == TransferError::TargetFull
            && self.queues.by_id.get(&id).is_some_and(rejects)
            && self.queues.immediate_consumer_capacity(&self.clients, id) == 0
    }
}
