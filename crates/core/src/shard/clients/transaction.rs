//! AMQP transactions: publishes and acknowledgements that take effect together. Unlike in RabbitMQ,
//! a transaction is atomic: it is one journal record, and if any queue refuses a message, none of
//! it takes effect.
//!
//! A commit first checks that every target queue accepts its messages (*admission*), and only then
//! changes state. A *settlement* is an acknowledgement, rejection or requeue of a delivery. A
//! *viewer* is a subscription of the HTTP API that gets copies of messages.

use std::sync::Arc;

use menzil_model::fact::{Chunks, Ranges, RemovalReason};
use menzil_model::{ConnectionId, Fact, Map, QueueId, Sequence};

use crate::api::{ChannelKey, Context, DeliveryContent, Output, Refusal, Reply};
use crate::delivery::{
    ChannelMode, RoutedPublish, Settlement, Transaction, UncommittedSettlement, sequences_to_ranges,
};
use crate::shard::publish::{AdmissionResult, PendingEntries};
use crate::shard::{Clients, NO_COMMIT_WAIT, Queues, Shard, ShardSettings};

/// The estimated journal size in bytes of each queue entry or acknowledgement in a transaction.
const ENTRY_BYTES: u64 = 64;

/// The CPU time to commit one message, in steps of [`crate::budget`]. A large commit ends its batch
/// of commands, so that other clients do not wait for several large commits in a row.
const COMMIT_STEPS: u64 = 512;

/// An upper bound for the size of a transaction's journal record. Returns `None` if the transaction
/// stores no message. It then needs no check of disk space, because acknowledgements are accepted
/// even when the disk is full.
fn max_transaction_record_bytes(
    transaction: &Transaction,
    admissions: &[AdmissionResult],
) -> Option<u64> {
    let journaled = transaction
        .publishes
        .iter()
        .zip(admissions)
        .filter(|(_, admission)| admission.needs_journal_record());
    let bytes = journaled.map(|(publish, admission)| {
        let entries = (1 + admission.entries.len() + admission.accompanying_facts.len()) as u64;
        publish.message.total_bytes() + entries * ENTRY_BYTES
    });
    let settlement_bytes = transaction.settlements.len() as u64 * ENTRY_BYTES;
    Some(bytes.reduce(u64::saturating_add)? + settlement_bytes)
}

impl Shard {
    /// Handles `tx.commit`. The reply is sent when the transaction's journal record is committed.
    pub(crate) fn commit_transaction(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
    ) -> Result<(), Refusal> {
        self.store_initial_offsets(cx.log, key)?;
        let transaction = self.clients.take_transaction(key)?;
        self.budget.spend(transaction.weight * COMMIT_STEPS);
        let mut pending = PendingEntries::for_transaction();
        let Some(admissions) = self.admit_transaction(cx, key, &transaction, &mut pending) else {
            self.queues.counters.refused += 1;
            self.clients.restore_unacked_deliveries(key, &transaction);
            return Err(Refusal::TransactionRefused);
        };
        if self.monitoring.has_recorder() {
            self.record_transaction_commit(key, &transaction, &admissions);
        }

        // A commit that is resent after a change of leader may repeat messages, which are then
        // flagged as redelivered.
        self.queues.is_resent_publish = self.clients.take_resent_commit(key);
        let index = self.journal_transaction(cx, &transaction, admissions, &pending);
        self.send_transaction_output(cx, key, &transaction);
        self.queues.is_resent_publish = false;

        self.complete_settlements(cx, key, &transaction);
        let index = index.max(self.commit_offsets(cx.log, &transaction.settlements));
        cx.send_reply(key, false, index, Reply::TxCommitOk);
        Ok(())
    }

