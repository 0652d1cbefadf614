//! Downloads a base and its log into a backup directory.
//!
//! A *base* is a full copy of a node's data, and the *log* holds the later changes. Their objects
//! consist of *pieces*, which are byte ranges of files. The local copy is called a *mirror*.
//!
//! A mirror's *state* is the point to which it can be restored, and `state.mark` is the position in
//! the journal at that point. Invariant: the files are complete and durable up to that position.
//! They may have later bytes, which are never restored. An interrupted download is resumed: see
//! [`crate::leftovers`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_ingest::backup::parts::{self, DOCUMENTS_PATH};
use menzil_journal::OsDisk;
use menzil_journal::backup::{self, Until};
use parking_lot::RwLock;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::archive::{Archive, unknown_format_error};
use crate::error::Error;
use crate::format::{
    Block, Continuation, DATA_BYTES_MAX, LogEntry, Manifest, Piece, State, segment_name,
};
use crate::leftovers::{Leftovers, Receipts, is_backup_file};
use crate::names::{BaseName, LOG_START, LogName, LogPosition, block_key};
use crate::parallel;
use crate::survey::Logs;
use crate::target::{create_directory, remove_directory, sync_directory};

/// The number of parallel downloads. Each thread buffers one object.
const THREADS: usize = 4;
const THREADS_FOR_SMALL_OBJECTS: usize = 16;
const SMALL_OBJECT_BYTES: u64 = 1 << 20;

/// The progress of a transfer, in bytes. The total grows as its objects become known.
#[derive(Debug, Default)]
pub struct Progress {
    pub total_bytes: AtomicU64,
    pub transferred_bytes: AtomicU64,
    /// Whether changes to files are forbidden, because a standby is being promoted to a server. A
    /// download holds the read lock during each change, so setting the flag waits for that change.
    pub(crate) is_frozen: RwLock<bool>,
}

/// The local copy of one node's backup, as far as it has been downloaded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Mirror {
    /// The ID of the backup in the object store.
    pub(crate) id: String,
    pub(crate) base: BaseName,
    /// The number of the next log object to download.
    pub(crate) next_log: u64,
    pub(crate) state: State,
    /// The change records of the document collections, which [`Mirror::seal`] writes to disk.
    changes: Vec<String>,
    /// The downloaded files, by name.
    files: BTreeMap<String, SaltAndEnd>,
    /// Whether this process has reached the end of the log. Later objects need no receipts, because
    /// a standby saves its mirror after each round.
    #[serde(skip)]
    is_following: bool,
    /// The writer of `base`, if it is a predecessor. See [`crate::continuation`].
    #[serde(skip)]
    base_writer: Option<String>,
}

/// A damaged block that a download has left out.
pub(crate) struct LostBlock {
    pub(crate) error: Error,
    pub(crate) pieces: Vec<Piece>,
}

/// A file's salt, and the offset at which its downloaded data ends. The *salt* distinguishes files
/// that have had the same name, and is 0 if the file has none.
type SaltAndEnd = (u64, u64);

/// The source and destination of a download.
pub(crate) struct Download<'a> {
    pub(crate) archive: &'a Archive,
    /// The parent of the mirrors' directories. With `None`, the objects are only verified.
    pub(crate) root: Option<&'a Path>,
    pub(crate) progress: &'a Progress,
}

impl Progress {
    /// Runs `work`, which changes files. Fails instead if the files are frozen for the promotion of
    /// a standby.
    pub(crate) fn modify_files<T>(
        &self,
        work: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let is_frozen = self.is_frozen.read();
        if *is_frozen {
            return Err(Error::Other("the standby is being promoted".to_owned()));
        }
        work()
    }
}

impl Mirror {
    pub(crate) fn directory(&self, root: &Path) -> PathBuf {
        root.join(format!(
            "{}-{}-{}",
            self.base_writer.as_ref().unwrap_or(&self.id),
            self.base.number,
            self.base.time_ms
        ))
    }

