//! CONNECT and CONNACK: what a bridge offers, and the limits that the other broker announces.

use bytes::Buf as _;
use menzil_base::log;
use menzil_client::raw::Transport;
use menzil_mqtt::codec::{
    ConnAck, Connect, Packet, Properties, Property, PropertyId, PropertyList, Qos, ReasonCode,
    Version, Will,
};
use menzil_node::driver::Node;

use super::address::Address;
use super::packets::{decode, describe_reason, remote_state_topic};
use super::{Bridge, Direction, STATE_DISCONNECTED};
use crate::end::LinkError;
use crate::status::Link;

/// The most messages that a bridge keeps in flight.
const IN_FLIGHT_MAX: u16 = 100;
/// The limit for QoS 2. Mosquitto accepts only 20 such messages in flight, and cannot announce its
/// limit before MQTT 5.0.
pub(super) const IN_FLIGHT_QOS_2_MAX: u16 = 20;
/// An encoded PINGREQ.
const PINGREQ: [u8; 2] = [0xC0, 0];
/// The CONNACK of MQTT 3 that refuses the protocol version.
const VERSION_REFUSED: [u8; 4] = [0x20, 2, 0, UNACCEPTABLE_VERSION];
const UNACCEPTABLE_VERSION: u8 = 1;

/// The limits and features that were negotiated for one connection.
pub(super) struct Limits {
    pub(super) version: Version,
    pub(super) in_flight_max: u16,
    pub(super) qos_max: Qos,
    pub(super) packet_bytes_max: usize,
    /// Whether outgoing messages may have the retain flag.
    pub(super) is_retain_available: bool,
    pub(super) has_wildcards: bool,
    pub(super) has_shared_subscriptions: bool,
    pub(super) is_session_present: bool,
    /// Whether the broker may have resumed the session. MQTT 3.1 does not report that, so it is
    /// assumed there unless the session is clean.
    pub(super) may_be_resumed: bool,
    /// Whether the next connection resumes this one's session.
    pub(super) keeps_session: bool,
}

impl Limits {
    /// Checks the packet that was just appended to `out`, which has `bytes` bytes. If it exceeds
    /// the size limit, this removes it and returns false.
    pub(super) fn keep_packet_if_fits(&self, out: &mut Vec<u8>, bytes: usize) -> bool {
        let fits = bytes <= self.packet_bytes_max;
        if !fits {
            out.truncate(out.len() - bytes);
        }
        fits
    }
}

/// The options with which a bridge connects to one address. A feature that the broker refuses is
/// left out of later attempts.
pub(super) struct Handshake<'a> {
    bridge: &'a Bridge,
    pub(super) address: &'a Address,
    version: Version,
    /// Whether CONNECT marks the client as a bridge (mosquitto's `try_private`).
    identifies_as_bridge: bool,
    will_qos: Qos,
    uses_retain: bool,
    client_id: ClientId,
    has_connected: bool,
    /// The warnings of the last connection, which are not logged again.
    warnings: Vec<String>,
}

/// Which client identifier the next CONNECT uses.
enum ClientId {
    Configured,
    /// The identifier that the broker has assigned in an earlier CONNACK.
    Assigned(Vec<u8>),
    /// The configured identifier, even if the broker assigns another. The other broker has refused
    /// or replaced an identifier that it had assigned, so only the configured one resumes the
    /// session.
    AlwaysConfigured,
}

impl<'a> Handshake<'a> {
    pub(super) fn new(bridge: &'a Bridge, address: &'a Address) -> Self {
        Self {
            bridge,
            address,
            version: bridge.version,
            identifies_as_bridge: bridge.identifies_as_bridge,
            will_qos: Qos::AtLeastOnce,
            uses_retain: bridge.keeps_retain,
            client_id: ClientId::Configured,
            has_connected: false,
            warnings: Vec::new(),
        }
    }

    /// Connects and waits for CONNACK. It retries immediately only after giving up a feature, so
    /// the attempts are few.
    pub(super) async fn connect(
        &mut self,
        link: &Link,
        node: &Node,
    ) -> Result<(Transport, Limits), LinkError> {
        loop {
            let mut transport = self.address.connect(self.bridge).await?;
            self.encode_connect(node, transport.output())?;
            self.wait_for_first_packet(&mut transport, node).await?;
            if self.version.is_5() && transport.input().starts_with(&VERSION_REFUSED) {
                self.version = Version::V3_1_1;
                continue;
            }

            let packet = decode(transport.input(), self.version, node)?;
            let Some((Packet::ConnAck(connack), bytes)) = packet else {
                return Err("the broker did not answer with CONNACK".into());
            };
            if self.downgrade_options(&connack) {
                continue;
            }
            if connack.code != 0 {
                return Err(refusal_error(&connack));
            }

            let limits = self.negotiate_limits(&connack);
            self.log_limitations(link, &connack, &limits);
            let keepalive = u16_property(&connack, PropertyId::ServerKeepAlive)
                .filter(|seconds| *seconds > 0)
                .unwrap_or(self.bridge.keepalive_seconds);
            transport.input().advance(bytes);
            transport.start_heartbeats(keepalive, keepalive, &PINGREQ);
            return Ok((transport, limits));
        }
    }

