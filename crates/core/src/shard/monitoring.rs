//! Data for monitoring a shard: backlog growth, routing costs, traces, events, and discarded and
//! unroutable messages.
//!
//! There are two kinds of tracing. The *firehose* republishes every publish and delivery, as in
//! RabbitMQ. A *message trace* selects some messages, and the *recorder* keeps the steps of each
//! selected message as its *story*.
//!
//! Nothing here is durable, and only a blocked backlog affects a publish. When monitoring is off, a
//! publish and a delivery each cost one branch.

mod backlog;
mod blocks;
mod collection;
mod cost;
mod discard;
mod event;
mod excess;
mod flow;
mod frequent;
mod growth;
mod indirect;
mod invariants;
mod link_credit;
mod new_sessions;
mod notice;
mod offline;
mod passage;
mod pinned;
mod pressure;
mod progress;
mod quota;
mod reroute;
mod review;
mod sample;
mod share;
mod sharing;
mod stall;
mod story;
pub(crate) mod summary;
mod survey;
mod trace;
mod tracked;
mod traffic;
mod unlimited;
mod unroutable;
pub(crate) mod view;
mod waiting_session;
mod warning;
mod work;

use std::collections::BTreeMap;

use menzil_model::fact::Entry;
use menzil_model::{ConnectionId, ExchangeId, Map, Message, QueueId};

use super::Shard;
use super::session::{Sessions, message_with_amqp_fields};
use crate::api::{ChannelKey, PublishRef, Warnings};
use crate::mqtt::{SessionTarget, TopicNotes, TopicPublish, TopicRoute};
use crate::publish_rules::drops_while_offline;
use crate::routing::Route;
use crate::shard::ShardSettings;
use crate::shard::queues::Queues;
use crate::statistics::Traffic;
use backlog::{BacklogId, Measurement};

pub use backlog::{BacklogKind, BacklogName, QUEUE_MEMORY_BYTES};
pub use blocks::BlockReason;
pub use collection::CollectionSize;
pub use cost::RoutingCost;
pub use discard::{Discard, DiscardReason, DiscardSource};
pub(crate) use excess::Exemption;
pub use flow::QueueFlow;
pub use frequent::{UNROUTABLE_KEYS_MAX, UnroutableKey};
pub use indirect::IndirectCause;
pub use new_sessions::AbandonedSessions;
pub(crate) use notice::{EVENT_EXCHANGE, LOG_EXCHANGE};
pub use notice::{Notice, NoticeKind};
pub use passage::PublishBlock;
pub use pressure::{PerResource, Pressure, Resource, Stage, Weights};
pub use progress::ConsumerProgress;
pub use quota::QuotaBlock;
pub use review::{BacklogReview, BlockedBacklog, QuotaUsage};
pub use sample::UnroutableSample;
pub(crate) use story::{DeliveryRecipient, RECORDING_COST_STEPS, TraceCandidate};
pub use survey::Survey;
pub use unroutable::{
    CAPTURE_PREFIX, UNROUTABLE_WINDOW_MS, UnroutableCounts, UnroutableExchange, UnroutableFate,
};

/// The monitoring state of a shard.
#[derive(Debug, Default)]
pub(crate) struct Monitoring {
    /// Whether the firehose is on.
    is_tracing: bool,
    /// `Some` while there are message traces or their stories.
    recorder: Option<Box<story::TraceRecorder>>,
    /// Whether the firehose is on, or a trace selects new messages.
    observes_publishes: bool,
    /// Whether the firehose is on, or there is a recorder.
    observes_deliveries: bool,
    /// Whether memory, disk space or the quota is near its limit, or a backlog is still blocked.
    is_near_watermark: bool,
    /// The bytes by which backlogs have grown since the last call of [`Shard::take_growth_bytes`].
    growth_bytes: u64,
    blocks: blocks::Blocks,
    routing_costs: Map<ExchangeId, RoutingCost>,
    total_cost: RoutingCost,
    /// The traffic counters of deleted queues, exchanges and channels, by their range of table
    /// slots; see [`Shard::traffic`].
    deleted_totals: Map<usize, Traffic>,
    /// The connection whose command is being executed.
    acting_connection: Option<ConnectionId>,
    /// The number of exchanges and bindings added.
    routing_additions: u64,
    /// The number of exchanges and bindings removed explicitly.
    routing_removals: u64,
    /// The events and firehose messages that wait to be published.
    notices: Vec<Notice>,
    warnings: Warnings,
    /// Discarded messages by source and reason, since the last call of [`Shard::take_discards`].
    discards: Map<(DiscardSource, DiscardReason), u64>,
    unroutable: unroutable::UnroutableTracker,
}

