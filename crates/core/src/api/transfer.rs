//! The reasons why a message is not moved, copied or imported.
//!
//! An *action* is one such operation by an operator, and its *target* is the queue that gets the
//! messages. A *replay* sends dead letters or unroutable messages back to where they came from.

use bytes::Bytes;
use menzil_model::{Escaped, Name, QueueId};

/// Why a message was not moved, copied or imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferError {
    /// The message was delivered, has expired or was removed meanwhile.
    NotReady,
    /// The target queue no longer exists.
    TargetDeleted,
    /// The target queue is at its length limit, whatever its overflow behaviour.
    TargetFull,
    /// The target is full until its messages that wait for a retry or for dead-lettering have been
    /// consumed.
    TargetBusy,
    /// A TTL or length limit of 0 means that the message must be delivered at once, but the
    /// target's consumers cannot take it now.
    ConsumersBusy,
    /// The message would expire in the target at once, and the dead-letter queue is full.
    DeadLetterQueueFull,
    /// The broker cannot determine that the message would be kept and that no other message would
    /// be discarded.
    Unpredictable,
    /// The target stream would exceed its size limit and discard messages that the same action has
    /// stored.
    StreamFull,
    /// The message alone exceeds the target's limit in bytes.
    TooLarge,
    /// The disk has no room for the message.
    DiskFull,
    /// The message is on disk, and the target queue is not durable.
    WouldBeTransient,
    /// The message would have a TTL of 0, and no consumer or dead-letter queue would take it.
    WouldExpire,
    /// The message exceeds an MQTT client's Maximum Packet Size, or the client may not read its
    /// topic.
    Undeliverable,
    /// An MQTT client has not connected since a restart or a change of leader, so its limits are
    /// unknown.
    UnknownLimits,
}

/// Why a shovel's delivery was not dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadLetterError {
    /// The channel no longer holds the message.
    NotHeld,
    /// The message is in a stream.
    Stream,
    /// The queue has no dead-letter exchange.
    NoExchange,
    /// The dead-letter exchange does not exist, or no binding matches.
    Unroutable,
    /// The dead letter would return to its own queue at once.
    Cycle,
    /// A target is a blocked backlog that takes no further dead letters.
    Blocked,
    /// A target refuses the dead letter, or none is certain to keep it.
    Target(TransferError),
}

/// Why a replay left a message in its queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayRefusal {
    /// The reason.
    pub error: TransferError,
    /// The target that the reason applies to; `None` for a full disk.
    pub target: Option<TargetName>,
    /// The ID of that target.
    pub queue: Option<QueueId>,
}

/// A target of a replay, as an operator knows it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetName {
    /// A classic or quorum queue.
    Queue(Name),
    /// A stream.
    Stream(Name),
    /// An MQTT session, by its client identifier.
    Session(Bytes),
    /// An MQTT shared subscription, by the name of its queue.
    SharedSubscription(Name),
    /// The queue of messages that wait to be written to a collection, which is a database table.
    Collection(Name),
    /// An exchange that would delay the message.
    DelayedExchange(Name),
}

impl TransferError {
    /// Whether the error can go away by itself as messages are consumed.
    pub fn is_temporary(self) -> bool {
        self.is_busy()
            || matches!(
                self,
                Self::TargetFull | Self::DeadLetterQueueFull | Self::DiskFull
            )
    }

    /// Whether an action waits for the target's consumers before it gives up.
    pub fn is_busy(self) -> bool {
        matches!(self, Self::TargetBusy | Self::ConsumersBusy)
    }

    /// Whether the error is caused by a length limit. A replay that is told to skip full targets
    /// skips a target that has such an error.
    pub fn is_full(self) -> bool {
        matches!(
            self,
            Self::TargetFull | Self::DeadLetterQueueFull | Self::TooLarge
        )
    }

    /// The error as a sentence about the target queue, with what to do about it.
    pub fn describe(self, target: &[u8]) -> String {
        let target = Escaped(target);
        match self {
            Self::NotReady => "the message is no longer ready".to_owned(),
            Self::TargetDeleted => format!("queue '{target}' was deleted"),
            Self::TargetFull => {
                format!("queue '{target}' is full; make room in it or raise its length limit")
            }
            Self::TargetBusy => format!(
                "queue '{target}' is full, counting the messages that wait \
                 for a retry; let its consumers finish them, or raise its length limit (with a \
                 TTL of 0, that of its dead-letter queue)"
            ),
            Self::ConsumersBusy => format!(
                "queue '{target}' cannot keep the message, because a TTL or length limit is 0 and the \
                 consumers are busy; let them finish, or raise their prefetch"
            ),
            Self::DeadLetterQueueFull => format!(
                "queue '{target}' would expire the message at once, and a dead-letter queue is \
                 full; make room there or raise its limit"
            ),
            Self::Unpredictable => format!(
                "queue '{target}' would expire the message at once, and its dead-letter route may \
                 discard messages (random or delayed exchange, TTL of 0, a size limit, or only \
                 a collection); choose another queue"
            ),
            // Released versions of `menzil-client` depend on the wording: they stop retrying if the
            // text starts with "stream ".
            Self::StreamFull => format!(
                "stream '{target}' is full of this run's messages, and another run would discard \
                 them; read them first, or raise its x-max-length-bytes"
            ),
            Self::TooLarge => format!(
                "a message is larger than the max-length-bytes of queue '{target}'; raise that \
                 limit, or choose another queue"
            ),
            Self::Undeliverable => {
                format!("an MQTT subscriber of queue '{target}' cannot receive the message")
            }
            Self::UnknownLimits => format!(
                "queue '{target}' would pass the message on to an MQTT client whose limits are \
                 unknown; let it connect, or allow transient messages"
            ),
            Self::DiskFull => {
                "the disk is full; free space, or consume or delete messages".to_owned()
            }
            Self::WouldBeTransient => format!(
                "queue '{target}' is not durable, or passes the messages on to a transient target, \
                 so a restart would lose them; choose a durable queue, or allow transient messages"
            ),
            Self::WouldExpire => format!(
                "queue '{target}' may discard the message at once: x-message-ttl, expiration or a \
                 length limit is 0, and no consumer or dead-letter queue is certain to take it; \
                 start a consumer that the destination check counts, or choose another queue"
            ),
        }
    }
}
