//! `/api/queues/{vhost}/{name}/pause` and `/resume`: stops and restarts the deliveries of a queue.

use menzil_base::log;
use menzil_core::{PauseError, Right, Subject};

use crate::delivery_controls::pause_warnings;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, object_not_found};
use crate::http::request::fields::Short;
use crate::http::request::read_request::text;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PauseWarnings {
    /// A sentence for each setting that removes or refuses messages during the pause.
    warnings: Vec<String>,
}

/// Pauses the deliveries of a queue.
///
/// Needs configure permission on the queue. Publishing continues, and the pause survives restarts.
/// The response has a body only if a TTL or a length limit can remove or refuse messages meanwhile.
#[cfg_attr(test, utoipa::path(put, path = "/api/queues/{vhost}/{name}/pause", tag = "queues",
    responses((status = 200, body = PauseWarnings), (status = 204))))]
pub(crate) async fn pause_queue(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    set_paused(&request, &name, true).await?;
    let queue = request
        .shard
        .inspect(|shard| shard.view_queue(name.as_bytes()));
    let warnings = queue.as_ref().map_or_default(pause_warnings);
    if warnings.is_empty() {
        return no_content();
    }
    ok(&PauseWarnings { warnings })
}

/// Resumes the deliveries of a paused queue.
///
/// Needs configure permission on the queue.
#[cfg_attr(test, utoipa::path(put, path = "/api/queues/{vhost}/{name}/resume", tag = "queues",
    responses((status = 204))))]
pub(crate) async fn resume_queue(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    set_paused(&request, &name, false).await?;
    no_content()
}

/// Returns once the change is committed.
async fn set_paused(request: &VhostRequest, name: &Short, is_paused: bool) -> Result<(), ApiError> {
    let VhostRequest {
        node,
        shard,
        caller,
    } = request;
    let queue = name.name();
    if !request
        .has_permission(Subject::Queue(name.as_bytes(), Right::Configure))
        .await?
    {
        return Err(ApiError::not_authorised(format_args!(
            "this needs configure permission on queue '{queue}'"
        )));
    }
    shard
        .set_queue_paused(node, name.as_bytes(), is_paused)
        .map_err(|error| match error {
            PauseError::NotFound => object_not_found("queue", name.as_bytes(), &text(&shard.name)),
            PauseError::Stream => ApiError::bad_request("a stream cannot be paused"),
            PauseError::Exclusive => ApiError::bad_request("an exclusive queue cannot be paused"),
            PauseError::DiskFull => ApiError::unavailable("the disk is full"),
        })?;
    node.log
        .sync(&shard.commit_progress)
        .await
        .map_err(|error| ApiError::from(error).with_possible_effect())?;
    let message = if is_paused {
        "queue paused"
    } else {
        "queue resumed"
    };
    log::info(
        message,
        &[
            ("virtual_host", &shard.name),
            ("queue", &queue),
            ("by", &caller.name()),
        ],
    );
    Ok(())
}
