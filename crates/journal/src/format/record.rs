//! The format of a record: a header with its position, and an opaque payload.
//!
//! Invariant: the header's checksum covers the segment's salt and the record's offset. The *salt*
//! is a random number that changes whenever the file is reused. Therefore neither a stale record in
//! a reused segment nor a copy of a record inside a payload is accepted as valid.
//!
//! ```text
//!  0        4     5     6       8       12       16       20      24              32
//! ┌────────┬─────┬─────┬───────┬───────┬────────┬────────┬───────┬───────────────┬─────────
//! │ length │class│flags│ magic │ shard │ payload│ header │ term  │ index         │ payload…
//! └────────┴─────┴─────┴───────┴───────┴ crc ───┴ crc ───┴───────┴───────────────┴ zeros to 8
//! header crc = crc32c(salt ‖ offset in the segment ‖ header with this field zero)
//! ```
//!
//! Until a record is sealed (its checksums computed), the header checksum field holds its reference
//! count.

use menzil_model::{Class, Position, ShardId};

use crate::layout::{align_to_8, byte_range, checksum, to_usize, u32_at, u64_at, write_field};

/// The size of a record header.
pub(crate) const HEADER_BYTES: u64 = 32;
/// [`HEADER_BYTES`] as a `usize`, for array lengths and slicing.
pub(crate) const HEADER: usize = 32;
/// Records start at multiples of this many bytes.
pub(crate) const ALIGNMENT: u64 = 8;

/// The flag of a placeholder for records that a repair dropped. Its payload starts with the number
/// (u64) of consecutive indexes that it covers. Without a payload it covers one.
pub(crate) const FLAG_DROPPED: u8 = 1;
/// The flag of a record that only fills the space of damaged bytes after a repair. It has no index.
pub(crate) const FLAG_FILLER: u8 = 2;

/// A record that was read: its header and its payload.
pub(crate) type Record = (RecordHeader, Vec<u8>);

/// The fields of a record header, without the header checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) position: Position,
    pub(crate) class: Class,
    pub(crate) flags: u8,
    /// A reserved field. Appends set it to 0.
    pub(crate) term: u32,
    /// The length of the payload.
    pub(crate) length: u32,
    pub(crate) payload_crc: u32,
}

impl RecordHeader {
    /// Returns the size of the record on disk, including its header and padding.
    pub(crate) fn size(&self) -> u64 {
        align_to_8(HEADER_BYTES + u64::from(self.length))
    }

    /// Encodes the header with `references` in the field of the header checksum. The checksum
    /// replaces that reference count once the record's file offset is known.
    pub(crate) fn encode(&self, references: u32) -> [u8; HEADER] {
        let mut bytes = [0; HEADER];
        write_field(&mut bytes, 0, &self.length.to_le_bytes());
        write_field(&mut bytes, 4, &[self.class as u8, self.flags]);
        write_field(&mut bytes, 6, &MAGIC);
        write_field(&mut bytes, 8, &self.position.shard.0.to_le_bytes());
        write_field(
            &mut bytes,
            PAYLOAD_CRC_OFFSET,
            &self.payload_crc.to_le_bytes(),
        );
        write_field(&mut bytes, HEADER_CRC_OFFSET, &references.to_le_bytes());
        write_field(&mut bytes, 20, &self.term.to_le_bytes());
        write_field(&mut bytes, 24, &self.position.index.to_le_bytes());
        bytes
    }

    /// Decodes the header at the start of `record` without verifying its checksum.
    #[inline]
    pub(crate) fn decode_unchecked(record: &[u8]) -> Option<Self> {
        let record = record.first_chunk::<HEADER>()?;
        Some(Self {
            position: Position {
                shard: ShardId(u32_at(record, 8)?),
                index: u64_at(record, 24)?,
            },
            class: Class::from_byte(*record.get(4)?)?,
            flags: *record.get(5)?,
            term: u32_at(record, 20)?,
            length: u32_at(record, 0)?,
            payload_crc: u32_at(record, PAYLOAD_CRC_OFFSET)?,
        })
    }

    /// As [`decode_unchecked`](Self::decode_unchecked), but checks the magic number.
    #[inline]
    pub(crate) fn decode_if_magic_matches(record: &[u8]) -> Option<Self> {
        if record.get(6..8)? != MAGIC {
            return None;
        }
        Self::decode_unchecked(record)
    }

