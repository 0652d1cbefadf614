//! CONNECT (§3.1), which determines the protocol version of all later packets.
//!
//! ```text
//! protocol name │ level │ flags │ keep alive │ [properties] │ client identifier │
//! [will: [properties] │ topic │ payload] │ [user name] │ [password]
//! ```

use menzil_model::wire::Reader;

use super::decode::{
    Decoded, Rules, header_bytes_needed, read_field, read_properties, read_u8, read_u16, violation,
};
use super::header::{FLAGS_MASK, FixedHeader, PacketType, fixed_header};
use super::packet::Version;
use super::property::{Place, Properties, Property};
use super::publish::Qos;
use super::text::check_text;
use super::topic::TopicName;
use super::violation::{Rule, Violation};

/// A CONNECT packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connect<'a> {
    /// The protocol version of the connection.
    pub version: Version,
    /// The top bit of the protocol level, with which mosquitto marks a bridge.
    pub is_bridge: bool,
    /// Clean Start (§3.1.2.4). Before 5.0 this is Clean Session, which also ends the session when
    /// the connection closes.
    pub clean_start: bool,
    /// The keep alive in seconds; 0 disables it (§3.1.2.10).
    pub keep_alive_s: u16,
    /// The properties; empty before 5.0.
    pub properties: Properties<'a>,
    /// The client identifier, in UTF-8. The codec accepts an empty one (§3.1.3.1), and the session
    /// decides whether to allow it.
    pub client_id: &'a [u8],
    /// The will message (§3.1.2.5).
    pub will: Option<Will<'a>>,
    /// The user name, in UTF-8.
    pub user_name: Option<&'a [u8]>,
    /// The password. Before 5.0 it requires a user name (MQTT 3.1.1 MQTT-3.1.2-22).
    pub password: Option<&'a [u8]>,
}

impl Connect<'_> {
    /// Whether the client sends a refused publish again. Clients before MQTT 5.0 do, because they
    /// get no acknowledgement for it. A 5.0 client can announce it with a user property.
    pub(crate) fn repeats_refused(&self) -> bool {
        !self.version.is_5()
            || self
                .properties
                .iter()
                .any(|property| property == Property::REPEATS_REFUSED)
    }
}

/// The will message, which is published if the connection closes abnormally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Will<'a> {
    /// Will QoS (§3.1.2.6).
    pub qos: Qos,
    /// Will Retain (§3.1.2.7).
    pub retain: bool,
    /// The properties; empty before 5.0.
    pub properties: Properties<'a>,
    /// The will topic; never [`TopicName::ALIASED`].
    pub topic: TopicName<'a>,
    /// The payload.
    pub payload: &'a [u8],
}

/// The bit of the protocol level that marks a bridge.
pub(super) const BRIDGE: u8 = 0b1000_0000;

const RESERVED: u8 = 0b0000_0001;
pub(super) const CLEAN_START: u8 = 0b0000_0010;
pub(super) const WILL: u8 = 0b0000_0100;
pub(super) const WILL_QOS_SHIFT: u8 = 3;
const WILL_QOS: u8 = 0b11 << WILL_QOS_SHIFT;
pub(super) const WILL_RETAIN: u8 = 0b0010_0000;
pub(super) const PASSWORD: u8 = 0b0100_0000;
pub(super) const USER_NAME: u8 = 0b1000_0000;

/// Decodes the first packet of a connection.
///
/// # Errors
/// The packet is not CONNECT (MQTT-3.1.0-1), names an unsupported protocol or version
/// ([`Rule::ProtocolName`], [`Rule::ProtocolLevel`]), or is otherwise invalid.
pub fn decode_connect<'a>(
    input: &'a [u8],
    rules: &Rules,
) -> Result<Decoded<Connect<'a>>, Violation> {
    let first_byte = input.first().copied();
    let violation_without_version = |rule| violation(rule, first_byte, None);
    if first_byte.is_some_and(|first_byte| PacketType::of(first_byte) != Some(PacketType::Connect))
    {
        return Err(violation_without_version(Rule::NotConnect));
    }
    let header = match fixed_header(input) {
        Ok(Some(header)) => header,
        Ok(None) => return Ok(Decoded::Incomplete(header_bytes_needed(input))),
        Err(rule) => return Err(violation_without_version(rule)),
    };
    if header.packet_bytes() > rules.packet_bytes_max as usize {
        return Err(violation_without_version(Rule::PacketTooLarge));
    }
    let Some(body) = input.get(header.header_bytes..header.packet_bytes()) else {
        return Ok(Decoded::Incomplete(header.packet_bytes()));
    };

    let mut reader = Reader::new(body);
    let (version, is_bridge) = read_version(&mut reader).map_err(violation_without_version)?;
    let connect = read_connect(&mut reader, version, is_bridge, &header, rules)
        .map_err(|rule| violation(rule, first_byte, Some(version)))?;
    Ok(Decoded::Packet(connect, header.packet_bytes()))
}

