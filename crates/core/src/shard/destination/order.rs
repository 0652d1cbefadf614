//! Keeps a replayed message from overtaking one that found no room. The caller holds the state.

use std::collections::BTreeSet;

use menzil_model::QueueId;

use super::TargetError;
use crate::api::{ReplayRefusal, TransferError};
use crate::delivery::RoutedPublish;

/// The most targets that a replay remembers. They must fit into its position.
const TARGETS_MAX: usize = 8192;

/// What has refused a message of one replay for lack of room.
#[derive(Clone, Debug, Default)]
pub struct FullTargets {
    /// The queues, streams and sessions.
    pub queues: BTreeSet<QueueId>,
    /// Whether the disk has.
    pub has_disk: bool,
}

impl FullTargets {
    /// Remembers a refusal if its cause is a lack of room.
    pub fn record(&mut self, refusal: &ReplayRefusal) {
        self.has_disk |= refusal.error == TransferError::DiskFull;
        if (refusal.error.is_temporary() || refusal.error == TransferError::StreamFull)
            && self.queues.len() < TARGETS_MAX
        {
            self.queues.extend(refusal.queue);
        }
    }

    /// Refuses a message that would enter one of these targets. It enters none of `left_out`.
    pub(in crate::shard) fn check(
        &self,
        publish: &RoutedPublish,
        left_out: &BTreeSet<QueueId>,
    ) -> Result<(), TargetError> {
        if self.has_disk {
            return Err(TransferError::DiskFull.into());
        }
        let target = publish
            .targets
            .iter()
            .copied()
            .chain(publish.sessions.iter().map(|one| one.session))
            .chain(publish.groups.iter().map(|(id, _)| *id))
            .find(|id| self.queues.contains(id) && !left_out.contains(id));
        if target.is_some() {
            return Err(TargetError {
                error: TransferError::TargetFull,
                target,
            });
        }
        Ok(())
    }
}
