//! The old leader's side of a move, which transfers a virtual host to a successor and keeps its
//! connections open. The *handoff* is the state that the log lacks: transient messages and the
//! protocol state of connections. The parent module describes the steps.
//!
//! Invariant: every step ends once it makes no progress, and however the move ends, the engine's
//! plan is completed or cancelled. The old leader keeps the handoff, in case the successor fails.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use menzil_base::log;
use menzil_cluster::{Leadership, LogPosition, NodeId};
use menzil_core::{HandoffCopy, HandoffExport};
use menzil_model::ConnectionId;
use tokio::sync::{OwnedSemaphorePermit, SemaphorePermit};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::closing::{self, Survives};
use super::connections::{StoppedConnections, late_connection_reason};
use super::idle::{self, IdleClients};
use super::losses::{self, LossCause, TransientMessages};
use super::retrieval::PendingExport;
use super::succession::{self, Next, Search};
use super::transport::{self, Refusal, Successor};
use super::{
    connections, encoding, entry_nodes, growth, hand_over, obstacles, progress, promotion,
    step_timeout,
};
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::move_state::{Handoff, ShardState, announce_departure};
use crate::driver::shard_driver::{ShardDriver, ShardExport};
use crate::monitoring::system_events::flush_presence;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The bytes by which the copy may exceed the estimate, because publishers continue meanwhile.
const COPY_GROWTH_BYTES_MAX: u64 = transport::GROWTH_BYTES_MAX / 2;
const LATE_IDLE_CLIENT: &str = "the node of an idle MQTT client has not answered; try again";
const DEFERRED_DELETION: &str =
    "a queue whose client has left is still moving its dead letters; try again";
const STOPPING: &str = "the server is stopping";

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
    /// A drain or a stop has caused the move.
    is_for_drain: bool,
    /// The move was already forced when it was planned.
    was_forced: bool,
    search: Search,
    /// The successor, once it has acknowledged the handoff.
    recipient: Option<NodeId>,
}

/// A move's share of the node's limits, and what it has found while it waited for that share.
struct Turn<'a> {
    idle_ids: Vec<ConnectionId>,
    /// The estimated size of the handoff.
    bytes: u64,
    _permit: Option<SemaphorePermit<'a>>,
    _memory: Option<OwnedSemaphorePermit>,
}