/// Reads the protocol version and the bridge flag. A wrong name is reported before a wrong level.
fn read_version(reader: &mut Reader<'_>) -> Result<(Version, bool), Rule> {
    let name = read_field(reader).map_err(|_| Rule::ProtocolName)?;
    // MQTT 3.1.1 has the same protocol name as 5.0.
    if name != Version::V3_1.protocol_name() && name != Version::V5.protocol_name() {
        return Err(Rule::ProtocolName);
    }
    let level = read_u8(reader)?;
    let version = Version::ALL
        .into_iter()
        .find(|version| version.level() == level & !BRIDGE && version.protocol_name() == name)
        .ok_or(Rule::ProtocolLevel(level))?;
    let is_bridge = level & BRIDGE != 0;
    Ok((version, is_bridge))
}

fn read_connect<'a>(
    reader: &mut Reader<'a>,
    version: Version,
    is_bridge: bool,
    header: &FixedHeader,
    rules: &Rules,
) -> Result<Connect<'a>, Rule> {
    // The four flag bits of the fixed header must be 0, except in MQTT 3.1, which ignores them.
    if version != Version::V3_1 && header.first & FLAGS_MASK != 0 {
        return Err(Rule::ReservedFlags);
    }
    if version.is_5() && !header.is_minimal {
        return Err(Rule::LengthNotMinimal);
    }

    let flags = read_u8(reader)?;
    check_flags(flags, version)?;
    let keep_alive_s = read_u16(reader)?;
    let properties = read_properties(reader, Place::Connect, version, rules)?;
    let client_id = read_text(reader, rules)?;
    let will = read_will(flags, reader, version, rules)?;
    let user_name = if has_credential(flags & USER_NAME, reader, version) {
        Some(read_text(reader, rules)?)
    } else {
        None
    };
    let password = if has_credential(flags & PASSWORD, reader, version) {
        Some(read_field(reader)?)
    } else {
        None
    };
    if !reader.is_empty() {
        return Err(Rule::TrailingBytes);
    }

    Ok(Connect {
        version,
        is_bridge,
        clean_start: flags & CLEAN_START != 0,
        keep_alive_s,
        properties,
        client_id,
        will,
        user_name,
        password,
    })
}

/// Whether a credential follows. For compatibility with older clients, MQTT 3.1 allows the flag to
/// be set although the field is missing (3.1 §3.1).
fn has_credential(flag: u8, reader: &Reader<'_>, version: Version) -> bool {
    let is_omitted = version == Version::V3_1 && reader.is_empty();
    flag != 0 && !is_omitted
}

/// Checks the connect flags (§3.1.2.3). MQTT 3.1 does not restrict the reserved bit, or the will
/// bits when there is no will.
fn check_flags(flags: u8, version: Version) -> Result<(), Rule> {
    let has_will = flags & WILL != 0;
    if version != Version::V3_1 {
        if flags & RESERVED != 0 {
            return Err(Rule::ConnectFlag);
        }
        if !has_will && flags & (WILL_RETAIN | WILL_QOS) != 0 {
            return Err(Rule::WillFlags);
        }
    }
    if has_will && will_qos(flags).is_none() {
        return Err(Rule::WillQos);
    }
    let has_only_password = flags & PASSWORD != 0 && flags & USER_NAME == 0;
    if has_only_password && !version.is_5() {
        return Err(Rule::PasswordAlone);
    }
    Ok(())
}

fn will_qos(flags: u8) -> Option<Qos> {
    Qos::new((flags & WILL_QOS) >> WILL_QOS_SHIFT)
}

fn read_will<'a>(
    flags: u8,
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<Option<Will<'a>>, Rule> {
    if flags & WILL == 0 {
        return Ok(None);
    }
    let properties = read_properties(reader, Place::Will, version, rules)?;
    let topic = read_field(reader)?;
    let payload = read_field(reader)?;
    Ok(Some(Will {
        qos: will_qos(flags).ok_or(Rule::WillQos)?,
        retain: flags & WILL_RETAIN != 0,
        properties,
        topic: TopicName::parse(topic, rules.text, rules.topic_levels_max)?,
        payload,
    }))
}

fn read_text<'a>(reader: &mut Reader<'a>, rules: &Rules) -> Result<&'a [u8], Rule> {
    let text = read_field(reader)?;
    check_text(text, rules.text)?;
    Ok(text)
}
