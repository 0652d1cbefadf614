//! Collects the checkpoints of several shards, so that the journal installs them with shared syncs.

use menzil_journal::{CheckpointError, Freeze};

use crate::driver::Node;

/// Encoded checkpoints that are committed and not yet installed. Each has a `T` that identifies it
/// to the caller.
pub(super) struct CheckpointBatch<T> {
    checkpoints: Vec<(Freeze, Vec<u8>)>,
    owners: Vec<T>,
    bytes: usize,
}

impl<T> CheckpointBatch<T> {
    pub(super) fn new() -> Self {
        Self {
            checkpoints: Vec::new(),
            owners: Vec::new(),
            bytes: 0,
        }
    }

    pub(super) fn push(&mut self, owner: T, freeze: Freeze, payload: Vec<u8>) {
        self.bytes += payload.len();
        self.checkpoints.push((freeze, payload));
        self.owners.push(owner);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the batch must be installed before another checkpoint is added.
    pub(super) fn is_full(&self, node: &Node) -> bool {
        let checkpoints_max = if *node.stopping.borrow() {
            STOP_CHECKPOINTS_MAX
        } else {
            CHECKPOINTS_MAX
        };
        self.checkpoints.len() >= checkpoints_max || self.bytes >= BYTES_MAX
    }

    /// Installs the checkpoints, empties the batch, and returns the result of each.
    pub(super) fn install(&mut self, node: &Node) -> Vec<(T, Result<(), CheckpointError>)> {
        let batch = std::mem::replace(self, Self::new());
        let results = node.journal.install_checkpoints(&batch.checkpoints);
        batch.owners.into_iter().zip(results).collect()
    }
}

const CHECKPOINTS_MAX: usize = 256;
/// During a stop, no publisher waits for a batch, and fewer batches cost less.
const STOP_CHECKPOINTS_MAX: usize = 4096;
/// The limit on the payloads of a batch, apart from the last one.
const BYTES_MAX: usize = 4 << 20;
