//! The old leader's side of a move, which transfers a virtual host to a successor and keeps its
//! connections open. The *handoff* is the state that the log lacks: transient messages and the
//! protocol state of connections. The parent module describes the steps.
//!
//! Invariant: every step has a time limit, and however the move ends, the engine's plan is
//! completed or cancelled. The old leader keeps a copy of the handoff, in case it is elected again.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::{Leadership, NodeId};
use menzil_core::HandoffExport;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::connections::{StoppedConnections, late_connection_reason};
use super::losses::{self, TransientMessages};
use super::transport::{self, Refusal, Successor};
use super::{connections, hand_over, obstacles, promotion, step_timeout};
use crate::cluster::state::Cluster;
use crate::driver::connection::ConnectionHandle;
use crate::driver::move_state::{Handoff, ShardState};
use crate::driver::shard_driver::{ShardDriver, ShardExport};
use crate::driver::{Node, fetcher};

/// How long the successor may take to accept, which includes its wait for memory.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);
const OFFER_RETRY_AFTER: Duration = Duration::from_millis(50);
/// How long the move waits for clients that are being admitted and for read-only HTTP requests.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(250);
/// How long HTTP requests and the connections that cannot move to the successor may take to execute
/// their input. No other connection pauses yet.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long shovels, federation links and bridges may take to settle their messages and disconnect.
const LINKS_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(5);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The lowest expected transfer rate, from which the time limit for a handoff is computed.
const BYTES_PER_SECOND_MIN: u64 = 32 << 20;

/// A leadership transfer that the replication engine has asked this node to prepare.
pub(crate) struct Plan {
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) to: NodeId,
    /// The move is a rebalance or an operator's choice of leader. The engine does not repeat it.
    pub(crate) is_optional: bool,
}

/// What happens to the leadership at the end of a move.
#[derive(Clone, Copy)]
enum Decision {
    Transfer,
    Stay,
}

/// A move in progress. Dropping it cancels the plan, unless a [`Decision`] was applied.
struct Move {
    node: Arc<Node>,
    shard: Arc<ShardDriver>,
    plan: Plan,
    /// The engine's plan is completed or cancelled.
    is_decided: bool,
    /// An operator has forced the move of this virtual host.
    is_force_requested: bool,
    /// The previous attempt has just failed.
    is_retry: bool,
}

/// Starts the move. Call it on the thread that starts shards.
pub(crate) fn begin(node: &Arc<Node>, cluster: &Cluster, plan: Plan) {
    let Some(shard) = node.shards.get_by_group(plan.leadership.group) else {
        cluster.engine().complete_transfer(&plan.leadership);
        return;
    };
    let group = plan.leadership.group;
    let is_force_requested = losses::is_force_requested(node, &plan.leadership);
    let is_forced = is_force_requested || losses::are_all_forced(node);
    if !is_forced && obstacles::final_failure(node, group).is_some() {
        cluster.engine().cancel_transfer(&plan.leadership);
        return;
    }
    node.moves.running.fetch_add(1, Ordering::AcqRel);
    let node = Arc::clone(node);
    let planned = Move {
        node: Arc::clone(&node),
        shard,
        plan,
        is_decided: false,
        is_force_requested,
        is_retry: obstacles::recent_failure(&node, group).is_some(),
    };
    cluster.runtime.spawn(async move {
        if let Some(cluster) = &node.cluster {
            planned.run(&node, cluster).await;
        }
    });
}

impl Move {
    async fn run(mut self, node: &Node, cluster: &Cluster) {
        if *node.stopping.borrow() {
            let reason = "the server is stopping";
            return self.transfer_without_handoff(cluster, reason).await;
        }

        // Everything that may refuse the move comes first, while no client is affected.
        let permit = node.moves.permits.acquire().await;
        let (bytes, _reserved) = match self.run_blocking(obstacles::estimate_handoff_bytes).await {
            Some(Ok(bytes)) => (bytes, node.moves.send_budget.reserve(bytes).await),
            Some(Err(reason)) => {
                drop(permit);
                return self
                    .handle_refused_offer(cluster, &Refusal::Refused(reason))
                    .await;
            }
            None => return,
        };
        let successor = match self.offer(cluster, bytes).await {
            Some(Ok(successor)) => successor,
            Some(Err(refusal)) => return self.handle_refused_offer(cluster, &refusal).await,
            None => return,
        };

        self.finish_input(ConnectionHandle::can_move).await;
        let local_copy = self.hand_off(node, cluster, successor).await;

        // The move stops counting as running, but its memory stays reserved for the copy.
        drop(self);
        if let Some(local_copy) = local_copy {
            local_copy.wait_until_obsolete(cluster).await;
        }
    }

