//! A pager in memory that checks how it is used.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_core::testing::MemoryScratch;
use menzil_core::{PAGED, Pager, Scratch};
use menzil_model::Message;
use menzil_model::fact::{Origin, Packed};

thread_local! {
    /// Messages and their reference counts.
    static STORED: RefCell<BTreeMap<Origin, (Arc<Message>, u32)>> = RefCell::default();
    static NEXT: Cell<u64> = const { Cell::new(0) };
}

/// Scratch space whose shards have a pager.
pub(crate) fn paging_scratch() -> Arc<dyn Scratch> {
    Arc::new(PagingScratch::default())
}

/// Returns a paged message, or `None` after its last release.
pub(crate) fn paged_message(origin: Origin) -> Option<Arc<Message>> {
    STORED.with_borrow(|stored| Some(Arc::clone(&stored.get(&origin)?.0)))
}

#[derive(Debug, Default)]
struct PagingScratch(MemoryScratch);

impl Scratch for PagingScratch {
    fn store(&self, page: &[u8]) -> Option<u64> {
        self.0.store(page)
    }

    fn load(&self, place: u64, bytes: u64) -> Packed {
        self.0.load(place, bytes)
    }

    fn announce(&self, place: u64, bytes: u64) {
        self.0.announce(place, bytes);
    }

    fn free(&self, place: u64, bytes: u64) {
        self.0.free(place, bytes);
    }

    fn pager(&self) -> Option<Box<dyn Pager>> {
        Some(Box::new(MemoryPager))
    }
}

#[derive(Debug)]
struct MemoryPager;

impl Pager for MemoryPager {
    fn has_room(&self) -> bool {
        true
    }

    fn store(&self, message: &Arc<Message>) -> Option<Origin> {
        let number = NEXT.replace(NEXT.get() + 1);
        let origin = Origin {
            index: PAGED | number << 8,
            part: 1,
        };
        STORED.with_borrow_mut(|stored| stored.insert(origin, (Arc::clone(message), 1)));
        Some(origin)
    }

    fn retain(&self, origin: Origin) {
        STORED.with_borrow_mut(|stored| stored.get_mut(&origin).unwrap().1 += 1);
    }

    fn release(&self, origins: &[Origin]) {
        STORED.with_borrow_mut(|stored| {
            for origin in origins {
                let (_, references) = stored.get_mut(origin).unwrap();
                *references -= 1;
                if *references == 0 {
                    stored.remove(origin);
                }
            }
        });
    }
}
