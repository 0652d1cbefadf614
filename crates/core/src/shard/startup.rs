//! Starts a shard once recovery has applied its facts.
//!
//! A *fact* is the content of a journal record. Starting has two halves, so that a new leader in a
//! cluster can restore the previous leader's connections between them.

use menzil_model::fact::{ExchangeDefinition, ExchangeKind};
use menzil_model::{ExchangeId, Fact, Name, Table};

use super::Shard;
use super::monitoring::{EVENT_EXCHANGE, LOG_EXCHANGE};
use crate::api::{Context, Log};
use crate::queue::Queue;
use crate::statistics::Counters;

/// The exchanges of every virtual host: each one's name, its type, and whether it is internal.
const PREDECLARED: [(&str, ExchangeKind, bool); 7] = [
    ("", ExchangeKind::Direct, false),
    ("amq.direct", ExchangeKind::Direct, false),
    ("amq.fanout", ExchangeKind::Fanout, false),
    ("amq.headers", ExchangeKind::Headers, false),
    ("amq.match", ExchangeKind::Headers, false),
    ("amq.rabbitmq.trace", ExchangeKind::Topic, true),
    ("amq.topic", ExchangeKind::Topic, false),
];

impl Shard {
    /// Starts an empty or recovered shard: writes its name and predeclared exchanges if they are
    /// missing, and starts its timers. Call it once, after the last [`Shard::apply`] and after
    /// [`Shard::for_each_reference`] has initialized the journal's reference counts.
    pub fn start(&mut self, now: u64, name: &Name, log: &mut dyn Log) {
        // No client is connected yet, so the effects are discarded.
        let mut effects = Vec::new();
        let mut cx = Context {
            now,
            log,
            effects: &mut effects,
        };
        self.recover_state(&mut cx, name);
        self.start_serving(&mut cx);
    }

    /// The first half of [`Shard::start`]: all exchanges, queues and sessions exist afterwards.
    pub(crate) fn recover_state(&mut self, cx: &mut Context<'_>, name: &Name) {
        // Reset the counters: what recovery replayed was already counted when it first happened.
        self.queues.counters = Counters::default();
        self.monitoring.clear_deleted_totals();
        // Drop the reports of discarded messages for the same reason.
        self.take_discards();
        self.queues.pending_releases.enable_reference_release();
        // A follower may be promoted while it is copying queues for a checkpoint. That unfinished
        // copy, the draft, is abandoned.
        self.abandon_draft();
        // Seed the random numbers that routing uses.
        self.targets.seed(cx.now);
        let is_new = self.name.is_empty();
        if is_new {
            self.journal_and_apply(cx, Fact::VirtualHostCreated { name: name.clone() }, true);
            self.add_default_policies(cx, name);
        }

        self.declare_builtin_exchanges(cx, name);
        self.restore_transient_state(cx, is_new);
        self.delete_unbound_exchanges(cx);
        // Each start uses a new seed for the identifiers of forwarded messages.
        self.begin_message_id_epoch(cx);
        self.start_database_ingest(cx);
        self.policy_applier().apply_policies_after_recovery(cx.now);
        for id in self.queues.by_id.keys().copied().collect::<Vec<_>>() {
            if let Some(queue) = self.queues.by_id.get_mut(&id) {
                // Entries whose arrival time was not stored have arrived by now at the latest.
                queue.record_recovered_arrivals(self.queues.arrival_second);
                queue.reset_counters();
                if self.queues.is_replicated {
                    queue.commit_wait.hold_deliveries_until_commit();
                }
                if !queue.holds_delayed_messages() {
                    queue.finish_recovery(cx.now);
                }
                if queue.is_ending_stored {
                    self.resume_deferred_deletion(cx.now, id);
                }
            }
        }
    }

    /// Declares the predeclared exchanges and, in the virtual hosts that are configured for them,
    /// the internal exchanges for events and log messages.
    fn declare_builtin_exchanges(&mut self, cx: &mut Context<'_>, virtual_host: &Name) {
        for (name, kind, internal) in PREDECLARED {
            self.declare_exchange_if_missing(cx, name, kind, internal);
        }

        let internal = true;
        if self.settings.event_virtual_host.as_ref() == Some(virtual_host) {
            self.declare_exchange_if_missing(cx, EVENT_EXCHANGE, ExchangeKind::Topic, internal);
        }
        if self.settings.rules.log_virtual_host.as_ref() == Some(virtual_host) {
            self.declare_exchange_if_missing(cx, LOG_EXCHANGE, ExchangeKind::Topic, internal);
        }
    }

    fn declare_exchange_if_missing(
        &mut self,
        cx: &mut Context<'_>,
        name: &'static str,
        kind: ExchangeKind,
        internal: bool,
    ) {
        if self.topology.exchange(name.as_bytes()).is_some() {
            return;
        }
        let definition = ExchangeDefinition {
            id: ExchangeId(self.next_exchange),
            name: Name::from(name),
            kind,
            durable: true,
            auto_delete: false,
            internal,
            arguments: Table::empty(),
        };
        self.journal_and_apply(cx, Fact::ExchangeDeclared(definition), true);
    }

    /// The second half of [`Shard::start`]: enforces limits, expires messages, recovers MQTT
    /// sessions and starts the timers.
    pub(crate) fn start_serving(&mut self, cx: &mut Context<'_>) {
        // Unclaimed queues are auto-delete queues whose consumers did not return after a change of
        // leader.
        self.delete_unclaimed_queues(cx);
        self.start_awaiting_clients();
        self.resumption.record_possible_session_loss();
        // A crash would lose the deliveries in transit to `no-ack` consumers, so they count as
        // transient messages. Consumers exist at this point only if the previous leader has handed
        // them over.
        let has_no_ack_consumer = !self.clients.reply_consumers.is_empty()
            || self
                .clients
                .consumers
                .values()
                .any(|consumer| consumer.no_ack);
        self.queues.has_transient_messages |= has_no_ack_consumer;

        let mut ids: Vec<_> = self.queues.by_id.keys().copied().collect();
        ids.sort_unstable();
        let queue_count = self.topology.queue_count();
        self.queues.expiry_batch.adjust(cx.now, queue_count);
        for id in ids {
            if let Some(session) = self.queues.by_id.dormant(id) {
                // A session within its limits needs only its timer, which `recover_sessions` sets.
                if !session.would_exceed_length_limit(0, 0) {
                    continue;
                }
                // Unlike the lookups below, this limits the number of rebuilt sessions.
                self.queues.by_id.get_mut(&id);
            }
            if self
                .queues
                .by_id
                .get(&id)
                .is_some_and(Queue::holds_delayed_messages)
            {
                // Leave disk reads to the timer: read requests are discarded during startup.
                self.queues.reset_queue_timer(id);
                continue;
            }

            self.renew_grace_period_after_start(id);
            if let Some(slot) = self.queues.by_id.slot_of(&id) {
                // Unacknowledged messages are ready again, which may exceed the length limit.
                self.queues.suspend_if_over_limit(id, slot);
            }
            self.queues.schedule_queue(id);
        }
        self.recover_sessions(cx);
        // Disk reads are not possible yet, so dead-lettering waits for the first call after
        // startup.
        self.process_scheduled_queues(cx);
        self.finish(cx.log);
    }
}
