//! A publish that imports a message into one queue (ADR 0044).
//!
//! It goes to [`EXCHANGE`], with the queue's name as its routing key and the message's body. The
//! rest of the message is in the header [`HEADER`], and all other properties are ignored:
//!
//! ```text
//! header := earlier bytes:u64  flags:u8  [import:u64  line:u64]  exchange:short
//!           routing key:short  notes:long  stored properties
//! ```
//!
//! `short` and `long` are AMQP strings with a length prefix. The fields in brackets are present if
//! the flag `HAS_ID` is set.

use bytes::Bytes;
use menzil_model::table::write_value;
use menzil_model::wire::{Reader, Truncated, Writer as _};
use menzil_model::{Name, Properties, Value};

use super::{Publish, Refusal};

/// The capability that a broker announces if it imports messages.
pub const CAPABILITY: &str = "menzil.import";
/// The pseudo-exchange to which imports are published. No real exchange can have this name, so a
/// broker without the capability refuses an import.
pub const EXCHANGE: &str = "amq.menzil.import";
/// The binary header that holds an encoded [`ImportedMessage`].
pub const HEADER: &str = "x-menzil-import";
/// The number of an import's latest messages that the broker remembers in order to recognize
/// retries.
pub const RETRY_WINDOW_LINES: u32 = 8192;

/// The maximum size of the encoded header.
const HEADER_BYTES_MAX: usize = 2 << 20;

const DURABLE: u8 = 1;
const HAS_ID: u8 = 2;
const ALLOWS_TRANSIENT: u8 = 4;

/// An imported message without its body. It comes from a client, so every field must be validated.
#[derive(Clone, Copy, Debug)]
pub struct ImportedMessage<'a> {
    /// An upper bound for the bytes that this import has stored before this message. It lets the
    /// broker stop before a stream's size limit discards the import's own messages. The publisher
    /// of `menzil-client` updates it in the encoded header each time that it sends the message.
    pub earlier_bytes: u64,
    /// The exchange that the message was published to; at most 255 bytes.
    pub exchange: &'a [u8],
    /// The message's routing key; at most 255 bytes.
    pub routing_key: &'a [u8],
    /// The message's properties in their stored encoding, including any AMQP 1.0 sections.
    pub properties: &'a [u8],
    /// The message's internal metadata.
    pub notes: &'a [u8],
    /// Whether the message was on disk.
    pub is_durable: bool,
    /// Whether the message may enter a queue that is not durable although it was on disk.
    pub allows_transient: bool,
    /// The identifier by which a retry is recognized. A shovel announces its identifiers with
    /// `confirm.identify` instead.
    pub id: Option<LineId>,
}

/// Identifies a message across the retries of one import.
///
/// An import file has one message on each line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineId {
    /// A random number that the importer chooses.
    pub import: u64,
    /// The message's number in the input.
    pub line: u64,
}

impl<'a> ImportedMessage<'a> {
    /// Builds the publish that imports the message into `queue`.
    pub fn to_publish(self, queue: Name, body: Vec<Bytes>) -> Publish {
        let mut headers = Vec::new();
        headers.put_short_string(HEADER.as_bytes());
        write_value(&mut headers, Value::Binary(&self.encode()));
        let properties = Properties {
            headers: Some(&headers),
            ..Properties::default()
        };
        let mut encoded = Vec::new();
        properties.write(&mut encoded);
        Publish {
            exchange: Name::from(EXCHANGE),
            routing_key: queue,
            mandatory: true,
            properties: encoded.into(),
            body,
        }
    }

    /// Encodes the message as the value of [`HEADER`].
    pub fn encode(&self) -> Vec<u8> {
        let durable = if self.is_durable { DURABLE } else { 0 };
        let has_id = if self.id.is_some() { HAS_ID } else { 0 };
        let transient = if self.allows_transient {
            ALLOWS_TRANSIENT
        } else {
            0
        };
        let mut out = Vec::new();
        out.put_u64(self.earlier_bytes);
        out.push(durable | has_id | transient);
        if let Some(id) = self.id {
            out.put_u64(id.import);
            out.put_u64(id.line);
        }
        out.put_short_string(self.exchange);
        out.put_short_string(self.routing_key);
        out.put_long_string(self.notes);
        out.put(self.properties);
        out
    }

    /// Reads [`HEADER`] in the properties of a publish.
    pub(crate) fn from_properties(properties: &'a [u8]) -> Result<Self, Refusal> {
        let malformed =
            Refusal::InvalidImport("the header x-menzil-import is missing or malformed");
        let mut headers = Properties::of_stored(properties).header_fields();
        match headers.find(|(name, _)| *name == HEADER.as_bytes()) {
            Some((_, Value::Binary(encoded))) if encoded.len() > HEADER_BYTES_MAX => {
                Err(Refusal::InvalidImport(
                    "its metadata exceeds 2 MiB; remove menzil.notes and menzil.amqp1",
                ))
            }
            Some((_, Value::Binary(encoded))) => Self::decode(encoded).or(Err(malformed)),
            _ => Err(malformed),
        }
    }

    fn decode(encoded: &'a [u8]) -> Result<Self, Truncated> {
        let mut reader = Reader::new(encoded);
        let earlier_bytes = reader.u64()?;
        let flags = reader.u8()?;
        let id = if flags & HAS_ID == 0 {
            None
        } else {
            Some(LineId {
                import: reader.u64()?,
                line: reader.u64()?,
            })
        };
        Ok(Self {
            earlier_bytes,
            exchange: reader.short_string()?,
            routing_key: reader.short_string()?,
            notes: reader.long_string()?,
            properties: reader.rest(),
            is_durable: flags & DURABLE != 0,
            allows_transient: flags & ALLOWS_TRANSIENT != 0,
            id,
        })
    }
}
