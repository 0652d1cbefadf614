//! Writes a shard's effects directly into the outbound buffers of their connections.
//!
//! An *outbound* is a connection's protocol encoder. An effect's `after` is the journal index that
//! must be committed before the effect is sent. Clients inside the broker, such as shovels and MQTT
//! bridges, have no outbound, and get their output through Tokio channels.
//!
//! A *batch* is the commands that run while the shard is locked once. A limited number of outbounds
//! stay locked until the batch ends, so a delivery needs no lock or lookup of its own. Invariant:
//! only the thread that has locked the shard locks more than one outbound, which rules out
//! deadlock.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::clock::system_ms;
use menzil_base::fatal::stop_node;
use menzil_core::{
    ChannelKey, DeliveryContent, DeliveryRef, DeliveryRun, Effect, Effects, EndReason, Output,
    Reply, SessionOutput, ShardRules, TopicDelivery,
};
use menzil_model::{ChannelId, ConnectionId, Map};

use super::Node;
use super::connection::{ConnectionHandle, OutboundGuard, ShardClosure};
use super::shard_driver::{FlushList, ShardDriver};

/// Dispatches the effects of one command to their connections.
pub(crate) struct EffectDispatcher<'a> {
    pub(crate) now_ms: u64,
    pub(crate) node: &'a Node,
    pub(crate) driver: &'a ShardDriver,
    pub(crate) connections: &'a Map<ConnectionId, Arc<ConnectionHandle>>,
    /// In a cluster, delays replies until a commit shows that this node still leads.
    pub(crate) barrier: &'a mut menzil_cluster::Barrier,
    pub(crate) outbounds: &'a mut LockedOutbounds,
    /// The connections that have new output, and must be flushed after the batch.
    pub(crate) flush_list: &'a mut FlushList,
}

impl EffectDispatcher<'_> {
    /// The locked outbound of a connection, or `None` if the connection is gone.
    #[inline]
    fn outbound(&mut self, to: ConnectionId) -> Option<&mut OutboundGuard> {
        match self.outbounds.find(to) {
            Some(index) => self.outbounds.get(index),
            None => self.lock_outbound(to),
        }
    }

    #[inline]
    fn adds_sent_time(&self) -> bool {
        self.node.shards.settings.rules.adds_sent_time
    }

    /// Delivers a message with the time of sending in its properties. An in-process client gets the
    /// message unchanged.
    #[cold]
    fn deliver_with_sent_time(&mut self, delivery: &DeliveryRef<'_>) {
        let node = self.node;
        let Some(outbound) = self.outbound(delivery.to.connection) else {
            return self.send_to_client(delivery.to.connection, delivery.after, delivery.output());
        };
        let original = match delivery.content {
            DeliveryContent::Stored(message) => message.properties(),
            DeliveryContent::Passing { publish, .. } => publish.properties,
        };
        let stamped =
            ShardRules::with_sent_time(delivery.properties.unwrap_or(original), system_ms());
        let delivery = DeliveryRef {
            properties: Some(&stamped),
            ..*delivery
        };
        outbound.deliver(&delivery, &node.alarms);
    }

    #[cold]
    fn deliver_after_barrier(&mut self, delivery: &DeliveryRef<'_>) {
        let after = self.barrier.reply_index(delivery.after);
        self.deliver(&DeliveryRef { after, ..*delivery });
    }

    #[cold]
    fn deliver_copy_after_barrier(&mut self, copy: &TopicDelivery<'_>) {
        let after = self.barrier.reply_index(copy.after);
        self.deliver_copy(&TopicDelivery { after, ..*copy });
    }

    /// Sends output to an in-process client, which has no socket and waits for the commit itself.
    #[cold]
    fn send_to_client(&self, to: ConnectionId, after: u64, output: Output) {
        if let Some(sender) = self.driver.clients.lock().get(&to) {
            let _ = sender.send((after, output));
        }
    }

    #[cold]
    fn send_to_bridge(&self, to: ConnectionId, after: u64, output: SessionOutput) {
        if let Some(sender) = self.driver.bridges.lock().get(&to) {
            let _ = sender.send((after, output));
        }
    }

    /// Dispatches the effect that ends an MQTT session, and tells the connection's task to close.
    fn end_session(&mut self, to: ConnectionId, reason: EndReason, effect: Effect) {
        // Queue the DISCONNECT first: the woken task sends only what is queued, and closes.
        if let Some(outbound) = self.outbound(to) {
            outbound.handle(effect);
        } else {
            // The index 0 means that the output waits for no commit.
            self.send_to_bridge(to, 0, SessionOutput::Ended(reason));
            self.driver.record_end_if_detached(to, reason);
        }
        if let Some(connection) = self.connections.get(&to) {
            connection.push_closure(ShardClosure::Session(reason));
        }
    }

    fn lock_outbound(&mut self, to: ConnectionId) -> Option<&mut OutboundGuard> {
        let connection = self.connections.get(&to)?;
        self.outbounds.outbound(connection, self.flush_list)
    }
}

