//! The table of resumable clients and transient objects, which is the same on all replicas. A
//! client is *resumable* if its connection can continue on the next leader, which uses the client's
//! [`ClientRecord`] for that.
//!
//! A follower keeps transient objects only here, so that one change can drop them all.
//! Invariant: an inactive table is empty.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::fact::{Destination, ExchangeDefinition, QueueDefinition, SessionChange};
use menzil_model::{ExchangeId, Fact, Map, QueueId};

use super::bindings::TransientBindings;
use super::change::ResumeChange;
use super::record::{ClientRecord, affects_clean_session};
use super::retained::RetainedState;
use crate::api::resume::ClientId;
use crate::queue::{FlagChange, QueueFlag};

/// An upper bound on the size of an object's fact in a checkpoint, without its arguments.
const OBJECT_BYTES: usize = 384;

#[derive(Debug, Default)]
pub(super) struct ResumeTable {
    pub(super) state: TableState,
    /// Whether the log ends in the middle of a batch of commands. The records may then not count
    /// all the input that was executed.
    pub(super) is_batch_split: bool,
    /// Whether the leader has queued transient messages, which are not replicated.
    pub(super) has_transient_messages: bool,
    pub(super) records: BTreeMap<ClientId, Arc<ClientRecord>>,
    /// The clients of the MQTT sessions in `records`.
    session_owners: Map<QueueId, ClientId>,
    pub(super) exchanges: BTreeMap<ExchangeId, ExchangeDefinition>,
    pub(super) queues: BTreeMap<QueueId, TransientQueue>,
    bindings: TransientBindings,
    /// The sum of [`ClientRecord::checkpoint_bytes`] over `records`.
    record_bytes: u64,
    /// The total size of the arguments in `exchanges` and `queues`.
    arguments_bytes: usize,
}

/// The state of a table. The parent module describes the transitions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum TableState {
    /// The log has no table.
    #[default]
    NotStarted,
    /// Every change is recorded.
    Active,
    /// The table was dropped, and changes are ignored until a new one is started.
    Stopped,
}

/// A copy of a table, for a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct TableSnapshot {
    changes: Vec<ResumeChange>,
    records: Vec<(ClientId, Arc<ClientRecord>)>,
}

#[derive(Debug)]
pub(super) struct TransientQueue {
    pub(super) definition: QueueDefinition,
    /// The owner of an exclusive queue, if it has a record.
    pub(super) owner: Option<ClientId>,
    /// Whether the queue has had a consumer. This is tracked only for auto-delete queues.
    pub(super) has_had_consumer: bool,
    is_paused: bool,
}

impl ResumeTable {
    fn empty(state: TableState) -> Self {
        Self {
            state,
            ..Self::default()
        }
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        matches!(self.state, TableState::Active)
    }

