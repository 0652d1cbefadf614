//! `/api/nodes`: the statistics of each node, which are its resource usage, limits and alarms.
//!
//! In a cluster, each node supplies its own statistics. RabbitMQ's Erlang statistics are omitted,
//! except the process limit, which typed clients require and which is always 0.

use menzil_base::host;
use menzil_cluster::NodeId;
use menzil_core::Shard;
use menzil_node::cluster::state::Cluster;
use rustix::process::{Resource, getrlimit};

use crate::backup_status::BackupStatus;
use crate::cluster_status::query_nodes;
use crate::history::ObjectMetrics;
use crate::http::diagnostics::overview::product_fields;
use crate::http::prelude::*;
use crate::http::request::read_request::{ReadRequest, extend_object, or_not_found};
use crate::http::response::rates::Rates;

const STATISTICS_SERVICE: &str = "status-node";
const MEMORY_SERVICE: &str = "status-memory";
/// The options of a request that affect a node's statistics.
const FORWARDED_OPTIONS: [&str; 3] = ["node_stats_age", "node_stats_incr", "disable_stats"];

/// Registers the services with which other nodes request this node's statistics and memory use.
pub(crate) fn register_services(admin: &Admin, cluster: &Cluster) {
    register_query_handler(admin, cluster, STATISTICS_SERVICE, |admin, options| {
        let query = Query::parse(options.as_str()?.as_bytes());
        let rates = Rates::new(&admin.node, &admin.history, &query).ok()?;
        Some(local_statistics(admin, &rates))
    });
    register_query_handler(admin, cluster, MEMORY_SERVICE, |admin, _| {
        Some(memory_use(&admin.node))
    });
}

/// Registers a service that other nodes call with [`query_nodes`]. `handler` runs on a blocking
/// thread.
pub(crate) fn register_query_handler(
    admin: &Admin,
    cluster: &Cluster,
    service: &'static str,
    handler: fn(&Admin, &Value) -> Option<Value>,
) {
    let admin = admin.clone();
    cluster.peers.answer(service, move |_, question: Value| {
        let admin = admin.clone();
        let answer = tokio::task::spawn_blocking(move || handler(&admin, &question));
        async { answer.await.ok().flatten() }
    });
}

/// Lists the nodes. A node that is down, or does not answer within 3 seconds, is listed without
/// statistics.
#[cfg_attr(test, utoipa::path(get, path = "/api/nodes", tag = "node",
    responses((status = 200, body = Listing<schemas::AnyNode>))))]
pub(crate) async fn list(State(admin): State<Admin>, request: ReadRequest) -> Reply {
    let others = fetch_remote_statistics(&request, None).await;
    request
        .respond_with(move |request, rates| {
            let mut nodes = others;
            nodes.push(local_statistics(&admin, rates));
            nodes.sort_by_key(|node| node.get("name").and_then(Value::as_str).map(str::to_owned));
            request.query.list_response(nodes)
        })
        .await
}

/// Returns a node's memory, disk and file descriptor usage, and its alarms.
#[cfg_attr(test, utoipa::path(get, path = "/api/nodes/{node}", tag = "node",
    responses((status = 200, body = schemas::AnyNode))))]
pub(crate) async fn show(
    State(admin): State<Admin>,
    request: ReadRequest,
    Path(name): Path<String>,
) -> Reply {
    let remote_statistics = if name == host::node_name() {
        None
    } else {
        Some(or_not_found(
            fetch_remote_statistics(&request, Some(&name)).await.pop(),
        )?)
    };
    request
        .respond_with(move |request, rates| {
            let node = remote_statistics.unwrap_or_else(|| local_statistics(&admin, rates));
            request.query.object_response(node)
        })
        .await
}

/// Returns the ID and name of each other member, or only of the member named `name_filter`.
fn other_members(node: &Node, name_filter: Option<&str>) -> Vec<(NodeId, String)> {
    node.cluster
        .iter()
        .flat_map(|cluster| cluster.peers.members())
        .filter(|peer| peer.name != host::node_name())
        .filter(|peer| name_filter.is_none_or(|name| peer.name == name))
        .map(|peer| (peer.id, peer.name))
        .collect()
}

