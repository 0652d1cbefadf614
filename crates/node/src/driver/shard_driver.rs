//! The driver of a shard, which connects one virtual host's state to the journal and the clients.
//! Commands run in a [`Batch`], which locks the shard once for all of them. Connections that get
//! output are collected in a [`FlushList`], and are written after the shard is unlocked.

mod access;
mod audit;
mod ingest;
mod lock;
mod lockout;
mod moves;
mod mqtt;
mod observe;
mod resumption;
mod stomp;
mod stories;
mod stream;
mod transfer;
mod viewer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use menzil_cluster::{Barrier, CheckpointPosition};
use menzil_core::{
    ChannelKey, Command, Counters, Definition, Delay, DelaySummary, Effective, Frozen, Object,
    Output, PublishRef, QUEUES_COUNTED, QUEUES_PER_SCAN, QueueSummary, Refusal, ReplayError,
    SessionStats, Shard, Summary, TopicPublish,
};
use menzil_journal::Freeze;
use menzil_model::fact::PolicyDefinition;
use menzil_model::{ConnectionId, DeliveryTag, Map, Name, Sequence, ShardId};
use menzil_mqtt::Traffic;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use self::lock::{TimedMutex, YieldingGuard};
pub use self::moves::AdmissionGuard;
pub(crate) use self::moves::ShardExport;
pub use self::viewer::Viewer;
use super::Node;
use super::connection::{ConnectionHandle, OutboundGuard};
use super::dispatch::{EffectDispatcher, LockedOutbounds, stop_if_panicking};
use crate::monitoring::meters::histogram::BYTES;
use crate::monitoring::meters::{Latencies, Meters};
use crate::storage::commit_log::{ShardCommitProgress, ShardLog};

/// A virtual host's state behind its mutex, and the connections and tasks that use it.
pub struct ShardDriver {
    pub id: ShardId,
    pub name: Name,
    /// The shard's commit progress in the journal.
    pub commit_progress: ShardCommitProgress,
    state: TimedMutex<State>,
    is_deleted: AtomicBool,
    /// Each [`AdmissionGuard`] holds a read guard, so a change of leader can wait for the clients that
    /// are entering the shard by taking the write lock.
    admissions: Arc<tokio::sync::RwLock<()>>,
    /// The same mechanism as `admissions`, for HTTP requests that may change the shard.
    requests: Arc<tokio::sync::RwLock<()>>,
    /// Distinguishes this driver from earlier and later drivers of the same shard.
    serial: u64,
    /// Connections whose output waits for a commit.
    pub(crate) commit_waiters: Mutex<Vec<Arc<ConnectionHandle>>>,
    /// Notified when the shard's next deadline is earlier than the one its timer is set to.
    pub(crate) deadline_changed: Notify,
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

/// Identifies a virtual host among all that have used, or will use, the same shard.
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
    meters: Meters,
    /// Replaces the journal once the virtual host is deleted.
    null_log: Option<crate::storage::null_log::NullLog>,
}