    async fn wait_for_first_packet(
        &self,
        transport: &mut Transport,
        node: &Node,
    ) -> Result<(), LinkError> {
        // An MQTT 3 broker refuses MQTT 5.0 in its own format, which the decoder would reject.
        while !transport.input().starts_with(&VERSION_REFUSED)
            && decode(transport.input(), self.version, node)?.is_none()
        {
            let transferred = transport.transfer().await;
            transferred.map_err(|error| self.describe_missing_connack(&error.text))?;
        }
        Ok(())
    }

    fn client_id(&self) -> &[u8] {
        match &self.client_id {
            ClientId::Assigned(id) => id,
            ClientId::Configured | ClientId::AlwaysConfigured => self.bridge.client_id.as_bytes(),
        }
    }

    fn encode_connect(&self, node: &Node, out: &mut Vec<u8>) -> Result<(), LinkError> {
        let bridge = self.bridge;
        let mut properties = PropertyList::default();
        let default_max = IN_FLIGHT_MAX.min(node.settings.mqtt_receive_max);
        let receive_max = bridge.receive_max.unwrap_or(default_max);
        properties.push(Property::Short(PropertyId::ReceiveMaximum, receive_max));
        // This property tells a Menzil broker that the bridge sends refused messages again.
        properties.push(Property::REPEATS_REFUSED);
        if bridge.session_expiry_seconds > 0 {
            let seconds = bridge.session_expiry_seconds;
            properties.push(Property::Long(PropertyId::SessionExpiryInterval, seconds));
        }

        let will = |topic| Will {
            qos: self.will_qos,
            retain: self.uses_retain,
            properties: Properties::EMPTY,
            topic,
            payload: STATE_DISCONNECTED,
        };
        let connect = Connect {
            version: self.version,
            is_bridge: self.identifies_as_bridge && !self.version.is_5(),
            clean_start: bridge.is_clean,
            keep_alive_s: bridge.keepalive_seconds,
            properties: properties.as_properties(),
            client_id: self.client_id(),
            will: remote_state_topic(bridge)?.map(will),
            user_name: bridge.user.as_deref().map(str::as_bytes),
            password: bridge.password.as_deref().map(str::as_bytes),
        };
        connect.encode(out)?;
        Ok(())
    }

    /// Describes a missing CONNACK.
    ///
    /// A broker before MQTT 5.0 can refuse a CONNECT only by closing the socket, and with TLS 1.3 it
    /// refuses a certificate after the handshake.
    fn describe_missing_connack(&self, error: &str) -> String {
        let tls = if self.bridge.tls.is_some() {
            "check bridge_certfile"
        } else {
            "set bridge_cafile if the port uses TLS"
        };
        format!(
            "no answer to CONNECT: {error}; {tls}, or try false for try_private, \
             bridge_outgoing_retain or notifications"
        )
    }

    /// Adjusts the options to the broker's CONNACK. Returns whether an option was given up, so that
    /// the bridge should connect again at once.
    fn downgrade_options(&mut self, connack: &ConnAck<'_>) -> bool {
        let assigned = connack
            .properties
            .bytes(PropertyId::AssignedClientIdentifier)
            .filter(|id| !id.is_empty() && *id != self.client_id());
        let reason = ReasonCode::new(connack.code);
        let is_id_unusable = assigned.is_some() || reason == Some(ReasonCode::ClientIdNotValid);
        match (&self.client_id, assigned) {
            (ClientId::Assigned(_), _) if is_id_unusable => {
                self.client_id = ClientId::AlwaysConfigured;
                return true;
            }
            (ClientId::Configured, Some(id)) => self.client_id = ClientId::Assigned(id.to_vec()),
            _ => {}
        }

        match reason {
            Some(ReasonCode::RetainNotSupported) => {
                let used_retain = self.uses_retain;
                self.uses_retain = false;
                used_retain
            }
            Some(ReasonCode::QosNotSupported) => {
                let is_lowered = self.will_qos != Qos::AtMostOnce;
                self.will_qos = Qos::AtMostOnce;
                is_lowered
            }
            // A bridge is marked by a nonstandard protocol level, which only some brokers accept.
            _ if connack.code == UNACCEPTABLE_VERSION && self.identifies_as_bridge => {
                self.identifies_as_bridge = false;
                true
            }
            _ => false,
        }
    }

