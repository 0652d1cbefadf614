//! Ends the work that cannot continue on the next leader: HTTP requests, links, and the connections
//! that do not survive the change.
//!
//! Invariant: unless the move is forced, no request that changes something is interrupted, and no
//! connection is asked to close while a queue that would be deleted with it has messages.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::Leadership;
use menzil_model::Name;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::driver::connection::ConnectionHandle;
use crate::driver::shard_driver::ShardDriver;

/// How long the move waits for clients that are being admitted and for read-only HTTP requests.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(250);
/// The longest wait for each of these: HTTP requests, empty queues, and closed connections.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long shovels, federation links and bridges may take to settle their messages and disconnect.
const LINKS_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(5);
const BACKLOG_CHECK_INTERVAL: Duration = Duration::from_millis(25);
const UNFINISHED_REQUEST: &str =
    "an HTTP request is still changing the virtual host; try again when it has finished";

/// Tells whether a connection continues on the next leader.
pub(super) type Survives = fn(&ConnectionHandle) -> bool;

/// Stops admitting clients, which also suspends expiry in the shard. Then waits for HTTP requests,
/// stops the links, and closes connections. An error says why the leader must stay.
pub(super) async fn finish_input(
    shard: &Arc<ShardDriver>,
    leadership: &Leadership,
    survives: Survives,
    is_forced: impl Fn() -> bool,
) -> Result<(), String> {
    // An alarm repeats a refused move, so the first check comes before any client is affected.
    if !is_forced() {
        wait_for_empty_queues(shard, survives, &is_forced).await?;
    }
    leadership.pause_admission();
    let _ = timeout(ADMISSION_TIMEOUT, shard.wait_for_admissions()).await;
    if timeout(CLOSE_TIMEOUT, shard.wait_for_requests())
        .await
        .is_err()
        && !is_forced()
    {
        return Err(UNFINISHED_REQUEST.to_owned());
    }
    // The links stop first, because they can use connections to this virtual host.
    let _ = timeout(LINKS_TIMEOUT, shard.stop_links()).await;
    wait_for_empty_queues(shard, survives, &is_forced).await?;
    close_connections(shard, survives).await;
    Ok(())
}

/// Lets consumers empty the queues that would be deleted. A forced move only logs the loss.
async fn wait_for_empty_queues(
    shard: &Arc<ShardDriver>,
    survives: Survives,
    is_forced: &impl Fn() -> bool,
) -> Result<(), String> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    while let Some(queue) = find_backlog(shard, survives).await {
        if is_forced() {
            log::warn(
                "a forced move closes connections, which loses the messages in their exclusive and \
                 auto-delete queues",
                &[("virtual_host", &shard.name), ("first_queue", &queue)],
            );
            break;
        }
        if Instant::now() >= deadline {
            return Err(format!(
                "the messages in queue '{queue}' would be lost, because it is deleted with a \
                 connection that cannot move; let its client consume them, or close that connection"
            ));
        }
        sleep(BACKLOG_CHECK_INTERVAL).await;
    }
    Ok(())
}

async fn find_backlog(shard: &Arc<ShardDriver>, survives: Survives) -> Option<Name> {
    let shard = Arc::clone(shard);
    spawn_blocking(move || shard.find_backlog_lost_by_closing(survives))
        .await
        .ok()?
}

/// Closes the connections while this node can still execute their input.
async fn close_connections(shard: &Arc<ShardDriver>, survives: Survives) {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        let shard = Arc::clone(shard);
        let has_any = spawn_blocking(move || shard.close_for_transfer(survives)).await;
        if !has_any.unwrap_or(false) || Instant::now() >= deadline {
            return;
        }
        sleep(CLOSE_CHECK_INTERVAL).await;
    }
}
