//! Records what the resuming clients were told about each message, and checks that it was true.
//!
//! A resuming client keeps its connection when the leader changes, for which the leader keeps a
//! record of it. The archive is a queue that is read only at the end, so it shows exactly what was
//! stored.
//!
//! Each virtual host is replicated by one Raft *group*.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use menzil_cluster::GroupId;

use super::workers::Workers;
use crate::body::{self, MessageNumber};
use crate::cluster::{CheckResult, ensure};

#[derive(Default)]
pub(in crate::cluster) struct Ledger {
    messages: Vec<SentMessage>,
    /// Whether any disk has been full. The broker may then refuse messages and declarations, and
    /// drop its records of clients.
    pub(in crate::cluster) has_had_full_disk: bool,
    /// Whether publishing has ended, so that the archives can be read.
    pub(in crate::cluster) has_publishing_ended: bool,
    archives_checked: BTreeSet<GroupId>,
    /// The highest term in which each group had a leader.
    pub(super) terms: BTreeMap<GroupId, u64>,
    /// For each group, the highest term whose leader may have seen no other leader since its own
    /// start. Such a leader cannot rule out a restart of the whole cluster, so it drops the records
    /// of all clients.
    pub(super) restart_terms: BTreeMap<GroupId, u64>,
    /// Every AMQP delivery that a client has settled: its channel number, tag and message.
    pub(super) settled: BTreeSet<(u16, u64, MessageNumber)>,
    /// The groups whose queues are known to be bound, because a fanned-out message was stored.
    pub(super) bound_groups: BTreeSet<GroupId>,
    /// The numbers of the connected clients that a new leader can resume.
    pub(super) resumable_clients: BTreeSet<u64>,
    pub(super) workers: Workers,
    last_id: u64,
}

/// Where a message is published to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Both work queues, both ordered queues, and the archive.
    FanOut,
    /// Both work queues, the archive, and the MQTT subscribers.
    Topic,
    /// A queue that refuses messages beyond its length limit.
    Limited,
    /// No queue.
    Nowhere,
    /// The publisher's own queue or its direct reply-to address.
    Echo,
}

/// A queue with a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Queue {
    FirstWork,
    SecondWork,
    /// A queue with a single active consumer.
    SingleActive,
    /// A queue whose messages are all in one group.
    Grouped,
    Limited,
    /// The transient queue of a client that sends messages to itself.
    Own,
}

impl Queue {
    pub(super) fn is_ordered(self) -> bool {
        matches!(self, Self::SingleActive | Self::Grouped)
    }
}

/// What the publisher knows of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PublishOutcome {
    Unknown,
    Stored,
    /// Refused, rolled back or not committed.
    NotStored,
}

pub(super) struct SentMessage {
    group: GroupId,
    /// The identifier of the AMQP channel or MQTT client that published the message.
    publisher: u64,
    pub(super) route: Route,
    pub(super) is_persistent: bool,
    /// The first message of the transaction, or this message if there is no transaction.
    pub(super) transaction: MessageNumber,
    pub(super) is_returned: bool,
    outcome: PublishOutcome,
    is_archived: bool,
    /// The state of the message in each queue, indexed by [`Queue`].
    copies: [QueuedCopy; 6],
}

/// The channel that received the last delivery of a message.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Holder {
    pub(super) channel: u64,
    /// The number of leader crashes that the channel had seen by then.
    pub(super) crashes: u64,
}

/// A message in one [`Queue`].
#[derive(Clone, Copy, Default)]
pub(super) struct QueuedCopy {
    was_delivered: bool,
    /// Whether every delivery that a client reads from now on must have the redelivered flag.
    needs_flag: bool,
    pub(super) holder: Option<Holder>,
    pub(super) is_acknowledged: bool,
    /// Whether a transaction with the acknowledgement was committed.
    pub(super) is_removed: bool,
}

impl Ledger {
    /// Allocates an identifier for a client or a channel.
    pub(super) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn record_publish(
        &mut self,
        group: GroupId,
        publisher: u64,
        route: Route,
    ) -> MessageNumber {
        let number = self.next_number();
        self.messages.push(SentMessage {
            group,
            publisher,
            route,
            is_persistent: route != Route::Echo,
            transaction: number,
            is_returned: false,
            outcome: PublishOutcome::Unknown,
            is_archived: false,
            copies: Default::default(),
        });
        number
    }

    pub(super) fn next_number(&self) -> MessageNumber {
        self.messages.len() as u64
    }

    /// The messages from number `first` on that a group's MQTT publishers know to be stored.
    pub(super) fn stored_topic_messages(
        &self,
        group: GroupId,
        first: MessageNumber,
    ) -> impl Iterator<Item = MessageNumber> {
        (0..).zip(&self.messages).filter_map(move |(number, sent)| {
            let is_stored = sent.group == group
                && sent.route == Route::Topic
                && sent.outcome == PublishOutcome::Stored;
            (is_stored && number >= first).then_some(number)
        })
    }

