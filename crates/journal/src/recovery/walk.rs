//! The read-only pass over the whole log, shared by recovery, verification and repair.
//!
//! A shard's checkpoint *covers* the records whose effects it includes, and those records are not
//! replayed. A damaged or lost record is *quarantined*: it is listed in the report and skipped.
//!
//! Invariant: no inconsistency is silently ignored. In *strict* mode, which opens the journal, it
//! ends the pass with an error. In *lenient* mode, which the offline tools use, it is added to the
//! report.

mod errors;
mod visitor;

use menzil_model::{Class, Position, ShardId};

use crate::damage::{Damage, DamageKind};
use crate::disk::DiskFile;
use crate::error::OpenError;
use crate::format::batch::RecordClassSet;
use crate::format::names::FileName;
use crate::format::segment;
use crate::index::contents::FileIndex;
use crate::layout::{to_u32, to_usize};
use crate::recovery::continuity::{ContinuityChecker, LostRecords};
use crate::recovery::listing::{DirectoryListing, SegmentFile, StoredCheckpoint};
use crate::recovery::replay::Replay;
use crate::recovery::resume_file;
use crate::recovery::scan::{MissingRecords, ScanEvent, ScanSummary, ScannedRecord};
use crate::report::{Quarantined, Report, TornTail};

pub(crate) use visitor::LogVisitor;

/// A range of records that are in no file, although no damage explains their loss.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordGap {
    pub(crate) shard: ShardId,
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// The segment with the next record of the shard.
    pub(crate) segment: u64,
}

/// The state and results of one pass over the whole log.
#[derive(Debug)]
pub(crate) struct FullLogScan {
    continuity: ContinuityChecker,
    damaged_checkpoints: Vec<(ShardId, u64)>,
    mode: Mode,
    /// A buffer for the segment being read, reused between segments.
    buffer: Vec<u8>,
    pub(crate) report: Report,
    pub(crate) segments_read: u64,
    pub(crate) replayed: u64,
    pub(crate) replayed_bytes: u64,
    /// The number of the last batch found.
    pub(crate) last_batch: u64,
    /// The time at which the last batch read was written, in seconds since 1970.
    pub(crate) last_seconds: u32,
    /// The record index of each non-empty segment, in log order.
    pub(crate) contents: Vec<FileIndex>,
    pub(crate) gaps: Vec<RecordGap>,
}

#[derive(Debug, PartialEq, Eq)]
enum Mode {
    /// Skips the segments that checkpoints cover, and stops at the first error.
    Strict,
    /// Reads every segment, and continues after errors.
    Lenient,
}

impl FullLogScan {
    /// Creates a scan for opening the journal, which stops at the first error.
    pub(crate) fn strict<F>(listing: &DirectoryListing<F>) -> Self {
        Self::new(listing, Mode::Strict)
    }

    /// Creates a scan for the offline tools, which reads every segment and adds errors to the
    /// report.
    pub(crate) fn lenient<F>(listing: &DirectoryListing<F>) -> Self {
        Self::new(listing, Mode::Lenient)
    }

    fn new<F>(listing: &DirectoryListing<F>, mode: Mode) -> Self {
        let checkpoints = &listing.checkpoints;
        let mut report = Report {
            checkpoints: checkpoints
                .newest
                .iter()
                .map(|checkpoint| (checkpoint.shard, checkpoint.index))
                .collect(),
            ..Report::default()
        };
        let damaged = listing.damaged_checkpoint_files();
        report.checkpoints_damaged = damaged.map(|name| name.to_string()).collect();
        Self {
            continuity: ContinuityChecker::new(checkpoints.newest_index_by_shard()),
            damaged_checkpoints: checkpoints.damaged.clone(),
            mode,
            buffer: Vec::new(),
            report,
            segments_read: 0,
            replayed: 0,
            replayed_bytes: 0,
            last_batch: 0,
            last_seconds: 0,
            contents: Vec::new(),
            gaps: Vec::new(),
        }
    }