impl Drop for EffectDispatcher<'_> {
    /// This value lives for one command. A panic during the command may leave the shard half
    /// changed, so it stops the node even if the caller catches panics.
    #[inline]
    fn drop(&mut self) {
        stop_if_panicking();
    }
}

/// Stops the node if a panic is unwinding: the journal must not record a half-changed state.
#[inline]
pub(super) fn stop_if_panicking() {
    if std::thread::panicking() {
        stop_node(
            "a virtual host failed in the middle of a command: this is a bug, please report it",
        );
    }
}

impl Effects for EffectDispatcher<'_> {
    fn audit_record(
        &mut self,
        connection: ConnectionId,
        action: &str,
        object: &[u8],
        messages: Option<u64>,
        details: &[(&str, &[u8])],
    ) -> Option<bytes::Bytes> {
        self.encode_audit_record(connection, action, object, messages, details)
    }

    fn defer_audit_record(&mut self, record: &[u8]) {
        if let Some(record) = crate::metadata::catalog::audit::Record::decode(record) {
            self.node.defer_audit_record(record);
        }
    }

    fn effect(&mut self, mut effect: Effect) {
        self.barrier.delay_effect(&mut effect);
        if let Effect::Channel { after, .. }
        | Effect::Connection { after, .. }
        | Effect::Stream { after, .. }
        | Effect::Session { after, .. } = effect
        {
            self.outbounds.record_awaited_index(after);
        }
        let to = match &effect {
            Effect::Channel { to, output, .. } => {
                if let Some(closure) = closure_of(to.channel, output)
                    && let Some(connection) = self.connections.get(&to.connection)
                {
                    connection.push_closure(closure);
                }
                to.connection
            }
            Effect::Session {
                to,
                output: SessionOutput::Ended(reason),
                ..
            } => {
                let to = *to;
                let reason = *reason;
                self.end_session(to, reason, effect);
                return;
            }
            Effect::Session { to, .. }
            | Effect::Stream { to, .. }
            | Effect::Connection { to, .. } => *to,
            Effect::Fetch { .. } => {
                self.node
                    .fetch_queue
                    .push(self.driver.instance_id(), effect);
                return;
            }
        };
        let adds_sent_time = self.adds_sent_time();
        if let Some(outbound) = self.outbound(to) {
            if adds_sent_time {
                add_sent_time_to_get_ok(&mut effect);
            }
            outbound.handle(effect);
        } else if let Effect::Channel { after, output, .. } = effect {
            self.send_to_client(to, after, output);
        } else if let Effect::Session { after, output, .. } = effect {
            self.send_to_bridge(to, after, output);
        }
    }

    fn deliver(&mut self, delivery: &DeliveryRef<'_>) {
        if self.barrier.delays_delivery(delivery.after) {
            return self.deliver_after_barrier(delivery);
        }
        self.outbounds.record_awaited_index(delivery.after);
        let node = self.node;
        if self.adds_sent_time() {
            self.deliver_with_sent_time(delivery);
        } else if let Some(outbound) = self.outbound(delivery.to.connection) {
            outbound.deliver(delivery, &node.alarms);
        } else {
            self.send_to_client(delivery.to.connection, delivery.after, delivery.output());
        }
    }

    fn link_message_bytes_max(&mut self, link: ChannelKey) -> Option<u64> {
        match self
            .outbound(link.connection)
            .and_then(|outbound| outbound.amqp1())
        {
            Some(endpoint) => endpoint.message_bytes_max(link.channel),
            None => Some(u64::MAX),
        }
    }

    fn deliver_run(&mut self, run: &DeliveryRun<'_>) {
        if !self.adds_sent_time()
            && !self.barrier.delays_deliveries()
            && let Some(outbound) = self
                .outbound(run.to.connection)
                .and_then(|outbound| outbound.amqp())
        {
            outbound.deliver_run(run);
            for (after, _) in run.messages {
                self.outbounds.record_awaited_index(*after);
            }
        } else {
            for delivery in run.deliveries() {
                self.deliver(&delivery);
            }
        }
    }

    fn deliver_copy(&mut self, copy: &TopicDelivery<'_>) {
        if self.barrier.delays_delivery(copy.after) {
            return self.deliver_copy_after_barrier(copy);
        }
        self.outbounds.record_awaited_index(copy.after);
        if let Some(outbound) = self.outbound(copy.to) {
            outbound.deliver_copy(copy);
        } else {
            self.send_to_bridge(copy.to, copy.after, SessionOutput::Copy(copy.to_owned()));
        }
    }

    fn confirm(&mut self, to: ChannelKey, after: u64, sequence: u64, accepted: bool) {
        let after = self.barrier.reply_index(after);
        self.outbounds.record_awaited_index(after);
        if let Some(outbound) = self.outbound(to.connection) {
            outbound.confirm(to, after, sequence, accepted);
        } else {
            self.send_to_client(to.connection, after, Output::Confirm { sequence, accepted });
        }
    }
}