    pub(super) fn message(&mut self, number: MessageNumber) -> &mut SentMessage {
        &mut self.messages[usize::try_from(number).expect("a message's number")]
    }

    pub(super) fn queued_copy(&mut self, number: MessageNumber, queue: Queue) -> &mut QueuedCopy {
        &mut self.message(number).copies[queue as usize]
    }

    /// Records what the publisher has learned. Fails if a delivered message is reported as absent.
    pub(super) fn set_outcome(
        &mut self,
        number: MessageNumber,
        outcome: PublishOutcome,
    ) -> CheckResult {
        let sent = self.message(number);
        sent.outcome = outcome;
        let was_delivered = sent.copies.iter().any(|copy| copy.was_delivered);
        if sent.route == Route::FanOut && outcome == PublishOutcome::Stored {
            let group = sent.group;
            self.bound_groups.insert(group);
        }
        ensure(
            outcome != PublishOutcome::NotStored || !was_delivered,
            || format!("message {number} was delivered, but is refused or rolled back"),
        )
    }

    /// Records a delivery, and checks that the message may be delivered or redelivered.
    pub(super) fn record_delivery(
        &mut self,
        number: MessageNumber,
        queue: Queue,
        holder: Holder,
        is_redelivered: bool,
    ) -> CheckResult {
        let is_absent = self.message(number).outcome == PublishOutcome::NotStored;
        let copy = self.queued_copy(number, queue);
        let violation = if is_absent {
            "although it is refused or not committed"
        } else if copy.is_removed {
            "after its acknowledgement was committed"
        } else if copy.needs_flag && !is_redelivered {
            "again without the redelivered flag"
        } else if copy.holder == Some(holder) {
            "again although no leader has crashed"
        } else {
            copy.was_delivered = true;
            // An ordered queue has two clients, and one can read a redelivery before the other has
            // read the first delivery.
            copy.needs_flag |= !is_redelivered || !queue.is_ordered();
            copy.holder = Some(holder);
            return Ok(());
        };
        Err(format!(
            "message {number} is delivered from {queue:?} {violation}"
        ))
    }

    pub(super) fn has_checked_archive(&self, group: GroupId) -> bool {
        self.archives_checked.contains(&group)
    }

    /// Checks everything that was ever stored in a group's archive, which was never consumed from.
    pub(super) fn check_archive(
        &mut self,
        group: GroupId,
        archived: &[MessageNumber],
    ) -> CheckResult {
        let mut newest_by_publisher = BTreeMap::new();
        for &number in archived {
            let sent = self.message(number);
            ensure(!sent.is_archived, || {
                format!("message {number} is stored twice")
            })?;
            sent.is_archived = true;
            ensure(sent.outcome != PublishOutcome::NotStored, || {
                format!("message {number} is stored although it is refused or not committed")
            })?;
            let previous = newest_by_publisher.insert(sent.publisher, number);
            ensure(previous < Some(number), || {
                format!("message {previous:?} is stored before message {number}")
            })?;
        }
        self.archives_checked.insert(group);
        Ok(())
    }

    /// Checks, once a group's queues are drained, that no message was lost. If any message of a
    /// transaction was stored, all were.
    pub(in crate::cluster) fn check_drained(&self, group: GroupId) -> CheckResult {
        let committed: BTreeSet<_> = self
            .messages
            .iter()
            .filter(|sent| sent.is_archived)
            .map(|sent| sent.transaction)
            .collect();
        for (number, sent) in self.messages.iter().enumerate() {
            let is_stored =
                sent.outcome == PublishOutcome::Stored || committed.contains(&sent.transaction);
            let is_consumed = |queue: Queue| sent.copies[queue as usize].is_acknowledged;
            let is_complete = match sent.route {
                Route::FanOut | Route::Topic => {
                    sent.is_archived
                        && is_consumed(Queue::FirstWork)
                        && is_consumed(Queue::SecondWork)
                        && (sent.route == Route::Topic
                            || (is_consumed(Queue::SingleActive) && is_consumed(Queue::Grouped)))
                }
                Route::Limited => is_consumed(Queue::Limited),
                Route::Nowhere | Route::Echo => true,
            };
            let must_be_consumed = sent.group == group && sent.is_persistent && is_stored;
            ensure(is_complete || !must_be_consumed, || {
                let route = sent.route;
                let is_archived = sent.is_archived;
                format!("message {number} to {route:?} is lost; in the archive: {is_archived}")
            })?;
        }
        Ok(())
    }
}

/// The number of a stored message.
pub(super) fn message_number(message: &menzil_model::Message) -> CheckResult<MessageNumber> {
    let parts: Vec<Bytes> = message.body_parts().collect();
    let (number, _) = body::verify_body(&parts)?;
    Ok(number)
}
