//! Storage for *index pages*, which are encoded blocks of queue entries.
//!
//! Pages stay in memory up to a limit. Further pages are *spilled* to *scratch space*, which is
//! temporary disk space that lasts as long as the process. Durability does not depend on it,
//! because the journal and its checkpoints have all data.
//!
//! *Paging out* is a separate mechanism: a [`Pager`] moves the messages themselves to disk.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use menzil_model::fact::{Origin, Packed};
use menzil_model::{Message, QueueId};

use super::pager::Pager;

/// Blocks of queue entries smaller than this stay in memory; moving them to disk saves nothing.
const SPILL_BYTES_MIN: u64 = 128;

/// Temporary disk space for pages of queue entries, provided by the code that runs the shard. It is
/// used while a shard is locked, so it should avoid waiting for the disk: the shard gives a hint
/// before it loads a page.
pub trait Scratch: fmt::Debug + Send + Sync {
    /// Writes a page of queue entries to disk and returns its location; `None` if there is no room.
    fn store(&self, page: &[u8]) -> Option<u64>;

    /// Reads a page of queue entries from disk. If it is damaged, the process exits and recovers
    /// from the journal at the next start.
    fn load(&self, address: u64, bytes: u64) -> Packed;

    /// Hints that this page of queue entries will be read from disk soon.
    fn announce(&self, address: u64, bytes: u64);

    /// Frees the disk space of a page of queue entries.
    fn free(&self, address: u64, bytes: u64);

    /// Returns a pager, which stores messages on disk, for a new shard. Without one, messages that
    /// are not in the journal stay in memory.
    fn pager(&self) -> Option<Box<dyn Pager>> {
        None
    }
}

/// Decides which pages of a shard's queue entries stay in memory and which go to disk.
#[derive(Debug, Default)]
pub(crate) struct IndexMemoryBudget {
    scratch: Option<Arc<dyn Scratch>>,
    pager: Option<Box<dyn Pager>>,
    /// The memory limit for pages. With a limit of 0, even pages below `SPILL_BYTES_MIN` go to
    /// disk.
    bytes_max: u64,
    memory_bytes: AtomicU64,
    scratch_bytes: AtomicU64,
    pages_written: AtomicU64,
    pages_read: AtomicU64,
    has_paged_out: AtomicBool,
}

impl IndexMemoryBudget {
    pub(crate) fn new(scratch: Option<Arc<dyn Scratch>>, bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            pager: scratch.as_ref().and_then(|scratch| scratch.pager()),
            scratch,
            bytes_max,
            ..Self::default()
        })
    }

    /// Returns the temporary disk storage for messages that are not in the journal.
    pub(crate) fn message_pager(&self) -> Option<&dyn Pager> {
        self.pager.as_deref()
    }

    /// Stores a message in temporary disk space; see [`Pager::store`].
    pub(crate) fn page_out(&self, queue: QueueId, message: &Arc<Message>) -> Option<Origin> {
        let origin = self.message_pager()?.store_for_queue(queue, message)?;
        self.has_paged_out.store(true, Ordering::Relaxed);
        Some(origin)
    }

    /// Whether the shard has ever paged out a message.
    pub(crate) fn has_paged_out_messages(&self) -> bool {
        self.has_paged_out.load(Ordering::Relaxed)
    }

    /// Whether there is temporary disk storage for messages, and it has room.
    pub(crate) fn can_page_out_messages(&self) -> bool {
        self.message_pager().is_some_and(Pager::has_room)
    }

    /// Stores a page of queue entries. Once the memory budget is used up, new pages go to disk,
    /// because they are at the end of their queue and are needed last.
    pub(crate) fn store_index_page(self: &Arc<Self>, packed: Packed) -> StoredIndexPage {
        let bytes = packed.as_bytes().len() as u64;
        let is_over_budget = self.memory_bytes.load(Ordering::Relaxed) + bytes > self.bytes_max;
        let is_large_enough = bytes >= SPILL_BYTES_MIN || self.bytes_max == 0;
        let spilled = if is_over_budget && is_large_enough {
            self.spill(&packed)
        } else {
            None
        };

        let (total, location) = match spilled {
            Some(spilled) => (&self.scratch_bytes, spilled),
            None => (&self.memory_bytes, IndexPageLocation::Memory(packed)),
        };
        total.fetch_add(bytes, Ordering::Relaxed);
        StoredIndexPage(Arc::new(IndexPageAllocation {
            budget: Arc::clone(self),
            location,
        }))
    }

    /// Writes a page to scratch space. Returns `None` if there is no scratch space or it is full.
    fn spill(&self, packed: &Packed) -> Option<IndexPageLocation> {
        let scratch = self.scratch.as_ref()?;
        let address = scratch.store(packed.as_bytes())?;
        self.pages_written.fetch_add(1, Ordering::Relaxed);
        Some(IndexPageLocation::Spilled {
            scratch: Arc::clone(scratch),
            address,
            bytes: packed.as_bytes().len() as u64,
        })
    }

    /// Returns the number of index pages written to and read from temporary disk space.
    pub(crate) fn disk_write_and_read_counts(&self) -> (u64, u64) {
        (
            self.pages_written.load(Ordering::Relaxed),
            self.pages_read.load(Ordering::Relaxed),
        )
    }

    /// Returns the size of the queue index pages in memory.
    pub(crate) fn bytes_in_memory(&self) -> u64 {
        self.memory_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the queue index pages in temporary disk space.
    pub(crate) fn bytes_on_disk(&self) -> u64 {
        self.scratch_bytes.load(Ordering::Relaxed)
    }
}