    /// Reads all non-empty segments in log order, and passes their records to `visitor`.
    pub(crate) fn run<F: DiskFile>(
        &mut self,
        listing: &DirectoryListing<F>,
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        let mut used = listing.used_segments.iter().peekable();
        while let Some(segment_file) = used.next() {
            let next = used.peek().copied();
            // Skip a complete segment if it has an index file and checkpoints cover all its
            // records.
            if let Some(contents) = &segment_file.sidecar_index
                && next.is_some()
                && self.can_skip(contents)
            {
                self.skip_segment(contents);
                self.contents.push(contents.clone());
            } else {
                self.read_segment(segment_file, next, &listing.resume_file, visitor)?;
            }
            self.report.segments += 1;
        }

        match self.continuity.finish() {
            Ok(lost) => lost
                .iter()
                .try_for_each(|lost| self.report_lost_records(lost, visitor))?,
            Err(discontinuity) => {
                // This error carries the location of its damage, so no offset is needed.
                self.report_discontinuity(discontinuity, SegmentOffset::default())?;
            }
        }
        self.check_damaged_checkpoints()
    }

    /// Fails if segments are missing at the end of the log. Such a loss leaves no gap between
    /// record indexes, so it needs its own check.
    pub(crate) fn check_last_segment<F>(
        &mut self,
        listing: &DirectoryListing<F>,
    ) -> Result<(), OpenError> {
        match listing.segment_with_missing_successor() {
            Some(segment) => self.fail_or_add_to_report(OpenError::EndMissing { segment }),
            None => Ok(()),
        }
    }

    /// Returns the report, completed with the record indexes found for each shard.
    pub(crate) fn into_report(mut self) -> Report {
        for contents in &self.contents {
            self.report.add_record_indexes(contents);
        }
        self.report
    }

    /// Returns the last record index of each shard, from the log or its checkpoint.
    pub(crate) fn last_record_indexes(&self) -> menzil_model::Map<ShardId, u64> {
        self.continuity.last_record_indexes()
    }

    /// Whether the log still has every batch since the journal was created.
    pub(crate) fn is_log_complete(&self) -> bool {
        let mut last_batch = 0;
        for file in self.contents.iter().filter(|file| file.last_batch > 0) {
            if file.first_batch > last_batch + 1 {
                return false;
            }
            last_batch = file.last_batch;
        }
        true
    }

    fn can_skip(&self, contents: &FileIndex) -> bool {
        self.mode == Mode::Strict && self.is_covered_by_checkpoints(contents)
    }

    /// Whether checkpoints of their shards already include all records of the segment.
    fn is_covered_by_checkpoints(&self, contents: &FileIndex) -> bool {
        contents
            .shards
            .iter()
            .all(|(shard, records)| records.last <= self.continuity.checkpoint_index(*shard))
    }

    fn skip_segment(&mut self, contents: &FileIndex) {
        for (shard, records) in &contents.shards {
            self.continuity.skip_records(*shard, records.last);
        }
        self.last_batch = contents.last_batch;
    }

    /// Replays and indexes one segment, except for the part that the `resume` file lets it skip.
    /// That file stores an index of the start of the last segment.
    fn read_segment<F: DiskFile>(
        &mut self,
        segment_file: &SegmentFile<F>,
        next: Option<&SegmentFile<F>>,
        resume: &[u8],
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        let id = segment_file.segment.id;
        let read_error = || OpenError::io(FileName::Segment(id).to_string());
        let mut contents = resume_file::decode(resume, segment_file)
            .map_err(read_error())?
            .filter(|contents| self.can_skip(contents))
            .unwrap_or_default();
        let mut scan = self.skip_to_resume_point(segment_file, &contents);

        let mut bytes = std::mem::take(&mut self.buffer);
        let is_lenient = self.mode == Mode::Lenient;
        // The callback cannot return an error, so the first one is kept here.
        let mut outcome = Ok(());
        let mut emit = |event: &ScanEvent, payload: &[u8]| {
            visitor.on_scan_event(id, event);
            if outcome.is_ok()
                && let Err(error) =
                    self.handle_scan_event(event, id, payload, &mut contents, visitor)
            {
                outcome = Err(error);
            }
        };

        // Streaming is faster, but stops at any damage. The scanner then reads the rest.
        let is_complete = if is_lenient {
            false
        } else {
            segment_file
                .stream_intact_batches(&mut scan, &mut emit)
                .map_err(read_error())?
        };
        if !is_complete {
            segment_file.read_into(&mut bytes).map_err(read_error())?;
            let mut emit = |event: &ScanEvent| emit(event, event.payload(&bytes));
            scan = segment_file
                .scanner(&bytes)
                .scan_from(scan, next.is_none(), &mut emit);
        }
        outcome?;

        self.finish_segment(segment_file, next, &scan, contents, visitor);
        self.buffer = bytes;
        Ok(())
    }

