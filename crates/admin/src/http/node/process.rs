//! The server's process: stopping and reloading it, its log and its environment (Menzil extensions).

use axum::Extension;
use menzil_base::config::{LogLevel, Settings};
use menzil_base::log;
use menzil_node::cluster::moves;
use menzil_node::cluster::operations::quorum;
use menzil_node::cluster::operations::reachability::Announcement;

use super::maintenance::begin_hand_over;
use crate::http::Peer;
use crate::http::cluster::cluster_operations::{not_movable_error, quorum_critical_error};
use crate::http::prelude::*;

/// Reloads the settings, as SIGHUP does.
///
/// Available only on the socket in the data directory. The response names the open `listeners`,
/// and the changed settings that apply only `after_restart`.
#[cfg_attr(test, utoipa::path(post, path = "/api/reload", tag = "service"))]
pub(crate) async fn reload(
    State(node): State<Arc<Node>>,
    Extension(peer): Extension<Peer>,
) -> Reply {
    require_socket(
        &peer,
        "the settings can only be reloaded through the data directory; run `menzil ctl --data-dir DIR reload`",
    )?;
    let mut stopping = node.stopping.subscribe();
    let outcome = tokio::select! {
        Ok(outcome) = node.reloads.request() => outcome,
        _ = stopping.wait_for(|stopping| *stopping) => Err("the server is stopping".to_owned()),
    };
    match outcome {
        Ok(reloaded) => ok(&json!({
         "listeners": reloaded.listeners,
         "after_restart": reloaded.after_restart,
        })),
        Err(reason) => Err(ApiError::new(
            StatusCode::CONFLICT,
            "not_reloaded",
            format!("the previous settings stay in effect: {reason}"),
        )),
    }
}

/// Starts a graceful shutdown.
///
/// Available only on the socket in the data directory, because a remote user could not start the
/// server again. Refused if a cluster would lose a quorum or transient messages, unless
/// `force=true`. A node of a cluster responds once its leaders have moved, and names any `loss`.
#[cfg_attr(test, utoipa::path(post, path = "/api/stop", tag = "service"))]
pub(crate) async fn stop(
    State(node): State<Arc<Node>>,
    Extension(peer): Extension<Peer>,
    query: Query,
) -> Reply {
    require_socket(
        &peer,
        "the server can only be stopped through its data directory; run `menzil ctl --data-dir DIR stop`",
    )?;
    let is_forced = query.flag("force");
    // The task continues if the client disconnects.
    tokio::spawn(hand_over_and_stop(node, is_forced))
        .await
        .map_err(ApiError::internal)?
}

async fn hand_over_and_stop(node: Arc<Node>, is_forced: bool) -> Reply {
    let announcement = node.cluster.as_ref().map(Announcement::of_stop);
    if !is_forced {
        quorum::check_can_stop(&node)
            .await
            .map_err(quorum_critical_error)?;
    }
    begin_hand_over(&node, is_forced).await?;
    let Some(report) = moves::hand_over_before_stop(&node).await else {
        let reason = "the node was revived during the stop; repeat the command to stop it";
        return Err(
            ApiError::new(StatusCode::CONFLICT, "not_movable", reason).with_possible_effect()
        );
    };
    if !is_forced && let Some(loss) = &report.loss {
        let reason = format!("{loss}. The node is still running; repeat the command to stop it");
        return Err(
            ApiError::new(StatusCode::CONFLICT, "messages_lost", reason).with_possible_effect()
        );
    }
    if let Some(reason) = &report.refusal {
        return Err(not_movable_error(reason));
    }
    if !is_forced {
        quorum::confirm_stop(&node)
            .await
            .map_err(|reason| quorum_critical_error(reason).with_possible_effect())?;
    }
    // The stop is certain now, so it stays announced.
    std::mem::forget(announcement);
    node.stop_requested.notify_one();
    match report.loss {
        Some(loss) => ok(&json!({ "loss": loss })),
        None => no_content(),
    }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewLevel {
    /// `error`, `warn`, `info` or `debug`.
    #[cfg_attr(test, schema(value_type = String))]
    level: LogLevel,
}

/// Sets the log level until the server restarts.
#[cfg_attr(test, utoipa::path(put, path = "/api/log-level", tag = "service", request_body = NewLevel))]
pub(crate) async fn set_log_level(
    caller: Caller,
    Body(NewLevel { level }): Body<NewLevel>,
) -> Reply {
    // Warnings are enabled briefly, so that the change is logged whatever the old and new levels
    // are.
    log::set_level(level.max(LogLevel::Warn));
    log::warn(
        "log level set",
        &[("user", &caller.name()), ("to", &json!(level))],
    );
    log::set_level(level);
    no_content()
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct RecentLog {
    /// Up to 1,000 lines, each cut at 1,024 bytes.
    lines: Vec<String>,
    /// The number of the last line. The first line after a start has the number 1.
    last: u64,
    /// The file that the log goes to; null for a pipe or a terminal.
    file: Option<String>,
}

/// Returns the last lines of this node's log.
#[cfg_attr(test, utoipa::path(get, path = "/api/log", tag = "service",
    params(("after" = Option<u64>, Query, description = "Only lines with a higher number")),
    responses((status = 200, body = RecentLog))))]
