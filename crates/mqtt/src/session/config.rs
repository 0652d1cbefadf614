//! Settings of the protocol session.
//!
//! The *core* holds the sessions, subscriptions and messages of a virtual host.

use bytes::Bytes;
use menzil_model::Name;

use crate::codec::{Qos, TextPolicy, Version};

pub use menzil_model::mqtt::Denied;

/// Settings shared by all connections of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttConfig {
    /// The accepted protocol versions.
    pub versions: Vec<Version>,
    /// The exchange that the listener's sessions use instead of the default MQTT exchange, if any.
    pub exchange: Option<Name>,
    /// The time allowed from accepting the socket to completing authentication.
    pub connect_ms: u64,
    /// The maximum size of CONNECT.
    pub connect_bytes_max: u32,
    /// The maximum size of later packets (§3.2.2.3.6).
    pub packet_bytes_max: u32,
    /// The maximum payload size.
    pub message_bytes_max: u64,
    /// Larger payloads are passed to the core in chunks of this size.
    pub chunk_bytes: usize,
    /// The maximum incoming QoS 1 and 2 messages in flight (§3.2.2.3.3); must not be 0. Only 5.0
    /// clients are told this limit. The core also limits QoS 2 messages.
    pub receive_max: u16,
    /// The maximum outgoing QoS 1 and 2 messages in flight, even if the client allows more; must
    /// not be 0.
    pub in_flight_max: u16,
    /// The maximum PUBLISH packets per second per connection; 0 is unlimited.
    pub publishes_per_second: u32,
    /// The maximum incoming bytes per second per connection; 0 is unlimited.
    pub bytes_per_second: u32,
    /// The maximum number of topic aliases that a client may set (§3.2.2.3.8).
    pub topic_alias_max: u16,
    /// The maximum number of topic aliases that the server sets, if the client allows that many.
    pub topic_alias_out_max: u16,
    /// The maximum keep alive in seconds; 0 is unlimited. A longer or disabled keep alive is
    /// overridden in 5.0 (§3.2.2.3.14), and accepted in earlier versions.
    pub keep_alive_max_s: u16,
    /// The maximum session expiry interval in seconds (§3.2.2.3.2).
    pub session_expiry_max_s: u32,
    /// The maximum QoS (§3.2.2.3.4).
    pub qos_max: Qos,
    /// Whether retained messages are supported (§3.2.2.3.5).
    pub retain_available: bool,
    /// Whether wildcard subscriptions are supported (§3.2.2.3.11).
    pub wildcard_available: bool,
    /// Whether subscription identifiers are supported (§3.2.2.3.12).
    pub subscription_ids_available: bool,
    /// Whether shared subscriptions are supported (§3.2.2.3.13).
    pub shared_available: bool,
    /// Whether the server assigns an identifier to a client that has none.
    pub assigns_client_ids: bool,
    /// The start of an assigned identifier.
    pub assigned_id_prefix: String,
    /// Whether the user name replaces the client identifier.
    pub uses_user_as_client_id: bool,
    /// The user of one connection's certificate, which then replaces the one in CONNECT.
    pub certificate_user: Option<Bytes>,
    /// The Response Information sent to clients that request it (§3.2.2.3.15).
    pub response_information: Option<String>,
    /// The Server Reference sent to clients that are redirected (§3.2.2.3.16).
    pub server_reference: Option<String>,
    /// Whether errors include a Reason String (§2.2.2.2).
    pub reason_strings: bool,
    /// Whether to send optional 5.0 reason codes: No matching subscribers (0x10) in PUBREC, and
    /// Packet Identifier not found (0x92) in PUBREL and PUBCOMP (§3.6.2.1, §3.7.2.1).
    pub optional_codes: bool,
    /// Whether clients may publish to topics that begin with `$`.
    pub dollar_topics: bool,
    /// The response to an unauthorized publish before 5.0, which has no negative acknowledgement.
    pub denied_before_5: Denied,
    /// The response, before 5.0, to a publish that is refused because a queue or the disk is full.
    pub refused_before_5: Denied,
    /// The characters allowed in strings.
    pub text: TextPolicy,
    /// The maximum number of levels in a topic.
    pub topic_levels_max: u16,
    /// Whether to validate payloads that are marked as UTF-8 (0x99, §3.3.2.3.2).
    pub checks_payload_format: bool,
    /// Whether to ignore a subscription identifier in a client's PUBLISH instead of treating it as
    /// a protocol error (MQTT-3.3.4-6).
    pub lets_subscription_ids_pass: bool,
    /// Whether an unauthorized publish before 5.0 is acknowledged and discarded, whatever
    /// `denied_before_5` is.
    #[doc(hidden)]
    pub acknowledges_denied: bool,
    /// A publish with a larger payload is answered like an unauthorized one. Unlike
    /// `message_bytes_max`, this limit need not close the connection.
    #[doc(hidden)]
    pub payload_bytes_max: u64,
    /// A prefix for all topics of the clients, which they do not see. It has no wildcard and no
    /// leading `$`.
    #[doc(hidden)]
    pub mount_point: Bytes,
}

impl Default for MqttConfig {
    fn default() -> Self {
        Self {
            versions: Version::ALL.to_vec(),
            exchange: None,
            connect_ms: 10_000,
            connect_bytes_max: 1 << 20,
            packet_bytes_max: 17 << 20,
            message_bytes_max: 16 << 20,
            chunk_bytes: 1 << 20,
            receive_max: 1000,
            publishes_per_second: 0,
            bytes_per_second: 0,
            in_flight_max: 1000,
            topic_alias_max: 10,
            topic_alias_out_max: 10,
            keep_alive_max_s: 0,
            session_expiry_max_s: u32::MAX,
            qos_max: Qos::ExactlyOnce,
            retain_available: true,
            wildcard_available: true,
            subscription_ids_available: true,
            shared_available: true,
            assigns_client_ids: true,
            assigned_id_prefix: "auto-".to_owned(),
            uses_user_as_client_id: false,
            certificate_user: None,
            response_information: None,
            server_reference: None,
            reason_strings: true,
            optional_codes: true,
            dollar_topics: false,
            denied_before_5: Denied::default(),
            refused_before_5: Denied::default(),
            text: TextPolicy::Plain,
            topic_levels_max: 200,
            checks_payload_format: false,
            lets_subscription_ids_pass: false,
            acknowledges_denied: false,
            payload_bytes_max: u64::MAX,
            mount_point: Bytes::new(),
        }
    }
}
