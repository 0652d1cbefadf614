//! Shard operations for the catalog, permission changes and exports.
//!
//! A *hold* keeps a queue from being deleted automatically while its user is prevented from using
//! it. A *link* is a shovel, a federation link or an MQTT bridge.

use std::sync::atomic::Ordering;

use menzil_core::{ChannelKey, Log as _, Outline, Refusal, Request, Shard, Subject};
use menzil_model::{ConnectionId, Fact, Name, QueueId};

use super::{Batch, FlushList, InstanceId, ShardDriver, State};
use crate::driver::Node;
use crate::metadata::catalog::{Limits, VirtualHost};
use crate::monitoring::meters::Totals;
use crate::storage::null_log::NullLog;

impl ShardDriver {
    pub(crate) fn instance_id(&self) -> InstanceId {
        InstanceId {
            shard: self.id,
            serial: self.serial,
        }
    }

    /// Applies the virtual host's limits, defaults and traces from the catalog.
    pub(crate) fn apply_catalog_entry(&self, entry: &VirtualHost) {
        self.state
            .lock()
            .shard
            .set_virtual_host_options(entry.options());
        self.set_quota(entry.limits.get(Limits::BYTES));
        self.set_tracing(entry.tracing);
        self.apply_stored_traces(&entry.message_traces);
    }

    /// Enables the features of the cluster's feature level.
    pub(crate) fn set_feature_level(&self, level: u32) {
        self.state.lock().shard.set_feature_level(level);
    }

    /// Starts to store holds in the journal, including those that are only in memory so far.
    pub(crate) fn enable_durable_holds(&self, node: &Node) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, _, log) = batch.parts(flush_list);
            shard.upgrade_to_durable_holds(log);
        });
    }

    /// Tells the shard which queues links read, and who created those links.
    pub fn apply_link_sources(&self, node: &Node) {
        let sources = node
            .link_sources
            .lock()
            .get(&self.name)
            .cloned()
            .unwrap_or_default();
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.set_link_sources(sources.names);
            shard.set_link_creators(&sources.creators, log);
            shard.delete_unused_link_sources(effects.now_ms, log, &mut effects);
        });
    }

    /// Puts a queue on hold if `user`, who has lost access, has used it.
    pub(crate) fn hold_queue_if_used_by(&self, node: &Node, queue: &Name, user: &Name) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, _, log) = batch.parts(flush_list);
            shard.hold_queue_for_user(queue, user, log);
        });
    }

    /// Removes `user` from the users of a queue, without putting the queue on hold.
    pub(crate) fn remove_queue_user(&self, node: &Node, queue: &Name, user: &Name) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, _, log) = batch.parts(flush_list);
            shard.remove_queue_user(queue, user, log);
        });
    }

    /// Puts the named queue on hold, if it is durable and could expire or be auto-deleted.
    pub fn hold_queue(&self, node: &Node, queue: &Name) {
        self.with_batch(node, |batch, flush_list| {
            if let Some(id) = batch.shard().topology().queue(queue.as_bytes()) {
                batch.hold_queue_by_id(id, flush_list);
            }
        });
    }

    /// Blocks until the current policies apply to every queue and exchange. Async tasks must not
    /// call it.
    pub fn finish_applying_policies(&self, node: &Node) {
        let mut is_applying = true;
        while is_applying {
            is_applying = self.with_batch(node, |batch, flush_list| {
                if batch.is_applying_policies() {
                    // Policies are applied in steps, as part of the shard's timed work.
                    batch.run_timers(flush_list);
                }
                batch.is_applying_policies()
            });
        }
    }

    /// Empties the shard and returns its former state and counters. A single node records this as
    /// the deletion of the virtual host. Remaining users of the driver see an empty shard that
    /// writes nothing to the journal.
    pub(in crate::driver) fn take_state(&self, node: &Node) -> (Shard, Totals) {
        self.take_state_locked(node, &mut self.state.lock())
    }

    pub(super) fn take_state_locked(&self, node: &Node, state: &mut State) -> (Shard, Totals) {
        let empty = Shard::new(node.shards.settings.clone());
        if self.is_deleted() {
            // A planned change of leader has already taken the shard's state.
            return (empty, Totals::default());
        }
        if self.commit_progress.leadership().is_none() {
            let mut log = node.log.shard_log(self.id, &self.commit_progress);
            log.append(&Fact::VirtualHostDeleted, 0);
        }
        self.is_deleted.store(true, Ordering::Release);
        self.clients.lock().clear();
        self.bridges.lock().clear();
        self.detachments.publisher_pause.end();
        state.shard.clear_viewers();
        // Reporting 0 bytes gives up this shard's share of the subscriber memory.
        node.subscriber_memory.limit_for(&self.subscriber_share, 0);
        state.null_log = Some(NullLog::default());
        let totals = self.totals_of(state);
        (std::mem::replace(&mut state.shard, empty), totals)
    }

    /// Collects the definitions for an export, releasing the lock between steps.
    pub fn collect_definitions(&self) -> Outline {
        let mut state = self.state.lock();
        let mut outline = state.shard.begin_outline();
        while state.shard.outline_queues(&mut outline) {
            // Let a waiting thread have the lock before the next step.
            state.yield_and_relock();
        }
        state.unlock_fair();
        outline.copy_exchanges();
        outline
    }
}

