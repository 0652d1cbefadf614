//! One paging file: which of its blocks are in use, and which messages are not written yet.
//!
//! Each block counts the entries whose records overlap it. Invariant: a block whose count has
//! dropped to zero is never used again, so its space can be given back at any later time.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use menzil_core::PAGED;
use menzil_model::fact::Origin;
use menzil_model::{Message, QueueId};

use super::layout::{BLOCK_BYTES, Layout, RecordNumber};

/// No record starts at or after this offset.
const FILE_BYTES_MAX: u64 = 1 << 30;

const OFFSET_BITS: u32 = 32;
const FILE_MASK: u64 = (1 << 31) - 1;

/// Memory that an unwritten message takes beside its record.
const PENDING_OVERHEAD_BYTES: u64 = 200;

/// The location of a record: the number of its file, its offset and its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    pub(super) file: u64,
    pub(super) offset: u64,
    pub(super) bytes: u32,
}

impl Address {
    /// Unpacks the address from an `Origin`, the form in which queue entries store it.
    ///
    /// ```text
    /// Origin.index := PAGED | file number << 32 | offset
    /// Origin.part  := bytes of the record
    /// ```
    pub(super) fn from_origin(origin: Origin) -> Self {
        Self {
            file: (origin.index >> OFFSET_BITS) & FILE_MASK,
            offset: origin.index & ((1 << OFFSET_BITS) - 1),
            bytes: origin.part,
        }
    }

    pub(super) fn to_origin(self) -> Origin {
        Origin {
            index: PAGED | (self.file << OFFSET_BITS) | self.offset,
            part: self.bytes,
        }
    }

    pub(super) fn end(self) -> u64 {
        self.offset + u64::from(self.bytes)
    }

    /// The next file number that is not taken. Numbers wrap around.
    pub(super) fn next_free_file_number(number: u64, is_taken: impl Fn(u64) -> bool) -> u64 {
        let mut numbers = (1..=FILE_MASK).map(|step| (number + step) & FILE_MASK);
        numbers.find(|number| !is_taken(*number)).unwrap_or(number)
    }

    fn blocks(self) -> Range<usize> {
        let to_index = |block| usize::try_from(block).unwrap_or(usize::MAX);
        to_index(self.offset / BLOCK_BYTES)..to_index(self.end().div_ceil(BLOCK_BYTES))
    }
}

/// Memory that an unwritten record of that size takes.
pub(super) fn pending_cost(bytes: u32) -> u64 {
    u64::from(bytes) + PENDING_OVERHEAD_BYTES
}

/// The open file. The writer creates it when it writes the first record.
pub(super) type Handle = Arc<OnceLock<File>>;

/// One paging file, with the reference counts of its blocks.
#[derive(Debug)]
pub(super) struct PagingFile {
    /// The number that identifies the shard to which the file belongs.
    pub(super) owner: u64,
    pub(super) handle: Handle,
    pub(super) layout: Layout,
    /// The reference count of each block.
    reference_counts: Vec<u32>,
    used_blocks: u64,
    /// Free space that is not given back yet.
    holes: Vec<Range<u64>>,
    /// Messages that are not written yet, in offset order.
    pending: BTreeMap<Address, Arc<Message>>,
    pending_bytes: u64,
}

impl PagingFile {
    pub(super) fn new(owner: u64) -> Self {
        Self {
            owner,
            handle: Handle::default(),
            layout: Layout::default(),
            reference_counts: Vec::new(),
            used_blocks: 0,
            holes: Vec::new(),
            pending: BTreeMap::new(),
            pending_bytes: 0,
        }
    }

    pub(super) fn has_space(&self) -> bool {
        self.layout.end() < FILE_BYTES_MAX
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.used_blocks * BLOCK_BYTES
    }

    pub(super) fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// Reserves space for a message, with one reference.
    pub(super) fn append(
        &mut self,
        file: u64,
        queue: QueueId,
        message: &Arc<Message>,
        bytes: u32,
    ) -> (Address, RecordNumber) {
        let (offset, number) = self.layout.allocate(queue, bytes.into(), |offset| {
            let block = usize::try_from(offset / BLOCK_BYTES).unwrap_or(usize::MAX);
            self.reference_counts
                .get(block)
                .is_some_and(|count| *count > 0)
        });
        let address = Address {
            file,
            offset,
            bytes,
        };
        let blocks = address.blocks();
        if self.reference_counts.len() < blocks.end {
            self.reference_counts.resize(blocks.end, 0);
        }
        for count in self.reference_counts.get_mut(blocks).unwrap_or_default() {
            if *count == 0 {
                self.used_blocks += 1;
            }
            *count += 1;
        }
        self.pending.insert(address, Arc::clone(message));
        self.pending_bytes += pending_cost(bytes);
        (address, number)
    }

    /// Whether all blocks of the record are in use, so that it is, or will be, readable.
    fn is_in_use(&self, address: Address) -> bool {
        let counts = self.reference_counts.get(address.blocks());
        counts.is_some_and(|counts| !counts.contains(&0))
    }

    /// Adds a reference to a record. Returns false if its space was already freed.
    pub(super) fn retain(&mut self, address: Address) -> bool {
        if !self.is_in_use(address) {
            return false;
        }
        let counts = self.reference_counts.get_mut(address.blocks());
        for count in counts.unwrap_or_default() {
            *count += 1;
        }
        true
    }

    /// Removes a reference to a record. Returns the bytes that this frees.
    pub(super) fn release(&mut self, address: Address) -> u64 {
        let before = self.used_bytes();
        let counts = self.reference_counts.get_mut(address.blocks());
        for (block, count) in (address.offset / BLOCK_BYTES..).zip(counts.unwrap_or_default()) {
            *count -= 1;
            if *count > 0 {
                continue;
            }
            let start = block * BLOCK_BYTES;
            let end = (block + 1) * BLOCK_BYTES;
            self.used_blocks -= 1;
            match self.holes.last_mut() {
                Some(hole) if hole.end == start => hole.end = end,
                Some(_) | None => self.holes.push(start..end),
            }
        }
        before - self.used_bytes()
    }

    pub(super) fn take_holes(&mut self) -> Vec<Range<u64>> {
        std::mem::take(&mut self.holes)
    }

    /// The message of a record that is not written yet.
    pub(super) fn pending_message(&self, address: Address) -> Option<&Arc<Message>> {
        self.pending.get(&address)
    }

    /// The next records to write, about `bytes_max` in size, and the pending records that they
    /// cover. Records that are no longer referenced are skipped.
    pub(super) fn next_write(
        &self,
        bytes_max: u64,
    ) -> (Vec<(Address, Arc<Message>)>, Vec<Address>) {
        let mut records = Vec::new();
        let mut covered = Vec::new();
        let mut bytes = 0;
        for (address, message) in &self.pending {
            if bytes >= bytes_max {
                break;
            }
            covered.push(*address);
            bytes += pending_cost(address.bytes);
            if self.is_in_use(*address) {
                records.push((*address, Arc::clone(message)));
            }
        }
        (records, covered)
    }

    /// Removes pending records. Returns the memory that this frees.
    pub(super) fn mark_written(&mut self, addresses: &[Address]) -> u64 {
        let mut bytes = 0;
        for address in addresses {
            if self.pending.remove(address).is_some() {
                bytes += pending_cost(address.bytes);
            }
        }
        self.pending_bytes -= bytes;
        bytes
    }
}
