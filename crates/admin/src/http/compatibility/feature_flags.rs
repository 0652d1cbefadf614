//! `/api/feature-flags`. Clients read the flags to learn what the server can do, so the list has
//! those of RabbitMQ 4.3, all enabled.

use crate::http::prelude::*;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct FeatureFlag {
    name: &'static str,
    desc: &'static str,
    doc_url: &'static str,
    /// Always `enabled`.
    state: &'static str,
    /// Always `required`: no flag can be disabled.
    stability: &'static str,
    provided_by: &'static str,
}

/// Lists the feature flags of RabbitMQ 4.3. All are enabled.
#[cfg_attr(test, utoipa::path(get, path = "/api/feature-flags", tag = "node",
    responses((status = 200, body = Listing<FeatureFlag>))))]
pub(crate) async fn list(query: Query) -> Reply {
    let flag = |name| {
        json!(FeatureFlag {
            name,
            desc: "Listed for compatibility with RabbitMQ",
            doc_url: "",
            state: "enabled",
            stability: "required",
            provided_by: "rabbit",
        })
    };
    query.list_response(NAMES.into_iter().map(flag).collect::<Vec<_>>())
}

/// Succeeds for a listed flag, which is already enabled. Any other name is refused.
#[cfg_attr(
    test,
    utoipa::path(put, path = "/api/feature-flags/{name}/enable", tag = "node")
)]
pub(crate) async fn enable(Path(name): Path<String>) -> Reply {
    if !NAMES.contains(&name.as_str()) {
        return Err(ApiError::bad_request("unsupported"));
    }
    no_content()
}

const NAMES: [&str; 32] = [
    "classic_mirrored_queue_version",
    "classic_queue_type_delivery_support",
    "detailed_queues_endpoint",
    "direct_exchange_routing_v2",
    "drop_unroutable_metric",
    "empty_basic_get_metric",
    "feature_flags_v2",
    "implicit_default_bindings",
    "khepri_db",
    "listener_records_in_ets",
    "maintenance_mode_status",
    "message_containers",
    "message_containers_deaths_v2",
    "quorum_queue",
    "quorum_queue_non_voters",
    "rabbit_exchange_type_local_random",
    "rabbitmq_4.0.0",
    "rabbitmq_4.1.0",
    "rabbitmq_4.2.0",
    "rabbitmq_4.3.0",
    "restart_streams",
    "stream_filtering",
    "stream_queue",
    "stream_sac_coordinator_unblock_group",
    "stream_single_active_consumer",
    "stream_update_config_command",
    "tie_binding_to_dest_with_keep_while_cond",
    "topic_binding_projection_v4",
    "track_qq_members_uids",
    "tracking_records_in_ets",
    "user_limits",
    "virtual_host_metadata",
];
