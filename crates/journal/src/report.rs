//! Reports of opening, verifying and repairing a journal, with their text for the operator.
//!
//! The log is stored in *segment* files, as batches of records. A record belongs to a *shard*, such
//! as a virtual host, and has an index within it. A *checkpoint* is a snapshot of a shard's state.
//! A *cold file* holds the records that compaction has copied out of other files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use menzil_model::{Class, Position, ShardId};

use crate::damage::Damage;
use crate::index::contents::FileIndex;

/// The findings and actions of [`Journal::open`](crate::Journal::open).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Segments that hold records.
    pub segments: u64,
    /// The number of segments that had to be read.
    pub segments_read: u64,
    /// The checkpoints that were replayed, each as its shard and the last record index it covers.
    pub checkpoints: Vec<(ShardId, u64)>,
    /// Newer checkpoints that were ignored because they are damaged.
    pub checkpoints_damaged: Vec<String>,
    /// Records replayed.
    pub records: u64,
    /// The total payload size of the replayed records.
    pub bytes: u64,
    /// When the last batch was written, in seconds since 1970; 0 where that is not known.
    pub last_seconds: u32,
    /// The incompletely written batch that was truncated from the end of the log, if any.
    pub torn: Option<TornTail>,
    /// Records that are damaged or lost.
    pub quarantined: Vec<Quarantined>,
    /// Damage that affects no record.
    pub harmless: Vec<Damage>,
}

impl fmt::Display for OpenReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} segments ({} read), {} checkpoints, {} records replayed ({} bytes)",
            self.segments,
            self.segments_read,
            self.checkpoints.len(),
            self.records,
            self.bytes
        )?;
        for name in &self.checkpoints_damaged {
            write!(f, "\n{name} is damaged; the previous checkpoint was used")?;
        }
        if let Some(torn) = &self.torn {
            write!(f, "\n{torn}")?;
        }

        for quarantined in &self.quarantined {
            write!(f, "\n{quarantined}")?;
        }
        for damage in &self.harmless {
            write!(f, "\n{damage}; this affects no records")?;
        }
        Ok(())
    }
}

/// An unfinished batch at the end of the log, which was never reported as committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// Number in the segment's file name.
    pub segment: u64,
    /// The offset at which the log now ends.
    pub offset: u64,
    /// The number of bytes truncated.
    pub bytes: u64,
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            segment,
            offset,
            bytes,
        } = self;
        write!(
            f,
            "torn tail: {bytes} unconfirmed bytes truncated from segment {segment} at byte {offset}"
        )
    }
}

/// A record that recovery skips because it is damaged or lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quarantined {
    /// The shard and index of the record.
    pub position: Position,
    /// The class of the record, as far as it is known.
    pub class: Class,
    /// The damage that affects the record.
    pub damage: Damage,
}

impl fmt::Display for Quarantined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} record {} quarantined: {}",
            self.class, self.position, self.damage
        )
    }
}

/// The findings and actions of [`verify`](crate::verify) and [`repair`](crate::repair).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Segments that hold records.
    pub segments: u64,
    /// The number of cold (compacted) files.
    pub cold_files: u64,
    /// The number of records in cold (compacted) files.
    pub cold_records: u64,
    /// Valid batches.
    pub batches: u64,
    /// Valid records.
    pub records: u64,
    /// The total payload size of the valid records.
    pub bytes: u64,
    /// Records that an earlier repair dropped.
    pub dropped: u64,
    /// The valid checkpoints, each as its shard and the last record index it covers.
    pub checkpoints: Vec<(ShardId, u64)>,
    /// Damaged checkpoints, by file name.
    pub checkpoints_damaged: Vec<String>,
    /// One message for each damaged or missing file that does not prevent the journal from opening.
    pub segments_damaged: Vec<String>,
    /// The incompletely written batch at the end of the log, if any.
    pub torn: Option<TornTail>,
    /// Records that are damaged or lost.
    pub quarantined: Vec<Quarantined>,
    /// Damage that affects no record.
    pub harmless: Vec<Damage>,
    /// For each shard, the indexes that have a record in some file. Damaged records are included;
    /// records that an earlier repair dropped are not.
    pub held: BTreeMap<ShardId, Vec<RangeInclusive<u64>>>,
    /// The problems that prevent opening the directory.
    pub refusals: Vec<String>,
    /// Whether any problem in `refusals` involves lost data, which a repair cannot recover.
    pub past_repair: bool,
    /// The actions that a repair took, one line each.
    pub actions: Vec<String>,
    /// The damage that a repair could not fix, one line each.
    pub unmended: Vec<String>,
}