    /// Returns the point at which the log of a server that is restored from the whole mirror can
    /// begin. The restore of a cluster changes the journal, so it has no such point.
    pub(crate) fn continuation(&self) -> Option<Continuation> {
        (!self.state.is_member && !self.state.is_single).then(|| Continuation {
            id: self.id.clone(),
            base: self.base_writer.is_none().then_some(self.base),
            next_log: self.next_log,
            mark: self.state.mark.clone(),
        })
    }

    /// Makes the mirror continue with the log of the writer `successor`.
    pub(crate) fn pass_to(&mut self, successor: &str) {
        let predecessor = std::mem::replace(&mut self.id, successor.to_owned());
        self.base_writer.get_or_insert(predecessor);
        self.next_log = LOG_START.number;
        self.is_following = false;
    }

    /// Fills the last segment with zeros after the mirror's state.
    pub(crate) fn erase_after_state(&self, root: &Path) -> io::Result<()> {
        let name = segment_name(&self.state.mark);
        if !self.files.contains_key(&name) {
            return Ok(());
        }
        let file = File::options()
            .write(true)
            .open(self.directory(root).join(name))?;
        let length = file.metadata()?.len();
        file.set_len(self.state.mark.offset)?;
        allocate(&file, length)?;
        file.sync_data()
    }

    /// Deletes the directories of this writer's other bases.
    pub(crate) fn remove_other_directories(&self, root: &Path) -> Result<(), Error> {
        let mut others = directories_of(root, &self.id).map_err(Error::with_path(root))?;
        others.retain(|other| *other != self.directory(root));
        let remove = |other: &PathBuf| remove_directory(other).map_err(Error::with_path(other));
        others.iter().try_for_each(remove)
    }

    /// Deletes the files that a download to a later point has left, which have not been checked.
    pub(crate) fn remove_later_files(&self, root: &Path) -> io::Result<()> {
        for entry in fs::read_dir(self.directory(root))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if is_backup_file(&name) && !self.files.contains_key(&name) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Makes the directory a complete local backup that ends at the mirror's state, so that the
    /// journal can restore it.
    pub(crate) fn seal(&self, root: &Path) -> Result<OsDisk, Error> {
        let directory = self.directory(root);
        let disk = OsDisk::new(&directory).map_err(Error::with_path(&directory))?;
        if self.files.contains_key(DOCUMENTS_PATH) {
            parts::write_changes(&directory, &self.changes)
                .map_err(Error::with_path(&directory))?;
        }
        backup::finalize_download(&disk, &self.state.mark).map_err(Error::with_path(&directory))?;
        Ok(disk)
    }

    /// Whether `until` names a journal record, and the mirror has that record.
    fn contains_record(&self, until: Until) -> bool {
        let (Until::Position(position) | Until::Before(position)) = until else {
            return false;
        };
        !self.state.ends_before(position.shard.0, position.index)
    }

    /// Returns the offset at which the data of a file ends.
    pub(crate) fn file_end(&self, name: &str) -> Option<u64> {
        self.files.get(name).map(|(_, end)| *end)
    }

    /// Returns the size of the downloaded data.
    pub(crate) fn bytes(&self) -> u64 {
        self.files.values().map(|(_, end)| end).sum()
    }

    /// Returns a file that was deleted or truncated after its download, if there is one.
    pub(crate) fn incomplete_file(&self, root: &Path) -> Option<PathBuf> {
        let directory = self.directory(root);
        self.files.iter().find_map(|(name, (_, end))| {
            let path = directory.join(name);
            (!has_length(&path, *end)).then_some(path)
        })
    }

    /// Whether the piece has been downloaded.
    fn has_piece(&self, piece: &Piece) -> bool {
        let file = self.files.get(&piece.file);
        file.is_some_and(|(salt, end)| *salt == piece.salt && *end >= piece.end())
    }

    /// Records a downloaded piece. Returns false if the piece does not continue its file.
    fn try_add_piece(&mut self, piece: &Piece) -> bool {
        let (salt, end) = self
            .files
            .entry(piece.file.clone())
            .or_insert((piece.salt, 0));
        let continues_file = *salt == piece.salt && piece.offset <= *end;
        if continues_file {
            *end = piece.end().max(*end);
        }
        continues_file
    }

    /// Records the pieces of a log object. Fails unless the object continues the log.
    fn add_log_pieces(&mut self, log: &LogName, pieces: &[Piece]) -> Result<(), Error> {
        if log.number != self.next_log {
            let missing = LogPosition {
                generation: log.generation,
                number: self.next_log,
            };
            return Err(Error::Damaged {
                key: format!("{}-*", LogName::key_prefix(&self.id, missing)),
                what: "is missing",
            });
        }
        for piece in pieces {
            if !self.try_add_piece(piece) {
                return Err(Error::Damaged {
                    key: log.key(&self.id),
                    what: "does not continue the log",
                });
            }
        }
        Ok(())
    }

    /// Adopts the state of a log object, unless the mirror is already further.
    fn advance_state(&mut self, state: State) {
        let has_collections = self.state.has_collections || state.has_collections;
        // The log overlaps the base, so its first objects may end before the base does.
        if state.mark.last_batch >= self.state.mark.last_batch {
            let is_clock_corrected =
                state.time_ms + crate::survey::CLOCK_JUMP_MS < self.state.time_ms;
            let time_ms = if is_clock_corrected {
                state.time_ms
            } else {
                state.time_ms.max(self.state.time_ms)
            };
            self.state = State { time_ms, ..state };
        } else {
            // A manifest describes the replicas as they were when its base began.
            self.state.cluster = state.cluster;
        }
        self.state.has_collections = has_collections;
    }
}

impl Download<'_> {
    /// Downloads a base. Files that `previous` already has are hard-linked. Any other directory of
    /// the same writer counts as an unfinished download, and may be taken over.
    pub(crate) fn fetch_base(
        &self,
        id: &str,
        name: &BaseName,
        manifest: &Manifest,
        previous: Option<&Mirror>,
    ) -> Result<Mirror, Error> {
        self.fetch_base_with(id, name, manifest, previous, None)
    }

