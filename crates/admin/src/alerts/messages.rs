//! Publishes alerts as messages.

use std::sync::Arc;
use std::time::Duration;

use menzil_node::auth::access::Owner;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use menzil_node::monitoring::system_events::publish_alert;
use tokio::task::spawn_blocking;

use super::access::check_read;
use super::alert::Alert;

const SERVICE: &str = "alerts-publish";
const TIMEOUT: Duration = Duration::from_secs(2);

/// Publishes an alert as a message to the subscribers who may see it. Blocks the thread.
pub(super) fn publish(node: &Node, alert: &Alert) {
    let mut levels = vec![alert.kind.as_str(), &alert.object];
    levels.extend(alert.details.name.as_deref());
    let json = serde_json::to_string(alert).unwrap_or_default();
    publish_alert(node, alert.vhost.as_deref(), &levels, &json, &|identity| {
        check_read(node, &Owner::from_identity(&node.users, identity), alert).is_ok()
    });
}

/// Publishes alerts, and passes those that belong to no virtual host to the other nodes, which
/// have the subscribers of the virtual hosts that they lead.
pub(super) async fn publish_everywhere(node: &Arc<Node>, alerts: Vec<Alert>) {
    let shared: Vec<_> = alerts
        .iter()
        .filter(|alert| alert.vhost.is_none())
        .cloned()
        .collect();
    publish_here(Arc::clone(node), alerts).await;
    if let Some(cluster) = &node.cluster
        && !shared.is_empty()
        && node.has_feature_level(feature_level::RELEASE_0_4)
    {
        let nodes = cluster.view().live_nodes.clone();
        node.until_stopped(cluster.query_nodes::<()>(&nodes, SERVICE, &shared, TIMEOUT))
            .await;
    }
}

/// Registers the service that publishes the alerts of other nodes.
pub(super) fn register_service(node: &Arc<Node>) {
    if let Some(cluster) = &node.cluster {
        let node = Arc::clone(node);
        cluster.peers.answer(SERVICE, move |_, alerts: Vec<Alert>| {
            publish_here(Arc::clone(&node), alerts)
        });
    }
}

async fn publish_here(node: Arc<Node>, alerts: Vec<Alert>) {
    if alerts.is_empty() || *node.stopping.borrow() {
        return;
    }
    let _ = spawn_blocking(move || {
        for alert in &alerts {
            publish(&node, alert);
        }
    })
    .await;
}
