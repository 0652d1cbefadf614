//! The read-only pass over the whole log, shared by recovery, verification and repair.
//!
//! Invariant: no inconsistency is silently ignored. In *strict* mode, which opens the journal, it
//! ends the pass with an error. In *lenient* mode, which the offline tools use, it is added to the
//! report.

use menzil_model::{Class, Position, ShardId};

use crate::damage::{Damage, DamageKind};
use crate::disk::DiskFile;
use crate::error::OpenError;
use crate::format::batch::RecordClassSet;
use crate::format::names::FileName;
use crate::format::segment;
use crate::index::contents::FileIndex;
use crate::layout::{to_u32, to_usize};
use crate::recovery::continuity::{ContinuityChecker, Discontinuity, LostRecords};
use crate::recovery::listing::{DirectoryListing, SegmentFile, StoredCheckpoint};
use crate::recovery::replay::Replay;
use crate::recovery::resume_file;
use crate::recovery::scan::{MissingRecords, ScanEvent, ScanSummary, ScannedRecord};
use crate::report::{Quarantined, Report, TornTail};

/// Receives the records and the damage found by a pass over the log.
pub(crate) trait LogVisitor {
    /// Receives an intact record that follows the checkpoint of its shard.
    fn on_record(&mut self, position: Position, class: Class, payload: &[u8])
    -> Result<(), String>;
    /// Reports a record that is damaged or lost.
    fn on_damaged_record(&mut self, position: Position, class: Class, what: &Damage);
    /// Receives each scan event of a segment, in file order.
    fn on_scan_event(&mut self, _segment: u64, _event: &ScanEvent) {}
    /// Called after a segment has been scanned.
    fn on_segment_scanned(&mut self, _segment: u64, _scan: &ScanSummary) {}
    /// Reports that batches are missing at the end of a segment.
    fn on_segment_end_missing(&mut self, _missing: &MissingRecords) {}
    /// Receives a range of records that damage has destroyed.
    fn on_records_lost(&mut self, _lost: &LostRecords) {}
}

impl LogVisitor for &mut dyn Replay {
    fn on_record(
        &mut self,
        position: Position,
        class: Class,
        payload: &[u8],
    ) -> Result<(), String> {
        (**self).record(position, class, payload)
    }

    fn on_damaged_record(&mut self, position: Position, class: Class, what: &Damage) {
        (**self).quarantined(position, class, what);
    }

    fn on_scan_event(&mut self, _: u64, event: &ScanEvent) {
        if let ScanEvent::Batch(header) = event {
            (**self).set_time(header.seconds);
        }
    }
}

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
    /// Whether to read even the segments that checkpoints cover, and to continue after errors that
    /// would prevent a start.
    lenient: bool,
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

impl FullLogScan {
    /// Creates a scan for opening the journal, which stops at the first error.
    pub(crate) fn strict<F>(listing: &DirectoryListing<F>) -> Self {
        Self::new(listing, false)
    }

    /// Creates a scan for the offline tools, which reads every segment and adds errors to the
    /// report.
    pub(crate) fn lenient<F>(listing: &DirectoryListing<F>) -> Self {
        Self::new(listing, true)
    }

    fn new<F>(listing: &DirectoryListing<F>, lenient: bool) -> Self {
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
            lenient,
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
            if let Some(contents) = &segment_file.contents
                && next.is_some()
                && !self.lenient
                && self.is_covered_by_checkpoints(contents)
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
        let mut last_number = 0;
        for file in self.contents.iter().filter(|file| file.last_batch > 0) {
            if file.first_batch > last_number + 1 {
                return false;
            }
            last_number = file.last_batch;
        }
        true
    }

    /// Whether checkpoints of their shards already include all records of the segment.
    fn is_covered_by_checkpoints(&self, contents: &FileIndex) -> bool {
        contents
            .shards
            .iter()
            .all(|(shard, run)| run.last <= self.continuity.checkpoint_index(*shard))
    }

    fn skip_segment(&mut self, contents: &FileIndex) {
        for (shard, run) in &contents.shards {
            self.continuity.skip_records(*shard, run.last);
        }
        self.last_batch = contents.last_batch;
    }

    /// Replays and indexes one segment, except for the part that the `resume` file lets it skip.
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
            .filter(|contents| !self.lenient && self.is_covered_by_checkpoints(contents))
            .unwrap_or_default();
        let mut scan = ScanSummary::new();
        if contents.end_offset > 0 {
            // Continue from the resume point. The skipped batches are counted as one.
            self.skip_segment(&contents);
            scan.batches = 1;
            scan.end = contents.end_offset;
            scan.first = segment_file.first_batch_header;
            scan.last_batch = contents.last_batch;
        }

