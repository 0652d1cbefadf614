//! Resumption: the state that lets clients continue on a shard's next leader (ADR 0037).
//!
//! The replicated [`ResumeTable`] has a record of each resumable client, and the transient objects
//! without their messages. The leader writes each [`ResumeChange`] of the table in the same batch
//! of commands as its cause. A client's *progress* counts its executed input, and its *entry node*
//! is the node that has its socket.
//!
//! # States of the table
//!
//! - **Not started**: the log has no table. It becomes active when a resumable leader writes one.
//! - **Active**: each change is recorded. The table is stopped if a change does not fit on the
//!   disk, if a new leader cannot use it, or if resumption is turned off.
//! - **Stopped**: the table was dropped. A resumable leader writes a new one when the disk has room
//!   and no client is pending.
//!
//! # States of a client
//!
//! - **Registered**: the client is connected, and the [`ProgressTracker`] counts its input. Its
//!   record is removed when its connection closes.
//! - **Pending**: a new leader has found the client's record, and keeps its exclusive queues and
//!   its session. The client either resumes, which registers it again, or is abandoned.
//!
//! # Why resumption is safe
//!
//! - At the end of each batch, the table is either exact or empty. A change that cannot be written
//!   or decoded stops the whole table, so no client resumes from an incomplete record.
//! - A client's progress is in the same Raft entry as the effects of its input, so a new leader has
//!   both or neither. A leader whose log ends inside a split batch resumes no client.
//! - The client's entry node keeps its input until the progress is reported, and a report waits for
//!   the commit of what it reports (see [`Shard::take_progress_reports`]).
//! - A client stops being pending when it resumes, so a leader resumes it at most once.

mod bindings;
mod change;
mod client;
mod fence;
mod holders;
mod progress;
mod promotion;
mod rebuild;
mod record;
mod retained;
mod snapshot;
mod table;
mod transient;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::SessionChange;
use menzil_model::{ExchangeId, Fact, Map, QueueId};

use self::change::ResumeChange;
use self::record::ClientRecord;
use self::table::ResumeTable;
use crate::api::resume::ClientId;
use crate::api::{ChannelKey, Log};
use crate::delivery::ConsumerId;
use crate::shard::Shard;

pub use change::{batch_split_fact, is_resume_fact};
pub(crate) use progress::ProgressTracker;
pub(crate) use promotion::PENDING_OWNER;
pub(crate) use retained::{RetainedStart, RetainedState};
pub(crate) use table::TableSnapshot;

/// The replicated table, and what only the leader knows about it.
#[derive(Debug, Default)]
pub(crate) struct ResumeState {
    table: ResumeTable,
    /// Whether resumption is turned on; see [`Shard::set_resumable`].
    is_enabled: bool,
    /// Whether a new leader may use the previous leader's table; see
    /// [`Shard::keep_transient_state`].
    may_use_previous_table: bool,
    /// Whether the shard has started as the leader.
    is_leader: bool,
    /// Whether transient messages may have been lost with the previous leader.
    may_have_lost_messages: bool,
    /// The records of an earlier leader's clients that have neither resumed nor been abandoned.
    pending: BTreeMap<ClientId, Arc<ClientRecord>>,
    /// The owners of the MQTT sessions in `pending`.
    pending_sessions: Map<QueueId, ClientId>,
    /// The restored auto-delete queues that had a consumer under an earlier leader. Once no client
    /// is pending or resends a `basic.consume`, those that still have no consumer are deleted.
    unclaimed_queues: BTreeSet<QueueId>,
    /// The resumed channels that resend a `basic.consume`.
    resent_consumes: Vec<ResentConsume>,
    /// The queues that wait for the consumers of an earlier leader.
    pub(crate) ordered_queues: holders::OrderedQueues,
    /// The consumers whose count of unsettled deliveries includes this many of an earlier leader.
    reserved_prefetch: BTreeMap<ChannelKey, (ConsumerId, u64)>,
    /// The journal index that must be committed before any client's progress is reported to its
    /// entry node.
    report_after_index: u64,
    /// The journal index at which the last removal of a client's record takes effect.
    closed_index: u64,
    /// The journal index at which this leader took over or started the table.
    pub(crate) start_index: u64,
    /// The size of the changes since the disk last had space; see [`Log::may_use_reserve`].
    used_reserve_bytes: u64,
    /// Schedules the next attempt to write a table that did not fit on the disk.
    retry: snapshot::TableStartRetry,
}

