//! Finds the valid restore points of a backup: after all of its checkpoints, and after any gap in
//! its log.
//!
//! A *restore point* is a position at which the restored log may end. A shard's checkpoint cannot
//! be rolled back, so the log must include all records that the checkpoint covers.
//!
//! The search writes nothing and takes no lock, because the backup may still be growing.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use menzil_model::{Map, Position, ShardId};

use super::BackupError;
use super::manifest::Manifest;
use crate::disk::Disk;
use crate::format::batch::{self, BatchHeader};
use crate::layout::{to_u32, to_usize};
use crate::recovery::listing::{DirectoryListing, check_format, list_files};
use crate::recovery::scan::{ScanEvent, ScannedRecord};

/// A clock that goes back by more than this was wrong, either before or after the change.
const CLOCK_JUMP_SECONDS: u32 = 60;

/// The point up to which a backup is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The whole backup.
    End,
    /// Everything written before this time, in seconds since 1970.
    Time(u32),
    /// Up to and including this record, with all earlier records of every shard.
    Position(Position),
    /// All records of every shard that were appended before this record.
    Before(Position),
}

/// The restore points that a backup offers, in addition to its end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// The valid times for [`Until::Time`], if any.
    pub seconds: Option<RangeInclusive<u32>>,
    /// The valid record indexes for [`Until::Position`], for each shard that has any.
    pub indexes: BTreeMap<ShardId, RangeInclusive<u64>>,
}

/// Returns the restore points of a backup. This reads its whole log.
pub fn span<D: Disk>(backup: &D) -> Result<Span, BackupError> {
    let (_, search) = search_restore_points(backup, Until::End)?;
    Ok(search.span)
}

/// The search for a restore point. A restore point is represented by the header that its batch
/// would have if the log ended there.
pub(super) struct RestorePointSearch {
    until: Until,
    /// The last record index that each shard's checkpoint covers.
    checkpoints: Map<ShardId, u64>,
    /// The restore point after the last record scanned.
    current_point: Option<BatchHeader>,
    /// The restore point after the last batch scanned.
    last_batch: Option<BatchHeader>,
    /// The latest valid restore point, used if the next record is the one in [`Until::Before`].
    last_valid_point: Option<BatchHeader>,
    /// The restore point that `until` selects, once the scan has reached it.
    selected_point: Option<BatchHeader>,
    /// The time between the batches before and after `selected_point`, for [`Until::Time`].
    selected_pause_seconds: u32,
    /// The latest batch timestamp since the clock last jumped back.
    seconds: u32,
    span: Span,
}

/// Scans the log of a backup up to its last complete batch, and checks it against the manifest.
pub(super) fn search_restore_points<D: Disk>(
    backup: &D,
    until: Until,
) -> Result<(DirectoryListing<D::File>, RestorePointSearch), BackupError> {
    let manifest = Manifest::read(backup)?;
    check_format(backup)?;
    let listing = list_files(backup)?;
    let mut search = RestorePointSearch {
        until,
        checkpoints: listing.checkpoints.newest_index_by_shard(),
        current_point: None,
        last_batch: None,
        last_valid_point: None,
        selected_point: None,
        selected_pause_seconds: 0,
        seconds: 0,
        span: Span::default(),
    };
    let mut file_count = listing.checkpoints.newest.len() + listing.cold_files.len();
    let mut bytes = Vec::new();
    let mut is_past_end = false;
    // The batches that the manifest covers were all written completely.
    let may_end_in_torn_write = false;
    for segment_file in listing
        .used_segments
        .iter()
        .filter(|segment_file| segment_file.first_batch <= manifest.last_batch)
    {
        file_count += 1;
        segment_file.read_into(&mut bytes)?;
        segment_file
            .scanner(&bytes)
            .scan(may_end_in_torn_write, &mut |event| match event {
                _ if is_past_end => {}
                ScanEvent::Batch(header) if header.number > manifest.last_batch => {
                    is_past_end = true;
                }
                ScanEvent::Batch(header) => search.visit_batch(header),
                ScanEvent::Record(record) | ScanEvent::DamagedPayload(record, _) => {
                    search.visit_record(record);
                }
                ScanEvent::Missing(_) | ScanEvent::HarmlessDamage(_) => {}
            });
    }

    let actual = Manifest {
        file_count,
        last_batch: search.last_batch.map_or(0, |header| header.number),
    };
    if manifest != actual {
        return Err(BackupError::Incomplete);
    }
    Ok((listing, search))
}

