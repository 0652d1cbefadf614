//! Scratch space for index pages: an unnamed file in the data directory, created on first use, that
//! disappears however the process ends.
//!
//! ```text
//! slot := checksum:u64be page     in the smallest of 256 B, 512 B, … that holds it
//! ```
//!
//! Nothing is synced. Pages are written to the page cache and prefetched, so a locked shard seldom
//! waits for the disk. Invariant: a page's checksum is verified when it is read back.
//!
//! An *index page* is a block of a queue's entries. Long queues move such pages out of memory.

use std::fs::{File, OpenOptions};
use std::hash::{DefaultHasher, Hasher};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use menzil_base::fatal::stop_node;
use menzil_base::log;
use menzil_core::Scratch;
use menzil_model::fact::Packed;
use parking_lot::Mutex;

use crate::storage::pager::Pager;

/// The file that holds paged-out index pages.
#[derive(Debug)]
pub(crate) struct ScratchFile {
    directory: PathBuf,
    /// The file, which is created on first use. It is `None` if that failed.
    file: OnceLock<Option<File>>,
    slots: Mutex<SlotAllocator>,
    pager: Option<Arc<Pager>>,
}

/// The free slots in the file.
#[derive(Debug, Default)]
struct SlotAllocator {
    /// The offset after the last slot.
    end: u64,
    /// Free slots by size class: 256 bytes, 512 bytes, and so on.
    free: Vec<Vec<u64>>,
}

const SLOT_BYTES_MIN: u64 = 256;
const CHECKSUM_BYTES: usize = 8;

impl SlotAllocator {
    fn allocate(&mut self, bytes: u64) -> u64 {
        let size = slot_bytes(bytes);
        if let Some(offset) = self.free.get_mut(size_class(size)).and_then(Vec::pop) {
            return offset;
        }
        let offset = self.end;
        self.end += size;
        offset
    }

    fn release(&mut self, offset: u64, bytes: u64) {
        let size_class = size_class(slot_bytes(bytes));
        if self.free.len() <= size_class {
            self.free.resize_with(size_class + 1, Vec::new);
        }
        if let Some(free) = self.free.get_mut(size_class) {
            free.push(offset);
        }
    }
}

/// The size of the slot for a page of `bytes` bytes.
fn slot_bytes(bytes: u64) -> u64 {
    (bytes + CHECKSUM_BYTES as u64)
        .next_power_of_two()
        .max(SLOT_BYTES_MIN)
}

/// Returns the size class of a slot, which is its index in `SlotAllocator::free`.
fn size_class(slot_bytes: u64) -> usize {
    (slot_bytes / SLOT_BYTES_MIN).trailing_zeros() as usize
}

/// Computes a page's checksum. It covers the offset, so a page in the wrong slot is detected.
fn checksum_of(offset: u64, page: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = DefaultHasher::new();
    hasher.write_u64(offset);
    hasher.write(page);
    hasher.finish().to_be_bytes()
}

/// Creates an unnamed file in the directory's file system, which disappears when it is closed.
pub(crate) fn create_unnamed_file(directory: &Path) -> std::io::Result<File> {
    static NEXT_FILE_NUMBER: AtomicU64 = AtomicU64::new(0);
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    #[cfg(target_os = "linux")]
    {
        let flags = rustix::fs::OFlags::TMPFILE.bits().cast_signed();
        if let Ok(file) = options.clone().custom_flags(flags).open(directory) {
            return Ok(file);
        }
    }
    // Not every file system has `O_TMPFILE`.
    let number = NEXT_FILE_NUMBER.fetch_add(1, Ordering::Relaxed);
    let path = directory.join(format!("scratch-{}-{number}", std::process::id()));
    let file = options.create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

impl ScratchFile {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            file: OnceLock::new(),
            slots: Mutex::default(),
            pager: None,
        }
    }

    /// Lets shards page out messages too.
    pub(crate) fn with_pager(self, pager: &Arc<Pager>) -> Self {
        let pager = Some(Arc::clone(pager));
        Self { pager, ..self }
    }

    fn file(&self) -> Option<&File> {
        let file = self
            .file
            .get_or_init(|| match create_unnamed_file(&self.directory) {
                Ok(file) => Some(file),
                Err(error) => {
                    log::warn(
                        "cannot create a scratch file; index pages stay in memory",
                        &[("data_dir", &self.directory.display()), ("why", &error)],
                    );
                    None
                }
            });
        file.as_ref()
    }

    fn read(&self, offset: u64, bytes: u64) -> Result<Packed, String> {
        let file = self.file().ok_or("there is no scratch file")?;
        let length = usize::try_from(bytes).map_err(|error| error.to_string())?;
        let mut stored = vec![0; CHECKSUM_BYTES + length];
        file.read_exact_at(&mut stored, offset)
            .map_err(|error| error.to_string())?;
        let (checksum, page) = stored.split_at_checked(CHECKSUM_BYTES).unwrap_or_default();
        if checksum != checksum_of(offset, page) {
            return Err("checksum mismatch".to_owned());
        }
        let (packed, _) = Packed::read(page).map_err(|error| error.to_string())?;
        Ok(packed)
    }
}

