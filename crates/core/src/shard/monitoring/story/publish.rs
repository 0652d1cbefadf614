//! The steps of a traced message from its publish to its confirm.
//!
//! A *story* is the list of steps of one traced message, and is identified by a number. The publish
//! path calls a `begin` function before it enqueues the message and an `end` function afterwards.
//! In between, the recorder's `current_publish` field names the story.

use std::sync::Arc;

use menzil_model::{ConnectionId, Name, Properties, QueueId};

use super::{CachedBindings, TraceCandidate, TraceRecorder};
use crate::api::mqtt::TopicNotes;
use crate::api::story::{Binding, Detail, StepKind};
use crate::api::{ChannelKey, PublishRef};
use crate::delivery::{ChannelMode, Transaction};
use crate::routing::Route;
use crate::shard::publish::AdmissionResult;
use crate::shard::{Clients, Queues, Shard};
use crate::statistics::Counters;
use crate::topology::{RoutingKeys, Topology};

/// The CPU time of starting a story, in the work units of [`crate::budget`].
pub(crate) const RECORDING_COST_STEPS: u64 = 4000;

/// The state of a traced publish that is in progress.
#[derive(Debug)]
pub(super) struct TracedPublish {
    pub(super) story: u64,
    /// Whether the confirm waits for a commit.
    pub(super) awaits_commit: bool,
    /// The state before the publish, from which its outcome is derived; `None` except for a
    /// publish on a channel.
    before: Option<BeforePublish>,
}

#[derive(Debug)]
struct BeforePublish {
    counters: Counters,
    /// The number of publishes in the channel's transaction.
    uncommitted: Option<usize>,
    /// The saved values of the route's two fast path flags. They are cleared during the publish,
    /// because the fast path records no steps.
    is_fast_path: bool,
    allows_fast_path: bool,
}

impl TracedPublish {
    pub(super) fn new(story: u64) -> Self {
        Self {
            story,
            awaits_commit: false,
            before: None,
        }
    }
}

impl Shard {
    /// Starts the story of a publish on a channel, if a trace selects it.
    #[inline(never)]
    pub(crate) fn begin_channel_story(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        route: &mut Route,
    ) {
        let Some(recorder) = self.monitoring.recorder_mut() else {
            return;
        };
        let topic = TopicNotes::read(&route.mqtt_metadata).map(|notes| notes.topic);
        let is_routed_to = |id| {
            route
                .targets
                .iter()
                .chain(&route.shared_queues)
                .any(|(queue, _)| *queue == id)
        };
        if !recorder.select_for_tracing(&self.topology, Some(publish.exchange), topic, is_routed_to)
        {
            return;
        }

        self.budget.spend(RECORDING_COST_STEPS);
        let message = TraceCandidate {
            exchange: publish.exchange,
            routing_key: publish.routing_key,
            topic,
            properties: publish.properties,
            body_bytes: publish.body_bytes(),
        };
        let connection = self.clients.connections.get(&key.connection);
        let publisher = connection.map(|connection| (key.connection, &connection.user));
        let story = recorder.begin_publish(message, publisher, Detail::None);
        let is_routed =
            !route.is_unroutable() || !route.reply_addresses.is_empty() || route.retains;
        recorder.record_route(
            &self.topology,
            message,
            route.envelope_id,
            is_routed,
            is_routed_to,
        );

        let before = BeforePublish {
            counters: self.queues.counters,
            uncommitted: self.clients.uncommitted_publishes(key),
            is_fast_path: std::mem::take(&mut route.is_fast_path),
            allows_fast_path: std::mem::take(&mut route.summary.allows_fast_path),
        };
        recorder.current_publish = Some(TracedPublish {
            before: Some(before),
            ..TracedPublish::new(story)
        });
    }

