//! Pins that prevent the reuse of segments which a backup has not copied yet.
//!
//! A cold (compacted) file needs no pin: it is only ever removed, never overwritten, so an open
//! handle stays valid.

use std::collections::BTreeMap;

use menzil_model::ShardId;

use crate::index::{FileEntry, FileKind};

#[derive(Debug, Default)]
pub(crate) struct BackupSegmentPins {
    pins: BTreeMap<u64, Pin>,
    last_id: u64,
    /// The shards whose checkpoint was imported from another node since the journal was opened,
    /// each with the index of that checkpoint. The imported state is not in the log.
    pub(crate) imports: BTreeMap<ShardId, u64>,
}

/// The segments that one backup needs: those whose first batch has a number from `first_batch` to
/// `last_batch`, inclusive.
#[derive(Debug)]
pub(crate) struct Pin {
    first_batch: u64,
    pub(crate) last_batch: u64,
    /// The maximum size of the otherwise unneeded files that the pin may keep before it is revoked.
    pub(crate) bytes_max: u64,
}

impl BackupSegmentPins {
    /// Protects all segments from reuse for a new backup, and returns the id of that pin.
    pub(crate) fn add_pin(&mut self) -> u64 {
        self.last_id += 1;
        let pin = Pin {
            first_batch: 0,
            last_batch: u64::MAX,
            bytes_max: u64::MAX,
        };
        self.pins.insert(self.last_id, pin);
        self.last_id
    }

    /// Returns a pin by its id, or `None` if the pin was revoked.
    pub(crate) fn get_mut(&mut self, pin: u64) -> Option<&mut Pin> {
        self.pins.get_mut(&pin)
    }

    /// Lets the segments before batch number `first_batch` be reused, because the backup has copied
    /// them. Returns false if the pin was revoked.
    pub(crate) fn advance_pin(&mut self, pin: u64, first_batch: u64) -> bool {
        let Some(pin) = self.get_mut(pin) else {
            return false;
        };
        pin.first_batch = first_batch;
        true
    }

    pub(crate) fn remove(&mut self, pin: u64) {
        self.pins.remove(&pin);
    }

    pub(crate) fn is_pinned<F>(&self, entry: &FileEntry<F>) -> bool {
        self.pins.values().any(|pin| pin.covers(entry))
    }

    pub(crate) fn revoke_pins_on_file<F>(&mut self, entry: &FileEntry<F>) {
        self.pins.retain(|_, pin| !pin.covers(entry));
    }

    /// Revokes each pin that protects more than its `bytes_max` of the files that no shard needs.
    pub(crate) fn revoke_pins_above_limit<F>(&mut self, unneeded: &[&FileEntry<F>]) {
        self.pins.retain(|_, pin| {
            let pinned_files = unneeded.iter().filter(|entry| pin.covers(entry));
            pinned_files.map(|entry| entry.segment.length).sum::<u64>() <= pin.bytes_max
        });
    }
}

impl Pin {
    fn covers<F>(&self, entry: &FileEntry<F>) -> bool {
        segment_starts_at_or_after(self.first_batch, entry)
            && entry.contents.first_batch <= self.last_batch
    }
}

pub(crate) fn segment_starts_at_or_after<F>(first_batch: u64, entry: &FileEntry<F>) -> bool {
    entry.kind != FileKind::Cold && entry.contents.first_batch >= first_batch
}