    /// Decodes and verifies the header at `offset` of a segment's bytes. The record must end by
    /// `end`.
    pub(crate) fn decode(segment: &[u8], offset: u64, end: u64, salt: u64) -> Option<Self> {
        let record = byte_range(segment, offset, segment.len() as u64)?;
        let header = Self::decode_verified(record, offset, salt)?;
        (offset.checked_add(header.size())? <= end).then_some(header)
    }

    /// Decodes and verifies the header at the start of `record`, whose offset in the file is
    /// `offset`.
    pub(crate) fn decode_verified(record: &[u8], offset: u64, salt: u64) -> Option<Self> {
        let header = Self::decode_if_magic_matches(record)?;
        has_valid_header_checksum(record, offset, salt).then_some(header)
    }
}

/// Whether `record` starts with a header whose checksum is valid for this offset in the file.
#[inline]
pub(crate) fn has_valid_header_checksum(record: &[u8], offset: u64, salt: u64) -> bool {
    record.first_chunk::<HEADER>().is_some_and(|header| {
        u32_at(header, HEADER_CRC_OFFSET) == Some(header_crc(header, offset, salt))
    })
}

/// Reconstructs a header with one damaged byte by trying every value. Use the result only to
/// identify a lost record: with so many attempts, a wrong header occasionally passes the checksum.
pub(crate) fn correct_one_byte_error(
    record: &[u8],
    offset: u64,
    salt: u64,
) -> Option<RecordHeader> {
    let mut header = [0; HEADER];
    header.copy_from_slice(record.get(..HEADER)?);
    for at in 0..HEADER {
        let damaged = *header.get(at)?;
        for byte in 0..=u8::MAX {
            write_field(&mut header, at, &[byte]);
            if let Some(corrected) = RecordHeader::decode_verified(&header, offset, salt) {
                return Some(corrected);
            }
        }
        write_field(&mut header, at, &[damaged]);
    }
    None
}

/// Returns the payload of `record`, whose header is already decoded, or `None` if it is incomplete.
pub(crate) fn payload<'a>(record: &'a [u8], header: &RecordHeader) -> Option<&'a [u8]> {
    record.get(HEADER..HEADER.checked_add(to_usize(u64::from(header.length)))?)
}

/// The two checksums of a record, as its header stores them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Checksums([u8; 8]);

impl Checksums {
    /// Computes the checksums of the record at the start of `record`, for the given file offset,
    /// and returns them with the record's reference count. The payload's checksum is computed only
    /// if its field in the header is 0.
    #[inline]
    pub(crate) fn compute(
        record: &[u8],
        decoded: &RecordHeader,
        offset: u64,
        salt: u64,
    ) -> Option<(Self, u32)> {
        let mut header = *record.first_chunk::<HEADER>()?;
        let mut payload_crc = decoded.payload_crc;
        if payload_crc == 0 {
            payload_crc = checksum(payload(record, decoded)?);
            // Write the shard and the checksum as one word, for the reason given in `header_crc`.
            let word = u64::from(u32_at(&header, 8)?) | u64::from(payload_crc) << 32;
            write_field(&mut header, 8, &word.to_le_bytes());
        }
        let checksums = u64::from(payload_crc) | u64::from(header_crc(&header, offset, salt)) << 32;
        Some((
            Self(checksums.to_le_bytes()),
            u32_at(&header, HEADER_CRC_OFFSET)?,
        ))
    }

    /// Seals the record at the start of `record`.
    #[inline]
    pub(crate) fn write(self, record: &mut [u8]) {
        write_field(record, PAYLOAD_CRC_OFFSET, &self.0);
    }
}

/// Seals the record at the start of `record`, for the given file offset. Returns the record's
/// reference count.
pub(crate) fn write_checksums(record: &mut [u8], offset: u64, salt: u64) -> Option<u32> {
    let header = RecordHeader::decode_unchecked(record)?;
    let (checksums, references) = Checksums::compute(record, &header, offset, salt)?;
    checksums.write(record);
    Some(references)
}

/// Computes and stores the payload's checksum, which does not depend on the record's offset.
/// Returns `None` if `record` does not start with a complete record.
#[inline]
pub(crate) fn write_payload_checksum(record: &mut [u8]) -> Option<()> {
    let header = RecordHeader::decode_unchecked(record)?;
    let payload_crc = checksum(payload(record, &header)?);
    write_field(record, PAYLOAD_CRC_OFFSET, &payload_crc.to_le_bytes());
    Some(())
}

