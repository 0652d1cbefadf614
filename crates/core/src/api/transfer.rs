//! The reasons why a message is not moved, copied or imported.

use menzil_model::Escaped;

/// Why a message was not moved, copied or imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferError {
    /// The message was delivered, has expired or was removed meanwhile.
    NotReady,
    /// The target queue no longer exists.
    TargetDeleted,
    /// The target queue or stream is at its length limit, whatever its overflow behaviour.
    TargetFull,
    /// The disk has no room for the message.
    DiskFull,
    /// The message is on disk, and the target queue is not durable.
    WouldBeTransient,
    /// The message would have a TTL of 0, and no consumer or dead-letter queue would take it.
    WouldExpire,
}

impl TransferError {
    /// The error as a sentence about the target queue, with what to do about it.
    pub fn describe(self, target: &[u8]) -> String {
        let target = Escaped(target);
        match self {
            Self::NotReady => "the message is no longer ready".to_owned(),
            Self::TargetDeleted => format!("queue '{target}' was deleted"),
            Self::TargetFull => {
                format!("queue '{target}' is full; make room in it or raise its length limit")
            }
            Self::DiskFull => {
                "the disk is full; free space, or consume or delete messages".to_owned()
            }
            Self::WouldBeTransient => format!(
                "queue '{target}' is not durable, so a restart would lose messages that are now on \
                 disk; choose a durable queue, or allow transient messages"
            ),
            Self::WouldExpire => format!(
                "queue '{target}' would discard the message at once, because its x-message-ttl or \
                 the message's expiration is 0; start a consumer if the queue has no message \
                 groups, or choose another queue"
            ),
        }
    }
}