impl ShardDriver {
    pub(crate) fn new(
        id: ShardId,
        name: Name,
        mut shard: Shard,
        marks: ShardCommitProgress,
    ) -> Self {
        // In a cluster, this feature depends on the feature level and is enabled separately.
        if marks.leadership().is_none() {
            shard.enable_durable_holds();
        }
        Self {
            id,
            name,
            serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed),
            commit_progress: marks,
            state: TimedMutex::new(State {
                shard,
                connections: Map::default(),
                parked: Vec::new(),
                timer_deadline: u64::MAX,
                meters: Meters::default(),
                null_log: None,
            }),
            is_deleted: AtomicBool::new(false),
            admissions: Arc::default(),
            requests: Arc::default(),
            commit_waiters: Mutex::default(),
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

    /// Moves the connections that waited for a commit to `released`. Called after each commit.
    pub(crate) fn take_commit_waiters(&self, now: std::time::Instant, released: &mut FlushList) {
        released.append(&mut self.commit_waiters.lock());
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
        let mut from = 0;
        loop {
            let state = self.state.lock();
            let has_more = state
                .shard
                .summarize_queues(from, &mut summary, &mut queues);
            state.unlock_fair();
            if !has_more {
                break;
            }
            from += QUEUES_COUNTED;
        }
        queues.sort_by(|a, b| a.name.cmp(&b.name));
        // A queue appears twice if it was deleted and declared again meanwhile.
        queues.dedup_by(|a, b| a.name == b.name);
        (summary, counters, queues)
    }

    /// As [`ShardDriver::stats`] for MQTT sessions. Also returns the number of retained topics.
    pub(crate) fn session_stats(&self) -> (SessionStats, Counters, u64) {
        let mut stats = SessionStats::default();
        let mut from = 0;
        loop {
            let state = self.state.lock();
            if !state.shard.count_sessions(from, &mut stats) {
                return (stats, state.shard.counters(), state.shard.retained_count());
            }
            state.unlock_fair();
            from += QUEUES_COUNTED;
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
        let cut = node.log.wait_blocking(|| {
            let cut = leadership.take_checkpoint_position();
            // Returning `Some` ends the wait. It ends without a checkpoint position if the
            // leadership is over.
            if cut.is_some() || leadership.is_log_closed() {
                Some(cut)
            } else {
                None
            }
        });
        Some((frozen, cut?))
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

    /// Estimates the size of the shard's checkpoint in bytes.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let mut bytes = self.inspect(Shard::checkpoint_bytes_of_topology);
        let mut from = 0;
        while let Some(queue_bytes) = self.inspect(|shard| shard.checkpoint_bytes_of_queues(from)) {
            bytes += queue_bytes;
            from += QUEUES_PER_SCAN;
        }
        bytes
    }

    /// Prepares the shard for a clean shutdown.
    pub(crate) fn stop(&self, node: &Node) {
        let mut log = node.log.shard_log(self.id, &self.commit_progress);
        self.state.lock().shard.stop(&mut log);
    }
}

/// A shard locked for a batch of commands. Dropping it unlocks the shard; the caller then flushes
/// the connections that received output with [`Node::flush`].
pub struct Batch<'a> {
    node: &'a Node,
    driver: &'a ShardDriver,
    now_ms: u64,
    /// In a cluster, delays replies until a commit shows that this node still leads.
    barrier: Barrier,
    log: ShardLog<'a>,
    /// The output encoders of the connections that this batch has locked.
    outbounds: LockedOutbounds,
    metrics: Option<observe::BatchMetrics<'a>>,
    /// The connection that was removed during this batch.
    removed_connection: Option<Arc<ConnectionHandle>>,
    /// The shard's lock. It is dropped last, because the next holder may need the journal, which
    /// `log` has locked.
    state: YieldingGuard<'a, State>,
}

/// Connections that have new output and must be flushed.
pub type FlushList = Vec<Arc<ConnectionHandle>>;

impl Batch<'_> {
    /// Ends the batch, and lets a waiting thread have the shard first. Long operations call this
    /// between their batches.
    pub fn yield_lock(mut self) {
        self.state.should_yield = true;
    }

    pub fn add_connection(&mut self, connection: &Arc<ConnectionHandle>) {
        self.state
            .connections
            .insert(connection.id, Arc::clone(connection));
    }

    pub fn remove_connection(&mut self, id: ConnectionId) {
        if let Some(connection) = self.state.connections.remove(&id) {
            // A move must not wait for a connection that has left.
            drop(connection.take_move_request());
            self.removed_connection = Some(connection);
        }
    }

    /// Returns credit to the shard for the deliveries that the connection has sent.
    pub fn return_credit(&mut self, connection: &ConnectionHandle, flush_list: &mut FlushList) {
        let bytes = connection.take_delivery_credit(1);
        if bytes > 0 {
            self.execute(
                Command::Drained {
                    connection: connection.id,
                    bytes,
                },
                flush_list,
            );
        }
    }

    /// Executes one command and dispatches its effects.
    pub fn execute(&mut self, command: Command, flush_list: &mut FlushList) {
        self.count_command(&command);
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.execute(effects.now_ms, command, log, &mut effects);
    }

    /// As [`Batch::execute`], for a publish that borrows from the read buffer.
    pub fn publish(
        &mut self,
        channel: ChannelKey,
        publish: &PublishRef<'_>,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.publish_in_place(effects.now_ms, channel, publish, log, &mut effects);
        drop(effects);
        let sizes = &mut self.state.meters.amqp_sizes;
        sizes.observe(&BYTES, publish.body_bytes(), 1);
    }

