//! The journal records of a replica that are not facts.
//!
//! ```text
//! record  := 0xC1 tag fields              a fact begins with its version, which is lower
//! Trailer := index term commit metadata   follows the facts of an entry; without it they are void
//! Vote    := term node
//! Start   := group vote point offsets     the shard is that replica; its state so far is at `point`
//! Staged  := group                        a snapshot that is being received; only in a checkpoint
//! Retired := 0 | 1 group vote             the shard is unused, and perhaps remembers its last vote
//! ```
//! A replica's checkpoint begins with `Start`, `Staged` or `Retired`. A trailer whose index is not
//! above the previous trailer's index supersedes the entries from that index on; nothing is erased.

use menzil_model::wire::{Reader, Truncated, Writer};

use crate::entry::{EntryMetadata, LogPoint};
use crate::error::ReplicaError;
use crate::group::{GroupId, NodeId};
use crate::offsets::Offsets;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    Trailer {
        index: u64,
        term: u64,
        /// An index that was known to be committed; at most `index`.
        commit: u64,
        metadata: EntryMetadata,
    },
    Vote(Vote),
    Start(ReplicaStart),
    Staged(GroupId),
    Retired(Option<Tombstone>),
}

/// The current term, and the node that this replica has voted for in that term. `node` is 0 if the
/// replica has not voted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Vote {
    pub(crate) term: u64,
    pub(crate) node: NodeId,
}

/// The starting position of a replica: its vote, and how much of the log its state includes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaStart {
    pub(crate) group: GroupId,
    pub(crate) vote: Vote,
    pub(crate) point: LogPoint,
    pub(crate) offsets: Offsets,
}

/// The record that remains after a replica is dropped. It keeps the node from creating an empty
/// replica of the group again, and from voting twice in a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tombstone {
    pub(crate) group: GroupId,
    pub(crate) vote: Vote,
}

/// Whether a journal record, or an item of a checkpoint, belongs to replication and is no fact.
pub fn is_replica_record(payload: &[u8]) -> bool {
    payload.first() == Some(&MARKER)
}

impl Vote {
    /// Returns this vote, or an empty vote in `term` if that term is later.
    pub(crate) fn with_min_term(self, term: u64) -> Self {
        self.max(Self { term, node: 0 })
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.put_varint(self.term);
        out.put_u64(self.node);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            term: reader.varint()?,
            node: reader.u64()?,
        })
    }
}

impl Record {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(MARKER);
        match self {
            Self::Trailer {
                index,
                term,
                commit,
                metadata,
            } => {
                out.put_u8(TRAILER);
                for number in [index, term, commit] {
                    out.put_varint(*number);
                }
                metadata.encode(out);
            }
            Self::Vote(vote) => {
                out.put_u8(VOTE);
                vote.encode(out);
            }
            Self::Start(start) => {
                out.put_u8(START);
                out.put_varint(start.group.0);
                start.vote.encode(out);
                start.point.encode(out);
                start.offsets.encode(out);
            }
            Self::Staged(group) => {
                out.put_u8(STAGED);
                out.put_varint(group.0);
            }
            Self::Retired(tombstone) => {
                out.put(&[RETIRED, u8::from(tombstone.is_some())]);
                if let Some(Tombstone { group, vote }) = tombstone {
                    out.put_varint(group.0);
                    vote.encode(out);
                }
            }
        }
    }

    /// Decodes a replication record. Returns `None` if the payload is a fact.
    pub(crate) fn decode(payload: &[u8]) -> Result<Option<Self>, ReplicaError> {
        let [MARKER, tag, fields @ ..] = payload else {
            return Ok(None);
        };
        match Self::decode_fields(*tag, &mut Reader::new(fields)) {
            Ok(Some(record)) => Ok(Some(record)),
            Ok(None) => Err(ReplicaError::UnknownRecord { tag: *tag }),
            Err(Truncated) => Err(ReplicaError::TruncatedRecord),
        }
    }

    /// Decodes the fields that follow `tag`. Returns `None` if the tag is unknown.
    fn decode_fields(tag: u8, reader: &mut Reader<'_>) -> Result<Option<Self>, Truncated> {
        Ok(Some(match tag {
            TRAILER => Self::Trailer {
                index: reader.varint()?,
                term: reader.varint()?,
                commit: reader.varint()?,
                metadata: EntryMetadata::decode(reader)?,
            },
            VOTE => Self::Vote(Vote::decode(reader)?),
            START => Self::Start(ReplicaStart {
                group: GroupId(reader.varint()?),
                vote: Vote::decode(reader)?,
                point: LogPoint::decode(reader)?,
                offsets: Offsets::decode(reader)?,
            }),
            STAGED => Self::Staged(GroupId(reader.varint()?)),
            RETIRED if reader.u8()? == 0 => Self::Retired(None),
            RETIRED => Self::Retired(Some(Tombstone {
                group: GroupId(reader.varint()?),
                vote: Vote::decode(reader)?,
            })),
            _ => return Ok(None),
        }))
    }
}

const MARKER: u8 = 0xC1;
const TRAILER: u8 = 1;
const VOTE: u8 = 2;
const START: u8 = 3;
const STAGED: u8 = 4;
const RETIRED: u8 = 5;

#[cfg(test)]
mod tests;
