//! Restores the resumption table on a new leader. The table is replicated, and holds the transient
//! exchanges, queues and bindings, and a *record* of each client that can continue its connection.
//!
//! A client of the previous leader is *pending* until it resumes or is *abandoned*, and keeps its
//! exclusive queues and its MQTT session meanwhile. An auto-delete queue is *unclaimed* while it
//! waits for its consumers to return.

use std::sync::Arc;

use menzil_model::{ConnectionId, QueueId};

use super::change::ResumeChange;
use super::record::ClientRecord;
use super::table::TableState;
use super::{ResentConsume, ResumeState};
use crate::api::resume::{ClientId, Progress};
use crate::api::{Context, Effects, Log};
use crate::shard::Shard;

/// The owner of an exclusive queue whose client is pending or gone. No connection has this id.
pub(crate) const PENDING_OWNER: ConnectionId = ConnectionId(0);

/// The journal index of a fact that is applied without being written.
const UNWRITTEN_INDEX: u64 = 0;

/// The most auto-delete queues that one call of [`Shard::delete_unclaimed_queues`] examines.
const UNCLAIMED_PER_CALL: usize = 64;

impl ResumeState {
    /// Records that messages may have been lost if any MQTT client is pending. The QoS 0 publishes
    /// that are resent for such a client are dropped, although the previous leader may never have
    /// received them.
    pub(crate) fn record_possible_session_loss(&mut self) {
        self.may_have_lost_messages |= !self.pending_sessions.is_empty();
    }

    /// Whether a client without an MQTT session is pending.
    pub(super) fn has_pending_amqp_clients(&self) -> bool {
        self.pending.len() > self.pending_sessions.len()
    }

    /// Returns the pending client that owns an MQTT session.
    pub(crate) fn pending_owner_of(&self, session: QueueId) -> Option<ClientId> {
        self.pending_sessions.get(&session).copied()
    }

    fn add_pending_client(&mut self, client: ClientId, record: Arc<ClientRecord>) {
        debug_assert!(self.is_leader, "only a leader has pending clients");
        if let Some(session) = record.session {
            self.pending_sessions.insert(session, client);
        }
        self.pending.insert(client, record);
    }

    /// Removes a client from the pending ones, and returns its record.
    pub(super) fn take_pending_client(&mut self, client: ClientId) -> Option<Arc<ClientRecord>> {
        let record = self.pending.remove(&client)?;
        if let Some(session) = record.session {
            self.pending_sessions.remove(&session);
        }
        debug_assert!(
            self.pending_sessions.len() <= self.pending.len(),
            "each pending session must have its own pending client"
        );
        Some(record)
    }

    /// Notes that the shard now leads, and whether transient messages may have been lost.
    fn start_leading(&mut self, is_new_shard: bool) {
        self.is_leader = true;
        self.may_have_lost_messages = match self.table.state {
            TableState::Active => self.table.has_transient_messages || self.table.is_batch_split,
            TableState::Stopped => true,
            // A previous leader without a table may have had transient messages. At the first start
            // of a cluster or a shard, there was no previous leader.
            TableState::NotStarted => self.may_use_previous_table && !is_new_shard,
        };
    }

    /// Whether clients can resume from the previous leader's table. They cannot if the log ends in
    /// the middle of a batch of commands (`is_batch_split`), because the records may then be out of
    /// date.
    fn can_keep_table(&self) -> bool {
        self.is_active()
            && !self.table.is_batch_split
            && self.is_enabled
            && self.may_use_previous_table
    }
}

impl Shard {
    /// Makes [`Shard::start`] keep the records and transient objects of the previous leader. Call
    /// it if this replica, or a replica that voted for it, has known a leader since that replica's
    /// process started. Otherwise the whole cluster may have been restarted or restored, which
    /// transient objects must not survive.
    #[doc(hidden)]
    pub fn keep_transient_state(&mut self) {
        self.resumption.may_use_previous_table = true;
    }

    /// Creates the transient objects of the table and makes its clients pending. If the table
    /// cannot be used, drops the table instead. `is_new_shard` says whether the shard has just been
    /// created.
    pub(crate) fn restore_transient_state(&mut self, cx: &mut Context<'_>, is_new_shard: bool) {
        self.resumption.start_leading(is_new_shard);
        if !self.resumption.can_keep_table() || self.has_name_conflict() {
            self.resumption.stop_table(cx.log);
            return;
        }
        self.resumption.start_index = self
            .resumption
            .record_change(cx.log, ResumeChange::TransientMessages(false));
        for fact in self.resumption.table.topology_facts().collect::<Vec<_>>() {
            self.apply(UNWRITTEN_INDEX, fact);
        }

        for (client, record) in self.resumption.table.records.clone() {
            self.restore_client_objects(&record);
            self.resumption.add_pending_client(client, record);
        }
        let mut ownerless = Vec::new();
        for (id, queue) in &self.resumption.table.queues {
            if queue.definition.exclusive && queue.owner.is_none() {
                ownerless.push(*id);
            } else if queue.has_had_consumer {
                self.resumption.unclaimed_queues.insert(*id);
            }
        }
        for id in ownerless {
            self.delete_queue(cx, id);
        }
    }

