//! Finds the *links*, such as shovels and federation upstreams, that are in this node's settings
//! but missing on other nodes. Such a link runs only while the leader of its virtual host has it in
//! its settings.

use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::GroupId;
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;
use menzil_node::feature_level;

const SERVICE: &str = "configured-links";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Identifies a link by its virtual host, component and name.
type Key = [String; 3];

/// A link of this node's settings that other replicas of its virtual host lack.
pub(crate) struct PartlyConfiguredLink {
    pub(crate) key: Key,
    /// The names of the running voters whose settings lack the link.
    pub(crate) voters_without_link: Vec<String>,
    /// The name of the leader, if its settings lack the link.
    pub(crate) leader_without_link: Option<String>,
}

/// Registers the service through which other nodes ask for this node's links.
pub(super) fn register_service(node: &Arc<Node>, cluster: &Cluster) {
    let local_keys = configured_link_keys(node);
    cluster.peers.answer(SERVICE, move |_, (): ()| {
        std::future::ready(local_keys.clone())
    });
}

/// Returns the configured links that other replicas lack. Blocks the thread while it asks them.
pub(crate) fn partly_configured_links(node: &Node, cluster: &Cluster) -> Vec<PartlyConfiguredLink> {
    let local_keys = configured_link_keys(node);
    if local_keys.is_empty() || !node.has_feature_level(feature_level::RELEASE_0_3) {
        return Vec::new();
    }
    let catalog = node.catalog.read();
    let view = cluster.view();
    let request = cluster.query_nodes::<Vec<Key>>(&view.live_nodes, SERVICE, &(), ANSWER_TIMEOUT);
    let answers = cluster
        .runtime
        .block_on(node.until_stopped(request))
        .unwrap_or_default();

    let partial = local_keys.into_iter().filter_map(|key| {
        let [vhost, ..] = &key;
        let group = catalog.groups.get([vhost])?;
        let name_if_lacking = |id: &u64| {
            if answers.get(id)?.contains(&key) {
                return None;
            }
            Some(catalog.member(*id)?.peer.name.clone())
        };
        // A claim is a node's announcement that it leads the group.
        let claim = view.claims.get(&GroupId(group.id));
        let lacking: Vec<_> = group.voters.iter().filter_map(name_if_lacking).collect();
        let lacking_leader = claim.and_then(|claim| name_if_lacking(&claim.leader));
        (!lacking.is_empty()).then_some(PartlyConfiguredLink {
            key,
            voters_without_link: lacking,
            leader_without_link: lacking_leader,
        })
    });
    partial.collect()
}

fn configured_link_keys(node: &Node) -> Vec<Key> {
    let links = menzil_links::static_links(&node.settings).unwrap_or_default();
    links.iter().map(menzil_links::StaticLink::key).collect()
}
