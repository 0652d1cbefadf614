//! `/api/overview` and `/api/nodes`. Erlang runtime statistics are omitted, except the versions and
//! the process limit, which typed clients require; these are empty and 0.

use menzil_base::config::Protocol;
use menzil_base::host::{self, RABBITMQ_VERSION};
use menzil_core::Shard;
use menzil_model::fact::ExchangeKind;
use menzil_node::users::Tag;
use rustix::process::{Resource, getrlimit};

use super::change::Change;
use super::connections;
use super::prelude::*;
use super::rates::Rates;
use super::read_request::{ReadRequest, extend, found};
use crate::history::{Group, Reading};

pub(super) fn routes() -> Routes {
    Routes::default()
        .routes(routes!(overview))
        .routes(routes!(version))
        .routes(routes!(list))
        .routes(routes!(show))
        .routes(routes!(memory))
        .routes(routes!(aliveness))
        .routes(routes!(rebalance))
        .routes(routes!(reset))
        .routes(routes!(reset_node))
}

/// Returns versions, listeners, and totals for the virtual hosts visible to the user.
#[utoipa::path(get, path = "/api/overview", tag = "node",
    params(("vhost" = Option<String>, Query, description = "Limits the totals to this virtual host")),
    responses((status = 200, body = schemas::Overview)))]
async fn overview(mut request: ReadRequest) -> Reply {
    if let Some(vhost) = request.query.text("vhost") {
        request.shards = vec![request.caller.seen_shard(&request.node, vhost)?];
    }
    request
        .answer(|request, rates| request.query.one(overview_of(request, rates)))
        .await
}

fn overview_of(request: &ReadRequest, rates: &Rates<'_>) -> Value {
    let (node, mut readings) = (&request.node, Vec::new());
    let (mut queues, mut exchanges, mut channels, mut consumers) = (0, 0, 0, 0);
    for shard in &request.shards {
        let (lengths, objects) = (
            request.lengths(shard),
            shard.look(Shard::summary_of_objects),
        );
        readings.push(Reading::of_virtual_host(shard, lengths));
        queues += lengths.queues;
        exchanges += objects.exchanges;
        channels += objects.channels;
        consumers += objects.consumers;
    }
    let mut churn = rates.sum(&readings, Group::Churn);
    churn.extend(rates.sum(&[Reading::of_node(node)], Group::Churn));
    let mut object = json!({
        "cluster_name": node.catalog.read().cluster_name(),
        "management_version": RABBITMQ_VERSION,
        "erlang_version": "",
        "erlang_full_version": "",
        "default_queue_type": "classic",
        "is_op_policy_updating_enabled": true,
        "disable_stats": false,
        "statistics_db_event_queue": 0,
        "message_stats": rates.sum(&readings, Group::Messages),
        "queue_totals": rates.sum(&readings, Group::Length),
        "churn_rates": churn,
        "object_totals": {
            "connections": connections::seen(request).count(),
            "channels": channels,
            "consumers": consumers,
            "exchanges": exchanges,
            "queues": queues,
        },
    });
    extend(&mut object, product(node));
    if request.caller.has(Tag::Monitoring) {
        extend(&mut object, listeners(node));
    }
    object
}

fn product(node: &Node) -> Value {
    let kinds = ExchangeKind::ALL.map(|kind| json!({ "name": kind.name(), "enabled": true }));
    json!({
        "product_name": node.settings.product,
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_version": RABBITMQ_VERSION,
        "rates_mode": if node.settings.history_bytes_max.0 > 0 { "basic" } else { "none" },
        "exchange_types": kinds,
    })
}

fn listeners(node: &Node) -> Value {
    let (name, mut listeners, mut contexts) = (host::node_name(), Vec::new(), Vec::new());
    for endpoint in node.listening.lock().iter() {
        let (ip, port) = (endpoint.address.ip(), endpoint.address.port());
        let (protocol, tls) = (endpoint.protocol.api_name(endpoint.is_tls), endpoint.is_tls);
        listeners.push(json!({ "node": name, "protocol": protocol, "ip_address": ip, "port": port, "tls": tls }));
        if endpoint.protocol == Protocol::Http {
            let port = port.to_string();
            contexts.push(
                json!({ "node": name, "description": "HTTP API", "path": "/", "port": port }),
            );
        }
    }
    json!({ "node": name, "listeners": listeners, "contexts": contexts })
}

/// Returns the RabbitMQ version whose API is implemented.
#[utoipa::path(get, path = "/api/version", tag = "node",
    responses((status = 200, body = String, content_type = "application/json")))]
async fn version(_: Caller) -> Reply {
    ok(&RABBITMQ_VERSION)
}

