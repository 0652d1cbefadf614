//! The interface through which a shard writes to the journal.
//!
//! The journal counts the references to each record that holds a message, and may reclaim the
//! record's space when none remain. A *run* is a range of consecutive records.

use menzil_model::Fact;
use menzil_model::fact::PublishedRef;

/// Where a shard writes its facts (durable state changes): the journal, or a stand-in in tests.
pub trait Log {
    /// Appends a fact (a journal record) and returns its index. It is not durable until the journal
    /// has committed that index. `references` is the number of queue entries that will read a
    /// message, or part of one, from the record; each releases its reference later.
    fn append(&mut self, fact: &Fact, references: u32) -> u64;

    /// Like [`Log::append`] with a [`Fact::Published`], for a borrowed message.
    fn append_published(&mut self, published: &PublishedRef<'_>, references: u32) -> u64 {
        self.append(&published.to_fact(), references)
    }

    /// Like [`Log::append`], for records that no client waits for, such as acknowledgements. They
    /// do not trigger an fsync, and use reserved space when the disk is full.
    fn append_lazy(&mut self, fact: &Fact) -> u64;

    /// Whether there is disk space for messages with this total size. False while the disk is full;
    /// publishes that need the journal are then refused.
    fn has_room(&self, bytes: u64) -> bool;

    /// Like [`Log::has_room`], for a message that is being published. Publishers are blocked only
    /// after their current message, so the log may allow more for those.
    fn has_room_for_message(&self, bytes: u64) -> bool {
        self.has_room(bytes)
    }

    /// Whether there is disk space for a single record of up to `_bytes`, which may be very large,
    /// such as that of a transaction. Call it once, just before the append.
    fn has_room_for_record(&self, _bytes: u64) -> bool {
        true
    }

    /// Whether there is disk space for state that all later checkpoints must hold: a definition, a
    /// subscription or a will. Each successful call counts against the available space, so call it
    /// only once for each item.
    fn may_grow(&self, bytes: u64) -> bool {
        self.has_room(bytes)
    }

    /// Whether a change of the resumption table may be written although there was no space for it.
    /// `_total_bytes` includes the earlier such changes since there last was space.
    #[doc(hidden)]
    fn may_use_reserve(&self, _bytes: u64, _total_bytes: u64) -> bool {
        false
    }

    /// Measures the free disk space. This takes a system call.
    #[doc(hidden)]
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Whether so much waits to be written that work which no client waits for should slow down.
    #[doc(hidden)]
    fn is_behind(&self) -> bool {
        false
    }

    /// Whether the current batch of commands may have appended a fact.
    #[doc(hidden)]
    fn has_appended(&self) -> bool {
        true
    }

    /// Decrements by `count` the reference count of the journal record at `index`.
    fn release(&mut self, index: u64, count: u32);

    /// Adds one reference to each of `count` consecutive journal records; the inverse of
    /// [`Log::release_run`]. Each record must still have a reference. This is called when queue
    /// entries are created for messages that are already stored, together with the append of the
    /// record that describes those entries.
    fn retain_run(&mut self, first: u64, count: u64);

    /// Adds `count` references to the record at `index`. A replication follower calls this for each
    /// message, because it stores records without references.
    fn retain(&mut self, index: u64, count: u32) {
        for _ in 0..count {
            self.retain_run(index, 1);
        }
    }

    /// Decrements the reference counts of `count` consecutive journal records.
    fn release_run(&mut self, first: u64, count: u64) {
        for index in (first..).take(usize::try_from(count).unwrap_or(usize::MAX)) {
            self.release(index, 1);
        }
    }
}
