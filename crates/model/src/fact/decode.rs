//! Decoding of facts. Any input yields a fact or an error: decoding never panics, and never
//! allocates based on an unchecked length.
//!
//! A *fact* is the content of a journal record, and a *group* holds several facts, its *parts*.
//!
//! A message's *envelope* is its exchange, routing key and properties, and its *notes* are
//! protocol-specific metadata, which error messages call annotations. Its *extent* gives its size
//! and, for a large body, the *chunk* records that hold the body.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{
    Binding, Chunks, Content, Destination, Entries, Entry, ExchangeDefinition, ExchangeKind,
    Extent, FORMAT_VERSION, Fact, Keys, MessageKey, Packed, PolicyDefinition, Published,
    QueueDefinition, Range, Ranges, RemovalReason, RetainedRecord, SeenKey, SessionChange, flag,
    requeued, tag,
};
use crate::table::TableError;
use crate::wire::{Reader, Truncated};
use crate::{ExchangeId, Message, Name, QueueId, Sequence, Table};

/// Groups are never nested. The limit bounds recursion on corrupt input.
const GROUP_DEPTH_MAX: u8 = 1;

/// An error in decoding a fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FactError {
    /// The input ends too early.
    Truncated,
    /// The input has trailing bytes.
    Trailing,
    /// The record has an unsupported format version.
    Version(u8),
    /// A tag that this version does not know.
    UnknownTag(u8),
    /// A field has an invalid value.
    Invalid(&'static str),
}

impl std::fmt::Display for FactError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Truncated => write!(f, "record is truncated"),
            Self::Trailing => write!(f, "record has trailing bytes"),
            Self::Version(version) if *version < FORMAT_VERSION => write!(
                f,
                "record has format version {version}, but this release reads {FORMAT_VERSION}: use \
                 the Menzil release that wrote this data directory"
            ),
            Self::Version(version) => write!(
                f,
                "record has format version {version}, but this release reads up to \
                 {FORMAT_VERSION}: use a newer Menzil release"
            ),
            Self::UnknownTag(tag) => write!(f, "unknown record type {tag}"),
            Self::Invalid(what) => write!(f, "invalid record: {what}"),
        }
    }
}

impl std::error::Error for FactError {}

impl From<Truncated> for FactError {
    fn from(_: Truncated) -> Self {
        Self::Truncated
    }
}

impl From<TableError> for FactError {
    fn from(_: TableError) -> Self {
        Self::Invalid("field table")
    }
}

impl Fact {
    /// Decodes one fact, which must fill all of `bytes`.
    pub fn decode(bytes: &[u8], content: Content) -> Result<Self, FactError> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            FORMAT_VERSION => decode_body(reader, content, 0),
            version => Err(FactError::Version(version)),
        }
    }
}