/// Adds the time of sending, if the effect answers a `basic.get`.
#[cold]
fn add_sent_time_to_get_ok(effect: &mut Effect) {
    if let Effect::Channel { output, .. } = effect
        && let Output::GetOk {
            properties,
            message,
            ..
        } = output
    {
        let current = properties
            .as_deref()
            .unwrap_or_else(|| message.properties());
        *properties = Some(ShardRules::with_sent_time(current, system_ms()).into());
    }
}

/// The outbounds that stay locked until the batch ends.
#[derive(Default)]
pub(super) struct LockedOutbounds {
    guards: Vec<(ConnectionId, OutboundGuard)>,
    /// The index in `guards` of the most recently used outbound.
    recent_index: usize,
    /// The highest journal index that output of this batch waits for.
    pub(super) awaited_index: u64,
}

impl LockedOutbounds {
    #[inline]
    fn record_awaited_index(&mut self, index: u64) {
        self.awaited_index = self.awaited_index.max(index);
    }

    /// Finds the connection's index in `guards` by checking only the likely positions: the most
    /// recent one, the next one (as in a fan-out), and the first few.
    #[inline]
    fn find(&mut self, id: ConnectionId) -> Option<usize> {
        let is_match = |index: usize| {
            self.guards
                .get(index)
                .is_some_and(|(locked_id, _)| *locked_id == id)
        };
        let index = if is_match(self.recent_index) {
            self.recent_index
        } else if is_match(self.recent_index + 1) {
            self.recent_index + 1
        } else {
            (0..LINEAR_SEARCH_MAX).find(|index| is_match(*index))?
        };
        self.recent_index = index;
        Some(index)
    }

    #[inline]
    fn get(&mut self, index: usize) -> Option<&mut OutboundGuard> {
        self.guards.get_mut(index).map(|(_, outbound)| outbound)
    }

    /// Locks the connection's outbound for the rest of the batch, and marks it for flushing.
    pub(crate) fn outbound(
        &mut self,
        connection: &Arc<ConnectionHandle>,
        flush_list: &mut FlushList,
    ) -> Option<&mut OutboundGuard> {
        // The stored index may be from an earlier batch, so check that it still names this
        // connection.
        self.recent_index = connection.locked_index.load(Ordering::Relaxed);
        if self
            .guards
            .get(self.recent_index)
            .is_none_or(|(locked_id, _)| *locked_id != connection.id)
        {
            if self.guards.len() >= LOCKED_OUTBOUNDS_MAX {
                self.guards.clear();
            }
            self.recent_index = self.guards.len();
            connection
                .locked_index
                .store(self.recent_index, Ordering::Relaxed);
            self.guards
                .push((connection.id, connection.lock_outbound_owned()));
            // Mark it only after locking: a thread that already has to flush it then waits for the
            // lock, and sends this output too.
            if connection.mark_for_flush() {
                flush_list.push(Arc::clone(connection));
            }
        }
        self.get(self.recent_index)
    }

    /// Unlocks all outbounds.
    pub(crate) fn unlock_all(&mut self) {
        self.guards.clear();
    }
}

/// Returns the notice for the connection's task if `output` closes a channel or the connection. The
/// task must apply it before its next input.
fn closure_of(channel: ChannelId, output: &Output) -> Option<ShardClosure> {
    if let Output::Reply(Reply::ChannelClosed) = output {
        return Some(ShardClosure::ClosedByClient(channel));
    }
    let Output::Refused { refusal, .. } = output else {
        return None;
    };
    Some(if refusal.is_hard() {
        ShardClosure::Connection
    } else {
        ShardClosure::Channel(channel)
    })
}

/// The most outbounds that stay locked. At this limit, all of them are unlocked.
const LOCKED_OUTBOUNDS_MAX: usize = 256;
const LINEAR_SEARCH_MAX: usize = 4;
