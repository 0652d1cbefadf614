//! Lists the files of a data directory, reads their headers and sidecars (index files), and takes
//! the directory's lock.
//!
//! Listing changes nothing and leaves all decisions to the caller. Invariant: segments are ordered
//! by the number of their first batch, because file numbers only identify them.
//!
//! The *inventory* lists the files that the data directory must have. A *cold file* holds the
//! records that compaction has copied out of other files. A file's *salt* is a random number that
//! changes whenever the file is reused, so that old data in the file can be recognized.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use menzil_model::{Map, ShardId};

use crate::disk::{Disk, DiskFile, read_all};
use crate::error::OpenError;
use crate::format::batch::BatchHeader;
use crate::format::checkpoint_file;
use crate::format::inventory::FileInventory;
use crate::format::names::{FORMAT, FileName, LOCK, is_own_name, write_atomic};
use crate::format::segment::{self, Segment, SegmentHeader};
use crate::format::version::{
    FORMAT_NAME, FORMAT_VERSION, FORMAT_WITHOUT_INVENTORY, format_file_content,
};
use crate::index::contents::FileIndex;
use crate::index::sidecar;
use crate::layout::{SECTOR, byte_range, round_up_to_sector, to_usize};
use crate::recovery::resume_file;
use crate::recovery::scan::Scanner;

/// The files of a data directory.
#[derive(Debug)]
pub(crate) struct DirectoryListing<F> {
    /// All file names in the directory.
    pub(crate) names: BTreeSet<String>,
    pub(crate) inventory: FileInventory,
    /// The record indexes of missing data files, read from the sidecars (index files) that they
    /// left behind.
    pub(crate) orphaned_sidecars: BTreeMap<FileName, FileIndex>,
    /// Segments with batches, in log order.
    pub(crate) used_segments: Vec<SegmentFile<F>>,
    /// Segments without batches, by number.
    pub(crate) unused_segments: Vec<SegmentFile<F>>,
    /// Cold (compacted) files, ordered by file number.
    pub(crate) cold_files: Vec<SegmentFile<F>>,
    /// The file numbers of the freed segments that are kept for reuse.
    pub(crate) spares: Vec<u64>,
    pub(crate) sidecars: Vec<u64>,
    /// The content of the `resume` file, which tells recovery how much of the last segment it can
    /// skip.
    pub(crate) resume_file: Vec<u8>,
    pub(crate) temporaries: Vec<String>,
    pub(crate) checkpoints: FoundCheckpoints,
    /// A number higher than that of any file.
    pub(crate) next_id: u64,
}

/// An open segment or cold (compacted) file, with the information from its header and its sidecar
/// (index file).
#[derive(Debug)]
pub(crate) struct SegmentFile<F> {
    pub(crate) segment: Segment<F>,
    /// Whether the file was newly allocated, and so contains no stale data.
    pub(crate) is_newly_allocated: bool,
    /// Whether the header is damaged. The salt then comes from a batch header.
    pub(crate) has_damaged_header: bool,
    /// The header of the first batch, if it is intact.
    pub(crate) first_batch_header: Option<BatchHeader>,
    /// The number of the first batch, or 0 if the file has none.
    pub(crate) first_batch: u64,
    /// The index of the file's records, if it has a valid sidecar (index file).
    pub(crate) sidecar_index: Option<FileIndex>,
}

/// An intact checkpoint: the state of a shard after its record `index`.
#[derive(Debug)]
pub(crate) struct StoredCheckpoint {
    pub(crate) shard: ShardId,
    pub(crate) index: u64,
    pub(crate) payload: Vec<u8>,
}

/// The checkpoints in the data directory.
#[derive(Debug, Default)]
pub(crate) struct FoundCheckpoints {
    /// The newest intact checkpoint of each shard, with its payload, ordered by shard.
    pub(crate) newest: Vec<StoredCheckpoint>,
    /// Damaged or absent files of the `newest` checkpoints. The other copy of each is intact.
    pub(crate) bad_copies: Vec<FileName>,
    /// The files of checkpoints that a newer intact one replaces.
    pub(crate) older: Vec<FileName>,
    /// Checkpoints with no intact file that are newer than their shard's newest intact one.
    pub(crate) damaged: Vec<(ShardId, u64)>,
}

