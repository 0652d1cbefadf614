//! Protocol violations detectable in a single packet, with their reason codes and clauses.

use std::fmt;

use super::header::PacketType;
use super::packet::Version;
use super::property::PropertyId;
use super::reason::ReasonCode;

/// A rule of the standard that a packet broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The first packet is not CONNECT.
    NotConnect,
    /// A CONNECT that is not the first packet.
    SecondConnect,
    /// A reserved packet type: 0, or 15 before 5.0.
    ReservedType,
    /// The packet has a type that only the other side of the connection may send.
    WrongDirection,
    /// An AUTH packet, although CONNECT named no authentication method.
    AuthUnexpected,
    /// The fixed header has invalid flags.
    ReservedFlags,
    /// A PUBLISH with both QoS bits set.
    PublishQos,
    /// A PUBLISH of QoS 0 with DUP.
    DupOfQos0,
    /// The remaining length has more than four bytes.
    LengthTooLong,
    /// The remaining length is not minimally encoded.
    LengthNotMinimal,
    /// A variable byte integer inside the packet has more than four bytes.
    IntegerTooLong,
    /// An integer inside the packet is not minimally encoded.
    IntegerNotMinimal,
    /// A PINGREQ or PINGRESP that has more than its fixed header.
    PingLength,
    /// The packet exceeds the size limit.
    PacketTooLarge,
    /// A field goes past the end of the packet.
    Truncated,
    /// There are extra bytes after the last field.
    TrailingBytes,
    /// Packet identifier 0.
    PacketIdZero,
    /// A string is not valid UTF-8.
    TextIllFormed,
    /// A string contains U+0000.
    TextWithNul,
    /// A string contains a control character or a non-character.
    TextNotPlain,
    /// A string exceeds 65,535 bytes. This cannot occur in a decoded packet.
    TextTooLong,
    /// A topic name or filter without characters.
    TopicEmpty,
    /// A wildcard in a topic name.
    TopicWildcard,
    /// A topic name of too many levels.
    TopicLevels,
    /// A topic filter of too many levels.
    FilterLevels,
    /// A wildcard does not fill its topic level, or `#` is not the last level.
    FilterWildcard,
    /// A shared subscription whose group is empty or has a wildcard.
    SharedGroup,
    /// A shared subscription without a filter.
    SharedWithoutFilter,
    /// No Local on a shared subscription.
    SharedNoLocal,
    /// A SUBSCRIBE or UNSUBSCRIBE that names no filter.
    NoFilters,
    /// Subscription options with a reserved bit set, QoS 3 or retain handling 3.
    SubscriptionOptions,
    /// A reason code that is not allowed in this packet type.
    ReasonUnknown(u8),
    /// An unknown property identifier.
    PropertyUnknown(u32),
    /// A property that is not allowed in this packet type.
    PropertyMisplaced(PropertyId),
    /// A duplicate property.
    PropertyTwice(PropertyId),
    /// The value of a property is outside its valid range.
    PropertyValue(PropertyId),
    /// Authentication data or an AUTH packet was sent without an authentication method.
    AuthWithoutMethod,
    /// A protocol that is not MQTT.
    ProtocolName,
    /// An unsupported protocol level.
    ProtocolLevel(u8),
    /// The reserved connect flag is set.
    ConnectFlag,
    /// Will QoS or Will Retain is set without a will.
    WillFlags,
    /// A will of QoS 3.
    WillQos,
    /// A password without a user name, before 5.0.
    PasswordAlone,
    /// Reserved CONNACK flags are set.
    ConnAckFlags,
    /// An invalid return code, before 5.0.
    ReturnCode(u8),
}

/// How the violation of a rule is reported. A clause is empty if that version has none.
struct Details {
    text: &'static str,
    reason: ReasonCode,
    clause_5: &'static str,
    clause_3_1_1: &'static str,
}