    /// As [`Self::fetch_base`]. With `lost`, damaged blocks are listed there and replaced by zeros.
    pub(crate) fn fetch_base_with(
        &self,
        id: &str,
        name: &BaseName,
        manifest: &Manifest,
        previous: Option<&Mirror>,
        lost: Option<&mut Vec<LostBlock>>,
    ) -> Result<Mirror, Error> {
        let mut mirror = Mirror {
            id: id.to_owned(),
            base: *name,
            next_log: name.first_log,
            state: manifest.state.clone(),
            changes: manifest.changes.clone(),
            files: BTreeMap::new(),
            is_following: false,
            base_writer: None,
        };
        let directory = self.root.map(|root| mirror.directory(root));
        let mut leftovers = None;
        if let Some(root) = self.root {
            leftovers = Some(self.progress.modify_files(|| {
                prepare_directory(root, &mut mirror, manifest, previous)
                    .map_err(Error::with_path(root))
            })?);
        }

        let is_needed = |block: &&Block| !block.pieces.iter().all(|piece| mirror.has_piece(piece));
        let blocks: Vec<&Block> = manifest.blocks.iter().filter(is_needed).collect();
        self.fetch_blocks(id, &blocks, directory.as_deref(), leftovers.as_ref(), lost)?;
        if let Some(leftovers) = leftovers {
            leftovers.finish();
        }

        // Adding the pieces in the order of their offsets verifies that no file has a gap.
        let mut pieces: Vec<&Piece> = manifest.pieces().collect();
        pieces.sort();
        for piece in pieces {
            if !mirror.try_add_piece(piece) {
                return Err(unknown_format_error(&name.key(id)));
            }
        }

        let files = blocks.iter().flat_map(|block| &block.pieces);
        sync_files(
            directory.as_deref(),
            &files.map(|piece| piece.file.clone()).collect(),
        )?;
        Ok(mirror)
    }

