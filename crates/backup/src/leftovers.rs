//! Reuses the files of an interrupted download.
//!
//! Invariant: no leftover byte is trusted, because a power cut or another program may have changed
//! it. A block is checked against the hash in its name, and a log object against its *receipt*,
//! which is a line with its key, checksum and description. The caller writes and syncs reused data
//! like downloaded data, so nothing in this module has to be durable.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use menzil_ingest::backup::parts::DOCUMENTS_PATH;

use crate::archive::Archive;
use crate::format::{Block, DATA_BYTES_MAX, LogEntry, Manifest, Piece};
use crate::names::parse_block_name;
use crate::target::{create_directory, remove_directory};

const RECEIPTS: &str = "receipts";
/// The file that lists the offset of each block in the file of documents.
const OFFSETS: &str = "offsets";
/// The documents of another base, in which the same blocks may have other offsets.
const EARLIER_DOCUMENTS: &str = "earlier-documents";
const EARLIER_OFFSETS: &str = "earlier-offsets";

/// The blocks that a mirror's directory may already have.
pub(crate) struct Leftovers {
    directory: PathBuf,
    is_resumed: bool,
    earlier_offsets: BTreeMap<String, u64>,
}

/// The log objects that a mirror's directory may already have.
pub(crate) struct Receipts {
    directory: PathBuf,
    file: File,
    /// The checksum and description of each object, by key.
    by_key: BTreeMap<String, (u64, String)>,
}

impl Leftovers {
    /// Creates `directory` for the base of `manifest`, from the `unfinished` download if there is
    /// one. The keys of the base's log sort after `log_start`.
    pub(crate) fn adopt(
        directory: &Path,
        unfinished: Option<&Path>,
        manifest: &Manifest,
        log_start: &str,
    ) -> io::Result<Self> {
        if let Some(other) = unfinished.filter(|other| *other != directory) {
            fs::rename(other, directory)?;
            let rename = |from, to| fs::rename(directory.join(from), directory.join(to));
            // After a failure, the documents are downloaded again.
            let _ = rename(DOCUMENTS_PATH, EARLIER_DOCUMENTS)
                .and_then(|()| rename(OFFSETS, EARLIER_OFFSETS));
        }
        create_directory(directory)?;

        let writer = log_start.split('/').next().unwrap_or_default();
        let mut receipts = read_receipts(directory);
        receipts.retain(|key, _| !key.starts_with(writer) || key.as_str() >= log_start);
        let logged = receipts
            .into_values()
            .filter_map(|(_, json)| serde_json::from_str::<LogEntry>(&json).ok())
            .flat_map(|entry| entry.pieces);
        let own_files = [RECEIPTS, EARLIER_DOCUMENTS, EARLIER_OFFSETS];
        let mut ends = BTreeMap::from(own_files.map(|name| (directory.join(name), u64::MAX)));
        for piece in manifest.pieces().cloned().chain(logged) {
            let end = ends.entry(directory.join(&piece.file)).or_default();
            *end = piece.end().max(*end);
        }
        trim(directory, &ends)?;

        let offsets: BTreeMap<_, _> = manifest.blocks.iter().filter_map(document_offset).collect();
        fs::write(directory.join(OFFSETS), serde_json::to_vec(&offsets)?)?;
        let earlier = fs::read(directory.join(EARLIER_OFFSETS)).unwrap_or_default();
        Ok(Self {
            directory: directory.to_owned(),
            is_resumed: unfinished.is_some(),
            earlier_offsets: serde_json::from_slice(&earlier).unwrap_or_default(),
        })
    }

    /// Reads a block into `bytes`. Returns false unless the directory has exactly its contents.
    pub(crate) fn read(&self, archive: &Archive, block: &Block, bytes: &mut Vec<u8>) -> bool {
        let Some((_, hash)) = parse_block_name(&block.name) else {
            return false;
        };
        let mut matches = |pieces: &[Piece]| {
            read_pieces(&self.directory, pieces, bytes).is_some()
                && archive.envelope.content_hash(bytes) == hash
        };
        let earlier = self.earlier_offsets.get(hash).map(|offset| Piece {
            file: EARLIER_DOCUMENTS.to_owned(),
            offset: *offset,
            bytes: block.bytes(),
            ..Piece::default()
        });
        self.is_resumed
            && (matches(&block.pieces) || earlier.is_some_and(|piece| matches(&[piece])))
    }

