//! Memory management: limits on message and index memory, paging to disk, and reuse of
//! allocations.

mod content;
mod message_pool;
mod pager;
mod releases;
mod scratch;
mod slots;

pub(crate) use content::{ContentMemory, Holding, RUN_BYTES_MAX};
pub(crate) use message_pool::MessagePool;
pub use pager::{PAGED, Pager};
pub(crate) use pager::{is_paged, without_paged};
pub(crate) use releases::{Counted, Releases};
pub use scratch::Scratch;
pub(crate) use scratch::{Shelf, Shelved};
pub(crate) use slots::{Place, Slots};