    pub(super) fn apply(&mut self, change: ResumeChange) {
        match change {
            ResumeChange::Started => *self = Self::empty(TableState::Active),
            ResumeChange::Stopped => *self = Self::empty(TableState::Stopped),
            _ if !self.is_active() => {}
            ResumeChange::BatchSplit(is_split) => self.is_batch_split = is_split,
            ResumeChange::TransientMessages(has_any) => self.has_transient_messages = has_any,
            ResumeChange::ClientOpened(client) => {
                self.remove_record(client);
                let record = ClientRecord::default();
                self.record_bytes += record.checkpoint_bytes();
                self.records.insert(client, Arc::new(record));
            }
            ResumeChange::ClientClosed(client) => self.remove_record(client),
            ResumeChange::Progress(client, progress) => self.change_record(client, |record| {
                for channel in progress.channels {
                    record.update_progress(channel);
                }
            }),
            ResumeChange::ChannelExtras(client, extras) => {
                self.change_record(client, |record| record.set_extras(extras));
            }
            ResumeChange::QueueOwner(client, id) => {
                if self.records.contains_key(&client)
                    && let Some(queue) = self.queues.get_mut(&id)
                {
                    queue.owner = Some(client);
                    self.change_record(client, |record| {
                        record.exclusive_queues.insert(id);
                    });
                }
            }
            ResumeChange::SessionAttached(client, session) => {
                if self.records.contains_key(&client) {
                    self.change_record(client, |record| record.session = Some(session));
                    self.session_owners.insert(session, client);
                }
            }
            ResumeChange::QueueHadConsumer(id) => {
                if let Some(queue) = self.queues.get_mut(&id) {
                    queue.has_had_consumer = true;
                }
            }
            ResumeChange::TransientFact(fact) => self.apply_transient(fact),
            ResumeChange::RetainedStart(id, filter, start) => {
                self.change_retained_state(id, |state| state.set_start(filter, start));
            }
            ResumeChange::OwnRetained(id, index) => {
                self.change_retained_state(id, |state| state.add_own_retained(index));
            }
            ResumeChange::RenewedQueues(client, queues) => {
                self.change_record(client, |record| record.renewed_queues = queues);
            }
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "others are not recorded")]
    fn apply_transient(&mut self, fact: Fact) {
        match fact {
            Fact::ExchangeDeclared(exchange) => {
                self.arguments_bytes += exchange.arguments.as_bytes().len();
                if let Some(old) = self.exchanges.insert(exchange.id, exchange) {
                    self.arguments_bytes -= old.arguments.as_bytes().len();
                }
            }
            Fact::QueueDeclared(definition) => {
                self.arguments_bytes += definition.arguments.as_bytes().len();
                let queue = TransientQueue {
                    definition,
                    owner: None,
                    has_had_consumer: false,
                    is_paused: false,
                };
                if let Some(old) = self.queues.insert(queue.definition.id, queue) {
                    self.arguments_bytes -= old.definition.arguments.as_bytes().len();
                }
            }
            Fact::ExchangeDeleted { id } => self.remove_exchange(id),
            Fact::QueueDeleted { id } => self.remove_queue(id),
            Fact::Bound(binding) => self.bindings.add(binding),
            Fact::Unbound(binding) => self.bindings.remove(binding),
            Fact::Session { session, change } => self.apply_session_change(session, &change),
            Fact::Catalogued { .. } => {
                if let Some(change) = FlagChange::from_pause_fact(&fact)
                    && let Some(queue) = self.queues.get_mut(&change.queue)
                {
                    queue.is_paused = change.is_set;
                }
            }
            _ => {}
        }
    }

    /// Changes a client's record, and updates `record_bytes`. The record is copied first if it is
    /// shared, for example with a snapshot.
    fn change_record(&mut self, client: ClientId, change: impl FnOnce(&mut ClientRecord)) {
        if let Some(record) = self.records.get_mut(&client) {
            self.record_bytes -= record.checkpoint_bytes();
            change(Arc::make_mut(record));
            self.record_bytes += record.checkpoint_bytes();
        }
    }

    fn change_retained_state(&mut self, id: QueueId, change: impl FnOnce(&mut RetainedState)) {
        if let Some(owner) = self.session_owners.get(&id) {
            self.change_record(*owner, |record| change(&mut record.retained));
        }
    }

    pub(super) fn retained_state(&self, id: QueueId) -> Option<&RetainedState> {
        let record = self.records.get(self.session_owners.get(&id)?)?;
        Some(&record.retained)
    }

    fn remove_record(&mut self, client: ClientId) {
        let Some(record) = self.records.remove(&client) else {
            return;
        };
        self.record_bytes -= record.checkpoint_bytes();
        for id in &record.exclusive_queues {
            if let Some(queue) = self.queues.get_mut(id) {
                queue.owner = None;
            }
        }
        if let Some(session) = record.session {
            self.session_owners.remove(&session);
        }
    }

    /// Forgets a durable or transient exchange, with its bindings.
    pub(super) fn remove_exchange(&mut self, id: ExchangeId) {
        if let Some(exchange) = self.exchanges.remove(&id) {
            self.arguments_bytes -= exchange.arguments.as_bytes().len();
        }
        self.bindings.remove_by_endpoint(Destination::Exchange(id));
    }

    /// Forgets a durable or transient queue, with its bindings.
    pub(super) fn remove_queue(&mut self, id: QueueId) {
        if let Some(queue) = self.queues.remove(&id) {
            self.arguments_bytes -= queue.definition.arguments.as_bytes().len();
            if let Some(owner) = queue.owner {
                self.change_record(owner, |record| {
                    record.exclusive_queues.remove(&id);
                });
            }
        }
        self.bindings.remove_by_endpoint(Destination::Queue(id));
    }

