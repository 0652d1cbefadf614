//! MQTT subscription options, and the states of a stored subscription.
//!
//! A subscription is *suspended* while its client lacks the permission for it, and then collects no
//! messages. It is *ended* when the client has unsubscribed but its filter is kept, so that the
//! messages that are still queued can be checked against the permissions.

/// The options of a subscription as on the wire (MQTT 5.0 §3.8.3.1). In a stored subscription, the
/// two reserved bits hold its state: 0x80 is set if it is suspended, and both are set if it has
/// ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options(pub u8);

const QOS_MASK: u8 = 0x03;
const NO_LOCAL_BIT: u8 = 0x04;
const RETAIN_AS_PUBLISHED_BIT: u8 = 0x08;
const RETAIN_HANDLING_MASK: u8 = 0x30;
const RESERVED_MASK: u8 = 0xC0;

impl Options {
    /// QoS 0 with Retain As Published.
    pub(crate) const RETAIN_AS_PUBLISHED: Self = Self(RETAIN_AS_PUBLISHED_BIT);

    /// No Local and Retain As Published, the options that an MQTT bridge subscribes with.
    pub const BRIDGE: Self = Self(NO_LOCAL_BIT | RETAIN_AS_PUBLISHED_BIT);

    /// An ended subscription whose queued messages the client is not permitted to read. Unlike a
    /// suspended subscription, it never resumes.
    pub(crate) const ENDED_AND_FORBIDDEN: Self = Self(0xC0);

    /// An ended subscription whose queued messages the client may still read. The suspended bit is
    /// set because it collects no new messages. A cluster stores this value only once every node
    /// understands it, which the cluster records as feature level 3.
    pub(crate) const ENDED: Self = Self(0xC1);

    const SUSPENDED: u8 = 0x80;

    /// The options without the reserved bits.
    pub(crate) fn without_reserved_bits(self) -> Self {
        Self(self.0 & !RESERVED_MASK)
    }

    /// Whether the subscription collects no messages, because the client has lost the permission
    /// for it or it has ended.
    pub fn is_suspended(self) -> bool {
        self.0 & Self::SUSPENDED != 0
    }

    /// Whether the client has unsubscribed, and the filter is kept only for permission checks.
    pub(crate) fn is_ended(self) -> bool {
        self == Self::ENDED_AND_FORBIDDEN || self == Self::ENDED
    }

    /// Whether the messages that were queued for this filter must not be delivered.
    pub(crate) fn is_forbidden(self) -> bool {
        self.is_suspended() && self != Self::ENDED
    }

    pub(crate) fn with_suspended(self, is_suspended: bool) -> Self {
        if is_suspended {
            Self(self.0 | Self::SUSPENDED)
        } else {
            Self(self.0 & !Self::SUSPENDED)
        }
    }

    /// The maximum QoS of the subscription.
    pub fn qos(self) -> u8 {
        (self.0 & QOS_MASK).min(2)
    }

    /// No Local: the session does not receive its own publishes.
    pub fn no_local(self) -> bool {
        self.0 & NO_LOCAL_BIT != 0
    }

    /// Returns these options without No Local.
    #[must_use]
    pub fn without_no_local(self) -> Self {
        Self(self.0 & !NO_LOCAL_BIT)
    }

    /// Retain As Published: deliveries keep the publisher's retain flag.
    pub fn retain_as_published(self) -> bool {
        self.0 & RETAIN_AS_PUBLISHED_BIT != 0
    }

    /// Retain Handling: retained messages are sent on every SUBSCRIBE (0), only for a new
    /// subscription (1), or never (2).
    pub fn retain_handling(self) -> u8 {
        (self.0 & RETAIN_HANDLING_MASK) >> 4
    }

    /// Returns these options with another QoS.
    #[must_use]
    pub fn with_qos(self, qos: u8) -> Self {
        Self((self.0 & !QOS_MASK) | (qos & QOS_MASK))
    }
}
