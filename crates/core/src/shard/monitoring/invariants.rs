//! Checks of a shard's invariants, for tests, the simulation and debug builds.

use menzil_model::{Map, Set};

use crate::delivery::ChannelMode;
use crate::policy::effective_queue_settings;
use crate::queue::{MessageLoadState, Queue};
use crate::shard::{Clients, Queues, Shard};

impl Shard {
    /// Checks the shard's invariants. For tests, the simulation and debug builds.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check_invariants(&self) {
        self.resumption.check_invariants();
        self.topology.check_invariants();
        for queue in self.queues.by_id.values() {
            queue.check_invariants();
        }
        self.queues.content_memory.check_invariants(
            self.queues.by_id.values().map(|queue| queue.memory),
            self.queues.by_id.evicted_bytes(),
        );
        self.queues.by_id.check_invariants();
        self.clients
            .check_deliveries(&self.queues, self.queues.assigned_shared_entry_count());
        self.dead_letter_state
            .check_invariants(&self.queues, &self.clients);
        self.delays.check_invariants(&self.queues, &self.topology);
        self.replays.check_invariants(&self.queues);
        self.streams.check_invariants(&self.queues, &self.clients);
        self.sessions
            .check_invariants(&self.queues, &self.clients, &self.settings.sessions);
        self.clients.check_consumers(&self.queues);
        self.clients.check_no_queue_is_stuck(&self.queues);
        self.check_policies_are_applied();
        self.check_queue_timers();
    }

    fn check_policies_are_applied(&self) {
        if !self.policies.is_empty() && self.policy_refresh.is_up_to_date() {
            for queue in self
                .queues
                .by_id
                .values()
                .filter(|queue| queue.role.is_visible_to_clients())
            {
                let settings = effective_queue_settings(&queue.definition, &self.policies);
                assert_eq!(*queue.settings, settings, "a policy did not reach a queue");
            }
        }
    }

    fn check_queue_timers(&self) {
        for (at, id) in &self.queues.timers {
            assert_eq!(
                self.queues.by_id.get(id).and_then(|queue| queue.timer),
                Some(*at)
            );
        }
    }
}

impl Clients {
    /// Checks that every unacknowledged delivery belongs to exactly one channel. The exception is
    /// the `shared_entry_count` entries of MQTT shared subscriptions, which belong to sessions.
    fn check_deliveries(&self, queues: &Queues, shared_entry_count: u64) {
        let mut delivered = Set::default();
        for channel in self.channels.values() {
            let mut deliveries: Vec<_> = channel.deliveries.iter().copied().collect();
            if let ChannelMode::Transaction(transaction) = &channel.mode {
                deliveries.extend(
                    transaction
                        .settlements
                        .iter()
                        .map(|settlement| settlement.delivery),
                );
            }
            let consumer_delivery_count = deliveries
                .iter()
                .filter(|delivery| delivery.consumer.is_some())
                .count() as u64;
            assert_eq!(
                channel.consumer_unacked, consumer_delivery_count,
                "a channel's count of unacknowledged deliveries is wrong"
            );
            for delivery in deliveries {
                let queue = queues.by_id.get(&delivery.queue);
                if queue.is_none_or(|queue| queue.role.is_stream()) {
                    continue;
                }
                let is_new = delivered.insert((delivery.queue, delivery.sequence));
                assert!(is_new, "an entry is delivered on two channels");
            }
        }

        let on_channels = count_delivered_entries(queues) - shared_entry_count;
        assert_eq!(
            delivered.len() as u64,
            on_channels,
            "unacknowledged entries belong to no channel"
        );
    }

    fn check_consumers(&self, queues: &Queues) {
        let mut consumer_counts: Map<_, u64> = Map::default();
        for (id, consumer) in self.consumers.iter() {
            let channel = self.channels.get(&consumer.channel);
            let listed = channel.and_then(|channel| channel.consumers.get(&consumer.tag));
            assert_eq!(listed, Some(id), "a consumer is on no channel");
            *consumer_counts.entry(consumer.queue).or_default() += 1;
        }

        for (id, queue) in queues.by_id.iter() {
            let expected = consumer_counts.get(id).copied().unwrap_or_default();
            assert_eq!(
                queue.consumers.count() as u64,
                expected,
                "a queue's consumer count is wrong"
            );
            assert_eq!(queue.consumers.iter_all().count(), queue.consumers.count());
            queue.consumers.check_invariants(|recipient| {
                let consumer = self
                    .consumers
                    .get_by_slot(recipient.slot, recipient.consumer);
                consumer.map_or(i64::MIN, |consumer| consumer.priority)
            });
        }
    }

    fn check_no_queue_is_stuck(&self, queues: &Queues) {
        // This invariant holds only when no queue is waiting to be dispatched.
        if !queues.scheduled_queues.is_empty() {
            return;
        }
        for queue in queues.by_id.values() {
            if let Some(due) = queue.next_delivery_at()
                && !queue.consumers.has_no_consumers()
            {
                assert!(
                    queue.timer.is_some_and(|at| at <= due),
                    "a delivery rate has no timer"
                );
            }
            // A queue with message groups may hold back a ready entry, so it is not checked.
            let is_stuck = queue.message_groups.is_none()
                && queue.allows_delivery()
                && self.can_deliver_head(queue);
            assert!(
                !is_stuck,
                "queue {} has a ready entry and a consumer with capacity",
                queue.definition.name
            );
        }
    }

    fn can_deliver_head(&self, queue: &Queue) -> bool {
        let Some((_, MessageLoadState::InMemory)) = queue.index.head_with_load_state() else {
            return false;
        };
        queue
            .consumers
            .eligible_consumers()
            .iter()
            .filter_map(|recipient| self.consumers.get(&recipient.consumer))
            .any(|consumer| self.can_accept_delivery(consumer))
    }
}

/// Counts the entries that clients have yet to acknowledge, apart from those of MQTT sessions.
fn count_delivered_entries(queues: &Queues) -> u64 {
    // Pending dead letters and deferred requeues count as unacknowledged, but belong to no
    // channel.
    queues
        .by_id
        .values()
        .filter(|queue| !queue.holds_delayed_messages() && queue.role.session().is_none())
        .map(|queue| {
            queue.index.unsettled_count()
                - queue.pending_dead_letter_count()
                - queue.deferred_requeue_count()
        })
        .sum()
}
