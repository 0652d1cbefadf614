//! Opens a bridge's connection to the other broker, and decodes its packets.

use bytes::Buf as _;
use menzil_client::raw::Transport;
use menzil_mqtt::codec::{
    self, Connect, Decoded, Oversize, Packet, Peer, Properties, Property, PropertyId, PropertyList,
    Qos, Rules, TextPolicy, TopicName, Version, Will,
};
use menzil_node::driver::Node;

use super::{Bridge, Direction};
use crate::end::Fault;
use crate::uri::Uri;

/// Messages in flight. mosquitto takes 20 of QoS 2, and cannot say so before MQTT 5.0.
const IN_FLIGHT_MAX: u16 = 100;
pub(super) const IN_FLIGHT_QOS_2_MAX: u16 = 20;
const PING: [u8; 2] = [0xC0, 0];
const UNSUPPORTED_VERSION: u8 = 1;

impl From<Oversize> for Fault {
    fn from(_: Oversize) -> Self {
        "a packet is too large for MQTT".into()
    }
}

pub(super) fn topic_name(topic: &[u8]) -> Result<TopicName<'_>, Fault> {
    TopicName::parse(topic, TextPolicy::default(), u16::MAX)
        .map_err(|_| format!("{:?} is not a valid topic", menzil_model::text_of(topic)).into())
}

pub(super) fn shared_state_topic(bridge: &Bridge) -> Result<Option<TopicName<'_>>, Fault> {
    let topic = bridge
        .state_topic
        .as_ref()
        .filter(|(_, is_shared)| *is_shared);
    topic
        .map(|(topic, _)| topic_name(topic.as_bytes()))
        .transpose()
}

/// The first packet of the input, and its size.
pub(super) fn decode<'a>(
    input: &'a [u8],
    version: Version,
    node: &Node,
) -> Result<Option<(Packet<'a>, usize)>, Fault> {
    let rules = Rules {
        peer: Peer::Server,
        packet_bytes_max: node.settings.mqtt_packet_bytes_max.as_u32(),
        topic_levels_max: node.settings.mqtt_topic_levels_max,
        ..Rules::default()
    };
    match codec::decode(input, version, &rules) {
        Ok(Decoded::Packet(packet, bytes)) => Ok(Some((packet, bytes))),
        Ok(Decoded::Incomplete(_)) => Ok(None),
        Err(violation) => Err(format!("the broker sent an invalid packet: {violation}").into()),
    }
}

/// Returns how many messages may be in flight, and whether the broker had the session.
pub(super) async fn connect(
    bridge: &Bridge,
    uri: &Uri,
    node: &Node,
    is_private: &mut bool,
) -> Result<(Transport, u16, bool), Fault> {
    let (mut transport, version) = (Transport::open(&uri.options()?).await?, bridge.version);
    let mut properties = PropertyList::default();
    let receive_max = IN_FLIGHT_MAX.min(node.settings.mqtt_receive_max);
    properties.push(Property::Short(PropertyId::ReceiveMaximum, receive_max));
    properties.push(Property::REPEATS_REFUSED);
    if !bridge.is_clean {
        properties.push(Property::Long(PropertyId::SessionExpiryInterval, u32::MAX));
    }
    let will = |topic| Will {
        qos: Qos::AtLeastOnce,
        retain: true,
        properties: Properties::EMPTY,
        topic,
        payload: b"0",
    };
    let connect = Connect {
        version,
        is_bridge: *is_private && !version.is_5(),
        clean_start: bridge.is_clean,
        keep_alive_s: bridge.keepalive_seconds,
        properties: properties.as_properties(),
        client_id: bridge.client_id.as_bytes(),
        will: shared_state_topic(bridge)?.map(will),
        user_name: bridge.user.as_deref().map(str::as_bytes),
        password: bridge.password.as_deref().map(str::as_bytes),
    };
    connect.encode(transport.output())?;
    while decode(transport.input(), version, node)?.is_none() {
        transport.transfer().await?;
    }
    let Some((Packet::ConnAck(answer), bytes)) = decode(transport.input(), version, node)? else {
        return Err("the broker did not answer with CONNACK".into());
    };
    if answer.code != 0 {
        // Only some brokers know bridges. The next attempt is an ordinary client's.
        *is_private &= answer.code != UNSUPPORTED_VERSION;
        let why = match answer.code {
            1 | 0x84 => "check bridge_protocol_version",
            2 | 0x85 => "check remote_clientid",
            4 | 5 | 0x86 | 0x87 => "check remote_username and remote_password",
            _ => "see its log",
        };
        return Err(format!(
            "the broker refused the connection with code {}: {why}",
            answer.code
        )
        .into());
    }
    let number = |id| {
        answer
            .properties
            .number(id)
            .and_then(|number| u16::try_from(number).ok())
    };
    let has_qos_2 = bridge
        .routes(Direction::Out)
        .any(|(_, qos)| qos == Qos::ExactlyOnce);
    let usual = if has_qos_2 {
        IN_FLIGHT_QOS_2_MAX
    } else {
        IN_FLIGHT_MAX
    };
    let in_flight_max =
        number(PropertyId::ReceiveMaximum).map_or(usual, |count| count.clamp(1, IN_FLIGHT_MAX));
    let keepalive = number(PropertyId::ServerKeepAlive)
        .filter(|seconds| *seconds > 0)
        .unwrap_or(bridge.keepalive_seconds);
    let is_resumed = answer.is_session_present || version == Version::V3_1 && !bridge.is_clean;
    transport.input().advance(bytes);
    transport.start_heartbeats(keepalive, keepalive, &PING);
    Ok((transport, in_flight_max, is_resumed))
}