impl Monitoring {
    /// Whether every publish must be observed, for tracing or to measure the growth of backlogs.
    #[inline]
    pub(crate) fn must_observe_publishes(&self) -> bool {
        // The `|` does not short-circuit, so the check takes only one branch.
        self.observes_publishes | self.is_near_watermark
    }

    /// Whether deliveries must be passed to [`Self::observe_delivery`].
    #[inline]
    pub(crate) fn observes_deliveries(&self) -> bool {
        self.observes_deliveries
    }

    /// Whether the firehose is on.
    #[inline]
    pub(crate) fn is_tracing(&self) -> bool {
        self.is_tracing
    }

    #[inline]
    pub(crate) fn has_recorder(&self) -> bool {
        self.recorder.is_some()
    }

    /// Returns the recorder, which exists only while there are message traces or their stories.
    #[inline]
    pub(crate) fn recorder_mut(&mut self) -> Option<&mut story::TraceRecorder> {
        self.recorder.as_deref_mut()
    }

    pub(crate) fn warnings_mut(&mut self) -> &mut Warnings {
        &mut self.warnings
    }

    /// Sets the connection that events are attributed to, and returns the previous one.
    #[inline]
    pub(crate) fn replace_acting_connection(
        &mut self,
        acting_connection: Option<ConnectionId>,
    ) -> Option<ConnectionId> {
        std::mem::replace(&mut self.acting_connection, acting_connection)
    }

    /// Counts a new exchange or binding.
    pub(crate) fn count_routing_addition(&mut self) {
        self.routing_additions += 1;
    }

    /// Counts the explicit removal of an exchange or binding.
    pub(crate) fn count_routing_removal(&mut self) {
        self.routing_removals += 1;
    }

    /// Records that a queue's dead letters take another route from now on.
    pub(crate) fn record_new_dead_letter_route(&mut self, queue: QueueId) {
        let id = BacklogId::Queue(queue);
        if self
            .blocks
            .block_of(id)
            .is_some_and(|block| block.cause != id)
        {
            self.blocks.end_block(id);
        }
    }

    /// Recomputes the flags that publishes and deliveries check.
    fn update_flags(&mut self) {
        self.is_near_watermark = self.blocks.must_observe();
        let recorder = self.recorder.as_deref();
        self.observes_publishes =
            self.is_tracing || recorder.is_some_and(story::TraceRecorder::has_active_trace);
        self.observes_deliveries = self.is_tracing || recorder.is_some();
    }

    pub(crate) fn forget_queue(&mut self, id: QueueId) {
        self.blocks.forget(BacklogId::Queue(id));
        self.blocks.waiting_sessions.remove(&id);
        self.blocks.end_bridge_backpressure(id);
        if let Some(recorder) = &mut self.recorder {
            recorder.record_drop(id, 0..=u64::MAX, "it was deleted with its messages");
        }
    }

    pub(crate) fn forget_exchange(&mut self, id: ExchangeId) {
        self.routing_costs.remove(&id);
        self.unroutable.remove_exchange(id);
    }

    /// Whether the recipients of each publish are measured.
    #[inline]
    pub(crate) fn measures_growth(&self) -> bool {
        self.is_near_watermark
    }

