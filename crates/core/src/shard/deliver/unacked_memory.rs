//! Suspends deliveries to consumers whose unacknowledged messages use up the node's memory.
//!
//! The node decides when memory is short. It passes a *budget*, which is the number of
//! unacknowledged deliveries that it can afford.
//!
//! Invariant: a consumer with a prefetch limit is never suspended.

use crate::api::{Context, Effects, Log};
use crate::delivery::Consumer;
use crate::shard::{Clients, Shard};

/// The bounds of the deliveries that any consumer may hold, so that it can acknowledge in batches.
const ALLOWANCE_MIN: u64 = 100;
const ALLOWANCE_MAX: u64 = 10_000;

/// The consumers of a shard that hold too many deliveries.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExcessiveUnacked {
    /// The deliveries that they hold together.
    pub deliveries: u64,
    /// Whether any consumer is suspended.
    pub has_suspended: bool,
}

impl Shard {
    /// Counts the deliveries of the consumers that [`Shard::suspend_consumers`] would suspend.
    #[doc(hidden)]
    pub fn excessive_unacked(&self, budget: u64) -> ExcessiveUnacked {
        let allowance = self.clients.unacked_allowance(budget);
        let mut found = ExcessiveUnacked::default();
        for consumer in self.clients.consumers.values() {
            found.has_suspended |= consumer.is_suspended;
            if self.clients.holds_too_many(consumer, allowance, budget) {
                found.deliveries += consumer.unsettled;
            }
        }
        found
    }

    /// Suspends the consumers that hold too many deliveries, and resumes the others. Without a
    /// budget, it resumes all.
    #[doc(hidden)]
    pub fn suspend_consumers(
        &mut self,
        now: u64,
        budget: Option<u64>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let allowance = budget.map_or(0, |budget| self.clients.unacked_allowance(budget));
        let should_suspend = |consumer: &Consumer| {
            budget.is_some_and(|budget| self.clients.holds_too_many(consumer, allowance, budget))
        };
        let changed: Vec<_> = self
            .clients
            .consumers
            .iter()
            .filter(|(_, consumer)| consumer.is_suspended != should_suspend(consumer))
            .map(|(id, _)| *id)
            .collect();
        for id in changed {
            if let Some(consumer) = self.clients.consumers.get_mut(&id) {
                consumer.is_suspended = !consumer.is_suspended;
                self.queues.schedule_queue(consumer.queue);
            }
        }
        self.process_pending_work(&mut Context { now, log, effects });
    }
}

impl Clients {
    /// Returns how many deliveries any consumer may hold. Consumers share the budget, because all
    /// workers of an application usually have the same fault.
    fn unacked_allowance(&self, budget: u64) -> u64 {
        let count = self
            .consumers
            .values()
            .filter(|consumer| consumer.prefetch == 0 && consumer.unsettled > ALLOWANCE_MIN)
            .count() as u64;
        (budget / count.max(1)).clamp(ALLOWANCE_MIN, ALLOWANCE_MAX)
    }

    fn holds_too_many(&self, consumer: &Consumer, allowance: u64, budget: u64) -> bool {
        if consumer.prefetch != 0 || consumer.unsettled <= allowance {
            return false;
        }
        self.channels.get(&consumer.channel).is_some_and(|channel| {
            // A consumer that has acknowledged a large batch may need as many for its next one.
            let batch_max = channel.acknowledged.saturating_mul(2).min(budget);
            channel.prefetch_channel == 0 && consumer.unsettled > batch_max
        })
    }
}
