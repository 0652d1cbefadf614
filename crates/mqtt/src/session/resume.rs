//! The state from which a connection's two halves are rebuilt on another leader (ADR 0037).
//!
//! The state contains no password, token or authentication exchange. The topic aliases that the
//! server has set are not kept either: the next leader sets them again, which replaces the client's
//! mappings.
//!
//! The *inbound half* of a connection decodes the input, and the *outbound half* encodes the
//! output. The *relay* runs on the node that has the socket of a client. It forwards packets to and
//! from the *leader*, the node that runs the virtual host, and keeps what is needed to continue on
//! another leader.

use std::sync::Arc;

use bytes::Bytes;
use menzil_core::resume::{put_list, put_numbers, read_list, read_name, read_numbers};
use menzil_core::{ClientInFlight, Options};
use menzil_model::Name;
use menzil_model::wire::{Reader, Writer as _};

use super::config::MqttConfig;
use crate::codec::Version;

/// The fixed header of the packet in which a leader sends a relay a
/// [`menzil_core::SessionOutput::RetainedMark`]. It has the reserved packet type 0, and its body is
/// the index in big-endian order.
pub(crate) const RETAINED_MARK_HEADER: [u8; 2] = [0, 8];

/// The parameters that CONNECT and CONNACK have established.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameters {
    /// The protocol version.
    pub version: Version,
    /// The client identifier.
    pub client_id: Bytes,
    /// The keep alive in seconds.
    pub keep_alive_s: u16,
    /// The subscription options that apply before MQTT 5.0, where SUBSCRIBE carries only the QoS.
    pub(super) implied_options: Options,
    /// Whether the session expiry interval is above 0.
    pub(super) has_expiry: bool,
    /// Whether negative acknowledgements include a reason string.
    pub(super) sends_reason_strings: bool,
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

/// The state that changes during a connection. It comes from the two halves in a planned change of
/// leader, and from the relay after the leader has crashed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SuspendedState {
    /// The client's messages in flight, from which the session is restored after a crash.
    pub in_flight: ClientInFlight,
    /// The topic aliases that the client has set.
    pub(crate) aliases: Vec<(u16, Box<[u8]>)>,
    /// The publishes that count against the server's Receive Maximum.
    pub(crate) open_publishes: u64,
    pub(crate) rate_debts: RateDebts,
    pub(crate) withheld: Vec<WithheldDelivery>,
}

/// For each rate limit, the time that must still pass until the input received so far is within the
/// configured rate. Keeping it prevents a change of leader from resetting the limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RateDebts {
    pub(super) publishes_ns: u64,
    pub(super) bytes_ns: u64,
}

/// A delivery that was not sent, because it is too large for the client or the client may not read
/// it. The server has yet to acknowledge it on the client's behalf.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WithheldDelivery {
    pub(crate) packet_id: u16,
    pub(crate) qos: u8,
}

impl Parameters {
    /// Encodes the parameters for another node.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT, self.version.level(), self.implied_options.0];
        let listener = &self.listener;
        let method = self.authentication_method.as_deref();
        out.put_u8(self.flags());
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

    fn flags(&self) -> u8 {
        let mut flags = 0;
        if self.has_expiry {
            flags |= HAS_EXPIRY;
        }
        if self.sends_reason_strings {
            flags |= SENDS_REASON_STRINGS;
        }
        if self.authentication_method.is_some() {
            flags |= HAS_AUTHENTICATION_METHOD;
        }
        flags
    }

