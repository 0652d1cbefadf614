//! The property table (§2.2.2.2): identifiers, types and the packets that allow each property.

/// The packet or field that contains properties. Each allows a different set of properties. The
/// values are single bits, so that the table below can combine them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u16)]
pub enum Place {
    /// In CONNECT.
    Connect = 1,
    /// Before the will's topic in CONNECT.
    Will = 2,
    /// In CONNACK.
    ConnAck = 4,
    /// In a PUBLISH to a server: one subscription identifier at most.
    PublishFromClient = 8,
    /// In a PUBLISH to a client: a subscription identifier for each subscription that matched.
    PublishFromServer = 16,
    /// In PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK and UNSUBACK.
    Ack = 32,
    /// In SUBSCRIBE.
    Subscribe = 64,
    /// In UNSUBSCRIBE.
    Unsubscribe = 128,
    /// In DISCONNECT.
    Disconnect = 256,
    /// In AUTH.
    Auth = 512,
}

const CONNECT: u16 = Place::Connect as u16;
const WILL: u16 = Place::Will as u16;
const CONNACK: u16 = Place::ConnAck as u16;
const PUBLISH: u16 = Place::PublishFromClient as u16 | Place::PublishFromServer as u16;
const ACK: u16 = Place::Ack as u16;
const SUBSCRIBE: u16 = Place::Subscribe as u16;
const DISCONNECT: u16 = Place::Disconnect as u16;
const AUTH: u16 = Place::Auth as u16;
const EVERYWHERE: u16 = u16::MAX;

/// The data type of a property value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueType {
    /// A byte that is 0 or 1; all one-byte properties are Boolean.
    Flag,
    /// A two-byte integer.
    Short,
    /// A four-byte integer.
    Long,
    /// A variable byte integer.
    Variable,
    /// A UTF-8 string.
    Text,
    /// Binary data.
    Binary,
    /// A pair of UTF-8 strings.
    Pair,
}

