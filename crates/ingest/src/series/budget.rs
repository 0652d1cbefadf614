//! Keeps the rollups in a SQLite file from using up the disk.
//!
//! A rollup can be many times larger than its readings. Each transaction therefore counts only what
//! fits into the *spare* space, which is the free space above `disk_free_limit` and a margin.
//! Without spare space, a backfill uses only what the collection's retention frees. It must not stop
//! altogether, because retention deletes only documents that have been counted.
//!
//! While publishers are throttled for disk space, a collection's rollups may also outgrow its documents
//! by only a *share* of that space. Otherwise they would leave so little that ordinary backlogs are
//! blocked. A rebuild may also reuse the space of the rollups that it has deleted.

use menzil_documents::Error;
use menzil_documents::document::Row;
use menzil_documents::series::RollupSpace;
use menzil_model::Name;
use menzil_node::driver::Node;
use menzil_node::resources::monitor::watermarks::{disk_headroom, disk_throttling_margin};

use crate::Ingest;
use crate::cluster::Leader;
use crate::writer::Target;

/// The most space that one update takes, at three resolutions and with the write-ahead log.
const UPDATE_BYTES: u64 = 1024;

/// The updates that a transaction may always make.
const UPDATES_MIN: usize = 2000;

/// The same for each new document that belongs to no backlog. Ordinary readings are then counted for
/// as long as the disk alarm admits their messages.
const DOCUMENT_UPDATES_MIN: usize = 8;

/// The spare space that a rebuild needs for the write-ahead log.
const REBUILD_BYTES_MIN: u64 = 16 << 20;

/// The margin consists of this and one segment of the journal.
const MARGIN_BYTES: u64 = 8 << 20;

/// The part of the margin that a cluster member may use if its series are needed.
pub(crate) const USABLE_MARGIN_BYTES: u64 = MARGIN_BYTES / 2;

/// On a small volume, a larger part of the remaining space would get the collection blocked.
const SHARES_PER_HEADROOM: u64 = 4;

/// The smallest share, unless it exceeds that part.
const SHARE_BYTES_MIN: u64 = 16 << 20;
const DEVICE_SHARE_BYTES_MIN: u64 = SHARE_BYTES_MIN / 2;

/// A new document pays for this multiple of its size, of which it takes up to half itself. A pause
/// therefore ends before the documents that wait for retention take more space than it saves.
const DOCUMENT_BYTES_FACTOR: usize = 4;

/// How far a backfill without spare space may get ahead of retention.
const GROWTH_BYTES_MAX: i64 = 1 << 20;

/// The same for new documents. It is more than a backfill can leave.
const APPEND_GROWTH_BYTES_MAX: i64 = 2 << 20;

/// What the rollups of a new document may take without counting towards that limit, unless it is part of
/// a device's backlog.
const DOCUMENT_ROLLUP_BYTES: usize = 2048;

#[derive(Default)]
pub(super) struct DiskBudget {
    /// What counting has added since the spare space ran out, less what retention has deleted.
    /// It is `None` while there is spare space.
    growth_bytes: Option<i64>,
    /// The used part of the share, or `None` while no share applies.
    used_share_bytes: Option<u64>,
    /// What the running rebuild has freed, and how much of that it has used again.
    freed_bytes: u64,
    reused_bytes: u64,
}

impl DiskBudget {
    /// Sets the space that the running rebuild has freed, which is 0 if none is running.
    pub(super) fn set_freed_bytes(&mut self, bytes: u64) {
        self.freed_bytes = bytes;
        self.reused_bytes = self.reused_bytes.min(bytes);
    }

