//! Shares the counts of queues and exchanges between the nodes of a cluster, for their limits.

use std::sync::Arc;
use std::time::Duration;

use crate::driver::Node;
use crate::feature_level;

const SERVICE: &str = "object-counts";
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The objects of a node that does not answer in this time are left out of the totals.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Answers the other nodes, and keeps their counts up to date until the server stops.
pub(super) async fn watch(node: Arc<Node>) {
    let limits = &node.shards.settings.rules.object_limits;
    let (Some(cluster), Some(limits)) = (&node.cluster, limits) else {
        return;
    };
    let local = Arc::clone(limits);
    cluster.peers.answer(SERVICE, move |_, (): ()| {
        std::future::ready((local.queues.local_count(), local.exchanges.local_count()))
    });
    while let Some(_timer_guard) = node.wait_for_next_run(REFRESH_INTERVAL).await {
        if !node.has_feature_level(feature_level::RELEASE_0_3) {
            continue;
        }
        let nodes = cluster.view().live_nodes.clone();
        let answers = cluster.query_nodes::<(u64, u64)>(&nodes, SERVICE, &(), ANSWER_TIMEOUT);
        let Some(answers) = node.until_stopped(answers).await else {
            return;
        };
        limits
            .queues
            .set_remote_count(answers.values().map(|(queues, _)| queues).sum());
        limits
            .exchanges
            .set_remote_count(answers.values().map(|(_, exchanges)| exchanges).sum());
    }
}
