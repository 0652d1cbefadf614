//! Acknowledgement timeouts for the messages that one channel took with `basic.get`, per queue.

use std::collections::BTreeMap;

use menzil_model::{DeliveryTag, QueueId};

use super::ack_timeout::AckTimeout;

/// See the module. Invariant: each listed queue has an unacknowledged message.
#[derive(Debug, Default)]
pub(crate) struct GetTimeouts {
    watches: BTreeMap<QueueId, AckTimeout>,
    /// Where it stands in the shard's timers.
    pub(crate) timer: Option<u64>,
}

impl GetTimeouts {
    /// A message was taken; `limit` is in milliseconds. Tags ascend.
    pub(crate) fn took(&mut self, queue: QueueId, limit: u64, tag: DeliveryTag, now: u64) {
        let watch = self.watches.entry(queue);
        let watch = watch.or_insert_with(|| AckTimeout::new(limit));
        watch.start(tag, now);
    }

    /// It is settled.
    pub(crate) fn settled(&mut self, queue: QueueId, tag: DeliveryTag) {
        if let Some(watch) = self.watches.get_mut(&queue) {
            watch.stop(tag);
            if watch.deadline().is_none() {
                self.watches.remove(&queue);
            }
        }
    }

    /// Forgets queues that are gone.
    pub(crate) fn retain(&mut self, is_there: impl Fn(&QueueId) -> bool) {
        self.watches.retain(|queue, _| is_there(queue));
    }

    /// When the first limit is reached if nothing is settled until then, and that limit.
    pub(crate) fn deadline(&self) -> Option<(u64, u64)> {
        let watches = self.watches.values();
        watches
            .filter_map(|watch| Some((watch.deadline()?, watch.limit())))
            .min()
    }
}