    /// Returns the space that late readings may take. Beyond the point at which publishers are throttled,
    /// a device gets half of the collection's share, but not so much that the series would pause.
    /// Several devices may pause them, but only with rollups that fit, so that the pause ends.
    pub(super) fn rollup_space(target: &Target<'_>) -> RollupSpace {
        let usable_bytes = usable_bytes(target.ingest, target.leader, &target.shard.name);
        let node = &target.ingest.node;
        let margin_bytes = disk_throttling_margin(node);
        // The usable space already leaves a part of that margin.
        let missing_margin_bytes =
            margin_bytes.saturating_sub(node.settings.segment_bytes.0 + MARGIN_BYTES);
        // The collection's share applies as soon as any replica is near its limit.
        let bytes = match disk_headroom(node, target.shard) {
            Some(_) => 0,
            None => usable_bytes.saturating_sub(missing_margin_bytes),
        };
        // A share counts a reading with about twice its real space.
        let fitting_bytes = (usable_bytes / 2).max(GROWTH_BYTES_MAX.cast_unsigned());
        RollupSpace {
            bytes,
            share_bytes: (margin_bytes / 18)
                .max(DEVICE_SHARE_BYTES_MIN)
                .min(fitting_bytes),
            joint_bytes: usable_bytes.max(fitting_bytes),
            backlog_documents: 0,
        }
    }

    fn reusable_bytes(&self) -> u64 {
        self.freed_bytes - self.reused_bytes
    }

    /// Returns the limit on the updates of a transaction that stores new documents, of which
    /// `documents` belong to no backlog.
    pub(super) fn for_append(&mut self, target: &Target<'_>, documents: usize) -> usize {
        let updates = self.fitting_updates(target);
        if updates >= UPDATES_MIN {
            self.growth_bytes = None;
        } else if *self.growth_bytes.get_or_insert(0) >= APPEND_GROWTH_BYTES_MAX {
            return 0;
        }
        updates.max(UPDATES_MIN + documents * DOCUMENT_UPDATES_MIN)
    }

    /// Whether a backfill could count the rest of a batch, so that an append need not count it all.
    pub(super) fn has_room_for_backfill(target: &Target<'_>) -> bool {
        has_room_for_rebuild(target.ingest, target.leader, &target.shard.name)
    }

    /// Returns the limit on the updates of a backfill's next transaction, or `None` if it must wait.
    pub(super) fn for_backfill(&mut self, target: &Target<'_>) -> Option<usize> {
        let updates = self.fitting_updates(target);
        if updates >= UPDATES_MIN {
            self.growth_bytes = None;
            return Some(updates);
        }
        (*self.growth_bytes.get_or_insert(0) < GROWTH_BYTES_MAX).then_some(UPDATES_MIN)
    }

    /// Returns how many updates fit into the spare space of this node, and of a majority in a cluster.
    fn fitting_updates(&mut self, target: &Target<'_>) -> usize {
        let bytes = usable_bytes(target.ingest, target.leader, &target.shard.name)
            .min(self.remaining_share_bytes(target));
        usize::try_from(bytes / UPDATE_BYTES).unwrap_or(usize::MAX)
    }

    fn remaining_share_bytes(&mut self, target: &Target<'_>) -> u64 {
        if target.ingest.store.is_sqlite()
            && let Some(headroom) = disk_headroom(&target.ingest.node, target.shard)
        {
            let share_bytes = (headroom.reserved_bytes / 3)
                .max(SHARE_BYTES_MIN.min(headroom.bytes / SHARES_PER_HEADROOM));
            return share_bytes
                .saturating_sub(*self.used_share_bytes.get_or_insert(0))
                .saturating_add(self.reusable_bytes());
        }
        self.used_share_bytes = None;
        u64::MAX
    }

    /// Stores new documents, and accounts for the space that they take. `is_counting` is false if they
    /// wait for a backfill, and `late_count` of them belong to backlogs.
    pub(super) fn track_append<T>(
        &mut self,
        target: &Target<'_>,
        rows: &[Row],
        late_count: usize,
        is_counting: bool,
        append: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.growth_bytes.is_none() && self.used_share_bytes.is_none() {
            return append();
        }
        let mut added_bytes = 0;
        let result = target.measure_growth(Some(&mut added_bytes), append)?;
        let document_bytes: usize = rows.iter().map(|row| row.doc.len()).sum();
        if let Some(used_bytes) = &mut self.used_share_bytes {
            *used_bytes = used_bytes
                .saturating_add_signed(added_bytes)
                .saturating_sub((document_bytes * DOCUMENT_BYTES_FACTOR) as u64);
        }
        if let Some(growth_bytes) = &mut self.growth_bytes
            && is_counting
        {
            // Small documents make up for earlier growth, but save nothing for later.
            let current_count = rows.len().saturating_sub(late_count);
            let free_bytes = (document_bytes + current_count * DOCUMENT_ROLLUP_BYTES) as u64;
            let total_bytes = (*growth_bytes + added_bytes).saturating_sub_unsigned(free_bytes);
            *growth_bytes = total_bytes.max(0.min(*growth_bytes));
        }
        Ok(result)
    }