/// A page of queue entries, in memory or on disk. Cheap to clone; dropping the last clone frees it.
#[derive(Clone, Debug)]
pub(crate) struct StoredIndexPage(Arc<IndexPageAllocation>);

#[derive(Debug)]
struct IndexPageAllocation {
    budget: Arc<IndexMemoryBudget>,
    location: IndexPageLocation,
}

#[derive(Debug)]
enum IndexPageLocation {
    Memory(Packed),
    Spilled {
        scratch: Arc<dyn Scratch>,
        address: u64,
        bytes: u64,
    },
}

impl StoredIndexPage {
    /// Returns the encoded queue entries, reading them from disk if necessary.
    pub(crate) fn load_encoded_entries(&self) -> Packed {
        match &self.0.location {
            IndexPageLocation::Memory(packed) => packed.clone(),
            IndexPageLocation::Spilled {
                scratch,
                address,
                bytes,
            } => {
                self.0.budget.pages_read.fetch_add(1, Ordering::Relaxed);
                scratch.load(*address, *bytes)
            }
        }
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        matches!(self.0.location, IndexPageLocation::Memory(_))
    }

    /// Returns the size of the encoded queue entries, whether in memory or on disk.
    pub(crate) fn size_bytes(&self) -> u64 {
        match &self.0.location {
            IndexPageLocation::Memory(packed) => packed.as_bytes().len() as u64,
            IndexPageLocation::Spilled { bytes, .. } => *bytes,
        }
    }

    /// Starts reading the queue entries from disk, because they will be needed soon.
    pub(crate) fn prefetch_from_disk(&self) {
        if let IndexPageLocation::Spilled {
            scratch,
            address,
            bytes,
        } = &self.0.location
        {
            scratch.announce(*address, *bytes);
        }
    }
}

impl Drop for IndexPageAllocation {
    fn drop(&mut self) {
        match &self.location {
            IndexPageLocation::Memory(packed) => {
                let bytes = packed.as_bytes().len() as u64;
                self.budget.memory_bytes.fetch_sub(bytes, Ordering::Relaxed);
            }
            IndexPageLocation::Spilled {
                scratch,
                address,
                bytes,
            } => {
                self.budget
                    .scratch_bytes
                    .fetch_sub(*bytes, Ordering::Relaxed);
                scratch.free(*address, *bytes);
            }
        }
    }
}
