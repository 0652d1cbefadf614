//! Writes a new table from the leader's state: at a promotion that keeps none, when the shard
//! becomes resumable, and when a full disk has room again.

use menzil_model::Fact;
use menzil_model::fact::{Binding, Destination};

use super::change::Change;
use crate::api::Log;
use crate::queue::{Queue, QueueRole};
use crate::shard::Shard;

/// The batches between two attempts to start a table that did not fit on the disk.
const RETRY_BATCHES: u32 = 256;

/// The attempts after which the size of such a table is measured again, because it may have shrunk.
const ATTEMPTS_PER_MEASUREMENT: u32 = 256;

/// When to try again to start a table that did not fit on the disk.
#[derive(Debug, Default)]
pub(super) struct Retry {
    batches_left: u32,
    /// The size that did not fit, or 0 if it must be measured.
    bytes: u64,
    /// How many more attempts use `bytes`.
    attempts_left: u32,
}

impl Shard {
    pub(super) fn start_table_if_possible(&mut self, log: &mut dyn Log) {
        let resume = &mut self.resume;
        // A new table would lack the pending clients, although their queues and sessions exist.
        if resume.table.is_active
            || !resume.is_started
            || !resume.pending.is_empty()
            || !log.has_room(0)
        {
            return;
        }
        let retry = &mut resume.retry;
        if let Some(left) = retry.batches_left.checked_sub(1) {
            retry.batches_left = left;
            return;
        }
        // Building the table takes long, so first reserve the size that it had.
        let reserved = retry.bytes;
        if reserved > 0 && !log.may_grow(reserved) {
            retry.batches_left = RETRY_BATCHES;
            retry.attempts_left = retry.attempts_left.saturating_sub(1);
            if retry.attempts_left == 0 {
                retry.bytes = 0;
            }
            return;
        }
        let changes = self.changes_of_new_table();
        let facts: Vec<(Fact, u64)> = changes.iter().map(Change::to_fact).collect();
        let bytes: u64 = facts.iter().map(|(_, bytes)| 2 * bytes).sum();
        if bytes > reserved && !log.may_grow(bytes - reserved) {
            self.resume.retry = Retry {
                batches_left: RETRY_BATCHES,
                bytes,
                attempts_left: ATTEMPTS_PER_MEASUREMENT,
            };
            return;
        }
        self.resume.retry = Retry::default();
        for (change, (fact, _)) in changes.into_iter().zip(facts) {
            self.resume.report_after = self.write_change(log, change, &fact);
        }
    }

    fn changes_of_new_table(&self) -> Vec<Change> {
        let mut changes = vec![Change::Started];
        if self.queues.has_transient_messages {
            changes.push(Change::TransientMessages(true));
        }
        let mut exchanges: Vec<_> = self.topology.exchanges().collect();
        exchanges.sort_unstable_by_key(|exchange| exchange.id);
        let transient = exchanges.iter().filter(|exchange| !exchange.durable);
        changes.extend(
            transient
                .map(|exchange| Change::Transient(Fact::ExchangeDeclared((*exchange).clone()))),
        );
        let is_transient =
            |queue: &&Queue| matches!(queue.role, QueueRole::Classic) && !queue.is_durable();
        for queue in self.queues.by_id.resident().filter(is_transient) {
            let definition = &queue.definition;
            changes.push(Change::Transient(Fact::QueueDeclared(definition.clone())));
            if definition.auto_delete && !queue.consumers.has_no_consumers() {
                changes.push(Change::Consumed(definition.id));
            }
        }
        for source in exchanges {
            let mut bindings: Vec<_> = self
                .topology
                .ranked_bindings_from(source.id)
                .filter(|(_, binding)| !source.durable || self.has_transient_destination(binding))
                .collect();
            bindings.sort_by_key(|(rank, _)| *rank);
            let facts = bindings
                .into_iter()
                .map(|(_, binding)| Fact::Bound(binding.clone()));
            changes.extend(facts.map(Change::Transient));
        }
        let mut clients: Vec<_> = self
            .clients
            .tracker
            .iter()
            .flat_map(|one| &one.clients)
            .map(|(key, client)| (client.id, *key))
            .collect();
        clients.sort_unstable();
        for (client, connection) in clients {
            if let Some(record) = self.record_of(connection) {
                record.describe(client, &mut |change| changes.push(change));
            }
        }
        changes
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
