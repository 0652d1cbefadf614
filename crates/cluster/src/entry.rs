//! A Raft entry, which consists of metadata and facts.
//!
//! ```text
//! metadata := first_fact count time_ms flags [members]    the entry's context; numbers are varints
//! facts    := (length:u32be fact)*                        the entry's data
//! ```
//! A *fact* is one change of the replicated state. The journal stores each fact as a record,
//! followed by a *trailer* record with the metadata. *Fact indexes* number facts and trailers
//! consecutively, so an entry with n facts uses n + 1 indexes.

use menzil_model::wire::{Reader, Truncated, Writer};

use crate::group::Members;

const FLAG_ENDS_BATCH: u8 = 1;
const FLAG_HAS_MEMBERS: u8 = 2;
/// The size of the length that precedes each fact.
const LENGTH_BYTES: usize = 4;

/// The metadata of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryMetadata {
    pub(crate) first_fact: u64,
    /// The number of facts in the entry.
    pub(crate) fact_count: u64,
    /// When the entry was proposed, by the clock that the group's leader maintains.
    pub(crate) time_ms: u64,
    /// Whether the entry ends a batch of commands. If so, no later fact refers to a chunk of a
    /// message body that was stored up to here.
    pub(crate) ends_batch: bool,
    /// The new membership, if it changes.
    pub(crate) members: Option<Box<Members>>,
}

/// A position in a log, with the group's time and membership at that position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogPoint {
    /// The Raft index and term of the last entry.
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The fact index of its trailer.
    pub(crate) fact: u64,
    pub(crate) time_ms: u64,
    pub(crate) members: Members,
}

impl EntryMetadata {
    /// The fact index of the trailer.
    pub(crate) fn last_fact(&self) -> u64 {
        self.first_fact + self.fact_count
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.first_fact);
        out.put_varint(self.fact_count);
        out.put_varint(self.time_ms);
        let mut flags = 0;
        if self.ends_batch {
            flags |= FLAG_ENDS_BATCH;
        }
        if self.members.is_some() {
            flags |= FLAG_HAS_MEMBERS;
        }
        out.put_u8(flags);
        if let Some(members) = &self.members {
            members.encode(out);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        let first_fact = reader.varint()?;
        let fact_count = reader.varint()?;
        let time_ms = reader.varint()?;
        let flags = reader.u8()?;
        let members = if flags & FLAG_HAS_MEMBERS == 0 {
            None
        } else {
            Some(Box::new(Members::decode(reader)?))
        };
        Ok(Self {
            first_fact,
            fact_count,
            time_ms,
            ends_batch: flags & FLAG_ENDS_BATCH != 0,
            members,
        })
    }
}

impl LogPoint {
    /// Returns the first position of a new group whose state includes the facts up to `fact`.
    pub(crate) fn initial(fact: u64, time_ms: u64, members: Members) -> Self {
        Self {
            index: 1,
            term: 1,
            fact,
            time_ms,
            members,
        }
    }

    /// Advances the position by one entry.
    pub(crate) fn advance(&mut self, term: u64, metadata: &EntryMetadata) {
        self.index += 1;
        self.term = term;
        self.fact = metadata.last_fact();
        self.time_ms = metadata.time_ms;
        if let Some(members) = &metadata.members {
            self.members.clone_from(members);
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.index, self.term, self.fact, self.time_ms] {
            out.put_varint(number);
        }
        self.members.encode(out);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            index: reader.varint()?,
            term: reader.varint()?,
            fact: reader.varint()?,
            time_ms: reader.varint()?,
            members: Members::decode(reader)?,
        })
    }
}

/// Appends one fact, which `encode` writes, to the data of an entry or a checkpoint.
pub(crate) fn push_fact(data: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = data.len();
    data.extend_from_slice(&[0; LENGTH_BYTES]);
    encode(data);
    let length = u32::try_from(data.len() - start - LENGTH_BYTES).unwrap_or(u32::MAX);
    if let Some(prefix) = data.get_mut(start..start + LENGTH_BYTES) {
        prefix.copy_from_slice(&length.to_be_bytes());
    }
}

/// The encoded facts in the data of an entry or a checkpoint, as far as it is well-formed.
pub(crate) fn facts(data: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut reader = Reader::new(data);
    std::iter::from_fn(move || reader.long_string().ok())
}