    /// Runs a backfill or a deletion, and accounts for the space that it takes or frees.
    pub(super) fn track<T>(
        &mut self,
        target: &Target<'_>,
        change: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let is_reusing = self.reusable_bytes() > 0 && target.ingest.store.is_sqlite();
        if self.growth_bytes.is_none() && self.used_share_bytes.is_none() && !is_reusing {
            return change();
        }
        let mut added_bytes = 0;
        let result = target.measure_growth(Some(&mut added_bytes), change)?;
        if let Some(growth_bytes) = &mut self.growth_bytes {
            *growth_bytes += added_bytes;
        }
        let reused_bytes = u64::try_from(added_bytes)
            .unwrap_or(0)
            .min(self.reusable_bytes());
        self.reused_bytes += reused_bytes;
        if let Some(used_bytes) = &mut self.used_share_bytes {
            *used_bytes = used_bytes.saturating_add_signed(added_bytes) - reused_bytes;
        }
        Ok(result)
    }
}

impl Target<'_> {
    /// Runs a change of the SQLite file, and adds the file's growth to `growth_bytes`, if given.
    pub(crate) fn measure_growth<T>(
        &self,
        growth_bytes: Option<&mut i64>,
        change: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let Some(growth_bytes) = growth_bytes else {
            return change();
        };
        let series = self.series()?;
        let before = series.used_file_bytes()?;
        let result = change()?;
        *growth_bytes += series.used_file_bytes()? - before;
        Ok(result)
    }
}

/// Whether a rebuild would finish without a pause. It reuses the space of the deleted rollups.
pub(crate) fn has_room_for_rebuild(ingest: &Ingest, leader: Option<&Leader>, vhost: &Name) -> bool {
    usable_bytes(ingest, leader, vhost) >= REBUILD_BYTES_MIN
}

fn usable_bytes(ingest: &Ingest, leader: Option<&Leader>, vhost: &Name) -> u64 {
    let mut bytes = spare_bytes(ingest);
    if let Some(bytes_max) = leader.and_then(Leader::majority_file_bytes_max) {
        // The members' files will grow to the size of this one, however far behind they are.
        bytes = bytes.min(bytes_max.saturating_sub(file_bytes(ingest, vhost)));
    }
    bytes
}

/// Returns the size at which a virtual host's file uses up this node's spare space.
pub(crate) fn file_bytes_max(ingest: &Ingest, vhost: &Name) -> u64 {
    spare_bytes(ingest).saturating_add(file_bytes(ingest, vhost))
}

fn file_bytes(ingest: &Ingest, vhost: &Name) -> u64 {
    ingest.file(vhost).map_or(0, |file| file.disk_bytes())
}

/// The disk of PostgreSQL is not known, and counts as unlimited.
fn spare_bytes(ingest: &Ingest) -> u64 {
    if ingest.store.is_sqlite() {
        local_spare_bytes(&ingest.node)
    } else {
        u64::MAX
    }
}

/// Returns the limit on the updates of a transaction in which a copy follows another.
pub(crate) fn copy_updates_max(node: &Node) -> usize {
    updates_within(local_spare_bytes(node))
}

/// Returns the limit on the updates of a transaction that should take no more than `bytes`.
pub(crate) fn updates_within(bytes: u64) -> usize {
    usize::try_from(bytes / UPDATE_BYTES)
        .unwrap_or(usize::MAX)
        .max(UPDATES_MIN)
}

/// Returns the spare space on this node's disk.
pub(crate) fn local_spare_bytes(node: &Node) -> u64 {
    if let Some(free_bytes) = node.journal.free_bytes() {
        return free_bytes
            .saturating_sub(node.alarms.usage().disk_free_limit)
            .saturating_sub(node.settings.segment_bytes.0 + MARGIN_BYTES);
    }
    u64::MAX
}
