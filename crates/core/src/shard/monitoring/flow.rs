//! A compact view of queues for drawing the topology, cheap enough to build for every queue.

use menzil_model::{Name, QueueId};

use super::Shard;
use crate::topology::VIEW_PAGE_SLOTS;

/// A queue's load, and where its dead letters go.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QueueFlow {
    /// The queue's identifier.
    pub id: QueueId,
    /// The queue's name.
    pub name: Name,
    /// Ready and unacknowledged messages.
    pub messages: u64,
    /// The number of consumers.
    pub consumers: u64,
    /// Whether a message entered or was delivered since the process started.
    pub has_traffic: bool,
    /// The dead-letter exchange and routing key, from its arguments or a policy.
    pub dead_letters: Option<(Name, Option<Name>)>,
}

impl Shard {
    /// Returns one page of queues with their load and dead-letter target. Paged like
    /// [`Shard::view_queues`].
    pub fn view_queue_flows(&self, from: usize) -> Option<Vec<QueueFlow>> {
        let queues = self.queues.by_id.values_in_slots(from, VIEW_PAGE_SLOTS)?;
        let flows = queues
            .filter(|queue| queue.role.is_visible_to_clients())
            .map(|queue| QueueFlow {
                id: queue.definition.id,
                name: queue.definition.name.clone(),
                messages: queue.index.len(),
                consumers: queue.consumers.count() as u64,
                has_traffic: queue.counters.entered > 0 || queue.counters.delivered > 0,
                dead_letters: queue
                    .settings
                    .dead_letters
                    .as_ref()
                    .map(|route| (route.exchange.clone(), route.routing_key.clone())),
            });
        Some(flows.collect())
    }
}
