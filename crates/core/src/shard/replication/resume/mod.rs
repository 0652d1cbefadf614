//! What a replicated shard keeps so that clients can continue on its next leader (ADR 0037).
//!
//! The replicated [`Table`] has a record of each resumable client, and the transient objects without
//! their messages. The leader writes a [`Change`] of it in the same batch of commands as its cause.
//!
//! Invariant: at the end of each batch an active table is exact. If a change does not fit on the
//! disk, the whole table is stopped, and it is written anew when there is room.

mod bindings;
mod change;
mod client;
mod progress;
mod promotion;
mod rebuild;
mod record;
mod snapshot;
mod table;
mod transient;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_model::{Fact, Map, QueueId};

use self::change::Change;
use self::record::Record;
use crate::api::Log;
use crate::api::resume::ClientId;
use crate::shard::Shard;

pub use change::{batch_split_fact, is_resume_fact};
pub(crate) use progress::Tracker;
pub(crate) use table::{Table, TableSnapshot};

/// The replicated table, and what only the leader knows about it.
#[derive(Debug, Default)]
pub(crate) struct Resumption {
    pub(crate) table: Table,
    /// See [`Shard::set_resumable`].
    is_wanted: bool,
    /// See [`Shard::keep_transient_state`].
    keeps_table: bool,
    is_started: bool,
    may_have_lost_messages: bool,
    /// The records of an earlier leader's clients that have neither resumed nor been abandoned.
    pending: BTreeMap<ClientId, Arc<Record>>,
    /// The owners of the MQTT sessions in `pending`.
    pending_sessions: Map<QueueId, ClientId>,
    /// The restored auto-delete queues that have had a consumer, while any client is pending.
    unclaimed: BTreeSet<QueueId>,
    /// The index of the last change that all reports of progress wait for.
    report_after: u64,
    /// Once this index is committed, no later leader resumes a client that has been removed here.
    pub(crate) closed_index: u64,
    retry: snapshot::Retry,
}

impl Shard {
    /// Sets whether a replicated shard keeps what lets clients resume on its next leader. Call it
    /// before [`Shard::start`]. A later call takes effect in the next [`Shard::finish`].
    #[doc(hidden)]
    pub fn set_resumable(&mut self, is_resumable: bool) {
        self.resume.is_wanted = is_resumable;
        if is_resumable {
            self.clients.tracker.get_or_insert_default();
        }
    }

    /// Whether the next leader will have the records of the registered clients.
    #[doc(hidden)]
    pub fn is_resumable(&self) -> bool {
        self.resume.table.is_active
    }

    /// Ends a batch of commands: writes the progress of clients, and starts or stops the table.
    #[inline(never)]
    pub(crate) fn finish_resumable_batch(&mut self, log: &mut dyn Log) {
        if !self.resume.is_started {
            return;
        }
        let has_appended = log.has_appended();
        if self.queues.has_transient_messages && !self.resume.table.has_transient_messages {
            let index = self.record_change(log, Change::TransientMessages(true));
            self.resume.report_after = self.resume.report_after.max(index);
        }
        self.record_progress(log, has_appended);
        if self.resume.is_wanted {
            self.start_table_if_possible(log);
        } else {
            self.stop_table(log);
        }
    }

    /// Writes and applies a change if the table is active. Returns the index to wait for, or 0.
    fn record_change(&mut self, log: &mut dyn Log, change: Change) -> u64 {
        if !self.resume.table.is_active {
            return 0;
        }
        let (fact, bytes) = change.to_fact();
        let has_room = if matches!(change, Change::Progress(..)) {
            log.has_room(bytes)
        } else {
            !change.grows_checkpoints() || log.may_grow(bytes)
        };
        if has_room {
            self.write_change(log, change, &fact)
        } else {
            self.stop_table(log)
        }
    }

    /// Removes a client's record.
    fn record_closing(&mut self, log: &mut dyn Log, client: ClientId) {
        let index = self.record_change(log, Change::Closed(client));
        // If the table is stopped, the fact that stopped it has removed the record.
        self.resume.closed_index = index.max(self.resume.report_after);
    }

    fn write_change(&mut self, log: &mut dyn Log, change: Change, fact: &Fact) -> u64 {
        self.resume.table.apply(change);
        log.append(fact, 0)
    }

    /// Makes all replicas drop the table. Returns the index to wait for, or 0.
    fn stop_table(&mut self, log: &mut dyn Log) -> u64 {
        if !self.resume.table.is_active {
            return 0;
        }
        let index = self.write_change(log, Change::Stopped, &Change::Stopped.to_fact().0);
        self.resume.report_after = index;
        index
    }

    /// Applies the value of a fact for which [`is_resume_fact`] holds.
    pub(crate) fn apply_resume_fact(&mut self, value: &[u8]) {
        // A table that lacks a change would be wrong.
        let change = Change::decode(value).unwrap_or(Change::Stopped);
        if let Change::Transient(fact) = &change {
            self.reserve_ids_of(fact);
        } else if let Change::Session(_, session) = &change {
            self.next_queue = self.next_queue.max(session.number() + 1);
        }
        self.resume.table.apply(change);
    }

    fn reserve_ids_of(&mut self, fact: &Fact) {
        if let Fact::QueueDeclared(queue) = fact {
            self.next_queue = self.next_queue.max(queue.id.number() + 1);
        } else if let Fact::ExchangeDeclared(exchange) = fact {
            self.next_exchange = self.next_exchange.max(exchange.id.0 + 1);
        }
    }
}

/// Whether the section of a [`Fact::Catalogued`] is that of the table's changes.
pub(crate) fn is_resume_section(section: &menzil_model::Name) -> bool {
    section.as_bytes() == change::SECTION.as_bytes()
}
