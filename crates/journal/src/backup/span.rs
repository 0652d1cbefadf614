//! Finds the valid restore points of a backup: after all of its checkpoints, and after any gap in
//! its log.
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
    current: Option<BatchHeader>,
    /// The restore point after the last batch scanned.
    last: Option<BatchHeader>,
    /// The latest valid restore point, used if the next record is the one in [`Until::Before`].
    last_valid_point: Option<BatchHeader>,
    /// The restore point that `until` selects, once the scan has reached it.
    found: Option<BatchHeader>,
    /// The latest batch timestamp so far. It is a maximum because the clock may have been set back.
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
        current: None,
        last: None,
        last_valid_point: None,
        found: None,
        seconds: 0,
        span: Span::default(),
    };
    let mut files = listing.checkpoints.newest.len() + listing.cold_files.len();
    let mut bytes = Vec::new();
    let mut is_past_end = false;
    for segment_file in listing
        .used_segments
        .iter()
        .filter(|segment_file| segment_file.first_batch <= manifest.last_batch)
    {
        files += 1;
        segment_file.read_into(&mut bytes)?;
        segment_file
            .scanner(&bytes)
            .scan(false, &mut |event| match event {
                _ if is_past_end => {}
                ScanEvent::Batch(header) if header.number > manifest.last_batch => {
                    is_past_end = true
                }
                ScanEvent::Batch(header) => search.visit_batch(header),
                ScanEvent::Record(found) | ScanEvent::DamagedPayload(found, _) => {
                    search.visit_record(found);
                }
                ScanEvent::Missing(_) | ScanEvent::HarmlessDamage(_) => {}
            });
    }

    let batch = search.last.map_or(0, |last| last.number);
    if manifest
        != (Manifest {
            file_count: files,
            last_batch: batch,
        })
    {
        return Err(BackupError::Incomplete);
    }
    Ok((listing, search))
}

impl RestorePointSearch {
    /// Returns the point at which the restored log ends, or `None` if the log is empty.
    pub(super) fn into_restore_point(self) -> Result<Option<BatchHeader>, BackupError> {
        match (self.until, self.found) {
            (Until::End, _) => Ok(self.last),
            (_, Some(found)) => Ok(Some(found)),
            (_, None) => Err(BackupError::Outside(self.span)),
        }
    }

    fn visit_batch(&mut self, header: &BatchHeader) {
        if self
            .last
            .is_none_or(|last| last.number + 1 != header.number)
        {
            // This is the first batch, or the log has a gap before it.
            self.discard_earlier_restore_points();
        } else if self.seconds > 0 && header.seconds > self.seconds {
            // For any time between the two batches, the restored log ends with the earlier batch.
            let between = self.seconds + 1..=header.seconds;
            if matches!(self.until, Until::Time(time) if between.contains(&time)) {
                self.found = self.last;
            }
            let first = *self.span.seconds.as_ref().unwrap_or(&between).start();
            self.span.seconds = Some(first..=header.seconds);
        }

        self.seconds = self.seconds.max(header.seconds);
        self.last = Some(*header);
        let length = to_u32(to_usize(batch::HEADER_BYTES));
        self.current = Some(BatchHeader {
            length,
            record_count: 0,
            ..*header
        });
    }

    fn visit_record(&mut self, found: &ScannedRecord) {
        let (Some(current), Some(last)) = (&mut self.current, self.last) else {
            return;
        };
        let length = (found.offset + found.header.size()).saturating_sub(current.offset);
        if length > u64::from(last.length) {
            // The record belongs to a batch whose header is damaged.
            return;
        }
        current.length = to_u32(to_usize(length));
        current.record_count += 1;
        if found.is_filler_record() {
            return;
        }

        let Position { shard, index } = found.position();
        if self
            .checkpoints
            .get(&shard)
            .is_some_and(|covered| index <= *covered)
        {
            // The shard's checkpoint includes this record, so the log cannot end before it.
            self.discard_earlier_restore_points();
        }
        if self.until == Until::Position(found.position()) {
            self.found = self.current;
        } else if self.until == Until::Before(found.position()) {
            self.found = self.last_valid_point;
        }

        self.last_valid_point = self.current;
        let indexes = self.span.indexes.entry(shard).or_insert(index..=index);
        *indexes = *indexes.start()..=index;
    }

    /// Discards all restore points before the current one.
    fn discard_earlier_restore_points(&mut self) {
        self.last_valid_point = None;
        self.found = None;
        self.span = Span::default();
    }
}
