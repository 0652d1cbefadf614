//! Cheap checks of the blocks that have already been read back.
//!
//! A *probe* requests one byte, which fails if the block was archived or has lost its KMS key.
//! A block whose modification time changes is read again.
//!
//! Invariant: a modification time alone never counts as damage, because copying changes it too.

use std::collections::BTreeMap;

use super::compare::Listing;
use super::record::{Object, first_base};
use super::{Connection, Inventory, is_damage};
use crate::error::Error;
use crate::names::{BaseName, block_key};

pub(super) struct FailedProbe {
    block: String,
    error: Error,
}

impl Connection<'_> {
    /// Probes the oldest block of `base`, which an old key or a lifecycle rule affects first, and
    /// the block after `cursor`. The cursor does not pass a block that fails.
    pub(super) fn probe_blocks(
        &self,
        base: &BaseName,
        cursor: &mut String,
    ) -> Result<(), FailedProbe> {
        let blocks = self
            .with(|inventory| inventory.blocks_to_probe(base, cursor))
            .unwrap_or_default();
        for block in &blocks {
            self.archive
                .store
                .probe(&block_key(&self.id, block))
                .map_err(|error| FailedProbe {
                    block: block.clone(),
                    error: error.into(),
                })?;
        }
        *cursor = blocks.last().cloned().unwrap_or_default();
        Ok(())
    }
}

impl Inventory {
    fn blocks_to_probe(&self, base: &BaseName, after: &str) -> Vec<String> {
        let mut names = self
            .blocks
            .iter()
            .take_while(|(name, _)| self.reads_back && **name <= self.record.read.block)
            .filter(|(_, block)| block.last_base >= base.number)
            .map(|(name, _)| name);
        let oldest = names.next();
        let next = names.find(|name| name.as_str() > after);
        oldest.into_iter().chain(next).cloned().collect()
    }

    /// Records the damage that a probe has found. Any other error fails the comparison.
    pub(super) fn record_failed_probe(&mut self, failure: FailedProbe) -> Result<(), Error> {
        let FailedProbe { block, error } = failure;
        // The listing may have shown the cause, or a newer base may not need the block.
        let needed_from = self.current_base().map_or(0, |base| base.number);
        let is_needed = self
            .blocks
            .get(&block)
            .is_some_and(|block| block.last_base >= needed_from);
        if !is_needed || self.damaged_blocks().contains(&block) {
            return Ok(());
        }
        if !is_damage(&error) {
            return Err(error);
        }
        self.record_damaged(Object::Block(block), error.to_string());
        self.forbid_reuse();
        Ok(())
    }

    pub(super) fn find_modified_blocks(&mut self, manifests: &Listing, blocks: &Listing) {
        if !self.reads_back {
            return;
        }
        let id = &self.record.id;
        let manifest_times: BTreeMap<_, _> = manifests
            .iter()
            .filter_map(|(key, listed)| Some((BaseName::parse(id, key)?.number, listed.modified?)))
            .collect();
        let prefix = block_key(id, "");
        for (key, listed) in blocks {
            let name = key.strip_prefix(&prefix).unwrap_or_default();
            let (Some(block), Some(modified)) = (self.blocks.get_mut(name), listed.modified) else {
                continue;
            };
            let is_modified = match block.modified.replace(modified) {
                Some(known) => known != modified,
                None if name > self.record.read.block.as_str() => false,
                // A manifest is written after its blocks, which shows a change during a stop.
                None => manifest_times
                    .range(first_base(name)..)
                    .next()
                    .is_some_and(|(_, written)| modified > *written),
            };
            if is_modified {
                self.modified_blocks.insert(name.to_owned());
                self.read_back_ms = None;
            }
        }
    }

    /// Returns the name and size of a modified block that `base` uses.
    pub(super) fn next_modified_block(&mut self, base: &BaseName) -> Option<(String, u64)> {
        loop {
            let name = self.modified_blocks.first()?;
            if let Some(block) = self.blocks.get(name)
                && block.last_base >= base.number
            {
                return Some((name.clone(), block.bytes));
            }
            self.modified_blocks.pop_first();
        }
    }
}
