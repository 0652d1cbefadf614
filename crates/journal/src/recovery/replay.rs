//! The interface through which recovery passes the stored state to the caller.

use menzil_model::{Class, Position, ShardId};

use crate::damage::Damage;

/// Receives the stored state during recovery: first all checkpoints, then the records after them.
pub trait Replay {
    /// Receives the state of a shard after its record `index`.
    fn checkpoint(&mut self, shard: ShardId, index: u64, payload: &[u8]) -> Result<(), String>;
    /// Receives the next record of a shard.
    fn record(&mut self, position: Position, class: Class, payload: &[u8]) -> Result<(), String>;
    /// Receives the time at which the following records were written, in seconds since 1970; 0 if
    /// it is unknown.
    #[doc(hidden)]
    fn set_time(&mut self, _seconds: u32) {}
    /// Reports a damaged or lost record. It may precede the checkpoint, which may still refer to
    /// it.
    fn quarantined(&mut self, position: Position, class: Class, what: &Damage);
    /// Calls `each` with the shard, first index and length of each range of records that the
    /// replayed state refers to. Used to detect missing files in a directory that has no
    /// `inventory` file.
    fn needed_records(&self, _each: &mut dyn FnMut(ShardId, u64, u64)) {}
    /// Returns the shards that the replayed state refers to but that were not found. Used to detect
    /// missing files in a directory that has no `inventory` file.
    fn missing_shards(&self) -> Vec<ShardId> {
        Vec::new()
    }
}

/// A `Replay` that discards everything.
pub(crate) struct NoReplay;

impl Replay for NoReplay {
    fn checkpoint(&mut self, _: ShardId, _: u64, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn record(&mut self, _: Position, _: Class, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn quarantined(&mut self, _: Position, _: Class, _: &Damage) {}
}