    /// Asks the successor to accept a handoff of `bytes`, and retries after I/O failures. Returns
    /// the connection or the refusal, or `None` if the successor can no longer take over.
    async fn offer(&self, cluster: &Cluster, bytes: u64) -> Option<Result<Successor, Refusal>> {
        let Plan { leadership, to, .. } = &self.plan;
        let deadline = Instant::now() + OFFER_TIMEOUT;
        let is_confirmed = || cluster.engine().confirm_transfer(leadership);
        while is_confirmed() {
            let connect = Box::pin(Successor::connect(cluster, *to, leadership, bytes));
            let connect = async { Some(with_deadline(deadline, connect).await) };
            match cluster.while_alive(*to, connect).await? {
                Err(Refusal::Failed(_)) if Instant::now() < deadline => {
                    sleep(OFFER_RETRY_AFTER).await;
                }
                answer => return is_confirmed().then_some(answer),
            }
        }
        None
    }

    /// Cancels the move, or transfers without a handoff, after a refusal. No connection has paused
    /// yet.
    async fn handle_refused_offer(&mut self, cluster: &Cluster, refusal: &Refusal) {
        if !cluster.engine().confirm_transfer(&self.plan.leadership) {
            return;
        }
        let count = |_: &Node, shard: &ShardDriver| TransientMessages::count(shard);
        let Some(messages) = self.run_blocking(count).await else {
            return;
        };
        // An optional move is not worth closing connections that are meant to stay open.
        let protects_connections = self.plan.is_optional
            && self.node.keeps_connections()
            && !matches!(refusal, Refusal::Disabled);
        let reason = refusal.to_string();
        if self.is_forced() || (messages.is_none() && !protects_connections) {
            self.transfer_without_handoff(cluster, &reason).await;
        } else {
            self.give_up(cluster, &losses::explain(messages, &reason));
            self.apply_decision(cluster, Decision::Stay);
        }
    }

    /// Transfers the leadership with only the log, because `reason` prevents a handoff. If that
    /// would lose messages and the move is not forced, the leader stays.
    async fn transfer_without_handoff(&mut self, cluster: &Cluster, reason: &str) {
        // Closing a connection deletes its exclusive queues, so their messages are counted first.
        let count = |_: &Node, shard: &ShardDriver| TransientMessages::count(shard);
        let messages_before = self.run_blocking(count).await.flatten();
        self.finish_input(ConnectionHandle::can_resume).await;
        let prepare = |node: &Node, shard: &ShardDriver| {
            shard.with_batch(node, |batch, _| batch.prepare_transfer());
        };
        self.run_blocking(prepare).await;
        // The closed connections get no confirm once the leadership has ended.
        let _ = timeout(
            COMMIT_TIMEOUT,
            self.node.log.sync(&self.shard.commit_progress),
        )
        .await;

        if self.is_forced() {
            let messages = self.run_blocking(count).await.flatten();
            if self.apply_decision(cluster, Decision::Transfer) {
                self.report_transfer(cluster, messages_before.max(messages), reason);
            }
        } else if self.transfer_if_empty().await {
            self.report_transfer(cluster, None, reason);
        } else {
            let messages = self.run_blocking(count).await.flatten();
            self.give_up(cluster, &losses::explain(messages, reason));
            self.apply_decision(cluster, Decision::Stay);
        }
    }

