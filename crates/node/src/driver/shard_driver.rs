//! The driver of a shard, which connects one virtual host's state to the journal and the clients.
//! Commands run in a [`Batch`], which locks the shard once for all of them. Connections that get
//! output are collected in a [`FlushList`], and are written after the shard is unlocked.

mod access;
mod audit;
mod batch;
mod blocks;
mod commit_wait;
mod controls;
mod deletions;
mod detached;
mod ingest;
mod link_admission;
mod lock;
mod lockout;
mod moves;
mod mqtt;
mod observe;
mod publisher_pause;
mod resumption;
mod scans;
mod stomp;
mod stories;
mod stream;
mod system_events;
mod transfer;
mod viewer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use menzil_base::entropy::entropy;
use menzil_cluster::CheckpointPosition;
use menzil_core::viewer::ViewerId;
use menzil_core::{
    Counters, Delay, DelaySummary, Effective, Frozen, Object, Output, QUEUES_COUNTED, QueueSummary,
    SessionStats, Shard, Summary, TransientIdentity,
};
use menzil_journal::Freeze;
use menzil_model::fact::PolicyDefinition;
use menzil_model::{ConnectionId, Map, Name, Sequence, ShardId};
use menzil_mqtt::Traffic;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

pub use self::batch::{Batch, FlushList};
pub use self::blocks::BlockReport;
use self::commit_wait::CommitWait;
pub use self::link_admission::LinkAdmission;
use self::lock::TimedMutex;
pub use self::moves::AdmissionGuard;
pub(crate) use self::moves::ShardExport;
pub use self::publisher_pause::PublisherPause;
pub use self::viewer::Viewer;
use super::Node;
use super::connection::ConnectionHandle;
use super::dispatch::LockedOutbounds;
use crate::auth::access::Identity;
use crate::monitoring::meters::{Latencies, Meters};
use crate::monitoring::presence::PresenceQueue;
use crate::storage::commit_log::ShardCommitProgress;

/// A virtual host's state behind its mutex, and the connections and tasks that use it.
pub struct ShardDriver {
    pub id: ShardId,
    pub name: Name,
    /// The shard's commit progress in the journal.
    pub commit_progress: ShardCommitProgress,
    /// When this node began to run the shard.
    pub started_at: std::time::Instant,
    state: TimedMutex<State>,
    is_deleted: AtomicBool,
    blocks: blocks::BlockState,
    scans: scans::Scans,
    detachments: detached::Detachments,
    /// Each client that is entering the shard holds a read guard in its [`AdmissionGuard`]. A
    /// change of leader takes the write lock to wait for these clients.
    admissions: Arc<tokio::sync::RwLock<()>>,
    /// The same mechanism as `admissions`, for HTTP requests that may change the shard.
    requests: Arc<tokio::sync::RwLock<()>>,
    /// Each link that uses the shard holds a receiver in its [`LinkAdmission`].
    links: tokio::sync::watch::Sender<()>,
    pub publisher_pause: PublisherPause,
    /// Whether the handoff was within its limit when a forced move began. This outlasts an attempt
    /// that fails, so that the next one keeps what was published meanwhile.
    pub(crate) has_forced_move_fitted: AtomicBool,
    /// The number of attempts to move this shard that have not ended.
    pub(crate) running_move_count: AtomicU64,
    /// Distinguishes this driver from earlier and later drivers of the same shard.
    serial: u64,
    pub(crate) transient_identity: TransientIdentity,
    /// Connections whose output waits for a commit.
    pub(crate) commit_waiters: Mutex<Vec<Arc<ConnectionHandle>>>,
    /// Notified when the shard's next deadline is earlier than the one its timer is set to.
    pub(crate) deadline_changed: Notify,
    /// Notified when a presence event waits to be published.
    pub(crate) presence_queued: Notify,
    pub(crate) latencies: Mutex<Latencies>,
    /// The output channels of in-process clients. Each item has the index whose commit it waits
    /// for.
    pub(crate) clients: Mutex<Map<ConnectionId, mpsc::UnboundedSender<(u64, Output)>>>,
    /// The output channels of MQTT bridges, in the same form as `clients`.
    pub(crate) bridges:
        Mutex<Map<ConnectionId, mpsc::UnboundedSender<(u64, menzil_core::SessionOutput)>>>,
    /// The latest broker events. The list is empty unless this is the `event_virtual_host`.
    pub recent_events: Mutex<crate::monitoring::events::recent::RecentEvents>,
    /// Traffic received from MQTT clients.
    pub mqtt_received: Mutex<Traffic>,
    /// Traffic sent to MQTT clients.
    pub mqtt_sent: Mutex<Traffic>,
    /// This shard's part of the node's memory for queued QoS 0 messages.
    pub(crate) subscriber_share: crate::resources::subscriber_memory::ShardShare,
    /// How far the shard's body cache limit is reduced below `body_cache_bytes`.
    pub(crate) cache_reduction_bytes: AtomicU64,
    /// The state of message tracing.
    stories: stories::StoryState,
}

