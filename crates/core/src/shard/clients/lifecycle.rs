//! Opening and closing connections and channels, and releasing their resources.
//!
//! A channel is *blocked* while one of its requests waits, for example for a disk read. Its later
//! requests are queued meanwhile. A queue that is *on hold* is neither expired nor auto-deleted. A
//! channel's `amqp1_link` is its AMQP 1.0 state, whereas its `link_source` is the queue that a
//! shovel or federation link reads through it.

use std::collections::BTreeSet;

use menzil_model::{ConnectionId, Name, Table, Value};

use super::method_ids::NO_METHOD;
use crate::api::{ChannelKey, ConnectionOutput, Context, Log, Reply, Request};
use crate::delivery::{Channel, ChannelMode, Settlement};
use crate::shard::{Clients, Connection, NO_COMMIT_WAIT, Shard, ShardSettings};

/// The consumer argument that makes closing the channel act like a `basic.nack`: unacknowledged
/// deliveries are requeued without counting as failed attempts.
pub(crate) const NACK_ON_CLOSE: &str = "x-menzil-nack-on-close";

impl Shard {
    /// Marks a connection as about to be closed by the broker, not by its client. Closing the
    /// connection then preserves everything that would survive a crash: no delivery counts as
    /// failed, no durable auto-delete queue is deleted, and its MQTT will is stored in durable
    /// queues.
    #[doc(hidden)]
    pub fn interrupt(&mut self, connection: ConnectionId) {
        if let Some(connection) = self.clients.connections.get_mut(&connection) {
            connection.is_interrupted = true;
        }
    }

    /// Calls [`Shard::interrupt`] for all connections before a planned shutdown, and then calls
    /// [`Shard::record_undelivered`].
    #[doc(hidden)]
    pub fn interrupt_all(&mut self, log: &mut dyn Log) {
        for connection in self.clients.connections.keys().copied().collect::<Vec<_>>() {
            self.interrupt(connection);
        }
        self.record_undelivered(log);
    }

    /// Records which entries were not delivered, so that the next leader does not flag them as
    /// redelivered. Shovels and federation links do not resume on that leader, so their source
    /// queues are put on hold.
    #[doc(hidden)]
    pub fn record_undelivered(&mut self, log: &mut dyn Log) {
        self.hold_link_sources(log);
        let queues = self.queues.by_id.select_ids(|queue| {
            queue
                .watermarks
                .actual_watermarks_if_lower()
                .next()
                .is_some()
        });
        for queue in queues {
            // Skipping the record on a full disk is safe: more messages are then flagged as
            // redelivered.
            if log.has_room(0) {
                self.journal_delivery_watermarks(queue, log);
            }
        }
    }

    /// Removes the connection's state and sends `Closed`, even if the connection is unknown.
    pub(crate) fn close_connection(&mut self, cx: &mut Context<'_>, connection: ConnectionId) {
        let channels = match self.clients.connections.get(&connection) {
            Some(state) => state.channels.clone(),
            None => BTreeSet::new(),
        };
        for channel in channels {
            let key = ChannelKey {
                connection,
                channel,
            };
            self.flush_blocked_channel_requests(cx, key);
        }
        self.drop_connection(cx, connection);
        cx.send_to_connection(connection, self.topology_index, ConnectionOutput::Closed);
    }

    /// Executes the requests that are queued on a blocked channel that is being closed. Pending
    /// `basic.get` requests are dropped, but a replay of retained messages continues.
    pub(crate) fn flush_blocked_channel_requests(&mut self, cx: &mut Context<'_>, key: ChannelKey) {
        let Some(blocked) = self
            .clients
            .channels
            .get_mut(&key)
            .and_then(|channel| channel.blocked_requests.take())
        else {
            return;
        };
        self.clients.blocked_channels.retain(|other| *other != key);
        self.replays.detach_closed_channel(&blocked);

        // A client resumes on another leader from the number of requests that were executed. The
        // dropped requests, starting with the one that blocked the channel, must therefore be
        // counted too.
        self.count_request(cx.log, key, NO_METHOD);
        for request in blocked.queued {
            if matches!(request, Request::Get { .. }) {
                self.count_request(cx.log, key, NO_METHOD);
            } else {
                self.execute_or_defer_request(cx, key, request);
            }
        }
    }

    /// Cancels the connection's consumers, requeues its unacknowledged deliveries and deletes its
    /// exclusive queues, in that order.
    pub(crate) fn drop_connection(&mut self, cx: &mut Context<'_>, connection: ConnectionId) {
        self.lockout.outdated_logins.remove(&connection);
        self.forget_declarer(connection);
        let Some(state) = self.clients.connections.get(&connection) else {
            return;
        };
        for channel in state.channels.clone() {
            self.close_channel(
                cx,
                ChannelKey {
                    connection,
                    channel,
                },
            );
        }
        let Some(state) = self.clients.connections.remove(&connection) else {
            return;
        };

        self.unregister_client(cx.log, connection);
        self.streams.close_stream_client(cx, connection);
        for queue in state.exclusive_queues {
            self.delete_queue(cx, queue);
        }
    }

    /// Opens a channel and replies at once. An existing channel with the same key is closed first.
    pub(crate) fn open_channel(&mut self, cx: &mut Context<'_>, key: ChannelKey) {
        self.close_channel(cx, key);
        let Some(connection) = self.clients.connections.get_mut(&key.connection) else {
            return;
        };
        connection.channels.insert(key.channel);
        self.queues.counters.channels_opened += 1;
        // The cached slot may belong to an earlier channel with the same key.
        self.clients.last_channel = None;
        self.clients.channels.insert(key, Channel::default());
        self.clients.count_channel_opening(key);
        cx.send_reply(key, false, NO_COMMIT_WAIT, Reply::ChannelOpened);
        self.monitoring
            .emit_channel_event(&self.settings, "channel.created", key);
    }

