//! Reads mosquitto's persistence file, in the formats 3 to 6 of mosquitto 1.4 to 2.0.
//!
//! ```text
//! file  := "\0\xB5\0mosquitto db"  0:u32  format:u32  chunk*
//! chunk := type:u16 (u32 from format 5)  length:u32  content
//! ```
//!
//! The settings come first, then the messages, each client with references to its queued messages,
//! the subscriptions, and the references to retained messages. The file has no checksum and no end
//! marker, so a changed payload or a truncation between two chunks cannot be detected.
//!
//! The parsed [`Database`] borrows from the file, and its size is linear in the file's size. The
//! exception is that unfinished QoS 2 publishes are routed to their subscribers, which adds up to
//! [`ROUTED_ENTRIES_MAX`] queue entries.

mod chunk;

use std::collections::BTreeMap;
use std::fmt;

use menzil_core::mqtt_import::DeliveryStage;
use menzil_core::{Options, matches};
use menzil_model::wire::Reader;
use sha2::{Digest as _, Sha256};

use self::chunk::{Chunk, MessageId};

const MAGIC: &[u8] = b"\0\xB5\0mosquitto db";

/// The most queue entries that incoming QoS 2 messages may add.
const ROUTED_ENTRIES_MAX: usize = 10_000_000;

/// The content of a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Database<'a> {
    /// The format version, from 3 to 6. Only format 6 has the users and listeners of sessions.
    pub format: u32,
    /// Whether mosquitto wrote the file as it stopped.
    pub is_clean_shutdown: bool,
    /// All stored messages.
    pub messages: Vec<Message<'a>>,
    /// The position in `messages` of each topic's retained message.
    pub retained: BTreeMap<&'a [u8], usize>,
    /// The persistent sessions, by client identifier.
    pub sessions: BTreeMap<&'a [u8], Session<'a>>,
    /// The number of messages and subscriptions that belong to no stored session or topic.
    pub orphan_count: usize,
}

/// The owner of a session, or the publisher of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Client<'a> {
    /// The client identifier; empty for the broker itself.
    pub id: &'a [u8],
    /// The user name; empty if there is none or it is unknown.
    pub user: &'a [u8],
    /// The port of the listener; 0 if it is unknown.
    pub port: u16,
}

/// A stored message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Message<'a> {
    /// The topic name, including any mount point.
    pub topic: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
    /// The properties as on the wire, without their length. They have not been validated.
    pub properties: &'a [u8],
    /// The QoS that it was published with.
    pub qos: u8,
    /// The time at which the message expires, in seconds since 1970.
    pub expires_at: Option<u64>,
    /// The client that published the message. Format 3 stores only its identifier.
    pub publisher: Client<'a>,
}

/// A persistent session.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Session<'a> {
    /// The client that owns the session.
    pub client: Client<'a>,
    /// The session expiry interval in seconds; `u32::MAX` means never.
    pub expiry: u32,
    /// The time at which the session expires, in seconds since 1970.
    pub expires_at: Option<u64>,
    /// The session's subscriptions. Mosquitto does not store shared subscriptions.
    pub subscriptions: Vec<Subscription<'a>>,
    /// The session's messages, in order. Those that were already sent come first.
    pub queue: Vec<Entry>,
    /// The packet identifiers of the client's QoS 2 messages that await PUBREL.
    pub awaiting_pubrel: Vec<u16>,
}

/// A subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscription<'a> {
    /// The topic filter, including any mount point.
    pub filter: &'a [u8],
    /// The QoS, No Local and Retain As Published.
    pub options: Options,
    /// The subscription identifier, or 0.
    pub id: u32,
}

/// A message in a session's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The position in [`Database::messages`].
    pub message: usize,
    /// The QoS of the delivery.
    pub qos: u8,
    /// The retain flag of the delivery.
    pub retain: bool,
    /// The packet identifier, which matters once the message has been sent.
    pub packet_id: u16,
    /// How far the delivery has come.
    pub stage: DeliveryStage,
}

/// Why a file cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// The file is not a persistence file of mosquitto.
    NotADatabase,
    /// The file has this format version, which is too old or too new.
    Format(u32),
    /// The file ends within the header or chunk that starts at this offset.
    Truncated(usize),
    /// The chunk at this offset is invalid, for the given reason.
    Damaged(usize, &'static str),
    /// The unfinished QoS 2 publishes would add too many queue entries.
    TooManyCopies,
}

