//! `/api/health/checks`: each check returns 200 or 503. As in RabbitMQ, the checks used by probes
//! need no authentication.
//!
//! The catalog is the store of users, permissions, virtual hosts and parameters.

pub(crate) mod backup;
pub(crate) mod cluster;

use menzil_base::config::Protocol;
use menzil_base::{host, log};

use crate::cluster_status::{Report, Reports, check_availability, check_vhosts_served};
use crate::http::prelude::*;
#[cfg(test)]
use crate::http::schemas::HealthCheck;

/// Fails if an alarm is active on any reachable node.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/alarms", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_alarms(State(admin): State<Admin>) -> Reply {
    let peer_reports = admin.peer_reports.current(&admin.node).await;
    fail_if_alarms(
        &admin.node,
        &peer_reports,
        "There are alarms in effect in the cluster",
    )
}

/// Fails if an alarm is active on this node.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/local-alarms", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_local_alarms(State(node): State<Arc<Node>>) -> Reply {
    fail_if_alarms(
        &node,
        &Reports::new(),
        "There are alarms in effect on the node",
    )
}

/// Fails with `reason` if this node or one of the nodes in `peer_reports` has an active alarm.
fn fail_if_alarms(node: &Node, peer_reports: &Reports, reason: &str) -> Reply {
    let local = Arc::new(Report::from_node(node));
    let mut alarms = Vec::new();
    for report in std::iter::once(&local).chain(peer_reports.values()) {
        let resources = report.alarms.iter();
        alarms.extend(resources.map(|resource| json!({"node": report.name, "resource": resource})));
    }
    if alarms.is_empty() {
        return passed();
    }
    failed(&json!({"status": "failed", "reason": reason, "alarms": alarms}))
}

/// Fails if no listener uses the port.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/port-listener/{port}", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_port(State(node): State<Arc<Node>>, Path(port): Path<String>) -> Reply {
    let port: u16 = port
        .parse()
        .map_err(|_| ApiError::bad_request("Invalid port"))?;
    let ports: Vec<_> = node
        .endpoints
        .lock()
        .iter()
        .map(|listener| listener.address.port())
        .collect();
    if ports.contains(&port) {
        return ok(&json!({"status": "ok", "port": port}));
    }
    failed(&json!({"status": "failed", "reason": NO_LISTENER, "missing": port, "ports": ports}))
}

/// Fails if any protocol in the comma-separated list has no listener.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/protocol-listener/{protocols}", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_protocols(
    State(node): State<Arc<Node>>,
    Path(requested): Path<String>,
) -> Reply {
    let mut available: Vec<_> = node
        .endpoints
        .lock()
        .iter()
        .map(|listener| listener.protocol.api_name(listener.is_tls))
        .collect();
    available.sort_unstable();
    available.dedup();
    let requested = requested.to_lowercase();
    let missing: Vec<_> = requested
        .split(',')
        .map(|name| Protocol::resolve_alias(name).unwrap_or(name))
        .filter(|name| !available.contains(name))
        .collect();
    if missing.is_empty() {
        return ok(&json!({"status": "ok", "protocols": available}));
    }
    failed(&json!({
        "status": "failed", "reason": NO_LISTENER, "missing": missing, "protocols": available,
    }))
}

/// Fails if a certificate expires within the given number of `days`, `weeks`, `months` or `years`.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/certificate-expiration/{within}/{unit}", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_certificates(
    State(node): State<Arc<Node>>,
    Path((within, unit)): Path<(String, String)>,
) -> Reply {
    let within: u32 = within
        .parse()
        .map_err(|_| ApiError::bad_request("Invalid expiration value."))?;
    let days_per_unit = match unit.to_lowercase().as_str() {
        "days" => 1,
        "weeks" => 7,
        "months" => 30,
        "years" => 365,
        _ => return Err(ApiError::bad_request(UNKNOWN_UNIT)),
    };
    let now_seconds = menzil_base::clock::system_ms() / 1000;
    let deadline_seconds = now_seconds + u64::from(within) * days_per_unit * SECONDS_PER_DAY;
    let expiring = node
        .tls
        .certificates()
        .into_iter()
        .filter(|certificate| certificate.not_after <= deadline_seconds);
    let expired: Vec<_> = expiring
        .map(|certificate| {
            let expires_on = log::format_timestamp(certificate.not_after.saturating_mul(1000));
            json!({
                "node": host::node_name(),
                "subject": certificate.subject,
                "certfile_expires_on": [expires_on],
            })
        })
        .collect();
    if expired.is_empty() {
        return passed();
    }
    failed(&json!({"status": "failed", "reason": "Certificates expiring", "expired": expired}))
}

