//! Keeps a collection's backlog from raising the disk alarm on its way into a SQLite file.
//!
//! Blocking the publishers is not enough, because the messages that already wait are still to be
//! copied. The journal does not free them while another backlog holds them, and documents can be
//! larger than their messages.
//!
//! Invariant: a batch leaves the reserved headroom, or else as much as its whole backlog takes.
//! Without that space, a writer that is behind continues only while its file hardly grows.

use std::sync::atomic::{AtomicU64, Ordering};

use menzil_core::CollectionSize;
use menzil_documents::Error;
use menzil_node::resources::monitor::watermarks::{DiskHeadroom, disk_headroom};

use super::Target;
use crate::batch::Batch;

/// The growth that needs no headroom, so that a collection that keeps up does not wait.
const GROWTH_BYTES_MAX: i64 = 512 << 10;

/// Smaller collections and files would lower the average by which the larger ones are chosen.
const COUNTED_BYTES_MIN: u64 = 256 << 10;

const WAITING_MESSAGE: &str = "its backlog does not fit on the disk: add disk space, reduce the \
                               other backlogs, or lower the rule's retention";

/// A writer's use of scarce disk space since it last caught up with its backlog.
#[derive(Default)]
pub(super) struct SpaceShare {
    /// What the writer has added to the file without headroom, less what retention has deleted.
    growth_bytes: Option<i64>,
    /// The estimated size of its batches, and how much larger they were.
    estimated_bytes: u64,
    excess_bytes: u64,
    /// The batch that did not fit.
    waiting: Option<Demand>,
}

/// What decides whether a batch fits.
#[derive(Clone, Copy)]
struct Demand {
    bytes: u64,
    documents: u64,
    last_received_at: u64,
    /// The headroom that must be left after the batch.
    left_bytes: u64,
}

/// Counts a batch among those that the writers of all virtual hosts are storing.
pub(super) struct Claim<'a> {
    total_bytes: &'a AtomicU64,
    bytes: u64,
}

impl SpaceShare {
    /// Returns a claim if the batch may be stored now. Hold it until then.
    pub(super) fn admit<'a>(
        &mut self,
        target: &Target<'a>,
        batch: &Batch,
    ) -> Result<Option<Claim<'a>>, Error> {
        let bytes = batch.row_bytes();
        let total_bytes = &target.ingest.claimed_disk_bytes;
        let other_bytes = total_bytes.fetch_add(bytes, Ordering::Relaxed);
        let claim = Claim { total_bytes, bytes };
        let scarce = headroom(target)
            .filter(|headroom| headroom.bytes < other_bytes + bytes + headroom.reserved_bytes);
        let Some(headroom) = scarce else {
            *self = Self::default();
            return Ok(Some(claim));
        };
        let projected_bytes =
            batch.projected_bytes(target.shard, target.backlog.id, headroom.reserved_bytes);
        let demand = Demand {
            bytes,
            documents: batch.rows.len() as u64,
            last_received_at: batch.rows.last().map_or(0, |row| row.received_at),
            left_bytes: self
                .with_excess(projected_bytes)
                .min(headroom.reserved_bytes),
        };
        let fits = self.decide(target, demand, headroom.bytes.saturating_sub(other_bytes))?;
        if fits {
            self.estimated_bytes += bytes - batch.excess_bytes();
            self.excess_bytes += batch.excess_bytes();
        }
        Ok(fits.then_some(claim))
    }

    /// The rest of a backlog may exceed its estimate in the same proportion as the earlier batches did, but
    /// not by more than they did.
    fn with_excess(&self, projected_bytes: u64) -> u64 {
        let proportional_bytes =
            projected_bytes.saturating_mul(self.excess_bytes) / self.estimated_bytes.max(1);
        projected_bytes + proportional_bytes.min(self.excess_bytes)
    }

    /// Whether a batch still does not fit, so that there is no need to read it again.
    pub(super) fn is_still_waiting(&mut self, target: &Target<'_>) -> Result<bool, Error> {
        if let Some(demand) = self.waiting.take()
            && let Some(headroom) = headroom(target)
        {
            return Ok(!self.decide(target, demand, headroom.bytes)?);
        }
        Ok(false)
    }

    fn decide(
        &mut self,
        target: &Target<'_>,
        demand: Demand,
        headroom_bytes: u64,
    ) -> Result<bool, Error> {
        if demand.bytes + demand.left_bytes <= headroom_bytes {
            self.growth_bytes = None;
            return Ok(true);
        }
        let growth_bytes = *self.growth_bytes.get_or_insert(0);
        let bytes = demand.bytes.cast_signed();
        // A batch can be larger than the documents that it replaces.
        let fits = growth_bytes + bytes <= GROWTH_BYTES_MAX
            || (growth_bytes <= GROWTH_BYTES_MAX + bytes && demand.exceeds_retention(target)?);
        self.waiting = (!fits).then_some(demand);
        Ok(fits)
    }

    /// Fails if the backlog waits for space.
    pub(super) fn check(&self) -> Result<(), Error> {
        match self.waiting {
            Some(_) => Err(Error::Unavailable(WAITING_MESSAGE.to_owned())),
            None => Ok(()),
        }
    }

    /// Runs an append or a deletion, and accounts for the space that it takes or frees.
    pub(super) fn track<T>(
        &mut self,
        target: &Target<'_>,
        change: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        target.measure_growth(self.growth_bytes.as_mut(), change)
    }
}

