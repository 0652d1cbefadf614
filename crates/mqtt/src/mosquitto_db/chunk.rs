//! Parses the chunks of mosquitto's persistence file.
//!
//! Formats 3 and 4 are *unstructured*: each string follows its length. Formats 5 and 6 are
//! *structured*: a chunk starts with a C structure that holds all lengths, and ends with the
//! strings. The structure's padding depends on the processor.
//!
//! Message numbers and times have the processor's byte order. Other numbers are big-endian.

use menzil_core::Options;
use menzil_core::mqtt_import::DeliveryStage;
use menzil_model::wire::{Reader, Truncated};

use super::{Client, Entry, Message, Session, Subscription};

/// The number by which chunks refer to a message. Only its equality matters.
pub(super) type MessageId = u64;

pub(super) enum Chunk<'a> {
    Settings {
        /// Whether mosquitto wrote the file while it was shutting down.
        is_clean_shutdown: bool,
    },
    Message(MessageId, Message<'a>),
    /// A reference from a client's session to a queued or in-flight message.
    Entry {
        client_id: &'a [u8],
        id: MessageId,
        /// The entry, whose `message` is not set yet.
        entry: Entry,
        is_incoming: bool,
    },
    Retained(MessageId),
    /// A client identifier, and a subscription of that client.
    Subscription(&'a [u8], Subscription<'a>),
    Session(Session<'a>),
}

/// The reason why a chunk is invalid. The text completes a sentence about the chunk, as in "has an
/// unknown type".
pub(super) struct ChunkError(pub(super) &'static str);

const WRONG_LENGTH: &str = "has the wrong length for its content";

const FIRST_STRUCTURED_FORMAT: u32 = 5;

// The chunk types.
const SETTINGS: u32 = 1;
const MESSAGE: u32 = 2;
const ENTRY: u32 = 3;
const RETAINED: u32 = 4;
const SUBSCRIPTION: u32 = 5;
const SESSION: u32 = 6;

/// Reads the type and the content of the next chunk.
pub(super) fn read_next<'a>(
    reader: &mut Reader<'a>,
    format: u32,
) -> Result<(u32, &'a [u8]), Truncated> {
    let kind = if format < FIRST_STRUCTURED_FORMAT {
        reader.u16()?.into()
    } else {
        reader.u32()?
    };
    let has_wrong_length = format == 4 && kind == MESSAGE;
    if !has_wrong_length {
        return Ok((kind, reader.long_string()?));
    }
    // In format 4, the stated length of a message counts the publisher's identifier twice, so the
    // message is parsed to find its end.
    let _stated_length = reader.u32()?;
    let mut probe = Reader::new(reader.rest());
    if let Err(ChunkError(WRONG_LENGTH)) = read_unstructured_message(&mut probe, format) {
        return Err(Truncated);
    }
    let length = reader.rest().len() - probe.rest().len();
    Ok((kind, reader.bytes(length)?))
}

impl<'a> Chunk<'a> {
    pub(super) fn parse(kind: u32, content: &'a [u8], format: u32) -> Result<Self, ChunkError> {
        let reader = &mut Reader::new(content);
        let is_structured = format >= FIRST_STRUCTURED_FORMAT;
        let chunk = match kind {
            SETTINGS => read_settings(reader, is_structured)?,
            MESSAGE if is_structured => read_message(reader)?,
            MESSAGE => read_unstructured_message(reader, format)?,
            ENTRY if is_structured => read_entry(reader)?,
            ENTRY => read_unstructured_entry(reader)?,
            RETAINED => Self::Retained(reader.u64()?),
            SUBSCRIPTION if is_structured => read_subscription(reader)?,
            SUBSCRIPTION => read_unstructured_subscription(reader)?,
            SESSION if is_structured => read_session(reader, format)?,
            SESSION => read_unstructured_session(reader)?,
            _ => return Err(ChunkError("has an unknown type")),
        };
        require(reader.is_empty(), WRONG_LENGTH)?;
        Ok(chunk)
    }
}

fn read_settings<'a>(
    reader: &mut Reader<'a>,
    is_structured: bool,
) -> Result<Chunk<'a>, ChunkError> {
    // The number of the newest message starts a structured chunk, and ends an unstructured one.
    if is_structured {
        let _last_message_id = reader.u64()?;
    }
    let is_clean_shutdown = reader.u8()? != 0;
    let id_bytes = reader.u8()?;
    require(
        id_bytes == 8,
        "does not announce message numbers of 8 bytes",
    )?;
    if is_structured {
        // Skip the padding. This chunk has no strings after it.
        read_trailing_strings(reader, [])?;
    } else {
        let _last_message_id = reader.u64()?;
    }
    Ok(Chunk::Settings { is_clean_shutdown })
}

