//! Checks that each shard's record indexes are consecutive, and identifies the missing records.
//!
//! This module does no I/O. Invariant: every index after a shard's checkpoint is replayed, is
//! reported as lost, or prevents the start.
//!
//! The scan reports damaged places, but often cannot tell which records they held. A later *gap* in
//! a shard's indexes is matched with that damage. A *hint* is what can still be read from a damaged
//! record header. In case of doubt, a lost record is assumed to hold topology (definitions such as
//! queues), because that loss is the most serious.

use menzil_model::{Class, Map, Position, ShardId};

use crate::damage::Damage;
use crate::recovery::scan::{
    DamagedHeaderHint, MissingRecords, ScannedRecord, assumed_record_class,
};

/// Tracks record indexes in log order.
#[derive(Debug, Default)]
pub(crate) struct ContinuityChecker {
    /// The last record index that each shard's checkpoint covers.
    checkpoints: Map<ShardId, u64>,
    /// The last record index seen for each shard.
    last_indexes: Map<ShardId, u64>,
    /// The damaged places whose lost records have not been matched with a gap yet.
    unmatched_damage: Vec<MissingRecords>,
    /// Damage that destroyed an unknown number of records, with each shard's last record index
    /// before it.
    uncounted_damage: Vec<(Damage, Map<ShardId, u64>)>,
}

/// A range of lost records whose positions have been identified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LostRecords {
    pub(crate) first: Position,
    pub(crate) count: u64,
    pub(crate) class: Class,
    pub(crate) damage: Damage,
}

/// A break in the record sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Discontinuity {
    /// Records are missing and no damage explains it.
    Gap {
        shard: ShardId,
        first: u64,
        found: u64,
    },
    /// A record comes after one with a higher index.
    OutOfOrder { position: Position, last: u64 },
    /// Records are lost and cannot be identified.
    Unidentified {
        damage: Damage,
        may_be_topology: bool,
    },
}

impl ContinuityChecker {
    pub(crate) fn new(checkpoints: Map<ShardId, u64>) -> Self {
        Self {
            checkpoints,
            last_indexes: Map::default(),
            unmatched_damage: Vec::new(),
            uncounted_damage: Vec::new(),
        }
    }

    /// Skips the shard's records up to index `last`, which are in a segment that need not be read.
    pub(crate) fn skip_records(&mut self, shard: ShardId, last: u64) {
        let last_seen = self.last_indexes.entry(shard).or_default();
        *last_seen = last.max(*last_seen);
    }

    pub(crate) fn add_missing_records(&mut self, missing: MissingRecords) {
        if missing.count.is_none() {
            self.uncounted_damage
                .push((missing.damage, self.last_indexes.clone()));
        }
        self.unmatched_damage.push(missing);
    }

    /// Checks the next record of the log. Returns the records lost between it and its predecessor.
    pub(crate) fn check_record(
        &mut self,
        record: &ScannedRecord,
    ) -> Result<Option<LostRecords>, Discontinuity> {
        let position = record.position();
        let last_seen = self.last_indexes.get(&position.shard).copied();
        if let Some(last) = last_seen
            && position.index <= last
        {
            return Err(Discontinuity::OutOfOrder { position, last });
        }

        let end = position
            .index
            .saturating_add(record.index_count)
            .saturating_sub(1);
        self.last_indexes.insert(position.shard, end);
        self.explain_gap_before(position, last_seen)
    }

