//! Reference count changes, queued with the appends and applied with the next commit.
//!
//! Invariants: a change is queued after its record was appended, so the record is in the location
//! index when the change is applied. Changes to one record are applied in order, so its count does
//! not reach zero if one reference is added before another is removed.

use menzil_model::ShardId;

/// The direction of a reference count change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReferenceDirection {
    /// References are removed.
    Decrement,
    /// References are added to a record that already has some.
    Increment,
}

/// A change of `count` references to each of a range of consecutive records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReferenceChange {
    pub(crate) shard: ShardId,
    pub(crate) first: u64,
    pub(crate) records: u64,
    pub(crate) count: u32,
    pub(crate) direction: ReferenceDirection,
}

impl ReferenceChange {
    pub(crate) fn last_index(&self) -> u64 {
        (self.first + self.records).saturating_sub(1)
    }

    /// Splits the change in two: for the records up to index `committed`, and for those after it.
    pub(crate) fn split_at_committed_index(self, committed: u64) -> (Option<Self>, Option<Self>) {
        let committed_records = (committed + 1).saturating_sub(self.first).min(self.records);
        let before = Self {
            records: committed_records,
            ..self
        };
        let after = Self {
            first: self.first + committed_records,
            records: self.records - committed_records,
            ..self
        };
        let non_empty = |part: Self| (part.records > 0).then_some(part);
        (non_empty(before), non_empty(after))
    }
}

/// A queue of reference count changes. Adjacent changes are merged.
#[derive(Debug, Default)]
pub(crate) struct ReferenceChangeQueue {
    changes: Vec<ReferenceChange>,
}

impl ReferenceChangeQueue {
    pub(crate) fn push(&mut self, change: ReferenceChange) {
        let ReferenceChange {
            first,
            records,
            count,
            ..
        } = change;
        if count == 0 || records == 0 {
            return;
        }
        if let Some(last) = self.changes.last_mut()
            && last.shard == change.shard
            && last.direction == change.direction
        {
            let extends_range = last.count == count && last.first + last.records == first;
            if extends_range {
                last.records += records;
                return;
            }
            let is_same_range = last.first == first && last.records == records;
            if is_same_range {
                last.count = last.count.saturating_add(count);
                return;
            }
        }
        self.changes.push(change);
    }

    /// Adds the changes of another queue.
    pub(crate) fn extend(&mut self, later: &Self) {
        if let Some((first, rest)) = later.changes.split_first() {
            // Only the first change can merge with this queue; the rest are already merged.
            self.push(*first);
            self.changes.extend_from_slice(rest);
        }
    }

    /// Removes all changes, and keeps enough memory for the changes of a typical batch.
    pub(crate) fn clear(&mut self) {
        self.changes.clear();
        self.changes.shrink_to(RETAINED_CAPACITY);
    }

    /// Puts reference count changes that could not be applied yet back in the queue.
    pub(crate) fn put_back(&mut self, changes: Vec<ReferenceChange>) {
        self.changes = changes;
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the number of queued changes, after merging.
    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(crate) fn take_all(&mut self) -> Vec<ReferenceChange> {
        std::mem::take(&mut self.changes)
    }
}

const RETAINED_CAPACITY: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_releases_are_merged() {
        let mut releases = ReferenceChangeQueue::default();
        let single_change = |shard, first, count, direction| ReferenceChange {
            shard: ShardId(shard),
            first,
            records: 1,
            count,
            direction,
        };
        for (index, count) in [(5, 1), (6, 1), (6, 1), (7, 2), (7, 1), (9, 1), (9, 0)] {
            releases.push(single_change(
                1,
                index,
                count,
                ReferenceDirection::Decrement,
            ));
        }
        releases.push(single_change(2, 10, 1, ReferenceDirection::Decrement));
        releases.push(single_change(2, 11, 1, ReferenceDirection::Increment));
        let changes: Vec<_> = releases
            .take_all()
            .iter()
            .map(|run| (run.shard.0, run.first, run.records, run.count))
            .collect();
        let expected = [
            (1, 5, 2, 1),
            (1, 6, 1, 1),
            (1, 7, 1, 3),
            (1, 9, 1, 1),
            (2, 10, 1, 1),
            (2, 11, 1, 1),
        ];
        assert_eq!(changes, expected);
        assert!(releases.is_empty());
    }

    #[test]
    fn a_release_is_split_at_the_committed_index() {
        let run = ReferenceChange {
            shard: ShardId(1),
            first: 5,
            records: 4,
            count: 2,
            direction: ReferenceDirection::Increment,
        };
        for committed in 0..12 {
            let (before, after) = run.split_at_committed_index(committed);
            let indexes = [before, after].map(|part| {
                let part = part.map(|part| part.first..part.first + part.records);
                part.into_iter().flatten().collect::<Vec<u64>>()
            });
            assert!(indexes[0].iter().all(|index| *index <= committed));
            assert!(indexes[1].iter().all(|index| *index > committed));
            assert_eq!(indexes.concat(), [5, 6, 7, 8]);
        }
    }
}
