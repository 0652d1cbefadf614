//! Moves all leaderships of this node, before a drain or a stop closes the node's own clients.
//!
//! A *move* is the planned transfer of one virtual host to another leader. A *drain* takes the node
//! out of service for maintenance.
//!
//! Invariant: a drain or a requested stop that would lose messages is cancelled, unless it is
//! forced. A stop by a signal is never cancelled, and logs what it loses.

use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::NodeId;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::status::MoveStatus;
use super::{growth, losses, obstacles, progress, remaining_voters, succession};
use crate::cluster::state::Cluster;
use crate::connections::maintenance::Stage;
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::move_state::{HandOverReport, VhostAtRisk};

/// The wait ends if no virtual host has moved and nothing has been copied for this long.
const MOVES_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node that is stopping waits for its moves in total, even if they make progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest wait for the new leaders to import their handoffs.
const IMPORT_TIMEOUT: Duration = Duration::from_mins(1);
const IMPORT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most virtual hosts that one refusal lists.
const LISTED_VHOSTS_MAX: usize = 10;
/// The longest wait while no move runs, because no successor has caught up or is elected. For
/// transient messages, [`succession::awaits_voter`] extends it.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait for the last output of other nodes' clients.
const TUNNELS_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which progress is checked. It does not add to the pause of any client.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const NO_TAKE_OVER: &str = "other nodes did not take over in time";

/// Prepares a drain or a requested stop. Unless it is forced, this fails with the reason if a move
/// would lose messages. Blocks the thread.
pub fn begin_hand_over(node: &Node, is_forced: bool) -> Result<(), String> {
    if !has_other_members(node) {
        *node.moves.hand_over.lock() = HandOverReport::default();
        return Ok(());
    }
    let at_risk = losses::find_vhosts_at_risk(node);
    let refusals = at_risk.iter().filter_map(|vhost| {
        let shard = node.shards.get_by_group(vhost.group)?;
        let reason = obstacles::estimate_handoff_bytes(node, &shard, 0).err()?;
        Some(format!(
            "{} would be lost, because {reason}",
            vhost.description
        ))
    });
    if !is_forced && let Some(refusals) = join_texts(refusals) {
        return Err(refusals);
    }
    node.moves.failures.lock().clear();
    node.moves.failed_attempts.lock().clear();
    node.moves.forced.lock().is_hand_over_forced = is_forced;
    *node.moves.hand_over.lock() = HandOverReport {
        at_risk,
        ..HandOverReport::default()
    };
    Ok(())
}

/// Moves the leaderships after [`begin_hand_over`], while a requested stop can still be cancelled.
/// Unless the stop is forced, the node stays in service after a refusal or a loss. Returns `None`
/// if an operator has revived the node meanwhile, and nothing was lost.
pub async fn hand_over_before_stop(node: &Arc<Node>) -> Option<HandOverReport> {
    let Some(cluster) = &node.cluster else {
        return Some(HandOverReport::default());
    };
    if !has_other_members(node) {
        return Some(HandOverReport::default());
    }
    cluster.engine().set_draining(true);
    wait_for_moves(node, cluster, || {
        !is_cancelled(node) && is_draining(cluster)
    })
    .await;
    let not_moved = check_outcome(node, cluster).await;
    // A refusal is recorded before it ends the drain, so the report is read last.
    let is_in_service = !is_draining(cluster);
    let mut report = node.moves.hand_over.lock().clone();
    if is_in_service && report.refusal.is_none() && report.loss.is_none() {
        return None;
    }
    if losses::are_all_forced(node) {
        let left_behind = not_moved.map(|messages| format!("the stop loses {messages}"));
        report.loss = join_texts(report.loss.into_iter().chain(left_behind));
    } else if report.loss.is_some() {
        cluster
            .engine()
            .set_draining(node.maintenance.closes_connections());
    }
    Some(report)
}

/// Transfers this node's leaderships before the process ends, even if that loses messages. It waits
/// a limited time.
pub async fn transfer_leaderships(node: &Node) {
    let Some(cluster) = &node.cluster else { return };
    node.moves.forced.lock().is_leaving = true;
    let _report = StopReport {
        node,
        cluster,
        at_risk: losses::find_vhosts_at_risk(node),
    };
    // Reviving the node cannot cancel this stop, so it must not end the moves either.
    let keep_draining = || {
        cluster.engine().set_draining(true);
        true
    };
    let deadline = Instant::now() + STOP_TIMEOUT;
    tokio::select! {
        biased;
        never = growth::pause_publishers_between_moves(node) => match never {},
        _ = timeout_at(deadline, wait_for_moves(node, cluster, keep_draining)) => {}
    }
    for shard in node.shards.all() {
        shard.publisher_pause.end();
    }
    if node.keeps_connections() {
        let _ = timeout_at(deadline, remaining_voters::wait_for_catch_up(cluster)).await;
    }
}