    /// As [`Batch::publish`], on a link of AMQP 1.0.
    pub fn publish_amqp1(
        &mut self,
        transfer: &menzil_amqp1::Transfer<'_>,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.expect_transfer(transfer.channel, transfer.delivery);
        shard.publish_in_place(
            effects.now_ms,
            transfer.channel,
            &transfer.publish,
            log,
            &mut effects,
        );
        drop(effects);
        let sizes = &mut self.state.meters.amqp1_sizes;
        sizes.observe(&BYTES, transfer.publish.body_bytes(), 1);
    }

    /// As [`Batch::execute`], for a topic publish that borrows from the read buffer.
    pub fn publish_topic(
        &mut self,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.publish_topic(effects.now_ms, connection, publish, log, &mut effects);
        drop(effects);
        let sizes = &mut self.state.meters.mqtt_sizes;
        sizes.observe(&BYTES, publish.payload_bytes(), 1);
    }

    /// Replays a dead-lettered message. Returns `None` if its entry is not ready or has expired,
    /// and otherwise the targets that were left out or may discard it; see
    /// [`Shard::replay_ready_entry`].
    pub(crate) fn replay_ready_entry(
        &mut self,
        entry: menzil_core::ReplayedEntry<'_>,
        message: menzil_core::ReplayedMessage<'_>,
        flush_list: &mut FlushList,
    ) -> Option<Result<Vec<menzil_core::TargetName>, ReplayError>> {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.replay_ready_entry(effects.now_ms, entry, message, log, &mut effects)
    }

    /// Publishes the current value of an MQTT `$SYS` topic.
    pub(crate) fn publish_sys_topic(
        &mut self,
        topic: &str,
        value: &str,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.set_system_topic(effects.now_ms, (topic, value), log, &mut effects);
    }

    /// Applies one imported definition, and returns whether it changed anything. The caller has
    /// reserved the disk space, so a full disk refuses nothing.
    pub fn apply_definition(
        &mut self,
        definition: Definition<'_>,
        flush_list: &mut FlushList,
    ) -> Result<bool, Refusal> {
        self.log.is_space_reserved = true;
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.define(effects.now_ms, definition, log, &mut effects)
    }

    /// Sets a policy, and replaces any policy of the same name.
    pub fn set_policy(
        &mut self,
        policy: PolicyDefinition,
        flush_list: &mut FlushList,
    ) -> Result<(), Refusal> {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.set_policy(effects.now_ms, policy, log, &mut effects)?;
        Ok(())
    }

    /// Removes a policy or an operator policy. Returns false if there is no such policy.
    pub fn clear_policy(
        &mut self,
        name: &Name,
        is_operator: bool,
        flush_list: &mut FlushList,
    ) -> bool {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard
            .clear_policy(effects.now_ms, name, is_operator, log, &mut effects)
            .is_some()
    }

    /// Cancels a delayed message. Returns false if there is no such message.
    pub fn cancel_delayed_message(
        &mut self,
        exchange: &[u8],
        number: Sequence,
        flush_list: &mut FlushList,
    ) -> bool {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.cancel_delay(effects.now_ms, exchange, number, log, &mut effects)
    }

    /// Whether a policy change is still being applied to existing objects.
    pub fn is_applying_policies(&self) -> bool {
        self.state.shard.is_applying_policies()
    }

    /// Whether calling [`Batch::prefetch_routes`] is worthwhile for this shard.
    pub fn can_prefetch_routes(&self) -> bool {
        self.state.shard.should_prefetch()
    }

    /// Loads the routes of upcoming publishes into the CPU cache. Each pair is an exchange name and
    /// a routing key.
    pub fn prefetch_routes(&self, keys: &[(&[u8], &[u8])]) {
        self.state.shard.prefetch_routes(keys);
    }

    /// As [`Batch::execute`], for several acknowledgements.
    pub fn acknowledge(
        &mut self,
        channel: ChannelKey,
        delivery_tags: &[DeliveryTag],
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.acknowledge_each(effects.now_ms, channel, delivery_tags, log, &mut effects);
    }

