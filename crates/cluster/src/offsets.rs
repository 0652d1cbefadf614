//! Maps fact indexes, which all replicas share, to the indexes of this node's journal.
//!
//! The two differ because the journal also has votes and superseded entries. The difference changes
//! only between entries, so the facts of one entry are always consecutive records.

use menzil_model::wire::{Reader, Truncated, Writer};
use menzil_model::{FactIndex, RecordIndex};

/// The difference between journal indexes and fact indexes, as runs in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offsets(Vec<Run>);

/// From `first_fact` on, the journal index of a fact is its fact index plus `offset`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Run {
    first_fact: u64,
    offset: u64,
}

impl Offsets {
    /// Where this node's journal has a fact.
    pub fn locate(&self, fact: FactIndex) -> RecordIndex {
        RecordIndex(self.record_index(fact.0))
    }

    /// The journal index of a fact.
    pub fn record_index(&self, fact: u64) -> u64 {
        fact + self.offset_of(fact)
    }

    /// Returns the fact index of a journal record, or `None` for a vote or a superseded record. The
    /// caller must check that the log reaches that fact.
    pub(crate) fn fact_index(&self, record: u64) -> Option<u64> {
        let fact = record - self.last_offset(|run| run.first_fact + run.offset <= record);
        (self.record_index(fact) == record).then_some(fact)
    }

    /// Records that an entry's first fact, `fact`, is at the journal index `record`. The entry
    /// supersedes any earlier mapping from that fact on.
    pub(crate) fn insert(&mut self, fact: u64, record: u64) {
        self.0
            .truncate(self.0.partition_point(|run| run.first_fact < fact));
        if self.record_index(fact) != record {
            self.0.push(Run {
                first_fact: fact,
                offset: record.saturating_sub(fact),
            });
        }
    }

    fn offset_of(&self, fact: u64) -> u64 {
        self.last_offset(|run| run.first_fact <= fact)
    }

    /// Returns the offset of the last run that satisfies `has_begun`, or 0 if none does.
    fn last_offset(&self, has_begun: impl Fn(&Run) -> bool) -> u64 {
        let Some(last) = self.0.partition_point(has_begun).checked_sub(1) else {
            return 0;
        };
        self.0.get(last).map_or(0, |run| run.offset)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.0.len() as u64);
        for run in &self.0 {
            out.put_varint(run.first_fact);
            out.put_varint(run.offset);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        let mut runs = Vec::new();
        for _ in 0..reader.varint()? {
            runs.push(Run {
                first_fact: reader.varint()?,
                offset: reader.varint()?,
            });
        }
        Ok(Self(runs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_superseding_entry_moves_only_the_facts_from_its_first_on() {
        let mut offsets = Offsets::default();
        offsets.insert(5, 6);
        offsets.insert(9, 10);
        offsets.insert(12, 15);
        offsets.insert(9, 20);
        let records = [4, 5, 8, 9, 12].map(|fact| offsets.record_index(fact));
        assert_eq!(records, [4, 6, 9, 20, 23]);
        assert_eq!(offsets.0.len(), 2);
        let facts = [4, 5, 6, 9, 10, 19, 20].map(|record| offsets.fact_index(record));
        assert_eq!(
            facts,
            [Some(4), None, Some(5), Some(8), None, None, Some(9)]
        );
    }
}
