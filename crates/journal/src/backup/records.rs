//! Finds the records in the bytes that a backup reads from a segment.
//!
//! The bytes can be divided anywhere. Record checksums are not verified.

use super::tail::Extent;
use crate::format::batch::{self, BatchHeader};
use crate::format::record::{self, RecordHeader};
use crate::layout::{SECTOR, to_usize, u64_at};

/// The size of the largest record whose payload is returned, which limits the buffer.
const RECORD_BYTES_MAX: u64 = 1 << 20;
/// The offset of the segment's number in a batch header.
const SEGMENT_FIELD_OFFSET: usize = 16;

/// Splits one extent, which must begin with a batch or at the start of a segment.
#[derive(Debug, Default)]
pub struct RecordSplitter {
    /// The file offset of the next batch header or record.
    offset: u64,
    /// The batch that contains `offset`.
    batch: Option<BatchHeader>,
    /// The bytes from `offset` on that earlier calls have supplied.
    pending: Vec<u8>,
    is_damaged: bool,
}

/// A record that a [`RecordSplitter`] has found.
#[derive(Debug)]
pub struct SplitRecord<'a> {
    /// The number of the record's batch.
    pub batch: u64,
    /// The time of that batch, in seconds since 1970.
    pub seconds: u32,
    /// The payload, or `None` if the record is larger than 1 MiB.
    pub payload: Option<&'a [u8]>,
}

enum Step {
    Advanced,
    /// The next item needs this many bytes.
    Incomplete(u64),
}

impl RecordSplitter {
    /// Creates a splitter at the start of the extent.
    pub fn new<F>(extent: &Extent<F>) -> Self {
        Self {
            offset: extent.range.start.max(SECTOR),
            ..Self::default()
        }
    }

    /// Whether a header was invalid, so that the rest of the extent was skipped.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    /// Takes the next bytes of the extent, which begin at the file offset `start`.
    pub fn split(&mut self, start: u64, bytes: &[u8], visit: &mut impl FnMut(SplitRecord<'_>)) {
        let mut pending = std::mem::take(&mut self.pending);
        while !self.is_damaged {
            let used = (self.offset + pending.len() as u64).saturating_sub(start);
            let rest = bytes.get(to_usize(used)..).unwrap_or_default();
            let item = if pending.is_empty() { rest } else { &pending };
            match self.step(item, visit) {
                None => self.is_damaged = true,
                Some(Step::Advanced) => pending.clear(),
                Some(Step::Incomplete(_)) if rest.is_empty() => break,
                Some(Step::Incomplete(size)) => {
                    let missing = to_usize(size) - pending.len();
                    pending.extend_from_slice(rest.get(..missing).unwrap_or(rest));
                }
            }
        }
        self.pending = pending;
    }

    /// Reads the batch header or record at the start of `item`. Returns `None` if it is invalid.
    fn step(&mut self, item: &[u8], visit: &mut impl FnMut(SplitRecord<'_>)) -> Option<Step> {
        let available = item.len() as u64;
        if let Some(batch) = &self.batch {
            if available < record::HEADER_BYTES {
                return Some(Step::Incomplete(record::HEADER_BYTES));
            }
            let header = RecordHeader::decode_if_magic_matches(item)?;
            let payload = if header.size() > RECORD_BYTES_MAX {
                None
            } else if available < header.size() {
                return Some(Step::Incomplete(header.size()));
            } else {
                record::payload(item, &header)
            };
            visit(SplitRecord {
                batch: batch.number,
                seconds: batch.seconds,
                payload,
            });
            self.offset += header.size();
        } else {
            if available < batch::HEADER_BYTES {
                return Some(Step::Incomplete(batch::HEADER_BYTES));
            }
            let segment = u64_at(item, SEGMENT_FIELD_OFFSET)?;
            self.batch = Some(BatchHeader::decode_from_slice(
                item,
                self.offset,
                segment,
                None,
            )?);
            self.offset += batch::HEADER_BYTES;
        }
        if let Some(batch) = self
            .batch
            .take_if(|batch| self.offset >= batch.end_offset())
        {
            self.offset = batch.next_batch_offset();
        }
        Some(Step::Advanced)
    }
}
