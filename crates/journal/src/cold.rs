//! Cold (compacted) files, which hold the records still in use from files whose other records are
//! no longer needed.
//!
//! A cold file has the layout of a segment, so the same code reads and scans both. Its batches are
//! not part of the log's order, and it never grows. Invariant: a cold file is complete and its
//! sidecar (index file) is written before it gets its final name. Its records keep their position,
//! class, payload and payload checksum.
//!
//! ```text
//! write and sync cold-N.tmp ──► write the sidecar ──► rename to cold-N ──► sync the directory
//! ```
//!
//! Until its source file is freed, a record exists in both files and may be read from either. After
//! a crash, either both exist or only the source does. Recovery counts references in the newest
//! cold file that has the record, so the next checkpoint frees the source as usual.

use std::io;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile, is_disk_full};
use crate::format::batch::{self, BatchHeader, RecordClassSet};
use crate::format::names::{FileName, RECLAMATION_RESERVE, temporary_name, write_atomic};
use crate::format::record::{self, RecordHeader};
use crate::format::segment::{self, Segment, SegmentHeader};
use crate::index::contents::FileIndex;
use crate::index::sidecar;
use crate::layout::{round_up_to_sector, to_u32, to_usize, write_field};

/// A cold (compacted) file that is being written.
pub(crate) struct ColdFileWriter<F> {
    segment: Segment<F>,
    contents: FileIndex,
    /// The batch being assembled.
    batch: Vec<u8>,
    batch_record_count: u32,
    classes: RecordClassSet,
    batch_count: u64,
}

impl<F: DiskFile> ColdFileWriter<F> {
    pub(crate) fn record_count(&self) -> u64 {
        self.contents.record_count()
    }

    /// Adds a record. Records must be added in ascending order.
    pub(crate) fn push_record(&mut self, header: &RecordHeader, payload: &[u8]) -> io::Result<()> {
        let size = header.size();
        if self.batch_record_count > 0 && self.batch.len() as u64 + size > BATCH_BYTES {
            self.write_batch()?;
        }
        if self.batch_record_count == 0 {
            // Leave space for the batch header, which `write_batch` fills in.
            self.batch.resize(to_usize(batch::HEADER_BYTES), 0);
        }
        let start = self.batch.len();
        let offset = self.contents.end_offset + start as u64;
        // The copy starts with 0 references. The source record's references move to the copy once
        // the file is complete.
        self.batch.extend_from_slice(&header.encode(0));
        self.batch.extend_from_slice(payload);
        self.batch.resize(start + to_usize(size), 0);
        let record = self.batch.get_mut(start..).unwrap_or_default();
        record::write_header_checksum(record, offset, self.segment.salt);
        self.classes.insert(header.class);
        self.batch_record_count += 1;
        let shard_records = self
            .contents
            .shards
            .entry(header.position.shard)
            .or_default();
        shard_records.push_nonconsecutive_record(
            header.position.index,
            to_u32(to_usize(offset)),
            size,
            0,
        );
        Ok(())
    }

    fn write_batch(&mut self) -> io::Result<()> {
        if self.batch_record_count == 0 {
            return Ok(());
        }
        self.batch_count += 1;
        // A batch of a cold file is not part of the log, so it has no previous segment or time.
        let header = BatchHeader {
            classes: self.classes,
            salt: self.segment.salt,
            segment: self.segment.id,
            number: self.batch_count,
            previous_segment: 0,
            length: to_u32(self.batch.len()),
            record_count: self.batch_record_count,
            offset: self.contents.end_offset,
            seconds: 0,
            is_page_padded: false,
        };
        write_field(&mut self.batch, 0, &header.encode());
        let length = round_up_to_sector(self.batch.len() as u64);
        self.batch.resize(to_usize(length), 0);
        self.segment
            .file
            .write_at(&self.batch, self.contents.end_offset)?;
        self.contents.end_offset += length;
        self.contents.first_batch = 1;
        self.contents.last_batch = self.batch_count;
        self.batch.clear();
        self.batch_record_count = 0;
        self.classes = RecordClassSet::default();
        Ok(())
    }
}

/// Creates the cold (compacted) file `id`. If `uses_reserve`, it uses the space set aside for
/// reclamation on a full disk.
pub(crate) fn create_cold_file<D: Disk>(
    disk: &D,
    id: u64,
    uses_reserve: bool,
) -> io::Result<ColdFileWriter<D::File>> {
    let temporary = temporary_name(&FileName::Cold(id).to_string());
    let file = if uses_reserve {
        disk.rename(RECLAMATION_RESERVE, &temporary)?;
        disk.open(&temporary)?
    } else {
        disk.create(&temporary)?
    };
    let header = SegmentHeader {
        id,
        salt: disk.entropy(),
        length: 0,
        is_newly_allocated: false,
        is_cold: true,
    };
    let segment = Segment {
        id,
        salt: header.salt,
        length: 0,
        file: Arc::new(file),
    };
    let cold = ColdFileWriter {
        segment,
        contents: FileIndex {
            end_offset: segment::HEADER_BYTES,
            ..FileIndex::default()
        },
        batch: Vec::new(),
        batch_record_count: 0,
        classes: RecordClassSet::default(),
        batch_count: 0,
    };
    match cold.segment.file.write_at(&header.encode(), 0) {
        Ok(()) => Ok(cold),
        Err(error) => {
            discard_cold_file(disk, &cold);
            Err(error)
        }
    }
}

/// Makes the file durable under its final name.
pub(crate) fn finish_cold_file<D: Disk>(
    disk: &D,
    cold: &mut ColdFileWriter<D::File>,
) -> io::Result<(Segment<D::File>, FileIndex)> {
    cold.write_batch()?;
    cold.segment.file.sync_data()?;
    cold.segment.length = cold.segment.file.len()?;
    let Segment { id, salt, .. } = cold.segment;
    let encoded = sidecar::encode(id, salt, &cold.contents);
    match write_atomic(disk, &FileName::Sidecar(id).to_string(), &[&encoded]) {
        // The sidecar (index file) is optional: without it, recovery scans the cold file.
        Err(error) if is_disk_full(&error) => {}
        written => written?,
    }
    let name = FileName::Cold(id).to_string();
    disk.rename(&temporary_name(&name), &name)?;
    disk.sync_folder()?;
    Ok((cold.segment.clone(), std::mem::take(&mut cold.contents)))
}

/// Removes an unfinished cold (compacted) file. If that fails, the next `Journal::open` removes it.
pub(crate) fn discard_cold_file<D: Disk>(disk: &D, cold: &ColdFileWriter<D::File>) {
    let name = FileName::Cold(cold.segment.id);
    drop(disk.remove(&temporary_name(&name.to_string())));
    let sidecar = FileName::Sidecar(cold.segment.id);
    drop(disk.remove(&sidecar.to_string()));
}

const BATCH_BYTES: u64 = 1 << 20;
