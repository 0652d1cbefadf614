//! The transfer format of a backup: chunks of files, one file after another.
//!
//! Chunks have no checksums, because the files have their own. Invariant: only journal file names
//! are accepted, so no input can name a path outside the directory.
//!
//! ```text
//! "mBk1" │ name bytes 4 │ data bytes 4 │ length of the file 8 │ offset 8 │ name │ data
//! ```
//!
//! A chunk without a name ends a round (one incremental transfer): its offset field holds the
//! number of the last complete batch. If its length field is [`FINISHED`], no more rounds follow.

use std::io::Read;

use super::BackupError;
use crate::format::names::{FORMAT, FileName};
use crate::layout::{to_u32, to_usize, u32_at, u64_at};

pub(super) const DATA_BYTES_MAX: u64 = 1 << 20;
pub(super) const FINISHED: u64 = 1;

/// A part of a file, or the end of a round.
#[derive(Debug, Default)]
pub struct Chunk {
    /// The file's name; empty at the end of a round.
    pub name: String,
    /// The file's length.
    pub length: u64,
    /// The offset of `data` in the file.
    pub offset: u64,
    /// The contents of this part of the file, at most 1 MiB.
    pub data: Vec<u8>,
}

impl Chunk {
    pub(super) fn encode(&self) -> Vec<u8> {
        [
            MAGIC,
            &to_u32(self.name.len()).to_le_bytes(),
            &to_u32(self.data.len()).to_le_bytes(),
            &self.length.to_le_bytes(),
            &self.offset.to_le_bytes(),
            self.name.as_bytes(),
            &self.data,
        ]
        .concat()
    }

    /// Reads the next chunk of a stream.
    pub fn read(source: &mut dyn Read) -> Result<Self, BackupError> {
        let mut header = [0; HEADER_BYTES];
        source.read_exact(&mut header)?;
        if !header.starts_with(MAGIC) {
            return Err(BackupError::Malformed);
        }
        let name_bytes = u32_at(&header, 4).ok_or(BackupError::Malformed)?;
        let data_bytes = u32_at(&header, 8).ok_or(BackupError::Malformed)?;

        let name = String::from_utf8(read_field(source, name_bytes, NAME_BYTES_MAX)?)
            .map_err(|_| BackupError::Malformed)?;
        let is_valid_name = name.is_empty() || name == FORMAT || is_data_file_name(&name);
        if !is_valid_name {
            return Err(BackupError::Malformed);
        }

        Ok(Self {
            name,
            data: read_field(source, data_bytes, DATA_BYTES_MAX)?,
            length: u64_at(&header, 12).unwrap_or_default(),
            offset: u64_at(&header, 20).unwrap_or_default(),
        })
    }
}

/// Reads `length` bytes, or fails without reading if the length is above its limit.
fn read_field(source: &mut dyn Read, length: u32, length_max: u64) -> Result<Vec<u8>, BackupError> {
    if u64::from(length) > length_max {
        return Err(BackupError::Malformed);
    }
    let mut field = vec![0; to_usize(length.into())];
    source.read_exact(&mut field)?;
    Ok(field)
}

/// Whether a backup directory can have a journal file of this name.
pub fn is_file_name(name: &str) -> bool {
    name == FORMAT
        || is_data_file_name(name)
        || matches!(FileName::parse(name), FileName::Sidecar(_))
}

fn is_data_file_name(name: &str) -> bool {
    matches!(
        FileName::parse(name),
        FileName::Segment(_) | FileName::Cold(_) | FileName::Checkpoint(..)
    )
}

const MAGIC: &[u8] = b"mBk1";
const HEADER_BYTES: usize = 28;
const NAME_BYTES_MAX: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_names_and_oversized_chunks_are_rejected() {
        for (name, bytes) in [
            ("../format", 1),
            ("/x.tmp", 1),
            (FORMAT, DATA_BYTES_MAX + 1),
        ] {
            let sent = Chunk {
                name: name.to_owned(),
                data: vec![0; to_usize(bytes)],
                ..Chunk::default()
            }
            .encode();
            assert!(matches!(
                Chunk::read(&mut &sent[..]),
                Err(BackupError::Malformed)
            ));
        }
    }
}