    /// Returns the records lost before `position`, or fails if no damage explains their absence.
    /// `last_seen` is the index of the shard's previous record in the log.
    fn explain_gap_before(
        &mut self,
        position: Position,
        last_seen: Option<u64>,
    ) -> Result<Option<LostRecords>, Discontinuity> {
        let checkpoint_index = self.checkpoint_index(position.shard);
        // Segments before the checkpoint may have been freed, so missing records there count as
        // lost only if damage explains them.
        let last_accounted_for = last_seen
            .unwrap_or(0)
            .max(checkpoint_index.min(position.index - 1));

        // Try to explain the whole gap first, and then only its part after the checkpoint.
        for last in [last_seen.unwrap_or(last_accounted_for), last_accounted_for] {
            let count = (position.index - 1).saturating_sub(last);
            if count == 0 {
                return Ok(None);
            }
            let first = Position {
                index: last + 1,
                ..position
            };
            if let Some((class, damage)) = self.attribute_gap_to_damage(first, count) {
                return Ok(Some(LostRecords {
                    first,
                    count,
                    class,
                    damage,
                }));
            }
        }

        // Damage with an unknown record count may have destroyed records of every shard, not only
        // of the first shard that shows a gap. Look for such damage after this shard's previous
        // record.
        let uncounted_damage = self
            .uncounted_damage
            .iter()
            .rev()
            .find(|(_, last)| last.get(&position.shard).copied() == last_seen);
        if let Some((damage, _)) = uncounted_damage
            && last_accounted_for > 0
        {
            return Ok(Some(LostRecords {
                first: Position {
                    index: last_accounted_for + 1,
                    ..position
                },
                count: position.index - 1 - last_accounted_for,
                class: Class::Topology,
                damage: *damage,
            }));
        }
        Err(Discontinuity::Gap {
            shard: position.shard,
            first: last_accounted_for + 1,
            found: position.index,
        })
    }

    /// Finishes the check at the end of the log, and returns the records lost there. They can only
    /// be identified from their damaged headers.
    pub(crate) fn finish(&mut self) -> Result<Vec<LostRecords>, Discontinuity> {
        let mut lost = Vec::new();
        for missing in std::mem::take(&mut self.unmatched_damage) {
            let Some(count) = missing.count else {
                return Err(unidentified_loss_error(&missing));
            };
            let shards = self.infer_lost_record_shards(&missing, count);
            if shards.iter().map(|(_, count)| count).sum::<u64>() != count {
                return Err(unidentified_loss_error(&missing));
            }
            for (shard, count) in shards {
                let first = self.last_record_index(shard) + 1;
                self.last_indexes.insert(shard, first + count - 1);
                lost.push(LostRecords {
                    first: Position {
                        shard,
                        index: first,
                    },
                    count,
                    class: assumed_record_class(&missing),
                    damage: missing.damage,
                });
            }
        }
        Ok(lost)
    }

    /// Returns the last record index of each shard, from the log or its checkpoint.
    pub(crate) fn last_record_indexes(&self) -> Map<ShardId, u64> {
        let mut last = self.last_indexes.clone();
        for (shard, index) in &self.checkpoints {
            let last_seen = last.entry(*shard).or_default();
            *last_seen = (*last_seen).max(*index);
        }
        last
    }

    pub(crate) fn checkpoint_index(&self, shard: ShardId) -> u64 {
        self.checkpoints.get(&shard).copied().unwrap_or(0)
    }

    fn last_record_index(&self, shard: ShardId) -> u64 {
        self.last_indexes
            .get(&shard)
            .copied()
            .unwrap_or(0)
            .max(self.checkpoint_index(shard))
    }

    /// Attributes `count` missing records to damage: first to damaged headers that identify them,
    /// then to the earliest damage that is not known to affect other records. If several damaged
    /// places are involved, the records are assumed to be topology if any of those places may have
    /// held topology.
    fn attribute_gap_to_damage(&mut self, first: Position, count: u64) -> Option<(Class, Damage)> {
        // If a batch header is damaged, its record count is unknown, so it can account for one gap
        // of any size.
        let lost_counts = self
            .unmatched_damage
            .iter()
            .map(|missing| missing.count.unwrap_or(count));
        if lost_counts.sum::<u64>() < count {
            return None;
        }

        let mut explained: Option<(Class, Damage)> = None;
        let mut unexplained = count;
        // Make three passes over the damage, from the strongest evidence to the weakest.
        for count_candidates in [
            count_identified_lost_records,
            count_possibly_lost_records,
            count_all_missing_records,
        ] {
            for missing in &mut self.unmatched_damage {
                let limit = count_candidates(missing, first, count);
                if limit == 0 || unexplained == 0 {
                    continue;
                }
                let attributed = missing
                    .count
                    .map_or(unexplained, |count| count.min(limit).min(unexplained));
                let class = assumed_record_class(missing);
                let damage = missing.damage;
                let (known_class, _) = *explained.get_or_insert((class, damage));
                if class == Class::Topology && known_class != Class::Topology {
                    explained = Some((class, damage));
                }
                missing.count = Some(missing.count.map_or(0, |count| count - attributed));
                unexplained -= attributed;
            }
        }
        self.unmatched_damage
            .retain(|missing| missing.count != Some(0));
        explained
    }

