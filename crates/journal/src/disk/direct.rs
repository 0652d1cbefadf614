//! Direct I/O, which keeps data that is written once and rarely read out of the page cache.
//!
//! The kernel does not read ahead for direct I/O, so this module has a small [`BlockCache`] for
//! sequential readers.
//!
//! Invariant: a cached block is never used after that part of its file has changed. If the file
//! system, the memory alignment or the length rules out direct I/O, buffered I/O gives the same
//! result.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::layout::{PAGE, to_usize};

/// Opens a second handle of the file for direct I/O. Returns `None` if that is not supported.
#[cfg(target_os = "linux")]
pub(crate) fn reopen_for_direct_io(file: &File) -> Option<File> {
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::OpenOptionsExt as _;

    use rustix::fs::{AtFlags, OFlags, StatxFlags, statx};

    let status = statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    let memory_alignment = u64::from(status.stx_dio_mem_align);
    let offset_alignment = u64::from(status.stx_dio_offset_align);
    // The alignments are zero if the kernel or the file system does not report support.
    let is_supported = memory_alignment > 0
        && offset_alignment > 0
        && PAGE.is_multiple_of(memory_alignment)
        && crate::layout::SECTOR.is_multiple_of(offset_alignment);
    if !is_supported {
        return None;
    }
    File::options()
        .read(true)
        .write(true)
        .custom_flags(OFlags::DIRECT.bits().cast_signed())
        .open(format!("/proc/self/fd/{}", file.as_raw_fd()))
        .ok()
}

/// Direct I/O is used only on Linux.
#[cfg(not(target_os = "linux"))]
pub(crate) fn reopen_for_direct_io(_file: &File) -> Option<File> {
    None
}

/// The regions of a file that were read with direct I/O. A second read of a region suggests several
/// readers, so it goes through the page cache where later readers will find the data.
#[derive(Debug, Default)]
pub(crate) struct ReadRegionTracker {
    /// For each region of `REGION_BYTES`, whether it has been read.
    regions: Mutex<Vec<bool>>,
}

impl ReadRegionTracker {
    fn was_read(&self, offset: u64) -> bool {
        let regions = self.lock_regions();
        regions
            .get(to_usize(offset / REGION_BYTES))
            .is_some_and(|was_read| *was_read)
    }

    /// Marks the regions that lie entirely between the offsets `start` and `end` as read.
    fn mark_read(&self, start: u64, end: u64) {
        let first_region = to_usize(start.div_ceil(REGION_BYTES));
        let end_region = to_usize(end / REGION_BYTES);
        let mut regions = self.lock_regions();
        if regions.len() < end_region {
            regions.resize(end_region, false);
        }
        for region in regions
            .get_mut(first_region..end_region)
            .unwrap_or_default()
        {
            *region = true;
        }
    }

    fn lock_regions(&self) -> MutexGuard<'_, Vec<bool>> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A zeroed, page-aligned buffer.
#[derive(Debug)]
pub(crate) struct AlignedBuffer {
    bytes: Vec<u8>,
    start: usize,
    length: usize,
}

impl AlignedBuffer {
    pub(crate) fn new(length: usize) -> Self {
        let bytes = vec![0; length + to_usize(PAGE)];
        let start = bytes.as_ptr().align_offset(to_usize(PAGE));
        Self {
            bytes,
            start,
            length,
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        let bytes = self.bytes.get(self.start..self.start + self.length);
        bytes.unwrap_or_default()
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        let bytes = self.bytes.get_mut(self.start..self.start + self.length);
        bytes.unwrap_or_default()
    }
}

/// Identifies the file, and the version of its contents, from which a block was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileVersion {
    pub(crate) file: u64,
    /// The file's modification count, incremented by every write that is not an append.
    pub(crate) modification_count: u64,
}

/// The current state of a file, as needed for a direct read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DirectReadSource<'a> {
    pub(crate) direct: &'a File,
    pub(crate) version: FileVersion,
    /// The offset at which appends start. Earlier bytes change only with the file's `version`.
    pub(crate) append_offset: u64,
    pub(crate) history: &'a ReadRegionTracker,
}

/// A cache of the most recently read blocks, for sequential readers.
#[derive(Debug, Default)]
pub(crate) struct BlockCache {
    /// The blocks, from the least to the most recently used.
    blocks: Mutex<Vec<CachedBlock>>,
}

#[derive(Debug)]
struct CachedBlock {
    version: FileVersion,
    start: u64,
    length: usize,
    memory: AlignedBuffer,
}

