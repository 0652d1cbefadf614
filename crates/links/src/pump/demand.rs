//! Decides when a link consumes. A federated queue consumes from its upstream only while it has an idle
//! consumer of its own. Every other link always consumes.
//!
//! While the federated queue is blocked, its link leaves the messages to the upstream's consumers. From a
//! Menzil upstream it takes one at a time, which shows that the link has stalled (ADR 0022). It returns
//! what it holds after a while, because even one message can stop a queue.

use std::time::Duration;

use menzil_core::{Request, Shard};
use menzil_model::Name;
use menzil_node::driver::Node;
use tokio::time::Instant;

use super::Forwarder;
use crate::end::LinkError;

/// How long a blocked link holds messages. It is several times what the upstream needs to notice a stall.
const HOLD_TIME_MAX: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(super) struct QueueDemand {
    is_blocked: bool,
    /// Since when the link has held messages during the block.
    holding_since: Option<Instant>,
    /// Whether the link's last consumer was started with a prefetch count of 1 because of a block.
    is_prefetch_lowered: bool,
}

impl QueueDemand {
    /// Returns whether the queue has an idle consumer.
    fn update(&mut self, node: &Node, shard: &Shard, queue: &Name) -> bool {
        let id = shard.topology().queue(queue.as_bytes());
        self.is_blocked = node.alarms.has_capacity_alarm()
            || (shard.has_blocks() && id.and_then(|id| shard.find_queue_block(id)).is_some());
        shard.has_idle_consumer(queue.as_bytes())
    }
}

impl Forwarder {
    /// Starts or cancels the consumer.
    pub(super) async fn consume_if_wanted(&mut self) -> Result<(), LinkError> {
        let queue = self.cx.spec.consumer.federated_queue.as_ref();
        let node = &self.cx.connect_context.node;
        let has_demand = queue.is_none_or(|queue| {
            self.cx
                .shard
                .inspect(|shard| self.demand.update(node, shard, queue))
        });
        let is_blocked = self.demand.is_blocked;
        let is_wanted = has_demand && (!is_blocked || self.source.supports_message_ids());
        let has_right_prefetch = is_blocked == self.demand.is_prefetch_lowered;
        if self.is_consuming && !(is_wanted && has_right_prefetch) {
            self.is_consuming = false;
            self.cancel_consumer().await?;
        } else if !self.is_consuming && is_wanted && self.window.len() == 0 {
            // A new consumer gets a full prefetch count, so it starts only after the previous
            // consumer's messages are settled.
            self.is_consuming = true;
            if !has_right_prefetch {
                self.set_prefetch(is_blocked).await?;
            }
            self.start_consumer().await?;
        }
        Ok(())
    }

    async fn set_prefetch(&mut self, is_lowered: bool) -> Result<(), LinkError> {
        self.demand.is_prefetch_lowered = is_lowered;
        let usual_count = self.cx.spec.options.prefetch;
        let request = Request::Qos {
            prefetch_size: 0,
            prefetch_count: if is_lowered { 1 } else { usual_count },
            global: false,
        };
        self.source.send(request).await
    }

    /// Whether the link must reconnect in order to return its messages. Another broker would count that
    /// toward their delivery limit.
    pub(super) fn must_return_messages(&mut self) -> bool {
        if !self.demand.is_blocked || self.window.len() == 0 || self.window.in_flight() > 0 {
            self.demand.holding_since = None;
            return false;
        }
        let since = self.demand.holding_since.get_or_insert_with(Instant::now);
        since.elapsed() >= HOLD_TIME_MAX && self.source.supports_message_ids()
    }
}
