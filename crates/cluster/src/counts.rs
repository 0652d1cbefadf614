//! Pending changes to the reference counts of journal records, by fact index.
//!
//! The journal keeps a record while a queue refers to it. The changes are collected here and
//! applied only after their Raft entry is committed.

use menzil_core::Log;
use menzil_journal::{Disk, Journal};
use menzil_model::{Fact, ShardId};

use crate::offsets::Offsets;

#[derive(Debug, Default)]
pub(crate) struct ReferenceChanges {
    added: Vec<Run>,
    removed: Vec<Run>,
}

/// Consecutive records whose reference counts change by the same amount.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: u64,
    records: u64,
    references: u32,
}

impl ReferenceChanges {
    pub(crate) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }

    /// Adds `references` to each of `records` consecutive records, from the fact index `first` on.
    pub(crate) fn add(&mut self, first: u64, records: u64, references: u32) {
        push_run(&mut self.added, first, records, references);
    }

    pub(crate) fn remove(&mut self, first: u64, records: u64, references: u32) {
        push_run(&mut self.removed, first, records, references);
    }

    /// Applies the changes to the journal, additions first. Facts with an index above
    /// `new_facts_after` may have no references yet, so their records are first looked up in the
    /// journal. Returns the number of records that this lookup did not find.
    pub(crate) fn flush<D: Disk>(
        &mut self,
        journal: &Journal<D>,
        shard: ShardId,
        offsets: &Offsets,
        new_facts_after: u64,
    ) -> u64 {
        let mut missing = 0;
        for run in self.added.drain(..) {
            let first = offsets.record_index(run.first);
            if run.first > new_facts_after {
                missing += run.records
                    - journal.restore_references(shard, first, run.records, run.references);
            } else {
                journal.adjust(shard, first, run.records, i64::from(run.references));
            }
        }
        for run in self.removed.drain(..) {
            let first = offsets.record_index(run.first);
            journal.adjust(shard, first, run.records, -i64::from(run.references));
        }
        missing
    }
}

/// Adds a run, and merges it into the last one if possible.
fn push_run(runs: &mut Vec<Run>, first: u64, records: u64, references: u32) {
    if references == 0 || records == 0 {
        return;
    }
    match runs.last_mut() {
        Some(last) if last.references == references && last.first + last.records == first => {
            last.records += records;
        }
        Some(last) if (last.first, last.records) == (first, records) => {
            last.references = last.references.saturating_add(references);
        }
        _ => runs.push(Run {
            first,
            records,
            references,
        }),
    }
}

/// This is the [`Log`] of a follower's shard. A follower only applies the leader's facts and
/// appends none of its own, so only the changes of reference counts are recorded.
impl Log for ReferenceChanges {
    fn append(&mut self, fact: &Fact, _: u32) -> u64 {
        self.append_lazy(fact)
    }

    fn append_lazy(&mut self, _: &Fact) -> u64 {
        unreachable!("a follower decides nothing")
    }

    fn has_room(&self, _: u64) -> bool {
        false
    }

    fn release(&mut self, index: u64, count: u32) {
        self.remove(index, 1, count);
    }

    fn release_run(&mut self, first: u64, count: u64) {
        self.remove(first, count, 1);
    }

    fn retain(&mut self, index: u64, count: u32) {
        self.add(index, 1, count);
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        self.add(first, count, 1);
    }
}