/// Decodes a fact, starting at its *tag*, the byte that gives its type. `depth` is the number of
/// groups that enclose it.
fn decode_body(mut reader: Reader<'_>, content: Content, depth: u8) -> Result<Fact, FactError> {
    let fact = match reader.u8()? {
        tag::VIRTUAL_HOST_CREATED => Fact::VirtualHostCreated {
            name: decode_name(&mut reader)?,
        },
        tag::EXCHANGE_DECLARED => Fact::ExchangeDeclared(decode_exchange(&mut reader)?),
        tag::EXCHANGE_DELETED => Fact::ExchangeDeleted {
            id: ExchangeId(reader.varint()?),
        },
        tag::QUEUE_DECLARED => Fact::QueueDeclared(decode_queue(&mut reader)?),
        tag::QUEUE_DELETED => Fact::QueueDeleted {
            id: QueueId(reader.varint()?),
        },
        tag::BOUND => Fact::Bound(decode_binding(&mut reader)?),
        tag::UNBOUND => Fact::Unbound(decode_binding(&mut reader)?),
        tag::POLICY_SET => Fact::PolicySet(PolicyDefinition::decode(&mut reader)?),
        tag::POLICY_CLEARED => Fact::PolicyCleared {
            name: decode_name(&mut reader)?,
            is_operator: reader.u8()? & 1 != 0,
        },
        tag::VIRTUAL_HOST_DELETED => Fact::VirtualHostDeleted,
        tag::CATALOGUED => Fact::Catalogued {
            section: decode_name(&mut reader)?,
            key: (0..reader.varint()?)
                .map(|_| decode_name(&mut reader))
                .collect::<Result<_, _>>()?,
            value: match reader.u8()? {
                0 => None,
                _ => Some(Bytes::copy_from_slice(reader.long_string()?)),
            },
        },
        tag::CHUNK => {
            let rest = reader.bytes(reader.rest().len())?;
            Fact::Chunk(match content {
                Content::Keep => Bytes::copy_from_slice(rest),
                Content::Skip => Bytes::new(),
            })
        }
        tag::PUBLISHED => Fact::Published(decode_published(&mut reader, None, content)?),
        tag::PUBLISHED_KEYED => {
            let keys = Box::new(decode_keys(&mut reader)?);
            Fact::Published(decode_published(&mut reader, Some(keys), content)?)
        }
        tag::NOTED => return decode_with_notes(reader, content),
        tag::SETTLED => Fact::Settled {
            queue: QueueId(reader.varint()?),
            why: decode_removal_reason(&mut reader)?,
            ranges: decode_ranges(&mut reader)?,
        },
        tag::DYING => Fact::Dying {
            queue: QueueId(reader.varint()?),
            why: decode_removal_reason(&mut reader)?,
            ranges: decode_ranges(&mut reader)?,
        },
        tag::ANNOTATED => Fact::Annotated {
            queue: QueueId(reader.varint()?),
            sequence: Sequence(reader.varint()?),
            headers: Table::copy_from(reader.long_string()?)
                .map_err(|_| FactError::Invalid("headers"))?,
        },
        tag::DELIVERING => Fact::Delivering {
            queue: QueueId(reader.varint()?),
            below: Sequence(reader.varint()?),
        },
        fact_tag @ (tag::RETURNED | tag::RETURNED_GROUPED | tag::RETURNED_RUNS) => Fact::Returned {
            queue: QueueId(reader.varint()?),
            entries: requeued::decode(&mut reader, fact_tag)?,
        },
        tag::GROUP if depth < GROUP_DEPTH_MAX => {
            let count = reader.varint()?;
            let mut facts = Vec::new();
            for _ in 0..count {
                let length = decode_length(&mut reader)?;
                let part = Reader::new(reader.bytes(length)?);
                facts.push(decode_body(part, content, depth + 1)?);
            }
            Fact::Group(facts)
        }
        tag::GROUP => return Err(FactError::Invalid("group inside a group")),
        tag::COPIED => {
            let (queue, entries) = decode_packed(&mut reader)?;
            Fact::Copied { queue, entries }
        }
        tag::NUMBERING => Fact::Numbering {
            exchange: reader.varint()?,
            queue: reader.varint()?,
        },
        tag::QUEUE_STATE => Fact::QueueState {
            queue: QueueId(reader.varint()?),
            next: Sequence(reader.varint()?),
            below: Sequence(reader.varint()?),
        },
        tag::PAGE => {
            let (queue, entries) = decode_packed(&mut reader)?;
            Fact::Page { queue, entries }
        }
        tag::SESSION => Fact::Session {
            session: QueueId(reader.varint()?),
            change: SessionChange::decode(&mut reader)?,
        },
        tag::STREAM => Fact::Stream {
            queue: QueueId(reader.varint()?),
            change: super::StreamChange::decode(&mut reader)?,
        },
        tag::RETAINED => Fact::Retained {
            kept: match reader.u8()? {
                0 => None,
                1 => Some(RetainedRecord::decode(&mut reader)?),
                _ => return Err(FactError::Invalid("retained flag")),
            },
            topic: Bytes::copy_from_slice(reader.bytes(reader.rest().len())?),
        },
        tag::SEEN => Fact::Seen {
            queue: QueueId(reader.varint()?),
            keys: decode_deduplication_window(&mut reader)?,
        },
        tag::IDENTITY => Fact::Identity(reader.u64()?),
        tag::FORWARDED => Fact::Forwarded {
            link: reader.u64()?,
            keep: reader.u32()?,
            ids: (0..reader.varint()?)
                .map(|_| reader.u64())
                .collect::<Result<_, _>>()?,
        },
        other => return Err(FactError::UnknownTag(other)),
    };
    if reader.is_empty() {
        Ok(fact)
    } else {
        Err(FactError::Trailing)
    }
}

