//! The stored audit records, and the counts of those that are gone.
//!
//! Invariant: an ID is never used twice, and every evicted record is counted.
//!
//! A request can be recorded in *stages*: first as begun, and then as finished, or as *withdrawn*
//! if it was refused. A withdrawal removes the record.

use std::collections::HashMap;

use menzil_model::Name;
use serde::{Deserialize, Serialize};

use super::{Category, Record, Stage, eviction};
use crate::metadata::catalog::section::Section;

/// The counters of a category.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    pub records: u64,
    pub evicted: u64,
    /// The time of the newest evicted record.
    pub evicted_through_ms: u64,
    /// The number of records that were stored and then withdrawn. It is written only from feature
    /// level 3, and keeps their IDs from being used again.
    #[serde(skip_serializing_if = "Option::is_none")]
    withdrawn: Option<u64>,
}

impl Counts {
    fn ids_used(&self) -> u64 {
        self.records + self.evicted + self.withdrawn.unwrap_or(0)
    }

    pub(crate) fn add_evictions(&mut self, other: Self) {
        self.evicted += other.evicted;
        self.evicted_through_ms = self.evicted_through_ms.max(other.evicted_through_ms);
    }

    pub(crate) fn count_eviction(&mut self, time_ms: u64) {
        self.evicted += 1;
        self.evicted_through_ms = self.evicted_through_ms.max(time_ms);
    }
}

/// The catalog's sections for the audit trail.
#[derive(Clone, Default)]
pub struct AuditTrail {
    /// The records, keyed by category and zero-padded ID.
    pub(in crate::metadata::catalog) records: Section<2, Record>,
    pub(in crate::metadata::catalog) counts: Section<1, Counts>,
    /// For each virtual host, the number of the last record that was moved here from its own log.
    pub(crate) cursors: Section<1, u64>,
}

impl AuditTrail {
    /// All records with their IDs, by category.
    pub fn records(&self) -> impl Iterator<Item = (u64, &Record)> {
        self.records
            .iter()
            .map(|([_, id], record)| (id.to_string().parse().unwrap_or(0), record))
    }

    pub fn counts(&self, category: Category) -> Counts {
        let counts = self.counts.get([category.name()]);
        counts.copied().unwrap_or_default()
    }

    pub(crate) fn append(&mut self, record: Record) {
        let ids_used: u64 = self
            .counts
            .iter()
            .map(|(_, counts)| counts.ids_used())
            .sum();
        let category = record.category();
        let id = Name::truncated_from(format!("{:016}", ids_used + 1).as_bytes());
        self.records.set([Name::from(category.name()), id], record);
        self.update_counts(category, |counts| counts.records += 1);
    }

    /// Adds records in the order of their times. Each replaces the earlier stage of its request.
    pub(crate) fn merge(&mut self, records: Vec<Record>) {
        let keys_by_request: HashMap<u64, [Name; 2]> = self
            .records
            .iter()
            .filter_map(|(key, record)| Some((record.request()?, key.clone())))
            .collect();
        for record in latest_stages(records) {
            let key = record
                .request()
                .and_then(|request| keys_by_request.get(&request));
            match (key.cloned(), record.stage()) {
                (None, Stage::Begun | Stage::Finished) => self.append(record),
                (Some(key), Stage::Finished) => {
                    self.records.set(key, record);
                }
                (Some(key), Stage::Withdrawn) => self.withdraw(key, record.category()),
                (Some(_), Stage::Begun) | (None, Stage::Withdrawn) => {}
            }
        }
    }

    fn withdraw(&mut self, key: [Name; 2], category: Category) {
        self.records.remove(key);
        self.update_counts(category, |counts| {
            counts.records -= 1;
            *counts.withdrawn.get_or_insert(0) += 1;
        });
    }

    /// Counts records that were evicted before they reached the catalog.
    pub(crate) fn add_evictions(&mut self, category: Category, evicted: Counts) {
        self.update_counts(category, |counts| counts.add_evictions(evicted));
    }

    /// Applies the limits to the categories that have changed, with at most `evictions_max`
    /// evictions in each.
    pub(crate) fn trim(&mut self, records_max: u64, evictions_max: usize) {
        for category in Category::ALL {
            let name = Name::from(category.name());
            let has_changed = self.counts.changes().any(|([changed], _)| *changed == name);
            if has_changed && self.counts(category).records > records_max {
                self.evict(category, records_max, evictions_max);
            }
        }
    }

    fn evict(&mut self, category: Category, records_max: u64, evictions_max: usize) {
        // Iterate over a cheap copy, because the loop removes records from the original.
        let snapshot = self.records.clone();
        let entries: Vec<_> = snapshot.iter_prefix(category.name().as_bytes()).collect();
        let positions =
            eviction::select_evictions(entries.iter().map(|(_, record)| *record), records_max);
        let evicted = positions
            .into_iter()
            .filter_map(|position| entries.get(position));
        for (key, record) in evicted.take(evictions_max) {
            self.records.remove(key.each_ref());
            self.update_counts(category, |counts| {
                counts.records -= 1;
                counts.count_eviction(record.time_ms);
            });
        }
    }

    fn update_counts(&mut self, category: Category, change: impl FnOnce(&mut Counts)) {
        let mut counts = self.counts(category);
        change(&mut counts);
        self.counts.set([Name::from(category.name())], counts);
    }
}

/// Keeps one record of each request, and sorts the records by time.
fn latest_stages(mut records: Vec<Record>) -> Vec<Record> {
    let mut latest: HashMap<u64, Stage> = HashMap::new();
    for revision in records.iter().filter_map(|record| record.revision) {
        let stage = latest.entry(revision.request).or_insert(Stage::Begun);
        *stage = revision.stage.max(*stage);
    }
    records.retain(|record| {
        let Some(request) = record.request() else {
            return true;
        };
        let is_latest = latest.get(&request) == Some(&record.stage());
        if is_latest {
            // A second record of the same stage is a duplicate.
            latest.remove(&request);
        }
        is_latest
    });
    records.sort_by_key(|record| record.time_ms);
    records
}
