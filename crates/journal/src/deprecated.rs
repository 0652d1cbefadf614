//! Former names of public items, which released code still uses.

use menzil_model::ShardId;

use crate::damage::Damage;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::journal::Journal;
use crate::{Reclaimed, damaged_payload};

#[deprecated(note = "use `Reclaimed`")]
pub type Evacuated = Reclaimed;

#[deprecated(note = "use `damaged_payload`")]
pub fn remains<D: Disk>(disk: &D, damage: &Damage) -> Option<Vec<u8>> {
    damaged_payload(disk, damage)
}

#[deprecated(note = "use `ShardIndexes`")]
pub type Marks = crate::ShardIndexes;

impl<D: Disk> Journal<D> {
    #[deprecated(note = "use `restore_references`")]
    #[doc(hidden)]
    pub fn need(&self, shard: ShardId, first: u64, count: u64, references: u32) -> u64 {
        self.restore_references(shard, first, count, references)
    }

    #[deprecated(note = "use `finish_restoring_references`")]
    #[doc(hidden)]
    pub fn needs_known(&self) {
        self.finish_restoring_references();
    }

    #[deprecated(note = "use `reclaim_step`")]
    #[doc(hidden)]
    pub fn evacuate_step(&self) -> Result<Option<Reclaimed>, StorageError> {
        self.reclaim_step()
    }

    #[deprecated(note = "use `reclamation_debt_bytes`")]
    #[doc(hidden)]
    pub fn evacuation_debt_bytes(&self) -> u64 {
        self.reclamation_debt_bytes()
    }

    #[deprecated(note = "use `request_commit`")]
    #[doc(hidden)]
    pub fn hurry(&self) {
        self.request_commit();
    }

    #[deprecated(note = "use `is_reserve_exhausted`")]
    #[doc(hidden)]
    pub fn is_overdrawn(&self) -> bool {
        self.is_reserve_exhausted()
    }
}
