//! The state from which a connection's two halves are rebuilt on another leader (ADR 0037).
//!
//! It has no password, token or authentication exchange. The topic aliases that the server has set
//! are not kept either: the next leader sets them again, which replaces the client's mappings.

use std::sync::Arc;

use bytes::Bytes;
use menzil_core::resume::{put_list, put_numbers, read_list, read_name, read_numbers};
use menzil_core::{ClientInFlight, Options};
use menzil_model::Name;
use menzil_model::wire::{Reader, Writer as _};

use super::config::MqttConfig;
use crate::codec::Version;

/// What CONNECT and CONNACK have established.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameters {
    /// The protocol version.
    pub version: Version,
    /// The client identifier.
    pub client_id: Bytes,
    /// The keep alive in seconds.
    pub keep_alive_s: u16,
    pub(super) implied_options: Options,
    pub(super) has_expiry: bool,
    pub(super) explains: bool,
    pub(super) authentication_method: Option<Bytes>,
    pub(super) peer_packet_bytes_max: u32,
    pub(super) topic_alias_out_max: u16,
    pub(super) listener: ListenerParameters,
}

/// The listener's settings on which a connected client relies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListenerParameters {
    receive_max: u16,
    topic_alias_max: u16,
    packet_bytes_max: u32,
    mount_point: Bytes,
    exchange: Option<Name>,
}

/// What changes during a connection. A move takes it from the two halves, and a crash from the relay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SuspendedState {
    /// After a crash, the state for the session in the shard.
    pub in_flight: ClientInFlight,
    /// The topic aliases that the client has set.
    pub(crate) aliases: Vec<(u16, Box<[u8]>)>,
    /// The publishes that count against the server's Receive Maximum.
    pub(crate) open_publishes: u64,
    /// How far the client is ahead of its limits on publishes and on bytes, in nanoseconds.
    pub(crate) rate_debts_ns: [u64; 2],
    /// The packet identifier and QoS of each delivery that was withheld, and is not settled yet.
    pub(crate) withheld: Vec<(u16, u8)>,
}

impl Parameters {
    /// Returns the encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT, self.version.level(), self.implied_options.0];
        let listener = &self.listener;
        let method = self.authentication_method.as_deref();
        out.put_u8(
            u8::from(self.has_expiry)
                | u8::from(self.explains) << 1
                | u8::from(method.is_some()) << 2,
        );
        out.put_long_string(&self.client_id);
        out.put_u16(self.keep_alive_s);
        out.put_long_string(method.unwrap_or_default());
        out.put_u32(self.peer_packet_bytes_max);
        out.put_u16(self.topic_alias_out_max);
        out.put_u16(listener.receive_max);
        out.put_u16(listener.topic_alias_max);
        out.put_u32(listener.packet_bytes_max);
        out.put_long_string(&listener.mount_point);
        out.put_short_string(listener.exchange.as_ref().map_or(b"", Name::as_bytes));
        out
    }

    /// The inverse of [`Parameters::encode`]; `None` for an unknown format.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let [FORMAT, level, options, flags, rest @ ..] = bytes else {
            return None;
        };
        let reader = &mut Reader::new(rest);
        let string =
            |reader: &mut Reader<'_>| reader.long_string().ok().map(Bytes::copy_from_slice);
        Some(Self {
            version: Version::ALL.into_iter().find(|one| one.level() == *level)?,
            implied_options: Options(*options),
            has_expiry: flags & 1 != 0,
            explains: flags & 2 != 0,
            client_id: string(reader)?,
            keep_alive_s: reader.u16().ok()?,
            authentication_method: Some(string(reader)?).filter(|_| flags & 4 != 0),
            peer_packet_bytes_max: reader.u32().ok()?,
            topic_alias_out_max: reader.u16().ok()?,
            listener: ListenerParameters {
                receive_max: reader.u16().ok()?,
                topic_alias_max: reader.u16().ok()?,
                packet_bytes_max: reader.u32().ok()?,
                mount_point: string(reader)?,
                exchange: Some(read_name(reader)?).filter(|name| !name.is_empty()),
            },
        })
    }

    /// Returns the settings with which the connection continues on a listener: its own, with the
    /// limits that CONNACK has announced.
    ///
    /// # Errors
    /// The listener would treat the client's topics differently, or refuse its protocol version.
    pub fn config_on(&self, listener: &Arc<MqttConfig>) -> Result<Arc<MqttConfig>, String> {
        let before = &self.listener;
        let now = ListenerParameters::of(listener);
        if before.mount_point != now.mount_point || before.exchange != now.exchange {
            return Err("the new leader's listener has another mount point or exchange".to_owned());
        }
        if !listener.versions.contains(&self.version) {
            return Err("the new leader's listener does not accept this MQTT version".to_owned());
        }
        let mut config = Arc::clone(listener);
        if *before != now && self.version.is_5() {
            let config = Arc::make_mut(&mut config);
            config.receive_max = before.receive_max;
            config.topic_alias_max = before.topic_alias_max;
            config.packet_bytes_max = before.packet_bytes_max;
        }
        Ok(config)
    }
}

impl ListenerParameters {
    pub(super) fn of(config: &MqttConfig) -> Self {
        Self {
            receive_max: config.receive_max,
            topic_alias_max: config.topic_alias_max,
            packet_bytes_max: config.packet_bytes_max,
            mount_point: config.mount_point.clone(),
            exchange: config.exchange.clone(),
        }
    }
}

impl SuspendedState {
    /// Returns the encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        self.in_flight.encode(&mut out);
        let put_alias = |(alias, topic): &(u16, Box<[u8]>), out: &mut Vec<u8>| {
            out.put_u16(*alias);
            out.put_long_string(topic);
        };
        put_list(&self.aliases, put_alias, &mut out);
        out.put_varint(self.open_publishes);
        put_numbers(self.rate_debts_ns, &mut out);
        let put_withheld = |(packet_id, qos): &(u16, u8), out: &mut Vec<u8>| {
            out.put_u16(*packet_id);
            out.put_u8(*qos);
        };
        put_list(&self.withheld, put_withheld, &mut out);
        out
    }

    /// The inverse of [`SuspendedState::encode`]; `None` for an unknown format.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes.strip_prefix(&[FORMAT])?);
        Some(Self {
            in_flight: ClientInFlight::decode(reader)?,
            aliases: read_list(reader, |reader| {
                Some((reader.u16().ok()?, reader.long_string().ok()?.into()))
            })?,
            open_publishes: reader.varint().ok()?,
            rate_debts_ns: read_numbers(reader)?,
            withheld: read_list(reader, |reader| {
                Some((reader.u16().ok()?, reader.u8().ok()?))
            })?,
        })
    }
}

/// The first byte of both encodings. Bytes after the known fields are ignored.
const FORMAT: u8 = 1;