/// Recomputes only the header checksum, for a record that is copied to another file or offset.
/// Returns `None` if `record` is shorter than a header.
pub(crate) fn write_header_checksum(record: &mut [u8], offset: u64, salt: u64) -> Option<()> {
    let crc = header_crc(record.first_chunk()?, offset, salt);
    write_field(record, HEADER_CRC_OFFSET, &crc.to_le_bytes());
    Some(())
}

/// Returns the number of record indexes that the record stands for: one, unless it is a placeholder
/// that a repair wrote for several lost records.
pub(crate) fn covered_index_count(header: &RecordHeader, payload: &[u8]) -> u64 {
    if header.flags & FLAG_DROPPED == 0 {
        1
    } else {
        u64_at(payload, 0).unwrap_or(1).max(1)
    }
}

fn header_crc(header: &[u8; HEADER], offset: u64, salt: u64) -> u32 {
    // The salt and the offset precede the header.
    const PREFIX_BYTES: usize = 16;

    let mut bytes = [0; PREFIX_BYTES + HEADER];
    write_field(&mut bytes, 0, &salt.to_le_bytes());
    write_field(&mut bytes, 8, &offset.to_le_bytes());
    write_field(&mut bytes, PREFIX_BYTES, header);
    // Clear the 4-byte checksum field with an 8-byte write. The CRC code reads 8-byte words, and
    // the processor stalls when it reads a word that was just written in two parts.
    let cleared = u64_at(header, HEADER_CRC_OFFSET).unwrap_or(0) & !u64::from(u32::MAX);
    write_field(
        &mut bytes,
        PREFIX_BYTES + HEADER_CRC_OFFSET,
        &cleared.to_le_bytes(),
    );
    checksum(&bytes)
}

const PAYLOAD_CRC_OFFSET: usize = 12;
const HEADER_CRC_OFFSET: usize = 16;
const MAGIC: [u8; 2] = *b"mR";

#[cfg(test)]
mod tests {
    use super::*;

    fn record_with_checksums(payload: &[u8], offset: u64, salt: u64) -> (Vec<u8>, RecordHeader) {
        let header = RecordHeader {
            position: Position {
                shard: ShardId(3),
                index: 9,
            },
            class: Class::Message,
            flags: 0,
            term: 0,
            length: u32::try_from(payload.len()).unwrap(),
            payload_crc: 0,
        };
        let mut bytes = header.encode(3).to_vec();
        bytes.extend_from_slice(payload);
        bytes.resize(to_usize(header.size()), 0);
        assert_eq!(write_checksums(&mut bytes, offset, salt), Some(3));
        let header = RecordHeader::decode_unchecked(&bytes).unwrap();
        (bytes, header)
    }

    #[test]
    fn a_sealed_record_is_valid_at_its_offset() {
        let (bytes, header) = record_with_checksums(b"hello", 512, 7);
        assert_eq!(RecordHeader::decode_verified(&bytes, 512, 7), Some(header));
        assert_eq!(payload(&bytes, &header), Some(&b"hello"[..]));
        assert_eq!(checksum(b"hello"), header.payload_crc);
    }

    #[test]
    fn a_record_with_another_salt_or_offset_is_rejected() {
        let (bytes, _) = record_with_checksums(b"hello", 512, 7);
        assert_eq!(RecordHeader::decode_verified(&bytes, 512, 8), None);
        assert_eq!(RecordHeader::decode_verified(&bytes, 520, 7), None);
    }

    #[test]
    fn a_header_with_one_bad_byte_is_corrected() {
        let (bytes, header) = record_with_checksums(b"hello", 512, 7);
        for at in 0..HEADER {
            let mut damaged = bytes.clone();
            damaged[at] = !damaged[at];
            assert_eq!(
                correct_one_byte_error(&damaged, 512, 7),
                Some(header),
                "byte {at}"
            );
        }
        assert_eq!(correct_one_byte_error(&[0; HEADER], 512, 7), None);
    }

    #[test]
    fn every_flipped_header_bit_is_detected() {
        let (bytes, _) = record_with_checksums(b"hello", 512, 7);
        for bit in 0..HEADER * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                RecordHeader::decode_verified(&damaged, 512, 7),
                None,
                "bit {bit}"
            );
        }
    }
}
