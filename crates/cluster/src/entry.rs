//! A Raft entry: a summary, and the facts that it covers.
//!
//! ```text
//! summary := first_fact count time_ms flags [members]     the entry's context; numbers are varints
//! facts   := (length:u32be fact)*                         the entry's data
//! ```
//! An entry takes one fact index more than it has facts, for its trailer in the journal.

use menzil_model::wire::{Reader, Truncated, Writer};

use crate::group::Members;

/// What an entry says besides its facts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) first_fact: u64,
    pub(crate) count: u64,
    /// The group's time when it was proposed.
    pub(crate) time_ms: u64,
    /// It ends a batch of commands, so no later fact names a chunk before it.
    pub(crate) ends_batch: bool,
    /// The new membership, if it changes.
    pub(crate) members: Option<Box<Members>>,
}

/// How far a log goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Point {
    /// The Raft index and term of the last entry.
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The fact index of its trailer.
    pub(crate) fact: u64,
    pub(crate) time_ms: u64,
    pub(crate) members: Members,
}

impl Summary {
    /// The fact index of the trailer.
    pub(crate) fn last_fact(&self) -> u64 {
        self.first_fact + self.count
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.first_fact);
        out.put_varint(self.count);
        out.put_varint(self.time_ms);
        out.put_u8(u8::from(self.ends_batch) | u8::from(self.members.is_some()) << 1);
        if let Some(members) = &self.members {
            members.encode(out);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        let first_fact = reader.varint()?;
        let count = reader.varint()?;
        let time_ms = reader.varint()?;
        let flags = reader.u8()?;
        let members = (flags & 2 != 0).then(|| Members::decode(reader));
        Ok(Self {
            first_fact,
            count,
            time_ms,
            ends_batch: flags & 1 != 0,
            members: members.transpose()?.map(Box::new),
        })
    }
}

impl Point {
    /// The start of a group whose state has the facts up to that one.
    pub(crate) fn first(fact: u64, time_ms: u64, members: Members) -> Self {
        Self {
            index: 1,
            term: 1,
            fact,
            time_ms,
            members,
        }
    }

    /// Moves on by one entry.
    pub(crate) fn pass(&mut self, term: u64, summary: &Summary) {
        self.index += 1;
        self.term = term;
        self.fact = summary.last_fact();
        self.time_ms = summary.time_ms;
        if let Some(members) = &summary.members {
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
    data.extend_from_slice(&[0; 4]);
    encode(data);
    let length = u32::try_from(data.len() - start - 4).unwrap_or(u32::MAX);
    if let Some(place) = data.get_mut(start..start + 4) {
        place.copy_from_slice(&length.to_be_bytes());
    }
}

/// The encoded facts in the data of an entry or a checkpoint, as far as it is well-formed.
pub(crate) fn facts(data: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut reader = Reader::new(data);
    std::iter::from_fn(move || reader.long_string().ok())
}
