//! Repeats the requests that close connections if a change of leader may have hidden one.
//!
//! While a connection is between two leaders, neither has it. The first attempt waits for no leader,
//! so that a virtual host without one does not delay the closing of other connections.

use axum::http::Method;
use axum::http::request::Parts as RequestHead;
use menzil_node::auth::users::Tag;
use menzil_node::cluster::state::Cluster;
use tokio::time::{Instant, sleep};

use super::{Gathered, check_elected, collect_parts, request_all_parts};
use crate::http::cluster::dispatch::{Dispatcher, MergeStrategy, RETRY_PAUSE, TIMEOUT, caller_of};
use crate::http::prelude::*;

/// Closes one connection. It counts as missing only if the leaders say so while no move is running.
pub(super) async fn close_by_name(
    dispatcher: &Dispatcher,
    cluster: &Cluster,
    head: &RequestHead,
) -> Result<Gathered, ApiError> {
    let node = &dispatcher.admin.node;
    let deadline = Instant::now() + TIMEOUT;
    let attempt =
        |vhosts| request_all_parts(dispatcher, cluster, MergeStrategy::Owner, vhosts, head);
    let mut gathered = attempt(Vec::new()).await;
    let mut is_conclusive = false;
    loop {
        let parts = &mut gathered.parts;
        if parts.iter().any(|(_, part)| part.status().is_success()) {
            parts.retain(|(_, part)| part.status().is_success());
            return Ok(gathered);
        }
        if gathered.missing_nodes.is_empty() {
            if is_conclusive {
                return Ok(gathered);
            }
        } else if Instant::now() >= deadline {
            return Ok(gathered);
        } else {
            sleep(RETRY_PAUSE).await;
        }

        let vhosts = caller_of(head)?.visible_vhosts(node);
        let remaining = deadline.saturating_duration_since(Instant::now());
        cluster
            .wait_for(remaining, || check_elected(node, cluster, &vhosts))
            .await?;
        gathered = attempt(vhosts).await;
        is_conclusive = true;
    }
}

/// Closes a user's connections, and does so again after a change of leader that is under way.
pub(super) async fn close_by_user(
    dispatcher: &Dispatcher,
    cluster: &Cluster,
    head: &RequestHead,
) -> Result<Gathered, ApiError> {
    let node = &dispatcher.admin.node;
    let caller = caller_of(head)?;
    let vhosts = caller.visible_vhosts(node);
    let attempt =
        |vhosts| request_all_parts(dispatcher, cluster, MergeStrategy::Each, vhosts, head);
    let was_elected = check_elected(node, cluster, &vhosts).is_ok();
    let gathered = attempt(vhosts.clone()).await;
    let partial = match (gathered.missing_nodes.is_empty(), was_elected) {
        (true, true) => return Ok(gathered),
        (true, false) => gathered,
        // A node that takes part in a move has refused. It can still close its other connections.
        (false, _) => attempt(Vec::new()).await,
    };

    // Listing the connections waits for the leaders, and writes no audit record for each attempt.
    let mut listing = head.clone();
    listing.method = Method::GET;
    collect_parts(dispatcher, cluster, MergeStrategy::List(&[]), &listing).await?;
    let elected = check_elected(node, cluster, &vhosts);
    let gathered = attempt(vhosts).await;
    if !caller.has_tag(Tag::Administrator) {
        elected?;
    } else if !gathered.missing_nodes.is_empty() {
        // The entry nodes have closed the clients that still wait for a leader.
        return Ok(partial);
    }
    Ok(gathered)
}