impl<F> DirectoryListing<F> {
    pub(crate) fn has_file(&self, name: FileName) -> bool {
        self.names.contains(&name.to_string())
    }

    pub(crate) fn is_in_inventory(&self, name: FileName) -> bool {
        let listed = self.inventory.required_files();
        listed.is_some_and(|listed| listed.contains(&name))
    }

    /// Returns the names of the files that the directory must keep, for the inventory.
    /// `should_include` selects which empty segments to include.
    pub(crate) fn required_files(
        &self,
        should_include: impl Fn(&SegmentFile<F>) -> bool,
    ) -> BTreeSet<FileName> {
        let unused = self
            .unused_segments
            .iter()
            .filter(|segment_file| should_include(segment_file));
        let segments = self.used_segments.iter().chain(unused);
        let cold = self
            .cold_files
            .iter()
            .map(|file| FileName::Cold(file.segment.id));
        self.checkpoints
            .newest
            .iter()
            .flat_map(StoredCheckpoint::file_names)
            .filter(|name| !self.checkpoints.bad_copies.contains(name))
            .chain(segments.map(|file| FileName::Segment(file.segment.id)))
            .chain(cold)
            .collect()
    }

    /// Returns the existing files of checkpoints that have no intact copy.
    pub(crate) fn damaged_checkpoint_files(&self) -> impl Iterator<Item = FileName> {
        self.checkpoints
            .damaged
            .iter()
            .flat_map(|(shard, index)| FileName::checkpoint_files(*shard, *index))
            .filter(|name| self.has_file(*name))
    }

    /// Returns the missing file that held this record, if its sidecar (index file) still exists.
    pub(crate) fn missing_file_that_held_record(
        &self,
        shard: ShardId,
        index: u64,
    ) -> Option<FileName> {
        self.orphaned_sidecars
            .iter()
            .rev()
            .find_map(|(name, contents)| {
                contents.shards.get(&shard)?.ordinal_in_file(index)?;
                Some(*name)
            })
    }

    /// Returns the last segment if its successor is missing. A segment gets its sidecar (index
    /// file) only once the log has moved to another segment, which must then exist, even if it is
    /// empty.
    pub(crate) fn segment_with_missing_successor(&self) -> Option<u64> {
        let last = self.used_segments.last()?;
        let is_missing =
            |id| !self.has_file(FileName::Segment(id)) && !self.has_file(FileName::Cold(id));
        let is_next_missing = self.unused_segments.first().is_none_or(|unused| {
            // Without an inventory (the list of required files), a gap in the file numbers is the
            // only sign of a missing segment.
            self.inventory.required_files().is_none()
                && (last.segment.id + 1..unused.segment.id).any(is_missing)
        });
        let has_sidecar = last.sidecar_index.is_some();
        (has_sidecar && is_next_missing).then_some(last.segment.id)
    }
}

impl StoredCheckpoint {
    /// Returns the names of the checkpoint's two copies.
    pub(crate) fn file_names(&self) -> [FileName; 2] {
        FileName::checkpoint_files(self.shard, self.index)
    }
}

impl FoundCheckpoints {
    pub(crate) fn newest_index_by_shard(&self) -> Map<ShardId, u64> {
        self.newest
            .iter()
            .map(|checkpoint| (checkpoint.shard, checkpoint.index))
            .collect()
    }
}

impl<F: DiskFile> SegmentFile<F> {
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        read_all(&*self.segment.file)
    }

    /// As [`read`](Self::read), into a reused buffer. Faulting in new memory costs more than the
    /// read itself.
    pub(crate) fn read_into(&self, bytes: &mut Vec<u8>) -> io::Result<()> {
        bytes.resize(to_usize(self.segment.file.len()?), 0);
        self.segment.file.read_at(bytes, 0)
    }

    pub(crate) fn scanner<'a>(&self, bytes: &'a [u8]) -> Scanner<'a> {
        Scanner {
            bytes,
            segment: self.segment.id,
            salt: self.segment.salt,
            is_newly_allocated: self.is_newly_allocated,
            known_end: self
                .sidecar_index
                .as_ref()
                .map(|known| (known.end_offset, known.last_batch)),
        }
    }
}