    /// Infers the shards of the records lost at the end of the log.
    fn infer_lost_record_shards(
        &self,
        missing: &MissingRecords,
        count: u64,
    ) -> Vec<(ShardId, u64)> {
        let mut last_indexes = self.last_record_indexes();
        let mut shards: Vec<(ShardId, u64)> = Vec::new();
        for hint in &missing.hints {
            let Some(shard) = guess_shard_of_damaged_header(hint, &last_indexes) else {
                continue;
            };
            *last_indexes.entry(shard).or_default() += 1;
            match shards.iter_mut().find(|(other, _)| *other == shard) {
                Some((_, count)) => *count += 1,
                None => shards.push((shard, 1)),
            }
        }
        // If no header helped but the log has only one shard, the records are attributed to it.
        if shards.is_empty()
            && let [shard] = last_indexes.keys().copied().collect::<Vec<_>>().as_slice()
        {
            shards.push((*shard, count));
        }
        shards
    }
}

/// Returns how many of the `count` records from `first` on are identified by the damaged headers.
fn count_identified_lost_records(missing: &MissingRecords, first: Position, count: u64) -> u64 {
    let identified = missing
        .hints
        .iter()
        .filter(|hint| hint.is_corrected && is_damaged_header_in_range(hint, first, count));
    identified.count() as u64
}

/// Returns how many records the damage may have destroyed, except those known to be outside the
/// range.
fn count_possibly_lost_records(missing: &MissingRecords, first: Position, count: u64) -> u64 {
    let others = missing
        .hints
        .iter()
        .filter(|hint| hint.is_corrected && !is_damaged_header_in_range(hint, first, count));
    count_all_missing_records(missing, first, count).saturating_sub(others.count() as u64)
}

/// Returns how many records the damage destroyed, or `count` if that is unknown. The unused
/// parameter gives this function the same signature as the two above.
fn count_all_missing_records(missing: &MissingRecords, _: Position, count: u64) -> u64 {
    missing.count.unwrap_or(count)
}

fn is_damaged_header_in_range(hint: &DamagedHeaderHint, first: Position, count: u64) -> bool {
    let Position { shard, index } = hint.header.position;
    shard == first.shard && (first.index..first.index.saturating_add(count)).contains(&index)
}

/// Infers the shard of a damaged header. This succeeds if its index and shard are consistent, or if
/// only one of the two is damaged and the other leaves a single candidate.
fn guess_shard_of_damaged_header(
    hint: &DamagedHeaderHint,
    last_indexes: &Map<ShardId, u64>,
) -> Option<ShardId> {
    let Position { shard, index } = hint.header.position;
    let last = last_indexes.get(&shard).copied();
    if hint.is_corrected || last.is_some_and(|last| last + 1 == index) {
        return (last.unwrap_or(0) + 1 == index).then_some(shard);
    }
    let mut candidates: Vec<ShardId> = last_indexes
        .iter()
        .filter(|(_, last)| **last + 1 == index)
        .map(|(shard, _)| *shard)
        .collect();
    if last.is_some() {
        candidates.push(shard);
    }
    match candidates.as_slice() {
        [shard] => Some(*shard),
        _ => None,
    }
}

fn unidentified_loss_error(missing: &MissingRecords) -> Discontinuity {
    Discontinuity::Unidentified {
        damage: missing.damage,
        may_be_topology: missing.classes.contains(Class::Topology),
    }
}