    /// Starts the scan of a segment after the records in `contents`, which come from the `resume`
    /// file. If there are none, the scan starts at the first batch.
    fn skip_to_resume_point<F>(
        &mut self,
        segment_file: &SegmentFile<F>,
        contents: &FileIndex,
    ) -> ScanSummary {
        let mut scan = ScanSummary::new();
        if contents.end_offset > 0 {
            // The skipped batches are counted as one.
            self.skip_segment(contents);
            scan.batches = 1;
            scan.end = contents.end_offset;
            scan.first = segment_file.first_batch_header;
            scan.last_batch = contents.last_batch;
        }

        scan
    }

    /// Completes the index of a scanned segment, and reports damage at its start or end.
    fn finish_segment<F>(
        &mut self,
        segment_file: &SegmentFile<F>,
        next: Option<&SegmentFile<F>>,
        scan: &ScanSummary,
        mut contents: FileIndex,
        visitor: &mut dyn LogVisitor,
    ) {
        let id = segment_file.segment.id;
        self.segments_read += 1;
        self.report.batches += scan.batches;
        if segment_file.has_damaged_header {
            self.report.harmless.push(Damage {
                segment: id,
                offset: 0,
                length: segment::HEADER_BYTES,
                kind: DamageKind::SegmentHeader,
            });
        }

        let first = scan.first.or(segment_file.first_batch_header);
        contents.end_offset = scan.end;
        contents.first_batch = first.map_or(0, |first| first.number);
        contents.last_batch = scan.last_batch;
        contents.previous_segment = first.map_or(0, |first| first.previous_segment);
        if scan.batches > 0 {
            self.last_batch = scan.last_batch;
        }

        match next {
            Some(next) => {
                self.check_segment_end(id, scan, next, segment_file.segment.length, visitor);
            }
            None if scan.torn_bytes > 0 => {
                let torn = TornTail {
                    segment: id,
                    offset: scan.end,
                    bytes: scan.torn_bytes,
                };
                self.report.torn = Some(torn);
            }
            None => {}
        }
        self.contents.push(contents);
        visitor.on_segment_scanned(id, scan);
    }

    fn handle_scan_event(
        &mut self,
        event: &ScanEvent,
        segment: u64,
        payload: &[u8],
        contents: &mut FileIndex,
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        match event {
            ScanEvent::Batch(header) => {
                self.last_seconds = header.seconds;
                Ok(())
            }
            ScanEvent::HarmlessDamage(damage) => {
                self.report.harmless.push(*damage);
                Ok(())
            }
            ScanEvent::Missing(missing) => {
                self.continuity.add_missing_records(missing.clone());
                Ok(())
            }
            ScanEvent::Record(record) if record.is_filler_record() => Ok(()),
            ScanEvent::Record(record) => {
                self.check_record_continuity(record, segment, visitor)?;
                if record.is_lost_record_placeholder() {
                    self.report.dropped += record.index_count;
                    contents.push_lost_record_placeholder(record.position(), record.index_count);
                    return Ok(());
                }
                let offset = to_u32(to_usize(record.offset));
                contents.push(record.position(), offset, record.header.size());
                self.replay_record(record, segment, payload, visitor)
            }
            ScanEvent::DamagedPayload(record, damage) => {
                self.check_record_continuity(record, segment, visitor)?;
                let offset = to_u32(to_usize(record.offset));
                contents.push(record.position(), offset, record.header.size());
                self.quarantine_record(record.position(), record.header.class, *damage, visitor)
            }
        }
    }