/// Returns the first 128 bits of the file's SHA-256 hash, which identify its contents.
pub fn digest(file: &[u8]) -> u128 {
    let hash = Sha256::digest(file);
    u128::from_be_bytes(hash.first_chunk().copied().unwrap_or_default())
}

impl<'a> Database<'a> {
    /// Reads a whole file.
    pub fn parse(file: &'a [u8]) -> Result<Self, Error> {
        let mut reader = Reader::new(file);
        let mut builder = Builder::default();
        builder.database.format = read_header(&mut reader)?;
        // The settings chunk is required, so a file that ends before it is reported as truncated.
        while !reader.is_empty() || !builder.has_settings {
            let offset = file.len() - reader.rest().len();
            let (kind, content) = chunk::read_next(&mut reader, builder.database.format)
                .map_err(|_| Error::Truncated(offset))?;
            Chunk::parse(kind, content, builder.database.format)
                .and_then(|chunk| builder.add(chunk))
                .map_err(|chunk::ChunkError(reason)| Error::Damaged(offset, reason))?;
        }
        builder.finish()
    }

    /// Routes a QoS 2 message that awaits PUBREL to the matching sessions, and returns the number
    /// of queue entries added. `position` is the message's position in `messages`.
    ///
    /// This is needed because mosquitto routes such a message at PUBREL, whereas Menzil routes it
    /// at PUBLISH.
    fn route_unreleased(&mut self, position: usize, retain: bool) -> usize {
        let Some(message) = self
            .messages
            .get(position)
            .filter(|message| !message.topic.is_empty())
        else {
            return 0;
        };
        if retain && message.payload.is_empty() {
            self.retained.remove(message.topic);
        } else if retain {
            self.retained.insert(message.topic, position);
        }

        let mut count = 0;
        for session in self.sessions.values_mut() {
            let is_publisher = session.client.id == message.publisher.id;
            // A session gets one copy, with the highest QoS of its matching subscriptions.
            let subscription = session
                .subscriptions
                .iter()
                .filter(|subscription| !(is_publisher && subscription.options.no_local()))
                .filter(|subscription| matches(subscription.filter, message.topic))
                .max_by_key(|subscription| subscription.options.qos());
            if let Some(Subscription { options, .. }) = subscription
                && options.qos() > 0
            {
                count += 1;
                session.queue.push(Entry {
                    message: position,
                    qos: options.qos(),
                    retain: retain && options.retain_as_published(),
                    packet_id: 0,
                    stage: DeliveryStage::Queued,
                });
            }
        }
        count
    }
}

/// Reads the file's header, and returns the format version.
fn read_header(reader: &mut Reader<'_>) -> Result<u32, Error> {
    // A file that ends within the magic bytes is reported as truncated.
    let file = reader.rest();
    if !file.starts_with(MAGIC) && !MAGIC.starts_with(file) {
        return Err(Error::NotADatabase);
    }
    // The checksum after the magic bytes is always 0.
    let format = reader
        .bytes(MAGIC.len() + size_of::<u32>())
        .and_then(|_| reader.u32());
    match format.map_err(|_| Error::Truncated(0))? {
        format @ 3..=6 => Ok(format),
        format => Err(Error::Format(format)),
    }
}

/// Resolves the references between chunks.
#[derive(Default)]
struct Builder<'a> {
    database: Database<'a>,
    has_settings: bool,
    positions: BTreeMap<MessageId, MessagePosition>,
    incoming: Vec<IncomingPublish>,
}

struct MessagePosition {
    /// The position in [`Database::messages`].
    position: usize,
    /// Whether any chunk refers to the message.
    is_used: bool,
}

/// A QoS 2 message that awaits PUBREL.
struct IncomingPublish {
    /// The position in [`Database::messages`].
    message: usize,
    retain: bool,
}