impl BlockCache {
    /// Fills `bytes` from `offset` on. Returns false if the caller should read through the page
    /// cache instead.
    pub(crate) fn read(
        &self,
        source: DirectReadSource<'_>,
        bytes: &mut [u8],
        offset: u64,
    ) -> io::Result<bool> {
        let version = source.version;
        let mut rest = bytes;
        let mut offset = offset;
        while !rest.is_empty() {
            let mut block = self.take_block(version, offset);
            if !block.contains(version, offset) {
                // Test the middle of the range, because regions at its edges may be only partly
                // read.
                let is_repeated_read = source.history.was_read(offset + rest.len() as u64 / 2);
                if is_repeated_read {
                    // Put the unused block back, as the first to be evicted.
                    self.lock_blocks().insert(0, block);
                    return Ok(false);
                }
                // A read that starts at the end of a block is probably sequential, so load a full
                // block.
                let is_sequential = block.ends_at(version, offset);
                let start = offset - offset % PAGE;
                let read_bytes = to_usize(offset - start).saturating_add(rest.len());
                block.load_from_file(
                    source,
                    start,
                    if is_sequential {
                        BLOCK_BYTES
                    } else {
                        read_bytes
                    },
                )?;
            }
            let available = block.bytes_from(offset);
            let count = available.len().min(rest.len());
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let (target, after) = rest.split_at_mut(count);
            target.copy_from_slice(available.get(..count).unwrap_or_default());
            rest = after;
            offset += count as u64;
            block.truncate_at(source.append_offset);
            self.lock_blocks().push(block);
        }
        Ok(true)
    }

    /// Loads the next block if a sequential reader at `offset` is near the end of a cached one.
    pub(crate) fn read_ahead(&self, source: DirectReadSource<'_>, offset: u64) {
        let version = source.version;
        let blocks = self.lock_blocks();
        let current = blocks
            .iter()
            .find(|block| block.contains_or_ends_at(version, offset));
        let Some(next) = current.map(CachedBlock::end) else {
            return;
        };
        let is_cached = blocks.iter().any(|block| block.contains(version, next));
        let is_near_end = next - offset <= BLOCK_BYTES as u64 / 2;
        let can_load = next.is_multiple_of(PAGE) && next < source.append_offset;
        let is_needed = is_near_end && !is_cached;
        if !(is_needed && can_load) {
            return;
        }
        drop(blocks);
        // Data that was read before will be read through the page cache, so do not load it.
        if source.history.was_read(next + REGION_BYTES) {
            return;
        }

        let mut block = self.allocate_or_evict_block(version);
        if block.load_from_file(source, next, BLOCK_BYTES).is_ok() {
            block.truncate_at(source.append_offset);
            self.lock_blocks().push(block);
        }
    }

    /// Takes the block that contains `offset` out of the cache. Failing that, takes a block to
    /// reuse: one that ends at `offset`, or the oldest.
    fn take_block(&self, version: FileVersion, offset: u64) -> CachedBlock {
        let mut blocks = self.lock_blocks();
        let position = blocks
            .iter()
            .position(|block| block.contains(version, offset))
            .or_else(|| {
                blocks
                    .iter()
                    .position(|block| block.ends_at(version, offset))
            });
        if let Some(at) = position {
            return blocks.remove(at);
        }
        drop(blocks);
        self.allocate_or_evict_block(version)
    }

    fn allocate_or_evict_block(&self, version: FileVersion) -> CachedBlock {
        let mut blocks = self.lock_blocks();
        if blocks.len() >= BLOCKS_MAX {
            return blocks.remove(0);
        }
        CachedBlock {
            version,
            start: 0,
            length: 0,
            memory: AlignedBuffer::new(BLOCK_BYTES),
        }
    }

