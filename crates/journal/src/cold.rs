//! Cold files, which hold live records copied out of mostly dead files.
//!
//! A cold file has the layout of a segment, so the same code reads and scans both. Its batches are
//! not part of the log's order, and it never grows. Invariant: a cold file is complete and its
//! sidecar is written before it gets its final name. Its records keep their position, class,
//! payload and payload checksum.
//!
//! ```text
//! cold-N.tmp ── header, records by position, sync ── directory-N ── rename, sync dir ─► cold-N
//! ```
//!
//! Until its source file is freed, a record exists in both files and may be read from either. After
//! a crash, either both exist or only the source does. Recovery counts references in the newest
//! cold file that has the record, so the next checkpoint frees the source as usual.

use std::io;
use std::sync::Arc;

use crate::batch::{self, BatchHeader, Classes};
use crate::contents::Contents;
use crate::damage::{Damage, DamageKind};
use crate::disk::{Disk, DiskFile, is_full};
use crate::error::OpenError;
use crate::folder::{FileName, RECLAMATION_RESERVE, quarantine_name, temporary, write_atomic};
use crate::layout::{put, range, sectors, to_u32, to_usize};
use crate::reader::Record;
use crate::record;
use crate::report::{Quarantined, Report};
use crate::scan::Event;
use crate::segment::{self, Segment, SegmentHeader};
use crate::sidecar;
use crate::survey::{Listing, SegmentFile};
use crate::walk::Visitor;

/// A cold file that is being written.
pub(crate) struct ColdFile<F> {
    segment: Segment<F>,
    contents: Contents,
    /// The batch being assembled.
    batch: Vec<u8>,
    records: u32,
    classes: Classes,
    batches: u64,
}

impl<F: DiskFile> ColdFile<F> {
    pub(crate) fn records(&self) -> u64 {
        self.contents.records()
    }

    /// Adds a record. Records must be added in ascending order.
    pub(crate) fn push(&mut self, (header, payload): &Record) -> io::Result<()> {
        let size = header.size();
        if self.records > 0 && self.batch.len() as u64 + size > BATCH_BYTES {
            self.write()?;
        }
        if self.records == 0 {
            self.batch.resize(to_usize(batch::HEADER_BYTES), 0);
        }
        let start = self.batch.len();
        let offset = self.contents.end + start as u64;
        self.batch.extend_from_slice(&header.encode(0));
        self.batch.extend_from_slice(payload);
        self.batch.resize(start + to_usize(size), 0);
        let record = self.batch.get_mut(start..).unwrap_or_default();
        record::seal_header(record, offset, self.segment.salt);
        self.classes.insert(header.class);
        self.records += 1;
        let run = self.contents.runs.entry(header.position.shard).or_default();
        run.push_cold(header.position.index, to_u32(to_usize(offset)), size, 0);
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        if self.records == 0 {
            return Ok(());
        }
        self.batches += 1;
        let header = BatchHeader {
            classes: self.classes,
            salt: self.segment.salt,
            segment: self.segment.id,
            number: self.batches,
            previous: 0,
            length: to_u32(self.batch.len()),
            count: self.records,
            offset: self.contents.end,
            seconds: 0,
            fills_page: false,
        };
        put(&mut self.batch, 0, &header.encode());
        let length = sectors(self.batch.len() as u64);
        self.batch.resize(to_usize(length), 0);
        self.segment.file.write_at(&self.batch, self.contents.end)?;
        self.contents.end += length;
        self.contents.first_number = 1;
        self.contents.last_number = self.batches;
        self.batch.clear();
        self.records = 0;
        self.classes = Classes::default();
        Ok(())
    }
}

/// Starts the cold file `id`, in the reclamation reserve if `reserved`, otherwise in free space.
pub(crate) fn begin<D: Disk>(disk: &D, id: u64, reserved: bool) -> io::Result<ColdFile<D::File>> {
    let temporary = temporary(&FileName::Cold(id).to_string());
    let file = if reserved {
        disk.rename(RECLAMATION_RESERVE, &temporary)?;
        disk.open(&temporary)?
    } else {
        disk.create(&temporary)?
    };
    let header = SegmentHeader {
        id,
        salt: disk.entropy(),
        length: 0,
        fresh: false,
        cold: true,
    };
    let segment = Segment {
        id,
        salt: header.salt,
        length: 0,
        file: Arc::new(file),
    };
    let cold = ColdFile {
        segment,
        contents: Contents {
            end: segment::HEADER_BYTES,
            ..Contents::default()
        },
        batch: Vec::new(),
        records: 0,
        classes: Classes::default(),
        batches: 0,
    };
    match cold.segment.file.write_at(&header.encode(), 0) {
        Ok(()) => Ok(cold),
        Err(error) => {
            abandon(disk, &cold);
            Err(error)
        }
    }
}

/// Makes the file durable under its final name.
pub(crate) fn finish<D: Disk>(
    disk: &D,
    cold: &mut ColdFile<D::File>,
) -> io::Result<(Segment<D::File>, Contents)> {
    cold.write()?;
    cold.segment.file.sync_data()?;
    cold.segment.length = cold.segment.file.len()?;
    let Segment { id, salt, .. } = cold.segment;
    let encoded = sidecar::encode(id, salt, &cold.contents);
    match write_atomic(disk, &FileName::Sidecar(id).to_string(), &[&encoded]) {
        // The sidecar is optional: without it, recovery scans the file.
        Err(error) if is_full(&error) => {}
        written => written?,
    }
    let name = FileName::Cold(id).to_string();
    disk.rename(&temporary(&name), &name)?;
    disk.sync_folder()?;
    Ok((cold.segment.clone(), std::mem::take(&mut cold.contents)))
}