/// Checks the format of an existing journal directory, and takes its lock. A directory without a
/// lock file has no running server, and the file is not created.
pub(crate) fn lock_existing_journal<D: Disk>(disk: &D) -> Result<Option<D::Lock>, OpenError> {
    if check_format(disk)?.is_none() {
        return Err(OpenError::Format {
            what: "there is no format file".to_owned(),
        });
    }
    disk.lock_existing(LOCK).map_err(lock_error)
}

/// As [`lock_existing_journal`], but initializes an empty directory as a journal.
pub(crate) fn lock_or_create_journal<D: Disk>(disk: &D) -> Result<Option<D::Lock>, OpenError> {
    if check_format(disk)?.is_some() {
        return lock_existing_journal(disk);
    }
    let lock = disk.lock(LOCK).map_err(lock_error)?;
    // Check again under the lock, because another process may have initialized the directory.
    if check_format(disk)?.is_none() {
        // The version is raised once the inventory has been written.
        let text = format_file_content(FORMAT_WITHOUT_INVENTORY);
        write_atomic(disk, FORMAT, &[text.as_bytes()])
            .map_err(OpenError::io("writing the format file"))?;
    }
    Ok(Some(lock))
}

/// Ensures that the lock is held before the first change, creating the lock file if there was none.
pub(crate) fn ensure_locked<D: Disk>(
    disk: &D,
    lock: Option<D::Lock>,
) -> Result<D::Lock, OpenError> {
    match lock {
        Some(lock) => Ok(lock),
        // Another process created the lock file meanwhile, so what was read may be out of date.
        None if disk.open(LOCK).is_ok() => Err(OpenError::Locked),
        None => disk.lock(LOCK).map_err(lock_error),
    }
}

fn lock_error(error: io::Error) -> OpenError {
    if error.kind() == io::ErrorKind::WouldBlock {
        OpenError::Locked
    } else {
        OpenError::io(LOCK)(error)
    }
}

/// The format version of the directory, if it is a supported one; `None` if the directory is new.
pub(crate) fn check_format<D: Disk>(disk: &D) -> Result<Option<u64>, OpenError> {
    let names = disk
        .list()
        .map_err(OpenError::io("listing the data directory"))?;
    if !names.iter().any(|name| name == FORMAT) {
        // Only the lock and temporary files are created before the format file.
        let precedes_format =
            |name: &str| name == LOCK || FileName::parse(name) == FileName::Temporary;
        let journal_files = names.iter().filter(|name| is_own_name(name));
        return match journal_files.filter(|name| !precedes_format(name)).min() {
            Some(name) => Err(OpenError::Format {
                what: format!("found {name} but no format file"),
            }),
            None => Ok(None),
        };
    }

    let bytes = disk
        .open(FORMAT)
        .and_then(|file| read_all(&file))
        .map_err(OpenError::io("reading the format file"))?;
    let text = String::from_utf8_lossy(&bytes);
    let version = text
        .strip_prefix(FORMAT_NAME)
        .and_then(|rest| rest.trim_end().parse().ok());
    match version {
        Some(FORMAT_WITHOUT_INVENTORY | FORMAT_VERSION) => Ok(version),
        Some(found) if found > FORMAT_VERSION => Err(OpenError::NewerFormat {
            found,
            known: FORMAT_VERSION,
        }),
        Some(found) => Err(OpenError::Format {
            what: format!("the format file says version {found}, which no release wrote"),
        }),
        None => Err(OpenError::Format {
            what: "the format file is damaged".to_owned(),
        }),
    }
}