    fn lock_blocks(&self) -> MutexGuard<'_, Vec<CachedBlock>> {
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CachedBlock {
    fn end(&self) -> u64 {
        self.start + self.length as u64
    }

    fn contains(&self, version: FileVersion, offset: u64) -> bool {
        self.version == version && (self.start..self.end()).contains(&offset)
    }

    fn ends_at(&self, version: FileVersion, offset: u64) -> bool {
        self.version == version && self.length > 0 && self.end() == offset
    }

    fn contains_or_ends_at(&self, version: FileVersion, offset: u64) -> bool {
        self.contains(version, offset) || self.ends_at(version, offset)
    }

    /// Discards the cached bytes from `append_offset` on, which may have changed on disk.
    fn truncate_at(&mut self, append_offset: u64) {
        let length = to_usize(append_offset.saturating_sub(self.start));
        self.length = self.length.min(length);
    }

    fn bytes_from(&self, offset: u64) -> &[u8] {
        let at = to_usize(offset.saturating_sub(self.start));
        self.memory.bytes().get(at..self.length).unwrap_or_default()
    }

    fn load_from_file(
        &mut self,
        source: DirectReadSource<'_>,
        start: u64,
        read_bytes: usize,
    ) -> io::Result<()> {
        let read_bytes = read_bytes.next_multiple_of(to_usize(PAGE)).min(BLOCK_BYTES);
        self.length = 0;
        self.version = source.version;
        self.start = start;
        let memory = self
            .memory
            .bytes_mut()
            .get_mut(..read_bytes)
            .unwrap_or_default();
        self.length = loop {
            match source.direct.read_at(memory, start) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        source
            .history
            .mark_read(start, self.end().min(source.append_offset));
        Ok(())
    }
}

/// The size of a cached block. It is large because a direct read costs about 80 µs of CPU time
/// regardless of its length (ADR 0007).
const BLOCK_BYTES: usize = 1 << 20;
const BLOCKS_MAX: usize = 4;
const REGION_BYTES: u64 = 16 << 10;

#[cfg(test)]
#[expect(clippy::cast_possible_truncation, reason = "acceptable in tests")]
mod tests {
    use std::io::IoSlice;

    use crate::disk::os::OsDisk;
    use crate::disk::{Disk as _, DiskFile as _};

    struct TestRng(u64);

    impl TestRng {
        fn next_below(&mut self, bound: u64) -> u64 {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (self.0 >> 33) % bound
        }
    }

    /// Runs random writes and reads on files in a directory, and compares them with vectors.
    fn check_against_memory_model(directory: &std::path::Path) {
        drop(std::fs::remove_dir_all(directory));
        let disk = OsDisk::new(directory).unwrap();
        let length = 3 << 20;
        let files = ["one", "two"].map(|name| disk.create(name).unwrap());
        let mut models = [vec![0; length], vec![0; length]];
        for file in &files {
            file.zero_fill(length as u64).unwrap();
        }

        let mut random = TestRng(7);
        let mut next_offset = 0;
        for _ in 0..600 {
            let which = usize::from(random.next_below(4) == 0);
            let file = &files[which];
            let model = &mut models[which];
            let bits = random.next_below(12);
            let sectors = 1 + random.next_below(1 << bits);
            let room = (length as u64 / 512) - sectors;
            let at = random.next_below(room + 1) as usize * 512;
            let count = sectors as usize * 512;
            match random.next_below(8) {
                0 => {
                    let bytes: Vec<u8> = (0..count).map(|n| (n as u64 + random.0) as u8).collect();
                    let (head, tail) = bytes.split_at(random.next_below(count as u64) as usize);
                    let slices = [IoSlice::new(head), IoSlice::new(tail)];
                    file.write_sectors_at(&slices, at as u64).unwrap();
                    file.sync_data().unwrap();
                    model[at..at + count].copy_from_slice(&bytes);
                }
                1 => {
                    let bytes = vec![random.0 as u8; count.min(700)];
                    file.write_at(&bytes, at as u64 + 3).unwrap();
                    file.sync_data().unwrap();
                    let end = (at + 3 + bytes.len()).min(length);
                    model[at + 3..end].copy_from_slice(&bytes[..end - at - 3]);
                }
                2 => file.read_ahead(next_offset),
                // Continue from the end of the previous read.
                3..=5 if (next_offset as usize) < length => {
                    let rest = length - next_offset as usize;
                    let mut bytes = vec![9; rest.min(count + 40_000)];
                    file.read_at(&mut bytes, next_offset).unwrap();
                    let at = next_offset as usize;
                    assert!(bytes == model[at..at + bytes.len()], "at {at}");
                    next_offset += bytes.len() as u64;
                }
                _ => {
                    let mut bytes = vec![9; count];
                    file.read_at(&mut bytes, at as u64).unwrap();
                    assert!(bytes == model[at..at + count], "at {at}");
                    next_offset = (at + count) as u64;
                }
            }
        }

        for (file, model) in files.iter().zip(&models) {
            let longer = file.len().unwrap();
            assert!(longer >= length as u64);
            let mut bytes = vec![1; length];
            file.read_at(&mut bytes, 0).unwrap();
            assert!(bytes == *model);
            let mut beyond = vec![1; 20_000];
            let read = file.read_at(&mut beyond, longer - 10_000);
            assert_eq!(
                read.map_err(|error| error.kind()),
                Err(std::io::ErrorKind::UnexpectedEof)
            );
        }
        drop(std::fs::remove_dir_all(directory));
    }

    #[test]
    fn direct_reads_return_the_written_bytes() {
        // The build directory is on a real file system.
        let name = format!("direct-{}", std::process::id());
        check_against_memory_model(&std::env::current_exe().unwrap().with_file_name(&name));
        check_against_memory_model(&std::env::temp_dir().join(&name));
        // A memory file system exercises the fallback to buffered I/O.
        if std::path::Path::new("/dev/shm").is_dir() {
            check_against_memory_model(&std::path::Path::new("/dev/shm").join(&name));
        }
    }
}
