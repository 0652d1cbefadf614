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
    /// Remembers a refusal if its cause is a lack of room. Returns whether it added a queue.
    pub fn record(&mut self, refusal: &ReplayRefusal) -> bool {
        self.has_disk |= refusal.error == TransferError::DiskFull;
        (refusal.error.is_temporary() || refusal.error == TransferError::StreamFull)
            && self.queues.len() < TARGETS_MAX
            && refusal.queue.is_some_and(|id| self.queues.insert(id))
    }

    /// Refuses a message for one of these targets or, with `allows_full`, leaves them out.
    pub(in crate::shard) fn check(
        &self,
        publish: &mut RoutedPublish,
        allows_full: bool,
    ) -> Result<(), TargetError> {
        if self.has_disk {
            return Err(TransferError::DiskFull.into());
        }
        let mut target = None;
        let mut keeps = |id: QueueId| {
            let is_full = self.queues.contains(&id);
            if is_full {
                target = Some(id);
            }
            !is_full
        };
        publish.targets.retain(|id| keeps(*id));
        publish.sessions.retain(|one| keeps(one.session));
        publish.groups.retain(|(id, _)| keeps(*id));
        if target.is_some() && (!allows_full || publish.has_no_recipients()) {
            return Err(TargetError {
                error: TransferError::TargetFull,
                target,
            });
        }
        Ok(())
    }
}