    fn replay_record(
        &mut self,
        record: &ScannedRecord,
        segment: u64,
        payload: &[u8],
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        self.report.records += 1;
        self.report.bytes += u64::from(record.header.length);
        let position = record.position();
        if position.index <= self.continuity.checkpoint_index(position.shard) {
            return Ok(());
        }
        self.replayed += 1;
        self.replayed_bytes += u64::from(record.header.length);
        match visitor.on_record(position, record.header.class, payload) {
            Ok(()) => Ok(()),
            Err(message) => self.fail_or_add_to_report(OpenError::Replay {
                position: Some(position),
                message: format!("{message} ({})", FileName::Segment(segment)),
            }),
        }
    }

    /// Checks that the record is the next of its shard, and reports any records lost before it.
    fn check_record_continuity(
        &mut self,
        record: &ScannedRecord,
        segment: u64,
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        match self.continuity.check_record(record) {
            Ok(None) => Ok(()),
            Ok(Some(lost)) => self.report_lost_records(&lost, visitor),
            Err(discontinuity) => self.report_discontinuity(
                discontinuity,
                SegmentOffset {
                    segment,
                    offset: record.offset,
                },
            ),
        }
    }

    fn report_lost_records(
        &mut self,
        lost: &LostRecords,
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        visitor.on_records_lost(lost);
        for index in lost.first.index..lost.first.index.saturating_add(lost.count) {
            let position = Position {
                index,
                ..lost.first
            };
            self.quarantine_record(position, lost.class, lost.damage, visitor)?;
        }
        Ok(())
    }

    /// Reports a damaged or lost record. The loss of a topology record, which holds definitions
    /// such as queues, is an error unless a checkpoint covers it.
    fn quarantine_record(
        &mut self,
        position: Position,
        class: Class,
        damage: Damage,
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        self.report.quarantined.push(Quarantined {
            position,
            class,
            damage,
        });
        if class == Class::Topology {
            // The checkpoint already includes the effect of this record, so nothing is lost.
            if position.index <= self.continuity.checkpoint_index(position.shard) {
                return Ok(());
            }
            return self.fail_or_add_to_report(OpenError::CorruptTopology {
                position: Some(position),
                segment: damage.segment,
                offset: damage.offset,
                what: damage.to_string(),
            });
        }
        visitor.on_damaged_record(position, class, &damage);
        Ok(())
    }

    /// Checks that a segment's last batch directly precedes the first batch of the next segment.
    fn check_segment_end<F>(
        &mut self,
        id: u64,
        scan: &ScanSummary,
        next: &SegmentFile<F>,
        length: u64,
        visitor: &mut dyn LogVisitor,
    ) {
        // Segments in between may have been freed, so only a direct successor can be compared.
        let Some(first) = next
            .first_batch_header
            .filter(|first| first.previous_segment == id)
        else {
            return;
        };
        if scan.batches == 0 || first.number != scan.last_batch + 1 {
            let rest = length.saturating_sub(scan.end);
            let missing = MissingRecords {
                damage: Damage {
                    segment: id,
                    offset: scan.end,
                    length: rest,
                    kind: DamageKind::MissingBatches,
                },
                batch_offset: scan.end,
                classes: RecordClassSet::ALL,
                count: None,
                regions: vec![(scan.end, rest)],
                hints: Vec::new(),
            };
            visitor.on_segment_end_missing(&missing);
            self.continuity.add_missing_records(missing);
        }
    }

    /// Passes the newest intact checkpoints to `replay`.
    pub(crate) fn replay_checkpoints<F>(
        &mut self,
        listing: &DirectoryListing<F>,
        replay: &mut dyn Replay,
    ) -> Result<(), OpenError> {
        for StoredCheckpoint {
            shard,
            index,
            payload,
        } in &listing.checkpoints.newest
        {
            if let Err(message) = replay.checkpoint(*shard, *index, payload) {
                self.fail_or_add_to_report(OpenError::Replay {
                    position: None,
                    message: format!("{message} ({})", FileName::Checkpoint(*shard, *index)),
                })?;
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct SegmentOffset {
    segment: u64,
    offset: u64,
}
