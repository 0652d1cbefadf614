//! Records the measurements, flow control charges and events of a batch.
//!
//! A connection's [`CommitQuota`] accounts for what it has appended to the journal, so that a heavy
//! publisher can be delayed in favour of other clients.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::config::Protocol;
use menzil_core::{Command, LinkRequest, Notice, Request};
use menzil_model::ConnectionId;

use super::{Batch, FlushList, ShardDriver, State};
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::connection_view::ConnectionView;
use crate::driver::connection_view::with_node_and_user;
use crate::monitoring::meters::histogram::BYTES;
use crate::monitoring::meters::{PendingLatency, PublishCounters, ReplyKind, Totals};
use crate::storage::commit_log::{AppendedBatch, CommitQuota};

/// Measurements of a batch of commands from one connection.
pub(super) struct BatchMetrics<'a> {
    pub(super) connection: &'a ConnectionHandle,
    started_at: Instant,
    /// The shard's publish counters at the start of the batch.
    counters_before: PublishCounters,
    declares: u64,
    binds: u64,
}

impl ShardDriver {
    /// As [`ShardDriver::batch`], for commands from one connection, which are measured.
    pub fn batch_for_connection<'a>(
        &'a self,
        node: &'a Node,
        connection: &'a ConnectionHandle,
    ) -> Batch<'a> {
        let started_at = Instant::now();
        let mut batch = self.batch(node);
        let counters_before = PublishCounters::from_counters(&batch.state.shard.counters());
        batch.metrics = Some(BatchMetrics {
            connection,
            started_at,
            counters_before,
            declares: 0,
            binds: 0,
        });
        batch
    }

    /// The longest time for which the shard was locked, in the last one to two minutes.
    pub fn longest_lock_time(&self) -> Duration {
        self.state.longest_lock_time()
    }

    /// The total time for which the shard has been locked.
    pub fn total_lock_time(&self) -> Duration {
        self.state.total_lock_time()
    }

    /// Turns the firehose on or off.
    pub(crate) fn set_tracing(&self, is_tracing: bool) {
        self.state.lock().shard.set_tracing(is_tracing);
    }

    /// Returns the counters of the virtual host without `traffic`. The caller adds that field,
    /// because reading it locks the shard several times.
    pub(in crate::driver) fn totals(&self) -> Totals {
        self.totals_of(&self.state.lock())
    }

    pub(super) fn totals_of(&self, state: &State) -> Totals {
        let (pages_out, pages_in) = state.shard.index_pages_moved();
        Totals {
            counters: state.shard.counters(),
            meters: state.meters,
            latencies: self.latencies.lock().histograms,
            routing: state.shard.routing_cost(),
            pages_out,
            pages_in,
            ..Totals::default()
        }
    }
}

