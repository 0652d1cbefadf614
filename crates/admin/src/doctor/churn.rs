//! Finds queues, bindings and connections that are created and removed at a high rate.
//!
//! This is called *churn*. The counters are sampled at each examination, and a *burst* is a
//! series of samples with churn and without a long pause.

use std::sync::atomic::Ordering;

use menzil_node::driver::Node;

use super::Host;
use super::episode::{EventBurst, update_counter};
use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::{format_number, quoted};

/// The number of objects that must be both created and removed in one sample to count as churn.
const OBJECTS_PER_SAMPLE: u64 = 25;
const CONNECTIONS_PER_SAMPLE: u64 = 250;
/// A burst ends after this long without churn.
const PAUSE_SECONDS: u64 = 60;

/// The churn of one virtual host.
#[derive(Default)]
pub(super) struct TopologyChurn {
    queues: Churn,
    /// The churn of exchanges and bindings.
    routing: Churn,
}

impl TopologyChurn {
    pub(super) fn examine(&mut self, host: &Host<'_>, report: &mut Report) {
        let (counters, (routing_created, routing_deleted)) = host
            .shard
            .inspect(|shard| (shard.counters(), shard.routing_changes()));

        let has_queue_churn = self.queues.observe(
            counters.queues_created,
            counters.queues_deleted,
            OBJECTS_PER_SAMPLE,
            host.now,
        );
        let has_routing_churn = self.routing.observe(
            routing_created,
            routing_deleted,
            OBJECTS_PER_SAMPLE,
            host.now,
        );

        let (burst, object, noun, fix) = if has_queue_churn {
            let fix = "Use long-lived queues, use `amq.rabbitmq.reply-to` for RPC replies, and \
                       reconnect with exponential backoff and jitter.";
            (self.queues.burst, "queues", "queues", fix)
        } else if has_routing_churn {
            let fix = "Declare exchanges and bindings once, at startup or in a definitions file.";
            (self.routing.burst, "bindings", "bindings or exchanges", fix)
        } else {
            return;
        };
        let text = format!(
            "Clients created and deleted {} {noun} in virtual host {} {}. They probably declare \
             them for each request, or reconnect in a loop.",
            format_number(burst.count),
            quoted(&host.shard.name),
            burst.describe_period(host.now),
        );
        let finding = Finding::new(Kind::TopologyChurn, object, text, fix.to_owned());
        report.add(host.audience(), finding);
    }
}

/// Tracks the creations and removals of one kind of object, from the totals at each sample.
#[derive(Default)]
pub(super) struct Churn {
    created: u64,
    removed: u64,
    /// The previous sample's surplus of creations over removals, and its surplus of removals over
    /// creations. They are carried over because clients that reconnect together may lose their
    /// queues in one sample and declare them in the next.
    unmatched_created: u64,
    unmatched_removed: u64,
    burst: EventBurst,
}

impl Churn {
    /// Adds a sample, and returns whether churn should be reported. That requires three samples
    /// that reach `threshold`, or ten times that many objects in the burst.
    fn observe(
        &mut self,
        created_total: u64,
        removed_total: u64,
        threshold: u64,
        now: u64,
    ) -> bool {
        let created = update_counter(&mut self.created, created_total);
        let removed = update_counter(&mut self.removed, removed_total);
        let recently_created = created + self.unmatched_created;
        let recently_removed = removed + self.unmatched_removed;
        let replaced = recently_created.min(recently_removed);
        // Only this sample's surplus is carried over, so that older surpluses expire.
        self.unmatched_created = created.min(recently_created - replaced);
        self.unmatched_removed = removed.min(recently_removed - replaced);

        let counted = if replaced >= threshold { replaced } else { 0 };
        self.burst.observe(counted, now, PAUSE_SECONDS);
        self.burst.samples >= 3 || self.burst.count >= 10 * threshold
    }

    pub(super) fn examine_connections(&mut self, node: &Node, now: u64, report: &mut Report) {
        let opened = node.metrics.connections_opened.load(Ordering::Relaxed);
        let closed = node.metrics.connections_closed.load(Ordering::Relaxed);
        if !self.observe(opened, closed, CONNECTIONS_PER_SAMPLE, now) {
            return;
        }
        let text = format!(
            "Clients opened and closed {} connections {}. They probably connect for each message, \
             or reconnect in a loop.",
            format_number(self.burst.count),
            self.burst.describe_period(now),
        );
        let fix = "Keep connections open, and reconnect with exponential backoff and jitter. The \
                   server's log shows the clients' addresses.";
        let finding = Finding::new(Kind::ConnectionChurn, "connections", text, fix.to_owned());
        report.add(Audience::MonitoringUsers, finding);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(totals_at: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
        let mut churn = Churn::default();
        (5..300)
            .step_by(5)
            .filter(|now| {
                let (created, removed) = totals_at(*now);
                churn.observe(created, removed, OBJECTS_PER_SAMPLE, *now)
            })
            .collect()
    }

    #[test]
    fn churn_is_reported_until_a_minute_after_its_end() {
        let seconds = reported(|now| (20 * now.min(100), 20 * now.min(100)));
        assert_eq!(seconds, (15..160).step_by(5).collect::<Vec<_>>());
    }

    #[test]
    fn a_mass_reconnection_that_spans_two_samples_is_churn() {
        let totals = |now| {
            (
                if now < 105 { 300 } else { 600 },
                if now < 100 { 0 } else { 300 },
            )
        };
        assert_eq!(reported(totals).first(), Some(&105));
    }

    #[test]
    fn a_large_topology_and_a_few_temporary_queues_are_not_churn() {
        let declared_then_deleted = |now| (50_000, if now > 20 { 50_000 } else { 0 });
        assert_eq!(reported(declared_then_deleted), [0; 0]);
        assert_eq!(reported(|now| (4 * now, 4 * now)), [0; 0]);
    }
}
