//! The [`Disk`] implementation for a directory of the file system.
//!
//! It uses blocking system calls, not `io_uring`. Batches, zero fills and long reads use direct I/O
//! where it is available (ADR 0007). Invariant: `sync_data` is the platform's real sync
//! (`fdatasync` on Linux, the only tested platform).
//!
//! A *replay* is a sequential read of stored records that other readers may repeat. Replays use the
//! page cache.

use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;

use rustix::fs::{FlockOperation, flock};

use crate::disk::direct::{
    self, AlignedBuffer, BlockCache, DirectReadSource, FileVersion, ReadRegionTracker,
};
use crate::disk::{Disk, DiskFile};
use crate::layout::{PAGE, SECTOR, to_usize};

/// A directory of the file system, as a [`Disk`].
#[derive(Debug)]
pub struct OsDisk {
    path: PathBuf,
    directory: File,
    is_writable: bool,
    shared: Arc<SharedBuffers>,
}

/// The state shared by all files of a disk.
#[derive(Debug, Default)]
struct SharedBuffers {
    next_file_number: AtomicU64,
    blocks: BlockCache,
    /// The aligned buffer in which batches are assembled for direct writes.
    write_buffer: Mutex<Option<AlignedBuffer>>,
}

impl OsDisk {
    /// Opens the directory at `path`, creating it and its parents if necessary. A new directory and
    /// its files are accessible only to their owner; parents get the default permissions.
    pub fn new(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref().to_path_buf();
        if !path.is_dir() {
            if let Some(parent) = path.parent() {
                fs::create_dir_all(parent)?;
            }
            // Another process may have created the directory meanwhile.
            if let Err(error) = DirBuilder::new().mode(DIRECTORY_MODE).create(&path)
                && !path.is_dir()
            {
                return Err(error);
            }
            // Sync the parent, so that the new directory survives a power failure.
            if let Some(parent) = path.canonicalize()?.parent() {
                File::open(parent)?.sync_all()?;
            }
        }
        Ok(Self {
            is_writable: true,
            ..Self::to_read(path)?
        })
    }

    /// Opens the existing directory at `path`. Its files are opened read-only.
    pub fn to_read(path: impl AsRef<Path>) -> io::Result<Self> {
        Ok(Self {
            path: path.as_ref().to_path_buf(),
            directory: File::open(path)?,
            is_writable: false,
            shared: Arc::default(),
        })
    }

    fn wrap_file(&self, file: File) -> OsFile {
        OsFile {
            file,
            number: self.shared.next_file_number.fetch_add(1, Ordering::Relaxed),
            modification_count: AtomicU64::new(0),
            append_offset: AtomicU64::new(UNKNOWN_OFFSET),
            direct: OnceLock::new(),
            page_cache_read_end: AtomicU64::new(0),
            history: ReadRegionTracker::default(),
            shared: Arc::clone(&self.shared),
        }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Disk for OsDisk {
    type File = OsFile;
    type Lock = File;

    fn create(&self, name: &str) -> io::Result<OsFile> {
        let path = self.path.join(name);
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true);
        options.mode(FILE_MODE);
        options.open(path).map(|file| self.wrap_file(file))
    }

    fn open(&self, name: &str) -> io::Result<OsFile> {
        let path = self.path.join(name);
        File::options()
            .read(true)
            .write(self.is_writable)
            .open(path)
            .map(|file| self.wrap_file(file))
    }

    fn free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(&self.path).ok()?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn rename(&self, source: &str, target: &str) -> io::Result<()> {
        fs::rename(self.path.join(source), self.path.join(target))
    }

    fn sync_folder(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    /// Syncs on several threads, because the kernel combines the file system commits and the cache
    /// flushes of concurrent syncs.
    fn sync_files(&self, files: &[OsFile]) -> io::Result<()> {
        let sync_each = |files: &[OsFile]| files.iter().try_for_each(DiskFile::sync_data);
        if files.len() <= SYNCS_PER_THREAD {
            return sync_each(files);
        }
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for part in files.chunks(SYNCS_PER_THREAD) {
                match thread::Builder::new().spawn_scoped(scope, move || sync_each(part)) {
                    Ok(thread) => threads.push(thread),
                    Err(_) => sync_each(part)?,
                }
            }
            threads.into_iter().try_for_each(|thread| {
                thread
                    .join()
                    .map_err(|_| io::Error::other("a thread failed while syncing a file"))?
            })
        })
    }

