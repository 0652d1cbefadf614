//! Counts the queues and exchanges that use each policy of a virtual host.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use menzil_model::Name;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use super::queue_snapshot::QueueSnapshot;
use crate::policies::Usage;

/// The time limit for counting, over all virtual hosts of one request.
pub(super) const MATCHING_TIME_MAX: Duration = Duration::from_millis(500);

/// Returns the usage of each policy that is in use, or `None` if the deadline passes.
pub(super) fn count(
    shard: &ShardDriver,
    snapshot: &QueueSnapshot,
    is_operator: bool,
    deadline: Instant,
) -> Option<BTreeMap<Name, Usage>> {
    let mut usage = BTreeMap::<Name, Usage>::new();
    for (_, queue) in snapshot.queues() {
        if Instant::now() >= deadline {
            return None;
        }
        for name in snapshot
            .policies
            .policy_names_for_queue(&queue.definition, is_operator)
        {
            usage.entry(name.clone()).or_default().queues += 1;
        }
    }
    for exchange in views::exchanges(shard) {
        if Instant::now() >= deadline {
            return None;
        }
        for name in snapshot
            .policies
            .policy_names_for_exchange(&exchange.definition.name, is_operator)
        {
            usage.entry(name.clone()).or_default().exchanges += 1;
        }
    }
    Some(usage)
}
