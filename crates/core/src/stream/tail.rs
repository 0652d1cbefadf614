//! The newest small entries of each stream, kept until they can be written again as one record.
//!
//! Invariant: the entries of a tail are consecutive, and no read from disk has asked for one, so
//! none can be under way when its old record is released.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::{Message, QueueId};

use super::BatchBuilder;
use crate::queue::Item;

/// A larger message is cheap enough to read on its own.
const MESSAGE_BYTES_MAX: u64 = 1 << 10;

/// A tail is complete with this many entries, or this many bytes in memory.
const ENTRIES: usize = 64;
const BYTES: u64 = 24 << 10;

/// The memory of all tails of a shard.
const TOTAL_BYTES_MAX: u64 = 8 << 20;

/// Entries are scattered if this many records, or more, separate them on average.
const RECORDS_APART: u64 = 4;

/// At a lower rate, each entry has a commit and its padding to itself.
const ENTRIES_PER_MS: u64 = 8;

/// Batches are merged within this time, so a seek by time can start that much too early.
const MERGED_MS: u64 = 1000;

/// The tails of all streams. Only the leader's shard has any.
#[derive(Debug, Default)]
pub(crate) struct Tails {
    all: BTreeMap<QueueId, Tail>,
    bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Tail {
    /// The first offset of the first entry.
    pub(crate) start: u64,
    pub(crate) entries: Vec<(Item, Arc<Message>)>,
    bytes: u64,
}

impl Tails {
    /// Adds an entry that starts at the offset `start`. One without a message ends the tail.
    pub(crate) fn add(
        &mut self,
        id: QueueId,
        start: u64,
        item: Item,
        message: Option<&Arc<Message>>,
    ) {
        let is_small =
            item.extent.total_bytes <= MESSAGE_BYTES_MAX && item.extent.chunks.count == 0;
        let Some(tail) = self.all.get(&id) else {
            return;
        };
        let message = message.filter(|_| is_small);
        if message.is_none() || tail.end() != start || tail.entries.len() >= 2 * ENTRIES {
            self.take(id);
        }
        if let Some((tail, message)) = self.all.get_mut(&id).zip(message) {
            tail.start = if tail.entries.is_empty() {
                start
            } else {
                tail.start
            };
            tail.entries.push((item, Arc::clone(message)));
            tail.bytes += item.content_cost();
            self.bytes += item.content_cost();
        }
        if self.bytes > TOTAL_BYTES_MAX {
            self.evict_after(id);
        }
    }

    /// Drops the next stream's tail, in rotation, so that idle streams cannot keep the memory.
    fn evict_after(&mut self, id: QueueId) {
        let mut circle = self.all.range(id..).skip(1).chain(&self.all);
        if let Some(other) = circle.next().map(|(other, _)| *other) {
            self.remove(other);
        }
    }

    /// Starts collecting for a stream, and returns its tail if that is complete and scattered.
    pub(crate) fn take_scattered(&mut self, id: QueueId) -> Option<Tail> {
        let tail = self.all.entry(id).or_default();
        (tail.entries.len() >= ENTRIES || tail.bytes >= BYTES).then_some(())?;
        self.take(id).filter(Tail::is_scattered)
    }

    /// Drops the tail if it overlaps a disk read of the entries up to the sequence `last`.
    pub(crate) fn record_read(&mut self, id: QueueId, last: u64) {
        if self.all.get(&id).is_some_and(|tail| last > tail.start) {
            self.take(id);
        }
    }

    pub(crate) fn remove(&mut self, id: QueueId) {
        self.take(id);
        self.all.remove(&id);
    }

    fn take(&mut self, id: QueueId) -> Option<Tail> {
        let tail = std::mem::take(self.all.get_mut(&id)?);
        self.bytes -= tail.bytes;
        Some(tail)
    }
}

impl Tail {
    /// The offset after its last message.
    pub(crate) fn end(&self) -> u64 {
        self.entries.last().map_or(0, |(item, _)| item.sequence.0)
    }

    /// Its entries, with adjacent batches merged up to `bytes_max`. Each has its last part's time.
    pub(crate) fn merged(&self, bytes_max: usize) -> Vec<(Item, Arc<Message>)> {
        let (mut all, mut rest) = (Vec::new(), self.entries.as_slice());
        while let Some((first, _)) = rest.first() {
            let until = first.expires_at.map(|at| at.saturating_add(MERGED_MS));
            let (mut batch, mut bytes) = (BatchBuilder::default(), 0);
            let parts = rest.iter().take_while(|(item, message)| {
                bytes += message.inline_body().len();
                item.expires_at <= until
                    && bytes <= bytes_max
                    && batch.add_stored(message).is_some()
            });
            let (parts, after) = rest.split_at(parts.count().max(1));
            match parts {
                [_, .., (last, _)] => all.push((*last, batch.build(bytes_max))),
                one => all.extend_from_slice(one),
            }
            rest = after;
        }
        all
    }

    fn is_scattered(&self) -> bool {
        let (Some((first, _)), Some((last, _))) = (self.entries.first(), self.entries.last())
        else {
            return false;
        };
        let time = |item: &Item| item.expires_at.unwrap_or_default();
        let count = self.entries.len() as u64;
        last.origin.index.saturating_sub(first.origin.index) >= RECORDS_APART * count
            || time(last).saturating_sub(time(first)) * ENTRIES_PER_MS >= count
    }
}
