//! The virtual hosts that there are now.

use std::sync::Arc;

use parking_lot::RwLock;

use super::shard_driver::ShardDriver;

/// By name. Readers take the list as it is, and hold nobody up who changes it.
pub(crate) struct Shards(RwLock<Arc<Vec<Arc<ShardDriver>>>>);

impl Shards {
    pub(crate) fn new(mut all: Vec<Arc<ShardDriver>>) -> Self {
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Self(RwLock::new(Arc::new(all)))
    }

    /// The virtual host of that name.
    pub(crate) fn get(&self, name: &[u8]) -> Option<Arc<ShardDriver>> {
        let all = self.0.read();
        let place = all.binary_search_by(|one| one.name.as_bytes().cmp(name));
        all.get(place.ok()?).cloned()
    }

    /// Those of this moment, in the order of their names.
    pub(crate) fn all(&self) -> impl Iterator<Item = Arc<ShardDriver>> + use<> {
        let all = Arc::clone(&self.0.read());
        (0..all.len()).filter_map(move |place| all.get(place).cloned())
    }
}
