//! The header of a batch, the unit that one sync makes durable.
//!
//! The body has no checksum, because each record has its own. Invariant: a batch is written only
//! after the previous one was synced, so a valid batch proves that all earlier ones were durable.
//!
//! ```text
//!  0       4    6    8        16        24        32         40      44      48       56  60  64
//! ┌───────┬────┬────┬────────┬─────────┬─────────┬──────────┬───────┬───────┬────────┬───┬───┐
//! │ magic │ver.│cls.│ salt   │ segment │ number  │ previous │length │ count │ offset │sec│crc│
//! └───────┴────┴────┴────────┴─────────┴─────────┴──────────┴───────┴───────┴────────┴───┴───┘
//! then `record_count` records up to `length`, then zeros to the end of the sector
//! ver.      1, or 2 if the zeros continue to the end of the page
//! cls.      one bit for each class of record (message, session or topology) in the batch
//! number    the sequence number of the batch in the journal
//! previous  the segment that holds batch number-1, 0 for none
//! sec       the time of the write, in seconds since 1970; 0 if unknown
//! ```
//!
//! A file's *salt* is a random number that changes whenever the file is reused, so that old data in
//! the file can be recognized.

use menzil_model::Class;

use crate::layout::{
    PAGE, byte_range, checksum, round_up_to_sector, u16_at, u32_at, u64_at, write_field,
};

/// The size of a batch header.
pub(crate) const HEADER_BYTES: u64 = 64;
const HEADER_ARRAY_LENGTH: usize = 64;
/// The length from which a batch is padded to a page boundary, because a write that starts inside a
/// page and continues in new blocks takes up to twice as long.
pub(crate) const PAGE_PADDED_BYTES_MIN: u64 = 32 << 10;

/// The fields of a batch header, without the checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) classes: RecordClassSet,
    pub(crate) salt: u64,
    pub(crate) segment: u64,
    pub(crate) number: u64,
    pub(crate) previous_segment: u64,
    /// The length of the batch, including this header and excluding the padding.
    pub(crate) length: u32,
    pub(crate) record_count: u32,
    pub(crate) offset: u64,
    pub(crate) seconds: u32,
    /// Whether the batch is padded to a page boundary instead of a sector boundary.
    pub(crate) is_page_padded: bool,
}

impl BatchHeader {
    pub(crate) fn encode(&self) -> [u8; HEADER_ARRAY_LENGTH] {
        let mut bytes = [0; HEADER_ARRAY_LENGTH];
        write_field(&mut bytes, 0, &MAGIC);
        let version = if self.is_page_padded {
            VERSION_PAGE_PADDED
        } else {
            VERSION
        };
        write_field(&mut bytes, 4, &version.to_le_bytes());
        write_field(&mut bytes, 6, &self.classes.0.to_le_bytes());
        write_field(&mut bytes, 8, &self.salt.to_le_bytes());
        write_field(&mut bytes, 16, &self.segment.to_le_bytes());
        write_field(&mut bytes, 24, &self.number.to_le_bytes());
        write_field(&mut bytes, 32, &self.previous_segment.to_le_bytes());
        write_field(&mut bytes, 40, &self.length.to_le_bytes());
        write_field(&mut bytes, 44, &self.record_count.to_le_bytes());
        write_field(&mut bytes, 48, &self.offset.to_le_bytes());
        write_field(&mut bytes, 56, &self.seconds.to_le_bytes());
        let crc = checksum(bytes.get(..CRC_OFFSET).unwrap_or_default());
        write_field(&mut bytes, CRC_OFFSET, &crc.to_le_bytes());
        bytes
    }

    /// Decodes the batch header at `offset` of a segment's bytes. If `salt` is `None`, any salt is
    /// accepted.
    pub(crate) fn decode(
        bytes: &[u8],
        offset: u64,
        segment: u64,
        salt: Option<u64>,
    ) -> Option<Self> {
        let batch = Self::decode_without_body(bytes, offset, segment, salt)?;
        let end = offset.checked_add(u64::from(batch.length))?;
        (end <= bytes.len() as u64).then_some(batch)
    }

