//! Applies the node's commands to the model, in execution order.
//!
//! The oracle is the reference model against which the node is checked. An entry is a message's
//! place in one queue. A potential entry stands for a dead letter that may arrive in a dead-letter
//! queue at any time.

use menzil_core::{ChannelKey, Command, Publish, Rejection, Request};
use menzil_model::{ConnectionId, Properties};

use super::model::{Entry, MessageModel, Presence, Transaction};
use super::{ChannelModel, Oracle, PendingReply};
use crate::body::MessageNumber;
use crate::topology::{QUEUES, QueueNumber, queue_number};

/// The way in which a client settles a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Settlement {
    Acknowledge,
    Reject,
    Requeue,
    /// Requeue, and count the attempt towards the delivery limit.
    Fail,
}

/// Whether a delivery that returns to its queue counts towards the delivery limit.
#[derive(Clone, Copy)]
pub(super) enum RequeueKind {
    /// The delivery counts towards the limit.
    Failed,
    /// The delivery does not count.
    Released,
    /// The delivery may or may not count. That depends on whether a full queue or a full disk
    /// caused a commit to be refused, and the refusal does not say which.
    Unknown,
}

/// The way in which a message enters a queue.
#[derive(Clone, Copy)]
pub(super) enum Arrival {
    Published,
    PotentialDeadLetter,
}

impl Oracle {
    /// Records a command that the node is about to execute.
    pub(crate) fn record_command(&mut self, now: u64, command: &Command) {
        self.now = now;
        self.command_count += 1;
        self.logical_time += 1;
        match command {
            Command::ChannelOpened(key) => {
                self.channels.insert(*key, ChannelModel::default());
            }
            Command::ChannelClosed(key) => self.close_channel(*key, RequeueKind::Failed),
            Command::ConnectionClosed { connection } => self.close_connection(*connection),
            Command::Request { channel, request } => {
                // The node ignores requests on a channel that it has closed with an error.
                if self.channels.contains_key(channel) && !self.is_refused(*channel) {
                    self.record_request(*channel, request);
                }
            }
            Command::ConnectionOpened { .. }
            | Command::Drained { .. }
            | Command::Session { .. }
            | Command::Fetched { .. } => {}
        }
    }

    fn record_request(&mut self, key: ChannelKey, request: &Request) {
        match request {
            Request::Publish(publish) => self.record_publish_request(key, publish),
            Request::Ack {
                delivery_tag,
                multiple,
            } => self.settle_tags(key, delivery_tag.0, *multiple, Settlement::Acknowledge),
            Request::Reject {
                delivery_tag,
                multiple,
                requeue,
                method,
            } => {
                let outcome = match (requeue, method) {
                    (true, Rejection::Reject) => Settlement::Fail,
                    (true, Rejection::Nack) => Settlement::Requeue,
                    (false, _) => Settlement::Reject,
                };
                self.settle_tags(key, delivery_tag.0, *multiple, outcome);
            }
            Request::Recover { .. } => self.requeue_all(key, RequeueKind::Released),
            Request::Get { queue, no_ack } => {
                let queue = queue_number(queue.as_bytes());
                if let Some(queue) = queue {
                    self.queues[queue].had_consumer = true;
                }
                self.update_channel(key, |channel| channel.gets.push_back((queue, *no_ack)));
            }
            Request::Consume(consume) => {
                if let Some(queue) = queue_number(consume.queue.as_bytes()) {
                    self.queues[queue].had_consumer = true;
                }
            }
            Request::QueuePurge { queue, .. } => self.apply_purge(key, queue.as_bytes()),
            Request::ConfirmSelect { .. } => {
                self.update_channel(key, |channel| channel.is_confirm = true);
            }
            Request::TxSelect => {
                self.update_channel(key, |channel| {
                    channel.transaction = Some(Transaction::default());
                });
            }
            Request::TxCommit => self.commit(key),
            Request::TxRollback => self.update_channel(key, |channel| {
                let open_transaction = channel.transaction.replace(Transaction::default());
                let Transaction {
                    settles, rejects, ..
                } = open_transaction.unwrap_or_default();
                channel.rolled_back.extend(settles);
                channel.rolled_back.extend(rejects);
            }),
            Request::QueueDeclare(_)
            | Request::QueueDelete { .. }
            | Request::ExchangeDeclare(_)
            | Request::ExchangeDelete { .. } => {
                let expected = self.topology.record_request(request, self.command_count);
                self.update_channel(key, |channel| {
                    channel
                        .pending_replies
                        .push_back(PendingReply::Topology(expected));
                });
            }
            Request::ExchangeBind(_) => {
                // The exchange binding is the last declaration of the fixed topology.
                self.is_declared = true;
            }
            Request::ExchangeUnbind(_)
            | Request::QueueBind(_)
            | Request::QueueUnbind(_)
            | Request::Qos { .. }
            | Request::Link(_)
            | Request::Identify(_)
            | Request::Cancel { .. } => {}
        }
    }