    /// Sends a committed transaction's copies for viewers, returned messages and direct replies.
    fn send_transaction_output(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        transaction: &Transaction,
    ) {
        for message in &transaction.viewer_messages {
            self.copy_message_to_viewers(cx.now, message);
        }
        for publish in transaction
            .publishes
            .iter()
            .filter(|publish| publish.unroutable)
        {
            self.queues.counters.unroutable_returned += 1;
            self.clients.count_return(key, false);
            cx.send_to_channel(
                key,
                NO_COMMIT_WAIT,
                Output::Return {
                    message: Arc::clone(&publish.message),
                },
            );
        }

        for publish in &transaction.publishes {
            self.dispatcher().send_direct_replies(
                cx,
                &publish.reply_addresses,
                DeliveryContent::Stored(&publish.message),
            );
        }
    }

    /// Releases the prefetch of the settled deliveries, and applies the settlements that the
    /// transaction's record does not hold.
    fn complete_settlements(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        transaction: &Transaction,
    ) {
        for uncommitted in &transaction.settlements {
            if let Some(slot) = self.clients.channel_slot(key) {
                self.clients
                    .release_prefetch(&mut self.queues, key, slot, &uncommitted.delivery);
            }
            self.queues.schedule_queue(uncommitted.delivery.queue);
            if !self.queues.is_journaled_with_transaction(uncommitted) {
                self.delivery_settler().apply_settlement(
                    cx,
                    &uncommitted.delivery,
                    uncommitted.settlement,
                );
            }
        }
    }

    /// Checks each publish against its target queues. Returns `None` if a queue or the disk has no
    /// room.
    fn admit_transaction(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        transaction: &Transaction,
        pending: &mut PendingEntries,
    ) -> Option<Vec<AdmissionResult>> {
        let mut admissions = Vec::new();
        for publish in &transaction.publishes {
            // Atomic routing is not requested, because any refusal fails the whole transaction
            // anyway.
            let admission = self
                .admission_checker()
                .check_admission(cx, publish, false, pending);
            if admission.is_refused() {
                if admission.is_disk_full {
                    // The refusal closes the channel through no fault of the client, so its queues
                    // must not be auto-deleted.
                    self.hold_queues_of_channel(key, cx.log);
                }
                return None;
            }
            admissions.push(admission);
        }

        let bytes = max_transaction_record_bytes(transaction, &admissions);
        if bytes.is_some_and(|bytes| !cx.log.has_room_for_record(bytes)) {
            self.hold_queues_of_channel(key, cx.log);
            return None;
        }
        Some(admissions)
    }

    /// Applies a transaction's state changes: the durable ones as one journal record, the others
    /// separately. Returns the journal index that the reply must wait for.
    fn journal_transaction(
        &mut self,
        cx: &mut Context<'_>,
        transaction: &Transaction,
        admissions: Vec<AdmissionResult>,
        pending: &PendingEntries,
    ) -> u64 {
        let accepted = |is_wanted: fn(&AdmissionResult) -> bool| {
            transaction
                .publishes
                .iter()
                .zip(&admissions)
                .filter(move |(_, admission)| admission.is_accepted() && is_wanted(admission))
                .map(|(publish, admission)| (publish.message.total_bytes(), &admission.entries[..]))
        };
        let journaled = accepted(AdmissionResult::needs_journal_record);
        self.monitoring
            .count_commit(&self.queues, accepted(|_| true));
        self.monitoring.count_transaction(&self.queues, journaled);

        let PublishFacts {
            mut durable,
            mut transient,
            duplicates_index,
        } = self.build_publish_facts(cx, transaction, admissions);

        self.queues
            .build_settlement_facts(transaction, &mut durable, &mut transient);
        // Entries dropped by a length limit go in the same record as the messages that displace
        // them.
        let mut transient_drops = Vec::new();
        for (fact, is_durable) in self
            .queues
            .build_overflow_drop_records(&self.clients, pending)
        {
            if is_durable {
                durable.push(fact);
            } else {
                transient_drops.push(fact);
            }
        }

        // Apply the transient changes only now: an entry that is both enqueued and in `pending`
        // would count twice against a length limit.
        for fact in transient {
            self.journal_and_apply(cx, fact, false);
        }
        let mut index = duplicates_index;
        if !durable.is_empty() {
            index = self.journal_and_apply(cx, Fact::Group(durable), true);
        }

        for fact in transient_drops {
            self.journal_and_apply(cx, fact, false);
        }
        index
    }

