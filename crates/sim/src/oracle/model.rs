//! The oracle's model of messages, queues and queue entries.
//!
//! The oracle is the reference model against which the simulated node is checked. The fixed
//! topology is the set of queues and exchanges that clients never delete.

use std::collections::{BTreeMap, BTreeSet};

use menzil_core::ChannelKey;

use crate::body::MessageNumber;
use crate::topology::{QUEUES, QueueNumber};

/// A message that a client sent.
#[derive(Clone, Debug)]
pub(crate) struct MessageModel {
    /// Client and channel number. Messages from one channel keep their order in every queue.
    pub(super) publisher: (u64, u16),
    pub(super) targets: &'static [QueueNumber],
    /// Whether routing is atomic: if one queue refuses the message, no queue gets it.
    pub(super) is_atomic: bool,
    pub(super) is_persistent: bool,
    pub(super) length: usize,
    /// The per-message TTL, counted from when the message enters a queue.
    pub(super) ttl_ms: Option<u64>,
    pub(super) priority: u8,
    /// Whether the message was published in confirm mode.
    pub(super) wants_confirm: bool,
    /// The time that the message waits in a delayed-message exchange.
    pub(super) delay_ms: Option<u64>,
    /// The message group.
    pub(super) group_key: Option<u8>,
    /// For a resend, the original message.
    pub(super) resend_of: Option<MessageNumber>,
    /// Whether a resend of this message was confirmed.
    pub(super) is_resent: bool,
    /// Whether the whole fixed topology existed when the message was routed.
    pub(super) is_routed: bool,
    /// The number of the command that published the message, or 0 before it is executed.
    pub(super) command_number: u64,
    /// The answer that the publisher received: `true` for an ack, and `false` for a nack.
    pub(super) confirm_result: Option<bool>,
    /// The logical times of the publish and of its confirm.
    pub(super) sent_at: u64,
    pub(super) acked_at: u64,
}

impl MessageModel {
    pub(super) fn is_acked(&self) -> bool {
        self.confirm_result == Some(true) || self.is_resent
    }

    /// Whether the message is persistent and routed to a durable queue.
    pub(super) fn is_durable(&self) -> bool {
        self.is_persistent && self.targets.iter().any(|queue| QUEUES[*queue].durable)
    }
}

/// Whether an entry is known to be in its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// The entry has not been settled.
    Present,
    /// The entry may or may not be in the queue.
    Uncertain,
}

/// A message's membership of one queue.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) durable: bool,
    pub(super) presence: Presence,
    /// Whether the node has settled the entry since it last started.
    pub(super) is_settled: bool,
    /// The channel on which the entry is unacknowledged.
    pub(super) delivered_on: Option<ChannelKey>,
    /// Whether the node has delivered the entry since it last started.
    pub(super) was_sent_since_start: bool,
    pub(super) was_sent: bool,
    /// Whether a client has received the entry.
    pub(super) was_received: bool,
    /// Whether a restart allows the `redelivered` flag even if the entry was never delivered.
    pub(super) may_be_redelivered: bool,
    /// Whether a recovery has found the entry.
    pub(super) is_recovered: bool,
    /// Whether the entry stands for a possible dead letter. The model cannot know when a message is
    /// dead-lettered, so this is set until the entry is delivered.
    pub(super) is_potential: bool,
    /// Whether a consumer has rejected the entry, before or after the last restart.
    pub(super) is_rejected: bool,
    /// For a delayed message, the earliest time at which it may enter the queue.
    pub(super) not_before: Option<u64>,
    /// Whether the entry is a delayed message that becomes transient once it is routed.
    pub(super) is_transient_when_due: bool,
    /// Whether the node refused the message, or lost it in a crash before it was on disk.
    pub(super) is_refused: bool,
    /// An upper bound on the failed deliveries across all restarts.
    pub(super) failures: u64,
    /// A lower bound on the failed deliveries since the node last started.
    pub(super) failures_since_start: u64,
    /// The tag of the consumer that holds the entry. Empty for `basic.get`.
    pub(super) consumer: Vec<u8>,
    /// The time from which the entry must have expired.
    pub(super) expires_at: Option<u64>,
    /// The time from which the entry may have expired.
    pub(super) may_expire_at: Option<u64>,
    /// The total entries and bytes that had entered the queue, up to and including this entry.
    pub(super) cumulative_count: u64,
    pub(super) cumulative_bytes: u64,
}

impl Entry {
    /// Whether the entry is known to be in its queue, and not waiting in a delayed-message
    /// exchange.
    pub(super) fn is_enqueued(&self) -> bool {
        self.not_before.is_none() || self.was_sent_since_start
    }
}

/// The model of a queue in the fixed topology.
#[derive(Clone, Debug, Default)]
pub(super) struct QueueModel {
    pub(super) entries: BTreeMap<MessageNumber, Entry>,
    /// Messages that were permanently removed and must never reappear.
    pub(super) removed: BTreeSet<MessageNumber>,
    /// Removed messages that were never on disk.
    pub(super) lost: BTreeSet<MessageNumber>,
    /// Removed messages that may or may not have been on disk.
    pub(super) maybe_lost: BTreeSet<MessageNumber>,
    /// Whether the queue has had a consumer or a `basic.get`.
    pub(super) had_consumer: bool,
    /// The total entries and bytes that have been published to the queue.
    pub(super) count: u64,
    pub(super) bytes: u64,
}

impl QueueModel {
    pub(super) fn is_removed(&self, number: MessageNumber) -> bool {
        self.removed.contains(&number)
    }

    pub(super) fn remove(&mut self, number: MessageNumber) {
        if self.entries.remove(&number).is_some() {
            self.removed.insert(number);
        }
    }

    /// Whether the message may be in this queue as a dead letter that has not been delivered yet.
    pub(super) fn is_potential_dead_letter(&self, number: MessageNumber) -> bool {
        let entry = self.entries.get(&number);
        entry.is_some_and(|entry| entry.is_potential)
    }

    /// Whether a length limit may have dropped the entry.
    pub(super) fn may_be_dropped(&self, queue: QueueNumber, entry: &Entry) -> bool {
        let spec = QUEUES[queue];
        if spec.rejects_on_overflow {
            return false;
        }
        let later_count = self.count - entry.cumulative_count;
        let later_bytes = self.bytes - entry.cumulative_bytes;
        let length_limits = [spec.length_max, spec.policy_length_limit]
            .into_iter()
            .flatten();
        let may_exceed_length = length_limits.min().is_some_and(|max| later_count >= max);
        let may_exceed_bytes = spec
            .bytes_max
            .is_some_and(|max| later_bytes + BODY_BYTES_MAX > max);
        may_exceed_length || may_exceed_bytes
    }
}

/// An upper bound on a body's size, used in place of the entry's own size in byte totals.
const BODY_BYTES_MAX: u64 = 16 << 10;

/// The publishes and settlements of a transaction.
#[derive(Clone, Debug, Default)]
pub(super) struct Transaction {
    pub(super) publishes: Vec<MessageNumber>,
    pub(super) settles: Vec<(QueueNumber, MessageNumber)>,
    /// Entries rejected in queues with dead-lettering. Each is moved separately after the commit.
    pub(super) rejects: Vec<(QueueNumber, MessageNumber)>,
    /// The settled entries that were certainly in their queues before the commit.
    pub(super) certainly_present: Vec<(QueueNumber, MessageNumber)>,
    pub(super) command_number: u64,
}
