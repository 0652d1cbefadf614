//! Appends one shard's facts, and reserves disk space for them.

use std::cell::RefCell;

use menzil_cluster::{Leadership, Proposal};
use menzil_core::Log;
use menzil_journal::{Journal, OsDisk, Space};
use menzil_model::fact::PublishedRef;
use menzil_model::{Class, Fact, Position, ShardId};

/// Appends a shard's facts during one batch. The journal's buffer is locked at the first append,
/// and unlocked at the end or when space runs short.
pub(crate) struct ShardLog<'a> {
    journal: &'a Journal<OsDisk>,
    shard: ShardId,
    batch: RefCell<Option<menzil_journal::Batch<'a>>>,
    /// In a cluster, facts go to the group's next entry instead.
    leadership: Option<&'a Leadership>,
    proposal: Option<Proposal<'a>>,
    /// The last index of this batch that output may wait for, or 0.
    pub(crate) awaited: u64,
    /// The caller has reserved the disk space for what it declares.
    pub(crate) is_reserved: bool,
}

impl<'a> ShardLog<'a> {
    pub(super) fn new(
        journal: &'a Journal<OsDisk>,
        shard: ShardId,
        leadership: Option<&'a Leadership>,
    ) -> Self {
        Self {
            journal,
            shard,
            batch: RefCell::new(None),
            leadership,
            proposal: None,
            awaited: 0,
            is_reserved: false,
        }
    }

    /// `None` on a single node.
    #[inline]
    pub(crate) fn proposal(&mut self) -> Option<&mut Proposal<'a>> {
        let leadership = self.leadership?;
        Some(self.proposal.get_or_insert_with(|| leadership.propose()))
    }

    /// Tells the journal that output waits for `index`. Messages that no output waits for are
    /// committed with a delay.
    pub(crate) fn wait_for(&mut self, index: u64) {
        if self.leadership.is_none() {
            let shard = self.shard;
            self.batch().wait_for(Position { shard, index });
        }
    }

    fn batch(&mut self) -> &mut menzil_journal::Batch<'a> {
        self.batch
            .get_mut()
            .get_or_insert_with(|| self.journal.batch())
    }
}

/// An upper bound on the size of a record's envelope, entries and headers.
const RECORD_OVERHEAD_BYTES: u64 = 4096;

/// The approximate size of an object in a checkpoint, beyond the size of its declaration.
const OBJECT_BYTES: u64 = 128;

impl Log for ShardLog<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        if let Some(proposal) = self.proposal() {
            self.awaited = proposal.append(fact, references);
            return self.awaited;
        }
        let shard = self.shard;
        let encode = |bytes: &mut Vec<u8>| fact.encode(bytes);
        let position = if references > 0 {
            (self.batch()).append_deferred(shard, fact.class(), references, encode)
        } else {
            self.batch().append(shard, fact.class(), references, encode)
        };
        self.awaited = position.index;
        position.index
    }

    fn append_published(&mut self, published: &PublishedRef<'_>, references: u32) -> u64 {
        if let Some(proposal) = self.proposal() {
            self.awaited = proposal.append_published(published, references);
            return self.awaited;
        }
        let shard = self.shard;
        let encode = |bytes: &mut Vec<u8>| published.encode(bytes);
        let position = self
            .batch()
            .append_deferred(shard, Class::Message, references, encode);
        self.awaited = position.index;
        position.index
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        if let Some(proposal) = self.proposal() {
            return proposal.append_lazy(fact);
        }
        let shard = self.shard;
        let encode = |bytes: &mut Vec<u8>| fact.encode(bytes);
        self.batch().append_lazy(shard, fact.class(), encode).index
    }

    fn release(&mut self, index: u64, count: u32) {
        if let Some(proposal) = self.proposal() {
            return proposal.release(index, count);
        }
        let shard = self.shard;
        self.batch().release(shard, index, count);
    }

    fn release_run(&mut self, first: u64, count: u64) {
        if let Some(proposal) = self.proposal() {
            return proposal.release_run(first, count);
        }
        let shard = self.shard;
        self.batch().release_run(shard, first, count);
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        if let Some(proposal) = self.proposal() {
            return proposal.retain_run(first, count);
        }
        let shard = self.shard;
        self.batch().retain_run(shard, first, count);
    }

    /// Checks for space, and prepares more if needed. Flow control does not cover messages that the
    /// shard moves itself, and a full disk is detected only when a segment is prepared.
    fn has_room(&self, bytes: u64) -> bool {
        let mut bytes = bytes.saturating_add(RECORD_OVERHEAD_BYTES);
        if let Some(leadership) = self.leadership {
            if !leadership.has_room() {
                return false;
            }
            bytes +=
                leadership.buffered_bytes() + self.proposal.as_ref().map_or(0, Proposal::bytes);
        }
        let mut batch = self.batch.borrow_mut();
        let uncounted = batch.as_ref().map_or(0, menzil_journal::Batch::bytes);
        let space = self.journal.space();
        if space == Space::Ample && self.journal.fits(bytes.saturating_add(uncounted)) {
            return true;
        }
        // The journal counts a batch when it ends, and preparing a segment may need its lock.
        *batch = None;
        match space {
            Space::Ample => self.journal.make_room(bytes),
            Space::Full => self.journal.has_room(bytes),
        }
    }

    fn has_room_for_record(&self, bytes: u64) -> bool {
        if !self.has_room(bytes) {
            return false;
        }
        if self.journal.is_longer_than_segment(bytes) {
            self.batch.take();
        }
        self.journal.make_room_for_record(self.shard, bytes)
    }

    fn may_grow(&self, bytes: u64) -> bool {
        if self.is_reserved {
            return true;
        }
        if !self.has_room(bytes) {
            return false;
        }
        let bytes = bytes + OBJECT_BYTES;
        self.journal.admit_checkpoint_bytes(bytes) || {
            self.batch.take();
            self.journal.grow_checkpoint_reserve(bytes)
        }
    }
}
