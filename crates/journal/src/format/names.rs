//! File names in the data directory, and atomic writes of small files.
//!
//! Invariant: after a power failure, a file written by `write_atomic` is either complete or absent.

use std::io;

use menzil_model::ShardId;

use crate::disk::{Disk, DiskFile};

/// The parsed name of a file in the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileName {
    Segment(u64),
    /// A file of records that compaction has copied out of other files.
    Cold(u64),
    /// The index file of the segment or cold file with this number, named `directory-N`.
    Sidecar(u64),
    /// A freed segment file that is kept for reuse.
    Spare(u64),
    /// A shard's checkpoint, with the index of the last record that it covers.
    Checkpoint(ShardId, u64),
    CheckpointCopy(ShardId, u64),
    /// A journal file name with the suffix `.tmp`.
    Temporary,
    Other,
}

impl FileName {
    pub(crate) fn parse(name: &str) -> Self {
        if let Some(final_name) = name.strip_suffix(TEMPORARY_SUFFIX) {
            let is_journal_file =
                !final_name.ends_with(TEMPORARY_SUFFIX) && is_own_name(final_name);
            return if is_journal_file || final_name == MANIFEST {
                Self::Temporary
            } else {
                Self::Other
            };
        }

        let number = |text: &str| text.parse::<u64>().ok();
        let parsed = match name.split_once('-') {
            Some(("segment", rest)) => number(rest).map(Self::Segment),
            Some(("cold", rest)) => number(rest).map(Self::Cold),
            Some(("directory", rest)) => number(rest).map(Self::Sidecar),
            Some(("spare", rest)) => number(rest).map(Self::Spare),
            Some(("checkpoint", rest)) => Self::parse_checkpoint(rest),
            _ => None,
        };

        // Accept only the canonical spelling, with its leading zeros.
        parsed
            .filter(|parsed| parsed.to_string() == name)
            .unwrap_or(Self::Other)
    }

    /// Parses the part of a file name after `checkpoint-`.
    fn parse_checkpoint(text: &str) -> Option<Self> {
        let (shard, index) = text.split_once('-')?;
        let shard = ShardId(shard.parse().ok()?);
        Some(match index.strip_suffix(COPY_SUFFIX) {
            Some(index) => Self::CheckpointCopy(shard, index.parse().ok()?),
            None => Self::Checkpoint(shard, index.parse().ok()?),
        })
    }

    /// Returns the names of the two copies of a checkpoint.
    pub(crate) fn checkpoint_files(shard: ShardId, index: u64) -> [Self; 2] {
        [
            Self::Checkpoint(shard, index),
            Self::CheckpointCopy(shard, index),
        ]
    }

    /// Returns the shard and record index, if this names a checkpoint or its copy.
    pub(crate) fn checkpoint_position(self) -> Option<(ShardId, u64)> {
        if let Self::Checkpoint(shard, index) | Self::CheckpointCopy(shard, index) = self {
            return Some((shard, index));
        }
        None
    }
}

impl std::fmt::Display for FileName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Segment(id) => write!(f, "segment-{id:010}"),
            Self::Cold(id) => write!(f, "cold-{id:010}"),
            Self::Sidecar(id) => write!(f, "directory-{id:010}"),
            Self::Spare(id) => write!(f, "spare-{id:010}"),
            Self::Checkpoint(shard, index) => write!(f, "checkpoint-{shard}-{index}"),
            Self::CheckpointCopy(shard, index) => {
                write!(f, "checkpoint-{shard}-{index}{COPY_SUFFIX}")
            }
            Self::Temporary => f.write_str(TEMPORARY_SUFFIX),
            Self::Other => f.write_str("other"),
        }
    }
}

/// Whether this is the name of a journal file, including temporary and quarantined ones.
pub fn is_own_name(name: &str) -> bool {
    let fixed_names = [LOCK, FORMAT, RESUME, RECLAMATION_RESERVE, LOG_RESERVE];
    FileName::parse(name) != FileName::Other
        || fixed_names.contains(&name)
        || CHECKPOINT_RESERVES.contains(&name)
        || INVENTORIES.contains(&name)
        || name
            .strip_prefix(QUARANTINE_PREFIX)
            .is_some_and(is_quarantine_suffix)
}

/// Whether `rest`, the part of a file name after `quarantine-`, has a form that a repair generates:
/// two numbers, or the name of a journal file with an optional number after it.
fn is_quarantine_suffix(rest: &str) -> bool {
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    let is_file =
        |text: &str| !matches!(FileName::parse(text), FileName::Other | FileName::Temporary);
    is_file(rest)
        || rest
            .rsplit_once('-')
            .is_some_and(|(start, end)| is_number(end) && (is_number(start) || is_file(start)))
}

/// Returns an unused name under which to quarantine a file. A directory may be repaired many times.
pub(crate) fn quarantine_name<D: Disk>(disk: &D, name: &str) -> io::Result<String> {
    let names = disk.list()?;
    let mut candidate = format!("{QUARANTINE_PREFIX}{name}");
    let mut number = 1_u64;
    while names.contains(&candidate) {
        number += 1;
        candidate = format!("{QUARANTINE_PREFIX}{name}-{number}");
    }
    Ok(candidate)
}

