//! Appends one shard's facts, and reserves disk space for them.
//!
//! A *batch* is one period for which the shard is locked. Its facts are collected here, and *handed
//! over* to the journal together. In a cluster they form a *proposal*, the next Raft entry of the
//! shard's group. A record's *references* count the entries that need its message.

use std::cell::{Cell, RefCell};

use menzil_cluster::{Leadership, Proposal};
use menzil_core::Log;
use menzil_journal::{Journal, OsDisk, ShardBatch, Space};
use menzil_model::fact::PublishedRef;
use menzil_model::{Class, Fact, ShardId};

use super::ShardCommitProgress;

/// Appends a shard's facts during one batch. They are handed over to the journal at the end, or
/// when space runs short. In a cluster they go to the group's next entry instead.
pub(crate) struct ShardLog<'a> {
    journal: &'a Journal<OsDisk>,
    shard: ShardId,
    progress: &'a ShardCommitProgress,
    batch: RefCell<Option<ShardBatch<'a>>>,
    /// The bytes that were handed over before `batch` began.
    handed_over_bytes: Cell<u64>,
    proposal: Option<Proposal<'a>>,
    /// The last index of this batch that output may wait for, or 0.
    pub(crate) awaited_index: u64,
    /// Whether the caller has already reserved disk space for the objects that it declares.
    pub(crate) is_space_reserved: bool,
    /// Whether this is the last batch of a move, which can no longer be cancelled.
    pub(crate) is_exporting: bool,
}

/// Where facts go.
enum Target<'b, 'a> {
    Journal(&'b mut ShardBatch<'a>),
    Group(&'b mut Proposal<'a>),
}

impl<'a> ShardLog<'a> {
    pub(super) fn new(
        journal: &'a Journal<OsDisk>,
        shard: ShardId,
        progress: &'a ShardCommitProgress,
    ) -> Self {
        Self {
            journal,
            shard,
            progress,
            batch: RefCell::new(None),
            handed_over_bytes: Cell::new(0),
            proposal: None,
            awaited_index: 0,
            is_space_reserved: false,
            is_exporting: false,
        }
    }

    /// Checks for space, and prepares another segment if needed. This check is necessary because
    /// pausing publishers does not stop the messages that the shard moves itself, and because a
    /// full disk is detected only when a segment is prepared.
    fn has_local_room(&self, bytes: u64) -> bool {
        let mut bytes = bytes.saturating_add(RECORD_OVERHEAD_BYTES);
        if let Some(leadership) = self.progress.leadership() {
            bytes +=
                leadership.buffered_bytes() + self.proposal.as_ref().map_or(0, Proposal::bytes);
        }

        // The journal does not know about these bytes of the current batch yet.
        let uncounted = self
            .batch
            .borrow()
            .as_ref()
            .map_or(0, ShardBatch::uncounted_bytes);
        let space = self.journal.space();
        if space == Space::Ample && self.journal.fits(bytes.saturating_add(uncounted)) {
            return true;
        }
        self.hand_over();
        match space {
            Space::Ample => self.journal.make_room(bytes),
            // The journal notices freed space only at its next retry, and publishers may resume earlier.
            Space::Full => {
                self.journal.has_room(bytes)
                    || (self.journal.may_have_freed_space() && self.journal.make_room(bytes))
            }
        }
    }

    /// Whether `bytes` more may go into the segment that followers reserve for a full disk.
    fn is_within_message_share(&self, leadership: &Leadership, bytes: u64) -> bool {
        let total_bytes = leadership.bytes_without_space() + self.appended_bytes() + bytes;
        !self
            .journal
            .is_longer_than_segment(total_bytes * MESSAGE_SHARE_DIVISOR)
    }

    /// A new object also makes every checkpoint larger. This uses the space that is reserved for
    /// checkpoints, or enlarges it.
    fn reserve_checkpoint_space(&self, bytes: u64) -> bool {
        let bytes = bytes + OBJECT_OVERHEAD_BYTES;
        if self.journal.admit_checkpoint_bytes(bytes) {
            return true;
        }
        self.hand_over();
        self.journal.grow_checkpoint_reserve(bytes)
    }

    /// Returns the group's next entry, or `None` on a single node.
    #[inline]
    pub(crate) fn proposal(&mut self) -> Option<&mut Proposal<'a>> {
        let leadership = self.progress.leadership()?;
        Some(
            self.proposal
                .get_or_insert_with(|| leadership.begin_proposal()),
        )
    }

    /// Tells the journal that output waits for `index`. Messages that no output waits for are
    /// committed with a delay.
    pub(crate) fn mark_awaited(&mut self, index: u64) {
        if self.progress.leadership().is_none()
            && let Target::Journal(batch) = self.target()
        {
            batch.wait_for(index);
        }
    }

    /// See [`ShardBatch::mark_slow_publisher`]. It has no effect in a cluster.
    pub(crate) fn mark_slow_publisher(&self) {
        if let Some(batch) = self.batch.borrow_mut().as_mut() {
            batch.mark_slow_publisher();
        }
    }

    /// The bytes appended so far.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.handed_over_bytes.get()
            + self.batch.borrow().as_ref().map_or(0, ShardBatch::bytes)
            + self.proposal.as_ref().map_or(0, Proposal::bytes)
    }

    #[inline]
    fn target(&mut self) -> Target<'_, 'a> {
        let journal = self.journal;
        let shard = self.shard;
        match self.progress {
            ShardCommitProgress::Journal(indexes) => {
                let batch = self.batch.get_mut();
                Target::Journal(batch.get_or_insert_with(|| journal.shard_batch(shard, indexes)))
            }
            ShardCommitProgress::Leader(leadership) => Target::Group(
                self.proposal
                    .get_or_insert_with(|| leadership.begin_proposal()),
            ),
        }
    }

    /// Hands over the facts so far, so that the journal counts them exactly and can write them
    /// while this thread waits for the disk.
    #[cold]
    fn hand_over(&self) {
        // Dropping the batch hands its facts over.
        if let Some(batch) = self.batch.take() {
            self.handed_over_bytes
                .set(self.handed_over_bytes.get() + batch.bytes());
        }
    }
}