/// Decodes a published message that is preceded by its notes.
fn decode_with_notes(mut reader: Reader<'_>, content: Content) -> Result<Fact, FactError> {
    let length = decode_length(&mut reader)?;
    let notes = reader.bytes(length)?;
    if reader.rest().first() == Some(&tag::NOTED) {
        return Err(FactError::Invalid("nested annotations"));
    }
    if matches!(content, Content::Keep)
        && let Some(published) = decode_without_envelope(reader.rest(), notes)
    {
        return Ok(Fact::Published(published));
    }
    // Passing the maximum depth rejects a group in place of the message.
    let Fact::Published(mut published) = decode_body(reader, content, GROUP_DEPTH_MAX)? else {
        return Err(FactError::Invalid("annotations without a message"));
    };
    let message = published.message.take();
    published.message =
        message.map(|message| Arc::new(Arc::unwrap_or_clone(message).with_notes(notes)));
    Ok(Fact::Published(published))
}

/// Decodes a message that has only notes and a body, such as a batch of the stream protocol, and
/// copies the body only once. The general path copies it again to add the notes. Returns `None` for
/// any other fact.
fn decode_without_envelope(bytes: &[u8], notes: &[u8]) -> Option<Published> {
    let mut reader = Reader::new(bytes.strip_prefix(&[tag::PUBLISHED])?);
    let extent = decode_extent(&mut reader).ok()?;
    let entries = decode_entries(&mut reader).ok()?;
    let has_no_envelope = reader.short_string().ok()?.is_empty()
        && reader.short_string().ok()?.is_empty()
        && reader.long_string().ok()?.is_empty();
    if !has_no_envelope {
        return None;
    }
    Some(Published {
        message: Some(Message::noted_into(None, notes, reader.rest())),
        extent,
        entries,
        keys: None,
    })
}

fn decode_removal_reason(reader: &mut Reader<'_>) -> Result<RemovalReason, FactError> {
    RemovalReason::from_byte(reader.u8()?).ok_or(FactError::Invalid("settle reason"))
}

fn decode_packed(reader: &mut Reader<'_>) -> Result<(QueueId, Packed), FactError> {
    let queue = QueueId(reader.varint()?);
    let (entries, _) = Packed::read(reader.bytes(reader.rest().len())?)?;
    Ok((queue, entries))
}

pub(super) fn decode_length(reader: &mut Reader<'_>) -> Result<usize, FactError> {
    usize::try_from(reader.varint()?).map_err(|_| FactError::Truncated)
}

fn decode_name(reader: &mut Reader<'_>) -> Result<Name, FactError> {
    Name::new(reader.short_string()?).ok_or(FactError::Invalid("name"))
}

fn decode_table(reader: &mut Reader<'_>) -> Result<Table, FactError> {
    Ok(Table::copy_from(reader.long_string()?)?)
}

fn decode_exchange(reader: &mut Reader<'_>) -> Result<ExchangeDefinition, FactError> {
    let id = ExchangeId(reader.varint()?);
    let name = decode_name(reader)?;
    let kind = ExchangeKind::from_byte(reader.u8()?).ok_or(FactError::Invalid("exchange kind"))?;
    let flags = reader.u8()?;
    Ok(ExchangeDefinition {
        id,
        name,
        kind,
        durable: flags & flag::EXCHANGE_DURABLE != 0,
        auto_delete: flags & flag::EXCHANGE_AUTO_DELETE != 0,
        internal: flags & flag::EXCHANGE_INTERNAL != 0,
        arguments: decode_table(reader)?,
    })
}

fn decode_queue(reader: &mut Reader<'_>) -> Result<QueueDefinition, FactError> {
    let id = QueueId(reader.varint()?);
    let name = decode_name(reader)?;
    let flags = reader.u8()?;
    Ok(QueueDefinition {
        id,
        name,
        durable: flags & flag::QUEUE_DURABLE != 0,
        exclusive: flags & flag::QUEUE_EXCLUSIVE != 0,
        auto_delete: flags & flag::QUEUE_AUTO_DELETE != 0,
        arguments: decode_table(reader)?,
    })
}

