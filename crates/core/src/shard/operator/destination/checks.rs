//! Decides whether a message that an operator moves, copies, replays or imports is stored.
//!
//! A *target* is a queue, stream or MQTT session that the message is routed to. The `verdict`
//! module predicts what each target would do with the message, and this module combines those
//! predictions with the operator's options.
//!
//! Invariant: only this module creates a [`CheckedMessage`], and storing a message requires one, so
//! no caller can skip the checks.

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
    /// Whether the message was captured, that is, put into a queue for unroutable messages, and is
    /// being replayed from there.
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
        let skipped = find_skipped_targets(&predictions, requirements.options);
        self.check_predictions(&predictions, &skipped, requirements)?;

        let mut reached_queues = BTreeSet::new();
        let mut lossy_targets = BTreeSet::new();
        for Prediction {
            target,
            final_target,
            outcome,
        } in predictions
        {
            if skipped.contains(&target) {
                lossy_targets.extend([target, final_target]);
                continue;
            }
            reached_queues.extend([target, final_target]);
            if matches!(outcome, Ok(TargetOutcome::MayBeDropped(_)) | Err(_)) {
                lossy_targets.insert(final_target);
            }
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
            reached_queues,
            lossy_targets,
        })
    }

    /// Checks that, apart from the `skipped` targets, at least one target keeps the message and no
    /// target refuses it.
    fn check_predictions(
        &self,
        predictions: &[Prediction],
        skipped: &BTreeSet<QueueId>,
        requirements: TargetRequirements,
    ) -> Result<(), TargetError> {
        let options = requirements.options;
        let mut is_kept = false;
        // The error to report if no target keeps the message. The initial value applies if there is
        // no target at all.
        let mut error_if_not_kept = TargetError::from(TransferError::TargetDeleted);
        let mut refusals = Vec::new();
        for &Prediction {
            target,
            final_target,
            outcome,
        } in predictions
        {
            if skipped.contains(&target) {
                if let Err(error) = outcome {
                    error_if_not_kept = TargetError::new(target, error);
                }
                continue;
            }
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
        Ok(())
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
        if !requirements.options.allows_discard {
            return false;
        }
        let is_impossible = matches!(
            error,
            TransferError::TargetDeleted | TransferError::TooLarge
        );
        let must_wait = error.is_busy() && !requirements.has_waited_for_consumers;
        !is_impossible && !must_wait && !self.rejects_publish(id, error)
    }

    /// Whether the queue would refuse an ordinary publisher too.
    fn rejects_publish(&self, id: QueueId, error: TransferError) -> bool {
        let rejects = |queue: &Queue| queue.settings.overflow != Overflow::DropHead;
        error == TransferError::TargetFull
            && self.queues.by_id.get(&id).is_some_and(rejects)
            && self.queues.immediate_consumer_capacity(&self.clients, id) == 0
    }
}

/// Returns the full targets, if the operator allows them to be left out.
fn find_skipped_targets(predictions: &[Prediction], options: ReplayOptions) -> BTreeSet<QueueId> {
    predictions
        .iter()
        .filter(|prediction| {
            options.allows_full && prediction.outcome.is_err_and(TransferError::is_full)
        })
        .map(|prediction| prediction.target)
        .collect()
}