    fn negotiate_limits(&self, connack: &ConnAck<'_>) -> Limits {
        let bridge = self.bridge;
        let number = |id| connack.properties.number(id);
        let qos_max = match number(PropertyId::MaximumQos) {
            None => Qos::ExactlyOnce,
            Some(0) => Qos::AtMostOnce,
            Some(_) => Qos::AtLeastOnce,
        };
        let mut routes = bridge.routes(Direction::Out);
        let default_max = if routes.any(|route| route.qos.min(qos_max) == Qos::ExactlyOnce) {
            IN_FLIGHT_QOS_2_MAX
        } else {
            IN_FLIGHT_MAX
        };
        let is_session_assumed = self.version == Version::V3_1 && !bridge.is_clean;
        let bytes_max = number(PropertyId::MaximumPacketSize).unwrap_or(u32::MAX);
        let expiry_seconds =
            number(PropertyId::SessionExpiryInterval).unwrap_or(bridge.session_expiry_seconds);
        let ends_session = bridge.is_clean || (self.version.is_5() && expiry_seconds == 0);
        Limits {
            version: self.version,
            in_flight_max: u16_property(connack, PropertyId::ReceiveMaximum)
                .map_or(default_max, |count| count.clamp(1, IN_FLIGHT_MAX)),
            qos_max,
            packet_bytes_max: bytes_max.min(bridge.packet_bytes_max) as usize,
            is_retain_available: self.uses_retain && number(PropertyId::RetainAvailable) != Some(0),
            has_wildcards: number(PropertyId::WildcardSubscriptionAvailable) != Some(0),
            has_shared_subscriptions: number(PropertyId::SharedSubscriptionAvailable) != Some(0),
            is_session_present: connack.is_session_present,
            may_be_resumed: connack.is_session_present || is_session_assumed,
            keeps_session: !ends_session && bridge.addresses.len() == 1,
        }
    }

    /// Logs where the connection gives less than the settings ask for.
    fn log_limitations(&mut self, link: &Link, connack: &ConnAck<'_>, limits: &Limits) {
        let bridge = self.bridge;
        let mut warnings = Vec::new();
        let has_incoming_routes = bridge.routes(Direction::In).next().is_some();
        if self.version != bridge.version {
            warnings.push("it has no MQTT 5.0, so messages lose their properties".to_owned());
        }
        if bridge.routes.iter().any(|route| route.qos > limits.qos_max) {
            warnings.push(format!("its maximum QoS is {}", limits.qos_max.number()));
        }
        if bridge.keeps_retain && !limits.is_retain_available {
            warnings.push("it retains no messages".to_owned());
        }
        let expiry = connack.properties.number(PropertyId::SessionExpiryInterval);
        if let Some(seconds) = expiry
            && has_incoming_routes
            && seconds < bridge.session_expiry_seconds
        {
            warnings.push(format!(
                "it keeps messages for a disconnected bridge for only {seconds} seconds"
            ));
        }

        for reason in warnings
            .iter()
            .filter(|warning| !self.warnings.contains(warning))
        {
            let message = "the other broker limits a bridge";
            link.log(log::warn, message, Some(("why", reason)));
        }
        let expects_session = self.has_connected && !bridge.is_clean;
        let is_session_lost = expects_session && !limits.may_be_resumed;
        if is_session_lost && has_incoming_routes {
            let message = "the other broker has lost a bridge's session, and any messages in it";
            link.log(log::warn, message, None);
        }
        self.warnings = warnings;
        self.has_connected = true;
    }
}

fn u16_property(connack: &ConnAck<'_>, id: PropertyId) -> Option<u16> {
    connack.properties.number(id)?.try_into().ok()
}

fn refusal_error(connack: &ConnAck<'_>) -> LinkError {
    // Codes below 0x80 are those of MQTT 3, and the others are those of MQTT 5.0.
    let advice = match connack.code {
        1 | 0x84 => "check bridge_protocol_version",
        2 | 0x85 => "check remote_clientid",
        4 | 5 | 0x86 | 0x87 => "check remote_username and remote_password",
        0x90 => "check notification_topic",
        0x9C | 0x9D => "change address",
        _ => "see its log",
    };
    let code = connack.code;
    let details = describe_reason(&connack.properties);
    format!("the broker refused the connection with code {code}{details}: {advice}").into()
}
