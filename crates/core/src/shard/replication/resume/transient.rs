//! Records transient exchanges, queues, bindings and MQTT sessions in the replicated resumption
//! table, so that they survive a change of leader. Transient messages are not replicated. The table
//! only records that some exist, so that the next leader knows of their loss.

use menzil_model::fact::SessionChange;
use menzil_model::{ConnectionId, Fact, QueueId};

use super::change::ResumeChange;
use super::record::affects_clean_session;
use crate::api::{ChannelKey, Log};
use crate::queue::FlagChange;
use crate::routing::Route;
use crate::shard::Shard;

impl Shard {
    /// Records in the table those parts of a transient fact that change the topology or a clean
    /// session. Returns the index that a reply waits for, or 0.
    #[inline(never)]
    pub(crate) fn record_transient_fact(&mut self, log: &mut dyn Log, fact: &Fact) -> u64 {
        let mut index = 0;
        for part in fact.parts() {
            let is_topology = matches!(
                part,
                Fact::ExchangeDeclared(_)
                    | Fact::ExchangeDeleted { .. }
                    | Fact::QueueDeclared(_)
                    | Fact::QueueDeleted { .. }
                    | Fact::Bound(_)
                    | Fact::Unbound(_)
            ) || FlagChange::from_pause_fact(part).is_some();
            if is_topology || self.changes_recorded_session(part) {
                let change = ResumeChange::TransientFact(part.clone());
                index = index.max(self.resumption.record_change(log, change));
            }
            if is_topology {
                self.topology_index = self.topology_index.max(index);
            }
        }
        index
    }

    fn changes_recorded_session(&self, fact: &Fact) -> bool {
        let Fact::Session { session, change } = fact else {
            return false;
        };
        (affects_clean_session(change) || *change == SessionChange::Ended)
            && self.resumption.table.has_session(*session)
    }

    /// Records the owner of a new exclusive queue.
    pub(crate) fn record_queue_owner(
        &mut self,
        log: &mut dyn Log,
        connection: ConnectionId,
        queue: QueueId,
    ) {
        if let Some(client) = self.resumable_client_id(connection) {
            self.resumption
                .record_change(log, ResumeChange::QueueOwner(client, queue));
        }
    }

    /// Records the queues with `x-expires` that a client has renewed.
    pub(crate) fn record_renewed_queues(&mut self, log: &mut dyn Log, connection: ConnectionId) {
        let queues = self.renewed_queues(connection);
        if let Some(client) = self.resumable_client_id(connection)
            && !queues.is_empty()
        {
            self.resumption
                .record_change(log, ResumeChange::RenewedQueues(client, queues));
        }
    }

    /// Records that a queue has a consumer, if it is to be deleted with its last one.
    pub(crate) fn record_queue_consumer(&mut self, log: &mut dyn Log, id: QueueId) {
        let queue = self.resumption.table.queues.get(&id);
        if queue.is_some_and(|queue| queue.definition.auto_delete && !queue.has_had_consumer) {
            self.resumption
                .record_change(log, ResumeChange::QueueHadConsumer(id));
        }
    }

    /// Prepares a publish to a replicated shard. Returns whether the previous leader may have
    /// delivered the message already.
    #[inline(never)]
    pub(crate) fn begin_replicated_publish(&mut self, key: ChannelKey, route: &Route) -> bool {
        // The fast publish path sets this flag only if no queue stores the message, so a route with
        // both durable and transient queues must be detected here.
        if !self.queues.has_transient_messages {
            self.queues.has_transient_messages = route.target_queues().any(|id| {
                self.queues
                    .by_id
                    .get(&id)
                    .is_some_and(|queue| !queue.is_durable())
            });
        }
        self.clients
            .progress_tracker
            .as_mut()
            .is_some_and(|tracker| tracker.take_resent_publish(key))
    }

    /// Counts the queued messages that are not in the log, up to `count_max`. A change of leader
    /// without a handoff loses them.
    #[doc(hidden)]
    pub fn count_transient_messages(&self, count_max: usize) -> usize {
        self.queues
            .by_id
            .iter_non_dormant()
            .filter(|queue| !queue.role.is_stream() && !queue.role.is_database_ingest_queue())
            .flat_map(|queue| queue.index.handoff_entries())
            .filter(|(loaded, _)| !loaded.item.durable)
            .take(count_max)
            .count()
    }

    /// Whether the previous leader may have held transient messages or `no-ack` deliveries, which
    /// survive only a planned change of leader. The result is valid after [`Shard::start`]. It is
    /// also true if that leader did not support resumption, or if an MQTT client was waiting to
    /// resume at the start.
    #[doc(hidden)]
    pub fn may_have_lost_transient_messages(&self) -> bool {
        self.resumption.may_have_lost_messages
    }
}
