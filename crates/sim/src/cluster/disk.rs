//! A simulated node's disk. It finds message bodies in the written bytes and records which ones are
//! synced, so that the simulation can check that a confirmed message is on disk. It can also
//! corrupt bodies on reads.

use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use menzil_cluster::NodeId;
use menzil_journal::testing::{MemoryDisk, MemoryFile, MemoryLock};
use menzil_journal::{Disk, DiskFile};

use crate::body::MessageNumber;

/// The first bytes of every body. The message number follows.
pub(super) const BODY_MARKER: [u8; 4] = *b"\xF0SIM";

/// The nodes that have synced each message, as a bit mask indexed by node ID. All disks share this
/// map.
#[derive(Clone, Debug, Default)]
pub(super) struct SyncedReplicas(Arc<Mutex<menzil_model::Map<MessageNumber, u64>>>);

#[derive(Clone, Debug)]
pub(super) struct NodeDisk {
    pub(super) memory: MemoryDisk,
    node: NodeId,
    synced_on: SyncedReplicas,
    corrupts_reads: Arc<AtomicBool>,
}

#[derive(Debug)]
pub(super) struct NodeFile {
    file: MemoryFile,
    disk: NodeDisk,
    /// The messages that were written to this file since its last sync.
    unsynced: Mutex<Vec<MessageNumber>>,
}

impl SyncedReplicas {
    pub(super) fn has_synced(&self, node: NodeId, number: MessageNumber) -> bool {
        let replicas = self.0.lock().expect("one thread");
        replicas
            .get(&number)
            .is_some_and(|bits| bits & (1 << node) != 0)
    }
}

impl NodeDisk {
    pub(super) fn new(node: NodeId, seed: u64, synced_on: SyncedReplicas) -> Self {
        let memory = MemoryDisk::new(seed);
        memory.pad_to_sectors();
        Self {
            memory,
            node,
            synced_on,
            corrupts_reads: Arc::default(),
        }
    }

    /// Turns read corruption on or off: every third body is read with a flipped bit. Returns the
    /// previous setting.
    pub(super) fn set_read_corruption(&self, corrupts_reads: bool) -> bool {
        self.corrupts_reads.swap(corrupts_reads, Ordering::Relaxed)
    }

    /// Runs `work` with read corruption off. Use it to replay the log, where damage would stop the
    /// node.
    pub(super) fn without_corruption<T>(&self, work: impl FnOnce() -> T) -> T {
        let previous = self.set_read_corruption(false);
        let result = work();
        self.set_read_corruption(previous);
        result
    }

    fn wrap_file(&self, file: MemoryFile) -> NodeFile {
        NodeFile {
            file,
            disk: self.clone(),
            unsynced: Mutex::default(),
        }
    }
}

impl Disk for NodeDisk {
    type File = NodeFile;
    type Lock = MemoryLock;

    fn create(&self, name: &str) -> io::Result<NodeFile> {
        self.memory.create(name).map(|file| self.wrap_file(file))
    }

    fn open(&self, name: &str) -> io::Result<NodeFile> {
        self.memory.open(name).map(|file| self.wrap_file(file))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.memory.list()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.memory.remove(name)
    }

    fn rename(&self, source: &str, target: &str) -> io::Result<()> {
        self.memory.rename(source, target)
    }

    fn sync_folder(&self) -> io::Result<()> {
        self.memory.sync_folder()
    }

    fn lock(&self, name: &str) -> io::Result<MemoryLock> {
        self.memory.lock(name)
    }

    fn entropy(&self) -> u64 {
        self.memory.entropy()
    }
}

impl NodeFile {
    fn record_synced(&self) {
        let mut synced_on = self.disk.synced_on.0.lock().expect("one thread");
        for number in self.unsynced.lock().expect("one thread").drain(..) {
            *synced_on.entry(number).or_default() |= 1 << self.disk.node;
        }
    }
}

impl DiskFile for NodeFile {
    fn write_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let bytes = slices
            .iter()
            .map(|slice| &**slice)
            .collect::<Vec<_>>()
            .concat();
        let numbers = bodies_in(&bytes).into_iter().map(|(_, number)| number);
        self.unsynced.lock().expect("one thread").extend(numbers);
        // A write that is interrupted by a power cut may survive, so it counts as synced.
        self.file
            .write_vectored_at(slices, offset)
            .inspect_err(|_| self.record_synced())
    }

    fn padding(&self) -> u64 {
        self.file.padding()
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(bytes, offset)?;
        if self.disk.corrupts_reads.load(Ordering::Relaxed) {
            for (position, number) in bodies_in(bytes) {
                if number.is_multiple_of(3) {
                    bytes[position] ^= 1;
                }
            }
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.record_synced();
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.file.truncate(length)
    }

    fn zero_fill(&self, length: u64) -> io::Result<()> {
        self.file.zero_fill(length)
    }
}

/// The offsets and numbers of the bodies that begin in these bytes.
fn bodies_in(bytes: &[u8]) -> Vec<(usize, MessageNumber)> {
    let mut found = Vec::new();
    let mut position = 0;
    while position < bytes.len() {
        if bytes[position] == BODY_MARKER[0]
            && let Some(number) = bytes[position..]
                .strip_prefix(&BODY_MARKER)
                .and_then(<[u8]>::first_chunk)
        {
            found.push((position, u64::from_be_bytes(*number)));
        }
        position += 1;
    }
    found
}