    /// Deletes the documents of the other base. Call it when every block has been written.
    pub(crate) fn finish(self) {
        // A failure only wastes disk space.
        let _ = fs::remove_file(self.directory.join(EARLIER_DOCUMENTS));
    }
}

impl Receipts {
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let path = directory.join(RECEIPTS);
        Ok(Self {
            directory: directory.to_owned(),
            file: File::options().append(true).create(true).open(path)?,
            by_key: read_receipts(directory),
        })
    }

    /// Reads a log object's data into `bytes`, if the directory has it unchanged.
    pub(crate) fn read(&self, key: &str, bytes: &mut Vec<u8>) -> Option<LogEntry> {
        let (expected, json) = self.by_key.get(key)?;
        let entry: LogEntry = serde_json::from_str(json).ok()?;
        read_pieces(&self.directory, &entry.pieces, bytes)?;
        (checksum(key, json, bytes) == *expected).then_some(entry)
    }

    pub(crate) fn add(&self, key: &str, entry: &LogEntry, bytes: &[u8]) -> io::Result<()> {
        let json = serde_json::to_string(entry)?;
        // The line break comes first, so that it ends a torn line.
        let line = format!("\n{key} {} {json}", checksum(key, &json, bytes));
        (&self.file).write_all(line.as_bytes())
    }
}

fn read_receipts(directory: &Path) -> BTreeMap<String, (u64, String)> {
    let parse = |line: &str| {
        let (key, rest) = line.split_once(' ')?;
        let (checksum, json) = rest.split_once(' ')?;
        Some((key.to_owned(), (checksum.parse().ok()?, json.to_owned())))
    };
    let bytes = fs::read(directory.join(RECEIPTS)).unwrap_or_default();
    String::from_utf8_lossy(&bytes)
        .lines()
        .filter_map(parse)
        .collect()
}

fn checksum(key: &str, json: &str, bytes: &[u8]) -> u64 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc64Nvme);
    for part in [key.as_bytes(), json.as_bytes(), bytes] {
        digest.update(part);
    }
    digest.finalize()
}

/// Returns the hash and offset of a block that has only documents.
fn document_offset(block: &Block) -> Option<(&str, u64)> {
    let (_, hash) = parse_block_name(&block.name)?;
    match block.pieces.as_slice() {
        [piece] if piece.file == DOCUMENTS_PATH => Some((hash, piece.offset)),
        _ => None,
    }
}

fn read_pieces(directory: &Path, pieces: &[Piece], bytes: &mut Vec<u8>) -> Option<()> {
    bytes.clear();
    for piece in pieces {
        let start = bytes.len();
        let end = start.checked_add(usize::try_from(piece.bytes).ok()?)?;
        let is_own_file = is_backup_file(&piece.file) || piece.file == EARLIER_DOCUMENTS;
        if end > DATA_BYTES_MAX || !is_own_file {
            return None;
        }
        let file = File::open(directory.join(&piece.file)).ok()?;
        bytes.resize(end, 0);
        file.read_exact_at(bytes.get_mut(start..)?, piece.offset)
            .ok()?;
    }
    Some(())
}

/// Whether a backup can have this file. A name from the store must not lead to any other file.
pub(crate) fn is_backup_file(name: &str) -> bool {
    name == DOCUMENTS_PATH || menzil_journal::backup::is_file_name(name)
}

/// Cuts each file at its offset in `ends`, and deletes everything else. A file with a second link
/// is deleted too, because writing to it would change another directory.
fn trim(directory: &Path, ends: &BTreeMap<PathBuf, u64>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let metadata = fs::symlink_metadata(&path)?;
        if metadata.is_dir() && ends.keys().any(|file| file.parent() == Some(&path)) {
            trim(&path, ends)?;
        } else if metadata.is_dir() {
            remove_directory(&path)?;
        } else if let Some(end) = ends.get(&path)
            && metadata.is_file()
            && metadata.nlink() == 1
        {
            let file = File::options().write(true).open(&path)?;
            file.set_len(metadata.len().min(*end))?;
        } else {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}