impl Report {
    /// Adds a cold (compacted) file and its records to the report.
    pub(crate) fn add_compacted_file(&mut self, contents: &FileIndex) {
        self.cold_files += 1;
        self.cold_records += contents.record_count();
        self.add_record_indexes(contents);
    }

    /// Adds the indexes of a file's records to `held`.
    pub(crate) fn add_record_indexes(&mut self, contents: &FileIndex) {
        for (shard, shard_records) in &contents.shards {
            let ranges = self.held.entry(*shard).or_default();
            for (index, _) in shard_records.record_indexes_and_ordinals(0, u64::MAX) {
                match ranges.last_mut() {
                    Some(last) if *last.end() + 1 == index => *last = *last.start()..=index,
                    _ => ranges.push(index..=index),
                }
            }
        }
    }

    /// Whether no damage was found. An incomplete last batch is not damage, but the normal result
    /// of a crash.
    pub fn is_sound(&self) -> bool {
        self.checkpoints_damaged.is_empty()
            && self.segments_damaged.is_empty()
            && self.quarantined.is_empty()
            && self.harmless.is_empty()
            && self.refusals.is_empty()
    }

    /// Returns those of the ascending `indexes` that have no record, because it is absent or a
    /// repair dropped it. Quarantined records are not included.
    pub fn missing(&self, shard: ShardId, indexes: &[u64]) -> Vec<u64> {
        let mut ranges = self.held.get(&shard).cloned().unwrap_or_default();
        ranges.sort_unstable_by_key(|range| *range.start());
        // A cold (compacted) file may duplicate part of a segment, so ranges can be nested. Extend
        // each range to the highest end so far, or an inner range would hide the rest of the outer
        // one.
        let mut highest_end = 0;
        for range in &mut ranges {
            highest_end = highest_end.max(*range.end());
            *range = *range.start()..=highest_end;
        }

        let quarantined: BTreeSet<u64> = self
            .quarantined
            .iter()
            .filter(|record| record.position.shard == shard)
            .map(|record| record.position.index)
            .collect();
        let has_record = |index: &u64| {
            let next_range = ranges.partition_point(|range| range.start() <= index);
            let range = next_range.checked_sub(1).and_then(|at| ranges.get(at));
            range.is_some_and(|range| range.contains(index))
        };
        indexes
            .iter()
            .filter(|index| !has_record(index) && !quarantined.contains(index))
            .copied()
            .collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} segments, {} batches, {} records ({} bytes), {} dropped, {} checkpoints",
            self.segments,
            self.batches,
            self.records,
            self.bytes,
            self.dropped,
            self.checkpoints.len()
        )?;
        for name in &self.checkpoints_damaged {
            write!(f, "\n{name} is damaged")?;
        }

        for line in &self.segments_damaged {
            write!(f, "\n{line}")?;
        }
        if let Some(torn) = &self.torn {
            write!(f, "\n{torn}")?;
        }

        for quarantined in &self.quarantined {
            write!(f, "\n{quarantined}")?;
        }
        for damage in &self.harmless {
            write!(f, "\n{damage}; this affects no records")?;
        }

        for line in self
            .refusals
            .iter()
            .chain(&self.actions)
            .chain(&self.unmended)
        {
            write!(f, "\n{line}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nested_range_does_not_hide_the_outer_range() {
        let shard = ShardId(1);
        let mut report = Report::default();
        report
            .held
            .insert(shard, vec![10..=20, 30..=35, 12..=13, 15..=15]);
        let indexes: Vec<u64> = (9..=36).collect();
        let expected: Vec<u64> = [9].into_iter().chain(21..=29).chain([36]).collect();
        assert_eq!(report.missing(shard, &indexes), expected);
    }
}
