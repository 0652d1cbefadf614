//! The buffer in which a leader collects facts into Raft entries.
//!
//! Facts are appended to the *open* entry. *Sealing* ends that entry and queues it for the engine.
//! Each entry takes one more fact index for its *trailer*, the journal record that ends it. A
//! client's *progress* is a fact that says how much of its input was executed, so that its
//! connection can continue on the next leader.
//!
//! Invariant: every fact index is given out here, including those of trailers, and entries reach
//! the engine only between two batches of commands (`outbox`).
//!
//! A shard that records the progress of its clients needs each batch in one entry, so that a new
//! leader has either the whole batch or none of it. Such a shard splits only a very large batch,
//! and appends marker facts that record the split.

#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;

use menzil_core::{Log, batch_split_fact, is_resume_fact};
use menzil_model::Fact;
use menzil_model::fact::PublishedRef;
use parking_lot::MutexGuard;

use crate::counts::ReferenceChanges;
use crate::entry::push_fact;
use crate::leadership::Leadership;

/// The entry size at which a batch is split even if batches are to be kept whole. It leaves enough
/// space for the largest message in a frame between nodes.
const WHOLE_BATCH_BYTES_MAX: usize = 64 << 20;

/// An entry that is not proposed yet.
#[derive(Debug, Default)]
pub(crate) struct PendingEntry {
    pub(crate) first_fact: u64,
    pub(crate) fact_count: u64,
    pub(crate) data: Vec<u8>,
    /// The changes of reference counts that take effect when the entry is committed.
    pub(crate) reference_changes: ReferenceChanges,
    pub(crate) ends_batch: bool,
}

#[derive(Debug)]
pub(crate) struct ProposalBuffer {
    pub(crate) sealed: Vec<PendingEntry>,
    open: PendingEntry,
    pub(crate) urgency: Urgency,
    /// The fact index after which a checkpoint is wanted.
    pub(crate) checkpoint_after: Option<u64>,
    /// Whether the last fact was a chunk of a large message body.
    is_after_chunk: bool,
    /// The shard records progress, so entries end only between batches.
    keeps_batches_whole: bool,
}

/// When the open entry is to be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The entry is empty.
    Never,
    NextTick,
    Now,
}

/// Where an entry ends in relation to the batches of commands.
#[derive(Clone, Copy)]
pub(crate) enum EntryEnd {
    BetweenBatches,
    WithinBatch,
}

#[derive(Clone, Copy)]
enum FactKind {
    /// A part of a large message body.
    Chunk,
    Other,
}

impl ProposalBuffer {
    /// Continues the log after that fact.
    pub(crate) fn starting_after(fact: u64) -> Self {
        Self {
            sealed: Vec::new(),
            open: PendingEntry {
                first_fact: fact + 1,
                ..PendingEntry::default()
            },
            urgency: Urgency::Never,
            checkpoint_after: None,
            is_after_chunk: false,
            keeps_batches_whole: false,
        }
    }

    /// The last fact index that was given out.
    pub(crate) fn appended(&self) -> u64 {
        self.open.first_fact + self.open.fact_count - 1
    }

    /// Ends the open entry, even if it is empty.
    pub(crate) fn seal(&mut self, end: EntryEnd) {
        // The trailer of the sealed entry takes one fact index.
        let next = PendingEntry {
            first_fact: self.appended() + 2,
            ..PendingEntry::default()
        };
        let mut entry = std::mem::replace(&mut self.open, next);
        entry.ends_batch = matches!(end, EntryEnd::BetweenBatches);
        self.sealed.push(entry);
        self.urgency = Urgency::Never;
    }
}

/// A group's log, locked for one batch of commands. After its leadership has ended, what is
/// appended gets an index and is discarded.
pub struct Proposal<'a> {
    leadership: &'a Leadership,
    buffer: MutexGuard<'a, ProposalBuffer>,
    /// The buffer's urgency at the start of the batch. The engine is notified if it rises.
    urgency_before: Urgency,
    /// Whether the engine must be woken for a checkpoint request.
    must_wake_engine: bool,
    /// Whether the batch was too large to be kept in one entry.
    is_split: bool,
    bytes: u64,
}

impl<'a> Proposal<'a> {
    pub(crate) fn new(leadership: &'a Leadership) -> Self {
        leadership.outbox.lock().batches += 1;
        let buffer = leadership.buffer.lock();
        Self {
            leadership,
            urgency_before: buffer.urgency,
            buffer,
            must_wake_engine: false,
            is_split: false,
            bytes: 0,
        }
    }

    /// Bytes appended so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Seals the open entry before the batch, if the entry is full. A [`crate::Barrier`] that is
    /// taken afterwards then waits for the entry that contains this batch, so no reply is sent
    /// before the clients' progress is committed.
    pub fn begin_batch(&mut self) {
        if self.buffer.open.data.len() >= self.leadership.notifier.entry_bytes {
            self.buffer.seal(EntryEnd::BetweenBatches);
            self.leadership
                .appended
                .store(self.buffer.appended(), Ordering::Release);
        }
    }

    /// Appends a fact that is already encoded and has no references.
    pub fn append_encoded(&mut self, fact: &[u8]) -> u64 {
        self.push(FactKind::Other, 0, Urgency::Now, |out| {
            out.extend_from_slice(fact);
        })
    }