fn decode_binding(reader: &mut Reader<'_>) -> Result<Binding, FactError> {
    let source = ExchangeId(reader.varint()?);
    let destination = match reader.u8()? {
        0 => Destination::Queue(QueueId(reader.varint()?)),
        1 => Destination::Exchange(ExchangeId(reader.varint()?)),
        _ => return Err(FactError::Invalid("binding destination")),
    };
    Ok(Binding {
        source,
        destination,
        key: decode_name(reader)?,
        arguments: decode_table(reader)?,
    })
}

fn decode_published(
    reader: &mut Reader<'_>,
    keys: Option<Box<Keys>>,
    content: Content,
) -> Result<Published, FactError> {
    let extent = decode_extent(reader)?;
    let entries = decode_entries(reader)?;
    let message = match content {
        Content::Keep => Some(decode_message(reader, None)?),
        Content::Skip => {
            reader.bytes(reader.rest().len())?;
            None
        }
    };
    Ok(Published {
        message,
        extent,
        entries,
        keys,
    })
}

/// Decodes a message's deduplication keys, each with the queue that it applies to.
fn decode_keys(reader: &mut Reader<'_>) -> Result<Keys, FactError> {
    let at = reader.varint()?;
    let count = reader.varint()?;
    let mut keys = SmallVec::new();
    for _ in 0..count {
        let queue = QueueId(reader.varint()?);
        keys.push((queue, decode_key(reader)?));
    }
    Ok(Keys { at, of: keys })
}

fn decode_key(reader: &mut Reader<'_>) -> Result<MessageKey, FactError> {
    let bytes = reader
        .bytes(size_of::<u128>())?
        .try_into()
        .map_err(|_| FactError::Truncated)?;
    Ok(MessageKey(u128::from_be_bytes(bytes)))
}

fn decode_deduplication_window(reader: &mut Reader<'_>) -> Result<Vec<SeenKey>, FactError> {
    let count = reader.varint()?;
    let mut keys = Vec::new();
    let mut time = 0_u64;
    for _ in 0..count {
        let key = decode_key(reader)?;
        // Each time is stored as the difference from the previous one.
        time = time.wrapping_add(reader.varint()?);
        keys.push(SeenKey { key, at: time });
    }
    Ok(keys)
}

/// Decodes a message that fills the rest of the input. If `spare` is given, its allocation is
/// reused where possible.
pub(super) fn decode_message(
    reader: &mut Reader<'_>,
    spare: Option<Arc<Message>>,
) -> Result<Arc<Message>, FactError> {
    let exchange = reader.short_string()?;
    let routing_key = reader.short_string()?;
    let properties = reader.long_string()?;
    let body = reader.bytes(reader.rest().len())?;
    Ok(Message::copied_into(
        spare,
        exchange,
        routing_key,
        properties,
        body,
    ))
}

pub(super) fn decode_extent(reader: &mut Reader<'_>) -> Result<Extent, FactError> {
    let body_bytes = reader.varint()?;
    let total_bytes = reader.varint()?;
    let invalid = FactError::Invalid("chunk count");
    let count = u32::try_from(reader.varint()?).map_err(|_| invalid)?;
    let first = if count == 0 { 0 } else { reader.varint()? };
    Ok(Extent {
        body_bytes,
        total_bytes,
        chunks: Chunks { first, count },
    })
}

fn decode_entries(reader: &mut Reader<'_>) -> Result<Entries, FactError> {
    let count = reader.varint()?;
    let mut entries = Entries::new();
    for _ in 0..count {
        let queue = QueueId(reader.varint()?);
        let sequence = Sequence(reader.varint()?);
        let expires_at = decode_time(reader)?;
        entries.push(Entry {
            queue,
            sequence,
            expires_at,
            // Only durable entries are written to the journal.
            durable: true,
        });
    }
    Ok(entries)
}

pub(super) fn decode_time(reader: &mut Reader<'_>) -> Result<Option<u64>, FactError> {
    match reader.u8()? {
        0 => Ok(None),
        1 => Ok(Some(reader.varint()?)),
        _ => Err(FactError::Invalid("time flag")),
    }
}

/// Decodes ranges of sequence numbers. Each bound is stored as the difference from the one before.
fn decode_ranges(reader: &mut Reader<'_>) -> Result<Ranges, FactError> {
    let overflow = FactError::Invalid("range");
    let count = reader.varint()?;
    let mut ranges = Ranges::new();
    let mut last = 0_u64;
    for _ in 0..count {
        let first = last.checked_add(reader.varint()?).ok_or(overflow)?;
        last = first.checked_add(reader.varint()?).ok_or(overflow)?;
        ranges.push(Range {
            first: Sequence(first),
            last: Sequence(last),
        });
    }
    Ok(ranges)
}

