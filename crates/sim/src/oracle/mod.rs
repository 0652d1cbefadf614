//! The oracle: a reference model that checks the node's guarantees. Its inputs are the node's
//! commands and effects, and the messages that clients receive.
//!
//! Executed commands determine which messages *may* be gone. Replies that clients received
//! determine which *must* be present or gone. The oracle shares no code or state with the node.
//!
//! An *entry* is a message's place in one queue. The *fixed topology* is the set of queues and
//! exchanges that clients never delete.

mod commands;
mod dead_letters;
mod deduplication;
mod dynamic_topology;
mod effects;
mod model;
mod recovered;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use menzil_core::{ChannelKey, Reply};
use menzil_model::ConnectionId;

use crate::body::{self, MessageNumber};
use crate::policy::PolicyLog;
use crate::topology::{FeatureLevel, QUEUES, QueueNumber};
pub(crate) use dynamic_topology::Resource;
use dynamic_topology::TopologyModel;
use model::{MessageModel, Presence, QueueModel, Transaction};

pub(crate) use recovered::RecoveredState;

/// The model change to apply when a request's reply reaches the client.
#[derive(Clone, Debug)]
enum PendingReply {
    /// A purge, with the messages that were ready when it was executed.
    Purge(QueueNumber, Vec<MessageNumber>),
    /// A transaction, by number.
    Commit(u64),
    /// A declaration or deletion of a queue or an exchange.
    Topology(Option<dynamic_topology::ExpectedState>),
}

/// The expected state of a channel on the node.
#[derive(Clone, Debug, Default)]
struct ChannelModel {
    is_confirm: bool,
    /// The open transaction.
    transaction: Option<Transaction>,
    unacknowledged: BTreeMap<u64, (QueueNumber, MessageNumber)>,
    /// Deliveries whose settlement was rolled back. They stay unacknowledged until the channel
    /// closes.
    rolled_back: Vec<(QueueNumber, MessageNumber)>,
    /// The queue and the `no_ack` flag of each unanswered `basic.get`.
    gets: VecDeque<(Option<QueueNumber>, bool)>,
    pending_replies: VecDeque<PendingReply>,
    /// Publishes in confirm mode, in order.
    published: Vec<Option<MessageNumber>>,
    /// Deliveries that the node has sent and the client has not received yet: the delivery tag,
    /// queue, message and `redelivered` flag.
    in_flight: VecDeque<(u64, Option<QueueNumber>, MessageNumber, bool)>,
    returned: VecDeque<MessageNumber>,
    /// Whether the node has closed the channel with an error.
    is_refused: bool,
}

/// A message that a client sends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentMessage {
    /// Client and channel number.
    pub(crate) publisher: (u64, u16),
    pub(crate) targets: &'static [QueueNumber],
    pub(crate) is_atomic: bool,
    pub(crate) persistent: bool,
    pub(crate) length: usize,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) priority: u8,
    pub(crate) wants_confirm: bool,
    pub(crate) delay_ms: Option<u64>,
    pub(crate) group_key: Option<u8>,
    /// For a resend, the original message, whose body it repeats.
    pub(crate) resend_of: Option<MessageNumber>,
}

/// Counters that show how much a run exercised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Messages sent.
    pub published: u64,
    /// Acknowledged publishes.
    pub confirmed: u64,
    /// Refused publishes.
    pub nacked: u64,
    /// Deliveries that clients received.
    pub delivered: u64,
    /// Received deliveries that had the `redelivered` flag.
    pub redelivered: u64,
    /// Queue entries whose settlement is known to be durable.
    pub settled: u64,
    /// Transactions committed.
    pub transactions: u64,
    /// Disk states that were recovered and compared with the model.
    pub audits: u64,
    /// Queue entries compared in audits.
    pub audited: u64,
    /// Deliveries of dead letters.
    pub letters: u64,
    /// First deliveries of delayed messages.
    pub delayed: u64,
    /// Acknowledged publishes that repeated an earlier message.
    pub resent: u64,
}

impl Tally {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.confirmed += other.confirmed;
        self.nacked += other.nacked;
        self.delivered += other.delivered;
        self.redelivered += other.redelivered;
        self.settled += other.settled;
        self.transactions += other.transactions;
        self.audits += other.audits;
        self.audited += other.audited;
        self.letters += other.letters;
        self.delayed += other.delayed;
        self.resent += other.resent;
    }
}

