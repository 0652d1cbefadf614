//! Object counts of a shard.

use menzil_model::Name;

use crate::queue::{Queue, QueueCounters, QueueRole};
use crate::shard::Shard;
use crate::statistics::Counters;
use crate::topology::Topology;

/// The number of objects of each kind in a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Exchanges, including the predeclared ones.
    pub exchanges: u64,
    /// Queues.
    pub queues: u64,
    /// Bindings; the implicit ones of the default exchange do not count.
    pub bindings: u64,
    /// Messages in queues; one that several queues hold counts in each.
    pub messages: u64,
    /// Messages that exchanges retain for later bindings.
    pub retained: u64,
    /// Messages that wait in exchanges until they are due.
    pub delayed: u64,
    /// MQTT sessions.
    pub sessions: u64,
    /// MQTT sessions whose client is connected.
    pub sessions_connected: u64,
    /// Messages queued in MQTT sessions.
    pub session_messages: u64,
    /// Subscriptions of sessions.
    pub subscriptions: u64,
    /// Topics that have a retained message.
    pub retained_topics: u64,
    /// Open connections.
    pub connections: u64,
    /// Open channels.
    pub channels: u64,
    /// Consumers.
    pub consumers: u64,
    /// Bytes of message content in memory that is also in the journal.
    pub content_bytes: u64,
    /// Bytes of compactly encoded queue entries (index pages) in memory.
    pub index_bytes: u64,
    /// Bytes of compactly encoded queue entries (index pages) in temporary disk space.
    pub index_scratch_bytes: u64,
}

/// The statistics of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueSummary {
    /// The queue's name.
    pub name: Name,
    /// Whether the queue survives a restart.
    pub durable: bool,
    /// Entries that are ready for delivery.
    pub ready: u64,
    /// Unacknowledged entries, including those that wait for a retry or to be dead-lettered.
    pub unsettled: u64,
    /// Requeued entries that wait for their retry delay to end.
    pub delayed: u64,
    /// Entries that wait to be dead-lettered.
    pub dying: u64,
    /// Consumers.
    pub consumers: u64,
    /// The total body size of the ready entries.
    pub ready_bytes: u64,
    /// The queue's cumulative counters.
    pub counters: QueueCounters,
}

impl Shard {
    /// Counters since the process started.
    pub fn counters(&self) -> Counters {
        self.queues.counters
    }

    /// Counts the shard's objects and messages.
    pub fn summary(&self) -> Summary {
        let mut summary = self.summary_of_objects();
        let mut from = 0;
        // Only the totals are needed, so the summaries of single queues are discarded.
        while self.summarize_queues(from, &mut summary, &mut Vec::new()) {
            from += QUEUES_COUNTED;
        }
        summary
    }

    /// The part of [`Shard::summary`] that is computed without iterating over the queues.
    pub fn summary_of_objects(&self) -> Summary {
        Summary {
            exchanges: self.topology.exchange_count() as u64,
            bindings: self.topology.binding_count() as u64,
            connections: self.clients.connections.len() as u64,
            channels: self.clients.channels.len() as u64,
            consumers: self.clients.consumers.len() as u64,
            subscriptions: self.subscription_count(),
            retained_topics: self.retained_count(),
            content_bytes: self.queues.message_memory_bytes(),
            index_bytes: self.queues.page_budget.bytes_in_memory(),
            index_scratch_bytes: self.queues.page_budget.bytes_on_disk(),
            ..Summary::default()
        }
    }

    /// Adds the queues in [`QUEUES_COUNTED`] slots, starting at `from`, to `summary` and `queues`.
    /// Returns false past the last slot. The order is unspecified, and a queue that is deleted and
    /// redeclared between two calls may appear twice.
    pub fn summarize_queues(
        &self,
        from: usize,
        summary: &mut Summary,
        queues: &mut Vec<QueueSummary>,
    ) -> bool {
        let Some(page) = self.queues.by_id.values_in_slots(from, QUEUES_COUNTED) else {
            return false;
        };
        // Dormant MQTT sessions are stored apart in a compact form.
        for session in self.queues.by_id.dormant_in_slots(from, QUEUES_COUNTED) {
            summary.sessions += 1;
            summary.session_messages += session.backlog().count;
            if session.is_connected() {
                summary.sessions_connected += 1;
            }
        }

        for queue in page {
            let messages = queue.index.len();
            match &queue.role {
                QueueRole::Session(session) => {
                    summary.sessions += 1;
                    if session.connection.is_some() {
                        summary.sessions_connected += 1;
                    }
                    summary.session_messages += messages;
                }
                QueueRole::Classic | QueueRole::SharedSubscription(_) | QueueRole::Stream(_) => {
                    summary.queues += 1;
                    let queue_summary = summary_of(queue, self.streams.consumer_count(queue));
                    summary.messages += queue_summary.ready + queue_summary.unsettled;
                    queues.push(queue_summary);
                }
                QueueRole::RetentionStore(_) => summary.retained += messages,
                QueueRole::DelayStore => summary.delayed += messages,
                QueueRole::CollectionBacklog => {}
            }
        }
        true
    }

    /// Returns the statistics of the named queue.
    pub fn queue_summary(&self, name: &[u8]) -> Option<QueueSummary> {
        let id = self.queue_id(name)?;
        self.queues
            .by_id
            .get(&id)
            .map(|queue| summary_of(queue, self.streams.consumer_count(queue)))
    }

    /// Returns the shard's exchanges, queue names and bindings.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the statistics of every queue, sorted by name, except exchanges' internal queues.
    pub fn queues(&self) -> Vec<QueueSummary> {
        let mut queues = Vec::new();
        let mut from = 0;
        while self.summarize_queues(from, &mut Summary::default(), &mut queues) {
            from += QUEUES_COUNTED;
        }
        queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        queues
    }
}

/// The number of queue slots that one call of [`Shard::summarize_queues`] examines.
pub const QUEUES_COUNTED: usize = 1000;

fn summary_of(queue: &Queue, consumers: u64) -> QueueSummary {
    QueueSummary {
        name: queue.definition.name.clone(),
        durable: queue.definition.durable,
        ready: queue.ready_count(),
        unsettled: queue.index.unsettled_count() + queue.index.delayed_count(),
        delayed: queue.index.delayed_count(),
        dying: queue.pending_dead_letter_count(),
        consumers,
        ready_bytes: queue.index.ready_bytes(),
        counters: queue.counters,
    }
}
