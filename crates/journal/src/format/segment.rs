//! The format of a segment: a reusable file of fixed length into which batches are written.
//!
//! A file's *salt* is a random number that distinguishes its current data from data that an earlier
//! use left behind. The end of the log is not stored: the log ends where no batch with the current
//! salt follows. Invariant: the header is synced before the file gets its name, and a reused file
//! gets a new salt.
//!
//! ```text
//!  0        4    6      8        16      24        32                          60  64   512
//! ┌────────┬────┬──────┬────────┬───────┬─────────┬───────────────────────────┬───┬────┬──────
//! │ magic  │ver.│flags │ id     │ salt  │ length  │ 0                         │crc│ 0  │ batch…
//! └────────┴────┴──────┴────────┴───────┴─────────┴───────────────────────────┴───┴────┴──────
//! flags bit 0: newly allocated, so the bytes after the log are zeros
//!       bit 1: a cold file, whose batches are not part of the log's order
//! ```
//!
//! A *cold file* holds the records that compaction has copied out of other files.

use std::sync::Arc;

use crate::layout::{SECTOR, checksum, to_usize, u16_at, u32_at, u64_at, write_field};

/// The size of the segment header, and so the offset of the first batch.
pub(crate) const HEADER_BYTES: u64 = SECTOR;

/// An open segment.
#[derive(Debug)]
pub(crate) struct Segment<F> {
    pub(crate) id: u64,
    pub(crate) salt: u64,
    pub(crate) length: u64,
    pub(crate) file: Arc<F>,
}

impl<F> Clone for Segment<F> {
    fn clone(&self) -> Self {
        Self {
            id: self.id,
            salt: self.salt,
            length: self.length,
            file: Arc::clone(&self.file),
        }
    }
}

/// The fields of a segment header, without the checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) id: u64,
    pub(crate) salt: u64,
    pub(crate) length: u64,
    /// Whether the file was newly allocated, and so contains no stale data.
    pub(crate) is_newly_allocated: bool,
    /// Whether this is a cold (compacted) file rather than a log segment.
    pub(crate) is_cold: bool,
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; to_usize(HEADER_BYTES)];
        write_field(&mut bytes, 0, &MAGIC);
        write_field(&mut bytes, 4, &VERSION.to_le_bytes());
        let mut flags = 0_u16;
        if self.is_newly_allocated {
            flags |= FLAG_NEWLY_ALLOCATED;
        }
        if self.is_cold {
            flags |= FLAG_COLD;
        }
        write_field(&mut bytes, 6, &flags.to_le_bytes());
        write_field(&mut bytes, 8, &self.id.to_le_bytes());
        write_field(&mut bytes, 16, &self.salt.to_le_bytes());
        write_field(&mut bytes, 24, &self.length.to_le_bytes());
        let crc = checksum(bytes.get(..CRC_OFFSET).unwrap_or_default());
        write_field(&mut bytes, CRC_OFFSET, &crc.to_le_bytes());
        bytes
    }

    /// Whether `bytes` look like a slightly damaged segment header: at least two of the magic
    /// number, id and length have the expected values.
    pub(crate) fn looks_like_header(bytes: &[u8], id: u64, length: u64) -> bool {
        let field_matches = [
            bytes.starts_with(&MAGIC),
            u64_at(bytes, 8) == Some(id),
            u64_at(bytes, 24) == Some(length),
        ];
        length > HEADER_BYTES
            && field_matches
                .into_iter()
                .filter(|is_right| *is_right)
                .count()
                >= 2
    }

    /// Decodes the header of segment `id`. Returns `None` if it is damaged or belongs to another
    /// segment.
    pub(crate) fn decode(bytes: &[u8], id: u64) -> Option<Self> {
        let is_intact = bytes.get(..4)? == MAGIC
            && u32_at(bytes, CRC_OFFSET)? == checksum(bytes.get(..CRC_OFFSET)?)
            && u16_at(bytes, 4)? == VERSION
            && u64_at(bytes, 8)? == id;
        if !is_intact {
            return None;
        }
        let flags = u16_at(bytes, 6)?;
        Some(Self {
            id,
            salt: u64_at(bytes, 16)?,
            length: u64_at(bytes, 24)?,
            is_newly_allocated: flags & FLAG_NEWLY_ALLOCATED != 0,
            is_cold: flags & FLAG_COLD != 0,
        })
    }
}

const FLAG_NEWLY_ALLOCATED: u16 = 1;
const FLAG_COLD: u16 = 2;
const CRC_OFFSET: usize = 60;
const MAGIC: [u8; 4] = *b"mSeg";
const VERSION: u16 = 1;