    /// Builds the facts of a transaction's publishes, counts them, and schedules their queues.
    fn build_publish_facts(
        &mut self,
        cx: &mut Context<'_>,
        transaction: &Transaction,
        admissions: Vec<AdmissionResult>,
    ) -> PublishFacts {
        let mut durable = Vec::new();
        let mut transient = Vec::new();
        let mut duplicates_index = 0;
        for (publish, admission) in transaction.publishes.iter().zip(admissions) {
            if admission.reaches_a_queue() {
                self.queues.counters.routed += 1;
            }
            self.queues.count_duplicates(&admission.duplicates);
            duplicates_index = duplicates_index.max(admission.duplicates.commit_index);
            if !admission.is_accepted() {
                continue;
            }

            for entry in &admission.entries {
                self.queues.schedule_queue(entry.queue);
            }
            self.queues.count_delayed_messages(&admission.entries);
            let is_journaled = admission.needs_journal_record();
            let message = Arc::clone(&publish.message);
            let (fact, accompanying_facts) =
                admission.into_facts(cx, message, Chunks::default(), durable.len());
            if is_journaled {
                durable.push(fact);
                durable.extend(accompanying_facts);
            } else {
                transient.push(fact);
            }
        }
        PublishFacts {
            durable,
            transient,
            duplicates_index,
        }
    }

    /// Bytes of the messages that the open transactions of a connection hold in memory.
    pub fn transaction_bytes(&self, connection: ConnectionId) -> u64 {
        let state = self.clients.connections.get(&connection);
        let channels = state.into_iter().flat_map(|state| &state.channels);
        let sizes = channels.filter_map(|&channel| {
            let key = ChannelKey {
                connection,
                channel,
            };
            match &self.clients.channels.get(&key)?.mode {
                ChannelMode::Transaction(transaction) => Some(transaction.bytes),
                ChannelMode::Plain | ChannelMode::Confirm { .. } => None,
            }
        });
        sizes.sum()
    }
}

impl Queues {
    /// Builds the journal facts for the transaction's acknowledgements and rejections, one for each
    /// queue and reason.
    fn build_settlement_facts(
        &mut self,
        transaction: &Transaction,
        durable: &mut Vec<Fact>,
        transient: &mut Vec<Fact>,
    ) {
        let mut groups: Map<SettlementGroup, Vec<Sequence>> = Map::default();
        let mut groups_in_order = Vec::new();
        for uncommitted in transaction
            .settlements
            .iter()
            .filter(|uncommitted| self.is_journaled_with_transaction(uncommitted))
        {
            let delivery = uncommitted.delivery;
            let Some(queue) = self.by_id.get(&delivery.queue) else {
                continue;
            };

            let group = SettlementGroup {
                queue: delivery.queue,
                settlement: uncommitted.settlement,
                is_durable: queue.index.is_unacked_and_durable(delivery.sequence),
            };
            let sequences = groups.entry(group).or_insert_with(|| {
                groups_in_order.push(group);
                Vec::new()
            });
            sequences.push(delivery.sequence);
        }

        for group in groups_in_order {
            let SettlementGroup {
                queue,
                settlement,
                is_durable,
            } = group;
            let why = match settlement {
                Settlement::Acknowledge => RemovalReason::Acknowledged,
                Settlement::Reject
                | Settlement::Requeue
                | Settlement::Fail
                | Settlement::Release => RemovalReason::Rejected,
            };
            let ranges: Ranges = sequences_to_ranges(groups.remove(&group).unwrap_or_default());
            let fact = Fact::Settled { queue, ranges, why };
            if is_durable {
                durable.push(fact);
            } else {
                transient.push(fact);
            }
        }
    }

