//! Usage statistics of a data directory: files, record classes, and referenced and reclaimable
//! space.
//!
//! A record is *referenced* while the broker's state needs it, for example as a queued message. The
//! journal does not interpret that state, so the caller supplies the reference counts through
//! [`Inspection::need`]. Damage is not reported here; use `verify` for that.

use std::collections::BTreeMap;

use menzil_model::{Class, Position, ShardId};

use crate::damage::Damage;
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::format::names::FileName;
use crate::index::{FileKind, LocationIndex, SegmentUse};
use crate::recovery::cold_scan;
use crate::recovery::listing::{
    DirectoryListing, StoredCheckpoint, list_files, lock_existing_journal,
};
use crate::recovery::replay::Replay;
use crate::recovery::scan::ScanEvent;
use crate::recovery::walk::{FullLogScan, LogVisitor};

/// The usage statistics of a data directory.
#[derive(Debug)]
pub struct Inspection<D: Disk> {
    locations: LocationIndex<D::File>,
    /// For each record class, the number of records in the log and their size, including headers.
    pub classes: BTreeMap<Class, (u64, u64)>,
    /// The index and size of each shard's newest intact checkpoint.
    pub checkpoints: BTreeMap<ShardId, (u64, u64)>,
    /// Segments that are ready to be written to.
    pub prepared: u64,
    /// The number of freed segments kept for reuse.
    pub spares: u64,
    /// Bytes of all files.
    pub folder_bytes: u64,
    _lock: Option<D::Lock>,
}

impl<D: Disk> Inspection<D> {
    /// Locks the directory, reads all of it and replays it.
    pub fn new(disk: &D, replay: &mut dyn Replay) -> Result<Self, OpenError> {
        let lock = lock_existing_journal(disk)?;
        let listing = list_files(disk)?;
        let mut checkpoints = BTreeMap::new();
        for StoredCheckpoint {
            shard,
            index,
            payload,
        } in &listing.checkpoints.newest
        {
            checkpoints.insert(*shard, (*index, payload.len() as u64));
            replay
                .checkpoint(*shard, *index, payload)
                .map_err(|message| OpenError::Replay {
                    position: None,
                    message,
                })?;
        }

        // A lenient scan reads every segment, and continues after damage.
        let mut scan = FullLogScan::lenient(&listing);
        let mut counter = RecordClassCounter {
            replay,
            classes: BTreeMap::new(),
        };
        scan.run(&listing, &mut counter)?;
        let cold_files = cold_scan::load_cold_files(&listing, &mut counter, &mut scan.report)?;
        let classes = counter.classes;
        let folder_bytes = total_file_bytes(disk)?;
        let prepared = listing.unused_segments.len() as u64;
        let spares = listing.spares.len() as u64;
        let mut locations = build_location_index(listing, scan);
        for file in cold_files {
            locations.add_file(file.segment, file.contents, FileKind::Cold);
        }
        Ok(Self {
            locations,
            classes,
            checkpoints,
            prepared,
            spares,
            folder_bytes,
            _lock: lock,
        })
    }

    /// Adds `references` to each of `count` consecutive records. Returns the number of records
    /// found.
    pub fn need(&mut self, shard: ShardId, first: u64, count: u64, references: u32) -> u64 {
        let last = first.saturating_add(count.saturating_sub(1));
        self.locations
            .add_references(shard, first, last, references)
    }

    /// Returns the usage of each file. Call it after all references have been added.
    pub fn files(&mut self) -> Vec<SegmentUse> {
        // Compaction may have left two copies of a record. Count it only in the newer file.
        self.locations.resolve_duplicate_records();
        self.locations.file_usage()
    }
}

/// Counts records by class, and forwards them to a `Replay`.
struct RecordClassCounter<'a> {
    replay: &'a mut dyn Replay,
    classes: BTreeMap<Class, (u64, u64)>,
}

impl LogVisitor for RecordClassCounter<'_> {
    fn on_record(
        &mut self,
        position: Position,
        class: Class,
        payload: &[u8],
    ) -> Result<(), String> {
        self.replay.record(position, class, payload)
    }

    fn on_damaged_record(&mut self, _: Position, _: Class, _: &Damage) {}

    fn on_scan_event(&mut self, _: u64, event: &ScanEvent) {
        if let ScanEvent::Record(found) = event
            && !found.is_filler_record()
        {
            let (records, bytes) = self.classes.entry(found.header.class).or_default();
            *records += 1;
            *bytes += found.header.size();
        }
    }
}

fn build_location_index<F>(listing: DirectoryListing<F>, scan: FullLogScan) -> LocationIndex<F> {
    let mut locations = LocationIndex::default();
    let mut segments = listing
        .used_segments
        .into_iter()
        .zip(scan.contents)
        .peekable();
    while let Some((segment_file, contents)) = segments.next() {
        let kind = match segments.peek() {
            Some(_) => FileKind::Sealed,
            None => FileKind::Open,
        };
        locations.add_file(segment_file.segment, contents, kind);
    }
    locations
}

fn total_file_bytes<D: Disk>(disk: &D) -> Result<u64, OpenError> {
    let names = disk
        .list()
        .map_err(OpenError::io("listing the data directory"))?;
    let mut bytes = 0;
    for name in &names {
        if FileName::parse(name) != FileName::Temporary {
            // An entry that cannot be opened is not a journal file.
            bytes += disk.open(name).and_then(|file| file.len()).unwrap_or(0);
        }
    }
    Ok(bytes)
}