/// Logs the messages that a stop loses. It does so when it is dropped, because a second signal
/// abandons the wait.
struct StopReport<'a> {
    node: &'a Node,
    cluster: &'a Cluster,
    /// The virtual hosts that had transient messages when the stop began.
    at_risk: Vec<VhostAtRisk>,
}

impl Drop for StopReport<'_> {
    fn drop(&mut self) {
        let remaining = losses::find_vhosts_at_risk(self.node);
        // The shard of a move that has reached its pause is already empty.
        let is_moving = self.node.moves.running.load(Ordering::Acquire) > 0;
        // So is the shard of a leader whose majority has not returned in time.
        let lacks_majority = self.cluster.catalog_leader().is_err();
        let interrupted = self.at_risk.iter().filter(|vhost| {
            (is_moving || lacks_majority)
                && !is_served_here(self.node, vhost)
                && new_leader(self.cluster, vhost).is_none()
        });
        for vhost in remaining.iter().chain(interrupted) {
            log::warn(
                "stopping before a virtual host has moved, which loses its transient messages; \
                 `menzil ctl stop` waits until they are copied",
                &[("virtual_host", &vhost.name), ("lost", &vhost.description)],
            );
        }
    }
}

/// Finds out whether the new leaders have the transient messages. It records a loss, and cancels
/// the drain or stop if messages have not moved. Returns the description of those messages.
async fn check_outcome(node: &Arc<Node>, cluster: &Cluster) -> Option<String> {
    if !has_other_members(node) {
        return None;
    }
    let at_risk = node.moves.hand_over.lock().at_risk.clone();
    let mut not_moved = Vec::new();
    let mut lost = Vec::new();
    let deadline = Instant::now() + IMPORT_TIMEOUT;
    while !at_risk.is_empty() && Instant::now() < deadline {
        let status = MoveStatus::query(node, cluster).await;
        lost.clone_from(&at_risk);
        lost.retain(|vhost| status.loss_term(vhost.group) > Some(vhost.term));

        not_moved.clone_from(&at_risk);
        not_moved.retain(|vhost| is_between_leaders(node, cluster, &status, vhost));
        // Neither a forced command nor a revived node waits for a quorum.
        let cannot_wait = (losses::are_all_forced(node) || !is_draining(cluster))
            && cluster.catalog_leader().is_err();
        if not_moved.is_empty() || is_cancelled(node) || cannot_wait {
            break;
        }
        sleep(IMPORT_POLL_INTERVAL).await;
    }
    record_losses(&mut node.moves.hand_over.lock(), &lost);

    let shared_node = Arc::clone(node);
    let remaining = spawn_blocking(move || losses::find_vhosts_at_risk(&shared_node));
    not_moved.extend(remaining.await.unwrap_or_default());
    let messages = describe(not_moved.iter())?;
    let reason = format!("no other node has taken over {messages}");
    cancel(node, cluster, &reason);
    Some(messages)
}

/// Describes all losses in the report. The new leaders of `lost` have started without a handoff.
fn record_losses(report: &mut HandOverReport, lost: &[VhostAtRisk]) {
    let counted = &report.counted_losses;
    let uncounted = lost
        .iter()
        .filter(|vhost| counted.get(&vhost.name).is_none_or(|loss| !loss.is_total))
        .map(|vhost| losses::describe_total_loss(&vhost.description));
    report.loss =
        join_texts(uncounted.chain(counted.values().map(|loss| loss.description.clone())));
}

/// Whether this node has given up the virtual host, and no other node serves it yet.
fn is_between_leaders(
    node: &Node,
    cluster: &Cluster,
    status: &MoveStatus,
    vhost: &VhostAtRisk,
) -> bool {
    node.has_vhost(vhost.name.as_bytes())
        && !is_served_here(node, vhost)
        && new_leader(cluster, vhost).is_none_or(|leader| status.is_starting(leader, vhost.group))
}

fn is_served_here(node: &Node, vhost: &VhostAtRisk) -> bool {
    node.shards
        .get_by_group(vhost.group)
        .is_some_and(|shard| !shard.is_deleted())
}

/// Returns the virtual host's leader, if that is another node.
fn new_leader(cluster: &Cluster, vhost: &VhostAtRisk) -> Option<NodeId> {
    let leader = cluster.view().claims.get(&vhost.group)?.leader;
    (leader != cluster.local_id()).then_some(leader)
}

fn has_other_members(node: &Node) -> bool {
    node.cluster.is_some() && node.catalog.read().members.iter().len() > 1
}

pub(super) fn is_draining(cluster: &Cluster) -> bool {
    cluster.engine().is_draining(cluster.local_id())
}

fn is_cancelled(node: &Node) -> bool {
    node.moves.hand_over.lock().refusal.is_some()
}

fn describe<'a>(vhosts: impl Iterator<Item = &'a VhostAtRisk>) -> Option<String> {
    join_texts(vhosts.map(|vhost| vhost.description.clone()))
}