    /// Whether publishing into any backlog is blocked. If so, every publish is observed.
    #[inline]
    pub(crate) fn has_blocks(&self) -> bool {
        self.is_near_watermark
            && (self.blocks.blocked_count > 0
                || self.quota_block().is_some()
                || !self.blocks.slow_bridges.is_empty())
    }

    /// Returns the reason to give to all publishers if the limit `max-bytes` is reached.
    #[inline]
    pub(crate) fn quota_block(&self) -> Option<&BlockReason> {
        self.blocks.quota_block()
    }

    /// Measures the queues that are about to receive a publish of `bytes`.
    #[inline]
    pub(crate) fn count_queue_growth(
        &mut self,
        queues: &Queues,
        targets: impl Iterator<Item = QueueId> + Clone,
        bytes: u64,
    ) {
        if self.is_near_watermark {
            self.growth_bytes += self.blocks.observe_publish(&queues.by_id, targets, bytes);
        }
    }

    /// Counts a transaction that is about to be stored, whose messages took no space when they were
    /// published.
    pub(crate) fn count_commit<'a>(
        &mut self,
        queues: &Queues,
        messages: impl Iterator<Item = (u64, &'a [Entry])>,
    ) {
        if !self.is_near_watermark && self.blocks.quota.is_none() {
            return;
        }
        let mut added: BTreeMap<QueueId, u64> = BTreeMap::new();
        for (bytes, entries) in messages {
            for entry in entries {
                *added.entry(entry.queue).or_default() += bytes;
            }
        }
        self.count_additions(queues, &added);
    }

    /// Counts the bytes that a transaction or a replay is about to add to each queue.
    pub(crate) fn count_additions(&mut self, queues: &Queues, added: &BTreeMap<QueueId, u64>) {
        for (&id, &bytes) in added {
            self.blocks.observe_commit(&queues.by_id, id, bytes);
        }
        self.update_flags();
    }

    pub(crate) fn is_memory_short(&self) -> bool {
        self.blocks.pressure.memory != Stage::Normal
    }

    /// Applies a newer measurement of the disk, if that leaves less space.
    pub(crate) fn lower_disk_stage(&mut self, stage: Stage) {
        self.blocks.pressure.disk = self.blocks.pressure.disk.min(stage);
        self.update_flags();
    }

    /// Blocks those recipients of a transaction that earlier commits have made too large.
    pub(crate) fn measure_recipients(
        &mut self,
        queues: &Queues,
        recipients: impl Iterator<Item = QueueId>,
    ) {
        for id in recipients {
            self.blocks.observe_commit(&queues.by_id, id, 0);
        }
    }

    /// Measures what the recipients of a transaction will keep on disk for each other.
    pub(crate) fn count_transaction<'a>(
        &mut self,
        queues: &Queues,
        messages: impl Iterator<Item = (u64, &'a [Entry])>,
    ) {
        if self.blocks.pressure.is_near_limit() {
            self.blocks.observe_transaction(&queues.by_id, messages);
        }
    }

    /// Measures the retained messages, which are about to receive a publish of `bytes`.
    pub(crate) fn count_retained_growth(
        &mut self,
        queues: &Queues,
        sessions: &Sessions,
        bytes: u64,
    ) {
        self.growth_bytes +=
            self.blocks
                .observe_retained(&queues.by_id, Measurement::of_retained(sessions), bytes);
    }

    /// Measures the queues that are about to receive a dead letter or a due message from `source`.
    #[inline]
    pub(crate) fn count_forwarded_growth(
        &mut self,
        queues: &Queues,
        source: QueueId,
        entries: &[Entry],
        message: &Message,
    ) {
        if self.is_near_watermark {
            for entry in entries {
                self.blocks.observe_forwarded(
                    &queues.by_id,
                    source,
                    entry.queue,
                    message.total_bytes(),
                );
            }
        }
    }