/// Lists all files, and reads their headers, their sidecars (index files) and the checkpoints.
pub(crate) fn list_files<D: Disk>(disk: &D) -> Result<DirectoryListing<D::File>, OpenError> {
    let mut names = disk
        .list()
        .map_err(OpenError::io("listing the data directory"))?;
    names.sort();
    let has_inventory = check_format(disk)? == Some(FORMAT_VERSION);
    let mut listing = DirectoryListing {
        names: names.iter().cloned().collect(),
        inventory: FileInventory::read(disk, has_inventory).map_err(OpenError::io("inventory"))?,
        orphaned_sidecars: BTreeMap::new(),
        used_segments: Vec::new(),
        unused_segments: Vec::new(),
        cold_files: Vec::new(),
        spares: Vec::new(),
        sidecars: Vec::new(),
        resume_file: resume_file::read(disk),
        temporaries: Vec::new(),
        checkpoints: FoundCheckpoints::default(),
        next_id: 1,
    };
    load_files(disk, &mut listing, names)?;

    // Do not reuse the number of a required file that is missing.
    for name in listing.inventory.required_files().into_iter().flatten() {
        if let FileName::Segment(id) | FileName::Cold(id) = name {
            listing.next_id = listing.next_id.max(id.saturating_add(1));
        }
    }
    Ok(listing)
}

/// Adds each named file to the part of the listing for its kind.
fn load_files<D: Disk>(
    disk: &D,
    listing: &mut DirectoryListing<D::File>,
    names: Vec<String>,
) -> Result<(), OpenError> {
    // The set orders each shard's checkpoints from newest to oldest.
    let mut checkpoints = BTreeSet::new();
    for name in names {
        let parsed = FileName::parse(&name);
        match parsed {
            FileName::Segment(id) => {
                let segment_file =
                    open_segment_file(disk, parsed, id).map_err(OpenError::io(name))?;
                let has_batches = segment_file.first_batch > 0;
                if has_batches {
                    listing.used_segments.push(segment_file);
                } else {
                    listing.unused_segments.push(segment_file);
                }
            }
            FileName::Cold(id) => {
                let segment_file =
                    open_segment_file(disk, parsed, id).map_err(OpenError::io(name))?;
                listing.cold_files.push(segment_file);
            }
            FileName::Spare(id) => listing.spares.push(id),
            FileName::Sidecar(id) => listing.sidecars.push(id),
            FileName::Checkpoint(shard, index) | FileName::CheckpointCopy(shard, index) => {
                checkpoints.insert((shard, std::cmp::Reverse(index)));
            }
            FileName::Temporary => listing.temporaries.push(name),
            FileName::Other => {}
        }
        if let FileName::Segment(id)
        | FileName::Cold(id)
        | FileName::Spare(id)
        | FileName::Sidecar(id) = parsed
        {
            listing.next_id = listing.next_id.max(id.saturating_add(1));
        }
    }
    listing
        .used_segments
        .sort_by_key(|segment_file| segment_file.first_batch);
    for (shard, std::cmp::Reverse(index)) in checkpoints {
        load_checkpoint(disk, listing, shard, index)?;
    }
    load_orphaned_sidecars(disk, listing);

    Ok(())
}

/// Reads the sidecars (index files) whose segment or cold file is missing.
fn load_orphaned_sidecars<D: Disk>(disk: &D, listing: &mut DirectoryListing<D::File>) {
    for &id in &listing.sidecars {
        if listing.has_file(FileName::Segment(id)) || listing.has_file(FileName::Cold(id)) {
            continue;
        }
        if let Some(bytes) = read_sidecar(disk, id)
            && let Some((name, contents)) = sidecar::decode_orphaned_index_file(&bytes, id)
        {
            listing.orphaned_sidecars.insert(name, contents);
        }
    }
}

/// Returns the bytes of a sidecar (index file), or `None` if it cannot be read.
fn read_sidecar<D: Disk>(disk: &D, id: u64) -> Option<Vec<u8>> {
    let file = disk.open(&FileName::Sidecar(id).to_string()).ok()?;
    read_all(&file).ok()
}

