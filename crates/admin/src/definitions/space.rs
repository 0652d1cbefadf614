//! The disk space of an import, which is reserved before anything is changed.
//!
//! An import needs space for its journal records. It also makes checkpoints larger, so it needs
//! space in the *reserves*, which the journal sets aside for writing checkpoints on a full disk.

use std::sync::atomic::Ordering;

use menzil_core::{Shard, ShardSettings};
use menzil_journal::Reservation;
use menzil_node::driver::Node;

use super::import::OBJECTS_PER_BATCH;
use super::{ImportError, ParsedDefinitions};

/// A reservation of disk space for one import, which is released when this value is dropped.
pub(super) struct DiskReservation<'a> {
    node: &'a Node,
    _records: Reservation<'a>,
}

impl<'a> DiskReservation<'a> {
    /// Reserves space for the objects that do not exist yet, or returns `None` if there are none.
    /// The caller holds the catalog lock, so there is one reservation at a time.
    pub(super) fn reserve(
        node: &'a Node,
        parsed: &ParsedDefinitions,
    ) -> Result<Option<Self>, ImportError> {
        let mut record_bytes = 0;
        let mut checkpoint_bytes = 0;
        let empty_shard = Shard::new(ShardSettings::default());
        for (vhost, plan) in &parsed.plans {
            let additions = match node.shards.get(vhost.as_bytes()) {
                Some(shard) => shard.inspect(|shard| shard.durable_additions(&plan.definitions)),
                None => empty_shard.durable_additions(&plan.definitions),
            };
            let count = additions.len();
            let bytes = additions.iter().sum::<u64>();
            record_bytes += bytes + count as u64 * RECORD_BYTES;
            record_bytes += count.div_ceil(OBJECTS_PER_BATCH) as u64 * COMMIT_BYTES;
            checkpoint_bytes += bytes + count as u64 * CHECKPOINT_OBJECT_BYTES;
        }
        if record_bytes == 0 {
            return Ok(None);
        }

        // The objects are also stored as JSON until the import ends, so that it can be finished
        // after a crash. A checkpoint in that time includes the JSON.
        checkpoint_bytes += parsed.objects_json.as_ref().map_or(0, String::len) as u64;
        let journal = &node.journal;
        let needed_bytes = record_bytes + RESERVE_COPIES * checkpoint_bytes;
        // If the reserves are too small, they are enlarged. The free space is checked first,
        // because a failing attempt would fill the disk for a moment and block publishers.
        let fits_on_disk = || journal.free_bytes().is_none_or(|free| needed_bytes <= free);
        let has_reserves = journal.admit_checkpoint_bytes(checkpoint_bytes)
            || (fits_on_disk() && journal.grow_checkpoint_reserve(checkpoint_bytes));
        let reservation = if has_reserves {
            journal.reserve_room(record_bytes)
        } else {
            None
        };
        let records = reservation.ok_or_else(|| {
            let mib = needed_bytes.div_ceil(1 << 20);
            ImportError::temporary(format!(
                "the disk is full: the import needs about {mib} MiB; free some space and try again"
            ))
        })?;
        node.catalog
            .import_bytes
            .store(checkpoint_bytes, Ordering::Relaxed);
        Ok(Some(Self {
            node,
            _records: records,
        }))
    }
}

impl Drop for DiskReservation<'_> {
    fn drop(&mut self) {
        self.node.catalog.import_bytes.store(0, Ordering::Relaxed);
    }
}

/// An upper bound for the header and the fixed fields of a declaration's record.
const RECORD_BYTES: u64 = 128;
/// An upper bound for the header and the padding of one commit.
const COMMIT_BYTES: u64 = 8 << 10;
/// An upper bound for the overhead of one object in `Shard::checkpoint_bytes`.
const CHECKPOINT_OBJECT_BYTES: u64 = 320;
/// The disk space needed for each byte of a checkpoint: three reserves of 1.5 times its size,
/// rounded up (ADR 0003).
const RESERVE_COPIES: u64 = 5;
