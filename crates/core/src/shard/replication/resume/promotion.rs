//! What a new leader does with the table: it creates the transient objects, and keeps those of
//! pending clients until each has resumed or is abandoned.

use std::sync::Arc;

use menzil_model::{ConnectionId, QueueId};

use super::Resumption;
use super::change::Change;
use super::record::Record;
use crate::api::resume::{ClientId, Progress};
use crate::api::{Context, Effects, Log};
use crate::shard::Shard;

/// The owner of a pending client's exclusive queues. No connection has this id.
const PENDING_OWNER: ConnectionId = ConnectionId(0);

/// The most auto-delete queues that one call of [`Shard::delete_unclaimed_queues`] examines.
const UNCLAIMED_PER_CALL: usize = 64;

impl Resumption {
    /// Notes a possible loss if an MQTT client is pending. Its resent QoS 0 publishes are dropped,
    /// and the previous leader may not have received them, or not have recorded that it had any.
    pub(crate) fn note_pending_sessions(&mut self) {
        self.may_have_lost_messages |= !self.pending_sessions.is_empty();
    }

    /// Whether [`Shard::delete_unclaimed_queues`] has work to do.
    #[inline]
    pub(crate) fn has_unclaimed_queues(&self) -> bool {
        !self.unclaimed.is_empty() && self.pending.is_empty()
    }
}

impl Shard {
    /// Makes [`Shard::start`] keep the records and transient objects of the previous leader. Call
    /// it if this replica or a voter has had a leader since its start. Otherwise the whole cluster
    /// may have been restarted or restored, which transient objects must not survive.
    #[doc(hidden)]
    pub fn keep_transient_state(&mut self) {
        self.resume.keeps_table = true;
    }

    /// Creates the transient objects of the table, or drops it.
    pub(crate) fn restore_transient_state(&mut self, cx: &mut Context<'_>, is_new: bool) {
        let resume = &mut self.resume;
        let table = &resume.table;
        resume.is_started = true;
        // The first start of a cluster finds no table, and follows no leader.
        let is_unknown = !table.is_active && (table.is_stopped || resume.keeps_table && !is_new);
        resume.may_have_lost_messages =
            is_unknown || table.has_transient_messages || table.is_split;
        let is_usable = table.is_active && !table.is_split;
        if !(is_usable && resume.is_wanted && resume.keeps_table) || self.has_name_conflict() {
            self.stop_table(cx.log);
            return;
        }
        self.record_change(cx.log, Change::TransientMessages(false));
        for fact in self.resume.table.topology_facts().collect::<Vec<_>>() {
            self.apply(0, fact);
        }
        for (client, record) in self.resume.table.records.clone() {
            self.add_pending_client(client, record);
        }
        let mut ownerless = Vec::new();
        for (id, queue) in &self.resume.table.queues {
            if queue.definition.exclusive && queue.owner.is_none() {
                ownerless.push(*id);
            } else if queue.has_had_consumer {
                self.resume.unclaimed.insert(*id);
            }
        }
        for id in ownerless {
            self.delete_queue(cx, id);
        }
    }

    /// Whether a durable object has the name of a transient one, as after a repair of the journal.
    fn has_name_conflict(&self) -> bool {
        let table = &self.resume.table;
        let topology = &self.topology;
        table
            .exchanges
            .values()
            .any(|one| topology.exchange(one.name.as_bytes()).is_some())
            || table
                .queues
                .values()
                .any(|one| topology.queue(one.definition.name.as_bytes()).is_some())
    }

    fn add_pending_client(&mut self, client: ClientId, record: Arc<Record>) {
        for id in &record.queues {
            if let Some(queue) = self.queues.by_id.get_mut(id) {
                queue.owner = Some(PENDING_OWNER);
            }
        }
        if let Some(id) = record.session {
            if let Some(session) = &record.clean_session {
                for fact in session.facts(id) {
                    self.apply(0, fact);
                }
            }
            self.resume.pending_sessions.insert(id, client);
        }
        self.resume.pending.insert(client, record);
    }

    /// The clients of earlier leaders that have neither resumed nor been abandoned.
    #[doc(hidden)]
    pub fn pending_clients(&self) -> Vec<(ClientId, Progress)> {
        self.resume
            .pending
            .iter()
            .map(|(client, record)| (*client, record.progress.clone()))
            .collect()
    }

    /// The pending client whose MQTT session this is.
    pub(crate) fn pending_owner_of(&self, session: QueueId) -> Option<ClientId> {
        self.resume.pending_sessions.get(&session).copied()
    }

    /// The MQTT session of a pending client, if it still exists.
    pub(crate) fn pending_session_of(&self, client: ClientId) -> Option<QueueId> {
        let session = self.resume.pending.get(&client)?.session;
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
            self.mark_session_offline(cx, id);
            self.handle_session_timer(cx, id);
        }
    }

    /// Removes a pending client's record and exclusive queues, but leaves its session as it is.
    pub(crate) fn remove_pending_record(&mut self, cx: &mut Context<'_>, client: ClientId) {
        let Some(record) = self.take_pending_client(client) else {
            return;
        };
        self.record_closing(cx.log, client);
        for queue in &record.queues {
            self.delete_queue(cx, *queue);
        }
        self.delete_unclaimed_queues(cx);
    }

    pub(super) fn take_pending_client(&mut self, client: ClientId) -> Option<Arc<Record>> {
        let record = self.resume.pending.remove(&client)?;
        if let Some(session) = record.session {
            self.resume.pending_sessions.remove(&session);
        }
        Some(record)
    }

    /// Once no client is pending, deletes the auto-delete queues whose consumers have not returned.
    /// [`Shard::expire`] continues if there are many.
    pub(crate) fn delete_unclaimed_queues(&mut self, cx: &mut Context<'_>) {
        if !self.resume.has_unclaimed_queues() {
            return;
        }
        for _ in 0..UNCLAIMED_PER_CALL {
            let Some(id) = self.resume.unclaimed.pop_first() else {
                return;
            };
            let queue = self.queues.by_id.get(&id);
            if queue.is_some_and(|queue| {
                queue.consumers.has_no_consumers() && !self.lockout.keeps(queue)
            }) {
                self.delete_queue(cx, id);
            }
        }
    }
}
