//! A batch of commands that run while a shard is locked once.
//!
//! Each command appends its facts to the shard's log, and its effects are encoded into the
//! *outbounds*, the output buffers of the connections. The work that is needed only once for all
//! commands, such as requesting a commit, is done when the batch is dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_cluster::Barrier;
use menzil_core::{
    ChannelKey, Command, Definition, PendingPublish, PublishBlock, PublishRef, Refusal,
    ReplayError, Shard, Stage, TopicPublish,
};
use menzil_model::fact::PolicyDefinition;
use menzil_model::{ConnectionId, DeliveryTag, Name, Sequence};

use super::lock::YieldingGuard;
use super::{ShardDriver, State, observe};
use crate::driver::Node;
use crate::driver::connection::{ConnectionHandle, OutboundGuard};
use crate::driver::dispatch::{EffectDispatcher, LockedOutbounds, stop_if_panicking};
use crate::monitoring::meters::histogram::BYTES;
use crate::storage::commit_log::ShardLog;

/// A shard locked for a batch of commands. Dropping it unlocks the shard; the caller then flushes
/// the connections that received output with [`Node::flush`].
pub struct Batch<'a> {
    pub(super) node: &'a Node,
    pub(super) driver: &'a ShardDriver,
    pub(super) now_ms: u64,
    /// In a cluster, delays replies until a commit shows that this node still leads.
    pub(super) barrier: Barrier,
    pub(super) log: ShardLog<'a>,
    /// The output encoders of the connections that this batch has locked.
    pub(super) outbounds: LockedOutbounds,
    pub(super) metrics: Option<observe::BatchMetrics<'a>>,
    /// The connection that was removed during this batch.
    pub(super) removed_connection: Option<Arc<ConnectionHandle>>,
    /// The shard's lock. It is dropped last, because the next holder may need the journal, which
    /// `log` has locked.
    pub(super) state: YieldingGuard<'a, State>,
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
            // Dropping the request tells a planned change of leader not to wait for this
            // connection.
            drop(connection.take_move_request());
            drop(connection.take_detach_request());
            self.removed_connection = Some(connection);
        }
    }

    /// Tells the shard how many bytes of deliveries the connection has sent, so that the shard can
    /// deliver more.
    pub fn return_credit(&mut self, connection: &ConnectionHandle, flush_list: &mut FlushList) {
        let bytes_min = 1;
        let bytes = connection.take_delivery_credit(bytes_min);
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

    /// Returns the block that a publish would meet; see [`Shard::find_publish_block`].
    pub fn find_publish_block(
        &mut self,
        connection: ConnectionId,
        pending: PendingPublish<'_>,
    ) -> Option<PublishBlock> {
        self.state.shard.find_publish_block(connection, pending)
    }

    /// See [`Shard::set_bridge_block`].
    pub(crate) fn set_bridge_block(&mut self, connection: ConnectionId, block: &PublishBlock) {
        self.state.shard.set_bridge_block(connection, block);
    }

    /// See [`Shard::set_waiting`].
    pub fn set_waiting(&mut self, connection: ConnectionId, is_waiting: bool) {
        self.state
            .shard
            .set_waiting(self.now_ms, connection, is_waiting);
    }

    /// Returns the block that the commit of a channel's transaction meets; see
    /// [`Shard::find_commit_block`].
    pub fn find_commit_block(
        &mut self,
        channel: ChannelKey,
        measure_disk: fn(&Node) -> (Stage, u64),
    ) -> Option<PublishBlock> {
        let measure_disk = || {
            self.driver.blocks.request_review();
            measure_disk(self.node)
        };
        self.state.shard.find_commit_block(channel, measure_disk)
    }

    /// Returns whether a publish may pass its block; see [`Shard::try_pass_block`].
    pub fn try_pass_block(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        bytes: Option<u64>,
    ) -> bool {
        self.state.shard.try_pass_block(connection, block, bytes)
    }

    /// See [`Shard::try_use_link_credit`].
    pub(crate) fn try_use_link_credit(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        bytes: u64,
    ) -> bool {
        self.state
            .shard
            .try_use_link_credit(connection, block, bytes)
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

    /// Publishes a message under `$SYS/` that is not retained.
    pub(crate) fn publish_sys_message(
        &mut self,
        topic: &str,
        text: &str,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.publish_system_message(effects.now_ms, topic, text, log, &mut effects);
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
        sequence: Sequence,
        flush_list: &mut FlushList,
    ) -> bool {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.cancel_delay(effects.now_ms, exchange, sequence, log, &mut effects)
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
        let committed = self.driver.commit_progress.committed();
        let has_stalled = self.state.commit_wait.has_stalled(committed, self.now_ms);
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.set_commits_stalled(has_stalled);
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
    pub(super) fn find_connection(&self, id: ConnectionId) -> Option<&Arc<ConnectionHandle>> {
        match &self.removed_connection {
            Some(removed) if removed.id == id => Some(removed),
            _ => self.state.connections.get(&id),
        }
    }

    /// Borrows what a command needs: the shard, the dispatcher of its effects, and its log.
    pub(super) fn parts<'b>(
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
        let waits_for_journal = self.state.shard.parked_bytes(connection.id).is_some();
        if waits_for_journal && !connection.is_read_paused.swap(true, Ordering::AcqRel) {
            self.state.parked.push(Arc::clone(connection));
        }
    }

    /// Resumes reading from the connections whose channels no longer wait for the journal.
    fn resume_reading(&mut self) {
        let State { shard, parked, .. } = &mut *self.state;
        parked.retain(|connection| {
            let is_still_waiting = shard.parked_bytes(connection.id).is_some();
            if !is_still_waiting {
                connection.is_read_paused.store(false, Ordering::Release);
                connection.wake.notify_one();
            }
            is_still_waiting
        });
    }

    /// Requests the commits for which the output of this batch waits.
    fn request_awaited_commits(&mut self) {
        let awaited = self.outbounds.awaited_index;
        let committed = self.driver.commit_progress.committed();
        if awaited > committed {
            self.log.mark_awaited(awaited);
            self.state
                .commit_wait
                .record(awaited, committed, self.now_ms);
        }
        if let Some(index) = self.barrier.awaited_index()
            && let Some(proposal) = self.log.proposal()
        {
            proposal.request_commit_through(index);
        }
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        stop_if_panicking();
        self.outbounds.unlock_all();
        let is_vhost_deleted = self.state.null_log.is_some();
        if !is_vhost_deleted {
            self.update_qos0_limit();
            self.state.shard.finish(&mut self.log);
            if self.driver.commit_progress.leadership().is_some() {
                // These steps serve the clients that can continue on the next leader.
                self.queue_progress();
                self.track_removed_records();
                self.check_detached_backlog();
            }
        }

        self.request_awaited_commits();

        self.record_metrics();
        // A story is the recorded steps of one traced message.
        if self.state.shard.has_stories() {
            self.complete_traced_steps();
        }
        self.forward_events();
        if !self.state.parked.is_empty() {
            self.resume_reading();
        }

        let deadline = self.deadline();
        if deadline < self.state.timer_deadline {
            self.state.timer_deadline = deadline;
            self.driver.deadline_changed.notify_one();
        }
    }
}
