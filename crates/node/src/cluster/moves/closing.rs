//! Ends the work that cannot continue on the next leader: HTTP requests, links, and the connections
//! that do not survive the change.
//!
//! Invariant: unless the move is forced, no request that changes something is interrupted, and no
//! connection is asked to close while a queue that would be deleted with it has messages. Such a
//! queue is *temporary*. The messages that are deleted with it nevertheless are counted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::Leadership;
use menzil_core::TemporaryQueue;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::losses::describe_messages;
use crate::driver::connection::ConnectionHandle;
use crate::driver::shard_driver::ShardDriver;
use crate::driver::{Node, connection_view};

/// How long the move waits for clients that are being admitted and for read-only HTTP requests.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(250);
/// The longest wait for each of these: HTTP requests, empty queues, and closed connections.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a forced move waits for empty queues. A stop has limited time for all of its moves.
const FORCED_BACKLOG_TIMEOUT: Duration = Duration::from_secs(1);
/// How long shovels, federation links and bridges may take to settle their messages and disconnect.
const LINKS_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(5);
const BACKLOG_CHECK_INTERVAL: Duration = Duration::from_millis(25);
const UNFINISHED_REQUEST: &str =
    "an HTTP request is still changing the virtual host; try again when it has finished";

/// Tells whether a connection continues on the next leader.
pub(super) type Survives = fn(&ConnectionHandle) -> bool;

/// Stops admitting clients, which also suspends expiry in the shard. Then waits for HTTP requests,
/// stops the links, and closes connections. Returns the number of messages that this has lost. An
/// error says why the leader must stay. The caller must then end the pause of the publishers.
pub(super) async fn finish_input(
    node: &Node,
    shard: &Arc<ShardDriver>,
    leadership: &Leadership,
    survives: Survives,
    is_forced: impl Fn() -> bool,
) -> Result<u64, String> {
    // An alarm repeats a refused move, so the first check comes before any client is affected.
    if let Some(queue) = find_stalled_queue(shard, survives, &is_forced).await {
        return Err(backlog_reason(node, &queue));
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
    // The links stop first, because they can use connections to this virtual host. That ends the clean sessions
    // of bridges, which are the only temporary queues if every connection survives.
    let sessions = empty_queues(shard, |_| true, &is_forced)
        .await
        .map_err(|queue| backlog_reason(node, &queue))?;
    if !sessions.is_empty() {
        log::warn(
            "a move ends the clean session of a bridge, which gets no messages until it has connected again: \
             set local_cleansession to false to keep them",
            &[("virtual_host", &shard.name)],
        );
    }
    run_blocking(shard, move |shard| shard.begin_loss_count(&sessions)).await;
    let _ = timeout(LINKS_TIMEOUT, shard.stop_links()).await;
    let lost_with_bridges = run_blocking(shard, ShardDriver::end_loss_count).await;

    let queues = empty_queues(shard, survives, &is_forced)
        .await
        .map_err(|queue| backlog_reason(node, &queue))?;
    let lost_count = close_subscribers(shard, survives, queues).await;
    close_connections(shard, survives).await;
    shard.publisher_pause.end();
    Ok(lost_with_bridges + lost_count)
}

/// Returns the temporary queues once they are empty. Unless the move is forced, it fails with one that is not
/// emptied in time.
async fn empty_queues(
    shard: &Arc<ShardDriver>,
    survives: Survives,
    is_forced: &impl Fn() -> bool,
) -> Result<Vec<TemporaryQueue>, TemporaryQueue> {
    let time_limit = if is_forced() {
        FORCED_BACKLOG_TIMEOUT
    } else {
        CLOSE_TIMEOUT
    };
    let mut queues = wait_for_empty_queues(shard, survives, time_limit).await;
    if !is_forced()
        && let Some(index) = queues.iter().position(|queue| queue.messages > 0)
    {
        return Err(queues.swap_remove(index));
    }
    Ok(queues)
}

/// Returns a temporary queue whose oldest message is not consumed in time, unless the move is
/// forced.
async fn find_stalled_queue(
    shard: &Arc<ShardDriver>,
    survives: Survives,
    is_forced: &impl Fn() -> bool,
) -> Option<TemporaryQueue> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    let position = |queue: &TemporaryQueue| (queue.id, queue.oldest);
    let mut stalled = temporary_queues(shard, survives).await;
    stalled.retain(|queue| queue.messages > 0);
    while !stalled.is_empty() && !is_forced() {
        if Instant::now() >= deadline {
            return stalled.pop();
        }
        sleep(BACKLOG_CHECK_INTERVAL).await;
        let positions: BTreeSet<_> = stalled.iter().map(position).collect();
        stalled = temporary_queues(shard, survives).await;
        stalled.retain(|queue| queue.messages > 0 && positions.contains(&position(queue)));
    }
    None
}

