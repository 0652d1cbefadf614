//! Parses the frames that clients send in the RabbitMQ stream protocol. Bytes after the known
//! fields of a frame are ignored.
//!
//! A *key* is the number of a command. An *entry* is one published message or a batch of them. The
//! *shard* is the state machine of the virtual host.

use menzil_core::{Pairs, StartOffset, StreamAction, StreamEntry, StreamPublish};
use menzil_model::wire::{Reader, Truncated};

use crate::code::Code;
use crate::key::{self, RESPONSE};

/// The maximum number of items in a list of a request. Each item may need a permission check.
const ITEMS_MAX: u32 = 10_000;

/// An error in the input, which closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The frame exceeds the size limit. The field is the frame's size.
    TooLarge(u32),
    /// The frame has this key and version, which identify no supported client command.
    Unknown(u16, u16),
    /// A field is incomplete or invalid.
    Malformed,
}

impl From<Truncated> for FrameError {
    fn from(_: Truncated) -> Self {
        Self::Malformed
    }
}

impl FrameError {
    /// Returns the code to send in the `Close` command.
    pub fn code(self) -> Code {
        match self {
            Self::TooLarge(_) => Code::FrameTooLarge,
            Self::Unknown(..) | Self::Malformed => Code::UnknownFrame,
        }
    }
}

/// A frame without its size, and the input after it.
pub(crate) type SplitFrame<'a> = (&'a [u8], &'a [u8]);

/// Splits off the first frame. `None` while the frame is incomplete.
pub fn split_frame(input: &[u8], bytes_max: u32) -> Result<Option<SplitFrame<'_>>, FrameError> {
    let Some((size, rest)) = input.split_first_chunk() else {
        return Ok(None);
    };
    match u32::from_be_bytes(*size) {
        size if size > bytes_max => Err(FrameError::TooLarge(size)),
        size => Ok(rest.split_at_checked(size as usize)),
    }
}

/// Identifies a request so that its response can be built. The low 32 bits hold the correlation
/// number, and the next 16 bits hold the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag(pub u64);

impl Tag {
    fn new(key: u16, correlation: u32) -> Self {
        Self(u64::from(key) << 32 | u64::from(correlation))
    }

    /// Returns the key and the correlation number.
    pub(crate) fn parts(self) -> (u16, u32) {
        let [_, _, key_high, key_low, correlation @ ..] = self.0.to_be_bytes();
        (
            u16::from_be_bytes([key_high, key_low]),
            u32::from_be_bytes(correlation),
        )
    }
}

