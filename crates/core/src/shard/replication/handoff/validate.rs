//! Checks a handoff against itself and against the successor's state, before anything is changed.
//!
//! A *handoff* is the state that the old leader sends in a planned change of leader. A client's
//! *record* is its state in the replicated log, and the client is *pending* until a connection
//! takes that record over. A *store* is an exchange's internal queue of delayed or retained
//! messages. The *holder* of an unacknowledged entry is the delivery, session or dead letter that
//! will settle it.

use menzil_model::{ConnectionId, Map, QueueId, Sequence, Set};

use super::Handoff;
use super::export::is_exported;
use super::import::Importer;
use super::state::{HandoffState, MovedChannel, MovedQueue, MovedSession};
use crate::api::{ChannelKey, Context};
use crate::delivery::ConsumerId;
use crate::queue::{Placement, Queue};
use crate::shard::Shard;

/// The entries that remain unacknowledged after the import, each with its consumer if it has one.
pub(super) type UnackedEntryConsumers = Map<(QueueId, Sequence), Option<ConsumerId>>;

/// The result of a check. An error describes the inconsistency.
type CheckResult = Result<(), &'static str>;

/// Counters are below this, so that they cannot overflow.
const COUNTER_MAX: u64 = 1 << 63;

/// A handoff that is consistent with itself and with the successor's shard.
pub(super) struct ValidatedHandoff {
    handoff: Handoff,
    holders: UnackedEntryConsumers,
}

impl ValidatedHandoff {
    /// Adds the handoff to the shard that it was validated against.
    pub(super) fn import(self, shard: &mut Shard, cx: &mut Context<'_>) {
        let Handoff {
            identity,
            windows,
            state,
            messages,
        } = self.handoff;
        shard.transient_identity = identity;
        shard.forwarded_ids.import_windows(&windows);
        Importer::new(shard, &messages, &self.holders).import(cx, state);
    }
}

impl Handoff {
    pub(super) fn validate(self, shard: &Shard) -> Result<ValidatedHandoff, &'static str> {
        let mut validator = Validator {
            shard,
            state: &self.state,
            message_count: self.messages.len(),
            connections: Map::default(),
            channels: Set::default(),
            holders: UnackedEntryConsumers::default(),
        };
        validator.check()?;
        Ok(ValidatedHandoff {
            holders: validator.holders,
            handoff: self,
        })
    }
}

struct Validator<'a> {
    shard: &'a Shard,
    state: &'a HandoffState,
    message_count: usize,
    /// Each connection, with the session that its record names.
    connections: Map<ConnectionId, Option<QueueId>>,
    channels: Set<ChannelKey>,
    holders: UnackedEntryConsumers,
}