/// Defines `PropertyId` from a table. Each row has the variant, its identifier, its name in the
/// standard, its data type, the places that allow it, and the clause that defines its values.
macro_rules! properties {
    ($($(#[$doc:meta])* $name:ident = $id:literal, $text:literal, $kind:ident, $places:expr, $clause:literal;)*) => {
        /// Identifiers of properties.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum PropertyId {
            $($(#[$doc])* $name = $id,)*
        }

        impl PropertyId {
            /// Returns `None` for an identifier that the standard does not define.
            #[inline]
            pub fn new(id: u32) -> Option<Self> {
                match id {
                    $($id => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// All property identifiers.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the property's name in the standard.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }

            /// Returns the clause that defines the property's valid values.
            pub fn clause(self) -> &'static str {
                match self {
                    $(Self::$name => $clause,)*
                }
            }

            #[inline]
            pub(super) fn kind(self) -> ValueType {
                match self {
                    $(Self::$name => ValueType::$kind,)*
                }
            }

            #[inline]
            fn places(self) -> u16 {
                match self {
                    $(Self::$name => $places,)*
                }
            }
        }
    };
}

properties! {
    /// Whether the payload is UTF-8 text.
    PayloadFormatIndicator = 1, "Payload Format Indicator", Flag, PUBLISH | WILL, "§3.3.2.3.2";
    /// The lifetime of the message in seconds.
    MessageExpiryInterval = 2, "Message Expiry Interval", Long, PUBLISH | WILL, "§3.3.2.3.3";
    /// The content type of the payload.
    ContentType = 3, "Content Type", Text, PUBLISH | WILL, "§3.3.2.3.9";
    /// The topic for a response message.
    ResponseTopic = 8, "Response Topic", Text, PUBLISH | WILL, "MQTT-3.3.2-14";
    /// Identifies the request that a response belongs to.
    CorrelationData = 9, "Correlation Data", Binary, PUBLISH | WILL, "§3.3.2.3.6";
    /// The number that a client gave a subscription.
    SubscriptionIdentifier = 11, "Subscription Identifier", Variable, PUBLISH | SUBSCRIBE, "§3.8.2.1.2";
    /// Seconds that a session outlives its connection.
    SessionExpiryInterval = 17, "Session Expiry Interval", Long, CONNECT | CONNACK | DISCONNECT, "§3.1.2.11.2";
    /// The client identifier that the server assigned.
    AssignedClientIdentifier = 18, "Assigned Client Identifier", Text, CONNACK, "§3.2.2.3.7";
    /// The keep alive in seconds, which overrides the client's.
    ServerKeepAlive = 19, "Server Keep Alive", Short, CONNACK, "§3.2.2.3.14";
    /// The name of the authentication method.
    AuthenticationMethod = 21, "Authentication Method", Text, CONNECT | CONNACK | AUTH, "§3.1.2.11.9";
    /// Data defined by the authentication method.
    AuthenticationData = 22, "Authentication Data", Binary, CONNECT | CONNACK | AUTH, "§3.1.2.11.10";
    /// Whether the client accepts reason strings and user properties in packets other than PUBLISH,
    /// CONNACK and DISCONNECT.
    RequestProblemInformation = 23, "Request Problem Information", Flag, CONNECT, "§3.1.2.11.7";
    /// The delay in seconds between the end of a connection and the publication of its will.
    WillDelayInterval = 24, "Will Delay Interval", Long, WILL, "§3.1.3.2.2";
    /// Whether the client asks for Response Information in CONNACK.
    RequestResponseInformation = 25, "Request Response Information", Flag, CONNECT, "§3.1.2.11.6";
    /// The basis from which the client builds response topics.
    ResponseInformation = 26, "Response Information", Text, CONNACK, "§3.2.2.3.15";
    /// Another server that the client can use.
    ServerReference = 28, "Server Reference", Text, CONNACK | DISCONNECT, "§3.2.2.3.16";
    /// A human-readable diagnostic message.
    ReasonString = 31, "Reason String", Text, CONNACK | ACK | DISCONNECT | AUTH, "§3.2.2.3.9";
    /// The maximum number of QoS 1 and 2 messages in flight.
    ReceiveMaximum = 33, "Receive Maximum", Short, CONNECT | CONNACK, "§3.1.2.11.3";
    /// The highest topic alias accepted.
    TopicAliasMaximum = 34, "Topic Alias Maximum", Short, CONNECT | CONNACK, "§3.1.2.11.5";
    /// A number in place of a topic name.
    TopicAlias = 35, "Topic Alias", Short, PUBLISH, "MQTT-3.3.2-8";
    /// The highest QoS that the server supports, 0 or 1. If the property is absent, the maximum is
    /// 2.
    MaximumQos = 36, "Maximum QoS", Flag, CONNACK, "§3.2.2.3.4";
    /// Whether the server supports retained messages.
    RetainAvailable = 37, "Retain Available", Flag, CONNACK, "§3.2.2.3.5";
    /// A name and a value; may be repeated.
    UserProperty = 38, "User Property", Pair, EVERYWHERE, "§3.1.2.11.8";
    /// The maximum packet size in bytes.
    MaximumPacketSize = 39, "Maximum Packet Size", Long, CONNECT | CONNACK, "§3.1.2.11.4";
    /// Whether the server supports wildcard subscriptions.
    WildcardSubscriptionAvailable = 40, "Wildcard Subscription Available", Flag, CONNACK, "§3.2.2.3.11";
    /// Whether the server supports subscription identifiers.
    SubscriptionIdentifierAvailable = 41, "Subscription Identifier Available", Flag, CONNACK, "§3.2.2.3.12";
    /// Whether the server supports shared subscriptions.
    SharedSubscriptionAvailable = 42, "Shared Subscription Available", Flag, CONNACK, "§3.2.2.3.13";
}

impl PropertyId {
    /// Returns this identifier's bit in a bit set of identifiers.
    #[inline]
    pub(super) const fn bit(self) -> u64 {
        1 << self as u8
    }

    /// Whether the property is allowed in `place`.
    #[inline]
    pub fn is_allowed(self, place: Place) -> bool {
        self.places() & place as u16 != 0
    }

    /// Whether the property may occur more than once in `place`.
    #[inline]
    pub fn may_repeat(self, place: Place) -> bool {
        self == Self::UserProperty
            || (self == Self::SubscriptionIdentifier && place == Place::PublishFromServer)
    }

    /// Whether 0 is an invalid value for the property.
    #[inline]
    pub(super) fn must_be_nonzero(self) -> bool {
        matches!(
            self,
            Self::ReceiveMaximum
                | Self::TopicAlias
                | Self::MaximumPacketSize
                | Self::SubscriptionIdentifier
        )
    }
}