impl Batch<'_> {
    /// Sets the size limit of the shard's body cache, and frees what exceeds it.
    pub(crate) fn set_content_bytes_max(&mut self, bytes_max: u64) {
        self.state.shard.set_content_bytes_max(bytes_max);
    }

    /// Publishes an event or a trace. Returns false if that failed, or a queue refused the message.
    pub(crate) fn publish_notice(&mut self, notice: Notice, flush_list: &mut FlushList) -> bool {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.announce(effects.now_ms, notice, log, &mut effects)
    }

    /// Counts a declaration or a binding, or records the size of a publish.
    pub(super) fn count_command(&mut self, command: &Command) {
        let Command::Request { request, .. } = command else {
            return;
        };
        match (request, &mut self.metrics) {
            (
                Request::QueueDeclare(_)
                | Request::ExchangeDeclare(_)
                | Request::Link(LinkRequest::DeclareQueue(_)),
                Some(metrics),
            ) => {
                metrics.declares += 1;
            }
            (Request::QueueBind(_) | Request::ExchangeBind(_), Some(metrics)) => metrics.binds += 1,
            (Request::Publish(publish), _) => {
                let sizes = &mut self.state.meters.amqp_sizes;
                sizes.observe(&BYTES, publish.borrowed().body_bytes(), 1);
            }
            _ => {}
        }
    }

    /// Counts what this batch has appended against the quota of an in-process client.
    pub(crate) fn charge_flow_control(&self, quota: &CommitQuota, connection: ConnectionId) {
        if self.log.awaited_index > 0 {
            self.charge_quota(quota, connection, Instant::now());
        }
    }

    fn charge_quota(&self, quota: &CommitQuota, connection: ConnectionId, appended_at: Instant) {
        let committed = self.driver.commit_progress.committed();
        let appended = AppendedBatch {
            connection,
            appended_at,
            last_index: self.log.awaited_index,
            bytes: self.log.appended_bytes(),
            committed_index: committed,
            is_awaited: self.outbounds.awaited_index > committed,
        };
        if self.node.log.quota_policy.record_batch(quota, appended) {
            self.log.mark_slow_publisher();
        }
    }

    /// Charges the batch's memory and journal use to its connection, and starts to measure the
    /// latency of its replies.
    pub(super) fn record_metrics(&mut self) {
        self.driver.blocks.record_new_blocks(&self.state.shard);
        let growth_bytes = self.state.shard.take_growth_bytes();
        let Some(metrics) = self.metrics.take() else {
            return;
        };
        self.node
            .alarms
            .charge_for_throttling(&metrics.connection.flow, growth_bytes);
        // A connection that only consumes is never delayed.
        let is_producer = || {
            metrics.connection.flow.is_publisher.load(Ordering::Relaxed)
                || metrics.declares + metrics.binds > 0
        };
        if self.log.awaited_index > 0 && is_producer() {
            let alarms = &self.node.alarms;
            let factor = alarms.write_charge_factor();
            if factor > 0 {
                alarms.charge_for_throttling(
                    &metrics.connection.flow,
                    self.log.appended_bytes().saturating_mul(factor),
                );
            }
            self.charge_quota(
                &metrics.connection.flow.commit_quota,
                metrics.connection.id,
                metrics.started_at,
            );
        }

        let outcomes = PublishCounters::from_counters(&self.state.shard.counters())
            .minus(metrics.counters_before);
        let confirm_kind = self.count_publishes(metrics.connection, outcomes);

        let started_at = metrics.started_at;
        let index = self.log.awaited_index;
        for (kind, count) in [
            (confirm_kind, outcomes.confirmed_or_nacked()),
            (ReplyKind::Declare, metrics.declares),
            (ReplyKind::Bind, metrics.binds),
        ] {
            if count > 0 {
                // Read the commit index under the lock: a concurrent commit is either seen here or
                // finds this entry.
                let mut latencies = self.driver.latencies.lock();
                latencies.begin(
                    PendingLatency {
                        kind,
                        count,
                        started_at,
                        index,
                    },
                    self.driver.commit_progress.committed(),
                );
                if let Some(duration) = latencies.fastest_commit {
                    self.node.log.quota_policy.observe_commit(duration);
                }
            }
        }
    }

    /// Adds publishes to the counters of the connection's protocol. Returns its kind of confirm.
    #[inline]
    fn count_publishes(
        &mut self,
        connection: &ConnectionHandle,
        outcomes: PublishCounters,
    ) -> ReplyKind {
        if connection.protocol.is_mqtt() {
            self.state.meters.mqtt += outcomes;
            ReplyKind::MqttConfirm
        } else if connection.protocol == Protocol::Stream {
            self.state.meters.stream += outcomes;
            ReplyKind::StreamConfirm
        } else if matches!(connection.protocol, Protocol::Stomp | Protocol::StompWs) {
            self.state.meters.stomp += outcomes;
            ReplyKind::StompConfirm
        } else if connection.client_protocol() == Protocol::Amqp1 {
            self.state.meters.amqp1 += outcomes;
            ReplyKind::Amqp1Confirm
        } else {
            // The counters of AMQP 0-9-1 are derived by subtracting the other protocols from the
            // total.
            ReplyKind::AmqpConfirm
        }
    }

    /// Passes the shard's discards, warnings and events to the node.
    pub(super) fn forward_events(&mut self) {
        let discards = self.state.shard.take_discards();
        if !discards.is_empty() {
            self.node.discards.add(&self.driver.name, discards);
        }
        let warnings = self.state.shard.take_warnings();
        if !warnings.is_empty() {
            self.node
                .discards
                .queue_warnings(&self.driver.name, warnings);
        }

        for event in self.state.shard.take_presence_events() {
            self.queue_presence_event(&event);
        }

        let (notices, after) = self.state.shard.take_notices();
        for mut notice in notices {
            let handle = notice.connection.and_then(|id| self.find_connection(id));
            if let Some(connection) = handle.cloned().and_then(ConnectionView::from_handle) {
                notice = with_node_and_user(notice, &connection)
                    .text("connection", connection.name().as_bytes());
            }
            let ShardDriver {
                name,
                commit_progress,
                ..
            } = self.driver;
            self.node
                .events
                .queue_from_shard(name, notice, commit_progress, after);
        }
        self.removed_connection = None;
    }
}
