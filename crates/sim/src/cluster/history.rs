//! Records the messages that clients sent and received, and checks the delivery guarantees. The
//! only broker state that it uses is each leader's list of voters.
//!
//! Each virtual host is replicated by one Raft *group*. Every body contains a unique message
//! number, by which deliveries are matched with publishes.

use std::collections::BTreeMap;

use bytes::Bytes;
use menzil_cluster::{GroupId, NodeId};
use menzil_model::Message;

use super::disk::{BODY_MARKER, SyncedReplicas};
use super::{CheckResult, ensure};
use crate::body::{self, MessageNumber};

/// A queue or an MQTT subscriber.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// The first of two ordinary queues that are bound to a fanout exchange.
    First,
    Second,
    /// A queue whose consumer is mostly offline.
    Backlog,
    /// A queue whose consumer rejects some messages.
    Work,
    /// A queue with a message TTL.
    Expiring,
    /// The queue that receives the dead letters of `Work` and `Expiring`.
    DeadLetters,
    /// A queue that is alternately bound and unbound.
    Bound,
    Subscriber,
    SlowSubscriber,
}

/// A set with one bit for each [`Target`].
type TargetSet = u16;

#[derive(Default)]
pub(super) struct History {
    /// The nodes that have synced each message to their disks.
    pub(super) synced_on: SyncedReplicas,
    messages: Vec<SentMessage>,
    groups: BTreeMap<GroupId, Group>,
    /// The newest message that each target has received from each publisher connection.
    newest: BTreeMap<(u64, Target), MessageNumber>,
}

/// The state of a group, as reported to clients.
#[derive(Default)]
pub(super) struct Group {
    /// The group's successive sets of voters.
    pub(super) voters: Vec<Vec<NodeId>>,
    /// The first message that was sent after [`Target::Bound`] was bound, or `None` if the binding
    /// may not exist.
    pub(super) bound_from: Option<MessageNumber>,
    pub(super) subscribers: Vec<Target>,
    /// The last retained message that was acknowledged.
    pub(super) retained: Option<MessageNumber>,
}

pub(super) struct SentMessage {
    group: GroupId,
    length: usize,
    /// The index in [`Group::voters`] that was current when the message was sent.
    voters_from: usize,
    /// The publisher's connection, or `None` if the message was resent.
    pub(super) publisher: Option<u64>,
    /// The first message of the transaction, or this message if there is no transaction.
    pub(super) transaction: MessageNumber,
    pub(super) is_persistent: bool,
    pub(super) is_exactly_once: bool,
    targets: TargetSet,
    delivered: TargetSet,
    acknowledged: TargetSet,
    /// The highest term in which the message was delivered.
    term: u64,
    is_confirmed: bool,
    is_returned: bool,
}

/// A message delivered to a consumer.
#[derive(Clone, Copy)]
pub(super) struct Delivery<'a> {
    pub(super) message: &'a Message,
    pub(super) target: Target,
    pub(super) term: u64,
    /// Whether the protocol allows a duplicate: the delivery is marked as redelivered, or has QoS
    /// 1.
    pub(super) allows_duplicate: bool,
}

impl Target {
    fn bit(self) -> TargetSet {
        1 << self as u16
    }
}

impl History {
    pub(super) fn group(&mut self, group: GroupId) -> &mut Group {
        self.groups.entry(group).or_default()
    }

    pub(super) fn record_voters(&mut self, group: GroupId, voters: Vec<NodeId>) {
        let known = &mut self.group(group).voters;
        if known.last() != Some(&voters) {
            known.push(voters);
        }
    }

    pub(super) fn next_number(&self) -> MessageNumber {
        self.messages.len() as u64
    }

    /// Records a new message that must reach `targets`, and returns its number.
    pub(super) fn record_publish(
        &mut self,
        group: GroupId,
        targets: &[Target],
        length: usize,
    ) -> MessageNumber {
        let number = self.next_number();
        let voters_from = self.group(group).voters.len().saturating_sub(1);
        self.messages.push(SentMessage {
            group,
            length,
            voters_from,
            publisher: None,
            transaction: number,
            is_persistent: true,
            is_exactly_once: false,
            targets: targets.iter().map(|target| target.bit()).sum(),
            delivered: 0,
            acknowledged: 0,
            term: 0,
            is_confirmed: false,
            is_returned: false,
        });
        number
    }

    pub(super) fn message(&mut self, number: MessageNumber) -> &mut SentMessage {
        &mut self.messages[usize::try_from(number).expect("a message's number")]
    }

    pub(super) fn body(&mut self, number: MessageNumber, chunk_bytes: usize) -> Vec<Bytes> {
        let whole = [
            &BODY_MARKER,
            &*body::body(number, self.message(number).length),
        ]
        .concat();
        whole
            .chunks(chunk_bytes)
            .map(Bytes::copy_from_slice)
            .collect()
    }