/// Removes an unfinished cold file. If that fails, the next open removes it.
pub(crate) fn abandon<D: Disk>(disk: &D, cold: &ColdFile<D::File>) {
    let name = FileName::Cold(cold.segment.id);
    drop(disk.remove(&temporary(&name.to_string())));
    let sidecar = FileName::Sidecar(cold.segment.id);
    drop(disk.remove(&sidecar.to_string()));
}

/// Copies the intact records of a damaged cold file to a new one, and quarantines the old file.
/// Returns one line for each action.
pub(crate) fn repair<D: Disk>(
    disk: &D,
    segment_file: &SegmentFile<D::File>,
    id: u64,
) -> io::Result<Vec<String>> {
    let old = FileName::Cold(segment_file.segment.id).to_string();
    let bytes = segment_file.read()?;
    let mut cold = begin(disk, id, false)?;
    let (mut damaged, mut done, mut last) = (false, Ok(()), None);
    segment_file
        .scanner(&bytes)
        .scan(false, &mut |event| match event {
            Event::Record(found) if done.is_ok() && last < Some(found.position()) => {
                let record = range(&bytes, found.offset, found.offset + found.header.size());
                let payload = record.and_then(|record| record::payload(record, &found.header));
                done = cold.push(&(found.header, payload.unwrap_or_default().to_vec()));
                last = Some(found.position());
            }
            Event::Batch(_) | Event::Record(_) => {}
            Event::Payload(..) | Event::Missing(_) | Event::Harmless(_) => damaged = true,
        });
    if !damaged
        && !segment_file.has_damaged_header
        && !is_unreadable(segment_file)
        && !is_truncated(segment_file)
    {
        abandon(disk, &cold);
        return Ok(Vec::new());
    }
    let finished = done.and_then(|()| finish(disk, &mut cold));
    if finished.is_err() {
        abandon(disk, &cold);
    }
    let (_, contents) = finished?;
    let target = quarantine_name(disk, &old)?;
    disk.rename(&old, &target)?;
    disk.sync_folder()?;
    let kept = contents.records();
    Ok(vec![format!(
        "{old} quarantined as {target}; {kept} intact records were copied to {}",
        FileName::Cold(id)
    )])
}

/// A cold file as recovery finds it.
pub(crate) struct FoundCold<F> {
    pub(crate) segment: Segment<F>,
    pub(crate) contents: Contents,
    /// Whether the file was scanned, so that its sidecar must be rewritten.
    pub(crate) is_rebuilt: bool,
}

/// Whether the contents of the file are completely unknown.
pub(crate) fn is_unreadable<F>(segment_file: &SegmentFile<F>) -> bool {
    let is_empty =
        !segment_file.has_damaged_header && segment_file.segment.length == segment::HEADER_BYTES;
    segment_file.contents.is_none() && segment_file.number == 0 && !is_empty
}

/// Whether the file is shorter than when it was written.
pub(crate) fn is_truncated<F>(segment_file: &SegmentFile<F>) -> bool {
    let length = segment_file.segment.length;
    let known = segment_file.contents.as_ref();
    length < known.map_or_else(|| sectors(length), |known| known.end)
}

/// Returns all cold files with their contents. A file is scanned only if its sidecar is damaged or
/// missing; damage found by the scan is reported.
pub(crate) fn read_all<F: DiskFile>(
    listing: &Listing<F>,
    visitor: &mut dyn Visitor,
    report: &mut Report,
) -> Result<Vec<FoundCold<F>>, OpenError> {
    let mut found = Vec::new();
    for segment_file in &listing.cold {
        if is_unreadable(segment_file) {
            continue;
        }
        let is_rebuilt = segment_file.contents.is_none();
        let contents = match &segment_file.contents {
            Some(contents) => contents.clone(),
            None => rebuild(segment_file, visitor, report)?,
        };
        found.push(FoundCold {
            segment: segment_file.segment.clone(),
            contents,
            is_rebuilt,
        });
    }
    Ok(found)
}

/// Rebuilds the contents of a cold file by scanning it.
pub(crate) fn rebuild<F: DiskFile>(
    segment_file: &SegmentFile<F>,
    visitor: &mut dyn Visitor,
    report: &mut Report,
) -> Result<Contents, OpenError> {
    let name = FileName::Cold(segment_file.segment.id);
    let bytes = segment_file
        .read()
        .map_err(OpenError::io(name.to_string()))?;
    if segment_file.has_damaged_header {
        report.harmless.push(Damage {
            segment: segment_file.segment.id,
            offset: 0,
            length: segment::HEADER_BYTES,
            kind: DamageKind::SegmentHeader,
        });
    }
    let mut contents = Contents::default();
    let scan = segment_file.scanner(&bytes).scan(false, &mut |event| {
        let found = match event {
            Event::Record(found) => found,
            Event::Payload(found, damage) => {
                let (position, class) = (found.position(), found.header.class);
                report.quarantined.push(Quarantined {
                    position,
                    class,
                    damage: *damage,
                });
                visitor.quarantined(position, class, damage);
                found
            }
            // The lost records are identified later, when the state refers to them.
            Event::Missing(missing) => {
                let line = format!("{name} has lost records: {}", missing.damage);
                return report.segments_damaged.push(line);
            }
            Event::Harmless(damage) => return report.harmless.push(*damage),
            Event::Batch(_) => return,
        };
        let offset = to_u32(to_usize(found.offset));
        let run = contents.runs.entry(found.position().shard).or_default();
        if found.position().index > run.last {
            run.push_cold(found.position().index, offset, found.header.size(), 0);
        }
    });
    contents.end = scan.end;
    contents.first_number = 1;
    contents.last_number = scan.last_number;
    Ok(contents)
}

const BATCH_BYTES: u64 = 1 << 20;
