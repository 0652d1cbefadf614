//! Subscription options.

/// The options of a subscription as on the wire (MQTT 5.0 §3.8.3.1). In a stored subscription, the
/// two reserved bits say whether it is suspended because the client lost the permission for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options(pub u8);

impl Options {
    /// QoS 0 with Retain As Published.
    pub(crate) const RETAIN_AS_PUBLISHED: Self = Self(8);

    /// No Local and Retain As Published, the options that an MQTT bridge subscribes with.
    pub const BRIDGE: Self = Self(4 | 8);

    /// Marks a subscription that was suspended (its permission was lost) and that the client then
    /// ended. It never resumes.
    pub(crate) const WITHDRAWN: Self = Self(0xC0);

    const SUSPENDED: u8 = 0x80;

    /// The options without the reserved bits.
    pub(crate) fn without_reserved_bits(self) -> Self {
        Self(self.0 & !Self::WITHDRAWN.0)
    }

    /// Whether the client has lost the permission for this subscription.
    pub fn is_suspended(self) -> bool {
        self.0 & Self::SUSPENDED != 0
    }

    pub(crate) fn with_suspended(self, is_suspended: bool) -> Self {
        Self(self.0 & !Self::SUSPENDED | if is_suspended { Self::SUSPENDED } else { 0 })
    }

    /// The maximum QoS of the subscription.
    pub fn qos(self) -> u8 {
        (self.0 & 3).min(2)
    }

    /// No Local: the session does not receive its own publishes.
    pub fn no_local(self) -> bool {
        self.0 & 4 != 0
    }

    /// Returns these options without No Local.
    #[must_use]
    pub fn without_no_local(self) -> Self {
        Self(self.0 & !4)
    }

    /// Retain As Published: deliveries keep the publisher's retain flag.
    pub fn retain_as_published(self) -> bool {
        self.0 & 8 != 0
    }

    /// Retain Handling: whether retained messages are sent when subscribing.
    pub fn retain_handling(self) -> u8 {
        self.0 >> 4 & 3
    }

    /// Returns these options with another QoS.
    #[must_use]
    pub fn with_qos(self, qos: u8) -> Self {
        Self(self.0 & !3 | qos & 3)
    }
}