/// Decodes the message in a record. `part` selects a fact within a group, and is 0 otherwise. For a
/// chunked body, `chunks` holds the contents of the records in [`Extent::chunks`], in order; see
/// [`read_chunk`].
pub fn read_message(
    record: &[u8],
    part: u32,
    chunks: Vec<Bytes>,
) -> Result<Arc<Message>, FactError> {
    let (message, extent) = read_message_and_extent(record, part)?;
    if extent.chunks.count == 0 {
        return Ok(message);
    }
    let bytes: u64 = chunks.iter().map(|chunk| chunk.len() as u64).sum();
    if chunks.len() != extent.chunks.count as usize || bytes != extent.body_bytes {
        return Err(FactError::Invalid("chunks do not match the message body"));
    }
    let name = |bytes| Name::new(bytes).ok_or(FactError::Invalid("name"));
    let exchange = name(message.exchange())?;
    let routing_key = name(message.routing_key())?;
    let properties = message.properties();
    // A limit of 0 keeps the chunks as they are, instead of copying them into one buffer.
    let inline_bytes_max = 0;
    let whole = Message::new(
        &exchange,
        &routing_key,
        properties,
        chunks,
        inline_bytes_max,
    );
    Ok(Arc::new(whole.with_notes(message.notes())))
}

/// Decodes a record's message and its extent. A chunked body is not included.
fn read_message_and_extent(record: &[u8], part: u32) -> Result<(Arc<Message>, Extent), FactError> {
    let missing = FactError::Invalid("no message in the record");
    let mut fact = Fact::decode(record, Content::Keep)?;
    if let Fact::Group(facts) = fact {
        fact = facts.into_iter().nth(part as usize).ok_or(missing)?;
    }
    let Fact::Published(published) = fact else {
        return Err(missing);
    };
    Ok((published.message.ok_or(missing)?, published.extent))
}

/// Returns the result of [`read_without_chunks`] for every part of a record, decoding it only once.
pub fn read_parts(record: &[u8]) -> Result<Vec<Option<Arc<Message>>>, FactError> {
    let message = |fact: &Fact| {
        let Fact::Published(published) = fact else {
            return None;
        };
        published.message.clone()
    };
    let fact = Fact::decode(record, Content::Keep)?;
    Ok(fact.parts().iter().map(message).collect())
}

/// As [`read_message`], but omits a chunked body.
pub fn read_without_chunks(record: &[u8], part: u32) -> Result<Arc<Message>, FactError> {
    let (message, _) = read_message_and_extent(record, part)?;
    Ok(message)
}

/// Returns only the routing key of the message that [`read_message`] would decode.
pub fn read_routing_key(record: &[u8], part: u32) -> Result<Name, FactError> {
    let (message, _) = read_message_and_extent(record, part)?;
    Name::new(message.routing_key()).ok_or(FactError::Invalid("name"))
}

/// As [`read_message`], for a message with an inline body. It is fastest for a record with a single
/// fact, and reuses the allocation of `spare` if possible.
pub fn read_short_message(
    record: &[u8],
    part: u32,
    spare: Option<Arc<Message>>,
) -> Result<Arc<Message>, FactError> {
    let mut reader = Reader::new(record);
    if part != 0 || reader.u8()? != FORMAT_VERSION || reader.u8()? != tag::PUBLISHED {
        return read_message(record, part, Vec::new());
    }
    if decode_extent(&mut reader)?.chunks.count > 0 {
        return Err(FactError::Invalid("chunks do not match the message body"));
    }
    for _ in 0..reader.varint()? {
        // Skip the queue, sequence number and expiry time of each queue entry.
        reader.varint()?;
        reader.varint()?;
        decode_time(&mut reader)?;
    }
    decode_message(&mut reader, spare)
}

/// The content of a chunk record.
pub fn read_chunk(record: &[u8]) -> Result<Bytes, FactError> {
    let fact = Fact::decode(record, Content::Keep)?;
    let Fact::Chunk(bytes) = fact else {
        return Err(FactError::Invalid("no chunk in the record"));
    };
    Ok(bytes)
}