    fn lock(&self, name: &str) -> io::Result<File> {
        let path = self.path.join(name);
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(path)?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(file)
    }

    fn lock_existing(&self, name: &str) -> io::Result<Option<File>> {
        let exists = self.path.join(name).try_exists()?;
        if !exists {
            return Ok(None);
        }
        self.lock(name).map(Some)
    }

    fn entropy(&self) -> u64 {
        // The randomness comes from the keys of `RandomState`, which differ on every call.
        RandomState::new().hash_one(std::process::id())
    }
}

/// An open file of an [`OsDisk`].
#[derive(Debug)]
pub struct OsFile {
    file: File,
    /// A number that is unique among the disk's file handles.
    number: u64,
    /// A modification count that invalidates cached blocks. It is incremented before and after each
    /// write that is not an append.
    modification_count: AtomicU64,
    /// The offset at which the next append starts, or [`UNKNOWN_OFFSET`] before the first append.
    append_offset: AtomicU64,
    /// The handle for direct I/O, opened on first use.
    direct: OnceLock<Option<File>>,
    /// Reads below this offset use the page cache; see [`DiskFile::expect_replays`]. A segment that
    /// is reused gets a new handle.
    page_cache_read_end: AtomicU64,
    history: ReadRegionTracker,
    shared: Arc<SharedBuffers>,
}

impl OsFile {
    fn direct_io_handle(&self) -> Option<&File> {
        let direct = self
            .direct
            .get_or_init(|| direct::reopen_for_direct_io(&self.file));
        direct.as_ref()
    }

    /// Whether a byte can be read without the disk. A file system that cannot tell counts as cached.
    #[cfg(target_os = "linux")]
    fn is_cached(&self, offset: u64) -> bool {
        let mut byte = [0];
        let mut slices = [io::IoSliceMut::new(&mut byte)];
        let flags = rustix::io::ReadWriteFlags::NOWAIT;
        rustix::io::preadv2(&self.file, &mut slices, offset, flags) != Err(rustix::io::Errno::AGAIN)
    }