    /// Whether a durable object has the name of a transient one, as after a repair of the journal.
    fn has_name_conflict(&self) -> bool {
        let table = &self.resumption.table;
        let topology = &self.topology;
        let has_exchange_conflict = table
            .exchanges
            .values()
            .any(|exchange| topology.exchange(exchange.name.as_bytes()).is_some());
        has_exchange_conflict
            || table
                .queues
                .values()
                .any(|queue| topology.queue(queue.definition.name.as_bytes()).is_some())
    }

    /// Locks the exclusive queues of a pending client, and creates its MQTT session if that session
    /// is not durable.
    fn restore_client_objects(&mut self, record: &ClientRecord) {
        for id in &record.exclusive_queues {
            if let Some(queue) = self.queues.by_id.get_mut(id) {
                queue.owner = Some(PENDING_OWNER);
            }
        }
        if let Some(id) = record.session
            && let Some(session) = &record.clean_session
        {
            for fact in session.facts(id) {
                self.apply(UNWRITTEN_INDEX, fact);
            }
        }
    }

    /// The clients of earlier leaders that have neither resumed nor been abandoned.
    #[doc(hidden)]
    pub fn pending_clients(&self) -> Vec<(ClientId, Progress)> {
        self.resumption
            .pending
            .iter()
            .map(|(client, record)| (*client, record.progress.clone()))
            .collect()
    }

    /// The MQTT session of a pending client, if it still exists.
    pub(crate) fn pending_session_of(&self, client: ClientId) -> Option<QueueId> {
        let session = self.resumption.pending.get(&client)?.session;
        session.filter(|id| self.queues.by_id.contains_key(id))
    }

    /// Acts as if the connection of a pending client was lost. Does nothing for another client.
    #[doc(hidden)]
    pub fn abandon_client(
        &mut self,
        now: u64,
        client: ClientId,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        self.abandon_pending_client(&mut cx, client);
        self.process_pending_work(&mut cx);
    }

    pub(crate) fn abandon_pending_client(&mut self, cx: &mut Context<'_>, client: ClientId) {
        let session = self.pending_session_of(client);
        self.remove_pending_record(cx, client);
        if let Some(id) = session {
            self.record_lost_client(id);
            self.mark_session_offline(cx, id);
            self.handle_session_timer(cx, id);
        }
    }

    /// Removes a pending client's record and exclusive queues, but leaves its session as it is.
    pub(crate) fn remove_pending_record(&mut self, cx: &mut Context<'_>, client: ClientId) {
        let Some(record) = self.resumption.take_pending_client(client) else {
            return;
        };
        self.resumption.record_closing(cx.log, client);
        for queue in &record.exclusive_queues {
            self.delete_queue(cx, *queue);
        }
        self.stop_awaiting_clients();
        self.delete_unclaimed_queues(cx);
    }

    /// Whether [`Shard::delete_unclaimed_queues`] has work to do.
    #[inline]
    pub(crate) fn has_unclaimed_queues(&self) -> bool {
        let state = &self.resumption;
        !state.unclaimed_queues.is_empty()
            && state.pending.is_empty()
            && !state
                .resent_consumes
                .iter()
                .any(|resent| self.awaits_consume(resent))
    }

    /// Whether the request has yet to be executed, and its channel is still open.
    fn awaits_consume(&self, resent: &ResentConsume) -> bool {
        let key = resent.channel;
        let counts = self
            .tracked_client(key.connection)
            .and_then(|client| client.counts(key.channel.number()));
        self.clients.channels.contains_key(&key)
            && counts.is_some_and(|counts| {
                counts.progress.open_ordinal == resent.open_ordinal
                    && counts.progress.requests < resent.requests
            })
    }

    /// Once no client is pending, deletes the auto-delete queues whose consumers have not returned.
    /// [`Shard::expire`] continues if there are many.
    pub(crate) fn delete_unclaimed_queues(&mut self, cx: &mut Context<'_>) {
        if !self.has_unclaimed_queues() {
            return;
        }
        for _ in 0..UNCLAIMED_PER_CALL {
            let Some(id) = self.resumption.unclaimed_queues.pop_first() else {
                return;
            };
            if let Some(queue) = self.queues.by_id.get(&id)
                && queue.consumers.has_no_consumers()
                && !queue.is_paused()
                && !self.lockout.prevents_deletion(queue)
            {
                self.delete_queue(cx, id);
            }
        }
    }
}