    /// Whether the acknowledgement or rejection is part of the transaction's journal record.
    /// Dead-lettering happens later, once the message is in memory; requeues and stream deliveries
    /// are not journaled here.
    fn is_journaled_with_transaction(&self, uncommitted: &UncommittedSettlement) -> bool {
        let delivery = &uncommitted.delivery;
        let queue = self.by_id.get_by_slot(delivery.queue_slot, delivery.queue);
        match uncommitted.settlement {
            _ if queue.is_some_and(|queue| queue.role.is_stream()) => false,
            Settlement::Acknowledge => true,
            Settlement::Reject => !self.has_dead_letter_exchange(delivery.queue_ref()),
            Settlement::Requeue | Settlement::Fail | Settlement::Release => false,
        }
    }
}

impl Clients {
    pub(crate) fn enable_transactions(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.channel(key) else {
            return Ok(());
        };
        match channel.mode {
            ChannelMode::Confirm { .. } => return Err(Refusal::TransactionOnConfirm),
            ChannelMode::Transaction(_) => {}
            ChannelMode::Plain => channel.mode = ChannelMode::Transaction(Transaction::default()),
        }
        cx.send_reply(key, false, NO_COMMIT_WAIT, Reply::TxSelectOk);
        Ok(())
    }

    /// Takes the publishes, acknowledgements and rejections that the channel's transaction has
    /// buffered.
    fn take_transaction(&mut self, key: ChannelKey) -> Result<Transaction, Refusal> {
        match self.channel(key).map(|channel| &mut channel.mode) {
            Some(ChannelMode::Transaction(transaction)) => Ok(std::mem::take(transaction)),
            _ => Err(Refusal::NotTransactional),
        }
    }

    /// Makes the deliveries that the transaction would have settled unacknowledged again.
    fn restore_unacked_deliveries(&mut self, key: ChannelKey, transaction: &Transaction) {
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        for uncommitted in &transaction.settlements {
            channel.deliveries.insert(uncommitted.delivery);
        }
    }

    pub(crate) fn roll_back_transaction(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
    ) -> Result<(), Refusal> {
        let transaction = self.take_transaction(key)?;
        self.restore_unacked_deliveries(key, &transaction);
        cx.send_reply(key, false, NO_COMMIT_WAIT, Reply::TxRollbackOk);
        Ok(())
    }

    /// Buffers a routed publish until the commit.
    ///
    /// The publish is refused if the transaction would exceed its limit in bytes or in messages. A
    /// refused publish is subtracted from the count of executed publishes, from which a client
    /// resumes after a change of leader.
    pub(crate) fn buffer_publish_until_commit(
        &mut self,
        settings: &ShardSettings,
        key: ChannelKey,
        publish: RoutedPublish,
    ) -> Result<(), Refusal> {
        let bytes_max = settings.transaction_bytes_max;
        let Some(ChannelMode::Transaction(transaction)) =
            self.channel(key).map(|channel| &mut channel.mode)
        else {
            return Ok(());
        };

        // Each queue entry that the commit will create takes memory and journal space.
        let entry_bytes = publish.recipient_count() * ENTRY_BYTES;
        transaction.bytes += publish.message.total_bytes() + entry_bytes;
        if transaction.bytes > bytes_max {
            let bytes = transaction.bytes;
            self.undo_publish_count(key);
            return Err(Refusal::TransactionTooLarge { bytes, bytes_max });
        }
        transaction.weight += publish.transaction_weight();
        if let Some(limit) = settings.rules.transaction_messages_max
            && transaction.weight > limit
        {
            self.undo_publish_count(key);
            let what = "uncommitted messages (each counts once for every 8 queues or sessions \
                        that it reaches; commit more often, or raise tx_messages_max)";
            return Err(Refusal::LimitReached { what, limit });
        }

        if publish.has_viewers {
            transaction
                .viewer_messages
                .push(Arc::clone(&publish.message));
        }
        transaction.publishes.push(publish);
        Ok(())
    }
}

/// The facts that a transaction's publishes produce.
struct PublishFacts {
    durable: Vec<Fact>,
    transient: Vec<Fact>,
    /// The highest journal index of the earlier messages that the transaction duplicates.
    duplicates_index: u64,
}

/// What the settlements that share one fact have in common.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct SettlementGroup {
    queue: QueueId,
    settlement: Settlement,
    is_durable: bool,
}