/// Identifies one driver. The shard ID alone is not enough, because a deleted virtual host's ID is
/// reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct InstanceId {
    pub(crate) shard: ShardId,
    pub(crate) serial: u64,
}

static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);

struct State {
    shard: Shard,
    connections: Map<ConnectionId, Arc<ConnectionHandle>>,
    /// Connections that are not read while a `basic.get` waits for the journal.
    parked: Vec<Arc<ConnectionHandle>>,
    /// The deadline that the timer is set to.
    timer_deadline: u64,
    commit_wait: CommitWait,
    meters: Meters,
    presence: PresenceQueue,
    /// The user of each subscription through the HTTP API.
    viewer_identities: BTreeMap<ViewerId, Identity>,
    /// Replaces the journal once the virtual host is deleted.
    null_log: Option<crate::storage::null_log::NullLog>,
}

impl ShardDriver {
    pub(crate) fn new(
        id: ShardId,
        name: Name,
        mut shard: Shard,
        commit_progress: ShardCommitProgress,
    ) -> Self {
        // A hold keeps a queue from being deleted automatically while its user has no access. A
        // single node always stores holds in the journal, and a cluster does so once all members
        // can read them.
        if commit_progress.leadership().is_none() {
            shard.enable_durable_holds();
        }
        Self {
            id,
            name,
            transient_identity: shard.ensure_transient_identity((entropy() >> u64::BITS) as u64),
            serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed),
            commit_progress,
            started_at: std::time::Instant::now(),
            state: TimedMutex::new(State {
                shard,
                connections: Map::default(),
                parked: Vec::new(),
                timer_deadline: u64::MAX,
                commit_wait: CommitWait::default(),
                meters: Meters::default(),
                presence: PresenceQueue::default(),
                viewer_identities: BTreeMap::new(),
                null_log: None,
            }),
            is_deleted: AtomicBool::new(false),
            blocks: blocks::BlockState::new(),
            scans: scans::Scans::default(),
            detachments: detached::Detachments::default(),
            admissions: Arc::default(),
            requests: Arc::default(),
            links: tokio::sync::watch::Sender::new(()),
            publisher_pause: PublisherPause::default(),
            has_forced_move_fitted: AtomicBool::new(false),
            running_move_count: AtomicU64::new(0),
            commit_waiters: Mutex::default(),
            presence_queued: Notify::new(),
            deadline_changed: Notify::new(),
            latencies: Mutex::default(),
            clients: Mutex::default(),
            bridges: Mutex::default(),
            recent_events: Mutex::default(),
            mqtt_received: Mutex::default(),
            mqtt_sent: Mutex::default(),
            subscriber_share: crate::resources::subscriber_memory::ShardShare::default(),
            cache_reduction_bytes: AtomicU64::new(0),
            stories: stories::StoryState::default(),
        }
    }

    /// The shard's current time. In a cluster it may differ from the node's.
    #[inline]
    pub fn now_ms(&self, node: &Node) -> u64 {
        let now_ms = node.clock.now_ms();
        self.commit_progress
            .leadership()
            .map_or(now_ms, |leadership| leadership.time_ms(now_ms))
    }

    /// Converts a shard time to system time, in milliseconds since 1970.
    pub fn to_system_time(&self, node: &Node, at_ms: u64) -> u64 {
        match self.commit_progress.leadership() {
            Some(leadership) => at_ms.saturating_sub(leadership.clock_ahead_ms),
            None => node.clock.to_calendar_ms(at_ms),
        }
    }

    /// Moves the connections that waited for a commit to `flush_list`. Called after each of the shard's commits.
    pub(crate) fn take_commit_waiters(&self, now: std::time::Instant, flush_list: &mut FlushList) {
        flush_list.append(&mut self.commit_waiters.lock());
        self.latencies
            .lock()
            .on_commit(self.commit_progress.committed(), now);
        if self.has_stories() {
            self.record_traced_commit_times(now);
        }
    }

    /// Whether the virtual host is deleted or led by another node. Callers must then stop using
    /// this driver.
    pub fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Acquire)
    }

    /// Locks the shard for a batch of commands. Do not await while the batch exists.
    pub fn batch<'a>(&'a self, node: &'a Node) -> Batch<'a> {
        node.reserve_pause.wait_if_needed(&node.journal);
        let mut state = self.state.lock().into_yielding();
        let now_ms = self.now_ms(node);
        state.shard.set_arrival_time(now_ms);
        state.shard.set_trace_time(now_ms);
        // While clients are refused, their queues and sessions must not expire.
        let is_moving = self
            .commit_progress
            .leadership()
            .is_some_and(|leadership| !leadership.admits_clients());
        state.shard.set_locked_out(
            now_ms,
            is_moving || node.maintenance.refuses_all_clients(),
            node.maintenance.is_redirecting(),
        );

        let mut log = node.log.shard_log(self.id, &self.commit_progress);
        // If clients can continue on another leader, a batch should stay within one Raft entry.
        if state.shard.is_resumable()
            && let Some(proposal) = log.proposal()
        {
            proposal.begin_batch();
        }
        Batch {
            node,
            driver: self,
            now_ms,
            barrier: self.commit_progress.leadership_barrier(),
            state,
            log,
            outbounds: LockedOutbounds::default(),
            metrics: None,
            removed_connection: None,
        }
    }

    /// Runs `work` in a batch, then yields the shard's lock and flushes the output.
    pub(crate) fn with_batch<T>(
        &self,
        node: &Node,
        work: impl FnOnce(&mut Batch<'_>, &mut FlushList) -> T,
    ) -> T {
        let mut flush_list = FlushList::new();
        let mut batch = self.batch(node);
        let result = work(&mut batch, &mut flush_list);
        batch.yield_lock();
        node.flush(&mut flush_list);
        result
    }

    /// Locks the shard for a short read, then passes the lock to a waiting thread.
    pub fn inspect<T>(&self, read: impl FnOnce(&Shard) -> T) -> T {
        let state = self.state.lock();
        let result = read(&state.shard);
        state.unlock_fair();
        result
    }

    /// Returns the virtual host's statistics, with the queues sorted by name. The lock is released
    /// between groups of queues, so the result is not an atomic snapshot.
    pub fn stats(&self) -> (Summary, Counters, Vec<QueueSummary>) {
        let (mut summary, counters) = {
            let shard = &self.state.lock().shard;
            (shard.summary_of_objects(), shard.counters())
        };
        let mut queues = Vec::new();
        let mut start = 0;
        loop {
            let state = self.state.lock();
            let has_more = state
                .shard
                .summarize_queues(start, &mut summary, &mut queues);
            state.unlock_fair();
            if !has_more {
                break;
            }
            start += QUEUES_COUNTED;
        }
        queues.sort_by(|a, b| a.name.cmp(&b.name));
        // A queue appears twice if it was deleted and declared again meanwhile.
        queues.dedup_by(|a, b| a.name == b.name);
        (summary, counters, queues)
    }

    /// Applies the limits of MQTT sessions that were last loaded.
    pub(crate) fn update_session_limits(&self, node: &Node) {
        let mut state = self.state.lock();
        let limits = node.vhost_settings.borrow().session_limits;
        state.shard.set_session_limits(limits);
    }

    /// Returns the statistics of the MQTT sessions, the counters and the number of retained topics.
    pub(crate) fn session_stats(&self) -> (SessionStats, Counters, u64) {
        let mut stats = SessionStats::default();
        let mut start = 0;
        loop {
            let state = self.state.lock();
            let has_more = state.shard.count_sessions(start, &mut stats);
            if !has_more {
                return (stats, state.shard.counters(), state.shard.retained_count());
            }
            state.unlock_fair();
            start += QUEUES_COUNTED;
        }
    }

    /// The statistics of one queue, if it exists.
    pub fn queue_stats(&self, queue: &[u8]) -> Option<QueueSummary> {
        self.state.lock().shard.queue_summary(queue)
    }

    /// All policies.
    pub fn policies(&self) -> Vec<PolicyDefinition> {
        self.state.lock().shard.policies().cloned().collect()
    }

    /// The effective settings of an exchange or queue.
    pub fn effective_settings(&self, object: &Object) -> Option<Effective> {
        self.state.lock().shard.effective(object)
    }

    /// Summaries of the delayed-message exchanges; see [`Shard::delays`].
    pub fn delay_summaries(&self) -> Vec<DelaySummary> {
        self.state.lock().shard.delays()
    }

    /// Lists up to `count` delayed messages with a sequence above `after`. Returns `None` if the
    /// exchange does not delay messages.
    pub fn list_delayed_messages(
        &self,
        exchange: &[u8],
        after: Sequence,
        count: usize,
    ) -> Option<Vec<Delay>> {
        let state = self.state.lock();
        state.shard.list_delays(exchange, after, count)
    }

    /// Returns a snapshot of the durable state and the matching journal position, or `None` if the
    /// virtual host is deleted. As much as possible is copied beforehand, releasing the lock
    /// between steps.
    pub(crate) fn freeze(&self, node: &Node) -> Option<(Frozen, Freeze)> {
        self.freeze_with(node, || node.journal.freeze(self.id))
    }

    /// As [`ShardDriver::freeze`] in a cluster. Returns once that state is committed.
    pub(crate) fn freeze_leader(&self, node: &Node) -> Option<(Frozen, CheckpointPosition)> {
        let leadership = self.commit_progress.leadership()?;
        let (frozen, ()) =
            self.freeze_with(node, || leadership.begin_proposal().request_checkpoint())?;
        let position = node.log.wait_blocking(|| {
            let position = leadership.take_checkpoint_position();
            // Returning `Some` ends the wait. It ends without a checkpoint position if the
            // leadership is over.
            if position.is_some() || leadership.is_log_closed() {
                Some(position)
            } else {
                None
            }
        });
        Some((frozen, position?))
    }

    /// Copies the durable state, and calls `record_position` before the lock is released, so that
    /// the position matches the copy.
    fn freeze_with<T>(
        &self,
        node: &Node,
        record_position: impl FnOnce() -> T,
    ) -> Option<(Frozen, T)> {
        let mut draft = self.state.lock().shard.draft();
        loop {
            let mut state = self.state.lock();
            let has_more = state.shard.copy_queues(&mut draft);
            state.unlock_fair();
            if !has_more {
                break;
            }
        }
        let mut state = self.state.lock();
        if self.is_deleted() {
            return None;
        }
        state
            .shard
            .finish(&mut node.log.shard_log(self.id, &self.commit_progress));
        let frozen = state.shard.freeze_draft(draft);
        Some((frozen, record_position()))
    }

    /// Prepares the shard for a clean shutdown.
    pub(crate) fn stop(&self, node: &Node) {
        let mut log = node.log.shard_log(self.id, &self.commit_progress);
        self.state.lock().shard.stop(&mut log);
    }

    /// Tells the connection of an MQTT session, if it has one, that another is about to replace it.
    /// The receiver completes when that connection has executed its arrived input or has left.
    pub fn announce_takeover(
        &self,
        client_id: &[u8],
    ) -> Option<tokio::sync::oneshot::Receiver<()>> {
        // The lock keeps the connection from leaving before it has the request.
        let state = self.state.lock();
        let session = state.shard.session_id(client_id)?;
        let id = state.shard.session_client(session)?.connection?;
        Some(state.connections.get(&id)?.announce_takeover())
    }
}
