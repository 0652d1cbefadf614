//! Decides which messages are traced. A *trace* is an operator's request to record the messages of
//! an exchange, a queue or a topic filter, and each trace has a rate limit.

use menzil_model::QueueId;

use crate::api::mqtt::matches;
use crate::api::story::{MESSAGES_PER_SECOND_MAX, Trace, TraceKind};
use crate::topology::Topology;

/// The traces of a shard.
#[derive(Debug, Default)]
pub(super) struct TraceSelector {
    traces: Vec<RateLimitedTrace>,
    /// The topology's generation when the queues' names were looked up.
    generation: Option<u64>,
    now: u64,
}

/// A trace with its rate limit, which is a token bucket.
#[derive(Debug)]
struct RateLimitedTrace {
    trace: Trace,
    /// The traced queue, if the trace is for a queue and that queue exists.
    queue: Option<QueueId>,
    /// The number of messages that the rate limit allows now.
    tokens: u64,
}

impl TraceSelector {
    /// Replaces the traces. A trace that continues keeps its counters.
    pub(super) fn set_traces(&mut self, traces: Vec<Trace>) {
        let previous = std::mem::take(&mut self.traces);
        for mut trace in traces {
            let continued = previous.iter().map(|limited| &limited.trace).find(|old| {
                old.kind == trace.kind
                    && old.name == trace.name
                    && old.started_at == trace.started_at
            });
            trace.traced = continued.map_or(0, |old| old.traced);
            trace.skipped = continued.map_or(0, |old| old.skipped);
            self.traces.push(RateLimitedTrace {
                trace,
                queue: None,
                tokens: MESSAGES_PER_SECOND_MAX,
            });
        }
        self.generation = None;
    }

    /// Sets the time, and refills the token buckets.
    pub(super) fn advance_time(&mut self, now: u64) {
        let elapsed_ms = now.saturating_sub(self.now).min(1000);
        let new_tokens = elapsed_ms * MESSAGES_PER_SECOND_MAX / 1000;
        for limited in &mut self.traces {
            limited.tokens = (limited.tokens + new_tokens).min(MESSAGES_PER_SECOND_MAX);
        }
        self.now = now;
    }

    /// Returns when the last trace ends, or 0 if there is none.
    pub(super) fn latest_end_time(&self) -> u64 {
        let ends = self.traces.iter().map(|limited| limited.trace.ends_at);
        ends.max().unwrap_or_default()
    }

    pub(super) fn has_active_trace(&self) -> bool {
        self.latest_end_time() > self.now
    }

    pub(super) fn traces(&self) -> Vec<Trace> {
        self.traces
            .iter()
            .map(|limited| limited.trace.clone())
            .collect()
    }

    /// Whether a trace names this queue.
    pub(super) fn has_trace_for_queue(&self, id: QueueId) -> bool {
        self.traces.iter().any(|limited| limited.queue == Some(id))
    }

    /// Whether to trace a message. Each matching trace counts the message as traced or, above its
    /// rate limit, as skipped.
    pub(super) fn select_for_tracing(
        &mut self,
        topology: &Topology,
        exchange: Option<&[u8]>,
        topic: Option<&[u8]>,
        is_routed_to: impl Fn(QueueId) -> bool,
    ) -> bool {
        if self.generation != Some(topology.generation()) {
            self.look_up_queues(topology);
        }
        let mut is_selected = false;
        for limited in &mut self.traces {
            if limited.trace.ends_at <= self.now {
                continue;
            }
            let name = limited.trace.name.as_bytes();
            let is_match = match limited.trace.kind {
                TraceKind::Exchange => exchange == Some(name),
                TraceKind::Queue => limited.queue.is_some_and(&is_routed_to),
                TraceKind::Topic => topic.is_some_and(|topic| matches(name, topic)),
            };
            if !is_match {
                continue;
            }

            if limited.tokens == 0 {
                limited.trace.skipped += 1;
            } else {
                limited.tokens -= 1;
                limited.trace.traced += 1;
                is_selected = true;
            }
        }
        is_selected
    }

    #[cold]
    fn look_up_queues(&mut self, topology: &Topology) {
        self.generation = Some(topology.generation());
        for limited in &mut self.traces {
            if limited.trace.kind == TraceKind::Queue {
                limited.queue = topology.queue(limited.trace.name.as_bytes());
            }
        }
    }
}
