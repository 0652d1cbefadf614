//! Decides whether a moved message is stored, from the verdicts on all of its targets.
//!
//! Invariant: only this module creates a [`Checked`], and a message must be in one to be stored or
//! counted.

use std::collections::BTreeSet;

use menzil_model::QueueId;

use super::verdict::{Prediction, Verdict};
use super::{ActionStep, DryRunTotals, Source, ttl_of};
use crate::api::{Context, TransferError};
use crate::delivery::RoutedPublish;
use crate::queue::{Overflow, Queue};
use crate::shard::{ReplayOptions, Shard};

/// The conditions that the targets of a message must meet.
#[derive(Clone, Copy, Default)]
pub(crate) struct Requirements {
    /// Whether the original is on disk.
    pub(crate) is_durable: bool,
    pub(crate) options: ReplayOptions,
    pub(crate) pending: DryRunTotals,
    pub(crate) step: Option<ActionStep>,
    /// See [`super::TransferTarget::has_waited`].
    pub(crate) has_waited: bool,
    /// Whether the message is replayed because it had no route.
    pub(crate) is_captured: bool,
    /// The queue that is being replayed. The message must not be routed to it, but may return to it
    /// as a dead letter.
    pub(crate) replayed_queue: Option<QueueId>,
}

impl Requirements {
    /// Whether one target must keep the message on disk.
    pub(crate) fn needs_disk(&self) -> bool {
        self.is_durable && !self.options.allows_transient
    }
}

/// A message in the form in which it will be stored, with the targets that were accepted.
pub(crate) struct Checked {
    publish: RoutedPublish,
    pub(super) requirements: Requirements,
    /// The targets, and the queues to which they pass the message on.
    pub(super) reached: BTreeSet<QueueId>,
    /// The targets that were left out, or that may drop this message or another one to make room.
    pub(crate) missed: BTreeSet<QueueId>,
}

impl Checked {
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
        source: Source<'_>,
        mut publish: RoutedPublish,
        requirements: Requirements,
    ) -> Result<Checked, TargetError> {
        publish.message = self.transferred_message(source, publish.message);
        publish.ttl = ttl_of(&publish.message);
        let predictions = self.predict(cx, source, &publish, requirements);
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
                Ok(Verdict::Takes(error) | Verdict::MayDrop(error)) if !options.allows_discard => {
                    // Prefer to report `WouldBeTransient`, because the option that overrides it is
                    // the least harmful.
                    if error_if_not_kept.error != TransferError::WouldBeTransient {
                        error_if_not_kept = TargetError::new(final_target, error);
                    }
                }
                Ok(_) | Err(_) => is_kept = true,
            }
            if matches!(outcome, Ok(Verdict::MayDrop(_)) | Err(_)) {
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
        publish.groups.retain(|(id, _)| !skipped.contains(id));
        Ok(Checked {
            publish,
            requirements,
            reached,
            missed,
        })
    }

    /// Whether the operator's options allow the message to be stored despite this error.
    fn is_overridden(&self, id: QueueId, error: TransferError, requirements: Requirements) -> bool {
        requirements.options.allows_discard
            && !matches!(
                error,
                TransferError::TargetDeleted | TransferError::TooLarge
            )
            && (requirements.has_waited || !error.is_busy())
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
