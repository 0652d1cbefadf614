//! Cuts a sequence of rows into parts for a backup.
//!
//! The key and the size of a row decide whether it ends a part. Adding or deleting rows therefore
//! changes only the parts around them, and a backup can reuse all other parts.

/// The mean size of a part.
const PART_BYTES_MEAN: u64 = 1 << 20;
/// A part also ends with the row that reaches this size.
const PART_BYTES_MAX: usize = 4 << 20;

/// Collects the rows of one part at a time.
pub struct Cutter<T> {
    rows: Vec<T>,
    bytes: usize,
}

impl<T> Default for Cutter<T> {
    fn default() -> Self {
        Self {
            rows: Vec::new(),
            bytes: 0,
        }
    }
}

impl<T> Cutter<T> {
    /// Adds a row, and returns the part if the row ends it.
    pub fn push(&mut self, key: u64, bytes: usize, row: T) -> Option<Vec<T>> {
        self.rows.push(row);
        self.bytes += bytes;
        let is_boundary = hash(key) % PART_BYTES_MEAN < bytes as u64;
        if is_boundary || self.bytes >= PART_BYTES_MAX {
            return self.end_part();
        }
        None
    }

    /// Returns the rows since the last part, if there are any.
    pub fn end_part(&mut self) -> Option<Vec<T>> {
        let Self { rows, .. } = std::mem::take(self);
        (!rows.is_empty()).then_some(rows)
    }
}

/// The checksum is squared, because it is linear and would repeat the patterns of regular keys.
fn hash(key: u64) -> u64 {
    u64::from(crc_fast::crc32_iscsi(&key.to_be_bytes())).pow(2) >> 22
}
