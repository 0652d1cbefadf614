//! Memory management: the limit on queue indexes, paging to disk, and reuse of allocations.

mod message_pool;
mod pager;
mod scratch;
mod slots;

pub(crate) use message_pool::MessagePool;
pub use pager::Pager;
pub(crate) use pager::drop_paged_out_entries;
pub use scratch::Scratch;
pub(crate) use scratch::{IndexMemoryBudget, StoredIndexPage};
pub(crate) use slots::{SlotIndex, SlotMap};

/// The maximum number of bytes that are read from disk at once for one queue.
pub(crate) const READ_BATCH_BYTES_MAX: u64 = 256 << 10;