    fn fetch_blocks(
        &self,
        id: &str,
        blocks: &[&Block],
        directory: Option<&Path>,
        leftovers: Option<&Leftovers>,
        mut lost: Option<&mut Vec<LostBlock>>,
    ) -> Result<(), Error> {
        self.add_to_total(blocks.iter().map(|block| block.bytes()));
        let allows_loss = lost.is_some();
        let fetch = |block: &&Block, bytes: &mut Vec<u8>| {
            let key = block_key(id, &block.name);
            let mut damage = None;
            if !leftovers.is_some_and(|leftovers| leftovers.read(self.archive, block, bytes)) {
                match self.archive.get(&key, bytes) {
                    Err(error) if allows_loss && error.is_object_unusable() => {
                        damage = Some(error);
                        *bytes = vec![0; DATA_BYTES_MAX];
                    }
                    result => result?,
                }
            }
            self.write_pieces(directory, &key, &block.pieces, bytes)?;
            self.progress
                .transferred_bytes
                .fetch_add(block.bytes(), Ordering::Relaxed);
            Ok(damage)
        };
        parallel::map_ordered(blocks, THREADS, fetch, |block, damage| {
            if let (Some(lost), Some(error)) = (&mut lost, damage) {
                let pieces = block.pieces.clone();
                lost.push(LostBlock { error, pieces });
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Reads a log object from the mirror's files if they have it, and otherwise from the store.
    fn read_log(
        &self,
        id: &str,
        log: &LogName,
        receipts: Option<&Receipts>,
        bytes: &mut Vec<u8>,
    ) -> Result<LogEntry, Error> {
        let key = log.key(id);
        if let Some(entry) = receipts.and_then(|receipts| receipts.read(&key, bytes)) {
            return Ok(entry);
        }
        let entry = self.archive.get_log(id, log, bytes)?;
        if let Some(receipts) = receipts {
            // Without its receipt, the object is only downloaded again.
            let _ = receipts.add(&key, &entry, bytes);
        }
        Ok(entry)
    }

    /// Downloads log objects into a mirror, until the mirror has the record that `until` names.
    /// After an error, the mirror is at its last complete state.
    pub(crate) fn fetch_log(
        &self,
        mirror: &mut Mirror,
        logs: &Logs,
        until: Until,
    ) -> Result<(), Error> {
        let id = mirror.id.clone();
        let mut written_files = BTreeSet::new();
        let directory = self.root.map(|root| mirror.directory(root));
        let receipts = match &directory {
            Some(directory) if !mirror.is_following => Receipts::open(directory).ok(),
            _ => None,
        };
        let fetch = |(log, size): &(LogName, u64), bytes: &mut Vec<u8>| {
            let entry = self.read_log(&id, log, receipts.as_ref(), bytes)?;
            self.write_pieces(directory.as_deref(), &log.key(&id), &entry.pieces, bytes)?;
            self.progress
                .transferred_bytes
                .fetch_add(*size, Ordering::Relaxed);
            Ok(entry)
        };

        let threads = if logs.iter().all(|(_, size)| *size < SMALL_OBJECT_BYTES) {
            THREADS_FOR_SMALL_OBJECTS
        } else {
            THREADS
        };
        let mut updated = mirror.clone();
        let downloaded = parallel::map_ordered(logs, threads, fetch, |(log, _), entry| {
            updated.add_log_pieces(log, &entry.pieces)?;
            written_files.extend(entry.pieces.into_iter().map(|piece| piece.file));
            updated.next_log += 1;
            updated.changes.extend(entry.changes);
            updated.advance_state(entry.state);

            if updated.contains_record(until) {
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        });
        // The objects before a failure are kept, so the error is returned only after the sync.
        sync_files(directory.as_deref(), &written_files)?;
        *mirror = updated;
        mirror.is_following = downloaded.is_ok();
        downloaded
    }

    /// Adds the sizes of objects to the progress total.
    pub(crate) fn add_to_total(&self, sizes: impl Iterator<Item = u64>) {
        self.progress
            .total_bytes
            .fetch_add(sizes.sum(), Ordering::Relaxed);
    }

    /// Splits an object's bytes into its pieces, and writes them if there is a directory.
    fn write_pieces(
        &self,
        directory: Option<&Path>,
        key: &str,
        pieces: &[Piece],
        mut bytes: &[u8],
    ) -> Result<(), Error> {
        for piece in pieces {
            if !is_backup_file(&piece.file) {
                return Err(unknown_format_error(key));
            }
            let data = usize::try_from(piece.bytes)
                .ok()
                .and_then(|size| bytes.split_off(..size))
                .ok_or_else(|| unknown_format_error(key))?;
            if let Some(path) = directory.map(|directory| directory.join(&piece.file)) {
                self.progress.modify_files(|| {
                    write_piece(&path, piece, data).map_err(Error::with_path(&path))
                })?;
            }
        }
        Ok(())
    }
}

/// Lists the directories of a writer's mirrors, in the order of their bases.
pub(crate) fn directories_of(root: &Path, id: &str) -> io::Result<Vec<PathBuf>> {
    let base_number = |name: &str| {
        let (number, time_ms) = name.strip_prefix(id)?.strip_prefix('-')?.split_once('-')?;
        time_ms.parse::<u64>().ok()?;
        number.parse::<u64>().ok()
    };
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(base_number)
            && entry.file_type()?.is_dir()
        {
            found.insert((number, entry.path()));
        }
    }
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

/// Creates a mirror's directory, and hard-links the files that `previous` already has.
fn prepare_directory(
    root: &Path,
    mirror: &mut Mirror,
    manifest: &Manifest,
    previous: Option<&Mirror>,
) -> io::Result<Leftovers> {
    let directory = mirror.directory(root);
    let mut unfinished = directories_of(root, &mirror.id)?;
    unfinished.retain(|other| previous.is_none_or(|previous| previous.directory(root) != *other));
    let unfinished = unfinished.iter().max_by_key(|other| **other == directory);
    let log_start = LogName::key_prefix(&mirror.id, mirror.base.log_start());
    let leftovers = Leftovers::adopt(
        &directory,
        unfinished.map(PathBuf::as_path),
        manifest,
        &log_start,
    )?;
    if manifest.pieces().any(|piece| piece.file == DOCUMENTS_PATH) {
        create_directory(&menzil_ingest::sqlite_directory(&directory))?;
    }
    sync_directory(root)?;

    // Only a salt shows that a file is unchanged. The first piece represents each such file.
    for piece in manifest
        .pieces()
        .filter(|piece| piece.salt != 0 && piece.offset == 0)
    {
        if let Some(previous) = previous
            && let Some(&(salt, end)) = previous.files.get(&piece.file)
            && salt == piece.salt
            && let source = previous.directory(root).join(&piece.file)
            && has_length(&source, end)
            && fs::hard_link(source, directory.join(&piece.file)).is_ok()
        {
            mirror.files.insert(piece.file.clone(), (salt, end));
        }
    }
    Ok(leftovers)
}

fn has_length(path: &Path, bytes_min: u64) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.len() >= bytes_min)
}

fn sync_files(directory: Option<&Path>, files: &BTreeSet<String>) -> Result<(), Error> {
    let Some(directory) = directory else {
        return Ok(());
    };
    if files.is_empty() {
        return Ok(());
    }
    let sync = || {
        for file in files {
            File::open(directory.join(file))?.sync_data()?;
        }
        if files.contains(DOCUMENTS_PATH) {
            sync_directory(&menzil_ingest::sqlite_directory(directory))?;
        }
        sync_directory(directory)
    };
    sync().map_err(Error::with_path(directory))
}

/// Gives a file its full size, because the restored server reuses its journal files and expects
/// their space to be allocated.
fn allocate(file: &File, length: u64) -> io::Result<()> {
    if file.metadata()?.len() >= length {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::empty(), 0, length) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => file.set_len(length),
        allocated => Ok(allocated?),
    }
}

fn write_piece(path: &Path, piece: &Piece, data: &[u8]) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    allocate(&file, piece.length)?;
    file.write_all_at(data, piece.offset)?;
    // Syncing now keeps the disk busy while other threads download.
    if piece.bytes >= SMALL_OBJECT_BYTES {
        file.sync_data()?;
    }
    Ok(())
}