/// A `basic.consume` that an entry node sends again after a crash.
#[derive(Debug)]
struct ResentConsume {
    channel: ChannelKey,
    open_ordinal: u64,
    /// The channel's count of requests once it is executed.
    requests: u64,
}

impl ResumeState {
    /// Whether changes are being recorded in the table.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.table.is_active()
    }

    /// Returns the journal index of the last removal of a client's record. Once that index is
    /// committed, no later leader can resume the removed clients.
    pub(crate) fn closed_index(&self) -> u64 {
        self.closed_index
    }

    /// Removes a deleted exchange and its bindings from the table.
    pub(crate) fn remove_exchange(&mut self, id: ExchangeId) {
        self.table.remove_exchange(id);
    }

    /// Removes a deleted queue and its bindings from the table.
    pub(crate) fn remove_queue(&mut self, id: QueueId) {
        self.table.remove_queue(id);
    }

    /// Applies a change of an MQTT session to the record of its client, if there is one.
    #[inline]
    pub(crate) fn apply_session_change(&mut self, id: QueueId, change: &SessionChange) {
        if self.is_active() {
            self.table.apply_session_change(id, change);
        }
    }

    /// Returns the retained state of an MQTT session whose client is resumable.
    pub(crate) fn retained_state(&self, id: QueueId) -> Option<&RetainedState> {
        self.table.retained_state(id)
    }

    pub(crate) fn record_retained_start(
        &mut self,
        log: &mut dyn Log,
        session: QueueId,
        filter: Bytes,
        start: RetainedStart,
    ) {
        self.record_change(log, ResumeChange::RetainedStart(session, filter, start));
    }

    pub(crate) fn record_own_retained(&mut self, log: &mut dyn Log, session: QueueId, index: u64) {
        self.record_change(log, ResumeChange::OwnRetained(session, index));
    }

    /// Copies the table for a checkpoint.
    pub(crate) fn snapshot(&self) -> TableSnapshot {
        self.table.snapshot()
    }

    /// Returns an upper bound on the size of the table in a checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.table.checkpoint_bytes()
    }

    pub(crate) fn check_invariants(&self) {
        self.table.check_invariants();
    }

    fn has_record(&self, client: ClientId) -> bool {
        self.table.records.contains_key(&client) || self.pending.contains_key(&client)
    }

    /// Records that the leader has queued a transient message, unless the table already says so.
    fn record_transient_messages(&mut self, log: &mut dyn Log) {
        if !self.table.has_transient_messages {
            let index = self.record_change(log, ResumeChange::TransientMessages(true));
            self.report_after_index = self.report_after_index.max(index);
        }
    }

    /// Writes and applies a change if the table is active. Returns the index to wait for, or 0.
    fn record_change(&mut self, log: &mut dyn Log, change: ResumeChange) -> u64 {
        if !self.is_active() {
            return 0;
        }
        let (fact, bytes) = change.to_fact();
        if !change.grows_checkpoints() {
            return self.write_change(log, change, &fact);
        }
        // Progress mostly replaces earlier counts, so only the space for its journal record is
        // checked.
        let has_room = if matches!(change, ResumeChange::Progress(..)) {
            log.has_room(bytes)
        } else {
            log.may_grow(bytes)
        };
        self.used_reserve_bytes = if has_room {
            0
        } else {
            self.used_reserve_bytes + bytes
        };
        if has_room || log.may_use_reserve(bytes, self.used_reserve_bytes) {
            self.write_change(log, change, &fact)
        } else {
            self.stop_table(log)
        }
    }

    /// Removes a client's record.
    fn record_closing(&mut self, log: &mut dyn Log, client: ClientId) {
        let index = self.record_change(log, ResumeChange::ClientClosed(client));
        // If the table is stopped, the fact that stopped it has removed the record.
        self.closed_index = index.max(self.report_after_index);
    }

    fn write_change(&mut self, log: &mut dyn Log, change: ResumeChange, fact: &Fact) -> u64 {
        debug_assert!(
            self.is_active() || matches!(change, ResumeChange::Started),
            "replicas would ignore a change of an inactive table"
        );
        self.table.apply(change);
        // No queue entry refers to this record, so its reference count is 0.
        log.append(fact, 0)
    }

    /// Makes all replicas drop the table. Returns the index to wait for, or 0.
    fn stop_table(&mut self, log: &mut dyn Log) -> u64 {
        if !self.is_active() {
            return 0;
        }
        let (fact, _) = ResumeChange::Stopped.to_fact();
        let index = self.write_change(log, ResumeChange::Stopped, &fact);
        self.report_after_index = index;
        index
    }
}