impl Demand {
    /// Whether storing the batch makes retention delete documents.
    fn exceeds_retention(self, target: &Target<'_>) -> Result<bool, Error> {
        if !target.rules.deletes_documents() {
            return Ok(false);
        }
        let retention = target.rules.retention(target.now_ms());
        let is_expired = retention
            .received_at_min
            .is_some_and(|min| self.last_received_at < min);
        let collections = target.sink.collections()?;
        let is_full = collections
            .iter()
            .filter(|stored| stored.name == target.backlog.collection)
            .any(|stored| {
                retention
                    .documents_max
                    .is_some_and(|max| stored.count + self.documents > max)
                    || retention
                        .bytes_max
                        .is_some_and(|max| stored.bytes + self.bytes > max)
            });
        Ok(is_expired || is_full)
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Near the disk limit, tells the shard the size of the collection, so that it is blamed for its own
/// documents and not for those of the others in its file.
pub(super) fn report_size(target: &Target<'_>, was_trimmed: bool) {
    // A block that the shard has restored needs the size too, also if it is no longer on this disk.
    if headroom(target).is_none() && !target.shard.has_blocks() {
        return;
    }
    let collections = if target.ingest.store.is_sqlite() {
        target.sink.collections()
    } else {
        Ok(Vec::new())
    };
    // After an error, the previous size applies until the next trim.
    let Ok(collections) = collections else {
        return;
    };
    let own = collections
        .iter()
        .find(|own| own.name == target.backlog.collection);
    let (count, bytes) = own.map_or((0, 0), |own| (own.count, own.bytes));
    let in_file: SizeTotal = collections.iter().map(|stored| stored.bytes).collect();
    let mut joint_bytes = bytes;
    if let Some(file_bytes) = in_file.sum_if_larger(bytes) {
        let files = *target.ingest.file_sizes.lock();
        joint_bytes = files.sum_if_larger(file_bytes).unwrap_or(0).max(file_bytes);
    }
    let size = CollectionSize {
        count,
        bytes,
        joint_bytes,
        was_trimmed,
    };
    target.shard.set_collection_size(target.backlog.id, size);
}

/// The sum of the sizes of collections or files, without those that are nearly empty.
#[derive(Clone, Copy, Default)]
pub(crate) struct SizeTotal {
    bytes: u64,
    count: u64,
}

impl SizeTotal {
    /// Returns the sum if `bytes` is at least a third of the average.
    fn sum_if_larger(self, bytes: u64) -> Option<u64> {
        let average_bytes = self.bytes.checked_div(self.count)?;
        (bytes >= average_bytes / 3).then_some(self.bytes)
    }
}

impl FromIterator<u64> for SizeTotal {
    fn from_iter<T: IntoIterator<Item = u64>>(sizes: T) -> Self {
        let mut total = Self::default();
        for bytes in sizes
            .into_iter()
            .filter(|bytes| *bytes >= COUNTED_BYTES_MIN)
        {
            total.bytes += bytes;
            total.count += 1;
        }
        total
    }
}

/// The disk of PostgreSQL is not known, and counts as unlimited.
fn headroom(target: &Target<'_>) -> Option<DiskHeadroom> {
    if target.ingest.store.is_sqlite() {
        disk_headroom(&target.ingest.node, target.shard)
    } else {
        None
    }
}
