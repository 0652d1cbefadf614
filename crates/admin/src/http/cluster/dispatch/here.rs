//! Runs a handler on the node that leads its virtual hosts.
//!
//! An admission registers a running request with a virtual host, so that a transfer of its
//! leadership waits for the request. A live stream is a response that repeats some requests and
//! sends their results to the console.
//!
//! Invariant: the response leaves only after a commit has shown that this node was still the leader
//! when the handler ended. A live stream repeats its requests every second, so it writes no commit
//! and relies on a deposed leader stepping down by itself.

use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse as _, Response};
use menzil_model::Name;
use menzil_node::driver::shard_driver::{AdmissionGuard, ShardDriver};
use menzil_node::storage::commit_log::ShardCommitProgress;
use tokio::time::timeout;

use super::rule::{DispatchRule, MergeStrategy, classify};
use super::{Content, Dispatcher, TIMEOUT};
use crate::http::objects::queue_snapshot::LiveRequest;
use crate::http::prelude::*;
use crate::http::response::list::ListPart;
use crate::http::response::reply::{add_cpu_time, measure_cpu_time};
use crate::http::routes::Route;
use crate::http::routes::effect::Effect;

/// Tells the node that asked that the leadership ended during the request. No client sees it.
pub(super) const LEADERSHIP_LOST_STATUS: StatusCode = StatusCode::MISDIRECTED_REQUEST;
/// The internal response header with the processor time that a live stream's request took, in
/// microseconds. The stream repeats costly requests less often.
const CPU_TIME_HEADER: &str = "menzil-cost-us";

/// Admits a request to the virtual hosts. Returns `None` unless this node leads them all and no
/// leadership is being transferred. Hold the admissions until the response is ready, so that a
/// transfer waits for the request.
pub(super) fn admit_to_shards(
    node: &Node,
    vhosts: &[Name],
) -> Option<(Vec<Arc<ShardDriver>>, Vec<AdmissionGuard>)> {
    let admitted = vhosts.iter().map(|name| {
        let shard = node.shards.get(name.as_bytes())?;
        shard.admit_request().map(|admission| (shard, admission))
    });
    admitted.collect()
}

/// Runs an admitted request. A transfer of the leadership waits for the handler of a change, but
/// not for a slow client.
pub(super) async fn run_request(
    dispatcher: &Dispatcher,
    shards: Vec<Arc<ShardDriver>>,
    admissions: &[AdmissionGuard],
    parts: Parts,
    body: Content,
) -> Response {
    let is_change = Route::find(&parts.method, parts.uri.path())
        .is_some_and(|route| matches!(route.effect, Effect::Changes(_) | Effect::Destroys(_)));
    if !is_change {
        admissions.iter().for_each(AdmissionGuard::end_changes);
    }
    let response = run_handler(dispatcher, shards, parts, body).await;
    admissions.iter().for_each(AdmissionGuard::end_changes);
    response
}

/// Runs the handler and confirms the leadership. Responds with [`LEADERSHIP_LOST_STATUS`] if the
/// leadership has ended.
async fn run_handler(
    dispatcher: &Dispatcher,
    shards: Vec<Arc<ShardDriver>>,
    mut parts: Parts,
    body: Content,
) -> Response {
    let (rule, _) = classify(&parts.method, &parts.uri);
    let commit_progress: Vec<_> = shards
        .iter()
        .map(|shard| shard.commit_progress.clone())
        .collect();
    if let DispatchRule::All(merge) = rule {
        restrict_to_local_part(&mut parts, merge, shards);
    }
    let is_live_request = parts.extensions.get::<LiveRequest>().is_some();
    let (mut response, cpu_time) = measure_cpu_time(dispatcher.call(parts, body)).await;
    // The handler of a `Committing` route has waited for its own commit, which proves the
    // leadership.
    if rule == DispatchRule::Committing && response.status().is_success() {
        return response;
    }
    if is_live_request {
        let cpu_time_us = u64::try_from(cpu_time.as_micros()).unwrap_or(u64::MAX);
        response
            .headers_mut()
            .insert(CPU_TIME_HEADER, cpu_time_us.into());
    } else {
        // A timeout is ignored. A deposed leader steps down before the timeout passes, which the
        // check below detects. A leader that cannot commit, as on a full disk, must still show its
        // state. A handler that changes something waits for its own commit.
        let _ = timeout(
            TIMEOUT,
            dispatcher.admin.node.log.sync_all(&commit_progress),
        )
        .await;
    }
    if commit_progress.iter().any(ShardCommitProgress::has_ended) {
        return LEADERSHIP_LOST_STATUS.into_response();
    }
    response
}

/// Turns a request into one for this node's part of a merged response.
fn restrict_to_local_part(parts: &mut Parts, merge: MergeStrategy, shards: Vec<Arc<ShardDriver>>) {
    // The merge needs the body of every part.
    if parts.method == Method::HEAD {
        parts.method = Method::GET;
    }
    if merge.is_by_vhost()
        && let Some(caller) = parts.extensions.get_mut::<Caller>()
    {
        caller.vhost_scope = Some(shards.into());
    }
    if let MergeStrategy::List(order) = merge {
        parts.extensions.get_or_insert(ListPart {
            order,
            missing_vhosts: Vec::new(),
        });
    }
}

/// Removes the header [`CPU_TIME_HEADER`], and adds its value to the processor time of the current
/// task.
pub(super) fn add_remote_cpu_time(headers: &mut HeaderMap) {
    let cpu_time_us = headers
        .remove(CPU_TIME_HEADER)
        .and_then(|digits| digits.to_str().ok()?.parse().ok());
    add_cpu_time(Duration::from_micros(cpu_time_us.unwrap_or(0)));
}