fn read_unstructured_message<'a>(
    reader: &mut Reader<'a>,
    format: u32,
) -> Result<Chunk<'a>, ChunkError> {
    let id = reader.u64()?;
    let mut publisher = Client {
        id: read_string(reader)?,
        ..Client::default()
    };
    if format == 4 {
        publisher.user = read_string(reader)?;
        publisher.port = reader.u16()?;
    }
    let _packet_ids = reader.u32()?;
    let topic = read_string(reader)?;
    let qos = check_qos(reader.u8()?)?;
    let _retain = reader.u8()?;
    let message = Message {
        topic,
        payload: reader.long_string()?,
        qos,
        publisher,
        ..Message::default()
    };
    Ok(Chunk::Message(id, message))
}

fn read_message<'a>(reader: &mut Reader<'a>) -> Result<Chunk<'a>, ChunkError> {
    let id = reader.u64()?;
    let expires_at = read_time(reader)?;
    let payload_bytes = reader.u32()?;
    let _packet_id = reader.u16()?;
    let id_bytes = reader.u16()?;
    let user_bytes = reader.u16()?;
    let topic_bytes = reader.u16()?;
    let port = reader.u16()?;
    let qos = check_qos(reader.u8()?)?;
    let _retain = reader.u8()?;
    let publisher = Client {
        id: reader.bytes(id_bytes.into())?,
        user: reader.bytes(user_bytes.into())?,
        port,
    };
    let topic = reader.bytes(topic_bytes.into())?;
    let payload = reader.bytes(payload_bytes as usize)?;
    let message = Message {
        topic,
        payload,
        properties: read_properties(reader)?,
        qos,
        expires_at,
        publisher,
    };
    Ok(Chunk::Message(id, message))
}

/// The fields that a queue entry has in every format.
struct EntryFields {
    packet_id: u16,
    qos: u8,
    state: u8,
    direction: u8,
    retain: bool,
    is_duplicate: bool,
}

/// The retain flag and the duplicate flag have four bits each.
const FLAG_MASK: u8 = 0x0F;

fn read_unstructured_entry<'a>(reader: &mut Reader<'a>) -> Result<Chunk<'a>, ChunkError> {
    let client_id = read_string(reader)?;
    let id = reader.u64()?;
    let packet_id = reader.u16()?;
    let [qos, retain, direction, state] = reader.u32()?.to_be_bytes();
    let duplicate = reader.u8()?;
    let fields = EntryFields {
        packet_id,
        qos,
        state,
        direction,
        retain: retain & FLAG_MASK != 0,
        is_duplicate: duplicate & FLAG_MASK != 0,
    };
    build_entry_chunk(client_id, id, &fields)
}

fn read_entry<'a>(reader: &mut Reader<'a>) -> Result<Chunk<'a>, ChunkError> {
    let id = reader.u64()?;
    let packet_id = reader.u16()?;
    let id_bytes = reader.u16()?;
    let [qos, state, flags, direction] = reader.u32()?.to_be_bytes();
    let client_id = reader.bytes(id_bytes.into())?;
    // Skip the properties. They hold subscription identifiers, which Menzil takes from the
    // subscriptions instead.
    read_properties(reader)?;
    let fields = EntryFields {
        packet_id,
        qos,
        state,
        direction,
        retain: flags >> 4 != 0,
        is_duplicate: flags & FLAG_MASK != 0,
    };
    build_entry_chunk(client_id, id, &fields)
}

fn build_entry_chunk<'a>(
    client_id: &'a [u8],
    id: MessageId,
    fields: &EntryFields,
) -> Result<Chunk<'a>, ChunkError> {
    // These are mosquitto's numbers for the direction and the state of an entry.
    const INCOMING: u8 = 0;
    const OUTGOING: u8 = 1;
    const RESEND_PUBREL: u8 = 6;
    const WAIT_FOR_PUBCOMP: u8 = 9;
    const QUEUED: u8 = 11;

    require(
        fields.state <= QUEUED && fields.direction <= OUTGOING,
        "has an unknown state",
    )?;
    let stage = match fields.state {
        RESEND_PUBREL | WAIT_FOR_PUBCOMP => DeliveryStage::Released,
        QUEUED if !fields.is_duplicate => DeliveryStage::Queued,
        _ => DeliveryStage::Sent,
    };
    let entry = Entry {
        message: 0,
        qos: check_qos(fields.qos)?,
        retain: fields.retain,
        packet_id: fields.packet_id,
        stage,
    };
    Ok(Chunk::Entry {
        client_id,
        id,
        entry,
        is_incoming: fields.direction == INCOMING,
    })
}