/// The reference model of the node, and the first violation found.
#[derive(Debug)]
pub(crate) struct Oracle {
    /// The features that the run uses.
    level: FeatureLevel,
    messages: Vec<MessageModel>,
    queues: Vec<QueueModel>,
    channels: BTreeMap<ChannelKey, ChannelModel>,
    transactions: BTreeMap<u64, Transaction>,
    transaction_count: u64,
    /// Settlements in command order, kept until a later command is known to be durable.
    settled: VecDeque<(u64, QueueNumber, MessageNumber)>,
    topology: TopologyModel,
    pub(crate) policies: PolicyLog,
    /// Whether the whole fixed topology exists. After a restart, its transient queues are missing
    /// until a client declares them again.
    is_declared: bool,
    /// The number of commands executed.
    command_count: u64,
    /// The node's clock, in milliseconds.
    now: u64,
    /// A logical clock that orders the events reported to the oracle.
    logical_time: u64,
    failure: Option<String>,
    pub(crate) tally: Tally,
}

impl Oracle {
    pub(crate) fn new(level: FeatureLevel) -> Self {
        Self {
            level,
            messages: Vec::new(),
            queues: vec![QueueModel::default(); QUEUES.len()],
            channels: BTreeMap::new(),
            transactions: BTreeMap::new(),
            transaction_count: 0,
            settled: VecDeque::new(),
            topology: TopologyModel::default(),
            policies: PolicyLog::default(),
            is_declared: false,
            command_count: 0,
            now: 0,
            logical_time: 0,
            failure: None,
            tally: Tally::default(),
        }
    }