    fn record_publish_request(&mut self, key: ChannelKey, publish: &Publish) {
        if let Some(resend) = parse_resend_number(&publish.properties) {
            self.update_channel(key, |channel| channel.published.push(Some(resend)));
            return self.record_resend(resend);
        }
        // A body begins with its message number.
        let number = publish
            .body
            .first()
            .and_then(|part| part.first_chunk::<8>())
            .map(|bytes| u64::from_be_bytes(*bytes));
        let tracked = number.filter(|number| self.message(*number).is_some());
        self.apply_publish(key, tracked);
    }

    pub(super) fn update_channel(
        &mut self,
        key: ChannelKey,
        change: impl FnOnce(&mut ChannelModel),
    ) {
        if let Some(channel) = self.channels.get_mut(&key) {
            change(channel);
        }
    }

    /// Routes a publish, or adds it to the open transaction. `number` is `None` for a message that
    /// the oracle does not track.
    fn apply_publish(&mut self, key: ChannelKey, number: Option<MessageNumber>) {
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        if channel.is_confirm {
            channel.published.push(number);
        }
        let Some(number) = number else { return };
        let is_declared = self.is_declared;
        if let Some(message) = self.message_mut(number) {
            message.is_routed = is_declared;
        }
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        match &mut channel.transaction {
            Some(open_transaction) => open_transaction.publishes.push(number),
            None => self.route(number),
        }
    }

    /// Adds the message to all its target queues. A queue may still refuse it.
    fn route(&mut self, number: MessageNumber) {
        let now = self.now;
        let command_number = self.command_count;
        let Some(message) = self.message_mut(number) else {
            return;
        };
        message.command_number = command_number;
        let message = message.clone();
        for queue in message.targets.iter().copied() {
            let model = &mut self.queues[queue];
            model.count += 1;
            model.bytes += message.length as u64;
            self.enqueue(&message, queue, number, now, Arrival::Published);
        }
    }

    /// Adds the message to a queue, and as a potential dead letter to that queue's dead-letter
    /// queues.
    pub(super) fn enqueue(
        &mut self,
        message: &MessageModel,
        queue: QueueNumber,
        number: MessageNumber,
        now: u64,
        arrival: Arrival,
    ) {
        let is_potential = matches!(arrival, Arrival::PotentialDeadLetter);
        let spec = QUEUES[queue];
        // Dead-lettering removes the per-message TTL, and happens at an unknown time.
        let message_ttl = if is_potential { None } else { message.ttl_ms };
        let ttl = [spec.ttl_ms, message_ttl].into_iter().flatten().min();
        let not_before = message.delay_ms.map(|delay| now + delay);
        let is_delayed = not_before.is_some();
        let may_expire_at = ttl.map(|ttl| not_before.unwrap_or(now) + ttl);
        let model = &mut self.queues[queue];
        let entry = Entry {
            durable: (message.is_persistent || is_delayed) && spec.durable,
            // Without a confirm, the oracle would not learn of a refusal. A transient queue may
            // also be missing until the topology is declared again after a restart.
            presence: if message.wants_confirm && (message.is_routed || spec.durable) {
                Presence::Present
            } else {
                Presence::Uncertain
            },
            is_settled: false,
            delivered_on: None,
            was_sent_since_start: false,
            was_sent: false,
            was_received: false,
            may_be_redelivered: false,
            is_recovered: false,
            is_potential,
            is_rejected: false,
            not_before,
            is_transient_when_due: is_delayed && !message.is_persistent,
            is_refused: false,
            failures: 0,
            failures_since_start: 0,
            consumer: Vec::new(),
            // For dead letters and delayed messages, only the earliest arrival time is known.
            expires_at: if is_potential || is_delayed {
                None
            } else {
                may_expire_at
            },
            may_expire_at,
            cumulative_count: model.count,
            cumulative_bytes: model.bytes,
        };
        model.entries.insert(number, entry);
        for target in spec.dead_letter_queues {
            self.enqueue(message, *target, number, now, Arrival::PotentialDeadLetter);
        }
    }