    /// As [`decode`](Self::decode), but `bytes` need not include the body of the batch.
    pub(crate) fn decode_without_body(
        bytes: &[u8],
        offset: u64,
        segment: u64,
        salt: Option<u64>,
    ) -> Option<Self> {
        let header = byte_range(bytes, offset, offset.checked_add(HEADER_BYTES)?)?;
        Self::decode_from_slice(header, offset, segment, salt)
    }

    /// Decodes a batch header from a slice that starts with it and need not include the body.
    pub(crate) fn decode_from_slice(
        header: &[u8],
        offset: u64,
        segment: u64,
        salt: Option<u64>,
    ) -> Option<Self> {
        if !starts_with_magic(header) {
            return None;
        }
        if salt.is_some_and(|salt| u64_at(header, 8) != Some(salt)) {
            return None;
        }
        let crc = checksum(header.get(..CRC_OFFSET)?);
        let version = u16_at(header, 4)?;
        if u32_at(header, CRC_OFFSET)? != crc || !matches!(version, VERSION | VERSION_PAGE_PADDED) {
            return None;
        }

        let batch = Self {
            classes: RecordClassSet(u16_at(header, 6)?),
            salt: u64_at(header, 8)?,
            segment: u64_at(header, 16)?,
            number: u64_at(header, 24)?,
            previous_segment: u64_at(header, 32)?,
            length: u32_at(header, 40)?,
            record_count: u32_at(header, 44)?,
            offset: u64_at(header, 48)?,
            seconds: u32_at(header, 56)?,
            is_page_padded: version == VERSION_PAGE_PADDED,
        };
        let is_at_expected_location = batch.segment == segment && batch.offset == offset;
        (is_at_expected_location && u64::from(batch.length) >= HEADER_BYTES).then_some(batch)
    }

    /// Returns the offset at which the last record ends.
    pub(crate) fn end_offset(&self) -> u64 {
        self.offset + u64::from(self.length)
    }

    /// Returns the offset at which the next batch starts.
    pub(crate) fn next_batch_offset(&self) -> u64 {
        if self.is_page_padded {
            self.end_offset().next_multiple_of(PAGE)
        } else {
            round_up_to_sector(self.end_offset())
        }
    }

    /// Whether a header with this salt was at least partly written at `offset`.
    pub(crate) fn is_partly_written(bytes: &[u8], offset: u64, salt: u64) -> bool {
        byte_range(bytes, offset, offset.saturating_add(HEADER_BYTES)).is_some_and(|header| {
            header.get(..4) == Some(&MAGIC) && u64_at(header, 8) == Some(salt)
        })
    }
}

/// Whether the bytes start with the magic number of a batch.
pub(crate) fn starts_with_magic(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// A set of record classes (kinds of record, such as message or topology).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct RecordClassSet(u16);

impl RecordClassSet {
    /// The set of all record classes, which are numbered from 1 to 3. It is assumed for lost
    /// records whose classes are unknown.
    pub(crate) const ALL: Self = Self(0b1110);

    pub(crate) fn insert(&mut self, class: Class) {
        self.0 |= 1 << (class as u8);
    }

    pub(crate) fn contains(self, class: Class) -> bool {
        self.0 & (1 << (class as u8)) != 0
    }

    /// Guesses the class of a lost record from the classes in its batch. Topology (definitions such
    /// as queues and bindings) takes precedence, because its loss is the most serious. Otherwise
    /// `hint`, the class in the damaged header, is used if the batch has that class.
    pub(crate) fn guess_class_of_lost_record(self, hint: Option<Class>) -> Class {
        if self.contains(Class::Topology) {
            return Class::Topology;
        }
        match hint {
            Some(class) if self.contains(class) => class,
            _ if self.contains(Class::Message) => Class::Message,
            _ if self.contains(Class::Session) => Class::Session,
            _ => Class::Topology,
        }
    }
}

const CRC_OFFSET: usize = 60;
const MAGIC: [u8; 4] = *b"mBat";
const VERSION: u16 = 1;
const VERSION_PAGE_PADDED: u16 = 2;