/// A frame from a client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the protocol's commands and their fields")]
pub enum Command<'a> {
    PeerProperties(Tag, Pairs<'a>),
    SaslHandshake(Tag),
    Authenticate {
        tag: Tag,
        mechanism: &'a [u8],
        response: &'a [u8],
    },
    Tune {
        frame_max: u32,
        heartbeat_seconds: u32,
    },
    Open {
        tag: Tag,
        virtual_host: &'a [u8],
    },
    /// `ExchangeCommandVersions`, with the highest version of `Deliver` that the client reads.
    Versions(Tag, u16),
    Heartbeat,
    Close(Tag),
    Publish(Publishes<'a>),
    /// A command for the shard.
    Request(Tag, StreamAction<'a>),
}

/// The content of a `Publish` frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publishes<'a> {
    /// The publisher's number.
    pub publisher: u8,
    /// Whether each entry has a filter value, which version 2 of the command adds.
    has_filters: bool,
    entries: &'a [u8],
}

impl<'a> Publishes<'a> {
    /// Appends all entries, or none if the frame is malformed.
    pub fn read_into(&self, publishes: &mut Vec<StreamPublish<'a>>) -> Result<(), FrameError> {
        self.read_part_into(0, usize::MAX, publishes).map(|_| ())
    }

    /// Reads one part of a large frame, by appending the entries that begin within `part_bytes`
    /// bytes of the byte position `start`. Nothing is appended if one of them is malformed.
    ///
    /// Returns the position at which to continue, or `None` after the last entry.
    #[doc(hidden)]
    pub fn read_part_into(
        &self,
        start: usize,
        part_bytes: usize,
        publishes: &mut Vec<StreamPublish<'a>>,
    ) -> Result<Option<usize>, FrameError> {
        let entries = self.entries.get(start..).unwrap_or_default();
        let mut reader = Reader::new(entries);
        let original_len = publishes.len();
        let bytes_after_part = entries.len().saturating_sub(part_bytes);
        while reader.rest().len() > bytes_after_part {
            match self.read_entry(&mut reader) {
                Ok(publish) => publishes.push(publish),
                Err(error) => {
                    publishes.truncate(original_len);
                    return Err(error.into());
                }
            }
        }
        if reader.is_empty() {
            return Ok(None);
        }
        Ok(Some(self.entries.len() - reader.rest().len()))
    }

    #[inline]
    fn read_entry(&self, reader: &mut Reader<'a>) -> Result<StreamPublish<'a>, Truncated> {
        Ok(StreamPublish {
            id: reader.u64()?,
            filter: if self.has_filters {
                read_nullable_string(reader)?
            } else {
                None
            },
            entry: StreamEntry::read(reader)?,
        })
    }
}

impl<'a> Command<'a> {
    /// Parses a frame without its size.
    pub fn parse(frame: &'a [u8]) -> Result<Self, FrameError> {
        let reader = &mut Reader::new(frame);
        let key = reader.u16()?;
        let version = reader.u16()?;
        if !(key::VERSION_MIN..=key::version_max(key)).contains(&version) {
            return Err(FrameError::Unknown(key, version));
        }
        // A command without a response needs no correlation number, so its tag has 0.
        let without_response = |action| Self::Request(Tag::new(key, 0), action);
        Ok(match key {
            key::PUBLISH => {
                // As in RabbitMQ, the count is ignored, and entries are read to the end of the
                // frame.
                let publisher = reader.u8()?;
                let _count = reader.u32()?;
                Self::Publish(Publishes {
                    publisher,
                    has_filters: version == 2,
                    entries: reader.rest(),
                })
            }
            key::HEARTBEAT => Self::Heartbeat,
            // `Tune` is accepted with or without the response bit.
            _ if key & !RESPONSE == key::TUNE => Self::Tune {
                frame_max: reader.u32()?,
                heartbeat_seconds: reader.u32()?,
            },
            key::CREDIT => {
                // This request has no correlation number. Its response must name the subscription,
                // so the tag carries the subscription instead.
                let subscription = reader.u8()?;
                let credit = reader.u16()?;
                Self::Request(
                    Tag::new(key, subscription.into()),
                    StreamAction::Credit {
                        subscription,
                        credit,
                    },
                )
            }
            key::STORE_OFFSET => without_response(StreamAction::StoreOffset {
                name: read_string(reader)?,
                stream: read_string(reader)?,
                offset: reader.u64()?,
            }),
            // This is the client's response to the server's `ConsumerUpdate` request.
            _ if key == RESPONSE | key::CONSUMER_UPDATE => {
                let correlation = reader.u32()?;
                let _code = reader.u16()?;
                without_response(StreamAction::Updated {
                    correlation,
                    start: read_start_offset(reader)?,
                })
            }
            _ => Self::parse_request(Tag::new(key, reader.u32()?), reader)?,
        })
    }

    fn parse_request(tag: Tag, reader: &mut Reader<'a>) -> Result<Self, FrameError> {
        let (key, _) = tag.parts();
        Ok(match key {
            key::PEER_PROPERTIES => Self::PeerProperties(tag, read_pairs(reader)?),
            key::SASL_HANDSHAKE => Self::SaslHandshake(tag),
            key::SASL_AUTHENTICATE => {
                let mechanism = read_string(reader)?;
                // A negative size means null, which is treated as an empty response.
                let size = usize::try_from(reader.i32()?).unwrap_or_default();
                Self::Authenticate {
                    tag,
                    mechanism,
                    response: reader.bytes(size)?,
                }
            }
            key::OPEN => Self::Open {
                tag,
                virtual_host: read_string(reader)?,
            },
            key::CLOSE => Self::Close(tag),
            key::COMMAND_VERSIONS => Self::Versions(tag, read_deliver_version_max(reader)?),
            key => Self::Request(tag, read_action(key, reader)?),
        })
    }
}

/// Reads the client's command versions, and returns the highest version of `Deliver`.
fn read_deliver_version_max(reader: &mut Reader<'_>) -> Result<u16, FrameError> {
    let versions = read_list(reader, |reader| {
        let key = reader.u16()?;
        let _version_min = reader.u16()?;
        let version_max = reader.u16()?;
        Ok((key, version_max))
    })?;
    let deliver = versions.iter().find(|(key, _)| *key == key::DELIVER);
    Ok(deliver.map_or(key::VERSION_MIN, |(_, version_max)| *version_max))
}

/// Reads the fields of a request that the shard executes.
fn read_action<'a>(key: u16, reader: &mut Reader<'a>) -> Result<StreamAction<'a>, FrameError> {
    Ok(match key {
        key::DECLARE_PUBLISHER => StreamAction::DeclarePublisher {
            publisher: reader.u8()?,
            name: read_string(reader)?,
            stream: read_string(reader)?,
        },
        key::DELETE_PUBLISHER => StreamAction::DeletePublisher {
            publisher: reader.u8()?,
        },
        key::QUERY_SEQUENCE => StreamAction::QuerySequence {
            name: read_string(reader)?,
            stream: read_string(reader)?,
        },
        key::SUBSCRIBE => StreamAction::Subscribe {
            subscription: reader.u8()?,
            stream: read_string(reader)?,
            start: read_start_offset(reader)?.ok_or(FrameError::Malformed)?,
            credit: reader.u16()?,
            properties: read_pairs(reader)?,
        },
        key::UNSUBSCRIBE => StreamAction::Unsubscribe {
            subscription: reader.u8()?,
        },
        key::QUERY_OFFSET => StreamAction::QueryOffset {
            name: read_string(reader)?,
            stream: read_string(reader)?,
        },
        key::RESOLVE_OFFSET => StreamAction::ResolveOffset {
            stream: read_string(reader)?,
            start: read_start_offset(reader)?.ok_or(FrameError::Malformed)?,
        },
        key::STATS => StreamAction::Stats {
            stream: read_string(reader)?,
        },
        key::METADATA => StreamAction::Metadata {
            streams: read_list(reader, read_string)?,
        },
        key::CREATE => StreamAction::Create {
            stream: read_string(reader)?,
            arguments: read_pairs(reader)?,
        },
        key::DELETE => StreamAction::Delete {
            stream: read_string(reader)?,
        },
        key::ROUTE => StreamAction::Route {
            routing_key: read_string(reader)?,
            super_stream: read_string(reader)?,
        },
        key::PARTITIONS => StreamAction::Partitions {
            super_stream: read_string(reader)?,
        },
        key::CREATE_SUPER => StreamAction::CreateSuper {
            name: read_string(reader)?,
            partitions: read_list(reader, read_string)?,
            binding_keys: read_list(reader, read_string)?,
            arguments: read_pairs(reader)?,
        },
        key::DELETE_SUPER => StreamAction::DeleteSuper {
            name: read_string(reader)?,
        },
        // `Command::parse` has already refused every other version of an unknown key.
        _ => return Err(FrameError::Unknown(key, key::VERSION_MIN)),
    })
}