    /// Applies an acknowledgement or rejection to the deliveries that `tag` and `multiple` cover.
    /// In a transaction, it takes effect at the commit.
    fn settle_tags(&mut self, key: ChannelKey, tag: u64, multiple: bool, outcome: Settlement) {
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        let tags: Vec<u64> = match (multiple, tag) {
            (false, _) => vec![tag],
            (true, 0) => channel.unacknowledged.keys().copied().collect(),
            (true, _) => channel
                .unacknowledged
                .range(..=tag)
                .map(|(tag, _)| *tag)
                .collect(),
        };
        let has_pending_get = !channel.gets.is_empty();
        let entries: Vec<_> = tags
            .iter()
            .filter_map(|tag| channel.unacknowledged.remove(tag))
            .collect();
        let is_dead_lettered = |queue: QueueNumber| {
            outcome == Settlement::Reject && QUEUES[queue].has_dead_letter_queues()
        };
        if let Some(open_transaction) = &mut channel.transaction {
            let (rejects, settles): (Vec<_>, Vec<_>) = entries
                .into_iter()
                .partition(|(queue, _)| is_dead_lettered(*queue));
            open_transaction.settles.extend(settles);
            open_transaction.rejects.extend(rejects);
            return;
        }
        for (queue, number) in entries {
            match outcome {
                Settlement::Requeue => self.requeue(queue, number),
                Settlement::Fail => self.record_failed_delivery(queue, number),
                Settlement::Reject if is_dead_lettered(queue) => self.reject(queue, number),
                Settlement::Reject | Settlement::Acknowledge => self.settle(queue, number),
            }
            if has_pending_get && self.settled.back() == Some(&(self.command_count, queue, number))
            {
                // The settlement waits behind a `basic.get` that is reading the journal, so its
                // position in the journal is unknown.
                self.settled.pop_back();
            }
        }
    }

    fn requeue(&mut self, queue: QueueNumber, number: MessageNumber) {
        if let Some(entry) = self.queues[queue].entries.get_mut(&number) {
            entry.delivered_on = None;
        }
    }

    /// Requeues an entry after a failed delivery, or dead-letters it once it exceeds the delivery
    /// limit.
    fn record_failed_delivery(&mut self, queue: QueueNumber, number: MessageNumber) {
        self.requeue(queue, number);
        let Some(entry) = self.queues[queue].entries.get_mut(&number) else {
            return;
        };
        entry.failures += 1;
        entry.failures_since_start += 1;
        if QUEUES[queue]
            .delivery_limit
            .is_some_and(|limit| entry.failures_since_start > limit)
        {
            self.reject(queue, number);
        }
    }

    /// Marks the entry as settled. A crash can undo this until the settlement is durable.
    pub(super) fn settle(&mut self, queue: QueueNumber, number: MessageNumber) {
        if let Some(entry) = self.queues[queue].entries.get_mut(&number) {
            entry.delivered_on = None;
            entry.presence = Presence::Uncertain;
            entry.is_settled = true;
            self.settled.push_back((self.command_count, queue, number));
        }
    }

    /// Marks the entry as awaiting dead-lettering.
    fn reject(&mut self, queue: QueueNumber, number: MessageNumber) {
        if let Some(entry) = self.queues[queue].entries.get_mut(&number) {
            entry.delivered_on = None;
            entry.is_settled = true;
            entry.is_rejected = true;
        }
    }

    /// Requeues all unacknowledged deliveries of the channel.
    fn requeue_all(&mut self, key: ChannelKey, kind: RequeueKind) {
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        for (queue, number) in std::mem::take(&mut channel.unacknowledged).into_values() {
            self.return_delivery(queue, number, kind);
        }
    }

    fn return_delivery(&mut self, queue: QueueNumber, number: MessageNumber, kind: RequeueKind) {
        match kind {
            RequeueKind::Failed => self.record_failed_delivery(queue, number),
            RequeueKind::Released => self.requeue(queue, number),
            RequeueKind::Unknown => {
                self.requeue(queue, number);
                if let Some(entry) = self.queues[queue].entries.get_mut(&number) {
                    entry.failures += 1;
                }
            }
        }
    }

    /// Requeues the deliveries of a closed channel, including those settled in an uncommitted
    /// transaction.
    pub(super) fn close_channel(&mut self, key: ChannelKey, kind: RequeueKind) {
        self.requeue_all(key, kind);
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        channel.gets.clear();
        let open_transaction = channel.transaction.take().unwrap_or_default();
        let rolled_back = std::mem::take(&mut channel.rolled_back);
        let uncommitted = open_transaction
            .settles
            .into_iter()
            .chain(open_transaction.rejects);
        for (queue, number) in uncommitted.chain(rolled_back) {
            self.return_delivery(queue, number, kind);
        }
    }

    pub(super) fn close_connection(&mut self, connection: ConnectionId) {
        let keys: Vec<_> = self
            .channels
            .keys()
            .filter(|key| key.connection == connection)
            .copied()
            .collect();
        for key in keys {
            self.close_channel(key, RequeueKind::Failed);
        }
    }