fn read_unstructured_subscription<'a>(reader: &mut Reader<'a>) -> Result<Chunk<'a>, ChunkError> {
    let client_id = read_string(reader)?;
    let subscription = Subscription {
        filter: read_string(reader)?,
        options: Options(0).with_qos(check_qos(reader.u8()?)?),
        id: 0,
    };
    Ok(Chunk::Subscription(client_id, subscription))
}

fn read_subscription<'a>(reader: &mut Reader<'a>) -> Result<Chunk<'a>, ChunkError> {
    let id = reader.u32()?;
    let lengths = [reader.u16()?, reader.u16()?];
    let qos = reader.u8()?;
    let options = reader.u8()?;
    let [client_id, filter] = read_trailing_strings(reader, lengths)?;
    // Keep only No Local and Retain As Published. `Options::BRIDGE` has exactly those bits.
    let options = Options(options & Options::BRIDGE.0).with_qos(check_qos(qos)?);
    let subscription = Subscription {
        filter,
        options,
        id,
    };
    Ok(Chunk::Subscription(client_id, subscription))
}

fn read_unstructured_session<'a>(reader: &mut Reader<'a>) -> Result<Chunk<'a>, ChunkError> {
    let id = read_string(reader)?;
    let _last_packet_id = reader.u16()?;
    // The time of the disconnection is not used. Its size depends on the platform.
    let disconnected_at = reader.bytes(reader.rest().len())?;
    require(matches!(disconnected_at.len(), 4 | 8), WRONG_LENGTH)?;
    Ok(Chunk::Session(Session {
        client: Client {
            id,
            ..Client::default()
        },
        expiry: u32::MAX,
        ..Session::default()
    }))
}

fn read_session<'a>(reader: &mut Reader<'a>, format: u32) -> Result<Chunk<'a>, ChunkError> {
    let expires_at = read_time(reader)?;
    let expiry = reader.u32()?;
    let _last_packet_id = reader.u16()?;
    let id_bytes = reader.u16()?;
    let (port, user_bytes) = match format {
        // Format 5 stores neither the listener's port nor the user name.
        FIRST_STRUCTURED_FORMAT => (0, 0),
        _ => (reader.u16()?, reader.u16()?),
    };
    let [id, user] = read_trailing_strings(reader, [id_bytes, user_bytes])?;
    Ok(Chunk::Session(Session {
        client: Client { id, user, port },
        expiry,
        expires_at,
        ..Session::default()
    }))
}

/// Skips the padding of a structure, and reads the strings that end the chunk.
fn read_trailing_strings<'a, const N: usize>(
    reader: &mut Reader<'a>,
    lengths: [u16; N],
) -> Result<[&'a [u8]; N], ChunkError> {
    let total: usize = lengths.into_iter().map(usize::from).sum();
    let padding = reader.rest().len().checked_sub(total).ok_or(Truncated)?;
    // The fields have an even total size, and a structure is aligned to at most 8 bytes.
    require(padding < 8 && padding.is_multiple_of(2), WRONG_LENGTH)?;
    reader.bytes(padding)?;
    Ok(lengths.map(|length| reader.bytes(length.into()).unwrap_or_default()))
}

fn read_string<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Truncated> {
    let length = reader.u16()?;
    reader.bytes(length.into())
}

/// Reads the properties that may end a chunk.
fn read_properties<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Truncated> {
    if reader.is_empty() {
        return Ok(&[]);
    }
    let length = usize::try_from(reader.varint()?).map_err(|_| Truncated)?;
    reader.bytes(length)
}

/// Reads a time in either byte order. Returns `None` for 0.
fn read_time(reader: &mut Reader<'_>) -> Result<Option<u64>, Truncated> {
    let stored = reader.u64()?;
    // In the wrong byte order, any time before the year 2106 is a larger number.
    let seconds = stored.min(stored.swap_bytes());
    Ok((seconds > 0).then_some(seconds))
}

fn check_qos(qos: u8) -> Result<u8, ChunkError> {
    require(qos <= 2, "has a QoS above 2")?;
    Ok(qos)
}

pub(super) fn require(condition: bool, reason: &'static str) -> Result<(), ChunkError> {
    if condition {
        Ok(())
    } else {
        Err(ChunkError(reason))
    }
}

impl From<Truncated> for ChunkError {
    fn from(_: Truncated) -> Self {
        Self(WRONG_LENGTH)
    }
}