/// Joins one text for each virtual host. Returns `None` if there is none.
fn join_texts(mut texts: impl Iterator<Item = String>) -> Option<String> {
    let mut listed: Vec<_> = texts.by_ref().take(LISTED_VHOSTS_MAX).collect();
    let omitted = texts.count();
    if omitted > 0 {
        listed.push(format!("the same applies to {omitted} more"));
    }
    (!listed.is_empty()).then(|| listed.join("; "))
}

/// Cancels the drain or the requested stop, if there is one, so that the node serves again.
pub(super) fn cancel(node: &Node, cluster: &Cluster, reason: &str) {
    if losses::are_all_forced(node) || !is_draining(cluster) {
        return;
    }
    log::warn(
        "the node stays in service, because its virtual hosts cannot move safely",
        &[("why", &reason)],
    );
    node.moves.hand_over.lock().refusal = Some(reason.to_owned());
    node.enter_maintenance(Stage::Serving);
}

/// Marks the in-process clients of all shards as being closed by the broker, so that their
/// deliveries do not count as failed. Call it before shovels and federation links are stopped. See
/// [`menzil_core::Shard::interrupt`].
pub fn interrupt_in_process_clients(node: &Node) {
    node.shards
        .all()
        .for_each(|shard| shard.interrupt_in_process_clients());
}

/// Lets each drain close connections once the leaderships have moved. Runs until the server stops.
/// A drain is *deferred* while it waits for those moves.
pub(super) async fn complete_drains(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let drains = async {
        loop {
            node.maintenance.close_deferred.notified().await;
            wait_for_moves(&node, cluster, || node.maintenance.is_close_deferred()).await;
            if node.maintenance.is_close_deferred() {
                check_outcome(&node, cluster).await;
            }
            if node.maintenance.is_close_deferred() && is_cancelled(&node) {
                // A move has failed while the drain was still being started.
                node.enter_maintenance(Stage::Serving);
            } else if node.maintenance.is_close_deferred() {
                node.maintenance.end_deferral();
                node.wake_connections();
            }
        }
    };
    node.until_stopped(drains).await;
}

/// Waits until the leaderships have moved, a timeout expires, or `should_wait` returns false.
async fn wait_for_moves(node: &Node, cluster: &Cluster, should_wait: impl Fn() -> bool) {
    let mut move_seen_at = Instant::now();
    let mut progressed_at = move_seen_at;
    let mut led_count_min = usize::MAX;
    let mut last_progress = 0;
    // A node that holds a leader's exported state may be about to lead that virtual host.
    let may_lead_next = || !node.moves.handoffs.lock().is_empty();
    let awaits_election = || may_lead_next() && cluster.catalog_leader().is_ok();
    // Counting locks every shard, so it is done only once, when the majority is lost.
    let has_messages = LazyLock::new(|| !losses::find_vhosts_at_risk(node).is_empty());
    while should_wait() {
        let is_moving = node.moves.running.load(Ordering::Acquire) > 0;
        let has_handoff = may_lead_next();
        let (awaits_majority, can_transfer) = {
            let engine = cluster.engine();
            (
                engine.awaits_majority(),
                engine.has_transferable_leadership(),
            )
        };
        if is_moving || awaits_election() || (awaits_majority && *has_messages) {
            move_seen_at = Instant::now();
        } else if (!has_handoff && !can_transfer) || move_seen_at.elapsed() > SUCCESSOR_TIMEOUT {
            if succession::awaits_voter(node, cluster, move_seen_at.elapsed()) {
                // That check locks shards, so it is repeated less often.
                let _ = timeout(progress::CHECK_INTERVAL, wait_for_running_move(node)).await;
            } else if has_handoff || can_transfer {
                return log::warn(NO_TAKE_OVER, &[]);
            } else {
                break;
            }
        }

        let led_count = node
            .shards
            .all()
            .filter(|shard| !shard.is_deleted())
            .count();
        let progress = node.moves.progress.load(Ordering::Relaxed);
        if led_count < led_count_min || progress != last_progress {
            led_count_min = led_count_min.min(led_count);
            last_progress = progress;
            progressed_at = Instant::now();
        }
        if progressed_at.elapsed() > MOVES_TIMEOUT {
            return log::warn(NO_TAKE_OVER, &[]);
        }
        sleep(POLL_INTERVAL).await;
    }

    if node.keeps_connections() && should_wait() {
        let _ = timeout(TUNNELS_TIMEOUT, wait_for_tunnels(node)).await;
    }
}

async fn wait_for_running_move(node: &Node) {
    while node.moves.running.load(Ordering::Acquire) == 0 {
        sleep(POLL_INTERVAL).await;
    }
}

/// Completes when the tunnels of the shards that have moved have passed on their last output. A
/// tunnel carries a client of another node, and a shard that has moved is marked as deleted.
async fn wait_for_tunnels(node: &Node) {
    let is_ending = |connection: &Arc<ConnectionHandle>| {
        connection.tunnel_origin.is_some()
            && connection.shard().is_some_and(|shard| shard.is_deleted())
    };
    while node.connections.lock().values().any(is_ending) {
        sleep(POLL_INTERVAL).await;
    }
}
