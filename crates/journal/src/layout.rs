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
    /// The library uses the processor's CRC instruction up to this length. Its method for longer
    /// input has a fixed cost that exceeds that of a second such part.
    const SHORT_BYTES_MAX: usize = 256;

    if cfg!(target_arch = "x86_64")
        && bytes.len() > SHORT_BYTES_MAX
        && bytes.len() <= 2 * SHORT_BYTES_MAX
    {
        let (first, second) = bytes.split_at(SHORT_BYTES_MAX);
        let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
        digest.update(first);
        digest.update(second);
        if let Ok(checksum) = u32::try_from(digest.finalize()) {
            return checksum;
        }
    }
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

#[cfg(test)]
mod tests {
    use super::checksum;

    #[test]
    fn the_checksum_is_crc_32c_at_every_length() {
        assert_eq!(checksum(b"123456789"), 0xE306_9283);
        let bytes: Vec<u8> = (0..=u8::MAX).cycle().step_by(7).take(600).collect();
        for length in 0..=bytes.len() {
            let part = &bytes[..length];
            assert_eq!(checksum(part), crc_fast::crc32_iscsi(part), "{length}");
        }
    }
}