impl Batch<'_> {
    /// Marks a connection as about to be closed by the broker. Closing it then destroys nothing
    /// that a crash would keep; see [`Shard::interrupt`].
    pub fn interrupt(&mut self, connection: ConnectionId) {
        self.state.shard.interrupt(connection);
    }

    /// Puts a connection's session, and the queues that it consumes from, on hold.
    pub fn hold_connection_queues(&mut self, connection: ConnectionId) {
        let mut flush_list = FlushList::new();
        let (shard, _, log) = self.parts(&mut flush_list);
        shard.hold_connection_queues(connection, log);
    }

    /// Puts a hold on a queue; see [`Shard::hold_queue`]. Call it before the channel's consumer of
    /// that queue is cancelled for lack of a permission.
    pub fn hold_queue(&mut self, channel: ChannelKey, name: &[u8], flush_list: &mut FlushList) {
        let (shard, _, log) = self.parts(flush_list);
        shard.exempt_from_failure_count(channel);
        if let Some(id) = shard.topology().queue(name) {
            shard.hold_queue(id, log);
        }
    }

    /// Puts a queue on hold, if it is durable and could expire or be auto-deleted.
    pub fn hold_queue_by_id(&mut self, id: QueueId, flush_list: &mut FlushList) {
        let (shard, _, log) = self.parts(flush_list);
        shard.hold_queue(id, log);
    }

    /// Ends the hold of an MQTT session whose client may read it again.
    pub fn end_session_hold(&mut self, connection: ConnectionId, flush_list: &mut FlushList) {
        let (shard, _, log) = self.parts(flush_list);
        shard.end_session_hold(connection, log);
    }

    /// Records that the channel's user reads a queue.
    pub(crate) fn record_reader(
        &mut self,
        channel: ChannelKey,
        queue: &Name,
        flush_list: &mut FlushList,
    ) {
        let (shard, _, log) = self.parts(flush_list);
        if let Some(id) = shard.topology().queue(queue.as_bytes()) {
            let is_reader = true;
            shard.record_queue_user(channel, id, is_reader, log);
        }
    }

    /// Applies [`Batch::interrupt`] to all connections, before a planned shutdown.
    pub(crate) fn interrupt_all(&mut self) {
        let mut flush_list = FlushList::new();
        let (shard, _, log) = self.parts(&mut flush_list);
        shard.interrupt_all(log);
    }

    /// Prepares a change of leader in which the next leader gets only the log. This records which
    /// messages were never delivered, so that they are not flagged as redelivered, and renews the
    /// MQTT sessions that are due.
    pub(crate) fn prepare_transfer(&mut self) {
        let mut flush_list = FlushList::new();
        let (shard, effects, log) = self.parts(&mut flush_list);
        shard.renew_due_sessions(effects.now_ms, log);
        shard.record_undelivered(log);
    }

    /// Read-only access to the shard.
    pub fn shard(&self) -> &Shard {
        &self.state.shard
    }

    /// Records the cluster node to which a client is connected.
    pub fn set_connection_node(&mut self, connection: ConnectionId, node: u64) {
        self.state.shard.set_connection_node(connection, node);
    }

    /// Refuses a request that is not permitted, and closes its channel. `request` is `None` for a
    /// publish.
    pub fn deny(
        &mut self,
        channel: ChannelKey,
        request: Option<&Request>,
        refusal: Refusal,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.deny(
            effects.now_ms,
            (channel, request),
            refusal,
            log,
            &mut effects,
        );
    }

    /// Sets what happens to a session's message that is no longer permitted. If `is_deferred` is
    /// true, delivery stops at that message. Otherwise the message is discarded.
    pub(crate) fn defer_discards(
        &mut self,
        id: QueueId,
        is_deferred: bool,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.set_discards_deferred(effects.now_ms, id, is_deferred, log, &mut effects);
    }

    /// Raises or lowers the bytes that may still be delivered to a connection.
    pub(crate) fn change_credit(
        &mut self,
        id: ConnectionId,
        bytes: i64,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.change_credit(effects.now_ms, id, bytes, log, &mut effects);
    }

    /// Stops or resumes all deliveries to a connection.
    pub fn pause_deliveries(
        &mut self,
        id: ConnectionId,
        is_paused: bool,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.pause_deliveries(effects.now_ms, id, is_paused, log, &mut effects);
    }

    /// Applies changed permissions to a connection, and cancels the consumers of queues that its
    /// user may no longer read.
    pub fn review_connection(
        &mut self,
        connection: ConnectionId,
        is_impersonator: bool,
        is_permitted: &mut dyn FnMut(Subject<'_>) -> bool,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.review_connection(
            effects.now_ms,
            (connection, is_impersonator),
            is_permitted,
            log,
            &mut effects,
        );
    }
}
