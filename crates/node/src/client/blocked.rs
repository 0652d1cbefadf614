//! Keeps an in-process client from adding to a blocked backlog (ADR 0022).

use std::time::{Duration, Instant};

use menzil_core::{BlockReason, Publish, Request};
use menzil_model::{Name, QueueId};

use super::{Client, ClientError, RETRY_AFTER};
use crate::resources::monitor::watermarks::disk_headroom;

/// How long a move waits for the journal to free the records of the messages that it has moved.
const RECLAMATION_TIME_MAX: Duration = Duration::from_secs(5);
const MOVE_LACKS_SPACE: &str = "low on disk: moving more messages would raise the alarm; add disk space, or consume the destination";

/// Where a client's messages come from.
#[derive(Clone, PartialEq, Eq)]
pub enum MessageOrigin {
    /// The messages are new to the virtual host.
    New,
    /// The messages leave another queue of the virtual host, so its quota does not stop them.
    SameVirtualHost,
    /// As `SameVirtualHost`, from the named queue. The backlog for which that queue is blocked does
    /// not stop them either, so that dead letters can return to the queue that they came from.
    /// Messages that come from a stream or reach several queues add to what is stored, so they stop
    /// if they would add to a backlog.
    Queue(Name),
}

impl Client {
    /// Returns how many of the messages come before the first that is blocked. Fails if the very
    /// first is blocked; a user who may not publish it gets that refusal instead.
    pub async fn count_unblocked(
        &mut self,
        messages: &[&Publish],
        origin: &MessageOrigin,
    ) -> Result<usize, ClientError> {
        match (self.first_blocked(messages, origin), messages.first()) {
            (Some((0, reason)), Some(&first)) => {
                self.check_permission(Request::Publish(first.clone()))
                    .await?;
                Err(ClientError::Blocked(reason))
            }
            (Some((count, _)), _) => Ok(count),
            (None, _) => Ok(messages.len()),
        }
    }

    /// Fails if a new message would reach a blocked backlog.
    pub(super) async fn check_unblocked(&mut self, publish: &Publish) -> Result<(), ClientError> {
        self.count_unblocked(&[publish], &MessageOrigin::New)
            .await
            .map(drop)
    }

    /// Whether the queue itself is blocked. An operator may move its messages anywhere, even to a
    /// queue that is blocked because it feeds this one with dead letters.
    pub(super) fn is_blocked_backlog(&self, queue: QueueId) -> bool {
        self.shard.has_blocks()
            && self
                .shard
                .inspect(|shard| shard.find_queue_block(queue))
                .is_some_and(|block| !block.is_quota)
    }

    /// Fails if a move would soon raise the disk alarm. It needs new space if other queues keep the same
    /// messages, or messages that are stored beside them.
    pub(super) async fn wait_for_space(
        &self,
        source: QueueId,
        destination: QueueId,
    ) -> Result<(), BlockReason> {
        let deadline = Instant::now() + RECLAMATION_TIME_MAX;
        while self.lacks_space_for_move([source, destination]) {
            if Instant::now() >= deadline || !self.node.sleep(RETRY_AFTER).await {
                return Err(MOVE_LACKS_SPACE.into());
            }
        }
        Ok(())
    }

    /// A short source fits in any case, and a destination that stays short frees the space.
    fn lacks_space_for_move(&self, queues: [QueueId; 2]) -> bool {
        let Some(headroom) = disk_headroom(&self.node, &self.shard) else {
            return false;
        };
        let is_large = |id| {
            self.shard
                .inspect(|shard| shard.view_queue_by_id(id))
                .is_some_and(|queue| {
                    queue.ready_bytes + queue.unsettled_bytes > headroom.reserved_bytes / 8
                })
        };
        headroom.bytes < headroom.reserved_bytes
            && !self.node.alarms.has_disk_alarm()
            && queues.into_iter().all(is_large)
    }

    fn first_blocked(
        &self,
        messages: &[&Publish],
        origin: &MessageOrigin,
    ) -> Option<(usize, BlockReason)> {
        if !self.shard.has_blocks() {
            return None;
        }
        let mut batch = self.shard.batch(&self.node);
        let source = match origin {
            MessageOrigin::Queue(name) => batch.shard().topology().queue(name.as_bytes()),
            MessageOrigin::New | MessageOrigin::SameVirtualHost => None,
        };
        let source_reason = source
            .and_then(|queue| batch.shard().find_queue_block(queue))
            .map(|block| block.full_reason);
        let is_from_stream = matches!(origin, MessageOrigin::Queue(name)
            if batch.shard().stream_id(name.as_bytes()).is_some());
        messages.iter().enumerate().find_map(|(index, message)| {
            let publish = message.borrowed();
            let block = batch.find_publish_block(self.key.connection, (&publish).into())?;
            let adds_copies = is_from_stream || (source.is_some() && block.has_several_targets);
            // Reading a stream frees nothing, so it stops before the links that can end the block.
            let is_stopped = block.stops_copies || (is_from_stream && !block.has_exemptions());
            let would_be_dropped = block.protects_session && !block.has_exemptions();
            let is_exempt = if would_be_dropped || (adds_copies && is_stopped) {
                false
            } else if block.is_quota {
                *origin != MessageOrigin::New
                    || batch.try_use_link_credit(self.key.connection, &block, publish.total_bytes())
            } else {
                // A reason names the backlog that causes the block.
                source_reason.as_ref() == Some(&block.full_reason)
                    || source.is_some_and(|queue| block.is_caused_by(queue))
            };
            (!is_exempt).then_some((index, block.reason))
        })
    }
}