/// Lists nodes. There is always one.
#[utoipa::path(get, path = "/api/nodes", tag = "node",
    responses((status = 200, body = Listing<schemas::Node>)))]
async fn list(_: Monitor, request: ReadRequest) -> Reply {
    request
        .answer(|request, rates| request.query.list(vec![node_of(&request.node, rates)]))
        .await
}

/// Returns a node's memory, disk and file descriptor usage, and its alarms.
#[utoipa::path(get, path = "/api/nodes/{node}", tag = "node",
    responses((status = 200, body = schemas::Node)))]
async fn show(_: Monitor, request: ReadRequest, Path(name): Path<String>) -> Reply {
    check_node(&request.caller, &name)?;
    request
        .answer(|request, rates| request.query.one(node_of(&request.node, rates)))
        .await
}

fn node_of(node: &Node, rates: &Rates<'_>) -> Value {
    let limits = node.alarms.reading();
    let certificates = node.tls.certificates().into_iter().map(|one| {
        let expires_at = one.not_after.saturating_mul(1000);
        json!({ "subject": one.subject, "issuer": one.issuer, "expires_at": expires_at })
    });
    let mut object = json!({
        "name": host::node_name(),
        "type": "disc",
        "running": true,
        "being_drained": node.maintenance.is_draining(),
        "os_pid": std::process::id().to_string(),
        "uptime": node.clock.uptime_ms(),
        "processors": std::thread::available_parallelism().ok(),
        "db_dir": node.settings.data_dir.to_string_lossy(),
        "fd_used": std::fs::read_dir("/proc/self/fd").map(Iterator::count).ok(),
        "fd_total": getrlimit(Resource::Nofile).current,
        "sockets_total": node.settings.connections_max,
        "mem_limit": limits.memory_limit,
        "mem_alarm": node.alarms.is_raised(menzil_node::alarms::Alarm::Memory),
        "disk_free_limit": limits.disk_free_limit,
        "disk_free_alarm": node.alarms.is_disk_raised(),
        "run_queue": tokio::runtime::Handle::current().metrics().global_queue_depth(),
        "proc_total": 0,
        "partitions": [],
        "cluster_links": [],
        "enabled_plugins": [],
        "log_level": menzil_base::log::level(),
        "certificates": certificates.collect::<Vec<_>>(),
    });
    extend(&mut object, product(node));
    rates.add(&mut object, Reading::of_node(node));
    object
}

/// Returns memory use in bytes: total, cached messages (`binary`) and queue indexes (`msg_index`).
#[utoipa::path(get, path = "/api/nodes/{node}/memory", tag = "node",
    responses((status = 200, body = schemas::NodeMemory)))]
async fn memory(_: Monitor, request: ReadRequest, Path(name): Path<String>) -> Reply {
    check_node(&request.caller, &name)?;
    let all: Vec<_> = request
        .shards
        .iter()
        .map(|one| one.look(Shard::summary_of_objects))
        .collect();
    ok(&json!({ "memory": {
        "binary": all.iter().map(|one| one.content_bytes).sum::<u64>(),
        "msg_index": all.iter().map(|one| one.index_bytes).sum::<u64>(),
        "strategy": "rss",
        "total": { "rss": request.node.alarms.reading().memory_used },
    }}))
}

/// Checks that a channel can be opened in the virtual host and that the journal is committing.
#[utoipa::path(get, path = "/api/aliveness-test/{vhost}", tag = "node",
    responses((status = 200, body = schemas::HealthCheck)))]
async fn aliveness(change: Change) -> Reply {
    change.carry_out(|_| async { Ok(()) }).await?;
    ok(&json!({ "status": "ok" }))
}

/// Has no effect on a single node.
#[utoipa::path(post, path = "/api/rebalance/queues", tag = "node")]
async fn rebalance(_: Administrator) -> Reply {
    no_content()
}

/// Clears the history of rates and queue lengths. Counters are not reset.
#[utoipa::path(delete, path = "/api/reset", tag = "node")]
async fn reset(_: Administrator, request: ReadRequest) -> Reply {
    request
        .answer(|request, _| {
            request.history.forget();
            no_content()
        })
        .await
}

/// Same as `/api/reset`.
#[utoipa::path(delete, path = "/api/reset/{node}", tag = "node")]
async fn reset_node(
    administrator: Administrator,
    request: ReadRequest,
    Path(name): Path<String>,
) -> Reply {
    check_node(&request.caller, &name)?;
    reset(administrator, request).await
}

/// That the caller may look at nodes, and that this is the one.
pub(super) fn check_node(caller: &Caller, name: &str) -> Result<(), ApiError> {
    caller.monitor()?;
    found((name == host::node_name()).then_some(()))
}