impl Rule {
    /// Returns how the rule is reported. Where 5.0 allows several reason codes, the choice follows
    /// mosquitto.
    #[rustfmt::skip]
    fn details(self) -> Details {
        use ReasonCode::{MalformedPacket as MALFORMED, ProtocolError as PROTOCOL};
        let (text, reason, clause_5, clause_3_1_1) = match self {
            Self::NotConnect =>
                ("the first packet must be CONNECT", PROTOCOL, "MQTT-3.1.0-1", "MQTT-3.1.0-1"),
            Self::SecondConnect =>
                ("CONNECT may be sent only once", PROTOCOL, "MQTT-3.1.0-2", "MQTT-3.1.0-2"),
            Self::ReservedType =>
                ("the packet type is reserved", PROTOCOL, "§2.1.2", "§2.2.1"),
            Self::WrongDirection =>
                ("this packet type is not allowed in this direction", PROTOCOL, "§2.1.2", "§2.2.1"),
            Self::AuthUnexpected =>
                ("CONNECT had no authentication method", PROTOCOL, "MQTT-4.12.0-6", ""),
            Self::ReservedFlags =>
                ("invalid flags in the fixed header", MALFORMED, "MQTT-2.1.3-1", "MQTT-2.2.2-2"),
            Self::PublishQos =>
                ("QoS must be 0, 1 or 2", MALFORMED, "MQTT-3.3.1-4", "MQTT-3.3.1-4"),
            Self::DupOfQos0 =>
                ("DUP must be 0 for QoS 0", MALFORMED, "MQTT-3.3.1-2", "MQTT-3.3.1-2"),
            Self::LengthTooLong =>
                ("the remaining length exceeds four bytes", MALFORMED, "§1.5.5", "§2.2.3"),
            Self::LengthNotMinimal =>
                ("the remaining length is not minimally encoded", MALFORMED, "MQTT-1.5.5-1", "§2.2.3"),
            Self::IntegerTooLong =>
                ("a variable byte integer exceeds four bytes", MALFORMED, "§1.5.5", ""),
            Self::IntegerNotMinimal =>
                ("a variable byte integer is not minimally encoded", MALFORMED, "MQTT-1.5.5-1", ""),
            Self::PingLength =>
                ("the remaining length must be 0", MALFORMED, "§3.12.1", "§3.12.1"),
            Self::PacketTooLarge =>
                ("the packet is larger than allowed", ReasonCode::PacketTooLarge, "MQTT-3.1.2-24", ""),
            Self::Truncated =>
                ("a field goes past the end of the packet", MALFORMED, "§2.1.4", "§2.2.3"),
            Self::TrailingBytes =>
                ("unexpected bytes after the last field", MALFORMED, "§2.1.4", "§2.2.3"),
            Self::PacketIdZero =>
                ("the packet identifier must not be 0", PROTOCOL, "MQTT-2.2.1-3", "MQTT-2.3.1-1"),
            Self::TextIllFormed =>
                ("a string is not valid UTF-8", MALFORMED, "MQTT-1.5.4-1", "MQTT-1.5.3-1"),
            Self::TextWithNul =>
                ("a string contains U+0000", MALFORMED, "MQTT-1.5.4-2", "MQTT-1.5.3-2"),
            Self::TextNotPlain =>
                ("a string contains a control or non-character", MALFORMED, "§1.5.4", "§1.5.3"),
            Self::TextTooLong =>
                ("a string exceeds 65535 bytes", MALFORMED, "§1.5.4", "§1.5.3"),
            Self::TopicEmpty =>
                ("a topic must not be empty", MALFORMED, "MQTT-4.7.3-1", "MQTT-4.7.3-1"),
            Self::TopicWildcard =>
                ("a topic name must not contain wildcards", MALFORMED, "MQTT-3.3.2-2", "MQTT-3.3.2-2"),
            Self::TopicLevels =>
                ("the topic name has too many levels", ReasonCode::TopicNameInvalid, "§4.7.3", "§4.7.3"),
            Self::FilterLevels =>
                ("the topic filter has too many levels", ReasonCode::TopicFilterInvalid, "§4.7.3", "§4.7.3"),
            Self::FilterWildcard =>
                ("a wildcard must fill its level, and # must be last", MALFORMED, "MQTT-4.7.1-1", "MQTT-4.7.1-2"),
            Self::SharedGroup =>
                ("a share name must be non-empty, without wildcards", PROTOCOL, "MQTT-4.8.2-1", ""),
            Self::SharedWithoutFilter =>
                ("a topic filter must follow the share name", PROTOCOL, "MQTT-4.8.2-2", ""),
            Self::SharedNoLocal =>
                ("No Local is not allowed on a shared subscription", PROTOCOL, "MQTT-3.8.3-4", ""),
            Self::NoFilters =>
                ("at least one topic filter is needed", MALFORMED, "MQTT-3.8.3-2", "MQTT-3.8.3-3"),
            Self::SubscriptionOptions =>
                ("invalid subscription options", MALFORMED, "MQTT-3.8.3-5", "MQTT-3.8.3-4"),
            Self::ReasonUnknown(_) =>
                ("invalid reason code for this packet", PROTOCOL, "§2.4", ""),
            Self::PropertyUnknown(_) =>
                ("unknown property", MALFORMED, "§2.2.2.2", ""),
            Self::PropertyMisplaced(_) =>
                ("property not allowed in this packet", PROTOCOL, "§2.2.2.2", ""),
            Self::PropertyTwice(_) =>
                ("duplicate property", PROTOCOL, "§2.2.2.2", ""),
            Self::PropertyValue(property) =>
                ("property value out of range", PROTOCOL, property.clause(), ""),
            Self::AuthWithoutMethod =>
                ("the authentication method is missing", PROTOCOL, "§3.1.2.11.10", ""),
            Self::ProtocolName =>
                ("the protocol is not MQTT", ReasonCode::UnsupportedVersion, "MQTT-3.1.2-1", "MQTT-3.1.2-1"),
            Self::ProtocolLevel(_) =>
                ("unsupported MQTT version", ReasonCode::UnsupportedVersion, "MQTT-3.1.2-2", "MQTT-3.1.2-2"),
            Self::ConnectFlag =>
                ("the reserved connect flag must be 0", MALFORMED, "MQTT-3.1.2-3", "MQTT-3.1.2-3"),
            Self::WillFlags =>
                ("Will QoS and Will Retain must be 0 without a will", MALFORMED, "MQTT-3.1.2-11", "MQTT-3.1.2-13"),
            Self::WillQos =>
                ("QoS must be 0, 1 or 2", MALFORMED, "MQTT-3.1.2-12", "MQTT-3.1.2-14"),
            Self::PasswordAlone =>
                ("a password needs a user name", MALFORMED, "", "MQTT-3.1.2-22"),
            Self::ConnAckFlags =>
                ("the reserved CONNACK flags must be 0", MALFORMED, "§3.2.2.1", "§3.2.2.1"),
            Self::ReturnCode(_) =>
                ("unknown return code", MALFORMED, "", "§3.2.2.3"),
        };
        Details { text, reason, clause_5, clause_3_1_1 }
    }
}