/// Starts the move. Call it only after the group's promotion has finished.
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
    shard.running_move_count.fetch_add(1, Ordering::AcqRel);
    let node = Arc::clone(node);
    let planned = Move {
        node: Arc::clone(&node),
        search: Search::new(&node, &shard, &plan.leadership, is_forced),
        shard,
        is_for_drain: !plan.is_optional && hand_over::is_draining(cluster),
        plan,
        is_decided: false,
        recipient: None,
        is_force_requested,
        was_forced: is_forced,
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
            return self.transfer_without_handoff(cluster, STOPPING).await;
        }

        let is_force_requested = self.is_force_requested;
        let is_forced = || is_force_requested || losses::are_all_forced(node);
        let shard = Arc::clone(&self.shard);
        let mut limit_growth = Box::pin(growth::pause_publishers_at_limit(node, shard, is_forced));

        // Everything that may refuse the move comes first, while no client is affected.
        let found = tokio::select! {
            found = Box::pin(self.find_successor(node, cluster)) => found,
            never = &mut limit_growth => match never {},
        };
        let (turn, mut successor) = match found {
            Some(Ok(found)) => found,
            Some(Err(refusal)) => return self.handle_refused_offer(cluster, &refusal).await,
            None => return,
        };
        let mut idle = IdleClients::new(&self.node, &self.shard);
        let prepare = async {
            let copy = self
                .copy_messages(cluster, &mut successor, turn.bytes)
                .await?;
            self.run_blocking(announce_departure).await;
            let is_ready = self.prepare_pause(cluster, &mut idle, &turn.idle_ids).await;
            Ok((copy, is_ready))
        };
        let prepared = tokio::select! {
            prepared = prepare => prepared,
            never = limit_growth => match never {},
        };
        let copy = match prepared {
            Ok((copy, true)) => copy,
            Ok((_, false)) => return,
            Err(refusal) => return self.handle_send_failure(cluster, &refusal),
        };
        let local_copy = self.hand_off(node, cluster, successor, copy, idle).await;

        // The move stops counting as running, but its memory stays reserved for the copy.
        let recipient = self.recipient;
        drop(self);
        if let Some(local_copy) = local_copy {
            local_copy.keep_for_next_leader(cluster, recipient).await;
        }
    }

    /// Waits until the move may begin its copy. An error says why there can be no handoff.
    async fn await_turn<'a>(&self, node: &'a Node, cluster: &Cluster) -> Result<Turn<'a>, String> {
        let estimate = |growth_bytes_max| {
            self.try_blocking(move |node, shard| {
                obstacles::estimate_handoff_bytes(node, shard, growth_bytes_max)
            })
        };
        // The attempt after a failed send continues a move that has fitted at its start.
        let group = self.plan.leadership.group;
        let follows_failed_send = succession::has_failed_attempt(node, group);
        let was_forced = self.is_forced();
        let has_fitted = &self.shard.has_forced_move_fitted;
        if was_forced && (follows_failed_send || estimate(0).await.is_ok()) {
            has_fitted.store(true, Ordering::Relaxed);
        }
        let was_refused_at_start = was_forced && !has_fitted.load(Ordering::Relaxed);
        idle::await_restoration(&self.shard, || self.is_forced()).await;
        let idle_ids = idle::find(node, cluster, &self.shard).await;
        let permit = node.moves.permits.acquire().await.ok();

        // A forced move must not lose its messages because they have grown during these waits.
        let growth_bytes_max = if self.is_forced() && !was_refused_at_start {
            transport::GROWTH_BYTES_MAX
        } else {
            0
        };
        let bytes = estimate(growth_bytes_max).await?;
        if !self.is_forced() && !obstacles::fits_in_memory(node, bytes) {
            return Err(obstacles::low_memory_reason(bytes));
        }
        Ok(Turn {
            idle_ids,
            bytes,
            _permit: permit,
            _memory: node.moves.send_budget.reserve(bytes).await,
        })
    }

    /// Returns the move's turn and the voter that has accepted, or the reason why there can be no
    /// handoff. Returns `None` if the plan must be cancelled.
    async fn find_successor<'a>(
        &mut self,
        node: &'a Node,
        cluster: &Cluster,
    ) -> Option<Result<(Turn<'a>, Successor), Refusal>> {
        let needs_drain = self.is_for_drain && !self.is_force_requested;
        // A plan that a signal or a forced drain has overtaken may exclude voters that would accept.
        let may_discard = self.is_force_requested || (self.was_forced && !self.plan.is_optional);
        let is_wanted = || {
            if losses::are_all_forced(node) {
                may_discard
            } else {
                !needs_drain || hand_over::is_draining(cluster)
            }
        };
        let (to, answer) = loop {
            let turn = match self.await_turn(node, cluster).await {
                Ok(turn) => turn,
                Err(reason) => return Some(Err(Refusal::Refused(reason))),
            };
            if let Some((to, successor)) = self.search.run_round(node, cluster, turn.bytes).await {
                break (to, Ok((turn, successor)));
            }
            // Other virtual hosts can move during the wait.
            drop(turn);
            match self.search.wait(cluster, is_wanted).await {
                Next::Round => {}
                Next::Cancel => return None,
                Next::GiveUp(to) => break (to, Err(self.search.take_answer(to))),
            }
        };
        self.plan.to = to;
        cluster.engine().set_successor(&self.plan.leadership, to);
        self.should_continue(cluster).then_some(answer)
    }

    /// Takes the steps between the copy and the pause. Returns false if the attempt has ended.
    async fn prepare_pause(
        &self,
        cluster: &Cluster,
        idle: &mut IdleClients,
        idle_ids: &[ConnectionId],
    ) -> bool {
        let is_ready = self.should_continue(cluster)
            && self.finish_input(cluster, ConnectionHandle::can_move).await;
        if is_ready && !idle.detach(idle_ids).await && !self.is_forced() {
            self.give_up(cluster, LATE_IDLE_CLIENT);
            return false;
        }
        is_ready
    }

    /// Whether the successor can still take over, and the drain that needs it is not cancelled.
    fn should_continue(&self, cluster: &Cluster) -> bool {
        let is_revived = self.is_for_drain && !self.is_forced() && !hand_over::is_draining(cluster);
        !is_revived && cluster.engine().confirm_transfer(&self.plan.leadership)
    }

    /// Sends the transient messages while the clients continue. Returns `None` if the successor
    /// takes a handoff only as a whole.
    async fn copy_messages(
        &self,
        cluster: &Cluster,
        successor: &mut Successor,
        estimated_bytes: u64,
    ) -> Result<Option<HandoffCopy>, Refusal> {
        if !successor.accepts_copy() {
            return Ok(None);
        }
        let mut copy = HandoffCopy::new(estimated_bytes + COPY_GROWTH_BYTES_MAX);
        let is_successor_draining = || cluster.engine().is_draining(self.plan.to);
        while !self.plan.leadership.has_ended() && !is_successor_draining() {
            let encode = move |node: &Node, shard: &ShardDriver| {
                encoding::encode_part(node, shard, &mut copy).map(|part| (part, copy))
            };
            let part;
            (part, copy) = self.try_blocking(encode).await.map_err(Refusal::Refused)?;
            let Some(part) = part else { break };
            succession::while_alive(cluster, self.plan.to, successor.send(&self.node, &[&part]))
                .await?;
        }
        Ok(Some(copy))
    }

    /// Cancels the move, or transfers without a handoff, after a refusal. No connection has paused
    /// yet.
    async fn handle_refused_offer(&mut self, cluster: &Cluster, refusal: &Refusal) {
        if !self.should_continue(cluster) {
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
        if self.is_forced() && !self.was_forced {
            // The voters may accept a forced move, which the next attempt is.
            return;
        }
        if self.is_forced() || (messages.is_none() && !protects_connections) {
            self.transfer_without_handoff(cluster, &reason).await;
        } else {
            let explanation = if matches!(refusal, Refusal::NoRoom(_)) {
                format!("{reason}; a forced move would keep them")
            } else {
                losses::explain(messages, &reason)
            };
            self.give_up(cluster, &explanation);
            self.apply_decision(cluster, Decision::Stay);
        }
    }

    /// Transfers the leadership with only the log, because `reason` prevents a handoff. If that
    /// would lose messages and the move is not forced, the leader stays.
    async fn transfer_without_handoff(&mut self, cluster: &Cluster, reason: &str) {
        self.run_blocking(announce_departure).await;
        // Closing a connection deletes its exclusive queues, so their messages are counted first.
        let count = |_: &Node, shard: &ShardDriver| TransientMessages::count(shard);
        let messages_before = self.run_blocking(count).await.flatten();
        if !self
            .finish_input(cluster, ConnectionHandle::can_resume)
            .await
        {
            return;
        }
        let prepare = |node: &Node, shard: &ShardDriver| {
            shard.with_batch(node, |batch, _| batch.prepare_transfer());
        };
        self.run_blocking(prepare).await;
        // The closed connections get no confirm once the leadership has ended.
        self.sync_log().await;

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

    /// Waits for the end of any entry node's gap. Returns false if the leader must stay instead.
    async fn await_entry_nodes(&self, cluster: &Cluster) -> bool {
        let started_at = Instant::now();
        let should_wait = || {
            let time_limit = if self.is_forced() {
                entry_nodes::FORCED_ANSWER_TIMEOUT
            } else {
                entry_nodes::ANSWER_TIMEOUT
            };
            started_at.elapsed() < time_limit && self.should_continue(cluster)
        };
        let silent = loop {
            let silent = entry_nodes::find_silent(cluster, &self.shard, should_wait).await;
            if silent.is_some() {
                break silent;
            }
            let unreached = entry_nodes::find_unreached(cluster, &self.shard, self.plan.to).await;
            // The successor's trunks outlast a short gap, so a forced move does not wait for it.
            if unreached.is_none() || self.is_forced() || !should_wait() {
                break unreached;
            }
            sleep(progress::CHECK_INTERVAL).await;
        };
        if !self.should_continue(cluster) {
            return false;
        }
        let Some(silent) = silent else { return true };
        let name = cluster.node_name(silent);
        if self.is_forced() {
            log::warn(
                "moving a virtual host although a node does not answer; that node's clients can \
                 lose exclusive queues, the messages of clean MQTT sessions, and deliveries that \
                 need no acknowledgement",
                &[("virtual_host", &self.shard.name), ("node", &name)],
            );
            return true;
        }
        let reason = format!(
            "the node {name} has clients and does not answer the leader or its successor; repair \
             the network, and try again"
        );
        self.give_up(cluster, &reason);
        false
    }

    /// Ends the work that cannot move. Returns false if the leader must stay instead.
    async fn finish_input(&self, cluster: &Cluster, survives: Survives) -> bool {
        if !self.await_entry_nodes(cluster).await {
            return false;
        }
        let is_forced = || self.is_forced();
        let Self {
            node, shard, plan, ..
        } = self;
        closing::finish_input(node, shard, &plan.leadership, survives, is_forced)
            .await
            .map(|count| {
                losses::report_partial_loss(node, shard, count, LossCause::ClosedConnections);
            })
            .inspect_err(|reason| self.give_up(cluster, reason))
            .is_ok()
    }

    /// Waits for the commit of all facts so far. Returns false if that fails or times out.
    async fn sync_log(&self) -> bool {
        let synced = self.node.log.sync(&self.shard.commit_progress);
        matches!(timeout(COMMIT_TIMEOUT, synced).await, Ok(Ok(())))
    }

    /// Pauses the connections, sends the handoff and ends the leadership. Returns this node's copy
    /// of the handoff, if one was made.
    async fn hand_off<'a>(
        &mut self,
        node: &'a Node,
        cluster: &Cluster,
        mut successor: Successor,
        copy: Option<HandoffCopy>,
        idle: IdleClients,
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
        // A publisher may have to finish a request before it can stop.
        self.shard.publisher_pause.end();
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
        if !self.shard.await_deferred_deletions(node).await && !self.is_forced() {
            self.shard.withdraw_move();
            self.give_up(cluster, DEFERRED_DELETION);
            return None;
        }
        // The successor or the majority may have been lost while the connections stopped. A
        // commit shows that sooner than the node timeout does.
        let is_input_committed = self.sync_log().await;
        // A lack of disk space may have dropped the table, without which no handoff is imported.
        let has_table = self.shard.inspect(menzil_core::Shard::is_resumable);
        if !has_table || !(is_input_committed || self.is_forced()) || !self.should_continue(cluster)
        {
            self.shard.withdraw_move();
            return None;
        }
        // An entry node's gap may have begun since its last answer.
        let answer_limit = if self.is_forced() {
            time_limit
        } else {
            time_limit.max(entry_nodes::ANSWER_TIMEOUT)
        };
        let quiesced = connections::collect_replies(stopped.quiesce(), answer_limit).await;
        let clients: Vec<_> = quiesced
            .iter()
            .map(|(id, paused)| (*id, paused.client))
            .collect();

        self.wait_for_majority(cluster).await;

        // Export: this closes the log, so the leadership cannot continue afterwards.
        let pending_export = PendingExport::begin(node, &self.plan.leadership);
        let copied_bytes = copy.as_ref().map_or(0, HandoffCopy::encoded_bytes);
        let export = move |node: &Node, shard: &ShardDriver| {
            flush_presence(node, shard);
            node.shards.export(node, shard, &clients, copy)
        };
        let ShardExport {
            export,
            log: closed_log,
            connections: exported_connections,
            shard: old_shard,
        } = self.run_blocking(export).await??;

        // Commit and suspend: the last output of the connections waits for the closed log.
        let position = closed_log.position;
        let term = self.plan.leadership.term;
        let idle_clients = idle.into_moved(export.connections(), term);
        let requested_count = requested_count + idle_clients.len();
        let suspend = async {
            let is_committed = self.await_commit(closed_log.last_fact).await;
            let mut exported = exported_connections;
            if !is_committed {
                exported.retain(|id, _| {
                    is_input_committed && connections::can_move_without_commit(node, *id)
                });
            }
            (
                is_committed,
                connections::suspend(quiesced, exported, term, time_limit).await,
            )
        };
        let ((is_committed, mut clients), stored) =
            tokio::join!(suspend, self.store_export(node, export, position));
        clients.extend(idle_clients);
        let (bytes, local_copy) = match stored {
            Ok(stored) => stored,
            Err(reason) => {
                self.report_failure(cluster, LOSSY_TRANSFER, &reason);
                self.apply_decision(cluster, Decision::Transfer);
                spawn_blocking(move || old_shard.discard());
                return None;
            }
        };
        if !is_committed {
            local_copy.set_clients(clients);
            self.report_failure(
                cluster,
                "the move was interrupted",
                "the log was not committed",
            );
            spawn_blocking(move || old_shard.discard());
            return Some(local_copy);
        }

        // Handoff: the successor acknowledges once it has decoded everything.
        let encoded_clients = transport::encode_clients(position, &clients);
        let moved_count = clients.len();
        local_copy.set_clients(clients);
        drop(pending_export);
        let size = bytes.len() + encoded_clients.len();
        let remainder = bytes.slice(copied_bytes..);
        let send = successor.finish(node, &remainder, &encoded_clients);
        let sent = succession::while_alive(cluster, self.plan.to, send).await;
        self.recipient = sent.is_ok().then_some(self.plan.to);

        if let Err(refusal) = &sent {
            self.handle_send_failure(cluster, refusal);
        } else if self.apply_decision(cluster, Decision::Transfer) {
            succession::forget_attempts(node, self.plan.leadership.group);
            self.report_success(cluster, moved_count, requested_count, size, started_at);
        }
        spawn_blocking(move || old_shard.discard());
        Some(local_copy)
    }

    /// Waits for the end of a suspension that began while the connections quiesced. Closing the log
    /// of a suspended leadership would end it without a handoff.
    async fn wait_for_majority(&self, cluster: &Cluster) {
        delay_export_for_test().await;
        // A suspension always outdates the plan.
        if !cluster.engine().confirm_transfer(&self.plan.leadership) {
            self.sync_log().await;
        }
    }

    /// Encodes the export, and stores it at once, because this node can be deposed and elected
    /// again during any later step.
    async fn store_export<'a>(
        &self,
        node: &'a Node,
        export: HandoffExport,
        position: LogPosition,
    ) -> Result<(Bytes, promotion::StoredHandoff<'a>), String> {
        let encode =
            |node: &Node, shard: &ShardDriver| encoding::encode_export(node, shard, export);
        let bytes = Bytes::from(self.try_blocking(encode).await?);
        let handoff = Handoff {
            position,
            shard: ShardState::Encoded(bytes.clone()),
            clients: Vec::new(),
        };
        let group = self.plan.leadership.group;
        Ok((bytes, promotion::store_handoff(node, group, handoff)))
    }

    /// Waits for the commit of `fact`. Returns false if the leadership ends or commits stop first.
    async fn await_commit(&self, fact: u64) -> bool {
        let leadership = &self.plan.leadership;
        let is_committed = || leadership.committed() >= fact;
        let decided = self
            .node
            .log
            .wait_until(|| is_committed() || leadership.has_ended());
        let _ = progress::unless_stalled(|| leadership.committed(), decided).await;
        is_committed()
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

    /// Ends an attempt whose handoff was not delivered. This node still has everything, so it stays
    /// the leader for the next attempt.
    fn handle_send_failure(&mut self, cluster: &Cluster, refusal: &Refusal) {
        self.search
            .record_failure(&self.node, self.plan.to, refusal);
        self.report_failure(cluster, LEADER_STAYS, &refusal.to_string());
        self.apply_decision(cluster, Decision::Stay);
    }

    /// Whether the leadership moves even if that loses messages.
    fn is_forced(&self) -> bool {
        self.is_force_requested || losses::are_all_forced(&self.node)
    }

    /// Reports that the leader stays, and cancels the drain or stop that needs this move.
    fn give_up(&self, cluster: &Cluster, reason: &str) {
        obstacles::record_failure(&self.node, self.plan.leadership.group, self.plan.to, reason);
        succession::forget_attempts(&self.node, self.plan.leadership.group);
        self.report_failure(cluster, LEADER_STAYS, reason);
        let reason = format!("vhost '{}' cannot move: {reason}", self.shard.name);
        hand_over::cancel(&self.node, cluster, &reason);
    }

    /// Reports a transfer without a handoff.
    fn report_transfer(&self, cluster: &Cluster, lost: Option<TransientMessages>, reason: &str) {
        succession::forget_attempts(&self.node, self.plan.leadership.group);
        if let Some(lost) = lost {
            losses::report_total_loss(&self.node, &self.shard, self.plan.leadership.term, lost);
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
        let to = cluster.node_name(self.plan.to);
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
                ("to", &cluster.node_name(self.plan.to)),
                ("connections", &moved_count),
                ("left_out", &(requested_count - moved_count)),
                ("bytes", &bytes),
                ("took_ms", &took_ms),
            ],
        );
    }

    /// Like [`Move::run_blocking`], for work that can fail.
    async fn try_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Node, &ShardDriver) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        self.run_blocking(work).await.ok_or(STOPPING)?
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
        self.shard.publisher_pause.end();
        if let Some(cluster) = &self.node.cluster {
            if !self.is_decided {
                cluster.engine().cancel_transfer(&self.plan.leadership);
            }
            if self.plan.leadership.admits_clients() {
                // Clients may have waited for a transfer that was cancelled.
                cluster.notify_view_changed();
            }
        }
        self.shard.running_move_count.fetch_sub(1, Ordering::AcqRel);
        let running = self.node.moves.running.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(running > 0, "a move has ended that was not counted");
    }
}

/// In debug builds, `MENZIL_TEST_SLOW_EXPORTS` names a file. Exports wait while it exists.
async fn delay_export_for_test() {
    if cfg!(debug_assertions)
        && let Some(file) = std::env::var_os("MENZIL_TEST_SLOW_EXPORTS").map(PathBuf::from)
        && file.is_file()
    {
        log::warn("delaying an export for a test", &[]);
        while file.is_file() {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

const LEADER_STAYS: &str = "a virtual host stays with its leader, because it cannot move safely";
const LOSSY_TRANSFER: &str = "transferring a virtual host without its transient messages; \
                              unacknowledged messages will be delivered again";
