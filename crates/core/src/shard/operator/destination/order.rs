//! Keeps messages in order when an operator replays them. Once a target queue has been too full for
//! one message, later messages for that target are refused too, so that they cannot overtake it.
//!
//! The caller keeps this state between messages. Between requests, it is encoded in the *position*,
//! the token from which a client continues the replay.

use std::collections::BTreeMap;

use menzil_model::QueueId;

use super::TargetError;
use super::verdict::targets_with_qos;
use crate::api::{ReplayRefusal, TransferError};
use crate::delivery::RoutedPublish;

/// The maximum number of full targets that a replay remembers. They must fit into the position from
/// which the replay continues.
const TARGETS_MAX: usize = 8192;

/// The targets that have refused a message of one replay for lack of room.
#[derive(Clone, Debug, Default)]
pub struct FullTargets {
    /// The queues, streams and sessions, each with its first error.
    pub queues: BTreeMap<QueueId, TransferError>,
    /// Whether a message was refused because the disk was full.
    pub is_disk_full: bool,
}

impl FullTargets {
    /// The errors that mean that a target is full or busy. A position encodes an error as its index
    /// in this list, so the order must not change.
    pub const CAPACITY_ERRORS: [TransferError; 5] = [
        TransferError::TargetFull,
        TransferError::TargetBusy,
        TransferError::StreamFull,
        TransferError::ConsumersBusy,
        TransferError::DeadLetterQueueFull,
    ];

    /// Remembers a refusal if its cause is a lack of room.
    pub fn record_refusal(&mut self, refusal: &ReplayRefusal) {
        self.is_disk_full |= refusal.error == TransferError::DiskFull;
        if let Some(id) = refusal.queue
            && Self::CAPACITY_ERRORS.contains(&refusal.error)
            && self.queues.len() < TARGETS_MAX
        {
            self.queues.entry(id).or_insert(refusal.error);
        }
    }

    /// Refuses a message that would enter one of the full targets. After the disk was full, every
    /// message is refused.
    pub(crate) fn check(&self, publish: &RoutedPublish) -> Result<(), TargetError> {
        if self.is_disk_full {
            return Err(TransferError::DiskFull.into());
        }
        match targets_with_qos(publish).find_map(|(id, _)| self.queues.get_key_value(&id)) {
            Some((&id, &error)) => Err(TargetError {
                error,
                target: Some(id),
            }),
            None => Ok(()),
        }
    }
}