/// A protocol violation, which closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule that was violated.
    pub rule: Rule,
    /// The packet type, if it is valid.
    pub packet: Option<PacketType>,
    /// The protocol version; `None` before CONNECT is decoded.
    pub version: Option<Version>,
}

impl Violation {
    /// Returns the reason code for DISCONNECT, or for CONNACK if the packet was a CONNECT. For some
    /// property errors, the code also depends on the property or the packet type.
    pub fn reason(&self) -> ReasonCode {
        match (self.rule, self.packet) {
            (Rule::PropertyValue(PropertyId::TopicAlias), _) => ReasonCode::TopicAliasInvalid,
            (Rule::PropertyValue(PropertyId::SubscriptionIdentifier), _)
            | (Rule::PropertyMisplaced(_), Some(PacketType::Subscribe | PacketType::Unsubscribe)) => {
                ReasonCode::MalformedPacket
            }
            (rule, _) => rule.details().reason,
        }
    }

    /// Returns the violated clause in the connection's protocol version.
    pub fn clause(&self) -> &'static str {
        let details = self.rule.details();
        let is_before_5 = matches!(self.version, Some(Version::V3_1 | Version::V3_1_1));
        let (preferred, fallback) = if is_before_5 {
            (details.clause_3_1_1, details.clause_5)
        } else {
            (details.clause_5, details.clause_3_1_1)
        };
        if preferred.is_empty() {
            fallback
        } else {
            preferred
        }
    }

    /// Whether to send DISCONNECT or CONNACK with the reason before closing, which §4.13 leaves
    /// optional. False if the violation suggests that the peer is not using MQTT, or is an invalid
    /// reason code in the peer's own DISCONNECT. Before 5.0, a server cannot send DISCONNECT at
    /// all.
    pub fn wants_answer(&self) -> bool {
        let is_not_mqtt = matches!(
            self.rule,
            Rule::NotConnect | Rule::ProtocolName | Rule::PingLength
        );
        let is_disconnect = matches!(self.rule, Rule::ReasonUnknown(_))
            && self.packet == Some(PacketType::Disconnect);
        !is_not_mqtt && !is_disconnect
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(packet) = self.packet {
            write!(out, "{}: ", packet.name())?;
        }
        out.write_str(self.rule.details().text)?;
        if let Rule::PropertyMisplaced(id) | Rule::PropertyTwice(id) | Rule::PropertyValue(id) =
            self.rule
        {
            write!(out, " ({})", id.name())?;
        } else if let Rule::ReasonUnknown(code) | Rule::ReturnCode(code) = self.rule {
            write!(out, " (0x{code:02X})")?;
        } else if let Rule::PropertyUnknown(id) = self.rule {
            write!(out, " (0x{id:02X})")?;
        } else if let Rule::ProtocolLevel(level) = self.rule {
            write!(out, " (level {level})")?;
        }
        write!(out, " [{}]", self.clause())
    }
}

impl std::error::Error for Violation {}