    /// Closes a channel: cancels its consumers and requeues its unacknowledged deliveries.
    pub(crate) fn close_channel(&mut self, cx: &mut Context<'_>, key: ChannelKey) {
        let Some(channel) = self.clients.channels.get_mut(&key) else {
            return;
        };
        let consumers: Vec<_> = channel.consumers.values().copied().collect();
        // The hold must exist before the consumers are removed, which could auto-delete the queue.
        self.hold_link_source(key, cx.log);
        self.fence_held_queues(cx.log, key);
        let nacks_on_close = self.clients.nacks_on_close(key);
        for consumer in consumers {
            self.remove_consumer(cx, consumer);
        }
        if let Some((slot, channel)) = self.clients.channels.get_with_slot(&key) {
            self.monitoring
                .deleted_totals_for_slot(slot)
                .add_channel_counters(channel);
        }

        self.clients.count_channel_closing(key);
        self.forget_stale_deliveries(key);
        let Some(channel) = self.clients.channels.remove(&key) else {
            return;
        };
        self.unregister_channel(key, &channel);
        // Unacknowledged deliveries return to their queues in any case. They count as failed
        // attempts unless the broker caused the close, the client opted out, or the consumer is a
        // shovel or federation link.
        let is_exempt = self.lockout.failure_exempt_channels.remove(&key);
        let is_plain_requeue = is_exempt
            || nacks_on_close
            || channel
                .amqp1_link
                .as_ref()
                .is_some_and(|link| link.is_detaching)
            || self.clients.is_closed_by_broker(key.connection);
        let settlement = if channel.link_source.is_some() {
            Settlement::Release
        } else if is_plain_requeue {
            Settlement::Requeue
        } else {
            Settlement::Fail
        };
        self.release_channel_resources(cx, key, channel, settlement);
    }

    /// Removes the shard's references to a closed channel, and reports the close.
    fn unregister_channel(&mut self, key: ChannelKey, channel: &Channel) {
        if let Some(connection) = self.clients.connections.get_mut(&key.connection) {
            connection.channels.remove(&key.channel);
        }
        self.clients
            .blocked_channels
            .retain(|blocked| *blocked != key);
        self.queues.counters.channels_closed += 1;
        self.dead_letter_state.drop_deferred_nacks(key);
        if let Some(recorder) = self.monitoring.recorder_mut() {
            recorder.record_rollback(key, "the commit was refused, or the channel was closed");
        }

        self.monitoring
            .emit_channel_event(&self.settings, "channel.closed", key);
        if let Some(deadline) = channel
            .get_timeouts
            .as_ref()
            .and_then(|timeouts| timeouts.timer)
        {
            self.clients.channel_timers.remove(&(deadline, key));
        }
        if let Some(reply_consumer) = &channel.reply_consumer {
            self.clients.reply_consumers.remove(&reply_consumer.name);
        }
        if let Some(blocked) = &channel.blocked_requests {
            self.replays.detach_closed_channel(blocked);
        }
    }

    /// Returns a closed channel's deliveries to their queues, and detaches its link.
    fn release_channel_resources(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        channel: Channel,
        settlement: Settlement,
    ) {
        for delivery in channel.deliveries.iter() {
            self.delivery_settler()
                .apply_settlement(cx, delivery, settlement);
        }
        if let Some(source) = channel.link_source.filter(|source| source.is_link_deleted) {
            self.end_link_hold(cx, source);
        }
        if let Some(link) = &channel.amqp1_link
            && let Some((id, _)) = link.queue
        {
            self.links.detach_link(id, key);
            if link.is_temporary {
                self.delete_queue(cx, id);
            }
        }

        if let ChannelMode::Transaction(transaction) = channel.mode {
            for uncommitted in transaction.settlements {
                self.delivery_settler()
                    .apply_settlement(cx, &uncommitted.delivery, settlement);
            }
        }
    }
}

pub(crate) fn has_nack_on_close(arguments: &Table) -> bool {
    let value = arguments.find(NACK_ON_CLOSE.as_bytes());
    matches!(value, Some(Value::Bool(true)))
}

impl Clients {
    /// Whether a consumer has asked that closing its channel not count as a failed delivery.
    fn nacks_on_close(&self, key: ChannelKey) -> bool {
        self.consumers_of_channel(key)
            .any(|consumer| has_nack_on_close(&consumer.arguments))
    }

    pub(crate) fn is_closed_by_broker(&self, connection: ConnectionId) -> bool {
        self.connections
            .get(&connection)
            .is_some_and(|connection| connection.is_interrupted)
    }

    pub(crate) fn open_connection(
        &mut self,
        settings: &ShardSettings,
        connection: ConnectionId,
        user: Name,
        cancel_notify: bool,
    ) {
        let credit = i64::try_from(settings.credit_bytes).unwrap_or(i64::MAX);
        let state = Connection {
            user,
            is_impersonator: false,
            cancel_notify,
            is_interrupted: false,
            waited_until: 0,
            // In a cluster, the client's node is set after the connection has opened.
            node: 0,
            credit,
            withheld_credit: self.withheld_credit.of(connection, false),
            is_paused: false,
            dispatch_count: 0,
            channels: BTreeSet::new(),
            exclusive_queues: BTreeSet::new(),
            session: None,
            import_queue: None,
        };
        self.connections.insert(connection, state);
    }
}
