//! MQTT 5.0 reason codes (§2.4).

use super::header::PacketType;

/// Defines `ReasonCode` from a table of each variant, its number and its name in the standard.
macro_rules! reason_codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $text:literal;)*) => {
        /// The result of an operation in MQTT 5.0. If the standard has several names for one code
        /// (§2.4), the variant uses the shortest.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum ReasonCode {
            $($(#[$doc])* $name = $code,)*
        }

        impl ReasonCode {
            /// Returns `None` for a code that the standard does not define.
            #[inline]
            pub fn new(code: u8) -> Option<Self> {
                match code {
                    $($code => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// Returns the code's name in the standard.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }

        #[cfg(test)]
        const ALL: &[ReasonCode] = &[$(ReasonCode::$name,)*];
    };
}

reason_codes! {
    /// Success; also means normal disconnection and granted QoS 0.
    Success = 0x00, "Success";
    /// In SUBACK: subscribed with QoS 1.
    GrantedQos1 = 0x01, "Granted QoS 1";
    /// In SUBACK: subscribed with QoS 2.
    GrantedQos2 = 0x02, "Granted QoS 2";
    /// In a client's DISCONNECT: the server should publish the will.
    DisconnectWithWill = 0x04, "Disconnect with Will Message";
    /// In PUBACK and PUBREC: the message was accepted, but has no subscribers.
    NoMatchingSubscribers = 0x10, "No matching subscribers";
    /// In UNSUBACK: the client had no such subscription.
    NoSubscriptionExisted = 0x11, "No subscription existed";
    /// In AUTH: the exchange needs another step.
    ContinueAuthentication = 0x18, "Continue authentication";
    /// In a client's AUTH: starts a re-authentication.
    Reauthenticate = 0x19, "Re-authenticate";
    /// No other code applies, or the sender does not reveal the reason.
    Unspecified = 0x80, "Unspecified error";
    /// The packet cannot be parsed.
    MalformedPacket = 0x81, "Malformed Packet";
    /// The packet can be parsed but violates the protocol.
    ProtocolError = 0x82, "Protocol Error";
    /// The packet is valid, but this receiver does not accept it.
    ImplementationSpecific = 0x83, "Implementation specific error";
    /// In CONNACK: the server does not support the protocol version.
    UnsupportedVersion = 0x84, "Unsupported Protocol Version";
    /// In CONNACK: the server does not allow the client identifier.
    ClientIdNotValid = 0x85, "Client Identifier not valid";
    /// In CONNACK: the user name or password is wrong.
    BadCredentials = 0x86, "Bad User Name or Password";
    /// Forbidden by permissions.
    NotAuthorized = 0x87, "Not authorized";
    /// In CONNACK: the server is not available.
    ServerUnavailable = 0x88, "Server unavailable";
    /// The server is busy; try again later.
    ServerBusy = 0x89, "Server busy";
    /// In CONNACK: this client is locked out.
    Banned = 0x8A, "Banned";
    /// In DISCONNECT: the server is shutting down.
    ShuttingDown = 0x8B, "Server shutting down";
    /// The authentication method is unsupported, or differs from the one in CONNECT.
    BadAuthenticationMethod = 0x8C, "Bad authentication method";
    /// Nothing was received for 1.5 times the keep alive.
    KeepAliveTimeout = 0x8D, "Keep Alive timeout";
    /// Another connection has the client identifier now.
    SessionTakenOver = 0x8E, "Session taken over";
    /// The topic filter is well-formed but not allowed.
    TopicFilterInvalid = 0x8F, "Topic Filter invalid";
    /// The topic name is well-formed but not allowed.
    TopicNameInvalid = 0x90, "Topic Name invalid";
    /// The packet identifier is already in use.
    PacketIdInUse = 0x91, "Packet Identifier in use";
    /// In PUBREL and PUBCOMP: the packet identifier is unknown.
    PacketIdNotFound = 0x92, "Packet Identifier not found";
    /// More messages are in flight than the Receive Maximum allows.
    ReceiveMaximumExceeded = 0x93, "Receive Maximum exceeded";
    /// The topic alias is 0, above the maximum or undefined.
    TopicAliasInvalid = 0x94, "Topic Alias invalid";
    /// The packet exceeds the Maximum Packet Size.
    PacketTooLarge = 0x95, "Packet too large";
    /// The data rate is too high.
    MessageRateTooHigh = 0x96, "Message rate too high";
    /// A limit of this server was reached.
    QuotaExceeded = 0x97, "Quota exceeded";
    /// An operator closed the connection.
    AdministrativeAction = 0x98, "Administrative action";
    /// The payload is marked as UTF-8 but is not.
    PayloadFormatInvalid = 0x99, "Payload format invalid";
    /// The server does not support retained messages.
    RetainNotSupported = 0x9A, "Retain not supported";
    /// The QoS exceeds the server's maximum.
    QosNotSupported = 0x9B, "QoS not supported";
    /// The client should temporarily use another server.
    UseAnotherServer = 0x9C, "Use another server";
    /// The client should permanently use another server.
    ServerMoved = 0x9D, "Server moved";
    /// The server does not support shared subscriptions.
    SharedNotSupported = 0x9E, "Shared Subscriptions not supported";
    /// The connection rate limit was exceeded.
    ConnectionRateExceeded = 0x9F, "Connection rate exceeded";
    /// The maximum connection time was exceeded.
    MaximumConnectTime = 0xA0, "Maximum connect time";
    /// The server does not support subscription identifiers.
    SubscriptionIdsNotSupported = 0xA1, "Subscription Identifiers not supported";
    /// The server does not support wildcard subscriptions.
    WildcardsNotSupported = 0xA2, "Wildcard Subscriptions not supported";
}

impl ReasonCode {
    /// The number on the wire.
    #[inline]
    pub fn number(self) -> u8 {
        self as u8
    }

    /// Whether the code indicates a failure (§2.4: 0x80 and above).
    #[inline]
    pub fn is_error(self) -> bool {
        self.number() >= 0x80
    }

    /// Whether the code is allowed in this packet type. The numbers are those in the table of
    /// reason codes that §3 of the standard gives for each packet.
    pub fn is_for(self, packet: PacketType, is_from_client: bool) -> bool {
        let code = self.number();
        match packet {
            PacketType::ConnAck => matches!(code,
                0 | 0x80..=0x8A | 0x8C | 0x90 | 0x95 | 0x97 | 0x99..=0x9D | 0x9F),
            PacketType::PubAck | PacketType::PubRec => matches!(
                code,
                0 | 0x10 | 0x80 | 0x83 | 0x87 | 0x90 | 0x91 | 0x97 | 0x99
            ),
            PacketType::PubRel | PacketType::PubComp => matches!(code, 0 | 0x92),
            PacketType::SubAck => matches!(
                code,
                0..=2 | 0x80 | 0x83 | 0x87 | 0x8F | 0x91 | 0x97 | 0x9E | 0xA1 | 0xA2
            ),
            PacketType::UnsubAck => {
                matches!(code, 0 | 0x11 | 0x80 | 0x83 | 0x87 | 0x8F | 0x91)
            }
            PacketType::Disconnect if is_from_client => matches!(code,
                0 | 4 | 0x80..=0x83 | 0x90 | 0x93..=0x99),
            PacketType::Disconnect => matches!(code,
                0 | 0x80..=0x83 | 0x87 | 0x89 | 0x8B | 0x8D..=0x90 | 0x93..=0xA2),
            PacketType::Auth => matches!(code, 0 | 0x18) || (is_from_client && code == 0x19),
            PacketType::Connect
            | PacketType::Publish
            | PacketType::Subscribe
            | PacketType::Unsubscribe
            | PacketType::PingReq
            | PacketType::PingResp => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_standard_reason_codes_round_trip() {
        assert_eq!(ALL.len(), 43);
        for code in 0..=u8::MAX {
            let reason = ReasonCode::new(code);
            assert_eq!(
                reason.map(ReasonCode::number),
                ALL.iter()
                    .copied()
                    .find(|known| known.number() == code)
                    .map(ReasonCode::number)
            );
        }
    }

    #[test]
    fn only_a_client_may_request_its_will_or_reauthentication() {
        let will = ReasonCode::DisconnectWithWill;
        assert!(will.is_for(PacketType::Disconnect, true));
        assert!(!will.is_for(PacketType::Disconnect, false));
        assert!(ReasonCode::Reauthenticate.is_for(PacketType::Auth, true));
        assert!(!ReasonCode::Reauthenticate.is_for(PacketType::Auth, false));
        assert!(!ReasonCode::ShuttingDown.is_for(PacketType::Disconnect, true));
    }
}