    /// The inverse of [`Parameters::encode`]; `None` for an unknown format.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let [FORMAT, level, options, flags, rest @ ..] = bytes else {
            return None;
        };
        let reader = &mut Reader::new(rest);
        let client_id = read_bytes(reader)?;
        let keep_alive_s = reader.u16().ok()?;
        let method = read_bytes(reader)?;
        let has_method = flags & HAS_AUTHENTICATION_METHOD != 0;
        Some(Self {
            version: Version::ALL
                .into_iter()
                .find(|version| version.level() == *level)?,
            implied_options: Options(*options),
            has_expiry: flags & HAS_EXPIRY != 0,
            sends_reason_strings: flags & SENDS_REASON_STRINGS != 0,
            client_id,
            keep_alive_s,
            authentication_method: has_method.then_some(method),
            peer_packet_bytes_max: reader.u32().ok()?,
            topic_alias_out_max: reader.u16().ok()?,
            listener: ListenerParameters {
                receive_max: reader.u16().ok()?,
                topic_alias_max: reader.u16().ok()?,
                packet_bytes_max: reader.u32().ok()?,
                mount_point: read_bytes(reader)?,
                exchange: Some(read_name(reader)?).filter(|name| !name.is_empty()),
            },
        })
    }

    /// Returns the settings with which the connection continues: those of the listener, with the
    /// limits that CONNACK has announced.
    ///
    /// # Errors
    /// The listener would treat the client's topics differently, or refuse its protocol version.
    pub fn resumed_config(&self, listener: &Arc<MqttConfig>) -> Result<Arc<MqttConfig>, String> {
        let previous = &self.listener;
        let current = ListenerParameters::from_config(listener);
        if previous.mount_point != current.mount_point || previous.exchange != current.exchange {
            return Err("the new leader's listener has another mount point or exchange".to_owned());
        }
        if !listener.versions.contains(&self.version) {
            return Err("the new leader's listener does not accept this MQTT version".to_owned());
        }
        let mut config = Arc::clone(listener);
        // Only an MQTT 5.0 client was told the limits, so only it can rely on them.
        if *previous != current && self.version.is_5() {
            let config = Arc::make_mut(&mut config);
            config.receive_max = previous.receive_max;
            config.topic_alias_max = previous.topic_alias_max;
            config.packet_bytes_max = previous.packet_bytes_max;
        }
        Ok(config)
    }
}

impl ListenerParameters {
    pub(super) fn from_config(config: &MqttConfig) -> Self {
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
    /// Encodes the state for another node.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        self.in_flight.encode(&mut out);
        put_list(
            &self.aliases,
            |(alias, topic), out| {
                out.put_u16(*alias);
                out.put_long_string(topic);
            },
            &mut out,
        );
        out.put_varint(self.open_publishes);
        put_numbers(
            [self.rate_debts.publishes_ns, self.rate_debts.bytes_ns],
            &mut out,
        );
        put_list(&self.withheld, WithheldDelivery::encode, &mut out);
        out.put_varint(self.in_flight.retained_mark);
        out
    }

    /// The inverse of [`SuspendedState::encode`]; `None` for an unknown format.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes.strip_prefix(&[FORMAT])?);
        let mut state = Self {
            in_flight: ClientInFlight::decode(reader)?,
            aliases: read_list(reader, |reader| {
                Some((reader.u16().ok()?, reader.long_string().ok()?.into()))
            })?,
            open_publishes: reader.varint().ok()?,
            rate_debts: RateDebts::decode(reader)?,
            withheld: read_list(reader, WithheldDelivery::decode)?,
        };
        // The encoding of release 0.3.0 ends here.
        if !reader.is_empty() {
            state.in_flight.retained_mark = reader.varint().ok()?;
        }
        Some(state)
    }
}

impl RateDebts {
    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let [publishes_ns, bytes_ns] = read_numbers(reader)?;
        Some(Self {
            publishes_ns,
            bytes_ns,
        })
    }
}

impl WithheldDelivery {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.packet_id);
        out.put_u8(self.qos);
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            packet_id: reader.u16().ok()?,
            qos: reader.u8().ok()?,
        })
    }
}

fn read_bytes(reader: &mut Reader<'_>) -> Option<Bytes> {
    reader.long_string().ok().map(Bytes::copy_from_slice)
}

// The flags in the encoding of `Parameters`.
const HAS_EXPIRY: u8 = 0b001;
const SENDS_REASON_STRINGS: u8 = 0b010;
const HAS_AUTHENTICATION_METHOD: u8 = 0b100;

/// The first byte of both encodings. Bytes after the known fields are ignored.
const FORMAT: u8 = 1;