    /// Runs the shard's timed work that is due, such as message expiry.
    pub fn run_timers(&mut self, flush_list: &mut FlushList) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.expire(effects.now_ms, log, &mut effects);
        drop(effects);
        // The calling timer sleeps until this deadline.
        self.state.timer_deadline = self.deadline();
    }

    /// Takes the delayed messages that reached no queue since the last call.
    pub(crate) fn take_unroutable_delayed(&mut self) -> Vec<menzil_core::UnroutableDelayed> {
        self.state.shard.take_unroutable_delayed()
    }

    /// Finds a connection of the shard, or the one that this batch has removed.
    fn find_connection(&self, id: ConnectionId) -> Option<&Arc<ConnectionHandle>> {
        match &self.removed_connection {
            Some(removed) if removed.id == id => Some(removed),
            _ => self.state.connections.get(&id),
        }
    }

    /// Borrows what a command needs: the shard, the dispatcher of its effects, and its log.
    fn parts<'b>(
        &'b mut self,
        flush_list: &'b mut FlushList,
    ) -> (
        &'b mut Shard,
        EffectDispatcher<'b>,
        &'b mut dyn menzil_core::Log,
    ) {
        let State {
            shard,
            connections,
            null_log,
            ..
        } = &mut *self.state;
        let effects = EffectDispatcher {
            now_ms: self.now_ms,
            node: self.node,
            driver: self.driver,
            connections,
            barrier: &mut self.barrier,
            outbounds: &mut self.outbounds,
            flush_list,
        };
        match null_log {
            None => (shard, effects, &mut self.log),
            Some(null_log) => (shard, effects, null_log),
        }
    }

    /// Locks a connection's outbound until the batch ends. During a batch, outbounds must be locked
    /// only through this method.
    pub fn outbound(
        &mut self,
        connection: &Arc<ConnectionHandle>,
        flush_list: &mut FlushList,
    ) -> Option<&mut OutboundGuard> {
        self.outbounds.outbound(connection, flush_list)
    }

    /// The number of entries lost so far because their record could not be read.
    pub(crate) fn damaged_count(&self) -> u64 {
        self.state.shard.counters().damaged
    }

    /// The time of the shard's next timed work, or `u64::MAX` if there is none.
    pub(crate) fn deadline(&self) -> u64 {
        self.state.shard.deadline().unwrap_or(u64::MAX)
    }

    /// Stops reading from a connection one of whose channels waits for the journal.
    #[inline]
    pub fn pause_reading(&mut self, connection: &Arc<ConnectionHandle>) {
        if self.state.shard.parked_bytes(connection.id).is_some()
            && !connection.is_read_paused.swap(true, Ordering::AcqRel)
        {
            self.state.parked.push(Arc::clone(connection));
        }
    }

    /// Resumes reading from the connections whose channels no longer wait for the journal.
    fn unpark(&mut self) {
        let State { shard, parked, .. } = &mut *self.state;
        parked.retain(|connection| {
            let stays = shard.parked_bytes(connection.id).is_some();
            if !stays {
                connection.is_read_paused.store(false, Ordering::Release);
                connection.wake.notify_one();
            }
            stays
        });
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        stop_if_panicking();
        self.outbounds.unlock_all();
        if self.state.null_log.is_none() {
            self.update_qos0_limit();
            self.state.shard.finish(&mut self.log);
            if self.driver.commit_progress.leadership().is_some() {
                self.queue_progress();
                self.track_removed_records();
            }
        }

        // Make sure that the commits for which this batch's output waits will happen.
        if self.outbounds.awaited_index > self.driver.commit_progress.committed() {
            self.log.mark_awaited(self.outbounds.awaited_index);
        }
        if let Some(index) = self.barrier.awaited_index()
            && let Some(proposal) = self.log.proposal()
        {
            proposal.request_commit_through(index);
        }

        self.record_metrics();
        if self.state.shard.has_stories() {
            self.complete_traced_steps();
        }
        self.forward_events();
        if !self.state.parked.is_empty() {
            self.unpark();
        }

        let deadline = self.deadline();
        if deadline < self.state.timer_deadline {
            self.state.timer_deadline = deadline;
            self.driver.deadline_changed.notify_one();
        }
    }
}
