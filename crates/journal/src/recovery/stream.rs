//! Reads the intact batches of a segment through a small buffer, the *window*. This is faster than
//! loading the whole segment into memory.
//!
//! Reading stops at anything but an intact batch, and leaves damage and incomplete writes to the
//! `scan` module. Invariant: no record is passed on before every checksum of its batch has been
//! verified.

use std::io;
use std::sync::mpsc;
use std::thread;

use crate::disk::DiskFile;
use crate::disk::direct::AlignedBuffer;
use crate::format::batch::{self, BatchHeader};
use crate::format::record::{self, RecordHeader};
use crate::layout::{PAGE, SECTOR, checksum, to_usize};
use crate::recovery::listing::SegmentFile;
use crate::recovery::scan::{ScanEvent, ScanSummary, ScannedRecord};

/// Bytes read at once, unless a batch is longer.
const WINDOW_BYTES: u64 = 2 << 20;

/// A part of a segment in memory.
struct ReadWindow {
    memory: AlignedBuffer,
    start: u64,
    end: u64,
    /// The batches in the window whose checksums have been verified.
    batches: Vec<BatchHeader>,
}

impl ReadWindow {
    fn new() -> Self {
        Self {
            memory: AlignedBuffer::new(0),
            start: 0,
            end: 0,
            batches: Vec::new(),
        }
    }

    /// Reads at least the bytes from `start` to `end`, or up to the end of the segment.
    fn read<F: DiskFile>(&mut self, file: &SegmentFile<F>, start: u64, end: u64) -> io::Result<()> {
        self.start = start - start % PAGE;
        self.end = end.next_multiple_of(PAGE).min(file.segment.length);
        self.batches.clear();
        let length = to_usize(self.end.saturating_sub(self.start));
        if self.memory.bytes().len() < length {
            self.memory = AlignedBuffer::new(length + to_usize(PAGE));
        }
        let bytes = self.memory.bytes_mut().get_mut(..length);
        file.segment
            .file
            .read_sectors_at(bytes.unwrap_or_default(), self.start)
    }

    /// The bytes from that offset in the segment to the end of the window.
    fn bytes_from(&self, offset: u64) -> &[u8] {
        let range = to_usize(offset - self.start)..to_usize(self.end.saturating_sub(self.start));
        self.memory.bytes().get(range).unwrap_or_default()
    }

    fn batch_header_at<F>(&self, file: &SegmentFile<F>, offset: u64) -> Option<BatchHeader> {
        BatchHeader::decode_from_slice(
            self.bytes_from(offset),
            offset,
            file.segment.id,
            Some(file.segment.salt),
        )
    }

    fn is_batch_intact(&self, batch: &BatchHeader) -> bool {
        let mut offset = batch.offset + batch::HEADER_BYTES;
        let mut count = 0;
        while offset < batch.end_offset() {
            let bytes = self.bytes_from(offset);
            let Some(header) = RecordHeader::decode_verified(bytes, offset, batch.salt) else {
                return false;
            };
            if record::payload(bytes, &header).map(checksum) != Some(header.payload_crc) {
                return false;
            }
            offset += header.size();
            count += 1;
        }
        offset == batch.end_offset() && count == batch.record_count
    }

    fn emit_records(&self, scan: &mut ScanSummary, emit: &mut impl FnMut(&ScanEvent, &[u8])) {
        for batch in &self.batches {
            scan.add_batch(*batch);
            emit(&ScanEvent::Batch(*batch), &[]);
            let mut offset = batch.offset + batch::HEADER_BYTES;
            while offset < batch.end_offset()
                && let Some(header) = RecordHeader::decode_unchecked(self.bytes_from(offset))
            {
                let payload = record::payload(self.bytes_from(offset), &header).unwrap_or_default();
                let index_count = record::covered_index_count(&header, payload);
                let scanned = ScannedRecord {
                    header,
                    offset,
                    index_count,
                };
                emit(&ScanEvent::Record(scanned), payload);
                offset += header.size();
            }
        }
    }
}

