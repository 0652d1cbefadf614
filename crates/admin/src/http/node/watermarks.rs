//! `/api/watermarks`: the limits set by `set_vm_memory_high_watermark` and `set_disk_free_limit`.

use menzil_base::config::Watermark;
use menzil_node::resources::alarms::Alarm;
use menzil_node::resources::monitor::{wait_until_reported, watermarks};

use crate::http::prelude::*;

/// New limits for the memory and disk alarms. Omitted fields keep their current values.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct WatermarksBody {
    /// Bytes, a size such as "2 GiB", or a fraction of total memory such as 0.6.
    #[cfg_attr(test, schema(value_type = Option<Value>))]
    memory_high_watermark: Option<Watermark>,
    /// The least free disk space, in the same formats as `memory_high_watermark`.
    #[cfg_attr(test, schema(value_type = Option<Value>))]
    disk_free_limit: Option<Watermark>,
    /// False sets `disk_free_limit` to zero, and true restores it.
    disk_monitoring: Option<bool>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Watermarks {
    /// A size, or a fraction of `memory_total`.
    #[cfg_attr(test, schema(value_type = String))]
    memory_high_watermark: Watermark,
    memory_used: u64,
    memory_limit: u64,
    memory_total: u64,
    disk_free: u64,
    disk_free_limit: u64,
    alarms: Vec<&'static str>,
}

/// Returns the watermarks, used memory and free disk space in bytes, and the active alarms.
#[cfg_attr(test, utoipa::path(get, path = "/api/watermarks", tag = "health",
    responses((status = 200, body = Watermarks))))]
pub(crate) async fn show_watermarks(State(node): State<Arc<Node>>) -> Reply {
    run_blocking(move || {
        let usage = node.alarms.usage();
        ok(&Watermarks {
            memory_high_watermark: watermarks::memory_watermark(&node),
            memory_used: usage.memory_used,
            memory_limit: usage.memory_limit,
            memory_total: usage.memory_total,
            disk_free: usage.disk_free,
            disk_free_limit: usage.disk_free_limit,
            alarms: node.alarms.raised().map(Alarm::name).collect(),
        })
    })
    .await
}

/// Sets the watermarks until the server restarts.
#[cfg_attr(test, utoipa::path(put, path = "/api/watermarks", tag = "health", request_body = WatermarksBody))]
pub(crate) async fn set_watermarks(
    State(node): State<Arc<Node>>,
    Body(body): Body<WatermarksBody>,
) -> Reply {
    if let Some(memory) = body.memory_high_watermark {
        memory.check_of_memory().map_err(ApiError::bad_request)?;
    }
    let task_node = Arc::clone(&node);
    let reply = run_blocking(move || {
        if let Some(is_on) = body.disk_monitoring {
            task_node.alarms.set_disk_monitoring(is_on);
        }
        watermarks::change(&task_node, body.memory_high_watermark, body.disk_free_limit);
        no_content()
    })
    .await;
    wait_until_reported(&node).await;
    reply
}
