//! Publishes alerts as messages.
//!
//! Invariant: only [`backend_loop`] waits for an authorization backend, so a slow one delays neither
//! `alert_url` nor the subscribers whose permissions the node knows.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_model::Name;
use menzil_node::auth::access::Identity;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use menzil_node::monitoring::system_events::publish_alert;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::Alerts;
use super::access::{Access, Visibility};
use super::alert::Alert;

const SERVICE: &str = "alerts-publish";
const TIMEOUT: Duration = Duration::from_secs(2);
const WAITING_MAX: usize = 20_000;
/// The longest time for which a backend's answers are reused, as in a connection's cache.
const BATCH_DURATION_MAX: Duration = Duration::from_mins(1);

/// The alerts that wait for the subscribers whose permissions come from a backend.
#[derive(Default)]
pub(super) struct BackendQueue {
    alerts: VecDeque<Alert>,
    dropped: u64,
}

/// Publishes an alert as a message to the subscribers who may see it. Blocks the thread.
pub(super) fn publish(alerts: &Alerts, node: &Node, alert: Alert) {
    let needs_backend = Cell::new(false);
    publish_to(node, &alert, &|identity| {
        if !identity.authority.is_local() {
            needs_backend.set(true);
            return Visibility::Hidden;
        }
        Access::new(node, identity)
            .visibility(node, &alert)
            .unwrap_or(Visibility::Hidden)
    });
    if needs_backend.get() {
        let mut queue = alerts.backend_queue.lock();
        if queue.alerts.len() < WAITING_MAX {
            queue.alerts.push_back(alert);
        } else {
            queue.dropped += 1;
        }
        alerts.backend_wakeup.notify_one();
    }
}

/// Publishes the alerts of the [`BackendQueue`].
pub(super) async fn backend_loop(alerts: &Arc<Alerts>, node: &Arc<Node>) {
    loop {
        if alerts.backend_queue.lock().alerts.is_empty() {
            alerts.backend_wakeup.notified().await;
        }
        let alerts = Arc::clone(alerts);
        let node = Arc::clone(node);
        let _ = spawn_blocking(move || publish_batch(&alerts, &node)).await;
    }
}

fn publish_batch(alerts: &Alerts, node: &Node) {
    // An `Access` holds its authority, so no other login can get that address.
    let logins = RefCell::new(BTreeMap::<(Name, usize), Access>::new());
    let dropped = Cell::new(0);
    let started_at = Instant::now();
    while started_at.elapsed() < BATCH_DURATION_MAX && !*node.stopping.borrow() {
        let Some(alert) = alerts.backend_queue.lock().alerts.pop_front() else {
            break;
        };
        publish_to(node, &alert, &|identity| {
            if identity.authority.is_local() || *node.stopping.borrow() {
                return Visibility::Hidden;
            }
            let mut logins = logins.borrow_mut();
            let access = logins
                .entry((
                    identity.name.clone(),
                    Arc::as_ptr(&identity.authority).addr(),
                ))
                .or_insert_with(|| Access::new(node, identity));
            // A failed check is repeated once.
            access
                .visibility(node, &alert)
                .or_else(|_| access.visibility(node, &alert))
                .unwrap_or_else(|_| {
                    dropped.set(dropped.get() + 1);
                    Visibility::Hidden
                })
        });
    }
    let count: u64 = dropped.get() + std::mem::take(&mut alerts.backend_queue.lock().dropped);
    if count > 0 {
        log::warn(
            "subscribers missed alerts, because their authorization backend failed or was too slow",
            &[("count", &count)],
        );
    }
}

/// Gives each subscriber the version of an alert that it may see.
fn publish_to(node: &Node, alert: &Alert, visibility: &dyn Fn(&Identity) -> Visibility) {
    let mut levels = vec![alert.kind.as_str(), &alert.object];
    levels.extend(alert.details.name.as_deref());
    let needs_redaction = Cell::new(false);
    let publish_version = |version: &Alert, wanted: Visibility| {
        let json = serde_json::to_string(version).unwrap_or_default();
        publish_alert(node, alert.vhost.as_deref(), &levels, &json, &|identity| {
            let found = visibility(identity);
            if found == Visibility::Redacted {
                needs_redaction.set(true);
            }
            found == wanted
        });
    };
    publish_version(alert, Visibility::Full);
    if needs_redaction.get() {
        publish_version(&alert.redacted(), Visibility::Redacted);
    }
}

/// Publishes alerts, and passes those that belong to no virtual host to the other nodes, which
/// have the subscribers of the virtual hosts that they lead.
pub(super) async fn publish_everywhere(
    alerts: &Arc<Alerts>,
    node: &Arc<Node>,
    changes: Vec<Alert>,
) {
    let shared: Vec<_> = changes
        .iter()
        .filter(|alert| alert.vhost.is_none())
        .cloned()
        .collect();
    publish_here(Arc::clone(alerts), Arc::clone(node), changes).await;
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
pub(super) fn register_service(alerts: &Arc<Alerts>, node: &Arc<Node>) {
    if let Some(cluster) = &node.cluster {
        let node = Arc::clone(node);
        let alerts = Arc::clone(alerts);
        cluster
            .peers
            .answer(SERVICE, move |_, changes: Vec<Alert>| {
                publish_here(Arc::clone(&alerts), Arc::clone(&node), changes)
            });
    }
}

async fn publish_here(alerts: Arc<Alerts>, node: Arc<Node>, changes: Vec<Alert>) {
    if changes.is_empty() || *node.stopping.borrow() {
        return;
    }
    let _ = spawn_blocking(move || {
        for alert in changes {
            publish(&alerts, &node, alert);
        }
    })
    .await;
}