impl<F: DiskFile> SegmentFile<F> {
    /// Continues `scan` over the intact batches, and passes each record on with its payload.
    /// Returns whether the segment's data ends there, with no trace of a later write.
    pub(crate) fn stream_intact_batches(
        &self,
        scan: &mut ScanSummary,
        mut emit: impl FnMut(&ScanEvent, &[u8]),
    ) -> io::Result<bool> {
        let start = scan.end;
        let written_end = self.segment.file.written_end();
        // A short segment is read on this thread, with a single window.
        if written_end.min(self.segment.length) <= start + 2 * WINDOW_BYTES {
            return self.read_verified_batches(start, written_end, |window| {
                window.emit_records(scan, &mut emit);
                window
            });
        }

        // Reading and verifying take about as long as replaying, so they run in parallel with it.
        let (verified_sender, verified_receiver) = mpsc::sync_channel(1);
        let (reuse_sender, reuse_receiver) = mpsc::channel();
        thread::scope(|scope| {
            let reader = scope.spawn(move || {
                self.read_verified_batches(start, written_end, |window| {
                    // The channel closes only after a panic, which the thread scope propagates.
                    drop(verified_sender.send(window));
                    reuse_receiver
                        .try_recv()
                        .unwrap_or_else(|_| ReadWindow::new())
                })
            });
            for window in verified_receiver {
                window.emit_records(scan, &mut emit);
                drop(reuse_sender.send(window));
            }
            reader
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// The valid batch header at that offset.
    pub(crate) fn read_batch_header_at(&self, offset: u64) -> io::Result<Option<BatchHeader>> {
        let mut window = ReadWindow::new();
        window.read(self, offset, offset + SECTOR)?;
        Ok(window.batch_header_at(self, offset))
    }

    /// Reads and verifies batches from `offset` on, and passes each filled window to
    /// `replay_window`, which returns the next one to fill. The file has only zeros from
    /// `written_end` on. Returns whether nothing was written after the last intact batch.
    fn read_verified_batches(
        &self,
        mut offset: u64,
        written_end: u64,
        mut replay_window: impl FnMut(ReadWindow) -> ReadWindow,
    ) -> io::Result<bool> {
        let mut window = ReadWindow::new();
        // The end of a batch that did not fit in the previous window.
        let mut required_end = 0;
        loop {
            let read_ahead_end = (offset + WINDOW_BYTES).min(written_end.max(offset + SECTOR));
            window.read(self, offset, read_ahead_end.max(required_end))?;
            // Verify the batches in the window. The loop yields true if no further intact batch can
            // follow, and false if the next window must be read.
            let is_done = loop {
                if offset >= window.end {
                    break window.end >= self.segment.length;
                }
                let Some(batch) = window.batch_header_at(self, offset) else {
                    break true;
                };
                if batch.end_offset() > window.end {
                    required_end = batch.end_offset();
                    break required_end > self.segment.length;
                }
                if !window.is_batch_intact(&batch) {
                    break true;
                }
                window.batches.push(batch);
                offset = batch.next_batch_offset();
            };
            if !window.batches.is_empty() {
                window = replay_window(window);
            }
            if is_done {
                return self.is_unwritten_from_offset(offset, written_end, window);
            }
        }
    }

    /// Whether nothing was written from `offset` on since the segment was prepared.
    fn is_unwritten_from_offset(
        &self,
        mut offset: u64,
        written_end: u64,
        mut window: ReadWindow,
    ) -> io::Result<bool> {
        // If the segment has an index file, the index says where its data ends.
        if let Some(contents) = &self.sidecar_index {
            return Ok(contents.end_offset == offset);
        }
        while offset < written_end.min(self.segment.length) {
            window.read(self, offset, written_end.min(offset + WINDOW_BYTES))?;
            // A newly allocated file is zero where it is unwritten. A reused file contains old
            // data, so only a batch header with the current salt (a random number that changes with
            // each reuse) shows a write.
            let is_written = |sector: &[u8]| {
                if self.is_newly_allocated {
                    sector.iter().fold(0, |any, byte| any | byte) != 0
                } else {
                    BatchHeader::is_partly_written(sector, 0, self.segment.salt)
                }
            };
            if window
                .bytes_from(offset)
                .chunks(to_usize(SECTOR))
                .any(is_written)
            {
                return Ok(false);
            }
            offset = window.end;
        }
        Ok(true)
    }
}