    /// Returns the handle and the file state for a direct read, or `None` if a read at
    /// `offset` uses the page cache.
    fn direct_read_source(&self, offset: u64) -> Option<DirectReadSource<'_>> {
        if offset < self.page_cache_read_end.load(Ordering::Relaxed) {
            return None;
        }
        let direct = self.direct.get()?.as_ref()?;
        let modification_count = self.modification_count.load(Ordering::SeqCst);
        Some(DirectReadSource {
            direct,
            version: FileVersion {
                file: self.number,
                modification_count,
            },
            append_offset: self.append_offset.load(Ordering::SeqCst),
            history: &self.history,
        })
    }

    /// Runs a write that may change cached bytes. The second increment of the modification count
    /// invalidates any block that was read while the write was in progress.
    fn overwrite_invalidating_cache<T>(
        &self,
        write: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.modification_count.fetch_add(1, Ordering::SeqCst);
        let result = write();
        self.modification_count.fetch_add(1, Ordering::SeqCst);
        result
    }

    /// Runs a write to the log. Unlike
    /// [`overwrite_invalidating_cache`](Self::overwrite_invalidating_cache), an append keeps cached
    /// blocks valid.
    fn append_preserving_cache(
        &self,
        offset: u64,
        length: u64,
        write: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        if offset < self.append_offset.load(Ordering::SeqCst) {
            // This write may change cached bytes, so invalidate them. The first write to a file
            // also takes this branch, because `UNKNOWN_OFFSET` is above every offset.
            self.overwrite_invalidating_cache(|| {
                self.append_offset.store(offset, Ordering::SeqCst);
                write()
            })?;
        } else {
            write()?;
        }
        self.append_offset.store(offset + length, Ordering::SeqCst);
        Ok(())
    }

    /// Copies the slices into the aligned buffer and writes them with direct I/O.
    fn write_direct(
        &self,
        direct: &File,
        slices: &[IoSlice<'_>],
        mut offset: u64,
    ) -> io::Result<()> {
        let mut write_buffer = self
            .shared
            .write_buffer
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let write_buffer =
            write_buffer.get_or_insert_with(|| AlignedBuffer::new(DIRECT_WRITE_BUFFER_BYTES));

        // End each write on a page boundary: ending inside a new block makes the file system zero
        // the rest of it.
        let mut filled = 0;
        let mut write_bytes = DIRECT_WRITE_BUFFER_BYTES - to_usize(offset % PAGE);
        for slice in slices {
            let mut rest: &[u8] = slice;
            while !rest.is_empty() {
                let free = write_buffer
                    .bytes_mut()
                    .get_mut(filled..write_bytes)
                    .unwrap_or_default();
                let count = free.len().min(rest.len());
                let (taken, after) = rest.split_at(count);
                free.get_mut(..count)
                    .unwrap_or_default()
                    .copy_from_slice(taken);
                rest = after;
                filled += count;
                if filled == write_bytes {
                    direct.write_all_at(
                        write_buffer.bytes().get(..write_bytes).unwrap_or_default(),
                        offset,
                    )?;
                    offset += filled as u64;
                    filled = 0;
                    write_bytes = DIRECT_WRITE_BUFFER_BYTES;
                }
            }
        }
        let rest = write_buffer.bytes().get(..filled).unwrap_or_default();
        direct.write_all_at(rest, offset)
    }

    /// Writes the slices through the page cache, and continues after partial writes.
    fn write_buffered(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut offset = offset;
        let mut slices: Vec<&[u8]> = slices.iter().map(|slice| &**slice).collect();
        let mut rest = slices.as_mut_slice();
        loop {
            let empty = rest.iter().take_while(|slice| slice.is_empty()).count();
            rest = rest.get_mut(empty..).unwrap_or_default();
            if rest.is_empty() {
                return Ok(());
            }
            let window: Vec<IoSlice<'_>> = rest
                .iter()
                .take(SLICES_MAX)
                .map(|slice| IoSlice::new(slice))
                .collect();
            let mut written = match rustix::io::pwritev(&self.file, &window, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => written,
                Err(rustix::io::Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            offset += written as u64;
            for slice in rest.iter_mut() {
                let taken = written.min(slice.len());
                *slice = slice.get(taken..).unwrap_or_default();
                written -= taken;
                if written == 0 {
                    break;
                }
            }
        }
    }
}

impl DiskFile for OsFile {
    fn write_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.overwrite_invalidating_cache(|| self.write_buffered(slices, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.overwrite_invalidating_cache(|| self.file.write_all_at(bytes, offset))
    }

    fn write_sectors_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let length: u64 = slices.iter().map(|slice| slice.len() as u64).sum();
        let is_sector_aligned = offset.is_multiple_of(SECTOR) && length.is_multiple_of(SECTOR);
        self.append_preserving_cache(offset, length, || {
            if let Some(direct) = self.direct_io_handle()
                && is_sector_aligned
            {
                match self.write_direct(direct, slices, offset) {
                    // The direct write was rejected and wrote nothing, so fall back to buffered
                    // I/O.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                    result => return result,
                }
            }
            self.write_buffered(slices, offset)
        })
    }

    fn padding(&self) -> u64 {
        if self.direct_io_handle().is_some() {
            SECTOR
        } else {
            PAGE
        }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        // Use the page cache for short reads, and for files that were never accessed with direct
        // I/O, which may be fully cached.
        if bytes.len() >= DIRECT_READ_BYTES_MIN
            && let Some(source) = self.direct_read_source(offset)
            && self.shared.blocks.read(source, bytes, offset)?
        {
            return Ok(());
        }
        self.file.read_exact_at(bytes, offset)
    }

    fn read_sectors_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if let Some(direct) = self.direct_io_handle() {
            match direct.read_exact_at(bytes, offset) {
                // The direct read was rejected, so fall back to buffered I/O.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                result => return result,
            }
        }
        self.file.read_exact_at(bytes, offset)
    }

    fn read_ahead(&self, offset: u64) {
        if let Some(source) = self.direct_read_source(offset) {
            self.shared.blocks.read_ahead(source, offset);
        }
    }

    /// Starts the reads of exactly these pages. The kernel would otherwise take a series of misses for a
    /// sequential reader, and read everything in between.
    #[cfg(target_os = "linux")]
    fn prefetch(&self, ranges: &[Range<u64>]) {
        // The hints cost a system call each, so two samples decide whether they are needed.
        let samples = [ranges.get(ranges.len() / 2), ranges.last()];
        if samples
            .into_iter()
            .flatten()
            .all(|range| self.is_cached(range.start))
        {
            return;
        }
        for range in ranges {
            let length = NonZeroU64::new(range.end - range.start);
            // A failure affects only performance.
            let _ = rustix::fs::fadvise(
                &self.file,
                range.start,
                length,
                rustix::fs::Advice::WillNeed,
            );
        }
    }

    /// Switches reads of the written data to the page cache. The kernel then reads ahead without
    /// blocking a thread, and its copy serves all readers.
    ///
    /// Cached pages do not outlive their contents: the kernel invalidates those that a direct write
    /// covers, and a segment is evicted before it is reused. A reused segment also has a new salt
    /// (the random number that its checksums cover), so its old records would fail their checksums.
    #[cfg(target_os = "linux")]
    fn expect_replays(&self, is_complete: bool) {
        let read_end = match self.append_offset.load(Ordering::SeqCst) {
            _ if is_complete => u64::MAX,
            // The end of the log is unknown until the first append through this handle.
            UNKNOWN_OFFSET => 0,
            end => end.saturating_sub(APPEND_DISTANCE_BYTES),
        };
        let previous = self
            .page_cache_read_end
            .fetch_max(read_end, Ordering::Relaxed);
        let is_first_replay = previous == 0 && read_end > 0;
        if is_first_replay {
            // Doubles the kernel's read-ahead. A failure affects only performance.
            let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::Sequential);
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    #[cfg(target_os = "linux")]
    fn forget(&self, offset: u64) {
        // Only a hint: a failure affects performance, not correctness.
        let _ = rustix::fs::fadvise(&self.file, offset, None, rustix::fs::Advice::DontNeed);
    }

    #[cfg(not(target_os = "linux"))]
    fn forget(&self, _offset: u64) {}

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.overwrite_invalidating_cache(|| self.file.set_len(length))
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, length: u64) -> io::Result<u64> {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::{Errno, retry_on_intr};

        let allocate = || fallocate(&self.file, FallocateFlags::empty(), 0, length);
        match self.overwrite_invalidating_cache(|| Ok(retry_on_intr(allocate)))? {
            // `fallocate` succeeded, so no zeros had to be written.
            Ok(()) => Ok(0),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {
                self.zero_fill(length).map(|()| length)
            }
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(target_os = "linux")]
    fn written_end(&self) -> u64 {
        use rustix::fs::{SeekFrom, seek};

        let mut end = 0;
        // Skip from one data region to the next. `NXIO` means that no data follows. After any other
        // failure, assume that the whole file has been written.
        loop {
            let data = seek(&self.file, SeekFrom::Data(end));
            match data.and_then(|data| seek(&self.file, SeekFrom::Hole(data))) {
                Ok(hole) if hole > end => end = hole,
                Err(rustix::io::Errno::NXIO) => return end,
                Ok(_) | Err(_) => return u64::MAX,
            }
        }
    }

    fn zero_fill(&self, length: u64) -> io::Result<()> {
        let zeros = AlignedBuffer::new(to_usize(length.min(ZEROS_BYTES)));
        let file = match self.direct_io_handle() {
            Some(direct) if length.is_multiple_of(SECTOR) => direct,
            _ => &self.file,
        };
        self.overwrite_invalidating_cache(|| {
            let mut offset = 0;
            while offset < length {
                let part = to_usize((length - offset).min(ZEROS_BYTES));
                file.write_all_at(zeros.bytes().get(..part).unwrap_or_default(), offset)?;
                offset += part as u64;
            }
            Ok(())
        })
    }
}

const UNKNOWN_OFFSET: u64 = u64::MAX;
/// The maximum number of buffers that Linux accepts in one `pwritev` call.
const SLICES_MAX: usize = 1024;
const SYNCS_PER_THREAD: usize = 4;
const ZEROS_BYTES: u64 = 1 << 20;
const DIRECT_WRITE_BUFFER_BYTES: usize = 512 << 10;
/// The minimum length of a read with direct I/O. Shorter reads go through the page cache.
const DIRECT_READ_BYTES_MIN: usize = 8 << 10;
/// A replay this close to the end of the log reads directly. The kernel would read ahead beyond the
/// end, and each append would have to invalidate those pages.
#[cfg(target_os = "linux")]
const APPEND_DISTANCE_BYTES: u64 = 4 << 20;
const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