    /// Records a violation. Only the first is kept.
    pub(crate) fn fail(&mut self, violation: String) {
        if self.failure.is_none() {
            self.failure = Some(violation);
        }
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Updates the oracle's copy of the node's clock.
    pub(crate) fn set_time(&mut self, now: u64) {
        self.now = now;
    }

    /// Looks up a message. Message numbers start at 1.
    fn message(&self, number: MessageNumber) -> Option<&MessageModel> {
        let at = usize::try_from(number).ok()?.checked_sub(1)?;
        self.messages.get(at)
    }

    fn message_mut(&mut self, number: MessageNumber) -> Option<&mut MessageModel> {
        let at = usize::try_from(number).ok()?.checked_sub(1)?;
        self.messages.get_mut(at)
    }

    /// Records a message that a client publishes. Returns its number.
    pub(crate) fn record_publish(&mut self, sent: &SentMessage) -> MessageNumber {
        self.logical_time += 1;
        self.tally.published += 1;
        self.messages.push(MessageModel {
            publisher: sent.publisher,
            targets: sent.targets,
            is_atomic: sent.is_atomic,
            is_persistent: sent.persistent,
            length: sent.length,
            ttl_ms: sent.ttl_ms,
            priority: sent.priority,
            wants_confirm: sent.wants_confirm,
            delay_ms: sent.delay_ms,
            group_key: sent.group_key,
            resend_of: sent.resend_of,
            is_resent: false,
            is_routed: false,
            command_number: 0,
            confirm_result: None,
            sent_at: self.logical_time,
            acked_at: 0,
        });
        self.messages.len() as u64
    }

    /// Records the ack or nack that a client received for a publish.
    pub(crate) fn record_confirm(&mut self, number: MessageNumber, accepted: bool) {
        self.logical_time += 1;
        let logical_time = self.logical_time;
        let Some(message) = self.message_mut(number) else {
            return self.fail(format!("a verdict on message {number}, which nobody sent"));
        };
        let is_duplicate = message.confirm_result.replace(accepted).is_some();
        message.acked_at = logical_time;
        let command_number = message.command_number;
        let is_durable = message.is_durable();
        if is_duplicate {
            return self.fail(format!("a second verdict on message {number}"));
        }
        if command_number == 0 {
            return self.fail(format!(
                "a verdict on message {number}, which never arrived"
            ));
        }
        if !accepted {
            self.tally.nacked += 1;
            return;
        }
        self.tally.confirmed += 1;
        self.record_resend_confirm(number);
        if is_durable {
            self.mark_settlements_durable(command_number);
        }
    }

    /// Marks all settlements before `command_number` as durable. The journal is written in
    /// order, so one durable command proves this for all earlier ones.
    fn mark_settlements_durable(&mut self, command_number: u64) {
        while let Some((settled, queue, number)) = self.settled.front().copied() {
            if settled >= command_number {
                break;
            }
            self.settled.pop_front();
            self.remove_permanently(queue, number);
            self.tally.settled += 1;
        }
    }

    /// Checks a delivery that a client received. Returns the message number if the delivery is
    /// valid.
    pub(crate) fn record_delivery(
        &mut self,
        key: ChannelKey,
        tag: u64,
        redelivered: bool,
        parts: &[Bytes],
    ) -> Option<MessageNumber> {
        self.logical_time += 1;
        let number = self.check_received_body(parts)?;
        self.tally.delivered += 1;
        if redelivered {
            self.tally.redelivered += 1;
        }
        let emitted = self
            .channels
            .get_mut(&key)
            .and_then(|channel| channel.in_flight.pop_front());
        let Some((sent_tag, queue, sent, sent_redelivered)) = emitted else {
            self.fail(format!("message {number} was received and never sent"));
            return None;
        };
        if (sent_tag, sent, sent_redelivered) != (tag, number, redelivered) {
            self.fail(format!(
                "received message {number} with tag {tag} (redelivered: {redelivered}), but what \
                 was sent is message {sent} with tag {sent_tag} (redelivered: {sent_redelivered})"
            ));
            return None;
        }
        if let Some(entry) = queue.and_then(|queue| self.queues[queue].entries.get_mut(&number)) {
            entry.was_received = true;
        }
        Some(number)
    }

    /// Returns the message number if the body is intact, and records a violation otherwise.
    fn check_received_body(&mut self, parts: &[Bytes]) -> Option<MessageNumber> {
        let (number, length) = match body::verify_body(parts) {
            Ok(found) => found,
            Err(violation) => {
                self.fail(violation);
                return None;
            }
        };
        if self
            .message(number)
            .is_none_or(|message| message.length != length)
        {
            self.fail(format!("message {number} was received with {length} bytes"));
            return None;
        }
        Some(number)
    }

    /// Checks an unroutable message that was returned to its publisher.
    pub(crate) fn record_return(&mut self, key: ChannelKey, parts: &[Bytes]) {
        let number = body::verify_body(parts).map(|(number, _)| number);
        let sent = self
            .channels
            .get_mut(&key)
            .and_then(|channel| channel.returned.pop_front());
        match number {
            Err(violation) => self.fail(violation),
            Ok(number) if sent != Some(number) => {
                self.fail(format!(
                    "message {number} came back, {sent:?} was sent back"
                ));
            }
            Ok(number) => {
                let is_durable = |queue: &QueueNumber| QUEUES[*queue].durable;
                if self
                    .message(number)
                    .is_none_or(|message| message.targets.iter().any(is_durable))
                {
                    self.fail(format!("message {number} came back and has a route"));
                }
            }
        }
    }

    /// Records a reply that a client received.
    pub(crate) fn record_reply(&mut self, key: ChannelKey, reply: &Reply) {
        self.logical_time += 1;
        match reply {
            Reply::ChannelClosed => {
                self.channels.remove(&key);
            }
            Reply::QueuePurgeOk { message_count } => {
                if let Some(PendingReply::Purge(queue, numbers)) = self.next_pending_reply(key)
                    && *message_count > 0
                {
                    for number in numbers {
                        self.remove_permanently(queue, number);
                    }
                }
            }
            Reply::TxCommitOk => {
                if let Some(PendingReply::Commit(number)) = self.next_pending_reply(key) {
                    self.record_commit(number);
                }
            }
            Reply::QueueDeclareOk { .. }
            | Reply::QueueDeleteOk { .. }
            | Reply::ExchangeDeclareOk
            | Reply::ExchangeDeleteOk => {
                if let Some(PendingReply::Topology(Some(expected))) = self.next_pending_reply(key) {
                    self.topology.record_reply(&expected);
                }
            }
            _ => {}
        }
    }

    fn next_pending_reply(&mut self, key: ChannelKey) -> Option<PendingReply> {
        let pending = self.channels.get_mut(&key)?.pending_replies.pop_front();
        if pending.is_none() {
            self.fail(format!("an answer on {key:?} that nobody waits for"));
        }
        pending
    }

    /// Records a `tx.commit-ok` that a client received.
    fn record_commit(&mut self, number: u64) {
        let Some(transaction) = self.transactions.remove(&number) else {
            return;
        };
        self.tally.transactions += 1;
        let logical_time = self.logical_time;
        let mut is_durable = false;
        for number in &transaction.publishes {
            if let Some(message) = self.message_mut(*number) {
                message.confirm_result = Some(true);
                message.acked_at = logical_time;
                is_durable |= message.is_durable();
            }
        }
        for (queue, number) in &transaction.settles {
            let entry = self.queues[*queue].entries.get(number);
            is_durable |= entry.is_some_and(|entry| entry.durable);
        }
        if is_durable {
            self.mark_settlements_durable(transaction.command_number + 1);
        }
    }

    /// Whether the node has closed the channel with an error.
    pub(crate) fn is_refused(&self, key: ChannelKey) -> bool {
        self.channels
            .get(&key)
            .is_some_and(|channel| channel.is_refused)
    }

    /// Records that a client received the broker's `channel.close`.
    pub(crate) fn record_channel_error(&mut self, key: ChannelKey) {
        self.channels.remove(&key);
    }

    /// Records that the node has handled the end of a connection.
    pub(crate) fn record_disconnect(&mut self, connection: ConnectionId) {
        self.channels.retain(|key, _| key.connection != connection);
    }

    /// Checks that every request has been answered. The node and the clients must be idle.
    pub(crate) fn check_answered(&mut self) {
        let unanswered = self.channels.iter().find(|(_, channel)| {
            !channel.pending_replies.is_empty()
                || !channel.in_flight.is_empty()
                || !channel.gets.is_empty()
                || !channel.returned.is_empty()
        });
        if let Some((key, channel)) = unanswered {
            self.fail(format!("never answered on {key:?}: {channel:?}"));
        }
    }

    /// Records a crash or a clean restart, in which the node loses all state that is not on disk.
    pub(crate) fn record_restart(&mut self, is_clean: bool) {
        self.logical_time += 1;
        self.is_declared = false;
        self.channels.clear();
        self.settled.clear();
        self.topology.record_restart();
        for (number, queue) in self.queues.iter_mut().enumerate() {
            let had_consumer = queue.had_consumer;
            // The broker stores only the highest position that it has delivered, and flags every
            // entry below that position as redelivered. A queue with message groups skips entries
            // whose group is busy, so it may flag undelivered entries even after a clean stop.
            let may_flag_undelivered = !is_clean || QUEUES[number].is_grouped;
            for entry in queue.entries.values_mut() {
                entry.delivered_on = None;
                entry.was_sent_since_start = false;
                entry.failures_since_start = 0;
                entry.may_be_redelivered |= may_flag_undelivered && had_consumer;
            }
            let transient: Vec<_> = queue
                .entries
                .iter()
                .filter(|(_, entry)| !entry.durable)
                .map(|(number, _)| *number)
                .collect();
            for number in transient {
                queue.remove(number);
            }
            if !QUEUES[number].durable {
                queue.had_consumer = false;
            }
        }
    }

    fn is_expired(&self, expires_at: Option<u64>) -> bool {
        expires_at.is_some_and(|at| at <= self.now)
    }

    /// Whether the entry must be in the queue, either ready or unacknowledged.
    fn is_required(&self, queue: QueueNumber, number: MessageNumber) -> bool {
        self.is_present(queue, number) && self.is_guaranteed(queue, number)
    }

    /// Whether the message was confirmed to its publisher or found by a recovery.
    fn is_guaranteed(&self, queue: QueueNumber, number: MessageNumber) -> bool {
        let entry = self.queues[queue].entries.get(&number);
        self.message(number).is_some_and(MessageModel::is_acked)
            || entry.is_some_and(|entry| entry.is_recovered)
    }

    /// Whether the entry must be in the queue, provided that the message was stored.
    fn is_present(&self, queue: QueueNumber, number: MessageNumber) -> bool {
        let model = &self.queues[queue];
        model.entries.get(&number).is_some_and(|entry| {
            entry.presence == Presence::Present
                && !entry.is_potential
                && !self.may_be_removed(queue, entry)
        })
    }
}
