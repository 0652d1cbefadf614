//! Finds the other nodes of a cluster that lack `alert_url`.

use std::time::Duration;

use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;
use menzil_node::feature_level;

use crate::finding::{Finding, Kind};

const SERVICE: &str = "has-alert-url";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn register_service(node: &Node) {
    if let Some(cluster) = &node.cluster {
        let has_url = !node.settings.alert_url.is_empty();
        cluster
            .peers
            .answer(SERVICE, move |_, (): ()| std::future::ready(has_url));
    }
}

/// Reports the nodes that lack `alert_url`, if this one has it. Blocks the thread while it asks them.
pub(super) fn missing_url_findings(node: &Node, cluster: &Cluster) -> Vec<Finding> {
    if node.settings.alert_url.is_empty() || !node.has_feature_level(feature_level::RELEASE_0_4) {
        return Vec::new();
    }
    let nodes = cluster.view().live_nodes.clone();
    let request = cluster.query_nodes::<bool>(&nodes, SERVICE, &(), ANSWER_TIMEOUT);
    let answers = cluster
        .runtime
        .block_on(node.until_stopped(request))
        .unwrap_or_default();
    let catalog = node.catalog.read();
    answers
        .into_iter()
        .filter(|(_, has_url)| !has_url)
        .filter_map(|(id, _)| Some(missing_url_finding(&catalog.member(id)?.peer.name)))
        .collect()
}

fn missing_url_finding(name: &str) -> Finding {
    let text = format!(
        "Node {name} has no `alert_url`, so its alerts, and those of the virtual hosts that it \
         leads, are not sent."
    );
    let fix = "Set `alert_url` on that node, and restart it.";
    Finding::new(Kind::AlertDelivery, name, text, fix.to_owned())
}
