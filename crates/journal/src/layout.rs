//! Little-endian fields at fixed offsets, alignment, and the checksum of all on-disk data.
//!
//! Invariant: an out-of-bounds read returns `None` and never panics.

/// The unit that a disk writes atomically. Batches start on a sector boundary, so a torn batch
/// cannot damage the committed batch before it.
pub(crate) const SECTOR: u64 = 512;

/// The unit in which the operating system caches and writes files.
pub(crate) const PAGE: u64 = 4096;

/// The limit to which the size in a request for space is reduced, so that sums cannot overflow.
pub(crate) const REQUEST_BYTES_MAX: u64 = 1 << 40;

pub(crate) fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    read_field(bytes, offset).map(u16::from_le_bytes)
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    read_field(bytes, offset).map(u32::from_le_bytes)
}

pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    read_field(bytes, offset).map(u64::from_le_bytes)
}

/// Writes a field at an offset. The buffer must be long enough.
#[inline]
pub(crate) fn write_field(bytes: &mut [u8], offset: usize, value: &[u8]) {
    let target = offset
        .checked_add(value.len())
        .and_then(|end| bytes.get_mut(offset..end));
    debug_assert!(target.is_some(), "a field outside of its layout");
    if let Some(target) = target {
        target.copy_from_slice(value);
    }
}

/// The bytes from `start` to `end`, `None` if they are not all there.
pub(crate) fn byte_range(bytes: &[u8], start: u64, end: u64) -> Option<&[u8]> {
    bytes.get(usize::try_from(start).ok()?..usize::try_from(end).ok()?)
}

/// Computes the CRC-32C of the bytes.
pub(crate) fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

pub(crate) fn align_to_8(length: u64) -> u64 {
    length.next_multiple_of(8)
}

pub(crate) fn round_up_to_sector(length: u64) -> u64 {
    length.next_multiple_of(SECTOR)
}

/// Converts a length that is known to fit in memory. All supported platforms are 64-bit.
pub(crate) fn to_usize(length: u64) -> usize {
    usize::try_from(length).unwrap_or(usize::MAX)
}

/// Converts a length that is known to be below 4 GiB.
pub(crate) fn to_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

fn read_field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset.checked_add(N)?)?.try_into().ok()
}