    /// Checks that the body is intact, and returns the message number.
    pub(super) fn verify_body(&mut self, message: &Message) -> CheckResult<MessageNumber> {
        let whole = Bytes::from(message.body_parts().collect::<Vec<_>>().concat());
        ensure(whole.starts_with(&BODY_MARKER), || {
            "a body is damaged".into()
        })?;
        let (number, length) = body::verify_body(&[whole.slice(BODY_MARKER.len()..)])?;
        ensure(length == self.message(number).length, || {
            format!("message {number} has only {length} bytes")
        })?;
        Ok(number)
    }

    pub(super) fn record_return(&mut self, message: &Message) -> CheckResult {
        let number = self.verify_body(message)?;
        self.message(number).is_returned = true;
        Ok(())
    }

    /// Records a positive confirm. A routed persistent message must be synced on a majority. A
    /// returned message must not have been published while its binding was known to exist.
    pub(super) fn record_confirm(&mut self, number: MessageNumber) -> CheckResult {
        let sent = self.message(number);
        if sent.is_returned {
            let group = sent.group;
            let bound_from = self.group(group).bound_from;
            return ensure(bound_from.is_none_or(|first| number < first), || {
                format!("message {number} is confirmed as unroutable after a bind-ok")
            });
        }
        if !sent.is_persistent || sent.targets == 0 {
            return Ok(());
        }
        sent.is_confirmed = true;
        self.check_majority(number, "confirmed")
    }

    /// Checks that a majority has synced the message. The voters may have changed since the
    /// publish, so a majority of any set of voters since then is enough. `event` appears in the
    /// error message.
    pub(super) fn check_majority(&mut self, number: MessageNumber, event: &str) -> CheckResult {
        let SentMessage {
            group, voters_from, ..
        } = *self.message(number);
        let is_majority = |voters: &Vec<NodeId>| {
            let synced_on = voters
                .iter()
                .filter(|id| self.synced_on.has_synced(**id, number));
            2 * synced_on.count() > voters.len()
        };
        let voter_sets = &self.groups[&group].voters[voters_from..];
        ensure(voter_sets.iter().any(is_majority), || {
            format!("message {number} of {group:?} is {event} before a majority has synced it")
        })
    }

    /// Records a delivery, and checks for duplicates, wrong order and missing durability.
    pub(super) fn record_delivery(&mut self, delivery: Delivery<'_>) -> CheckResult<MessageNumber> {
        let number = self.verify_body(delivery.message)?;
        let target = delivery.target;
        let sent = self.message(number);
        if !sent.is_persistent {
            return Ok(number);
        }
        ensure(!sent.is_returned, || {
            format!("message {number} is returned and delivered")
        })?;
        let is_first = sent.delivered & target.bit() == 0;
        // A deposed leader does not know what its successor has delivered.
        let is_from_deposed_leader = delivery.term < sent.term;
        let may_repeat =
            !sent.is_exactly_once && (delivery.allows_duplicate || is_from_deposed_leader);
        ensure(is_first || may_repeat, || {
            format!("message {number} is doubled in {target:?}")
        })?;
        sent.delivered |= target.bit();
        sent.term = sent.term.max(delivery.term);
        let is_ordered = is_first && !matches!(target, Target::Expiring | Target::DeadLetters);
        if is_ordered && let Some(publisher) = sent.publisher {
            let previous = self.newest.insert((publisher, target), number);
            ensure(previous < Some(number), || {
                format!("message {previous:?} overtook message {number} in {target:?}")
            })?;
        }
        self.check_majority(number, "delivered")?;
        Ok(number)
    }

    /// Records a consumer's acknowledgement. A dead letter counts as consumed from the queues that
    /// it can come from.
    pub(super) fn record_ack(&mut self, number: MessageNumber, target: Target) {
        self.message(number).acknowledged |= match target {
            Target::DeadLetters => Target::Work.bit() | Target::Expiring.bit(),
            _ => target.bit(),
        };
    }

    /// Checks, once all queues are drained, that no message is lost. If any message of a
    /// transaction was confirmed or delivered, each of its messages must have been acknowledged in
    /// every target.
    pub(super) fn check_drained(&self, exists: impl Fn(GroupId) -> bool) -> CheckResult {
        let committed: menzil_model::Set<_> = self
            .messages
            .iter()
            .filter(|sent| sent.is_confirmed || sent.delivered != 0)
            .map(|sent| sent.transaction)
            .collect();
        for (number, sent) in self.messages.iter().enumerate() {
            let missing = sent.targets & !sent.acknowledged;
            let must_be_consumed = sent.is_persistent && committed.contains(&sent.transaction);
            let is_lost = must_be_consumed && missing != 0;
            if is_lost && exists(sent.group) {
                let group = sent.group;
                let targets = sent.targets;
                let kind = if sent.is_confirmed {
                    "confirmed"
                } else {
                    "partly delivered"
                };
                return Err(format!(
                    "{kind} message {number} of {group:?} is lost in targets {missing:b} of {targets:b}"
                ));
            }
        }
        Ok(())
    }
}
