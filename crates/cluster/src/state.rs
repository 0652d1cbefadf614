//! The state that a group replicates: a virtual host, or the catalog.

use std::collections::BTreeMap;

use bytes::Bytes;
use menzil_core::{Shard, ShardSettings};
use menzil_journal::{Disk, Journal};
use menzil_model::fact::Content;
use menzil_model::{Fact, Name, ShardId};

use crate::counts::ReferenceChanges;
use crate::entry::{EntryMetadata, facts};
use crate::error::ReplicaError;
use crate::group::GroupId;
use crate::offsets::Offsets;

#[derive(Debug)]
pub(crate) enum State {
    Shard(Box<Shard>),
    Catalog(CatalogTable),
}

/// The catalog's values by section and key. The catalog stores the cluster's members, users and
/// permissions, but this crate does not interpret the values.
#[derive(Clone, Debug, Default)]
pub(crate) struct CatalogTable(BTreeMap<(Name, Vec<Name>), Bytes>);

impl State {
    pub(crate) fn new(group: GroupId, settings: &ShardSettings) -> Self {
        if group == GroupId::CATALOG {
            Self::Catalog(CatalogTable::default())
        } else {
            Self::Shard(Box::new(Shard::new(settings.clone())))
        }
    }

    /// Sets the time of the following facts; see [`Shard::set_arrival_time`].
    pub(crate) fn set_time(&mut self, time_ms: u64) {
        if let Self::Shard(shard) = self {
            shard.set_arrival_time(time_ms);
        }
    }

    /// Applies an encoded fact without counting references.
    pub(crate) fn apply(&mut self, index: u64, fact: &[u8]) -> Result<(), ReplicaError> {
        let fact = decode(fact)?;
        match self {
            Self::Shard(shard) => shard.apply(index, fact),
            Self::Catalog(table) => table.apply(&fact),
        }
        Ok(())
    }

    /// Applies the facts of an entry without counting references.
    pub(crate) fn apply_entry(
        &mut self,
        metadata: &EntryMetadata,
        data: &[u8],
    ) -> Result<(), ReplicaError> {
        self.set_time(metadata.time_ms);
        for (index, fact) in (metadata.first_fact..).zip(facts(data)) {
            self.apply(index, fact)?;
        }
        Ok(())
    }

    /// Applies the facts of a checkpoint that was taken at the fact index `index`.
    pub(crate) fn load(&mut self, index: u64, data: &[u8]) -> Result<(), ReplicaError> {
        facts(data).try_for_each(|fact| self.apply(index, fact))
    }

    /// Calls `visit` for every range of records that the state refers to, with its first fact
    /// index, its length and the references to each record.
    pub(crate) fn for_each_referenced_range(&self, visit: &mut dyn FnMut(u64, u64, u32)) {
        if let Self::Shard(shard) = self {
            shard.for_each_reference(visit);
        }
    }

    /// Registers the state's references with the journal, and prepares the state to follow a
    /// leader. Returns how many of the referenced records are missing.
    pub(crate) fn start_following<D: Disk>(
        &mut self,
        journal: &Journal<D>,
        shard: ShardId,
        offsets: &Offsets,
    ) -> u64 {
        let mut changes = ReferenceChanges::default();
        self.for_each_referenced_range(&mut |first, records, references| {
            changes.add(first, records, references);
        });
        if let Self::Shard(shard) = self {
            shard.start_following();
        }
        // The bound 0 allows every record to get its first reference.
        changes.flush(journal, shard, offsets, 0)
    }
}

impl CatalogTable {
    pub(crate) fn apply(&mut self, fact: &Fact) {
        for part in fact.parts() {
            if let Fact::Catalogued {
                section,
                key,
                value,
            } = part
            {
                let key = (section.clone(), key.clone());
                match value {
                    Some(value) => self.0.insert(key, value.clone()),
                    None => self.0.remove(&key),
                };
            }
        }
    }

    pub(crate) fn facts(&self) -> Vec<Fact> {
        self.0
            .iter()
            .map(|((section, key), value)| Fact::Catalogued {
                section: section.clone(),
                key: key.clone(),
                value: Some(value.clone()),
            })
            .collect()
    }
}

pub(crate) fn decode(fact: &[u8]) -> Result<Fact, ReplicaError> {
    Fact::decode(fact, Content::Skip).map_err(ReplicaError::Fact)
}
