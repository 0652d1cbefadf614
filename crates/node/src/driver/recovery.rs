//! Rebuilds shards from a data directory, applying checkpoints and records as they are read.
//!
//! Invariant: a stored virtual host is kept even if the settings no longer list it.
//!
//! A *shard* is the state of one virtual host. The *catalog* is the state outside virtual hosts,
//! such as users. A damaged record is *quarantined*: recovery reports it and continues without it.

pub mod inventory;

use std::collections::{BTreeMap, BTreeSet};

use menzil_base::log;
use menzil_core::{Shard, ShardSettings};
use menzil_journal::{Damage, Replay};
use menzil_model::fact::Content;
use menzil_model::wire::Reader;
use menzil_model::{Class, Fact, Name, Position, ShardId};

use crate::metadata::catalog::Catalog;
use inventory::InferredInventory;

/// The state of the shards and the catalog while the journal is replayed.
pub(crate) struct Recovery {
    pub(crate) settings: ShardSettings,
    pub(crate) catalog: Catalog,
    /// Shards whose virtual host was deleted.
    pub(crate) vacant_shards: BTreeSet<ShardId>,
    shards: BTreeMap<ShardId, Shard>,
    /// Evidence from the replayed facts of which shards must exist.
    inferred: InferredInventory,
    quarantined_count: u64,
    /// When the current record was written; 0 during checkpoints.
    written_ms: u64,
}

/// A recovered or newly created shard.
pub struct RecoveredShard {
    pub(crate) id: ShardId,
    pub name: Name,
    pub shard: Shard,
    pub is_new: bool,
}

impl Recovery {
    pub(crate) fn new(settings: ShardSettings) -> Self {
        Self {
            settings,
            catalog: Catalog::default(),
            vacant_shards: BTreeSet::new(),
            shards: BTreeMap::new(),
            inferred: InferredInventory::default(),
            quarantined_count: 0,
            written_ms: 0,
        }
    }

    /// Whether the journal has no virtual host and no user.
    pub(crate) fn is_empty(&self) -> bool {
        let Catalog {
            users,
            deleted_default_users,
            ..
        } = &self.catalog;
        self.shards.is_empty()
            && users.iter().next().is_none()
            && deleted_default_users.iter().next().is_none()
    }

    /// The number of damaged records.
    pub(crate) fn quarantined_count(&self) -> u64 {
        self.quarantined_count
    }

    /// Whether any shard has state that depends on the clock; see [`Shard::depends_on_time`].
    pub(crate) fn depends_on_time(&self) -> bool {
        self.shards.values().any(Shard::depends_on_time)
    }

    /// Sets how far the node's clock is ahead of the system clock, for existing and future shards.
    pub(crate) fn set_clock_lead(&mut self, lead_ms: u64) {
        self.settings.clock_lead_ms = lead_ms;
        for shard in self.shards.values_mut() {
            shard.set_clock_lead(lead_ms);
        }
    }

    /// Returns the recovered shards, and an empty one for each virtual host in the settings or the
    /// catalog that has none. Stored virtual hosts that the settings do not list are kept.
    pub(crate) fn finish(&mut self, configured: &[Name]) -> Vec<RecoveredShard> {
        let mut next_id = self.shards.keys().next_back().map_or(1, |last| last.0 + 1);
        let mut shards: Vec<RecoveredShard> = std::mem::take(&mut self.shards)
            .into_iter()
            .filter(|(id, _)| !self.vacant_shards.contains(id))
            .map(|(id, shard)| RecoveredShard {
                id,
                name: shard.name().clone(),
                shard,
                is_new: false,
            })
            .collect();

        let catalog_names = self.catalog.vhosts.iter().map(|([name], _)| name);
        for name in configured.iter().chain(catalog_names) {
            if shards.iter().any(|recovered| recovered.name == *name) {
                continue;
            }
            let id = self.vacant_shards.pop_first().unwrap_or(ShardId(next_id));
            shards.push(RecoveredShard {
                id,
                name: name.clone(),
                shard: Shard::new(self.settings.clone()),
                is_new: true,
            });
            next_id = next_id.max(id.0 + 1);
        }
        shards
    }

    fn apply(&mut self, id: ShardId, index: u64, fact: Fact) -> Result<(), String> {
        if id == ShardId::CATALOG {
            return self.catalog.apply(&fact);
        }
        if matches!(fact, Fact::VirtualHostDeleted) {
            self.vacant_shards.insert(id);
        } else {
            self.vacant_shards.remove(&id);
        }
        let written_ms = self.written_ms;
        let shard = self.shard(id);
        shard.set_arrival_time(written_ms);
        shard.apply(index, fact);
        Ok(())
    }

    fn shard(&mut self, id: ShardId) -> &mut Shard {
        self.shards
            .entry(id)
            .or_insert_with(|| Shard::new(self.settings.clone()))
    }
}

impl Replay for Recovery {
    fn checkpoint(&mut self, shard: ShardId, index: u64, payload: &[u8]) -> Result<(), String> {
        let mut reader = Reader::new(payload);
        while !reader.is_empty() {
            let bytes = reader
                .long_string()
                .map_err(|_| "the checkpoint is truncated")?;
            let fact = decode(bytes)?;
            let is_checkpoint = true;
            self.inferred.learn(shard, &fact, is_checkpoint);
            self.apply(shard, index, fact)?;
        }
        Ok(())
    }

    fn record(&mut self, position: Position, _class: Class, payload: &[u8]) -> Result<(), String> {
        let fact = decode(payload)?;
        let is_checkpoint = false;
        self.inferred.learn(position.shard, &fact, is_checkpoint);
        self.apply(position.shard, position.index, fact)
    }

    fn set_time(&mut self, seconds: u32) {
        self.written_ms = u64::from(seconds) * 1000;
    }

    fn needed_records(&self, visit: &mut dyn FnMut(ShardId, u64, u64)) {
        for (id, shard) in &self.shards {
            shard.for_each_reference(&mut |first, count, _| visit(*id, first, count));
        }
    }

    fn missing_shards(&self) -> Vec<ShardId> {
        self.inferred.missing_shards()
    }

    fn quarantined(&mut self, position: Position, class: Class, damage: &Damage) {
        self.quarantined_count += 1;
        let class = format!("{class:?}");
        log::error(
            "a damaged record was quarantined",
            &[("record", &position), ("class", &class), ("what", damage)],
        );
    }
}

fn decode(bytes: &[u8]) -> Result<Fact, String> {
    if menzil_cluster::is_replica_record(bytes) {
        let message = "it belongs to a cluster member whose `cluster` directory is missing: restore \
                   that, or remove the node from its cluster and join with an empty directory";
        return Err(message.to_owned());
    }
    Fact::decode(bytes, Content::Skip).map_err(|error| error.to_string())
}
