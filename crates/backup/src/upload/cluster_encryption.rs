//! Lets a new member learn that its cluster's data is backed up only with encryption. Neither its
//! own directory nor a new prefix shows that.

use std::sync::Arc;
use std::time::Duration;

use menzil_node::driver::Node;
use menzil_node::feature_level;

const SERVICE: &str = "backup-needs-key";
const TIMEOUT: Duration = Duration::from_secs(15);

/// Tells the members that ask whether this one refuses to upload plain text.
pub(super) fn serve(node: &Node, needs_key: bool) {
    if let Some(cluster) = &node.cluster {
        cluster
            .peers
            .answer(SERVICE, move |_, (): ()| std::future::ready(needs_key));
    }
}

/// Whether a running member refuses to upload plain text. This blocks the thread.
pub(super) fn is_key_needed(node: &Arc<Node>) -> bool {
    node.cluster
        .as_ref()
        .is_some_and(|cluster| cluster.block_on(ask_members(Arc::clone(node))) == Some(true))
}

async fn ask_members(node: Arc<Node>) -> bool {
    let Some(cluster) = &node.cluster else {
        return false;
    };
    // A starting node has yet to meet the others. One without a quorum asks those that it reaches.
    let is_current = || cluster.check_catalog_current(node.clock.uptime_ms());
    node.until_stopped(cluster.wait_for(TIMEOUT, is_current))
        .await;
    if !node.has_feature_level(feature_level::RELEASE_0_4) {
        return false;
    }
    let view = cluster.view();
    let answers = cluster
        .query_nodes::<bool>(&view.live_nodes, SERVICE, &(), TIMEOUT)
        .await;
    answers.into_values().any(|needs_key| needs_key)
}
