//! An in-memory stand-in for the temporary file that holds queue index pages, for tests and the
//! simulation.

#![expect(
    clippy::disallowed_types,
    reason = "stands in for what the driver provides"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use menzil_model::fact::Packed;

use crate::memory::Scratch;

/// An in-memory implementation of [`Scratch`], the temporary disk space for queue entries.
#[derive(Debug, Default)]
pub struct MemoryScratch(Mutex<StoredIndexPages>);

#[derive(Debug, Default)]
struct StoredIndexPages {
    pages: BTreeMap<u64, Packed>,
    last_location: u64,
}

impl MemoryScratch {
    /// Creates an empty instance that can be shared.
    pub fn shared() -> Arc<Self> {
        Arc::default()
    }

    /// Returns the number of stored pages of queue entries.
    pub fn pages(&self) -> usize {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .pages
            .len()
    }
}

impl Scratch for MemoryScratch {
    fn store(&self, page: &[u8]) -> Option<u64> {
        let mut stored = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (packed, _) = Packed::read(page).ok()?;
        stored.last_location += 1;
        let location = stored.last_location;
        stored.pages.insert(location, packed);
        Some(location)
    }

    /// # Panics
    /// If the page does not exist or has a different size.
    fn load(&self, location: u64, bytes: u64) -> Packed {
        let stored = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(page) = stored.pages.get(&location) else {
            unreachable!("page {location} is not in scratch space");
        };
        assert_eq!(page.as_bytes().len() as u64, bytes, "another page");
        page.clone()
    }

    fn announce(&self, location: u64, bytes: u64) {
        drop(self.load(location, bytes));
    }

    /// # Panics
    /// If the page does not exist.
    fn free(&self, location: u64, _: u64) {
        let mut stored = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        assert!(stored.pages.remove(&location).is_some(), "freed twice");
    }
}