/// Requests the statistics of all other nodes, or of the node named `name_filter`. A node that
/// does not answer is described only by its name and state.
async fn fetch_remote_statistics(request: &ReadRequest, name_filter: Option<&str>) -> Vec<Value> {
    let Some(cluster) = &request.node.cluster else {
        return Vec::new();
    };
    let others = other_members(&request.node, name_filter);
    let ids: Vec<_> = others.iter().map(|(id, _)| *id).collect();
    let options = Value::from(encode_options(&request.query));
    let mut answers = query_nodes(&request.node, &ids, STATISTICS_SERVICE, &options).await;
    let view = cluster.view();
    let described = others.into_iter().map(|(id, name)| {
        let running = view.live_nodes.contains(&id);
        answers
            .remove(&id)
            .unwrap_or_else(|| json!({"name": name, "type": "disc", "running": running}))
    });
    described.collect()
}

/// Encodes the [`FORWARDED_OPTIONS`] of a request as a query string for the other nodes.
fn encode_options(query: &Query) -> String {
    let given = FORWARDED_OPTIONS
        .into_iter()
        .filter_map(|key| Some((key, query.text(key)?)));
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(given)
        .finish()
}

fn local_statistics(admin: &Admin, rates: &Rates<'_>) -> Value {
    let node = &*admin.node;
    let limits = node.alarms.usage();
    let certificates = node.tls.certificates().into_iter().map(|certificate| {
        let expires_at_ms = certificate.not_after.saturating_mul(1000);
        json!({
            "subject": certificate.subject,
            "issuer": certificate.issuer,
            "expires_at": expires_at_ms,
        })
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
        "mem_alarm": node.alarms.is_raised(menzil_node::resources::alarms::Alarm::Memory),
        "disk_free_limit": limits.disk_free_limit,
        "disk_free_alarm": node.alarms.has_disk_alarm(),
        "run_queue": tokio::runtime::Handle::current().metrics().global_queue_depth(),
        "proc_total": 0,
        "partitions": [],
        "cluster_links": [],
        "enabled_plugins": [],
        "log_level": menzil_base::log::level(),
        "certificates": certificates.collect::<Vec<_>>(),
        "backup": BackupStatus::from_monitor(&admin.backups.monitor),
    });
    extend_object(&mut object, product_fields(node));
    rates.add_fields(&mut object, ObjectMetrics::from_node(node));
    object
}

/// Returns memory use in bytes: total, cached messages (`binary`) and queue indexes (`msg_index`).
///
/// In a cluster, the last two cover the virtual hosts that the node leads.
#[cfg_attr(test, utoipa::path(get, path = "/api/nodes/{node}/memory", tag = "node",
    responses((status = 200, body = schemas::NodeMemory))))]
pub(crate) async fn memory(State(node): State<Arc<Node>>, Path(name): Path<String>) -> Reply {
    if name == host::node_name() {
        return ok(&memory_use(&node));
    }
    let (id, name) = or_not_found(other_members(&node, Some(&name)).pop())?;
    let mut answers = query_nodes(&node, &[id], MEMORY_SERVICE, &Value::Null).await;
    let unreachable = || ApiError::unavailable(format_args!("node {name} is unreachable"));
    ok(&answers.remove(&id).ok_or_else(unreachable)?)
}

fn memory_use(node: &Node) -> Value {
    let shards = node.shards.all();
    let summaries: Vec<_> = shards
        .map(|shard| shard.inspect(Shard::summary_of_objects))
        .collect();
    json!({ "memory": {
        "binary": summaries.iter().map(|summary| summary.content_bytes).sum::<u64>(),
        "msg_index": summaries.iter().map(|summary| summary.index_bytes).sum::<u64>(),
        "strategy": "rss",
        "total": { "rss": host::resources::resident_bytes().unwrap_or_default() },
    }})
}
