//! The storage interface: one flat directory of named files.
//!
//! A name refers to a file directly in the directory. Implementations must make a file's bytes
//! durable by the time `sync_data` returns, and names by the time `sync_folder` returns. The
//! journal assumes that nothing is durable earlier.

pub(crate) mod direct;
pub(crate) mod memory;
pub(crate) mod os;

use std::io::{self, IoSlice};

use crate::layout::PAGE;

/// A directory that belongs to one journal.
pub trait Disk: Send + Sync {
    /// An open file.
    type File: DiskFile;
    /// A guard that holds the directory's lock until it is dropped.
    type Lock: Send + Sync;

    /// Creates an empty file, replacing one of that name.
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// Opens a file that exists for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// Lists the file names in the directory, in no particular order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Renames a file, replacing the target.
    fn rename(&self, source: &str, target: &str) -> io::Result<()>;
    /// Syncs the directory, which makes created, renamed and removed names durable.
    fn sync_folder(&self) -> io::Result<()>;
    /// Calls [`DiskFile::sync_data`] for each file, in any order or concurrently.
    fn sync_files(&self, files: &[Self::File]) -> io::Result<()> {
        files.iter().try_for_each(DiskFile::sync_data)
    }
    /// Takes an exclusive lock on the named file, creating it if necessary. Fails with `WouldBlock`
    /// if the lock is already held.
    fn lock(&self, name: &str) -> io::Result<Self::Lock>;
    /// As [`lock`](Self::lock), but `None` instead of creating the file.
    fn lock_existing(&self, name: &str) -> io::Result<Option<Self::Lock>> {
        self.lock(name).map(Some)
    }
    /// Returns a number that a client cannot guess and that no earlier call returned.
    fn entropy(&self) -> u64;
    /// Returns the free space in bytes, if known.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
}

/// A file of a [`Disk`]. Handles stay valid when the file is renamed.
pub trait DiskFile: Send + Sync {
    /// Writes all slices one after the other from `offset` on.
    fn write_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()>;
    /// Writes all bytes from `offset` on.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_vectored_at(&[IoSlice::new(bytes)], offset)
    }
    /// As [`write_vectored_at`](Self::write_vectored_at), for data that is synced at once and
    /// rarely read, and so may bypass the page cache. A write of partial sectors uses the cache.
    fn write_sectors_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.write_vectored_at(slices, offset)
    }
    /// Returns the alignment at which a [`write_sectors_at`](Self::write_sectors_at) must end to
    /// avoid a read-modify-write.
    fn padding(&self) -> u64 {
        PAGE
    }
    /// Fills the whole buffer from `offset` on, `UnexpectedEof` if the file is shorter.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Like [`read_at`](Self::read_at), for whole disk pages that are read once and not cached.
    fn read_sectors_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_at(bytes, offset)
    }
    /// Hints that a sequential reader has reached this offset. The call may block while it reads
    /// ahead.
    fn read_ahead(&self, _offset: u64) {}
    /// Hints that these scattered ranges are about to be read, so that the disk can read them together.
    #[doc(hidden)]
    fn prefetch(&self, _ranges: &[std::ops::Range<u64>]) {}
    /// Hints that the file's current contents will be read in order, perhaps many times.
    /// `is_complete` means that nothing more will be appended.
    #[doc(hidden)]
    fn expect_replays(&self, _is_complete: bool) {}
    /// Makes the bytes (and the length needed to find them) durable.
    fn sync_data(&self) -> io::Result<()>;
    /// The length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Hints that the file can be evicted from the page cache from this offset on. The kernel may
    /// cache a file in groups of pages (folios), and a small write would then cause a whole group
    /// to be written back.
    fn forget(&self, _offset: u64) {}
    /// Writes zeros over the first `length` bytes, allocating them.
    fn zero_fill(&self, length: u64) -> io::Result<()>;
    /// Allocates disk space for the first `length` bytes. New bytes read as zeros, and existing ones
    /// may be overwritten with zeros. Returns the number of bytes that had to be written.
    fn allocate(&self, length: u64) -> io::Result<u64> {
        self.zero_fill(length).map(|()| length)
    }
    /// Returns an offset from which the file is only allocated and has never been written, or
    /// `u64::MAX` if that is unknown.
    fn written_end(&self) -> u64 {
        u64::MAX
    }
    /// Shortens the file to `length`, which must not exceed its current length.
    fn truncate(&self, length: u64) -> io::Result<()>;
}

/// Whether the error means that the disk is full, which the journal can recover from.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Reads the whole file.
pub(crate) fn read_all(file: &impl DiskFile) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; crate::layout::to_usize(file.len()?)];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}
