//! Acknowledgement timeouts for the messages that one channel took with `basic.get`, per queue.

use std::collections::BTreeMap;

use menzil_model::{DeliveryTag, QueueId};

use super::ack_timeout::AckTimeout;

/// A channel's `basic.get` timeouts. Invariant: each listed queue has an unacknowledged message.
#[derive(Debug, Default)]
pub(crate) struct BasicGetAckTimeouts {
    pub(crate) timeouts: BTreeMap<QueueId, AckTimeout>,
    /// The deadline registered in the shard's timers.
    pub(crate) timer: Option<u64>,
}

impl BasicGetAckTimeouts {
    /// Records a delivery. Tags must ascend.
    pub(crate) fn record_delivery(
        &mut self,
        queue: QueueId,
        timeout_ms: u64,
        tag: DeliveryTag,
        now: u64,
    ) {
        self.timeouts
            .entry(queue)
            .or_insert_with(|| AckTimeout::new(timeout_ms))
            .record_deliveries(tag, 1, now);
    }

    pub(crate) fn record_settlement(&mut self, queue: QueueId, tag: DeliveryTag) {
        if let Some(timeout) = self.timeouts.get_mut(&queue) {
            timeout.record_settlement(tag);
            if timeout.deadline().is_none() {
                self.timeouts.remove(&queue);
            }
        }
    }

    /// Removes the timeouts of deleted queues.
    pub(crate) fn retain_queues(&mut self, exists: impl Fn(&QueueId) -> bool) {
        self.timeouts.retain(|queue, _| exists(queue));
    }

    /// Returns the earliest deadline and the length of its timeout.
    pub(crate) fn deadline(&self) -> Option<(u64, u64)> {
        self.timeouts
            .values()
            .filter_map(|timeout| Some((timeout.deadline()?, timeout.timeout_ms())))
            .min()
    }
}