/// Reads an offset specification. Returns `None` if it names no offset.
fn read_start_offset(reader: &mut Reader<'_>) -> Result<Option<StartOffset>, FrameError> {
    Ok(Some(match reader.u16()? {
        0 => return Ok(None),
        1 => StartOffset::First,
        2 => StartOffset::Last,
        3 => StartOffset::Next,
        4 => StartOffset::Offset(reader.u64()?),
        5 => StartOffset::Time(u64::try_from(reader.i64()?).unwrap_or_default()),
        _ => return Err(FrameError::Malformed),
    }))
}

/// Reads a string. Returns `None` for a negative length, which means null.
#[inline]
fn read_nullable_string<'a>(reader: &mut Reader<'a>) -> Result<Option<&'a [u8]>, Truncated> {
    match usize::try_from(reader.i16()?) {
        Ok(length) => Ok(Some(reader.bytes(length)?)),
        Err(_) => Ok(None),
    }
}

fn read_string<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Truncated> {
    read_nullable_string(reader).map(Option::unwrap_or_default)
}

/// Reads a list. Some clients omit an empty list at the end of a frame.
fn read_list<'a, T>(
    reader: &mut Reader<'a>,
    read_item: impl Fn(&mut Reader<'a>) -> Result<T, Truncated>,
) -> Result<Vec<T>, FrameError> {
    let count = if reader.is_empty() { 0 } else { reader.u32()? };
    if count > ITEMS_MAX {
        return Err(FrameError::Malformed);
    }
    (0..count).map(|_| Ok(read_item(reader)?)).collect()
}

fn read_pairs<'a>(reader: &mut Reader<'a>) -> Result<Pairs<'a>, FrameError> {
    read_list(reader, |reader| {
        Ok((read_string(reader)?, read_string(reader)?))
    })
}
