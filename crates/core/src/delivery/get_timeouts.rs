//! Acknowledgement timeouts for the messages that one channel took with `basic.get`, per queue.

use std::collections::BTreeMap;

use menzil_model::{DeliveryTag, QueueId};

use super::ack_timeout::AckTimeout;

/// A channel's `basic.get` timeouts. Invariant: each listed queue has an unacknowledged message.
#[derive(Debug, Default)]
pub(crate) struct GetTimeouts {
    watches: BTreeMap<QueueId, AckTimeout>,
    /// The deadline registered in the shard's timers.
    pub(crate) timer: Option<u64>,
}

impl GetTimeouts {
    /// Records a delivery; `limit` is in milliseconds. Tags must ascend.
    pub(crate) fn took(&mut self, queue: QueueId, limit: u64, tag: DeliveryTag, now: u64) {
        let timeout = self.watches.entry(queue);
        let timeout = timeout.or_insert_with(|| AckTimeout::new(limit));
        timeout.start(tag, now);
    }

    /// Records that a delivery was settled.
    pub(crate) fn settled(&mut self, queue: QueueId, tag: DeliveryTag) {
        if let Some(timeout) = self.watches.get_mut(&queue) {
            timeout.stop(tag);
            if timeout.deadline().is_none() {
                self.watches.remove(&queue);
            }
        }
    }

    /// Removes the timeouts of deleted queues.
    pub(crate) fn retain(&mut self, is_there: impl Fn(&QueueId) -> bool) {
        self.watches.retain(|queue, _| is_there(queue));
    }

    /// Returns the earliest deadline and the length of its timeout.
    pub(crate) fn deadline(&self) -> Option<(u64, u64)> {
        let watches = self.watches.values();
        watches
            .filter_map(|timeout| Some((timeout.deadline()?, timeout.limit())))
            .min()
    }
}