    /// Records the outcome of a publish on a channel, if it is traced.
    #[inline(never)]
    pub(crate) fn end_channel_story(&mut self, key: ChannelKey, route: &mut Route) {
        let Some(recorder) = self.monitoring.recorder_mut() else {
            return;
        };
        let Some(publish) = &mut recorder.current_publish else {
            return;
        };
        let Some(before) = publish.before.take() else {
            return;
        };
        let story = publish.story;
        route.is_fast_path = before.is_fast_path;
        route.summary.allows_fast_path = before.allows_fast_path;

        // In a transaction, the story continues at the commit or rollback.
        if let Some(position) = before.uncommitted {
            let was_added = self.clients.uncommitted_publishes(key) > Some(position);
            if was_added {
                recorder
                    .uncommitted
                    .entry(key)
                    .or_default()
                    .push((position, story));
            }
            recorder.current_publish = None;
            return;
        }

        let before = &before.counters;
        let after = &self.queues.counters;
        recorder.record_publish_outcome(&self.queues, story, route, before);

        let channel = self.clients.channels.get(&key);
        let is_confirm_mode =
            channel.is_some_and(|channel| matches!(channel.mode, ChannelMode::Confirm { .. }));
        let is_accepted = after.confirmed > before.confirmed;
        recorder.end_publish(is_confirm_mode.then_some(is_accepted));
    }

    /// Records the enqueues of a transaction that all its queues have accepted.
    #[cold]
    pub(crate) fn record_transaction_commit(
        &mut self,
        key: ChannelKey,
        transaction: &Transaction,
        admissions: &[AdmissionResult],
    ) {
        let Some(recorder) = self.monitoring.recorder_mut() else {
            return;
        };
        let awaits_commit = admissions.iter().any(AdmissionResult::awaits_commit);
        for (position, story) in recorder.uncommitted.remove(&key).unwrap_or_default() {
            if let Some(publish) = transaction.publishes.get(position)
                && let Some(admission) = admissions.get(position)
            {
                recorder.record_admission(&self.queues, story, &publish.message, admission);
                if publish.unroutable {
                    recorder.add_plain_step(story, StepKind::Returned, Detail::None);
                }
                recorder.record_confirm(story, awaits_commit);
            }
        }
    }
}

impl Clients {
    /// The number of publishes in the channel's transaction; `None` if it is not transactional.
    fn uncommitted_publishes(&self, key: ChannelKey) -> Option<usize> {
        match &self.channels.get(&key)?.mode {
            ChannelMode::Transaction(transaction) => Some(transaction.publishes.len()),
            ChannelMode::Plain | ChannelMode::Confirm { .. } => None,
        }
    }
}

impl AdmissionResult {
    /// Whether the confirm waits for a commit, either of this message or of the original that it
    /// duplicates.
    pub(super) fn awaits_commit(&self) -> bool {
        self.needs_journal_record() || self.duplicates.commit_index > 0
    }
}

impl TraceRecorder {
    /// Whether a trace is selecting new messages.
    pub(crate) fn has_active_trace(&self) -> bool {
        self.selector.has_active_trace()
    }

    /// Whether the message that is being published is traced.
    pub(crate) fn is_tracing_publish(&self) -> bool {
        self.current_publish.is_some()
    }

    /// Whether to trace a message with this exchange and topic. `is_routed_to` tells whether the
    /// message is routed to a given queue.
    #[inline]
    pub(crate) fn select_for_tracing(
        &mut self,
        topology: &Topology,
        exchange: Option<&[u8]>,
        topic: Option<&[u8]>,
        is_routed_to: impl Fn(QueueId) -> bool,
    ) -> bool {
        self.selector
            .select_for_tracing(topology, exchange, topic, is_routed_to)
    }

    /// Starts the story to which the next enqueue belongs, and returns its number.
    pub(crate) fn begin_publish(
        &mut self,
        message: TraceCandidate<'_>,
        publisher: Option<(ConnectionId, &Name)>,
        detail: Detail,
    ) -> u64 {
        let story = self.store.start_story(message);
        let client =
            publisher.map(|(connection, user)| self.describe_client(story, connection, user));
        self.store
            .add_step(story, StepKind::Published, detail, None, client);
        self.current_publish = Some(TracedPublish::new(story));
        story
    }