/// Fails while the cluster has fewer members than `cluster_size_hint`, or than `cluster_peers`
/// lists. Needs no authentication.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/reached-target-cluster-size", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_cluster_size(State(node): State<Arc<Node>>) -> Reply {
    let settings = &node.settings;
    let target = settings.cluster_size_hint.max(settings.cluster_peers.len());
    let members = node
        .cluster
        .as_ref()
        .map_or(1, |cluster| cluster.peers.members().len());
    if members >= target {
        return passed();
    }
    let reason =
        format!("target cluster size not reached: {members} of {target} nodes have joined");
    failed(&json!({"status": "failed", "reason": reason, "online": members, "target": target}))
}

/// Implements RabbitMQ's oldest health check, which passes whenever the node answers.
pub(crate) async fn check_answers() -> Reply {
    passed()
}

/// Fails if the node is drained or shutting down. Needs no authentication.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/is-in-service", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_service(State(node): State<Arc<Node>>) -> Reply {
    service_failure(&node).unwrap_or_else(passed)
}

/// Fails if the node has reached its connection limit. Needs no authentication.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/below-node-connection-limit", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_connections(State(node): State<Arc<Node>>) -> Reply {
    connection_limit_failure(&node).unwrap_or_else(passed)
}

/// Fails if the node is out of service, is at its connection limit, has no quorum, or lacks the
/// current catalog. In a cluster it also fails if the node serves no virtual host, or fewer than
/// another node. Needs no authentication.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/ready-to-serve-clients", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_readiness(State(admin): State<Admin>) -> Reply {
    let node = &admin.node;
    let failure = service_failure(node)
        .or_else(|| cluster_failure(node))
        .or_else(|| connection_limit_failure(node));
    if let Some(failure) = failure {
        return failure;
    }
    let Some(cluster) = &node.cluster else {
        return passed();
    };
    match check_vhosts_served(node, cluster, &admin.peer_reports.recent(node).await) {
        Ok(()) => passed(),
        Err(reason) => failed(&json!({"status": "failed", "reason": reason})),
    }
}

/// Returns a failure response if the node is drained or shutting down, and otherwise `None`.
fn service_failure(node: &Node) -> Option<Reply> {
    let is_out_of_service = node.maintenance.is_draining() || *node.stopping.borrow();
    is_out_of_service.then(|| {
        failed(&json!({"status": "failed", "reason": "the node is drained or shutting down"}))
    })
}

/// Returns a failure response if the node has no quorum or lacks the current catalog.
fn cluster_failure(node: &Node) -> Option<Reply> {
    let reason = check_availability(node, node.cluster.as_ref()?)
        .err()?
        .to_string();
    Some(failed(&json!({"status": "failed", "reason": reason})))
}

/// Returns a failure response if the node can accept no more connections.
fn connection_limit_failure(node: &Node) -> Option<Reply> {
    let count = node.connection_count();
    if count < node.settings.connections_max {
        return None;
    }
    let reason = "node connection limit is reached";
    Some(failed(
        &json!({"status": "failed", "reason": reason, "connections": count}),
    ))
}

fn passed() -> Reply {
    ok(&json!({"status": "ok"}))
}

fn failed(body: &Value) -> Reply {
    let mut response = ok(body)?;
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    Ok(response)
}

const SECONDS_PER_DAY: u64 = 86_400;
const NO_LISTENER: &str = "No active listener";
const UNKNOWN_UNIT: &str = "Time unit not recognised. Supported units: days, weeks, months, years.";