    /// Passes a publish on a channel to the measurement of growth and to the firehose.
    #[cold]
    pub(crate) fn observe_publish(
        &mut self,
        queues: &Queues,
        settings: &ShardSettings,
        from: ChannelKey,
        publish: &PublishRef<'_>,
        route: &Route,
    ) {
        if self.is_near_watermark {
            let notes = TopicNotes::read(&route.mqtt_metadata).unwrap_or_default();
            let sessions = receiving_sessions(queues, settings, &route.sessions, notes.qos);
            let shared_queues = route.shared_queues.iter().map(|(queue, _)| *queue);
            self.count_queue_growth(
                queues,
                route.target_queues().chain(sessions).chain(shared_queues),
                publish.total_bytes(),
            );
        }
        if self.is_tracing {
            let message = publish.message(settings.chunk_bytes);
            self.trace_publish(
                queues,
                from.connection,
                from.channel.number(),
                &message,
                route.target_queues(),
            );
        }
    }
}

/// Returns the sessions among `targets`, without the offline ones that drop a message of this QoS.
fn receiving_sessions<'a>(
    queues: &'a Queues,
    settings: &ShardSettings,
    targets: &'a [SessionTarget],
    qos: u8,
) -> impl Iterator<Item = QueueId> + Clone + use<'a> {
    let queues_qos0 = settings.sessions.queue_qos0;
    targets
        .iter()
        .filter(move |target| {
            let is_connected = Measurement::of(&queues.by_id, target.session).has_consumer;
            !drops_while_offline(qos.min(target.options.qos()), is_connected, queues_qos0)
        })
        .map(|target| target.session)
}

impl Shard {
    /// Returns the number of exchanges and bindings added, and the number removed explicitly.
    pub fn routing_changes(&self) -> (u64, u64) {
        (
            self.monitoring.routing_additions,
            self.monitoring.routing_removals,
        )
    }

    /// Returns the number of queue index pages written to and read from temporary disk space.
    pub fn index_pages_moved(&self) -> (u64, u64) {
        self.queues.page_budget.disk_write_and_read_counts()
    }

    /// Measures the recipients of a will. Its client has left, so nobody is throttled for it.
    pub(crate) fn observe_will(&mut self, publish: &TopicPublish<'_>, route: &TopicRoute) {
        let growth_bytes = self.monitoring.growth_bytes;
        self.count_topic_growth(publish, route);
        self.monitoring.growth_bytes = growth_bytes;
    }

    /// Passes an MQTT publish to the measurement of growth and to the firehose.
    #[cold]
    pub(crate) fn observe_mqtt_publish(
        &mut self,
        connection: ConnectionId,
        session: QueueId,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
    ) {
        let growth_bytes = self.monitoring.growth_bytes;
        self.count_topic_growth(publish, route);
        // At the quota, the session's publishers wait instead. Without limits it could fill the quota itself.
        if self.monitoring.growth_bytes > growth_bytes && self.monitoring.quota_block().is_none() {
            self.begin_grace_period(session);
        }
        if self.monitoring.is_tracing {
            let message = message_with_amqp_fields(&self.queues, &self.settings, session, publish);
            let targets = route.queues.iter().copied();
            // MQTT has no channels, so the channel number is 0.
            self.monitoring
                .trace_publish(&self.queues, connection, 0, &message, targets);
        }
    }

    fn count_topic_growth(&mut self, publish: &TopicPublish<'_>, route: &TopicRoute) {
        if !self.monitoring.is_near_watermark {
            return;
        }
        let subscribers =
            receiving_sessions(&self.queues, &self.settings, &route.sessions, publish.qos);
        let shared_queues = route.shared_queues.iter().map(|(queue, _)| *queue);
        let targets = route.queues.iter().copied();
        self.monitoring.count_queue_growth(
            &self.queues,
            targets.chain(subscribers).chain(shared_queues),
            publish.total_bytes(),
        );
        if publish.retain {
            self.monitoring.count_retained_growth(
                &self.queues,
                &self.sessions,
                publish.total_bytes(),
            );
        }
    }
}