impl RestorePointSearch {
    /// Returns the point at which the restored log ends, or `None` if the log is empty.
    pub(super) fn into_restore_point(self) -> Result<Option<BatchHeader>, BackupError> {
        match (self.until, self.selected_point) {
            (Until::End, _) => Ok(self.last_batch),
            // The clock passed the time only while it was wrong.
            (Until::Time(time), _)
                if time > self.seconds && self.is_closer(time - self.seconds) =>
            {
                Err(BackupError::Outside(self.span))
            }
            (_, Some(point)) => Ok(Some(point)),
            (_, None) => Err(BackupError::Outside(self.span)),
        }
    }

    /// Whether a pause of this length around the requested time locates it better than the selected
    /// point does. A clock that jumps ahead and is corrected passes the same time twice.
    fn is_closer(&self, pause_seconds: u32) -> bool {
        self.selected_point.is_none()
            || pause_seconds.saturating_add(CLOCK_JUMP_SECONDS) < self.selected_pause_seconds
    }

    fn visit_batch(&mut self, header: &BatchHeader) {
        let follows_last_batch = self
            .last_batch
            .is_some_and(|last| last.number + 1 == header.number);
        let has_time_advanced = self.seconds > 0 && header.seconds > self.seconds;
        if !follows_last_batch {
            self.discard_earlier_restore_points();
        } else if has_time_advanced {
            // For any time between the two batches, the restored log ends with the earlier batch.
            let between = self.seconds + 1..=header.seconds;
            let pause_seconds = header.seconds - self.seconds;
            if matches!(self.until, Until::Time(time) if between.contains(&time))
                && self.is_closer(pause_seconds)
            {
                self.selected_pause_seconds = pause_seconds;
                self.selected_point = self.last_batch;
            }
            let first = *self.span.seconds.as_ref().unwrap_or(&between).start();
            self.span.seconds = Some(first.min(*between.start())..=header.seconds);
        }

        let has_jumped_back =
            header.seconds > 0 && header.seconds.saturating_add(CLOCK_JUMP_SECONDS) < self.seconds;
        if has_jumped_back || header.seconds > self.seconds {
            self.seconds = header.seconds;
        }
        self.last_batch = Some(*header);
        let length = to_u32(to_usize(batch::HEADER_BYTES));
        self.current_point = Some(BatchHeader {
            length,
            record_count: 0,
            ..*header
        });
    }

    fn visit_record(&mut self, record: &ScannedRecord) {
        let (Some(current), Some(last)) = (&mut self.current_point, self.last_batch) else {
            return;
        };
        let length = (record.offset + record.header.size()).saturating_sub(current.offset);
        if length > u64::from(last.length) {
            // The record belongs to a batch whose header is damaged.
            return;
        }
        current.length = to_u32(to_usize(length));
        current.record_count += 1;
        if record.is_filler_record() {
            return;
        }

        let Position { shard, index } = record.position();
        if self
            .checkpoints
            .get(&shard)
            .is_some_and(|covered| index <= *covered)
        {
            // The shard's checkpoint includes this record, so the log cannot end before it.
            self.discard_earlier_restore_points();
        }
        if self.until == Until::Position(record.position()) {
            self.selected_point = self.current_point;
        } else if self.until == Until::Before(record.position()) {
            self.selected_point = self.last_valid_point;
        }

        self.last_valid_point = self.current_point;
        let indexes = self.span.indexes.entry(shard).or_insert(index..=index);
        *indexes = *indexes.start()..=index;
    }

    /// Discards all restore points before the current one.
    fn discard_earlier_restore_points(&mut self) {
        self.last_valid_point = None;
        self.selected_point = None;
        self.span = Span::default();
    }
}
