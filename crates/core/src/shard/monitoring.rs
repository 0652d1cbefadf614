//! Data for monitoring a shard: backlog growth, routing costs, traces, events, and discarded and
//! unroutable messages.
//!
//! Nothing here is durable or affects what happens to a message. When monitoring is off, a publish
//! and a delivery each cost one branch.

mod cost;
mod discard;
mod event;
mod flow;
mod frequent;
mod growth;
mod notice;
mod progress;
mod sample;
mod story;
pub(crate) mod summary;
mod trace;
mod traffic;
mod unroutable;
pub(crate) mod view;
mod warning;

use menzil_model::{ConnectionId, ExchangeId, Map, QueueId};

use super::Shard;
use super::session::message_with_amqp_fields;
use crate::api::{ChannelKey, PublishRef, Warnings};
use crate::mqtt::{TopicPublish, TopicRoute};
use crate::routing::Route;
use crate::shard::ShardSettings;
use crate::shard::queues::Queues;
use crate::shard::session::Sessions;
use crate::statistics::Traffic;

pub use cost::RoutingCost;
pub use discard::{Discard, DiscardReason, DiscardSource};
pub use flow::QueueFlow;
pub use frequent::{UNROUTABLE_KEYS_MAX, UnroutableKey};
pub(crate) use notice::{EVENT_EXCHANGE, LOG_EXCHANGE};
pub use notice::{Notice, NoticeKind};
pub use progress::ConsumerProgress;
pub use sample::UnroutableSample;
pub(crate) use story::{Candidate, RECORDING_STEPS, Recipient};
pub use unroutable::{
    CAPTURE_PREFIX, UNROUTABLE_WINDOW_MS, UnroutableCounts, UnroutableExchange, UnroutableFate,
};

/// The monitoring state of a shard.
#[derive(Debug, Default)]
pub(crate) struct MonitoringState {
    /// Whether the firehose is on.
    pub(crate) is_tracing: bool,
    /// `Some` while there are message traces or their stories.
    pub(crate) recorder: Option<Box<story::Recorder>>,
    /// Whether the firehose is on, or a trace selects new messages.
    observes_publishes: bool,
    /// Whether the firehose is on, or there is a recorder.
    pub(crate) observes_deliveries: bool,
    /// Whether memory or disk use is near its watermark.
    is_near_watermark: bool,
    /// The smallest size of each queue at a publish, since memory or disk use neared its watermark.
    floors: Map<QueueId, u64>,
    retained_floor: u64,
    /// The bytes by which backlogs have grown since the last call of [`Shard::take_growth_bytes`].
    growth_bytes: u64,
    costs: Map<ExchangeId, RoutingCost>,
    cost_of_all: RoutingCost,
    /// The traffic counters of deleted queues, exchanges and channels, by their range of table
    /// slots; see [`Shard::traffic`].
    pub(crate) deleted: Map<usize, Traffic>,
    /// The connection whose command is being executed.
    pub(crate) actor: Option<ConnectionId>,
    /// The number of exchanges and bindings added, and the number removed explicitly.
    pub(crate) routing_changes: (u64, u64),
    notices: Vec<Notice>,
    pub(crate) warnings: Warnings,
    /// Discarded messages by source and reason, since the last call of [`Shard::take_discards`].
    discards: Map<(DiscardSource, DiscardReason), u64>,
    unroutable: unroutable::UnroutableTracker,
}

impl MonitoringState {
    /// Whether every publish must be observed, for tracing or to measure the growth of backlogs.
    #[inline]
    pub(crate) fn must_observe_publishes(&self) -> bool {
        self.observes_publishes | self.is_near_watermark
    }

    fn update_flags(&mut self) {
        let recorder = self.recorder.as_deref();
        self.observes_publishes =
            self.is_tracing || recorder.is_some_and(story::Recorder::is_selecting);
        self.observes_deliveries = self.is_tracing || recorder.is_some();
    }

    pub(crate) fn forget_queue(&mut self, id: QueueId) {
        self.floors.remove(&id);
        if let Some(recorder) = &mut self.recorder {
            recorder.record_drop(id, 0..=u64::MAX, "it was deleted with its messages");
        }
    }

    pub(crate) fn forget_exchange(&mut self, id: ExchangeId) {
        self.costs.remove(&id);
        self.unroutable.remove_exchange(id);
    }
}

impl Shard {
    /// Returns the number of exchanges and bindings added, and the number removed explicitly.
    pub fn routing_changes(&self) -> (u64, u64) {
        self.watch.routing_changes
    }

    /// Returns the number of queue index pages written to and read from temporary disk space.
    pub fn index_pages_moved(&self) -> (u64, u64) {
        self.queues.page_budget.disk_write_and_read_counts()
    }
}

impl MonitoringState {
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
            let sessions = route.sessions.iter().map(|target| target.session);
            let groups = route.groups.iter().map(|(queue, _)| *queue);
            self.count_queue_growth(
                queues,
                route.target_queues().chain(sessions).chain(groups),
                publish.total_bytes(),
            );
        }
        if self.is_tracing {
            let message = publish.message(settings.chunk_bytes);
            self.trace_publish(
                queues,
                (from.connection, from.channel.number()),
                &message,
                route.target_queues(),
            );
        }
    }
}

impl MonitoringState {
    #[cold]
    pub(crate) fn observe_mqtt_publish(
        &mut self,
        queues: &Queues,
        sessions: &Sessions,
        settings: &ShardSettings,
        (connection, session): (ConnectionId, QueueId),
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
    ) {
        let targets = route.queues.iter().copied();
        if self.is_near_watermark {
            let subscribers = route.sessions.iter().map(|target| target.session);
            let groups = route.groups.iter().map(|(queue, _)| *queue);
            self.count_queue_growth(
                queues,
                targets.clone().chain(subscribers).chain(groups),
                publish.payload_bytes(),
            );
            if publish.retain {
                self.count_retained_message_growth(sessions, publish.payload_bytes());
            }
        }
        if self.is_tracing {
            let message = message_with_amqp_fields(queues, settings, session, publish);
            self.trace_publish(queues, (connection, 0), &message, targets);
        }
    }
}