        let mut bytes = std::mem::take(&mut self.buffer);
        let is_lenient = self.lenient;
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
            ScanEvent::Record(found) if found.is_filler_record() => Ok(()),
            ScanEvent::Record(found) => {
                self.check_record_continuity(found, segment, visitor)?;
                if found.is_lost_record_placeholder() {
                    self.report.dropped += found.index_count;
                    contents.push_lost_record_placeholder(found.position(), found.index_count);
                    return Ok(());
                }
                let offset = to_u32(to_usize(found.offset));
                contents.push(found.position(), offset, found.header.size());
                self.replay_record(found, segment, payload, visitor)
            }
            ScanEvent::DamagedPayload(found, damage) => {
                self.check_record_continuity(found, segment, visitor)?;
                let offset = to_u32(to_usize(found.offset));
                contents.push(found.position(), offset, found.header.size());
                self.quarantine_record(found.position(), found.header.class, *damage, visitor)
            }
        }
    }

    fn replay_record(
        &mut self,
        found: &ScannedRecord,
        segment: u64,
        payload: &[u8],
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        self.report.records += 1;
        self.report.bytes += u64::from(found.header.length);
        let position = found.position();
        if position.index <= self.continuity.checkpoint_index(position.shard) {
            return Ok(());
        }
        self.replayed += 1;
        self.replayed_bytes += u64::from(found.header.length);
        match visitor.on_record(position, found.header.class, payload) {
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
        found: &ScannedRecord,
        segment: u64,
        visitor: &mut dyn LogVisitor,
    ) -> Result<(), OpenError> {
        match self.continuity.check_record(found) {
            Ok(None) => Ok(()),
            Ok(Some(lost)) => self.report_lost_records(&lost, visitor),
            Err(discontinuity) => self.report_discontinuity(
                discontinuity,
                SegmentOffset {
                    segment,
                    offset: found.offset,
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

    /// Checks that the recovered state reaches at least the index of each damaged checkpoint.
    fn check_damaged_checkpoints(&mut self) -> Result<(), OpenError> {
        let last = self.continuity.last_record_indexes();
        for (shard, index) in self.damaged_checkpoints.clone() {
            if last.get(&shard).is_none_or(|last| *last < index) {
                self.fail_or_add_to_report(corrupt_checkpoint_error(shard, index))?;
            }
        }
        Ok(())
    }

    fn report_discontinuity(
        &mut self,
        discontinuity: Discontinuity,
        location: SegmentOffset,
    ) -> Result<(), OpenError> {
        let SegmentOffset { segment, offset } = location;
        let error = match discontinuity {
            Discontinuity::Gap {
                shard,
                first,
                found,
            } => {
                let last = found.saturating_sub(1);
                self.gaps.push(RecordGap {
                    shard,
                    first,
                    last,
                    segment,
                });
                let damaged = self
                    .damaged_checkpoints
                    .iter()
                    .find(|(damaged_shard, _)| *damaged_shard == shard);
                if let Some((_, index)) = damaged {
                    corrupt_checkpoint_error(shard, *index)
                } else {
                    OpenError::Incomplete {
                        shard,
                        first,
                        last,
                        segment,
                    }
                }
            }
            Discontinuity::OutOfOrder { position, last } => {
                let what = format!("record {position} comes after record {last} of its shard");
                OpenError::Corrupt {
                    segment,
                    offset,
                    what,
                }
            }
            Discontinuity::Unidentified {
                damage,
                may_be_topology: true,
            } => OpenError::CorruptTopology {
                position: None,
                segment: damage.segment,
                offset: damage.offset,
                what: damage.to_string(),
            },
            Discontinuity::Unidentified {
                damage,
                may_be_topology: false,
            } => OpenError::Corrupt {
                segment: damage.segment,
                offset: damage.offset,
                what: format!("{damage}, and the lost records cannot be identified"),
            },
        };
        self.fail_or_add_to_report(error)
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

    /// Fails if `problems` lists missing or unreadable files. In lenient mode (verify and repair),
    /// only reports them.
    pub(crate) fn fail_on_file_problems(&mut self, problems: Vec<String>) -> Result<(), OpenError> {
        if self.lenient {
            self.report.past_repair |= !problems.is_empty();
            self.report.refusals.extend(problems);
        } else if !problems.is_empty() {
            return Err(OpenError::Files { problems });
        }
        Ok(())
    }

    /// Fails with the error. In lenient mode (verify and repair), adds it to the report instead,
    /// without its advice to the operator, which depends on the command.
    pub(crate) fn fail_or_add_to_report(&mut self, error: OpenError) -> Result<(), OpenError> {
        if self.lenient {
            self.report.past_repair |= matches!(
                error,
                OpenError::CorruptCheckpoint { .. } | OpenError::Incomplete { .. }
            );
            self.report.refusals.push(error.message_without_advice());
            return Ok(());
        }
        Err(error)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct SegmentOffset {
    segment: u64,
    offset: u64,
}

fn corrupt_checkpoint_error(shard: ShardId, index: u64) -> OpenError {
    OpenError::CorruptCheckpoint {
        shard,
        index,
        name: FileName::Checkpoint(shard, index).to_string(),
    }
}