    /// Applies a change of an MQTT session to the record of its client. Durable facts come here
    /// too, because the will of a clean session is stored durably.
    pub(super) fn apply_session_change(&mut self, id: QueueId, change: &SessionChange) {
        if *change == SessionChange::Ended {
            if let Some(owner) = self.session_owners.remove(&id) {
                self.change_record(owner, |record| {
                    record.session = None;
                    record.clean_session = None;
                    record.retained = RetainedState::default();
                });
            }
        } else if affects_clean_session(change)
            && let Some(owner) = self.session_owners.get(&id)
        {
            self.change_record(*owner, |record| record.apply_session_change(change));
        }
    }

    pub(super) fn has_session(&self, id: QueueId) -> bool {
        self.session_owners.contains_key(&id)
    }

    /// The facts that create the exchanges, queues and bindings.
    pub(super) fn topology_facts(&self) -> impl Iterator<Item = Fact> {
        let exchanges = self.exchanges.values().cloned().map(Fact::ExchangeDeclared);
        let queues = self.queues.values().map(|queue| queue.definition.clone());
        let paused = self.queues.iter().filter(|(_, queue)| queue.is_paused);
        exchanges
            .chain(queues.map(Fact::QueueDeclared))
            .chain(paused.map(|(id, _)| QueueFlag::Paused.to_fact(*id, true)))
            .chain(self.bindings.iter().cloned().map(Fact::Bound))
    }

    pub(super) fn snapshot(&self) -> TableSnapshot {
        debug_assert!(
            self.is_active() || self.checkpoint_bytes() == 0,
            "an inactive table must be empty"
        );

        let mut changes = Vec::new();
        match self.state {
            TableState::NotStarted => {}
            TableState::Stopped => changes.push(ResumeChange::Stopped),
            TableState::Active => {
                changes.push(ResumeChange::Started);
                changes.push(ResumeChange::BatchSplit(self.is_batch_split));
                changes.push(ResumeChange::TransientMessages(self.has_transient_messages));
                changes.extend(self.topology_facts().map(ResumeChange::TransientFact));
                for (id, queue) in &self.queues {
                    if queue.has_had_consumer {
                        changes.push(ResumeChange::QueueHadConsumer(*id));
                    }
                }
            }
        }

        let records = self
            .records
            .iter()
            .map(|(client, record)| (*client, Arc::clone(record)))
            .collect();
        TableSnapshot { changes, records }
    }

    /// An upper bound on the size of [`TableSnapshot::write_to_checkpoint`]'s facts.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let objects = self.exchanges.len() + self.queues.len() + self.bindings.count();
        let arguments = self.arguments_bytes + self.bindings.arguments_bytes();
        (OBJECT_BYTES * objects + arguments) as u64 + self.record_bytes
    }

    /// Asserts that the running totals are exact.
    pub(super) fn check_invariants(&self) {
        let exchange_arguments = self.exchanges.values().map(|exchange| &exchange.arguments);
        let queue_arguments = self
            .queues
            .values()
            .map(|queue| &queue.definition.arguments);
        let binding_arguments = self.bindings.iter().map(|binding| &binding.arguments);
        let objects = exchange_arguments
            .chain(queue_arguments)
            .chain(binding_arguments)
            .map(|arguments| (OBJECT_BYTES + arguments.as_bytes().len()) as u64);
        let records = self
            .records
            .values()
            .map(|record| record.checkpoint_bytes());
        assert_eq!(self.checkpoint_bytes(), objects.chain(records).sum::<u64>());
        for record in self.records.values() {
            record.check_invariants();
        }
    }
}

impl TableSnapshot {
    pub(crate) fn write_to_checkpoint(self, sink: &mut dyn FnMut(&Fact)) {
        let mut write = |change: ResumeChange| {
            let (fact, _) = change.to_fact();
            sink(&fact);
        };
        self.changes.into_iter().for_each(&mut write);
        for (client, record) in self.records {
            record.emit_changes(client, &mut write);
        }
    }
}
