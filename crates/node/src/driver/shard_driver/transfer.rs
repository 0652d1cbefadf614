//! Shard operations that move, copy and delete messages for an operator.
//!
//! Such work takes many batches. Each operation sets `should_yield`, so that a thread that waits
//! for the shard's lock gets it before the next batch.

use menzil_core::{
    ChannelKey, DeadLetterError, DryRunTotals, ImportTarget, ImportedLine, PublishRef,
    ReceiveLimits, Refusal, TargetName, TransferError, TransferOutcome, TransferSource,
    TransferTarget,
};
use menzil_model::{ConnectionId, DeliveryTag, Message, QueueId, Sequence};

use super::{Batch, FlushList};

impl Batch<'_> {
    /// Moves a ready message to the target.
    pub(crate) fn move_message(
        &mut self,
        source: TransferSource<'_>,
        target: TransferTarget,
        flush_list: &mut FlushList,
    ) -> Result<TransferOutcome, TransferError> {
        self.state.should_yield = true;
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.move_message(effects.now_ms, source, target, log, &mut effects)
    }

    /// Adds a copy of a message to the target.
    pub(crate) fn copy_message(
        &mut self,
        source: TransferSource<'_>,
        target: TransferTarget,
        flush_list: &mut FlushList,
    ) -> Result<TransferOutcome, TransferError> {
        self.state.should_yield = true;
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.copy_message(effects.now_ms, source, target, log, &mut effects)
    }

    /// Checks a move or copy for a dry run, and adds the message to `totals`. Returns the targets
    /// that may discard a message.
    pub(crate) fn check_transfer(
        &mut self,
        source: TransferSource<'_>,
        target: TransferTarget,
        totals: &mut DryRunTotals,
        flush_list: &mut FlushList,
    ) -> Result<Vec<TargetName>, TransferError> {
        self.state.should_yield = true;
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.check_transfer(effects.now_ms, source, target, totals, log, &mut effects)
    }

    /// Records the limits on what an MQTT session's client can receive.
    pub fn set_receive_limits(&mut self, connection: ConnectionId, limits: ReceiveLimits) {
        self.state.shard.set_receive_limits(connection, limits);
    }

    /// Dead-letters a delivery if a target is certain to keep it.
    pub(crate) fn dead_letter_delivery(
        &mut self,
        key: ChannelKey,
        tag: DeliveryTag,
        message: &Message,
        flush_list: &mut FlushList,
    ) -> Result<(), DeadLetterError> {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.dead_letter_delivery(effects.now_ms, key, tag, message, log, &mut effects)
    }

    /// Imports one message whose permissions have been checked. A refusal leaves the channel open.
    pub(crate) fn execute_import(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        target: ImportTarget,
        flush_list: &mut FlushList,
    ) -> Result<ImportedLine, Refusal> {
        self.state.should_yield = true;
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.execute_import(effects.now_ms, key, publish, target, log, &mut effects)
    }

    /// Deletes the ready messages among `sequences`, which must be ascending, and returns their
    /// number.
    pub(crate) fn delete_messages(
        &mut self,
        queue: QueueId,
        sequences: Vec<Sequence>,
        flush_list: &mut FlushList,
    ) -> usize {
        self.state.should_yield = true;
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.delete_messages(effects.now_ms, queue, sequences, log, &mut effects)
    }
}
