//! Counts the connections and channels that users with limits have on the other nodes of a cluster.
//!
//! Invariant: a connection is counted on its own node before the others are asked, so two logins at
//! once cannot both take a user's last connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::GroupId;
use menzil_model::Name;

use crate::connections::counts::Usage;
use crate::driver::Node;
use crate::feature_level;

const SERVICE: &str = "user-usage";
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// A node that takes longer to answer is not counted.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Answers the other nodes, and keeps their counts up to date until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let answering_node = Arc::clone(&node);
    let answer = move |_, users: Vec<Vec<u8>>| {
        let counts = answering_node.connection_counts.lock();
        let usages = users
            .iter()
            .map(|user| counts.local_usage(&Name::truncated_from(user)));
        std::future::ready(usages.collect::<Vec<_>>())
    };
    cluster.peers.answer(SERVICE, answer);
    while let Some(_round) = node.wait_for_next_run(REFRESH_EVERY).await {
        let usages = query_remote_usage(&node, &connected_users_with_limits(&node)).await;
        let counts = &mut *node.connection_counts.lock();
        counts.remote_usage.extend(usages);
        counts
            .remote_usage
            .retain(|user, _| counts.users.get(user) > 0);
    }
}

/// Asks the other nodes now, and returns the user's numbers of connections and channels on those
/// nodes.
pub(super) async fn refresh(node: &Node, user: &Name) -> Usage {
    let usages = query_remote_usage(node, std::slice::from_ref(user)).await;
    let mut counts = node.connection_counts.lock();
    counts.remote_usage.extend(usages);
    counts.remote_usage(user)
}

fn connected_users_with_limits(node: &Node) -> Vec<Name> {
    let catalog = node.catalog.read();
    let counts = node.connection_counts.lock();
    let users = catalog.user_limits.iter().map(|([user], _)| user);
    users
        .filter(|user| counts.users.get(user) > 0)
        .cloned()
        .collect()
}

/// Returns the usage of these users, summed over the other nodes. Only the leaders of virtual hosts
/// have connections that count.
async fn query_remote_usage(node: &Node, users: &[Name]) -> HashMap<Name, Usage> {
    if users.is_empty() || !node.has_feature_level(feature_level::RELEASE_0_3) {
        return HashMap::new();
    }
    let Some(cluster) = &node.cluster else {
        return HashMap::new();
    };

    let view = cluster.view();
    // A claim is a node's announcement that it leads a Raft group.
    let mut leaders: Vec<_> = view
        .claims
        .values()
        .filter(|claim| claim.group != GroupId::CATALOG)
        .map(|claim| claim.leader)
        .collect();
    leaders.sort_unstable();
    leaders.dedup();
    let names: Vec<&[u8]> = users.iter().map(Name::as_bytes).collect();
    let answers = cluster.query_nodes::<Vec<Usage>>(&leaders, SERVICE, &names, ANSWER_TIMEOUT);
    let mut sums = vec![Usage::default(); users.len()];
    for answer in answers.await.into_values() {
        for (sum, usage) in sums.iter_mut().zip(answer) {
            sum.connections += usage.connections;
            sum.channels += usage.channels;
        }
    }
    users.iter().cloned().zip(sums).collect()
}