impl<'a> Builder<'a> {
    fn add(&mut self, chunk: Chunk<'a>) -> Result<(), chunk::ChunkError> {
        // The settings must be the first chunk, and must occur only once.
        let is_settings = matches!(chunk, Chunk::Settings { .. });
        let is_first = !self.has_settings;
        chunk::require(is_settings == is_first, "is out of order")?;

        match chunk {
            Chunk::Settings { is_clean_shutdown } => {
                self.has_settings = true;
                self.database.is_clean_shutdown = is_clean_shutdown;
            }
            Chunk::Message(id, message) => {
                let position = MessagePosition {
                    position: self.database.messages.len(),
                    is_used: false,
                };
                let previous = self.positions.insert(id, position);
                self.database.messages.push(message);
                chunk::require(previous.is_none(), "repeats the number of a message")?;
            }
            Chunk::Session(session) => {
                let previous = self.database.sessions.insert(session.client.id, session);
                chunk::require(previous.is_none(), "repeats a client identifier")?;
            }
            Chunk::Subscription(client_id, subscription) => {
                match self.database.sessions.get_mut(client_id) {
                    Some(session) => session.subscriptions.push(subscription),
                    None => self.database.orphan_count += 1,
                }
            }
            Chunk::Retained(id) => {
                if let Some(position) = self.resolve_reference(id)?
                    && let Some(message) = self.database.messages.get(position)
                {
                    self.database.retained.insert(message.topic, position);
                }
            }
            Chunk::Entry {
                client_id,
                id,
                entry,
                is_incoming,
            } => {
                self.add_entry(client_id, id, entry, is_incoming)?;
            }
        }
        Ok(())
    }

    /// Adds a message to a session, either as a publish from its client or as a delivery to it.
    fn add_entry(
        &mut self,
        client_id: &[u8],
        id: MessageId,
        entry: Entry,
        is_incoming: bool,
    ) -> Result<(), chunk::ChunkError> {
        let Some(message) = self.resolve_reference(id)? else {
            return Ok(());
        };
        let session = self
            .database
            .sessions
            .get_mut(client_id)
            .ok_or(chunk::ChunkError("refers to a missing client"))?;
        if is_incoming {
            session.awaiting_pubrel.push(entry.packet_id);
            self.incoming.push(IncomingPublish {
                message,
                retain: entry.retain,
            });
        } else {
            session.queue.push(Entry { message, ..entry });
        }
        Ok(())
    }

    /// Marks a message as used, and returns its position.
    ///
    /// Returns `None` for a missing message before format 6, because older versions of mosquitto
    /// wrote references to `$SYS` messages without the messages.
    fn resolve_reference(&mut self, id: MessageId) -> Result<Option<usize>, chunk::ChunkError> {
        let Some(message) = self.positions.get_mut(&id) else {
            self.database.orphan_count += 1;
            chunk::require(self.database.format < 6, "refers to a missing message")?;
            return Ok(None);
        };
        message.is_used = true;
        Ok(Some(message.position))
    }

    fn finish(self) -> Result<Database<'a>, Error> {
        let mut database = self.database;
        database.orphan_count += self
            .positions
            .values()
            .filter(|message| !message.is_used)
            .count();
        for session in database.sessions.values_mut() {
            mark_earlier_entries_sent(&mut session.queue);
        }

        let mut routed_entries = 0;
        for publish in self.incoming {
            routed_entries += database.route_unreleased(publish.message, publish.retain);
            if routed_entries > ROUTED_ENTRIES_MAX {
                return Err(Error::TooManyCopies);
            }
        }
        Ok(database)
    }
}

/// Marks each queued entry that precedes a sent one as sent, so that the sent entries come first.
fn mark_earlier_entries_sent(queue: &mut [Entry]) {
    let Some(last_sent) = queue
        .iter()
        .rposition(|entry| entry.stage != DeliveryStage::Queued)
    else {
        return;
    };
    for entry in queue.iter_mut().take(last_sent) {
        if entry.stage == DeliveryStage::Queued {
            entry.stage = DeliveryStage::Sent;
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ADVICE: &str = "stop mosquitto, and copy the file again in binary mode";
        match self {
            Self::NotADatabase => f.write_str(
                "this is not a persistence file of mosquitto: name the file that persistence_file \
                 sets, mosquitto.db by default",
            ),
            Self::Format(format @ ..3) => write!(
                f,
                "format {format} is too old: let mosquitto 1.4 to 2.0 load and save the file"
            ),
            Self::Format(format) => write!(
                f,
                "format {format} is newer than this version of Menzil, which reads the formats 3 \
                 to 6 of mosquitto 1.4 to 2.0"
            ),
            Self::Truncated(offset) => write!(
                f,
                "the file is truncated in the part that starts at byte {offset}: {ADVICE}"
            ),
            Self::Damaged(offset, reason) => write!(
                f,
                "the file is damaged: the part at byte {offset} {reason}; {ADVICE}"
            ),
            Self::TooManyCopies => write!(
                f,
                "unfinished QoS 2 publishes have more than {ROUTED_ENTRIES_MAX} recipients: \
                 let their publishers reconnect to mosquitto first"
            ),
        }
    }
}

impl std::error::Error for Error {}