    /// Records the bindings that the current publish matches, and whether it has a recipient.
    /// `route_number` identifies its exchange, routing key and properties.
    pub(crate) fn record_route(
        &mut self,
        topology: &Topology,
        message: TraceCandidate<'_>,
        route_number: u64,
        is_routed: bool,
        is_routed_to: impl Fn(QueueId) -> bool,
    ) {
        let Some(story) = self.current_publish.as_ref().map(|publish| publish.story) else {
            return;
        };
        let generation = topology.generation();
        let bindings = match self.last_bindings.take() {
            Some(last) if last.route_number == route_number && last.generation == generation => {
                last.bindings
            }
            Some(_) | None => {
                let properties = Properties::of_stored(message.properties);
                let keys = RoutingKeys::new(message.routing_key, &properties)
                    .unwrap_or_else(|_| RoutingKeys::one(message.routing_key));
                let exchange = Name::truncated_from(message.exchange);
                Arc::new(topology.bindings_for_traced_message(
                    &exchange,
                    &keys,
                    &properties,
                    is_routed_to,
                ))
            }
        };
        if !bindings.listed.is_empty() {
            self.store
                .add_bytes(story, bindings.listed.capacity() * size_of::<Binding>());
            let detail = Detail::Bindings(Arc::clone(&bindings));
            self.add_plain_step(story, StepKind::Routed, detail);
        }

        if !is_routed {
            self.add_plain_step(story, StepKind::Unroutable, Detail::None);
        }
        self.last_bindings = Some(CachedBindings {
            route_number,
            generation,
            bindings,
        });
    }

    /// Records what happened to a publish on a channel. The outcome is derived from the counters
    /// that have changed since `before`.
    fn record_publish_outcome(
        &mut self,
        queues: &Queues,
        story: u64,
        route: &Route,
        before: &Counters,
    ) {
        let after = &queues.counters;
        if after.delivered > before.delivered && !route.reply_addresses.is_empty() {
            self.add_plain_step(story, StepKind::Delivered, Detail::Reason("direct reply"));
        }
        if after.unroutable_returned > before.unroutable_returned {
            self.add_plain_step(story, StepKind::Returned, Detail::None);
        }

        let is_duplicate =
            after.deduplicated > before.deduplicated && after.routed == before.routed;
        if is_duplicate {
            self.add_plain_step(story, StepKind::Deduplicated, Detail::None);
        } else {
            let sessions = route.sessions.iter().map(|target| target.session);
            let recipients = sessions.chain(route.shared_queues.iter().map(|(queue, _)| *queue));
            self.record_missed_subscribers(queues, &route.mqtt_metadata, recipients);
        }
    }

    /// Ends the current publish. `is_accepted` is `None` if its publisher gets no confirm.
    pub(crate) fn end_publish(&mut self, is_accepted: Option<bool>) {
        let Some(publish) = self.current_publish.take() else {
            return;
        };
        match is_accepted {
            Some(true) => self.record_confirm(publish.story, publish.awaits_commit),
            Some(false) => self.add_plain_step(publish.story, StepKind::Nacked, Detail::None),
            None => {}
        }
    }

    /// Records that the uncommitted publishes of a channel are discarded.
    #[cold]
    pub(crate) fn record_rollback(&mut self, key: ChannelKey, reason: &'static str) {
        for (_, story) in self.uncommitted.remove(&key).unwrap_or_default() {
            self.add_plain_step(story, StepKind::RolledBack, Detail::Reason(reason));
        }
    }

    fn record_confirm(&mut self, story: u64, awaits_commit: bool) {
        let detail = if awaits_commit {
            // The commit has not happened yet. All confirms of this batch share one cell, which the
            // node fills in later.
            Detail::Commit(Arc::clone(
                self.pending_step_fields.commit.get_or_insert_default(),
            ))
        } else {
            Detail::None
        };
        self.add_plain_step(story, StepKind::Confirmed, detail);
    }

    /// Adds a step that has neither a queue nor a client.
    fn add_plain_step(&mut self, story: u64, kind: StepKind, detail: Detail) {
        self.store.add_step(story, kind, detail, None, None);
    }
}