impl Shard {
    /// Sets whether a replicated shard records the state that lets clients resume on its next
    /// leader. Call it before [`Shard::start`]. A later call takes effect in the next
    /// [`Shard::finish`].
    #[doc(hidden)]
    pub fn set_resumable(&mut self, is_resumable: bool) {
        self.resumption.is_enabled = is_resumable;
        if is_resumable {
            self.clients.progress_tracker.get_or_insert_default();
        }
    }

    /// Whether the next leader will have the records of the registered clients.
    #[doc(hidden)]
    pub fn is_resumable(&self) -> bool {
        self.resumption.is_active()
    }

    /// Whether the table shows that a client is neither connected nor pending. An absent table
    /// shows nothing.
    #[doc(hidden)]
    pub fn has_dropped_client(&self, client: ClientId) -> bool {
        self.resumption.is_active() && !self.resumption.has_record(client)
    }

    /// Ends a batch of commands: writes the progress of clients, and starts or stops the table.
    #[inline(never)]
    pub(crate) fn finish_resumable_batch(&mut self, log: &mut dyn Log) {
        if !self.resumption.is_leader {
            return;
        }
        // This is read first, so that it shows only what the batch's commands have written.
        let has_appended = log.has_appended();
        if self.queues.has_transient_messages {
            self.resumption.record_transient_messages(log);
        }
        self.record_progress(log, has_appended);
        if self.resumption.is_enabled {
            self.start_table_if_possible(log);
        } else {
            self.resumption.stop_table(log);
        }
    }

    /// Applies the value of a fact for which [`is_resume_fact`] holds.
    pub(crate) fn apply_resume_fact(&mut self, value: &[u8]) {
        // A change that cannot be decoded stops the table, which would be wrong without it.
        let change = ResumeChange::decode(value).unwrap_or(ResumeChange::Stopped);
        if let ResumeChange::TransientFact(fact) = &change {
            self.reserve_ids_of(fact);
        } else if let ResumeChange::SessionAttached(_, session) = &change {
            self.next_queue = self.next_queue.max(session.number() + 1);
        }
        self.resumption.table.apply(change);
    }

    /// Keeps the id of a transient queue or exchange from being given to another object.
    fn reserve_ids_of(&mut self, fact: &Fact) {
        if let Fact::QueueDeclared(queue) = fact {
            self.next_queue = self.next_queue.max(queue.id.number() + 1);
        } else if let Fact::ExchangeDeclared(exchange) = fact {
            self.next_exchange = self.next_exchange.max(exchange.id.0 + 1);
        }
    }
}

/// Whether a [`Fact::Catalogued`] in this section holds a change of the resumption table.
pub(crate) fn is_resume_section(section: &menzil_model::Name) -> bool {
    section.as_bytes() == change::SECTION.as_bytes()
}