/// Reads both copies of a checkpoint. Call it for a shard's checkpoints from newest to oldest.
fn load_checkpoint<D: Disk>(
    disk: &D,
    listing: &mut DirectoryListing<D::File>,
    shard: ShardId,
    index: u64,
) -> Result<(), OpenError> {
    let files = FileName::checkpoint_files(shard, index);
    let newest = listing.checkpoints.newest.last();
    // If a newer checkpoint of this shard was intact, this one is obsolete and is not read.
    if newest.is_some_and(|checkpoint| checkpoint.shard == shard) {
        let present: Vec<FileName> = files
            .into_iter()
            .filter(|name| listing.has_file(*name))
            .collect();
        listing.checkpoints.older.extend(present);
        return Ok(());
    }

    let mut payload = None;
    let mut bad_copies = Vec::new();
    let mut read_error = None;
    for name in files {
        match checkpoint_file::read(disk, name) {
            Ok(Some(intact)) => payload = payload.or(Some(intact)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                read_error = Some(OpenError::io(name.to_string())(error));
                bad_copies.push(name);
            }
            Ok(None) | Err(_) => bad_copies.push(name),
        }
    }

    let checkpoints = &mut listing.checkpoints;
    match (payload, read_error) {
        (Some(payload), _) => {
            checkpoints.newest.push(StoredCheckpoint {
                shard,
                index,
                payload,
            });
            checkpoints.bad_copies.extend(bad_copies);
        }
        (None, Some(error)) => return Err(error),
        (None, None) => checkpoints.damaged.push((shard, index)),
    }
    Ok(())
}

fn open_segment_file<D: Disk>(
    disk: &D,
    name: FileName,
    id: u64,
) -> io::Result<SegmentFile<D::File>> {
    let file = Arc::new(disk.open(&name.to_string())?);
    let length = file.len()?;
    let mut first_sectors = vec![0; to_usize(length.min(segment::HEADER_BYTES + SECTOR))];
    file.read_at(&mut first_sectors, 0)?;
    let is_cold = matches!(name, FileName::Cold(_));
    let header =
        SegmentHeader::decode(&first_sectors, id).filter(|header| header.is_cold == is_cold);

    // If the segment header is damaged, the first valid batch header supplies the salt.
    let salt = header.map(|header| header.salt);
    let mut first = decode_first_batch(&first_sectors, length, id, salt);
    if first.is_none() && !is_unwritten_segment(&first_sectors, header) {
        // The first batch header may be damaged, so search every sector for a later one.
        let bytes = read_all(&*file)?;
        first = (1..bytes.len() as u64 / SECTOR)
            .find_map(|sector| BatchHeader::decode(&bytes, sector * SECTOR, id, salt));
    }
    let salt = salt.or_else(|| first.map(|first| first.salt)).unwrap_or(0);

    // Do not validate the index of a cold (compacted) file against the file's length: only that
    // index reveals a truncation.
    let length_max = if is_cold { u32::MAX.into() } else { length };
    let contents =
        read_sidecar(disk, id).and_then(|bytes| sidecar::decode(&bytes, id, salt, length_max));
    let first_batch = match &contents {
        Some(contents) => contents.first_batch,
        None => first.map_or(0, |first| first.number),
    };
    Ok(SegmentFile {
        segment: Segment {
            id,
            salt,
            length,
            file,
        },
        is_newly_allocated: header.is_some_and(|header| header.is_newly_allocated),
        has_damaged_header: header.is_none(),
        first_batch_header: first.filter(|first| first.offset == segment::HEADER_BYTES),
        first_batch,
        sidecar_index: contents,
    })
}

/// Decodes the first batch header from `first_sectors`, which holds only the start of the segment.
fn decode_first_batch(
    first_sectors: &[u8],
    length: u64,
    id: u64,
    salt: Option<u64>,
) -> Option<BatchHeader> {
    let first = BatchHeader::decode_without_body(first_sectors, segment::HEADER_BYTES, id, salt)?;
    (first.offset + round_up_to_sector(u64::from(first.length)) <= length).then_some(first)
}

/// Whether the segment was prepared and not written to. Where its first batch would be, a new file
/// has zeros and a reused one a copy of its header.
fn is_unwritten_segment(first_sectors: &[u8], header: Option<SegmentHeader>) -> bool {
    let sector = byte_range(
        first_sectors,
        segment::HEADER_BYTES,
        first_sectors.len() as u64,
    );
    let (Some(header), Some(sector)) = (header, sector) else {
        return false;
    };
    if header.is_newly_allocated {
        sector.iter().all(|byte| *byte == 0)
    } else {
        sector == header.encode()
    }
}