/// An upper bound on the size of a record's envelope, entries and headers.
const RECORD_OVERHEAD_BYTES: u64 = 4096;

/// The approximate size of an object in a checkpoint, beyond the size of its declaration.
const OBJECT_OVERHEAD_BYTES: u64 = 128;
/// While a majority lacks disk space, the resumption table may write this fraction of a segment.
const RESERVE_SHARE_DIVISOR: u64 = 16;
/// The messages that were under way when a majority's disks became full may take this fraction.
const MESSAGE_SHARE_DIVISOR: u64 = 8;

impl Log for ShardLog<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        self.journal.count_broadcast(references);
        let encode = |bytes: &mut Vec<u8>| fact.encode(bytes);
        self.awaited_index = match self.target() {
            // A record with references holds a message. Its commit may be delayed until some output
            // waits for it.
            Target::Journal(batch) if references > 0 => {
                batch.append_deferred(fact.class(), references, encode)
            }
            Target::Journal(batch) => batch.append(fact.class(), references, encode),
            Target::Group(proposal) => proposal.append(fact, references),
        };
        self.awaited_index
    }

    fn append_published(&mut self, published: &PublishedRef<'_>, references: u32) -> u64 {
        self.journal.count_broadcast(references);
        let encode = |bytes: &mut Vec<u8>| published.encode(bytes);
        self.awaited_index = match self.target() {
            Target::Journal(batch) => batch.append_deferred(Class::Message, references, encode),
            Target::Group(proposal) => proposal.append_published(published, references),
        };
        self.awaited_index
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        match self.target() {
            Target::Journal(batch) => batch.append_lazy(fact.class(), |bytes| fact.encode(bytes)),
            Target::Group(proposal) => proposal.append_lazy(fact),
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        self.journal.free_bytes()
    }

    fn is_behind(&self) -> bool {
        super::is_behind(self.journal)
    }

    fn has_appended(&self) -> bool {
        self.appended_bytes() > 0
    }

    fn release(&mut self, index: u64, count: u32) {
        match self.target() {
            Target::Journal(batch) => batch.release(index, count),
            Target::Group(proposal) => proposal.release(index, count),
        }
    }

    fn release_run(&mut self, first: u64, count: u64) {
        match self.target() {
            Target::Journal(batch) => batch.release_run(first, count),
            Target::Group(proposal) => proposal.release_run(first, count),
        }
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        match self.target() {
            Target::Journal(batch) => batch.retain_run(first, count),
            Target::Group(proposal) => proposal.retain_run(first, count),
        }
    }

    fn has_room(&self, bytes: u64) -> bool {
        let leadership = self.progress.leadership();
        leadership.is_none_or(|leadership| leadership.has_disk_space())
            && self.has_local_room(bytes)
    }

    fn has_room_for_message(&self, bytes: u64) -> bool {
        let is_admitted = self.progress.leadership().is_none_or(|leadership| {
            leadership.can_store_messages() || self.is_within_message_share(leadership, bytes)
        });
        is_admitted && self.has_local_room(bytes)
    }

    fn has_room_for_record(&self, bytes: u64) -> bool {
        let is_admitted = self.progress.leadership().is_none_or(|leadership| {
            leadership.has_disk_space() || self.is_within_message_share(leadership, bytes)
        });
        if !is_admitted || !self.has_local_room(bytes) {
            return false;
        }
        if self.journal.is_longer_than_segment(bytes) {
            self.hand_over();
        }
        self.journal.make_room_for_record(self.shard, bytes)
    }

    fn may_grow(&self, bytes: u64) -> bool {
        self.is_space_reserved || (self.has_room(bytes) && self.reserve_checkpoint_space(bytes))
    }

    /// Without the table, a move would lose all transient messages. So the table may use a part of
    /// the segment that followers reserve for a full disk, and an export never drops it.
    fn may_use_reserve(&self, bytes: u64, total_bytes: u64) -> bool {
        let is_within_share = !self
            .journal
            .is_longer_than_segment(total_bytes * RESERVE_SHARE_DIVISOR);
        self.is_exporting
            || (is_within_share
                && self.has_local_room(bytes)
                && self.reserve_checkpoint_space(bytes))
    }
}
