//! `/api/overview`, and the routes for the version, the aliveness test and resetting statistics.
//!
//! The overview has empty Erlang versions, because typed clients of RabbitMQ require those fields.

use menzil_base::host::{self, RABBITMQ_VERSION};
use menzil_core::Shard;
use menzil_model::fact::ExchangeKind;
use menzil_node::auth::users::Tag;

use crate::ages::OldestMessage;
use crate::cluster_status::{Report, Reports};
use crate::definitions::at_start::{CLUSTER_TAGS, parse_tags};
use crate::history::{MetricGroup, ObjectMetrics};
use crate::http::clients::connections;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::read_request::{ReadRequest, extend_object};
use crate::http::response::rates::Rates;

/// Returns versions, listeners, and totals for the virtual hosts visible to the user.
#[cfg_attr(test, utoipa::path(get, path = "/api/overview", tag = "node",
    params(("vhost" = Option<String>, Query, description = "Limits the totals to this virtual host")),
    responses((status = 200, body = schemas::Overview))))]
pub(crate) async fn overview(State(admin): State<Admin>, mut request: ReadRequest) -> Reply {
    if let Some(vhost) = request.query.text("vhost") {
        request.shards = vec![request.caller.visible_shard(&request.node, vhost)?];
    }
    // The status reports of the other nodes list their listeners.
    let peer_reports = admin.peer_reports.recent(&admin.node).await;
    request
        .respond_with(move |request, rates| {
            request
                .query
                .object_response(build_overview(request, rates, &peer_reports))
        })
        .await
}

fn build_overview(request: &ReadRequest, rates: &Rates<'_>, peer_reports: &Reports) -> Value {
    let node = &request.node;
    let mut vhost_metrics = Vec::new();
    let mut queues = 0;
    let mut exchanges = 0;
    let mut channels = 0;
    let mut consumers = 0;
    let mut oldest_messages = Vec::new();
    for shard in &request.shards {
        let queue_totals = request.queue_totals(shard);
        let objects = shard.inspect(Shard::summary_of_objects);
        vhost_metrics.push(ObjectMetrics::from_vhost(shard, &queue_totals));
        oldest_messages.extend(
            queue_totals
                .oldest()
                .and_then(|entry| OldestMessage::new(entry, shard, rates.now_ms(shard))),
        );
        queues += queue_totals.queues;
        exchanges += objects.exchanges;
        channels += objects.channels;
        consumers += objects.consumers;
    }

    // Churn is the creation and deletion of objects. The node counts some of it itself.
    let mut churn = rates.sum(&vhost_metrics, MetricGroup::Churn);
    churn.extend(rates.sum(&[ObjectMetrics::from_node(node)], MetricGroup::Churn));
    let settings = &node.settings;
    let catalog = node.catalog.read();
    let cluster_tags = catalog.global_parameters.get([CLUSTER_TAGS]);
    let no_tags = json!({});

    let mut object = json!({
        "cluster_name": catalog.cluster_name(),
        "cluster_tags": cluster_tags.filter(|tags| tags.is_object()).unwrap_or(&no_tags),
        "node_tags": parse_tags(&settings.node_tags),
        "management_version": RABBITMQ_VERSION,
        "erlang_version": "",
        "erlang_full_version": "",
        "default_queue_type": settings.default_queue_type,
        "is_op_policy_updating_enabled": !settings.is_feature_disabled("operator_policy_changes"),
        "disable_stats": false,
        "statistics_db_event_queue": 0,
        "message_stats": rates.sum(&vhost_metrics, MetricGroup::Messages),
        "queue_totals": rates.sum(&vhost_metrics, MetricGroup::Length),
        "oldest_message": oldest_messages.iter().max_by_key(|message| message.seconds),
        "churn_rates": churn,
        "object_totals": {
            "connections": connections::visible_connections(request).count(),
            "channels": channels,
            "consumers": consumers,
            "exchanges": exchanges,
            "queues": queues,
        },
    });
    extend_object(&mut object, product_fields(node));
    if request.caller.has_tag(Tag::Monitoring) {
        extend_object(&mut object, listeners(node, peer_reports));
    }
    object
}

/// Returns the fields that describe the product, such as its name, version and exchange types.
pub(crate) fn product_fields(node: &Node) -> Value {
    let kinds = ExchangeKind::ALL.map(|kind| json!({ "name": kind.name(), "enabled": true }));
    let settings = &node.settings;
    let name = if settings.product_name.is_empty() {
        &settings.product
    } else {
        &settings.product_name
    };
    let version = if settings.product_version.is_empty() {
        env!("CARGO_PKG_VERSION")
    } else {
        &settings.product_version
    };
    json!({
        "product_name": name,
        "product_version": version,
        "rabbitmq_version": RABBITMQ_VERSION,
        "rates_mode": if node.settings.history_bytes_max.0 > 0 { "basic" } else { "none" },
        "exchange_types": kinds,
    })
}

/// Returns the listeners of this node, followed by those of the other reachable nodes.
fn listeners(node: &Node, peer_reports: &Reports) -> Value {
    let mut report = Report::from_node(node);
    for other in peer_reports.values() {
        report.listeners.extend_from_slice(&other.listeners);
        report.contexts.extend_from_slice(&other.contexts);
    }
    json!({ "node": report.name, "listeners": report.listeners, "contexts": report.contexts })
}

/// Returns the RabbitMQ version whose API is implemented.
#[cfg_attr(test, utoipa::path(get, path = "/api/version", tag = "node",
    responses((status = 200, body = String, content_type = "application/json"))))]
pub(crate) async fn version() -> Reply {
    ok(&RABBITMQ_VERSION)
}

/// Checks that a channel can be opened in the virtual host and that the journal is committing.
#[cfg_attr(test, utoipa::path(get, path = "/api/aliveness-test/{vhost}", tag = "node",
    responses((status = 200, body = schemas::HealthCheck))))]
pub(crate) async fn aliveness(request: VhostRequest) -> Reply {
    // No work is needed, because `execute` itself opens a channel and waits for a commit.
    request.execute(|_| async { Ok(()) }).await?;
    ok(&json!({ "status": "ok" }))
}

/// Clears the history of rates and queue lengths. Counters are not reset.
#[cfg_attr(test, utoipa::path(delete, path = "/api/reset", tag = "node"))]
pub(crate) async fn reset(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, _| {
            request.history.clear();
            no_content()
        })
        .await
}

/// Same as `/api/reset`.
#[cfg_attr(test, utoipa::path(delete, path = "/api/reset/{node}", tag = "node"))]
pub(crate) async fn reset_node(request: ReadRequest, Path(name): Path<String>) -> Reply {
    check_node(&request.caller, &name)?;
    reset(request).await
}

/// Requires the `monitoring` tag, and fails with 404 unless `name` is this node's name.
pub(crate) fn check_node(caller: &Caller, name: &str) -> Result<(), ApiError> {
    caller.require_monitoring()?;
    if name != host::node_name() {
        return Err(ApiError::not_found());
    }
    Ok(())
}
