//! Decides which messages are followed, within the rate limit of each trace.

use menzil_model::QueueId;

use crate::api::mqtt::matches;
use crate::api::story::{MESSAGES_PER_SECOND_MAX, Trace, TraceKind};
use crate::topology::Topology;

#[derive(Debug, Default)]
pub(super) struct Selection {
    selectors: Vec<Selector>,
    /// The topology's generation when the queues' names were looked up.
    generation: Option<u64>,
    now: u64,
}

#[derive(Debug)]
struct Selector {
    trace: Trace,
    /// The queue that has the name of a queue's trace.
    queue: Option<QueueId>,
    /// The number of messages that the rate limit allows now.
    tokens: u64,
}

impl Selection {
    pub(super) fn replace(&mut self, traces: Vec<Trace>) {
        let before = std::mem::take(&mut self.selectors);
        for mut trace in traces {
            let known = before.iter().map(|one| &one.trace).find(|old| {
                (old.kind, &old.name, old.started_at) == (trace.kind, &trace.name, trace.started_at)
            });
            (trace.traced, trace.skipped) = known.map_or((0, 0), |old| (old.traced, old.skipped));
            self.selectors.push(Selector {
                trace,
                queue: None,
                tokens: MESSAGES_PER_SECOND_MAX,
            });
        }
        self.generation = None;
    }

    pub(super) fn advance(&mut self, now: u64) {
        let earned = now.saturating_sub(self.now).min(1000) * MESSAGES_PER_SECOND_MAX / 1000;
        for one in &mut self.selectors {
            one.tokens = (one.tokens + earned).min(MESSAGES_PER_SECOND_MAX);
        }
        self.now = now;
    }

    pub(super) fn last_end(&self) -> u64 {
        let ends = self.selectors.iter().map(|one| one.trace.ends_at);
        ends.max().unwrap_or_default()
    }

    pub(super) fn is_running(&self) -> bool {
        self.last_end() > self.now
    }

    pub(super) fn traces(&self) -> Vec<Trace> {
        self.selectors.iter().map(|one| one.trace.clone()).collect()
    }

    /// Whether a trace names this queue.
    pub(super) fn names_queue(&self, id: QueueId) -> bool {
        self.selectors.iter().any(|one| one.queue == Some(id))
    }

    /// Whether to follow a message. It is counted by each trace that selects it.
    pub(super) fn select(
        &mut self,
        topology: &Topology,
        (exchange, topic): (Option<&[u8]>, Option<&[u8]>),
        reaches: impl Fn(QueueId) -> bool,
    ) -> bool {
        if self.generation != Some(topology.generation()) {
            self.look_up_queues(topology);
        }
        let mut is_selected = false;
        for one in &mut self.selectors {
            let name = one.trace.name.as_bytes();
            let is_match = one.trace.ends_at > self.now
                && match one.trace.kind {
                    TraceKind::Exchange => exchange == Some(name),
                    TraceKind::Queue => one.queue.is_some_and(&reaches),
                    TraceKind::Topic => topic.is_some_and(|topic| matches(name, topic)),
                };
            if is_match && one.tokens == 0 {
                one.trace.skipped += 1;
            } else if is_match {
                one.tokens -= 1;
                one.trace.traced += 1;
                is_selected = true;
            }
        }
        is_selected
    }

    #[cold]
    fn look_up_queues(&mut self, topology: &Topology) {
        self.generation = Some(topology.generation());
        for one in &mut self.selectors {
            let queue = topology.queue(one.trace.name.as_bytes());
            one.queue = queue.filter(|_| one.trace.kind == TraceKind::Queue);
        }
    }
}