impl Validator<'_> {
    fn check(&mut self) -> CheckResult {
        let shard = self.shard;
        let state = self.state;
        ensure(shard.is_resumable(), "the log has no transient objects")?;
        ensure_counters_in_range([state.next_queue_id, state.next_consumer_id])?;
        let is_sorted = state.queues.is_sorted_by(|a, b| a.id < b.id);
        ensure(is_sorted, "queues are out of order")?;
        let are_known = shard
            .queues
            .by_id
            .iter_with_copies(|session| state.queue(session.id).is_none())
            .all(|queue| self.is_expected(&queue));
        ensure(are_known, "a queue is unknown to the old leader")?;
        self.check_connections()?;
        self.check_consumers()?;
        for moved in &state.queues {
            self.check_queue(moved)?;
        }
        self.check_messages(
            state
                .refused_publishes
                .iter()
                .map(|refusal| refusal.message),
        )
    }

    /// Whether a queue of the successor is in the handoff, or has a reason to be absent from it.
    fn is_expected(&self, queue: &Queue) -> bool {
        let id = queue.definition.id;
        let is_listed_correctly = self.state.queue(id).is_some() == is_exported(queue);
        // An MQTT session that ends with its connection is still written to the journal if it has a
        // will. A leader that lacks such a session never records its end, so a follower can still
        // have the session when it is promoted.
        let is_leftover = queue.role.session().is_some()
            && !queue.is_durable()
            && self.shard.resumption.pending_owner_of(id).is_none();
        // A policy that the old leader had yet to apply may have created an exchange's store.
        is_listed_correctly || id.is_store() || is_leftover
    }

    fn check_connections(&mut self) -> CheckResult {
        let mut pending: Set<_> = self
            .shard
            .pending_clients()
            .into_iter()
            .map(|(client, _)| client)
            .collect();
        for moved in &self.state.connections {
            ensure(pending.remove(&moved.client), "a connection has no record")?;
            let session = self.shard.pending_session_of(moved.client);
            let is_new = self.connections.insert(moved.id, session).is_none();
            ensure(is_new, "a connection id is used twice")?;
            let owner_of = |id| self.state.queue(id)?.owner;
            let is_attached = session.is_none_or(|id| owner_of(id) == Some(moved.id));
            ensure(is_attached, "a connection lacks its session")?;
            ensure_counters_in_range([moved.dispatch_count, moved.channel_open_count])?;
            for counts in &moved.progress.channels {
                let last = counts.outcomes.last().map_or(0, |outcome| outcome.last);
                ensure_counters_in_range([
                    counts.publishes,
                    counts.requests,
                    counts.returned,
                    last,
                ])?;
            }
            for (&channel, state) in &moved.channels {
                self.channels.insert(ChannelKey {
                    connection: moved.id,
                    channel,
                });
                self.check_channel(state)?;
            }
        }
        Ok(())
    }

    fn check_channel(&mut self, channel: &MovedChannel) -> CheckResult {
        ensure_counters_in_range([channel.last_tag, channel.last_confirm.unwrap_or(0)])?;

        // The tags must be distinct, and at most `last_tag`.
        let mut tags: Vec<u64> = channel
            .all_deliveries()
            .map(|delivery| delivery.tag.0)
            .collect();
        tags.sort_unstable();
        tags.push(channel.last_tag + 1);
        ensure(tags.is_sorted_by(|a, b| a < b), "a delivery tag is invalid")?;
        for delivery in channel.all_deliveries() {
            let was_allocated = |id: ConsumerId| id.0 < self.state.next_consumer_id;
            ensure(
                delivery.consumer.is_none_or(was_allocated),
                "a consumer id is invalid",
            )?;
            let Some(queue) = self.shard.queues.by_id.get(&delivery.queue) else {
                let was_deleted = delivery.queue.0 < self.state.next_queue_id;
                ensure(was_deleted, "a delivery has no queue")?;
                continue;
            };
            ensure(
                queue.role.is_visible_to_clients(),
                "a delivery has no queue",
            )?;
            if !queue.role.is_stream() {
                self.add_holder(delivery.queue, delivery.sequence, delivery.consumer)?;
            }
        }

        let Some(transaction) = &channel.transaction else {
            return Ok(());
        };
        ensure_counters_in_range([transaction.bytes])?;
        self.check_messages(transaction.publishes.iter().map(|publish| publish.message))
    }

    fn check_consumers(&self) -> CheckResult {
        let queues = &self.shard.queues;
        let sessions = &self.shard.sessions;
        let mut consumer_queues = Map::default();
        let mut tags = Set::default();
        let mut stream_consumers = Set::default();
        for moved in &self.state.consumers {
            let is_new = moved.id.0 < self.state.next_consumer_id
                && consumer_queues.insert(moved.id, moved.queue).is_none()
                && tags.insert((moved.channel, &moved.tag));
            ensure(is_new, "a consumer is listed twice")?;
            ensure(
                self.channels.contains(&moved.channel),
                "a consumer has no channel",
            )?;
            let queue = queues
                .by_id
                .get(&moved.queue)
                .filter(|queue| queue.role.is_visible_to_clients())
                .ok_or("a consumer has no queue")?;
            // Starting the shard may delete the queue of a shared subscription without members, and
            // its consumers could not be notified at that point.
            let is_abandoned = queue.role.shared_subscription_filter().is_some()
                && !sessions.shared_queue_has_members(queues, moved.queue);
            ensure(
                !is_abandoned,
                "a consumer's shared subscription has no members",
            )?;
            if queue.role.is_stream() {
                stream_consumers.insert(moved.id);
            }
        }

        let readers = self.check_readers(&consumer_queues)?;
        ensure(
            stream_consumers.is_subset(&readers),
            "a stream consumer has no position",
        )
    }

    /// Checks the stream readers, and returns the ids of their consumers.
    fn check_readers(
        &self,
        consumer_queues: &Map<ConsumerId, QueueId>,
    ) -> Result<Set<ConsumerId>, &'static str> {
        let mut readers = Set::default();
        for moved in &self.state.readers {
            ensure_counters_in_range([moved.delivered])?;
            let has_consumer = match consumer_queues.get(&moved.consumer) {
                Some(queue) => *queue == moved.stream,
                // A cancelled consumer keeps its reader only if it stores its offset under a name.
                None => moved.progress.is_some(),
            };
            let is_valid = has_consumer && self.shard.is_stream(moved.stream);
            ensure(
                is_valid && readers.insert(moved.consumer),
                "a stream reader is invalid",
            )?;
        }

        Ok(readers)
    }

    fn check_queue(&mut self, moved: &MovedQueue) -> CheckResult {
        let queue = self.shard.queues.by_id.get_or_copy(&moved.id);
        let Some(queue) = queue.as_deref() else {
            // A queue may be missing if it was exclusive to a connection that does not move, and
            // was deleted with that connection. A store may be missing because its auto-delete
            // exchange was deleted as a result.
            let ended_with_owner = moved.ends_with_owner && moved.owner.is_none();
            return ensure(
                ended_with_owner || moved.id.is_store(),
                "a queue is missing",
            );
        };
        self.check_entries(moved, queue)?;
        for (sequence, _) in moved
            .journaled_dead_letters
            .iter()
            .chain(&moved.transient_dead_letters)
        {
            ensure(
                queue.role.is_visible_to_clients(),
                "a dead letter has no queue",
            )?;
            self.add_holder(moved.id, *sequence, None)?;
        }
        match (&moved.session, queue.role.session()) {
            (Some(session), Some(_)) => self.check_session(moved, session, queue),
            (None, None) => Ok(()),
            (Some(_), None) | (None, Some(_)) => Err("a session and a queue have the same id"),
        }
    }

    fn check_entries(&self, moved: &MovedQueue, queue: &Queue) -> CheckResult {
        ensure_counters_in_range([moved.next_sequence])?;
        let entries = &moved.entries;
        let is_sorted = entries.is_sorted_by(|a, b| a.sequence < b.sequence);
        ensure(is_sorted, "entries are out of order")?;
        self.check_messages(entries.iter().filter_map(|entry| entry.message_position))?;
        let found = queue
            .index
            .contains_each(entries.iter().map(|entry| entry.sequence));
        for (entry, is_found) in entries.iter().zip(found) {
            // The handoff carries the messages of transient entries only. The successor must
            // already have every other entry from the log.
            let is_durable = entry.message_position.is_none();
            ensure(
                is_found == is_durable,
                "the durable entries of a queue differ",
            )?;
            let counter = queue.order.arrival_counter_of(entry.sequence);
            let was_allocated = counter < moved.next_sequence || queue.holds_delayed_messages();
            ensure(was_allocated, "an entry's sequence is invalid")?;
            let is_possible = match entry.placement {
                Placement::Ready if moved.id.is_store() => !is_durable && !entry.redelivered,
                Placement::Ready => true,
                Placement::Unacked => !moved.id.is_store(),
                Placement::Delayed(_) => queue.role.is_visible_to_clients(),
            };
            ensure(is_possible, "an entry's state is invalid")?;
        }
        Ok(())
    }

    fn check_session(
        &mut self,
        moved: &MovedQueue,
        session: &MovedSession,
        queue: &Queue,
    ) -> CheckResult {
        ensure_counters_in_range([session.dropped_offline])?;
        if let Some(owner) = moved.owner {
            let is_valid =
                session.client.is_some() && self.connections.get(&owner) == Some(&Some(moved.id));
            ensure(is_valid, "a session's connection is invalid")?;
            let sent = session.sent_entries();
            for sequence in sent.ok_or("a packet identifier is used twice")? {
                self.add_holder(moved.id, sequence, None)?;
            }
        }
        let found = queue
            .index
            .contains_each(session.shared_assignments.keys().copied());
        for ((sequence, assignment), is_found) in session.shared_assignments.iter().zip(found) {
            let exists = is_found || moved.entry(*sequence).is_some();
            ensure(exists, "an assigned entry is missing")?;
            if let Some(group) = self.shard.queues.by_id.get(&assignment.group) {
                let is_shared = group.role.shared_subscription_filter().is_some();
                ensure(is_shared, "an assigned entry has no shared subscription")?;
                self.add_holder(assignment.group, assignment.group_sequence, None)?;
            }
        }
        Ok(())
    }

    /// Records that a delivery, a session or a pending dead letter keeps an entry unacknowledged.
    fn add_holder(
        &mut self,
        queue: QueueId,
        sequence: Sequence,
        consumer: Option<ConsumerId>,
    ) -> CheckResult {
        let entry = self
            .state
            .queue(queue)
            .and_then(|moved| moved.entry(sequence));
        let is_unacked = entry.is_some_and(|entry| entry.placement == Placement::Unacked);
        ensure(is_unacked, "an unacknowledged entry is missing")?;
        let is_first = self.holders.insert((queue, sequence), consumer).is_none();
        ensure(is_first, "an entry is delivered twice")
    }

    fn check_messages(&self, mut positions: impl Iterator<Item = usize>) -> CheckResult {
        let all_exist = positions.all(|position| position < self.message_count);
        ensure(all_exist, "a message is missing")
    }
}

fn ensure(condition: bool, error: &'static str) -> CheckResult {
    if condition { Ok(()) } else { Err(error) }
}

fn ensure_counters_in_range<const N: usize>(counters: [u64; N]) -> CheckResult {
    let are_small = counters.iter().all(|counter| *counter < COUNTER_MAX);
    ensure(are_small, "a counter is out of range")
}
