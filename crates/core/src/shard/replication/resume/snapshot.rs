//! Writes a new resumption table from the leader's state. The table is replicated, and holds the
//! transient objects and the records that let clients continue on the next leader.
//!
//! A new table is needed when a new leader cannot keep the old one, when resumption is turned on,
//! and when a full disk has space again. Retries are timed in *batches* of commands.

use menzil_model::Fact;
use menzil_model::fact::{Binding, Destination};

use super::ResumeState;
use super::change::ResumeChange;
use crate::api::Log;
use crate::queue::{Queue, QueueFlag, QueueRole};
use crate::shard::Shard;

/// The number of batches between two attempts to start a table that did not fit on the disk.
const RETRY_BATCHES: u32 = 256;

/// The number of attempts after which the size of such a table is measured again, because it may
/// have shrunk.
const ATTEMPTS_PER_MEASUREMENT: u32 = 256;

/// When to try again to start a table that did not fit on the disk.
#[derive(Debug, Default)]
pub(super) struct TableStartRetry {
    batches_left: u32,
    /// The size that did not fit, or 0 if it must be measured.
    required_bytes: u64,
    /// How many more attempts use `required_bytes`.
    attempts_left: u32,
}

impl TableStartRetry {
    /// Counts one batch, and returns whether to build the table now. Building the table is
    /// expensive, so this first asks the log to reserve the space that the last attempt needed.
    fn begin_attempt(&mut self, log: &dyn Log) -> bool {
        if self.batches_left > 0 {
            self.batches_left -= 1;
            return false;
        }
        if self.required_bytes == 0 || log.may_grow(self.required_bytes) {
            return true;
        }

        self.batches_left = RETRY_BATCHES;
        self.attempts_left = self.attempts_left.saturating_sub(1);
        if self.attempts_left == 0 {
            self.required_bytes = 0;
        }
        false
    }
}

impl ResumeState {
    fn can_start_table(&self) -> bool {
        // A new table would lack the clients of the previous leader that have yet to resume,
        // although their queues and sessions exist.
        !self.is_active() && self.is_leader && self.pending.is_empty()
    }

    /// Writes all changes of a new table. If they do not fit on the disk, it writes none of them
    /// and schedules another attempt.
    fn start_table(&mut self, log: &mut dyn Log, changes: Vec<ResumeChange>) {
        debug_assert!(self.can_start_table());

        let facts: Vec<(Fact, u64)> = changes.iter().map(ResumeChange::to_fact).collect();
        // `to_fact` reports only the size of a fact's value. Doubling that size leaves a margin for
        // the rest of the record.
        let bytes: u64 = facts.iter().map(|(_, bytes)| 2 * bytes).sum();
        // `begin_attempt` has already reserved this much space.
        let reserved = self.retry.required_bytes;
        if bytes > reserved && !log.may_grow(bytes - reserved) {
            self.retry = TableStartRetry {
                batches_left: RETRY_BATCHES,
                required_bytes: bytes,
                attempts_left: ATTEMPTS_PER_MEASUREMENT,
            };
            return;
        }

        self.retry = TableStartRetry::default();
        for (change, (fact, _)) in changes.into_iter().zip(facts) {
            self.report_after_index = self.write_change(log, change, &fact);
        }
        self.start_index = self.report_after_index;
        debug_assert!(self.is_active());
    }
}

impl Shard {
    /// Writes a new table if none is active, the disk is not full, and an attempt is due.
    pub(super) fn start_table_if_possible(&mut self, log: &mut dyn Log) {
        if !self.resumption.can_start_table() || !log.has_room(0) {
            return;
        }
        if self.resumption.retry.begin_attempt(log) {
            let changes = self.changes_of_new_table();
            self.resumption.start_table(log, changes);
        }
    }

    fn changes_of_new_table(&self) -> Vec<ResumeChange> {
        let mut changes = vec![ResumeChange::Started];
        if self.queues.has_transient_messages {
            changes.push(ResumeChange::TransientMessages(true));
        }
        self.describe_transient_topology(&mut changes);
        self.describe_registered_clients(&mut changes);
        changes
    }

    fn describe_transient_topology(&self, changes: &mut Vec<ResumeChange>) {
        let mut exchanges: Vec<_> = self.topology.exchanges().collect();
        exchanges.sort_unstable_by_key(|exchange| exchange.id);
        for &exchange in &exchanges {
            if !exchange.durable {
                changes.push(ResumeChange::TransientFact(Fact::ExchangeDeclared(
                    exchange.clone(),
                )));
            }
        }

        let is_transient =
            |queue: &&Queue| matches!(queue.role, QueueRole::Classic) && !queue.is_durable();
        for queue in self.queues.by_id.iter_non_dormant().filter(is_transient) {
            let definition = &queue.definition;
            changes.push(ResumeChange::TransientFact(Fact::QueueDeclared(
                definition.clone(),
            )));
            if queue.is_paused() {
                let fact = QueueFlag::Paused.to_fact(definition.id, true);
                changes.push(ResumeChange::TransientFact(fact));
            }
            if definition.auto_delete
                && !queue.consumers.has_no_consumers()
                && !self.has_link_consumer(queue)
            {
                changes.push(ResumeChange::QueueHadConsumer(definition.id));
            }
        }

        for source in exchanges {
            let mut bindings: Vec<_> = self
                .topology
                .ranked_bindings_from(source.id)
                .filter(|(_, binding)| !source.durable || self.has_transient_destination(binding))
                .collect();
            // The order of the bindings is preserved, because it matters to hash exchanges.
            bindings.sort_by_key(|(rank, _)| *rank);
            for (_, binding) in bindings {
                changes.push(ResumeChange::TransientFact(Fact::Bound(binding.clone())));
            }
        }
    }

    fn describe_registered_clients(&self, changes: &mut Vec<ResumeChange>) {
        let Some(tracker) = &self.clients.progress_tracker else {
            return;
        };
        let mut clients: Vec<_> = tracker
            .clients
            .iter()
            .map(|(connection, client)| (client.id, *connection))
            .collect();
        clients.sort_unstable();
        for (client, connection) in clients {
            if let Some(record) = self.build_client_record(connection) {
                record.emit_changes(client, &mut |change| changes.push(change));
            }
        }
    }

    fn has_transient_destination(&self, binding: &Binding) -> bool {
        match binding.destination {
            Destination::Queue(id) => self
                .queues
                .by_id
                .get(&id)
                .is_some_and(|queue| !queue.is_durable()),
            Destination::Exchange(id) => self
                .topology
                .exchange_by_id(id)
                .is_some_and(|exchange| !exchange.durable),
        }
    }
}