    /// Makes sure that the log is soon committed up to that index, with an empty entry if needed.
    pub fn request_commit_through(&mut self, index: u64) {
        if index >= self.buffer.open.first_fact {
            self.buffer.urgency = Urgency::Now;
        }
    }

    /// Asks for a checkpoint of the state after everything that was appended. Call it with the
    /// shard locked; see [`Leadership::take_checkpoint_position`].
    pub fn request_checkpoint(mut self) {
        if self.buffer.urgency != Urgency::Never {
            self.buffer.seal(EntryEnd::BetweenBatches);
        }
        // Discard the result of any earlier request.
        self.leadership.take_checkpoint_position();
        self.buffer.checkpoint_after = Some(self.buffer.appended());
        self.must_wake_engine = true;
    }

    /// Appends a fact, after sealing the open entry if that is full. Returns the fact's index.
    fn push(
        &mut self,
        kind: FactKind,
        references: u32,
        urgency: Urgency,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let is_chunk = matches!(kind, FactKind::Chunk);
        let is_after_chunk = std::mem::replace(&mut self.buffer.is_after_chunk, is_chunk);
        let open_bytes = self.buffer.open.data.len();
        let is_within_batch = self.bytes > 0;
        // The chunks of a body have consecutive indexes, so no trailer may come between them.
        let is_between_chunks = is_after_chunk && is_chunk;

        if self.buffer.keeps_batches_whole && is_within_batch {
            let starts_message = references > 0 && !is_after_chunk;
            if open_bytes >= WHOLE_BATCH_BYTES_MAX && starts_message {
                self.is_split = true;
                self.append_split_marker();
                self.buffer.seal(EntryEnd::WithinBatch);
            }
        } else if open_bytes >= self.leadership.notifier.entry_bytes && !is_between_chunks {
            self.buffer.seal(if is_within_batch {
                EntryEnd::WithinBatch
            } else {
                EntryEnd::BetweenBatches
            });
        }
        self.write(references, urgency, encode)
    }

    /// Appends a fact that records whether the log is now inside a split batch.
    #[cold]
    fn append_split_marker(&mut self) {
        let marker = batch_split_fact(self.is_split);
        self.write(0, Urgency::Now, |out| marker.encode(out));
    }

    #[inline]
    fn write(
        &mut self,
        references: u32,
        urgency: Urgency,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let buffer = &mut *self.buffer;
        let open = &mut buffer.open;
        let index = open.first_fact + open.fact_count;
        let length_before = open.data.len();
        push_fact(&mut open.data, encode);
        open.fact_count += 1;
        open.reference_changes.add(index, 1, references);
        self.bytes += (open.data.len() - length_before) as u64;
        buffer.urgency = buffer.urgency.max(urgency);
        index
    }
}

/// A proposal always reports room, because the server itself checks the journal's free space and
/// [`Leadership::has_disk_space`].
impl Log for Proposal<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        self.buffer.keeps_batches_whole |= is_resume_fact(fact);
        let kind = if matches!(fact, Fact::Chunk(_)) {
            FactKind::Chunk
        } else {
            FactKind::Other
        };
        self.push(kind, references, Urgency::Now, |out| fact.encode(out))
    }

    fn append_published(&mut self, published: &PublishedRef<'_>, references: u32) -> u64 {
        self.push(FactKind::Other, references, Urgency::Now, |out| {
            published.encode(out);
        })
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        self.push(FactKind::Other, 0, Urgency::NextTick, |out| {
            fact.encode(out);
        })
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn has_appended(&self) -> bool {
        self.bytes > 0
    }

    fn release(&mut self, index: u64, count: u32) {
        self.buffer.open.reference_changes.remove(index, 1, count);
    }

    fn release_run(&mut self, first: u64, count: u64) {
        self.buffer.open.reference_changes.remove(first, count, 1);
    }

    fn retain(&mut self, index: u64, count: u32) {
        self.buffer.open.reference_changes.add(index, 1, count);
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        self.buffer.open.reference_changes.add(first, count, 1);
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        if self.is_split {
            self.is_split = false;
            self.append_split_marker();
        }
        let leadership = self.leadership;
        let buffer = &mut *self.buffer;
        if !buffer.open.reference_changes.is_empty() {
            buffer.urgency = buffer.urgency.max(Urgency::NextTick);
        }

        if !leadership.has_disk_space() {
            leadership
                .bytes_without_space
                .fetch_add(self.bytes, Ordering::Relaxed);
        }

        let mut outbox = leadership.outbox.lock();
        outbox.batches -= 1;
        outbox.busy_since_tick = None;
        let is_log_closed = leadership.is_log_closed();
        let has_entries = !is_log_closed && outbox.collect(buffer);
        leadership
            .appended
            .store(buffer.appended(), Ordering::Release);
        if is_log_closed {
            *buffer = ProposalBuffer::starting_after(buffer.appended());
            return;
        }
        outbox.buffered_bytes += self.bytes;
        let notifier = &leadership.notifier;
        for total in [&notifier.uncommitted_bytes, &notifier.buffered_bytes] {
            total.fetch_add(self.bytes, Ordering::Relaxed);
        }
        drop(outbox);

        let must_wake_engine = self.must_wake_engine || has_entries;
        if must_wake_engine || buffer.urgency > self.urgency_before {
            notifier.groups.lock().push(leadership.group);
            if must_wake_engine || buffer.urgency == Urgency::Now {
                (notifier.wake)();
            }
        }
    }
}