pub(crate) async fn recent_lines(query: Query) -> Reply {
    let recent = log::recent::lines_after(query.number("after")?.unwrap_or(0));
    // Without `log_file`, the log goes to standard error, which may be redirected to a file.
    let file = std::path::absolute(log::file_path().unwrap_or_default())
        .or_else(|_| std::fs::read_link("/proc/self/fd/2"))
        .ok()
        .filter(|file| file.is_file());
    ok(&RecentLog {
        lines: recent.lines,
        last: recent.last,
        file: file.map(|file| file.display().to_string()),
    })
}

/// Returns the `settings` that the node started with, and its `variables` that begin with `MENZIL_`
/// or `RABBITMQ_`. Text that may be secret is hidden.
///
/// Available only on the socket in the data directory.
#[cfg_attr(test, utoipa::path(get, path = "/api/environment", tag = "service"))]
pub(crate) async fn environment(
    State(node): State<Arc<Node>>,
    Extension(peer): Extension<Peer>,
) -> Reply {
    require_socket(&peer, SOCKET_ONLY_ERROR)?;
    let settings = serde_json::to_value::<&Settings>(&node.settings).map_err(ApiError::internal)?;
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        let is_relevant = name.starts_with("MENZIL_") || name.starts_with("RABBITMQ_");
        is_relevant.then(|| (name, value.to_string_lossy().into_owned()))
    });
    let mut environment = json!({"settings": settings, "variables": variables.collect::<Value>()});
    let has_secret_key = false;
    hide_secrets(&mut environment, has_secret_key);
    ok(&environment)
}

/// Hides text whose key or content suggests a secret, and URLs with credentials or a query.
/// `has_secret_key` says whether the key of an enclosing value suggests a secret.
fn hide_secrets(value: &mut Value, has_secret_key: bool) {
    let suggests_secret = |text: &str| {
        let text = text.to_lowercase();
        let words = ["pass", "secret", "token", "cookie", "join", "header"];
        // The path of these URLs can be a credential.
        let urls = ["dest-uri", "dest_uri", "alert_url"];
        words.iter().chain(&urls).any(|word| text.contains(word))
    };
    match value {
        Value::String(text) => {
            let is_sensitive_url = text.contains("://") && text.contains(['@', '?']);
            let may_be_secret = has_secret_key || is_sensitive_url || suggests_secret(text);
            if may_be_secret && !text.is_empty() {
                "[hidden]".clone_into(text);
            }
        }
        Value::Array(items) => {
            for item in items {
                hide_secrets(item, has_secret_key);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                hide_secrets(field, has_secret_key || suggests_secret(key));
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// The default error text for [`require_socket`].
pub(crate) const SOCKET_ONLY_ERROR: &str =
    "this works only through the data directory; run `menzil ctl --data-dir DIR` on the server";

/// Fails with 403 unless the request came through the socket in the data directory.
pub(crate) fn require_socket(peer: &Peer, reason: &str) -> Result<(), ApiError> {
    match peer {
        Peer::ControlSocket => Ok(()),
        Peer::Tcp(_) => Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", reason)),
    }
}
