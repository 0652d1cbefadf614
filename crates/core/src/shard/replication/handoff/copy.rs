//! Copies the transient messages of a shard for its next leader, while the shard still serves.
//!
//! A *pass* visits the entries of all queues, and collects the messages that are not copied yet
//! into *parts*. The export then refers to these messages, and carries only the others.
//!
//! Invariant: a queue's id and a sequence never name two messages, so a copy cannot be outdated.
//! Only the export says which entries exist; the successor drops the copies that it does not use.

use std::sync::Arc;

use menzil_model::{Message, QueueId, Sequence};

use super::export::is_exported;
use super::messages::MessageTable;
use super::{PART_TAG, UNREADABLE};
use crate::api::FetchRequest;
use crate::shard::Shard;

/// The size at which a part ends. A pass that copies less than this is the last one.
const PART_BYTES: u64 = 1 << 20;
/// The most entries that are visited while the shard is locked once.
const SLICE_ENTRIES: usize = 2048;
/// Publishers can be faster than the copy, so the number of passes is limited.
const PASSES_MAX: u32 = 4;
/// An estimate visits every entry, so it is repeated only after the queues have grown this much.
const ESTIMATE_AFTER_BYTES: u64 = 8 << 20;

/// The messages that are copied before the export, and the position of the current pass.
#[derive(Debug)]
pub struct HandoffCopy {
    pub(super) messages: MessageTable,
    /// All parts so far.
    pub(super) encoded: Vec<u8>,
    bytes_max: u64,
    /// The queues that the pass has yet to visit, each with the sequence at which it continues.
    remaining: Vec<(QueueId, Sequence)>,
    passes: u32,
    /// The size of `messages` when the current pass began.
    pass_start_bytes: u64,
    /// The size of `messages` when the current part began.
    part_start_bytes: u64,
    /// A message could not be read, although its entry still exists.
    is_damaged: bool,
    /// Whether the shard's growth has been checked for the current part.
    is_growth_checked: bool,
    growth: HandoffGrowth,
}

impl HandoffCopy {
    /// Begins a copy, which ends early once it or the growing shard has exceeded `bytes_max`.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            messages: MessageTable::default(),
            encoded: Vec::new(),
            bytes_max,
            remaining: Vec::new(),
            passes: 0,
            pass_start_bytes: 0,
            part_start_bytes: 0,
            is_damaged: false,
            is_growth_checked: false,
            growth: HandoffGrowth::default(),
        }
    }

    /// Adds a limited number of messages to the current part. Returns whether to call this again
    /// before [`HandoffCopy::encode_part`]. The shard may change between calls.
    pub fn collect(&mut self, shard: &Shard) -> bool {
        if self.is_part_full() || (!self.is_growth_checked && self.check_growth(shard)) {
            return false;
        }
        let Some((id, first)) = self.remaining.pop() else {
            return !self.messages.has_unencoded() && self.begin_pass(shard);
        };
        if let Some(next) = self.collect_from_queue(shard, id, first) {
            self.remaining.push((id, next));
        }
        true
    }

    /// The messages to read for [`HandoffCopy::encode_part`].
    pub fn pending_disk_reads(&mut self) -> &[FetchRequest] {
        self.messages.sort_disk_reads();
        self.messages.disk_reads()
    }

    /// Ends the current part and returns it, or `None` if the copy is complete. `read` is as in
    /// [`super::HandoffExport::encode`].
    pub fn encode_part(
        &mut self,
        read: Vec<(Sequence, Option<Arc<Message>>)>,
    ) -> Result<Option<&[u8]>, String> {
        if self.is_damaged {
            return Err(UNREADABLE.to_owned());
        }
        if !self.messages.has_unencoded() {
            return Ok(None);
        }
        let start = self.encoded.len();
        self.encoded.push(PART_TAG);
        // A read also fails if its message has just been consumed. The next pass finds out which.
        self.messages.encode(read, &mut self.encoded);
        self.part_start_bytes = self.messages.bytes();
        self.is_growth_checked = false;
        Ok(self.encoded.get(start..))
    }

    /// The total size of the parts. They are the beginning of the encoded handoff.
    pub fn encoded_bytes(&self) -> usize {
        self.encoded.len()
    }

    fn is_part_full(&self) -> bool {
        self.messages.bytes() > self.bytes_max.min(self.part_start_bytes + PART_BYTES)
    }

    /// Returns whether the shard has grown beyond `bytes_max`. The copy must then end, so that
    /// publishers are paused while the export still fits into a handoff.
    fn check_growth(&mut self, shard: &Shard) -> bool {
        self.is_growth_checked = true;
        self.growth.has_exceeded(shard, self.bytes_max)
    }

    /// Begins a pass, or returns false if no further one is needed.
    fn begin_pass(&mut self, shard: &Shard) -> bool {
        let is_needed = self.passes == 0
            || self.messages.bytes() - self.pass_start_bytes > PART_BYTES
            || self.messages.failed_read_count() > 0;
        if !is_needed || self.passes == PASSES_MAX {
            return false;
        }
        self.passes += 1;
        self.pass_start_bytes = self.messages.bytes();
        let queues = shard.queues.by_id.iter_non_dormant();
        self.remaining = queues
            .filter(|queue| is_exported(queue) && queue.index.has_entries_in_any_state())
            .map(|queue| (queue.definition.id, Sequence(0)))
            .collect();
        true
    }

    /// Visits some entries from `first` onward. Returns where to continue, unless none is left.
    fn collect_from_queue(
        &mut self,
        shard: &Shard,
        id: QueueId,
        first: Sequence,
    ) -> Option<Sequence> {
        let index = &shard.queues.by_id.get(&id)?.index;
        let entries = index.possibly_transient_entries_from(first, SLICE_ENTRIES + 1);
        for (visited, entry) in entries.iter().enumerate() {
            if visited == SLICE_ENTRIES || self.is_part_full() {
                return Some(entry.sequence());
            }
            if !entry.item.durable {
                self.is_damaged |= !self.messages.copy_entry(id, entry);
            }
        }
        None
    }
}

/// Detects that the handoff of a serving shard has outgrown a limit.
#[derive(Clone, Copy, Debug)]
pub struct HandoffGrowth {
    /// The smallest total size of the queues since the last estimate.
    queued_bytes_min: u64,
}

impl Default for HandoffGrowth {
    fn default() -> Self {
        Self {
            queued_bytes_min: u64::MAX,
        }
    }
}

impl HandoffGrowth {
    /// Whether the queues have grown since an earlier call, and the handoff exceeds `bytes_max`.
    pub fn has_exceeded(&mut self, shard: &Shard, bytes_max: u64) -> bool {
        let queues = shard.queues.by_id.iter_non_dormant();
        let queued_bytes: u64 = queues
            .filter(|queue| is_exported(queue))
            .map(|queue| queue.index.ready_total_bytes() + queue.index.unsettled_total_bytes())
            .sum();
        self.queued_bytes_min = self.queued_bytes_min.min(queued_bytes);
        if queued_bytes - self.queued_bytes_min < ESTIMATE_AFTER_BYTES {
            return false;
        }
        self.queued_bytes_min = queued_bytes;
        shard.handoff_bytes(bytes_max) > bytes_max
    }
}