impl Scratch for ScratchFile {
    fn store(&self, page: &[u8]) -> Option<u64> {
        let file = self.file()?;
        let offset = self.slots.lock().allocate(page.len() as u64);
        let mut stored = Vec::with_capacity(CHECKSUM_BYTES + page.len());
        stored.extend_from_slice(&checksum_of(offset, page));
        stored.extend_from_slice(page);
        if file.write_all_at(&stored, offset).is_err() {
            // A full disk, most likely: the page stays in memory.
            self.free(offset, page.len() as u64);
            return None;
        }
        Some(offset)
    }

    fn load(&self, offset: u64, bytes: u64) -> Packed {
        match self.read(offset, bytes) {
            Ok(page) => page,
            Err(error) => stop_node(&format!("an index page cannot be read back: {error}")),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn announce(&self, _offset: u64, _bytes: u64) {}

    /// Asks the operating system to prefetch a page that will be loaded soon.
    #[cfg(target_os = "linux")]
    fn announce(&self, offset: u64, bytes: u64) {
        let length = std::num::NonZeroU64::new(slot_bytes(bytes));
        if let (Some(file), Some(length)) = (self.file(), length) {
            // This is only a hint: any error shows when the page is read.
            let advice = rustix::fs::Advice::WillNeed;
            let _hint = rustix::fs::fadvise(file, offset, Some(length), advice);
        }
    }

    fn free(&self, offset: u64, bytes: u64) {
        self.slots.lock().release(offset, bytes);
    }

    fn pager(&self) -> Option<Box<dyn menzil_core::Pager>> {
        self.pager.as_ref()?.for_shard()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::Sequence;
    use menzil_model::fact::{Chunks, Extent, Origin, StoredEntry};

    fn page(first: u64, count: u64) -> Packed {
        let entry = |sequence| StoredEntry {
            sequence: Sequence(sequence),
            origin: Origin {
                index: sequence,
                part: 0,
            },
            extent: Extent {
                body_bytes: sequence * 7919 % 5000,
                total_bytes: 6000,
                chunks: Chunks::default(),
            },
            expires_at: None,
        };
        Packed::pack((first..first + count).map(entry)).unwrap()
    }

    #[test]
    fn pages_are_read_back_and_slots_are_reused() {
        let directory = tempfile::tempdir().unwrap();
        let scratch = ScratchFile::new(directory.path().to_owned());
        let mut stored = Vec::new();
        for round in 0..3 {
            for first in 1..40 {
                let page = page(first, 10 * first);
                let offset = scratch.store(page.as_bytes()).unwrap();
                stored.push((offset, page));
            }
            for (offset, page) in stored.drain(..) {
                let bytes = page.as_bytes().len() as u64;
                scratch.announce(offset, bytes);
                assert_eq!(scratch.load(offset, bytes), page, "round {round}");
                scratch.free(offset, bytes);
            }
        }
        let end = scratch.slots.lock().end;
        let one_round_bytes: u64 = (1..40)
            .map(|first| slot_bytes(page(first, 10 * first).as_bytes().len() as u64))
            .sum();
        assert_eq!(end, one_round_bytes);
        assert_eq!(
            directory.path().read_dir().unwrap().count(),
            0,
            "the scratch file must not be listed in the directory"
        );
    }

    #[test]
    fn a_page_that_changed_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let scratch = ScratchFile::new(directory.path().to_owned());
        let page = page(1, 100);
        let bytes = page.as_bytes().len() as u64;
        let offset = scratch.store(page.as_bytes()).unwrap();
        let file = scratch.file().unwrap();
        file.write_all_at(b"x", offset + 20).unwrap();
        assert!(scratch.read(offset, bytes).is_err());
    }

    #[test]
    fn without_a_directory_pages_stay_in_memory() {
        let scratch = ScratchFile::new(PathBuf::from("/nowhere/at/all"));
        assert_eq!(scratch.store(page(1, 1).as_bytes()), None);
    }
}
