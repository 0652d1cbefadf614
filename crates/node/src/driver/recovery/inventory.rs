//! Infers which virtual hosts are missing from a data directory that has no inventory. The
//! *inventory* is the journal's own list of its data files.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{Fact, Name, ShardId};

/// The virtual hosts that the replayed facts mention.
#[derive(Debug, Default)]
pub struct InferredInventory {
    /// The virtual host of each shard, or `None` if it was deleted.
    shards: BTreeMap<ShardId, Option<Name>>,
    /// The virtual hosts in the catalog's checkpoint. One added by a later record may have no shard
    /// yet.
    catalogued: BTreeSet<Name>,
}

impl InferredInventory {
    /// Records a replayed fact.
    pub fn learn(&mut self, shard: ShardId, fact: &Fact, is_checkpoint: bool) {
        for fact in fact.parts() {
            if let Fact::VirtualHostCreated { name } = fact {
                self.shards.insert(shard, Some(name.clone()));
            } else if matches!(fact, Fact::VirtualHostDeleted) {
                self.shards.insert(shard, None);
            } else if let Fact::Catalogued {
                section,
                key,
                value,
            } = fact
                && section.as_bytes() == b"vhost"
                && let [name] = key.as_slice()
            {
                if value.is_none() {
                    self.catalogued.remove(name);
                } else if is_checkpoint {
                    self.catalogued.insert(name.clone());
                }
            }
        }
    }

    /// Returns the shards that should exist but were not replayed. Shards are numbered from 1
    /// without gaps, and each virtual host in the catalog has one.
    pub fn missing_shards(&self) -> Vec<ShardId> {
        let last = self.shards.keys().next_back().map_or(0, |last| last.0);
        let expected = (1..last).map(ShardId);
        let mut missing: Vec<ShardId> = expected
            .filter(|id| !self.shards.contains_key(id))
            .collect();
        // A name in the catalog without a shard means that the last shard is missing. The check is
        // skipped (`names` is `None`) if any virtual host was deleted, because a crash during a
        // deletion also leaves such a name.
        let names: Option<BTreeSet<Name>> = self.shards.values().cloned().collect();
        if missing.is_empty() && names.is_some_and(|names| !self.catalogued.is_subset(&names)) {
            missing.push(ShardId(last + 1));
        }
        missing
    }
}
