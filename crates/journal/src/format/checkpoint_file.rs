//! The format of a checkpoint file: a header with checksums, and an opaque payload.
//!
//! A checkpoint is the state of one shard after the record with the given index.
//!
//! ```text
//!  0       4       8        12  16       24       32            36           40   48
//! ┌───────┬───────┬────────┬───┬────────┬────────┬─────────────┬────────────┬────┬─────────
//! │ magic │version│ shard  │ 0 │ index  │ length │ payload crc │ header crc │ 0  │ payload…
//! └───────┴───────┴────────┴───┴────────┴────────┴─────────────┴────────────┴────┴─────────
//! ```

use std::io;

use menzil_model::ShardId;

use crate::disk::{Disk, DiskFile, read_all};
use crate::format::names::{FileName, NewFile, write_each_atomic};
use crate::layout::{u32_at, u64_at, write_field};

/// Returns the number of bytes that a checkpoint uses in its file, or `None` if its header is
/// damaged.
pub(crate) fn used_bytes(file: &impl DiskFile) -> Option<u64> {
    let mut header = [0; HEADER_BYTES];
    file.read_at(&mut header, 0).ok()?;
    payload_bytes(&header)?.checked_add(HEADER_BYTES as u64)
}

/// Returns the payload length from a header, if the header is valid.
fn payload_bytes(header: &[u8]) -> Option<u64> {
    let mut without_crc = [0; HEADER_BYTES];
    write_field(&mut without_crc, 0, header);
    write_field(&mut without_crc, HEADER_CRC_OFFSET, &[0; 4]);
    let is_valid = header.get(..4)? == MAGIC
        && u32_at(header, 4)? == VERSION
        && u32_at(header, HEADER_CRC_OFFSET)? == crate::layout::checksum(&without_crc);
    if !is_valid {
        return None;
    }
    u64_at(header, 24)
}

/// Returns the payload of a checkpoint file, or `None` if the file is damaged or belongs to another
/// shard or index.
pub(crate) fn decode(bytes: &[u8], shard: ShardId, index: u64) -> Option<&[u8]> {
    let header = bytes.get(..HEADER_BYTES)?;
    let length = usize::try_from(payload_bytes(header)?).ok()?;
    if u32_at(header, 8)? != shard.0 || u64_at(header, 16)? != index {
        return None;
    }
    // On a full disk a checkpoint is written into a preallocated file, so unused bytes may follow
    // it.
    let payload = bytes.get(HEADER_BYTES..HEADER_BYTES.checked_add(length)?)?;
    (crate::layout::checksum(payload) == u32_at(header, PAYLOAD_CRC_OFFSET)?).then_some(payload)
}

/// Returns the bytes after the header of a damaged checkpoint file.
pub(crate) fn payload_without_verifying(bytes: &[u8]) -> &[u8] {
    bytes.get(HEADER_BYTES..).unwrap_or_default()
}

/// Reads the payload from one of the two copies of a checkpoint. Returns `None` if it is damaged.
pub(crate) fn read<D: Disk>(disk: &D, name: FileName) -> io::Result<Option<Vec<u8>>> {
    let (shard, index) = name
        .checkpoint_position()
        .ok_or(io::ErrorKind::InvalidInput)?;
    let bytes = read_all(&disk.open(&name.to_string())?)?;
    Ok(decode(&bytes, shard, index).map(<[u8]>::to_vec))
}

/// Writes one of the two copies of a checkpoint as a new file, without using reserved space.
pub(crate) fn write<D: Disk>(disk: &D, name: FileName, payload: &[&[u8]]) -> io::Result<()> {
    write_each(disk, &[(name, payload)])
}

/// The name of one copy of a checkpoint, and the parts of its payload.
pub(crate) type NamedPayload<'a> = (FileName, &'a [&'a [u8]]);

/// As [`write()`] for each file, with shared syncs.
pub(crate) fn write_each<D: Disk>(disk: &D, payloads: &[NamedPayload<'_>]) -> io::Result<()> {
    let mut headers = Vec::new();
    for (name, payload) in payloads {
        let (shard, index) = name
            .checkpoint_position()
            .ok_or(io::ErrorKind::InvalidInput)?;
        headers.push(encode_header(shard, index, payload));
    }
    let mut files = Vec::new();
    for ((name, payload), header) in payloads.iter().zip(&headers) {
        let name = name.to_string();
        let mut parts = vec![header.as_slice()];
        parts.extend_from_slice(payload);
        files.push(NewFile { name, parts });
    }
    write_each_atomic(disk, &files)
}

pub(crate) fn encode_header(shard: ShardId, index: u64, payload: &[&[u8]]) -> [u8; HEADER_BYTES] {
    let length: u64 = payload.iter().map(|part| part.len() as u64).sum();
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    for part in payload {
        digest.update(part);
    }
    let payload_crc = u32::try_from(digest.finalize()).unwrap_or(u32::MAX);

    let mut header = [0; HEADER_BYTES];
    write_field(&mut header, 0, &MAGIC);
    write_field(&mut header, 4, &VERSION.to_le_bytes());
    write_field(&mut header, 8, &shard.0.to_le_bytes());
    write_field(&mut header, 16, &index.to_le_bytes());
    write_field(&mut header, 24, &length.to_le_bytes());
    write_field(&mut header, PAYLOAD_CRC_OFFSET, &payload_crc.to_le_bytes());
    let header_crc = crate::layout::checksum(&header);
    write_field(&mut header, HEADER_CRC_OFFSET, &header_crc.to_le_bytes());
    header
}

const HEADER_BYTES: usize = 48;
const PAYLOAD_CRC_OFFSET: usize = 32;
const HEADER_CRC_OFFSET: usize = 36;
const MAGIC: [u8; 4] = *b"mChk";
const VERSION: u32 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_round_trips_and_every_flipped_byte_is_detected() {
        let mut bytes = encode_header(ShardId(3), 9, &[b"ab", b"", b"cd"]).to_vec();
        bytes.extend_from_slice(b"abcd");
        assert_eq!(decode(&bytes, ShardId(3), 9), Some(&b"abcd"[..]));
        assert_eq!(decode(&bytes, ShardId(3), 8), None);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(decode(&damaged, ShardId(3), 9), None, "byte {at}");
        }
    }
}
