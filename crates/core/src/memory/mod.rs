//! Memory management: limits on message and index memory, paging to disk, and reuse of
//! allocations.

mod content;
mod message_pool;
mod pager;
mod releases;
mod scratch;
mod slots;

pub(crate) use content::{ContentMemory, QueueMemory, READ_BATCH_BYTES_MAX};
pub(crate) use message_pool::MessagePool;
pub use pager::{PAGED, Pager};
pub(crate) use pager::{is_paged, without_paged};
pub(crate) use releases::{Releases, RemovalCounter};
pub use scratch::Scratch;
pub(crate) use scratch::{PageBudget, StoredPage};
pub(crate) use slots::{SlotIndex, Slots};
