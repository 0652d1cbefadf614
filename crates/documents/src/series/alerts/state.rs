//! The definitions and counters of a collection's alerts, which are part of the state of its series.
//!
//! An *epoch* is a sequence of revisions that one copy of the alerts has written. A copy that was
//! received from elsewhere begins a new epoch with its first own change. So two copies with the
//! same epoch and revision have the same runs.

use std::hash::{BuildHasher, RandomState};

use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::renaming::{NamingHistory, Outcome};
use super::run::Run;
use super::uptime::Uptime;

/// The epoch of a copy that matches no other.
pub(super) const NO_EPOCH: u64 = 0;

/// The state of one collection's alerts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertState {
    /// The definitions, each with the number by which runs refer to it.
    pub(super) definitions: Vec<(u64, Definition)>,
    /// The documents up to this id need no evaluation.
    pub(in crate::series) checked_id: u64,
    /// The `checked_id` at the last change of the definitions. A repair evaluates from here.
    #[serde(default)]
    pub(super) defined_id: u64,
    #[serde(default)]
    pub(super) namings: NamingHistory,
    /// The highest revision. The ids of runs and the numbers of definitions are revisions too.
    pub(super) revision: u64,
    /// The position of the last change in the feed.
    pub last_change: u64,
    /// The position up to which the feed has been delivered.
    pub acknowledged: u64,
    /// A random number that identifies the epoch.
    pub epoch: u64,
    /// The previous epoch, and its revision from which this one continues.
    pub(super) origin: Option<(u64, u64)>,
    /// In a received copy, the revision up to which it has every change.
    pub(super) copied_revision: Option<u64>,
    /// The id of the last run of an unfinished transfer to this copy, or 0.
    pub(super) received_id: u64,
    /// The number of runs that have ever been added.
    pub(super) added_runs: u64,
    /// The highest revision of a run that retention has deleted.
    pub(super) trimmed_revision: u64,
    /// Whether some runs have readings of deleted documents.
    pub(super) has_marked_runs: bool,
    #[serde(default)]
    pub(super) uptime: Uptime,
}

/// Identifies the contents of a copy of the alerts. A copy that is further advanced is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AlertVersion {
    pub(super) checked_id: u64,
    /// The copy has every change up to this revision, and may have some up to `highest`.
    pub(super) complete: u64,
    highest: u64,
    pub(super) epoch: u64,
}

impl AlertVersion {
    /// Whether this copy has evaluated more documents than another, or has later changes.
    pub fn is_ahead_of(self, other: Self) -> bool {
        (self.checked_id, self.complete) > (other.checked_id, other.complete)
    }
}

impl AlertState {
    /// Returns the start of the last recorded time in which the broker accepted readings, if any.
    pub fn covered_from(&self) -> Option<i64> {
        Some(self.uptime.coverage.from).filter(|from| *from > 0)
    }

    /// Returns the definitions in effect.
    pub fn definitions(&self) -> impl Iterator<Item = &Definition> {
        self.definitions.iter().map(|(_, definition)| definition)
    }

    /// Whether limits are still to be evaluated for documents up to this id, unless the series have
    /// counted them.
    pub fn needs_check(&self, last_id: u64) -> bool {
        self.checked_id < last_id
            && self
                .definitions()
                .any(|own| own.condition.silence_ms().is_none())
    }

    /// Returns the version of this copy.
    pub fn version(&self) -> AlertVersion {
        AlertVersion {
            checked_id: self.checked_id,
            complete: self.copied_revision.unwrap_or(self.revision),
            highest: self.revision,
            epoch: self.epoch,
        }
    }

    /// Whether another copy has every change that this one can pass on.
    pub fn is_included_in(&self, other: AlertVersion) -> bool {
        self.epoch == other.epoch && self.version().complete <= other.complete
    }

    /// Takes the progress of another copy whose changes this one has.
    pub(in crate::series) fn follow(&mut self, source: &Self) {
        if source.is_included_in(self.version()) {
            self.checked_id = self.checked_id.max(source.checked_id);
            self.acknowledged = self.acknowledged.max(source.acknowledged);
            self.uptime.clone_from(&source.uptime);
        }
    }

    /// Returns the revision after which another copy needs the changes, or 0 if it needs all runs.
    pub(super) fn common_revision(&self, other: AlertVersion) -> u64 {
        let includes_other = |(epoch, revision): (u64, u64)| {
            epoch != NO_EPOCH && epoch == other.epoch && revision >= other.highest
        };
        let is_descendant = includes_other((self.epoch, self.version().complete))
            || self.origin.is_some_and(includes_other);
        if is_descendant && other.complete >= self.trimmed_revision {
            other.complete
        } else {
            0
        }
    }

    /// Makes a received copy the writer of a new epoch.
    pub(super) fn take_over(&mut self) {
        if self.copied_revision.is_some() || self.epoch == NO_EPOCH {
            self.origin = self
                .copied_revision
                .take()
                .map(|revision| (self.epoch, revision));
            self.epoch = RandomState::new().hash_one(self.epoch).max(1);
            self.received_id = 0;
        }
    }

    pub(super) fn next_revision(&mut self) -> u64 {
        self.take_over();
        self.revision += 1;
        self.revision
    }

    /// Returns the next position in the feed.
    pub(super) fn next_change(&mut self) -> u64 {
        self.last_change = self.next_revision();
        self.last_change
    }

    pub(super) fn define(&mut self, definitions: &[Definition]) {
        self.next_revision();
        self.defined_id = self.checked_id;
        let earlier = std::mem::take(&mut self.definitions);
        self.namings.record(&earlier, definitions, self.checked_id);
        for definition in definitions {
            let continued = earlier.iter().find(|(_, old)| definition.continues(old));
            let number = continued.map_or_else(|| self.next_revision(), |(number, _)| *number);
            self.definitions.push((number, definition.clone()));
        }
    }

    pub(super) fn definition(&self, number: u64) -> Option<&Definition> {
        let (_, definition) = self.definitions.iter().find(|(own, _)| *own == number)?;
        Some(definition)
    }

    /// Whether a run's definition exists and selects its device.
    pub(super) fn applies(&self, run: &Run) -> bool {
        self.definition(run.definition).is_some_and(|own| {
            if own.condition.silence_ms().is_some() {
                self.outcome(own, &run.topic, run.span.first.id) != Outcome::Unselected
            } else {
                own.selects_topic(&run.topic)
            }
        })
    }
}
