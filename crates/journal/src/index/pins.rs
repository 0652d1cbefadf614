//! Pins that prevent the reuse of segments which a backup has not copied yet.
//!
//! A cold (compacted) file needs no pin: it is only ever removed, never overwritten, so an open
//! handle stays valid.

use std::collections::BTreeMap;

use crate::index::{FileEntry, FileKind};

#[derive(Debug, Default)]
pub(crate) struct BackupSegmentPins {
    /// For each backup, the number of the first batch of the oldest segment that it needs.
    floors: BTreeMap<u64, u64>,
    last_id: u64,
}

impl BackupSegmentPins {
    /// Protects all segments from reuse for a new backup, and returns the id of that pin.
    pub(crate) fn add_pin(&mut self) -> u64 {
        self.last_id += 1;
        self.floors.insert(self.last_id, 0);
        self.last_id
    }

    /// Lets the segments before batch number `floor` be reused, because the backup has copied them.
    /// Returns false if the backup's protection was revoked because the disk was full.
    pub(crate) fn advance_pin(&mut self, pin: u64, floor: u64) -> bool {
        self.floors.get_mut(&pin).map(|own| *own = floor).is_some()
    }

    pub(crate) fn remove(&mut self, pin: u64) {
        self.floors.remove(&pin);
    }

    pub(crate) fn is_pinned<F>(&self, entry: &FileEntry<F>) -> bool {
        self.floors
            .values()
            .any(|floor| segment_starts_at_or_after(*floor, entry))
    }

    pub(crate) fn revoke_pins_on_file<F>(&mut self, entry: &FileEntry<F>) {
        self.floors
            .retain(|_, floor| !segment_starts_at_or_after(*floor, entry));
    }
}

pub(crate) fn segment_starts_at_or_after<F>(floor: u64, entry: &FileEntry<F>) -> bool {
    entry.kind != FileKind::Cold && entry.contents.first_number >= floor
}