    /// Completes the engine's plan, unless the shard has transient messages. The shard is locked
    /// meanwhile, so that none can arrive. Returns whether the shard had none.
    async fn transfer_if_empty(&mut self) -> bool {
        let leadership = Arc::clone(&self.plan.leadership);
        let transfer = move |node: &Node, shard: &ShardDriver| {
            shard.inspect(|shard| {
                let is_empty = shard.count_transient_messages(1) == 0;
                if is_empty && let Some(cluster) = &node.cluster {
                    cluster.engine().complete_transfer(&leadership);
                }
                is_empty
            })
        };
        self.is_decided = self.run_blocking(transfer).await == Some(true);
        self.is_decided
    }

    /// Stops admitting clients, which also suspends expiry in the shard. Then waits for HTTP
    /// requests, stops the links, and closes the connections for which `survives` is false.
    async fn finish_input(&self, survives: fn(&ConnectionHandle) -> bool) {
        self.plan.leadership.pause_admission();
        let _ = timeout(ADMISSION_TIMEOUT, self.shard.wait_for_admissions()).await;
        let requests = timeout(CLOSE_TIMEOUT, self.shard.wait_for_requests());
        let close = async {
            // The links stop first, because they can use connections to this virtual host.
            let _ = timeout(LINKS_TIMEOUT, self.shard.stop_links()).await;
            self.close_connections(survives).await;
        };
        let _ = tokio::join!(requests, close);
    }

