//! An in-memory disk that tracks synced and unsynced data separately.
//!
//! Invariant: it is deterministic. The same calls with the same choices give the same bytes, names
//! and errors.
//!
//! Each file, and the directory itself, has a *current* state that reads see and a *durable* state
//! that survives a crash. A sync makes the current state durable.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::disk::{Disk, DiskFile};
use crate::layout::{PAGE, SECTOR, to_usize};

/// An in-memory [`Disk`] for tests. Clones share the same state.
#[derive(Clone, Debug)]
pub struct MemoryDisk {
    state: Arc<Mutex<MemoryDiskState>>,
}

impl MemoryDisk {
    /// Creates an empty disk. `seed` determines the values that [`Disk::entropy`] returns.
    pub fn new(seed: u64) -> Self {
        let state = MemoryDiskState {
            entropy: seed,
            ..MemoryDiskState::default()
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Simulates a power failure. Each unsynced sector is kept or lost, and either a prefix or an
    /// arbitrary subset of the unsynced directory changes survives. `choose(n)` must return a
    /// number below `n`. Open handles and locks become invalid, and scheduled failures are
    /// cancelled.
    pub fn crash(&self, choose: &mut dyn FnMut(u64) -> u64) {
        let mut state = self.lock_state();
        // File systems that order directory changes keep a prefix; others keep any subset.
        let is_ordered = choose(2) == 0;
        let prefix_length = to_usize(choose(state.unsynced_changes.len() as u64 + 1));
        for (at, change) in std::mem::take(&mut state.unsynced_changes)
            .into_iter()
            .enumerate()
        {
            let survives = if is_ordered {
                at < prefix_length
            } else {
                choose(2) == 0
            };
            if survives {
                change.apply(&mut state.durable_names);
            }
        }
        state.names = state.durable_names.clone();
        for inode in state.inodes.values_mut() {
            inode.simulate_crash(choose);
        }
        state.restart();
    }

    /// Simulates killing the process: unsynced bytes stay readable and unsynced. Open handles and
    /// locks become invalid.
    pub fn kill(&self) {
        self.lock_state().restart();
    }

    /// Makes the `nth` file sync from now fail, where 1 is the next sync. All later syncs fail too,
    /// until the disk is restarted by [`crash`](Self::crash) or [`kill`](Self::kill).
    pub fn fail_sync(&self, nth: u64) {
        self.lock_state().syncs_left = Some(nth.saturating_sub(1));
    }

    /// As [`fail_sync`](Self::fail_sync), for writes.
    pub fn fail_write(&self, nth: u64) {
        self.lock_state().writes_left = Some(nth.saturating_sub(1));
    }

    /// Makes every call fail after `operations` more modifying calls, until the disk is restarted.
    pub fn power_off_after(&self, operations: u64) {
        self.lock_state().operations_left = Some(operations);
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock_state().capacity = bytes;
    }

    /// Pads batches to whole sectors, as with direct I/O. The default is whole pages.
    pub fn pad_to_sectors(&self) {
        self.lock_state().pads_to_sectors = true;
    }

    /// Returns the total size of all files.
    pub fn used(&self) -> u64 {
        self.lock_state().used_bytes()
    }

    /// Returns the number of successful file syncs.
    pub fn syncs(&self) -> u64 {
        self.lock_state().syncs
    }

    /// The current bytes of a file.
    pub fn bytes(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.lock_state();
        let inode = state
            .names
            .get(name)
            .and_then(|inode| state.inodes.get(inode));
        inode.map(|inode| inode.current.clone())
    }

    /// Replaces the contents of a file durably. Tests use this to inject damage.
    pub fn set_bytes(&self, name: &str, bytes: &[u8]) {
        let mut state = self.lock_state();
        let id = state.names.get(name).copied().unwrap_or_else(|| {
            let id = state.new_inode();
            state.names.insert(name.to_owned(), id);
            state.durable_names.insert(name.to_owned(), id);
            id
        });
        let inode = Inode {
            durable: bytes.to_vec(),
            current: bytes.to_vec(),
            ..Inode::default()
        };
        state.inodes.insert(id, inode);
    }

    /// Returns an independent copy of the disk, without open handles or locks.
    #[must_use]
    pub fn fork(&self) -> Self {
        let mut state = self.lock_state().clone();
        state.restart();
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, MemoryDiskState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;
    type Lock = MemoryLock;

    fn create(&self, name: &str) -> io::Result<MemoryFile> {
        let mut state = self.lock_state();
        state.count_down_to_power_failure()?;
        if state
            .capacity
            .is_some_and(|capacity| state.used_bytes() >= capacity)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let inode = state.new_inode();
        state.apply_directory_change(DirectoryChange::Link(name.to_owned(), inode));
        Ok(MemoryFile {
            disk: self.clone(),
            inode,
            generation: state.generation,
        })
    }

    fn open(&self, name: &str) -> io::Result<MemoryFile> {
        let state = self.lock_state();
        state.fail_if_powered_off()?;
        let inode = *state.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(MemoryFile {
            disk: self.clone(),
            inode,
            generation: state.generation,
        })
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.lock_state();
        state.fail_if_powered_off()?;
        Ok(state.names.keys().cloned().collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.lock_state();
        state.count_down_to_power_failure()?;
        state.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        state.apply_directory_change(DirectoryChange::Remove(name.to_owned()));
        Ok(())
    }

    fn rename(&self, source: &str, target: &str) -> io::Result<()> {
        let mut state = self.lock_state();
        state.count_down_to_power_failure()?;
        let inode = *state.names.get(source).ok_or(io::ErrorKind::NotFound)?;
        state.apply_directory_change(DirectoryChange::Rename {
            source: source.to_owned(),
            target: target.to_owned(),
            inode,
        });
        Ok(())
    }

    fn sync_folder(&self) -> io::Result<()> {
        let mut state = self.lock_state();
        state.count_down_to_power_failure()?;
        state.unsynced_changes.clear();
        state.durable_names = state.names.clone();
        Ok(())
    }

    fn lock(&self, name: &str) -> io::Result<MemoryLock> {
        let mut state = self.lock_state();
        state.fail_if_powered_off()?;
        if state.locks.insert(name.to_owned()) {
            Ok(MemoryLock {
                disk: self.clone(),
                name: name.to_owned(),
                generation: state.generation,
            })
        } else {
            Err(io::ErrorKind::WouldBlock.into())
        }
    }

    fn entropy(&self) -> u64 {
        let mut state = self.lock_state();
        // This is the SplitMix64 generator.
        state.entropy = state.entropy.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state.entropy ^ (state.entropy >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

/// An open file of a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryFile {
    disk: MemoryDisk,
    inode: u64,
    generation: u64,
}

impl MemoryFile {
    fn lock_state(&self) -> io::Result<MutexGuard<'_, MemoryDiskState>> {
        let state = self.disk.lock_state();
        if state.generation != self.generation {
            return Err(io::Error::other("the handle is from before a crash"));
        }
        Ok(state)
    }
}

impl DiskFile for MemoryFile {
    fn write_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut state = self.lock_state()?;
        // A write that is interrupted by a power failure may partly reach the disk.
        let power_result = state.count_down_to_power_failure();
        let write_result = count_down_to_failure(&mut state.writes_left, "planned write failure");
        let mut offset = offset;
        for slice in slices {
            state.grow_file(self.inode, offset + slice.len() as u64)?;
            state.inode(self.inode)?.write(slice, offset);
            offset += slice.len() as u64;
        }
        power_result.and(write_result)
    }

    fn padding(&self) -> u64 {
        if self.disk.lock_state().pads_to_sectors {
            SECTOR
        } else {
            PAGE
        }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.lock_state()?;
        state.fail_if_powered_off()?;
        let start = to_usize(offset);
        let current = &state.inode(self.inode)?.current;
        let source = current.get(start..start.saturating_add(bytes.len()));
        bytes.copy_from_slice(source.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.lock_state()?;
        state.count_down_to_power_failure()?;
        count_down_to_failure(&mut state.syncs_left, "planned sync failure")?;
        state.syncs += 1;
        state.inode(self.inode)?.sync();
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let mut state = self.lock_state()?;
        state.fail_if_powered_off()?;
        Ok(state.inode(self.inode)?.current.len() as u64)
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        let mut state = self.lock_state()?;
        state.count_down_to_power_failure()?;
        state.inode(self.inode)?.current.truncate(to_usize(length));
        Ok(())
    }

    fn zero_fill(&self, length: u64) -> io::Result<()> {
        let mut state = self.lock_state()?;
        state.count_down_to_power_failure()?;
        // If the disk fills up, zero the part that was allocated before returning the error.
        let grow_result = state.grow_file(self.inode, length);
        let inode = state.inode(self.inode)?;
        let zeros = vec![0; inode.current.len().min(to_usize(length))];
        inode.write(&zeros, 0);
        grow_result
    }
}

/// A lock on a [`MemoryDisk`], released when dropped.
#[derive(Debug)]
pub struct MemoryLock {
    disk: MemoryDisk,
    name: String,
    generation: u64,
}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        let mut state = self.disk.lock_state();
        if state.generation == self.generation {
            state.locks.remove(&self.name);
        }
    }
}

#[derive(Clone, Debug, Default)]
struct MemoryDiskState {
    inodes: BTreeMap<u64, Inode>,
    /// The directory as reads see it, from file name to inode number.
    names: BTreeMap<String, u64>,
    /// The directory as of its last sync.
    durable_names: BTreeMap<String, u64>,
    unsynced_changes: Vec<DirectoryChange>,
    last_inode_id: u64,
    locks: BTreeSet<String>,
    /// The number of restarts. Handles and locks from an earlier generation are invalid.
    generation: u64,
    entropy: u64,
    syncs: u64,
    capacity: Option<u64>,
    /// The number of syncs that succeed before a scheduled failure. The next two fields count
    /// writes and all modifying calls in the same way.
    syncs_left: Option<u64>,
    writes_left: Option<u64>,
    operations_left: Option<u64>,
    pads_to_sectors: bool,
}

impl MemoryDiskState {
    fn restart(&mut self) {
        self.generation += 1;
        self.locks.clear();
        self.syncs_left = None;
        self.writes_left = None;
        self.operations_left = None;
        self.remove_unlinked_inodes();
    }

    /// Removes the inodes that have no name. Their handles are already invalid.
    fn remove_unlinked_inodes(&mut self) {
        let mut linked_inodes: BTreeSet<u64> = self.names.values().copied().collect();
        linked_inodes.extend(self.durable_names.values());
        self.inodes.retain(|inode, _| linked_inodes.contains(inode));
    }

    fn fail_if_powered_off(&self) -> io::Result<()> {
        match self.operations_left {
            Some(0) => Err(io::Error::other("the power is off")),
            _ => Ok(()),
        }
    }

    fn count_down_to_power_failure(&mut self) -> io::Result<()> {
        count_down_to_failure(&mut self.operations_left, "the power is off")
    }

    fn new_inode(&mut self) -> u64 {
        self.last_inode_id += 1;
        self.inodes.insert(self.last_inode_id, Inode::default());
        self.last_inode_id
    }

    fn inode(&mut self, id: u64) -> io::Result<&mut Inode> {
        self.inodes
            .get_mut(&id)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn apply_directory_change(&mut self, change: DirectoryChange) {
        change.apply(&mut self.names);
        self.unsynced_changes.push(change);
    }

    fn used_bytes(&self) -> u64 {
        self.names
            .values()
            .filter_map(|inode| self.inodes.get(inode))
            .map(|inode| inode.current.len() as u64)
            .sum()
    }

    /// Extends the file to at least `length`, as far as the capacity allows.
    fn grow_file(&mut self, id: u64, length: u64) -> io::Result<()> {
        let used = self.used_bytes();
        let free = self
            .capacity
            .map_or(u64::MAX, |capacity| capacity.saturating_sub(used));
        let inode = self.inode(id)?;
        let missing_bytes = length.saturating_sub(inode.current.len() as u64);
        let added_bytes = missing_bytes.min(free);
        inode
            .current
            .resize(inode.current.len() + to_usize(added_bytes), 0);
        if added_bytes < missing_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

/// Counts down to a scheduled failure, and fails at zero.
fn count_down_to_failure(left: &mut Option<u64>, failure: &'static str) -> io::Result<()> {
    match left {
        None => Ok(()),
        Some(0) => Err(io::Error::other(failure)),
        Some(left) => {
            *left -= 1;
            Ok(())
        }
    }
}

#[derive(Clone, Debug)]
enum DirectoryChange {
    Link(String, u64),
    Remove(String),
    Rename {
        source: String,
        target: String,
        /// The renamed file, to which the new name refers even if earlier changes are lost.
        inode: u64,
    },
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Link(name, inode) => {
                names.insert(name.clone(), *inode);
            }
            Self::Remove(name) => {
                names.remove(name);
            }
            Self::Rename {
                source,
                target,
                inode,
            } => {
                names.remove(source);
                names.insert(target.clone(), *inode);
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Inode {
    durable: Vec<u8>,
    current: Vec<u8>,
    dirty_sectors: BTreeSet<u64>,
}

impl Inode {
    fn write(&mut self, bytes: &[u8], offset: u64) {
        let start = to_usize(offset);
        let end = start.saturating_add(bytes.len());
        if let Some(target) = self.current.get_mut(start..end) {
            target.copy_from_slice(bytes);
        }
        if !bytes.is_empty() {
            self.dirty_sectors
                .extend(offset / SECTOR..(end as u64).div_ceil(SECTOR));
        }
    }

    fn sync(&mut self) {
        self.durable.resize(self.current.len(), 0);
        for sector in std::mem::take(&mut self.dirty_sectors) {
            self.persist_sector(sector);
        }
    }

    fn simulate_crash(&mut self, choose: &mut dyn FnMut(u64) -> u64) {
        if self.current.len() != self.durable.len() && choose(2) == 0 {
            self.durable.resize(self.current.len(), 0);
        }
        for sector in std::mem::take(&mut self.dirty_sectors) {
            if choose(2) == 0 {
                self.persist_sector(sector);
            }
        }
        self.current.clone_from(&self.durable);
    }

    /// Makes the current bytes of the sector durable.
    fn persist_sector(&mut self, sector: u64) {
        let start = to_usize(sector * SECTOR);
        let end = start
            .saturating_add(to_usize(SECTOR))
            .min(self.durable.len());
        let source = self.current.get(start..end);
        if let (Some(source), Some(target)) = (source, self.durable.get_mut(start..end)) {
            target.copy_from_slice(source);
        }
    }
}
