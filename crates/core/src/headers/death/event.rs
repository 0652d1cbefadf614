//! The reason and destination of one dead-lettering.

use menzil_model::{Name, fact::RemovalReason};

pub(in crate::headers) const REJECTED: &[u8] = b"rejected";

/// Why a message is dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DeadLetterReason {
    /// The message's TTL expired.
    Expired,
    /// A consumer rejected the message.
    Rejected,
    /// The queue exceeded its length limit.
    MaxLength,
    /// The message exceeded the delivery limit.
    DeliveryLimit,
}

impl DeadLetterReason {
    pub(super) fn header_value(self) -> &'static [u8] {
        match self {
            Self::Expired => b"expired",
            Self::Rejected => REJECTED,
            Self::MaxLength => b"maxlen",
            Self::DeliveryLimit => b"delivery_limit",
        }
    }

    /// Converts the removal reason stored in a journal fact. Returns `None` if it does not cause
    /// dead-lettering.
    pub(crate) fn from_removal_reason(reason: RemovalReason) -> Option<Self> {
        Some(match reason {
            RemovalReason::Expired => Self::Expired,
            RemovalReason::Rejected => Self::Rejected,
            RemovalReason::Overflow => Self::MaxLength,
            RemovalReason::DeliveryLimit => Self::DeliveryLimit,
            RemovalReason::Acknowledged | RemovalReason::Purged | RemovalReason::Damaged => {
                return None;
            }
        })
    }

    /// Returns the reason as it is stored in a journal fact.
    pub(crate) fn to_removal_reason(self) -> RemovalReason {
        match self {
            Self::Expired => RemovalReason::Expired,
            Self::Rejected => RemovalReason::Rejected,
            Self::MaxLength => RemovalReason::Overflow,
            Self::DeliveryLimit => RemovalReason::DeliveryLimit,
        }
    }
}

/// One dead-lettering event, and where the message is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterEvent<'a> {
    /// The queue that dead-letters the message.
    pub(crate) queue: &'a Name,
    pub(crate) reason: DeadLetterReason,
    /// The time of dead-lettering, in milliseconds since 1970.
    pub(crate) now: u64,
    /// The dead-letter exchange.
    pub(crate) exchange: &'a Name,
    /// The dead-letter routing key. If `None`, the message keeps its routing keys.
    pub(crate) routing_key: Option<&'a Name>,
    /// Whether to trust an `x-death` header that a client published, as RabbitMQ did before 4.0.
    pub(crate) trusts_client_headers: bool,
}