/// Pauses the publishers if there are temporary queues, and lets the consumers empty these. Returns
/// the last state of the queues.
async fn wait_for_empty_queues(
    shard: &Arc<ShardDriver>,
    survives: Survives,
    time_limit: Duration,
) -> Vec<TemporaryQueue> {
    if temporary_queues(shard, survives).await.is_empty() {
        return Vec::new();
    }
    shard.publisher_pause.begin();
    run_blocking(shard, ShardDriver::wake_publishers).await;
    let deadline = Instant::now() + time_limit;
    loop {
        // The first interval lets the publishers execute what they have already read.
        sleep(BACKLOG_CHECK_INTERVAL).await;
        let queues = temporary_queues(shard, survives).await;
        if queues.iter().all(|queue| queue.messages == 0) || Instant::now() >= deadline {
            return queues;
        }
        // A consumer's acknowledgements must be read even if it also publishes.
        let backlogs = queues.iter().filter(|queue| queue.messages > 0);
        for id in backlogs.flat_map(|queue| &queue.connections) {
            shard.publisher_pause.exempt(*id);
        }
    }
}

fn backlog_reason(node: &Node, queue: &TemporaryQueue) -> String {
    let connection = queue
        .connections
        .iter()
        .find_map(|id| connection_view::connection(node, *id))
        .map_or_else(
            || "its connection".to_owned(),
            |view| format!("connection '{}'", view.name()),
        );
    let place = if queue.name.is_empty() {
        "a clean MQTT session, such as that of a bridge with local_cleansession,".to_owned()
    } else {
        format!("queue '{}'", queue.name)
    };
    format!(
        "{} in {place} would be lost, because the queue is deleted with {connection}, which \
         cannot move; let its client consume and acknowledge the messages, or close that connection",
        describe_messages(queue.messages),
    )
}

/// Closes the connections that have these queues, and returns the number of lost messages.
///
/// A closing connection executes its waiting input, which could fill the queues of the others
/// again. The connections without such input are therefore closed first.
async fn close_subscribers(
    shard: &Arc<ShardDriver>,
    survives: Survives,
    queues: Vec<TemporaryQueue>,
) -> u64 {
    if queues.is_empty() {
        return 0;
    }
    let ids = queues.iter().flat_map(|queue| &queue.connections);
    let subscribers: Arc<BTreeSet<_>> = Arc::new(ids.copied().collect());
    run_blocking(shard, move |shard| shard.begin_loss_count(&queues)).await;
    for may_have_input in [false, true] {
        let subscribers = Arc::clone(&subscribers);
        let is_due = move |connection: &ConnectionHandle| {
            subscribers.contains(&connection.id)
                && (may_have_input
                    || connection.is_closing_for_transfer()
                    || connection.unread_bytes() == 0)
        };
        close_connections(shard, move |connection| !is_due(connection)).await;
    }
    // The queues of a connection that has not closed in time end with the leadership.
    let remaining = temporary_queues(shard, survives).await;
    let remaining_count: u64 = remaining.iter().map(|queue| queue.messages).sum();
    remaining_count + run_blocking(shard, ShardDriver::end_loss_count).await
}

/// Closes the connections while this node can still execute their input.
async fn close_connections(
    shard: &Arc<ShardDriver>,
    stays_open: impl Fn(&ConnectionHandle) -> bool + Clone + Send + 'static,
) {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        let stays_open = stays_open.clone();
        let has_any = run_blocking(shard, |shard| shard.close_for_transfer(stays_open)).await;
        if !has_any || Instant::now() >= deadline {
            return;
        }
        sleep(CLOSE_CHECK_INTERVAL).await;
    }
}

async fn temporary_queues(shard: &Arc<ShardDriver>, survives: Survives) -> Vec<TemporaryQueue> {
    run_blocking(shard, move |shard| shard.temporary_queues(survives)).await
}

/// Runs work that locks the shard. Returns the default value if the runtime shuts down.
pub(super) async fn run_blocking<T: Default + Send + 'static>(
    shard: &Arc<ShardDriver>,
    work: impl FnOnce(&ShardDriver) -> T + Send + 'static,
) -> T {
    let shard = Arc::clone(shard);
    spawn_blocking(move || work(&shard))
        .await
        .unwrap_or_default()
}