/// Writes a file atomically: writes and syncs a temporary file, renames it, and syncs the
/// directory.
pub(crate) fn write_atomic<D: Disk>(disk: &D, name: &str, parts: &[&[u8]]) -> io::Result<()> {
    let name = name.to_owned();
    let parts = parts.to_vec();
    write_each_atomic(disk, &[NewFile { name, parts }])
}

/// The name and the contents of a file that is to be written.
pub(crate) struct NewFile<'a> {
    pub(crate) name: String,
    pub(crate) parts: Vec<&'a [u8]>,
}

/// As [`write_atomic`] for each file, with shared syncs. A power failure may keep any of the files.
pub(crate) fn write_each_atomic<D: Disk>(disk: &D, files: &[NewFile<'_>]) -> io::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let written = write_temporary_files(disk, files).and_then(|()| {
        for file in files {
            disk.rename(&temporary_name(&file.name), &file.name)?;
        }
        disk.sync_folder()
    });
    if written.is_err() {
        for file in files {
            // Report the original error. The next open removes a leftover temporary file.
            drop(disk.remove(&temporary_name(&file.name)));
        }
    }
    written
}

fn write_temporary_files<D: Disk>(disk: &D, files: &[NewFile<'_>]) -> io::Result<()> {
    for group in files.chunks(OPEN_FILES_MAX) {
        let mut handles = Vec::new();
        for file in group {
            let handle = disk.create(&temporary_name(&file.name))?;
            write_parts(&handle, &file.parts)?;
            handles.push(handle);
        }
        disk.sync_files(&handles)?;
    }
    Ok(())
}

/// Writes the parts one after the other and syncs the file.
pub(crate) fn write_and_sync(file: &impl DiskFile, parts: &[&[u8]]) -> io::Result<()> {
    write_parts(file, parts)?;
    file.sync_data()
}

fn write_parts(file: &impl DiskFile, parts: &[&[u8]]) -> io::Result<()> {
    let mut offset = 0;
    for part in parts {
        file.write_at(part, offset)?;
        offset += part.len() as u64;
    }
    Ok(())
}

/// Returns the temporary name that a file has until it is complete.
pub(crate) fn temporary_name(name: &str) -> String {
    format!("{name}{TEMPORARY_SUFFIX}")
}

pub(crate) const LOCK: &str = "lock";
pub(crate) const FORMAT: &str = "format";
/// The file that indexes the start of the last segment, so that recovery need not scan that part.
pub(crate) const RESUME: &str = "resume";
/// The name of a backup's manifest. A directory that contains it is a backup or an unfinished
/// restore, and cannot be opened as a data directory.
pub const MANIFEST: &str = "backup-manifest";
/// The names of the two copies of the inventory, which lists the required files.
pub(crate) const INVENTORIES: [&str; 2] = ["inventory", "inventory.copy"];
/// The file that reserves space for one step of space reclamation on a full disk.
pub(crate) const RECLAMATION_RESERVE: &str = "evacuation-reserve";
/// The file that reserves space for the emergency segment: on a full disk, the log continues there
/// while a checkpoint frees the previous segment.
pub(crate) const LOG_RESERVE: &str = "log-reserve";
/// The files that reserve space for checkpoints on a full disk. The journal keeps one file for each
/// shard and one extra file, but at most three. The extra file exists because a checkpoint may free
/// nothing, and the next one still needs space.
pub(crate) const CHECKPOINT_RESERVES: [&str; 3] = [
    "checkpoint-reserve",
    "checkpoint-reserve-2",
    "checkpoint-reserve-3",
];
/// The number of new files that are open and synced at the same time.
const OPEN_FILES_MAX: usize = 32;
const COPY_SUFFIX: &str = ".copy";
const TEMPORARY_SUFFIX: &str = ".tmp";
/// The name prefix of files that a repair or recovery has quarantined.
const QUARANTINE_PREFIX: &str = "quarantine-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_journal_file_names_are_recognized() {
        let numbered = FileName::Cold(7).to_string();
        let unfinished = temporary_name(FORMAT);
        let fixed_names = [LOCK, FORMAT, RESUME, RECLAMATION_RESERVE, LOG_RESERVE];
        let journal_names = fixed_names.into_iter().chain([&*numbered, &*unfinished]);
        for name in journal_names.chain(CHECKPOINT_RESERVES) {
            assert!(is_own_name(name), "{name}");
        }
        assert!(is_own_name("quarantine-0000000003-512"));
        assert!(is_own_name("quarantine-checkpoint-1-7.copy-2.tmp"));
        for name in [
            "holiday.jpg",
            "notes.tmp",
            ".tmp",
            "format.tmp.tmp",
            "segment-7.tmp",
            "quarantine-notes.tmp",
        ] {
            assert!(!is_own_name(name), "{name}");
        }
    }

    #[test]
    fn only_canonical_names_are_parsed() {
        for name in [
            FileName::Segment(7),
            FileName::Cold(7),
            FileName::Sidecar(7),
            FileName::Spare(0),
            FileName::Checkpoint(ShardId(3), 1042),
            FileName::CheckpointCopy(ShardId(3), 1042),
        ] {
            assert_eq!(FileName::parse(&name.to_string()), name);
        }
        assert_eq!(FileName::parse("segment-7"), FileName::Other);
        assert_eq!(
            FileName::parse("segment-0000000007.tmp"),
            FileName::Temporary
        );
        for reserve in CHECKPOINT_RESERVES {
            assert_eq!(FileName::parse(reserve), FileName::Other);
        }
    }
}