    /// Closes the connections for which `survives` is false, while this node can still execute
    /// their input.
    async fn close_connections(&self, survives: fn(&ConnectionHandle) -> bool) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let close = move |_: &Node, shard: &ShardDriver| shard.close_for_transfer(survives);
        // `close_for_transfer` returns true while such connections remain.
        while self.run_blocking(close).await == Some(true) && Instant::now() < deadline {
            sleep(CLOSE_CHECK_INTERVAL).await;
        }
    }

    /// Pauses the connections, sends the handoff and ends the leadership. Returns this node's copy
    /// of the handoff, if one was made.
    async fn hand_off<'a>(
        &mut self,
        node: &'a Node,
        cluster: &Cluster,
        mut successor: Successor,
    ) -> Option<promotion::StoredHandoff<'a>> {
        debug_assert!(
            !self.plan.leadership.admits_clients(),
            "new clients are admitted during the pause"
        );
        let started_at = Instant::now();

        // Quiesce: the connections stop executing input, so that their state matches the export.
        let requests = self
            .run_blocking(|node, shard| shard.request_move(node))
            .await?;
        let requested_count = requests.len();
        let time_limit = step_timeout(node, requests.len());
        let stopped = StoppedConnections::collect(&self.shard, requests, time_limit).await;
        if let Some(late) = stopped.late
            && !self.is_forced()
        {
            self.shard.withdraw_move();
            self.give_up(cluster, &late_connection_reason(node, late));
            return None;
        }
        let quiesced = connections::collect_replies(stopped.quiesce(), time_limit).await;
        let clients: Vec<_> = quiesced
            .iter()
            .map(|(id, paused)| (*id, paused.client))
            .collect();

        // Export: this closes the log, so the leadership cannot continue afterwards.
        let export =
            move |node: &Node, shard: &ShardDriver| node.shards.export(node, shard, &clients);
        let ShardExport {
            export,
            log: closed_log,
            connections: exported_connections,
            shard: old_shard,
        } = self.run_blocking(export).await??;

        // Commit: the last output of the connections waits for the closed log.
        if !self.await_commit(closed_log.last_fact).await {
            self.report_failure(
                cluster,
                "the move was interrupted",
                "the log was not committed",
            );
            spawn_blocking(move || old_shard.discard());
            return None;
        }

        // Suspend: the shard's state is sent while the connections encode theirs.
        let position = closed_log.position;
        let send_shard = async {
            let bytes = self
                .run_blocking(move |node, shard| encode_export(node, shard, export))
                .await
                .unwrap_or_else(|| Err("the server is stopping".to_owned()))?;
            let sent = self
                .send_with_limits(cluster, bytes.len(), successor.send(&bytes))
                .await;
            Ok::<_, String>((bytes, sent))
        };
        let suspend =
            connections::suspend(quiesced, exported_connections, position.term, time_limit);
        let (clients, encoded) = tokio::join!(suspend, send_shard);
        let (bytes, mut sent) = match encoded {
            Ok(encoded) => encoded,
            Err(reason) => {
                self.report_failure(cluster, LOSSY_TRANSFER, &reason);
                self.apply_decision(cluster, Decision::Transfer);
                spawn_blocking(move || old_shard.discard());
                return None;
            }
        };

        // Handoff: the successor acknowledges once it has decoded both parts.
        let encoded_clients = transport::encode_clients(position, &clients);
        let moved_count = clients.len();
        let size = bytes.len() + encoded_clients.len();
        if sent.is_ok() {
            sent = self
                .send_with_limits(cluster, size, successor.finish(&encoded_clients))
                .await;
        }

        // Transfer: the copy is stored first, because this node may win the next election.
        let handoff = Handoff {
            position,
            shard: ShardState::Encoded(bytes),
            clients,
        };
        let local_copy = promotion::store_handoff(node, self.plan.leadership.group, handoff);
        let decision = match &sent {
            Ok(()) => Decision::Transfer,
            Err(refusal) => self.handle_send_failure(cluster, refusal),
        };
        if self.apply_decision(cluster, decision) && sent.is_ok() {
            self.report_success(cluster, moved_count, requested_count, size, started_at);
        }
        spawn_blocking(move || old_shard.discard());
        Some(local_copy)
    }

    /// Waits for the commit of `fact`. Returns false if the leadership ends or the time is up
    /// first.
    async fn await_commit(&self, fact: u64) -> bool {
        let leadership = &self.plan.leadership;
        let is_committed = || leadership.committed() >= fact;
        let decided = self
            .node
            .log
            .wait_until(|| is_committed() || leadership.has_ended());
        let _ = timeout(COMMIT_TIMEOUT, decided).await;
        is_committed()
    }

    /// Runs `send` with limits on size and time. `bytes` is the size of the handoff including this
    /// part.
    async fn send_with_limits(
        &self,
        cluster: &Cluster,
        bytes: usize,
        send: impl Future<Output = Result<(), Refusal>>,
    ) -> Result<(), Refusal> {
        let bytes = bytes as u64;
        if bytes > transport::handoff_bytes_max(&self.node) {
            return Err(Refusal::Refused(obstacles::too_large_reason(&self.node)));
        }
        // The argument 0 selects the base timeout, without extra time for connections.
        let time_limit =
            2 * step_timeout(&self.node, 0) + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let send = async { Some(with_deadline(Instant::now() + time_limit, send).await) };
        let sent = cluster.while_alive(self.plan.to, send).await;
        sent.unwrap_or_else(|| Err(io::Error::from(io::ErrorKind::HostUnreachable).into()))
    }

    /// Completes or cancels the engine's plan. Returns whether the successor was asked to lead.
    fn apply_decision(&mut self, cluster: &Cluster, decision: Decision) -> bool {
        debug_assert!(!self.is_decided, "a move is settled twice");
        self.is_decided = true;
        if matches!(decision, Decision::Stay) {
            cluster.engine().cancel_transfer(&self.plan.leadership);
            return false;
        }
        cluster.engine().complete_transfer(&self.plan.leadership)
    }

    /// Reports that the handoff was not delivered, and decides whether to transfer regardless.
    fn handle_send_failure(&self, cluster: &Cluster, refusal: &Refusal) -> Decision {
        let reason = refusal.to_string();
        if matches!(refusal, Refusal::Failed(_)) && !self.is_retry {
            // This node still has everything, so it stays the leader for one more attempt.
            let is_final = false;
            obstacles::record_failure(&self.node, self.plan.leadership.group, &reason, is_final);
            self.report_failure(cluster, LEADER_STAYS, &reason);
            Decision::Stay
        } else if self.is_forced() {
            self.report_failure(cluster, LOSSY_TRANSFER, &reason);
            Decision::Transfer
        } else {
            self.give_up(cluster, &reason);
            Decision::Stay
        }
    }

    /// Whether the leadership moves even if that loses messages.
    fn is_forced(&self) -> bool {
        self.is_force_requested || losses::are_all_forced(&self.node)
    }

    /// Reports that the leader stays, and cancels the drain or stop that needs this move.
    fn give_up(&self, cluster: &Cluster, reason: &str) {
        let is_final = true;
        obstacles::record_failure(&self.node, self.plan.leadership.group, reason, is_final);
        self.report_failure(cluster, LEADER_STAYS, reason);
        let reason = format!("vhost '{}' cannot move: {reason}", self.shard.name);
        hand_over::cancel(&self.node, cluster, &reason);
    }

    /// Reports a transfer without a handoff.
    fn report_transfer(&self, cluster: &Cluster, lost: Option<TransientMessages>, reason: &str) {
        if let Some(lost) = lost {
            let reason = format!("{reason}; this loses {lost}");
            self.report_failure(cluster, LOSSY_TRANSFER, &reason);
        } else if self.node.keeps_connections() {
            let message = "transferring a virtual host without the state of its clients; \
                           unacknowledged messages will be delivered again";
            self.report_failure(cluster, message, reason);
        }
    }

    fn report_failure(&self, cluster: &Cluster, message: &str, reason: &str) {
        self.node.moves.counters.lock().failures += 1;
        let name = &self.shard.name;
        let to = self.successor_name(cluster);
        log::warn(
            message,
            &[("virtual_host", name), ("to", &to), ("why", &reason)],
        );
    }

    fn report_success(
        &self,
        cluster: &Cluster,
        moved_count: usize,
        requested_count: usize,
        bytes: usize,
        started_at: Instant,
    ) {
        debug_assert!(
            moved_count <= requested_count,
            "a connection has moved without a request"
        );
        let mut counters = self.node.moves.counters.lock();
        counters.moves += 1;
        counters.connections += moved_count as u64;
        counters.bytes += bytes as u64;
        drop(counters);
        let took_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        log::info(
            "handed a virtual host over",
            &[
                ("virtual_host", &self.shard.name),
                ("to", &self.successor_name(cluster)),
                ("connections", &moved_count),
                ("left_out", &(requested_count - moved_count)),
                ("bytes", &bytes),
                ("took_ms", &took_ms),
            ],
        );
    }

    fn successor_name(&self, cluster: &Cluster) -> String {
        let successor = cluster
            .peers
            .members()
            .into_iter()
            .find(|peer| peer.id == self.plan.to);
        successor.map_or_else(|| self.plan.to.to_string(), |peer| peer.name)
    }

    /// Runs work that locks the shard or reads the disk. `None` if the runtime shuts down.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Node, &ShardDriver) -> T + Send + 'static,
    ) -> Option<T> {
        let node = Arc::clone(&self.node);
        let shard = Arc::clone(&self.shard);
        spawn_blocking(move || work(&node, &shard)).await.ok()
    }
}

impl Drop for Move {
    fn drop(&mut self) {
        if let Some(cluster) = &self.node.cluster {
            if !self.is_decided {
                cluster.engine().cancel_transfer(&self.plan.leadership);
            }
            if self.plan.leadership.admits_clients() {
                // Clients may have waited for a transfer that was cancelled.
                cluster.notify_view_changed();
            }
        }
        let running = self.node.moves.running.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(running > 0, "a move has ended that was not counted");
    }
}

const LEADER_STAYS: &str =
    "a virtual host stays with its leader, because a move would lose messages";
const LOSSY_TRANSFER: &str = "transferring a virtual host without its transient messages; \
                              unacknowledged messages will be delivered again";

/// Reads the exported messages that are not in memory from disk, and encodes the export.
fn encode_export(
    node: &Node,
    shard: &ShardDriver,
    export: HandoffExport,
) -> Result<Vec<u8>, String> {
    let messages = match export.pending_disk_reads() {
        [] => Vec::new(),
        unread => fetcher::read_direct(node, shard, unread.to_vec()).messages,
    };
    export.encode(messages)
}

async fn with_deadline<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    tokio::time::timeout_at(deadline, work)
        .await
        .map_err(io::Error::from)?
}