    fn apply_purge(&mut self, key: ChannelKey, queue: &[u8]) {
        let Some(queue) = queue_number(queue) else {
            return;
        };
        let ready: Vec<MessageNumber> = self.queues[queue]
            .entries
            .iter()
            .filter(|(_, entry)| {
                // A refused message is not in the queue to be purged, and may be resent.
                let is_absent = entry.is_refused && QUEUES[queue].deduplicates;
                entry.delivered_on.is_none() && !entry.is_settled && !is_absent
            })
            .map(|(number, _)| *number)
            .collect();
        // A purge skips messages awaiting dead-lettering, and removes dead letters and delayed
        // messages only if they have arrived. The outcome for these is unknown.
        let (ready, uncertain): (Vec<_>, Vec<_>) = ready.into_iter().partition(|number| {
            let entry = &self.queues[queue].entries[number];
            let may_be_dead_lettered =
                QUEUES[queue].has_dead_letter_queues() && self.may_be_removed(queue, entry);
            !may_be_dead_lettered && !entry.is_potential && entry.is_enqueued()
        });
        for number in &ready {
            if let Some(entry) = self.queues[queue].entries.get_mut(number) {
                entry.presence = Presence::Uncertain;
                entry.is_settled = true;
            }
        }
        for number in uncertain {
            if let Some(entry) = self.queues[queue].entries.get_mut(&number) {
                entry.presence = Presence::Uncertain;
            }
        }
        self.update_channel(key, |channel| {
            channel
                .pending_replies
                .push_back(PendingReply::Purge(queue, ready));
        });
    }

    fn commit(&mut self, key: ChannelKey) {
        let Some(open_transaction) = self
            .channels
            .get_mut(&key)
            .and_then(|channel| channel.transaction.as_mut())
        else {
            return;
        };
        let mut transaction = std::mem::take(open_transaction);
        transaction.command_number = self.command_count;
        for (queue, number) in transaction.settles.clone() {
            if self.is_required(queue, number) {
                transaction.certainly_present.push((queue, number));
            }
            self.settle(queue, number);
        }
        for (queue, number) in transaction.rejects.clone() {
            self.reject(queue, number);
        }
        for number in transaction.publishes.clone() {
            self.route_committed(number);
        }

        // Later settlements are written after the transaction.
        self.command_count += 1;
        self.transaction_count += 1;
        let number = self.transaction_count;
        self.transactions.insert(number, transaction);
        self.update_channel(key, |channel| {
            channel
                .pending_replies
                .push_back(PendingReply::Commit(number));
        });
    }

    fn route_committed(&mut self, number: MessageNumber) {
        self.route(number);
        let is_routed = self
            .message(number)
            .is_some_and(|message| message.is_routed);
        for queue in &mut self.queues {
            if let Some(entry) = queue.entries.get_mut(&number) {
                // The entry is certain even without a confirm: if any queue refuses a message, the
                // whole transaction is refused, and `record_refused_commit` removes the entry.
                if entry.durable || is_routed {
                    entry.presence = Presence::Present;
                }
            }
        }
    }

    /// Undoes a transaction whose commit the node refused.
    pub(super) fn record_refused_commit(&mut self, key: ChannelKey) {
        let Some(PendingReply::Commit(number)) = self
            .channels
            .get_mut(&key)
            .and_then(|channel| channel.pending_replies.pop_back())
        else {
            return self.fail(format!("a commit is refused on {key:?} that was not asked"));
        };
        let Some(transaction) = self.transactions.remove(&number) else {
            return;
        };
        for number in &transaction.publishes {
            for queue in &mut self.queues {
                queue.remove(*number);
                queue.maybe_lost.insert(*number);
            }
        }
        self.settled
            .retain(|(command_number, _, _)| *command_number != transaction.command_number);
        for (queue, number) in &transaction.rejects {
            if let Some(entry) = self.queues[*queue].entries.get_mut(number) {
                entry.is_settled = false;
                entry.failures += 1;
            }
        }
        for (queue, number) in &transaction.settles {
            let is_present = transaction.certainly_present.contains(&(*queue, *number));
            if let Some(entry) = self.queues[*queue].entries.get_mut(number) {
                entry.is_settled = false;
                entry.failures += 1;
                if is_present {
                    entry.presence = Presence::Present;
                }
            }
        }
    }
}

/// Returns the number of a resend, which is stored in `correlation_id`.
fn parse_resend_number(properties: &[u8]) -> Option<MessageNumber> {
    let number = Properties::parse(Properties::split(properties).1)
        .ok()?
        .correlation_id?;
    std::str::from_utf8(number).ok()?.parse().ok()
}
