//! Changes to a stream's offsets, publishers and consumers, as the journal records them.
//!
//! The stream's messages are recorded separately. The stream lists them in *entries*, each of which
//! covers one or more consecutive offsets.

use super::FactError;
use crate::Name;
use crate::wire::{Reader, Writer as _};

/// A change to a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamChange {
    /// The offsets that cannot be derived from the entries, as stored in a checkpoint.
    Offsets {
        /// The first retained offset.
        first: u64,
        /// The first offset of the newest entry.
        last_entry: u64,
    },
    /// The last message of a named publisher, which is used to detect duplicates, was set or
    /// removed. If a publish caused the change, its messages are in the same journal record.
    Publisher {
        /// The publisher's name.
        name: Name,
        /// The publisher's last message, or `None` if its state was removed.
        last: Option<LastPublish>,
    },
    /// The stored offset of a named consumer was set or removed.
    Consumer {
        /// The consumer's name.
        name: Name,
        /// The last offset that the consumer processed, or `None` if it was removed.
        offset: Option<u64>,
    },
    /// The newest entries were removed so that their messages can be grouped differently. The rest
    /// of the same journal record adds the messages again.
    ///
    /// If `from` is the end of the stream, nothing is removed, and the change only records that
    /// offset.
    Regrouped {
        /// The first offset of the oldest removed entry.
        from: u64,
    },
}

/// The last message of a named publisher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastPublish {
    /// The message's publishing id.
    pub id: u64,
    /// The message's offset.
    pub offset: u64,
}

// The tag byte of each kind of `StreamChange`.
const OFFSETS: u8 = 1;
const PUBLISHER: u8 = 2;
const CONSUMER: u8 = 3;
const REGROUPED: u8 = 4;

impl StreamChange {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Offsets { first, last_entry } => {
                out.put_u8(OFFSETS);
                out.put_varint(*first);
                out.put_varint(*last_entry);
            }
            Self::Publisher { name, last } => {
                out.put_u8(PUBLISHER);
                out.put_short_string(name.as_bytes());
                out.put_u8(last.is_some().into());
                if let Some(last) = last {
                    out.put_varint(last.id);
                    out.put_varint(last.offset);
                }
            }
            Self::Consumer { name, offset } => {
                out.put_u8(CONSUMER);
                out.put_short_string(name.as_bytes());
                out.put_u8(offset.is_some().into());
                if let Some(offset) = offset {
                    out.put_varint(*offset);
                }
            }
            Self::Regrouped { from } => {
                out.put_u8(REGROUPED);
                out.put_varint(*from);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, FactError> {
        Ok(match reader.u8()? {
            OFFSETS => Self::Offsets {
                first: reader.varint()?,
                last_entry: reader.varint()?,
            },
            PUBLISHER => Self::Publisher {
                name: Name::truncated_from(reader.short_string()?),
                last: match reader.u8()? {
                    0 => None,
                    _ => Some(LastPublish {
                        id: reader.varint()?,
                        offset: reader.varint()?,
                    }),
                },
            },
            CONSUMER => Self::Consumer {
                name: Name::truncated_from(reader.short_string()?),
                offset: match reader.u8()? {
                    0 => None,
                    _ => Some(reader.varint()?),
                },
            },
            REGROUPED => Self::Regrouped {
                from: reader.varint()?,
            },
            _ => return Err(FactError::Invalid("stream change")),
        })
    }
}
